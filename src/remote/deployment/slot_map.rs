//! The map from hash slots to their primaries, and the rule that merges the nodes' views of it.

use std::ops::RangeInclusive;

use crate::protocol::slot::{SLOTS, Slot};

/// The owner of each slot, as sorted ranges that do not overlap. Slots between ranges have no known owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SlotMap<Owner>(Vec<(Slot, Slot, Owner)>);

impl<Owner> Default for SlotMap<Owner> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<Owner: Clone + PartialEq> SlotMap<Owner> {
    /// A map of these ranges: first slot, last slot, owner. Invalid and overlapping ranges are dropped.
    pub(super) fn new(mut ranges: Vec<(Slot, Slot, Owner)>) -> Self {
        ranges.retain(|&(first, last, _)| first <= last && last < SLOTS);
        ranges.sort_by_key(|&(first, ..)| first);

        let mut map: Vec<(Slot, Slot, Owner)> = Vec::with_capacity(ranges.len());
        for (first, last, owner) in ranges {
            match map.last_mut() {
                Some((_, end, _)) if *end >= first => {}
                Some((_, end, previous)) if *end + 1 == first && *previous == owner => *end = last,
                _ => map.push((first, last, owner)),
            }
        }
        Self(map)
    }

    /// The owner of a slot.
    pub(super) fn owner(&self, slot: Slot) -> Option<&Owner> {
        let index = self.0.partition_point(|&(_, last, _)| last < slot);
        let (first, _, owner) = self.0.get(index)?;
        (*first <= slot).then_some(owner)
    }

    /// The owner of each range. An owner of several ranges appears several times.
    pub(super) fn owners(&self) -> impl Iterator<Item = &Owner> {
        self.0.iter().map(|(_, _, owner)| owner)
    }

    /// The map after one slot has moved to `owner`.
    #[must_use]
    pub(super) fn with(&self, slot: Slot, owner: Owner) -> Self {
        let mut ranges = vec![(slot, slot, owner)];
        for &(first, last, ref current) in &self.0 {
            if first < slot {
                ranges.push((first, last.min(slot - 1), current.clone()));
            }
            if last > slot {
                ranges.push((first.max(slot + 1), last, current.clone()));
            }
        }
        Self::new(ranges)
    }

    /// The map with each owner converted. Ranges for which `convert` returns `None` are dropped.
    pub(super) fn convert<Other: Clone + PartialEq>(
        &self,
        mut convert: impl FnMut(&Owner) -> Option<Other>,
    ) -> SlotMap<Other> {
        let ranges = self
            .0
            .iter()
            .filter_map(|(first, last, owner)| Some((*first, *last, convert(owner)?)));
        SlotMap::new(ranges.collect())
    }

    /// The number of ranges.
    pub(super) const fn ranges(&self) -> usize {
        self.0.len()
    }

    /// The slots of one owner.
    pub(super) fn slots_of(&self, owner: &Owner) -> Vec<RangeInclusive<Slot>> {
        let owned = self.0.iter().filter(|(_, _, current)| current == owner);
        owned.map(|&(first, last, _)| first..=last).collect()
    }

    /// Updates the map from one node's view. Also returns the serving owners that the view contradicts.
    ///
    /// A serving primary is the authority on the slots that this map gives it, so a node with a stale view cannot undo
    /// a redirect. Other nodes decide only about slots that have no such owner.
    pub(super) fn merged(
        &self,
        view: &NodeView<Owner>,
        owner_state: impl Fn(&Owner) -> OwnerState,
    ) -> (Self, Vec<Owner>) {
        let all_ranges = view.map.0.iter().chain(&self.0);
        let mut edges: Vec<Slot> = all_ranges.flat_map(|&(first, last, _)| [first, last + 1]).collect();
        edges.sort_unstable();
        edges.dedup();

        let mut disputed = Vec::new();
        let mut decide = |slot: Slot| {
            let current = self.owner(slot);
            let named = view.map.owner(slot);
            let Some(owner) = current.filter(|_| current != named) else {
                return named;
            };

            let is_accepted = match (*owner == view.node, named) {
                (true, None) => view.is_serving,
                (true, Some(_)) => true,
                (false, None) => false,
                (false, Some(_)) => match owner_state(owner) {
                    OwnerState::Unheard => false,
                    OwnerState::Serving(config_epoch) => {
                        if view.is_serving && view.config_epoch >= config_epoch && !disputed.contains(owner) {
                            disputed.push(owner.clone());
                        }
                        false
                    }
                    OwnerState::Failing(config_epoch) => view.config_epoch >= config_epoch,
                    OwnerState::Down(config_epoch) => view.is_serving || view.config_epoch >= config_epoch,
                },
            };
            if is_accepted { named } else { current }
        };

        let ranges = edges
            .windows(2)
            .filter_map(|pair| Some((pair[0], pair[1] - 1, decide(pair[0])?.clone())));
        (Self::new(ranges.collect()), disputed)
    }
}

/// The state of a slot's owner, with the last epoch that it reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OwnerState {
    /// It has not been asked yet.
    Unheard,
    Serving(u64),
    /// It answers, but says that the cluster is down, or has missed an epoch.
    Failing(u64),
    Down(u64),
}

/// What one node said about the slots.
#[derive(Clone, Debug)]
pub(super) struct NodeView<Owner> {
    /// The node that was asked.
    pub(super) node: Owner,
    /// It does not say that the cluster is down.
    pub(super) is_serving: bool,
    pub(super) config_epoch: u64,
    pub(super) map: SlotMap<Owner>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn halves(low: char, high: char) -> SlotMap<char> {
        SlotMap::new(vec![(8192, SLOTS - 1, high), (0, 8191, low)])
    }

    fn view(node: char, is_serving: bool, config_epoch: u64, map: &SlotMap<char>) -> NodeView<char> {
        NodeView {
            node,
            is_serving,
            config_epoch,
            map: map.clone(),
        }
    }

    #[test]
    fn redirect_moves_one_slot_and_ranges_join_again() {
        let map = halves('a', 'b');
        for slot in [0, 100, 8191, 8192, SLOTS - 1] {
            let moved = map.with(slot, 'c');
            assert!(
                (0..SLOTS).all(|other| moved.owner(other) == if other == slot { Some(&'c') } else { map.owner(other) })
            );
            assert_eq!(moved.with(slot, *map.owner(slot).expect("covered")), map);
        }
    }

    #[test]
    fn invalid_ranges_are_dropped() {
        let map = SlotMap::new(vec![(0, 10, 'a'), (5, 20, 'b'), (40, 30, 'c'), (50, SLOTS, 'd')]);
        assert_eq!(map, SlotMap(vec![(0, 10, 'a')]));
        assert_eq!(map.owner(11), None);
    }

    #[test]
    fn stale_node_does_not_undo_a_redirect() {
        let stale = halves('a', 'b');
        let redirected = halves('a', 'b').with(7, 'b');
        let merged = |owner| redirected.merged(&view('c', true, 1, &stale), |_| owner);
        assert_eq!(merged(OwnerState::Serving(1)), (redirected.clone(), vec!['b']));
        assert_eq!(
            merged(OwnerState::Unheard),
            (redirected.clone(), vec![]),
            "also when the new owner was not asked"
        );
    }

    #[test]
    fn other_nodes_decide_when_the_owner_is_dead_or_isolated() {
        let old = halves('a', 'b');
        let new = halves('x', 'b');
        for owner in [OwnerState::Down(1), OwnerState::Failing(1)] {
            assert_eq!(old.merged(&view('b', true, 2, &new), |_| owner).0, new);
            assert_eq!(
                old.merged(&view('c', true, 2, &SlotMap::default()), |_| owner).0,
                old,
                "no news keeps the map"
            );
        }
    }

    #[test]
    fn isolated_primary_does_not_get_its_slots_back() {
        let old = halves('a', 'b');
        let new = halves('x', 'b');
        for owner in [OwnerState::Serving(2), OwnerState::Failing(2), OwnerState::Down(2)] {
            assert_eq!(new.merged(&view('a', false, 1, &old), |_| owner), (new.clone(), vec![]));
        }
    }

    #[test]
    fn owner_gives_its_own_slots_away() {
        let old = halves('a', 'b');
        let new = halves('x', 'y');
        assert_eq!(
            old.merged(&view('a', true, 1, &new), |_| OwnerState::Serving(1)),
            (halves('x', 'b'), vec!['b'])
        );
    }
}
