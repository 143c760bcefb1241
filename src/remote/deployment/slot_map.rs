//! The map from hash slots to their primaries, and the rule that merges the nodes' views of it.

use crate::remote::protocol::slot::{SLOTS, Slot};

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
        ranges.sort_by_key(|range| range.0);
        let mut map: Vec<(Slot, Slot, Owner)> = Vec::with_capacity(ranges.len());
        for (first, last, owner) in ranges.into_iter().filter(|range| range.0 <= range.1 && range.1 < SLOTS) {
            match map.last_mut() {
                Some(before) if before.1 >= first => {}
                Some(before) if before.1 + 1 == first && before.2 == owner => before.1 = last,
                _ => map.push((first, last, owner)),
            }
        }
        Self(map)
    }

    /// The owner of a slot.
    pub(super) fn owner(&self, slot: Slot) -> Option<&Owner> {
        let (first, _, owner) = self.0.get(self.0.partition_point(|range| range.1 < slot))?;
        (*first <= slot).then_some(owner)
    }

    /// The owner of each range. An owner of several ranges appears several times.
    pub(super) fn owners(&self) -> impl Iterator<Item = &Owner> {
        self.0.iter().map(|range| &range.2)
    }

    /// The map after one slot has moved to `owner`.
    #[must_use]
    pub(super) fn with(&self, slot: Slot, owner: Owner) -> Self {
        let before =
            self.0.iter().filter(|range| range.0 < slot).map(|(a, b, of)| (*a, (slot - 1).min(*b), of.clone()));
        let after = self.0.iter().filter(|range| range.1 > slot).map(|(a, b, of)| ((slot + 1).max(*a), *b, of.clone()));
        Self::new(before.chain([(slot, slot, owner)]).chain(after).collect())
    }

    /// The map with each owner converted. Ranges for which `convert` returns `None` are dropped.
    pub(super) fn convert<Other: Clone + PartialEq>(
        &self,
        mut convert: impl FnMut(&Owner) -> Option<Other>,
    ) -> SlotMap<Other> {
        SlotMap::new(self.0.iter().filter_map(|(a, b, owner)| Some((*a, *b, convert(owner)?))).collect())
    }

    /// Updates the map from the views of the nodes that were asked.
    ///
    /// A healthy primary is the authority on the slots that this map gives it, so a node with a stale view cannot undo a
    /// redirect. Other nodes decide only about slots that have no owner or an unhealthy one. Among them, a node that claims
    /// the slot for itself comes first.
    #[must_use]
    pub(super) fn merged(&self, views: &[NodeView<Owner>]) -> Self {
        let maps = || views.iter().filter_map(|view| Some((&view.node, view.map.as_ref()?)));
        let ranges = maps().flat_map(|(_, map)| &map.0).chain(&self.0);
        let mut edges: Vec<Slot> = ranges.flat_map(|range| [range.0, range.1 + 1]).collect();
        edges.sort_unstable();
        edges.dedup();
        let decide = |slot: Slot| {
            let current = self.owner(slot);
            match current.map(|owner| views.iter().find(|view| view.node == *owner)) {
                // The owner was not asked.
                Some(None) => return current,
                Some(Some(NodeView { is_healthy: true, map: Some(map), .. })) => return map.owner(slot),
                _ => {}
            }
            let others =
                || maps().filter_map(|(node, map)| Some((node, map.owner(slot).filter(|&of| Some(of) != current)?)));
            others().find(|(node, owner)| node == owner).or_else(|| others().next()).map(|(_, owner)| owner).or(current)
        };
        Self::new(edges.windows(2).filter_map(|pair| Some((pair[0], pair[1] - 1, decide(pair[0])?.clone()))).collect())
    }
}

/// What one node said about the slots.
#[derive(Clone, Debug)]
pub(super) struct NodeView<Owner> {
    /// The node that was asked.
    pub(super) node: Owner,
    /// It answered as a primary that serves requests.
    pub(super) is_healthy: bool,
    /// Its map, if it answered.
    pub(super) map: Option<SlotMap<Owner>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn halves(low: char, high: char) -> SlotMap<char> {
        SlotMap::new(vec![(8192, SLOTS - 1, high), (0, 8191, low)])
    }

    fn view(node: char, is_healthy: bool, map: impl Into<Option<SlotMap<char>>>) -> NodeView<char> {
        NodeView { node, is_healthy, map: map.into() }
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
        let redirected = halves('a', 'b').with(7, 'b');
        let views = [view('c', true, halves('a', 'b')), view('b', true, redirected.clone())];
        assert_eq!(redirected.merged(&views), redirected);
        assert_eq!(redirected.merged(&views[..1]), redirected, "also when the new owner was not asked");
    }

    #[test]
    fn other_nodes_decide_when_the_owner_is_dead_or_isolated() {
        let (old, new) = (halves('a', 'b'), halves('x', 'b'));
        let others = [view('c', true, old.clone()), view('b', true, new.clone())];
        for owner in [view('a', false, None), view('a', false, old.clone())] {
            assert_eq!(old.merged(&[&[owner][..], &others].concat()), new);
        }
        assert_eq!(old.merged(&[view('a', false, None), view('b', false, None)]), old, "no news keeps the map");
    }

    #[test]
    fn first_map_prefers_a_nodes_claim_about_itself() {
        let views = [view('b', true, halves('a', 'b')), view('x', true, halves('x', 'b'))];
        assert_eq!(SlotMap::default().merged(&views), halves('x', 'b'));
    }
}
