//! Spreads the replicas of each partition over zones: sets of servers that can fail together. Used by `topology.rs`.
//!
//! ```text
//!   zones                 0 1 | 2 3 | 4 5
//!   a preference list     1  0  4  5  2  3
//!   interleaved           1  4  2  0  5  3      the first server of each zone, then the second of each
//! ```
//!
//! Interleaving leaves some servers with a third more than the mean. So a fuller server (the *donor*) then hands
//! partitions to an emptier one (the *taker*), unless a partition's owners would be spread less evenly over the zones.
//!
//! Invariants: a partition's owners are in as many zones as possible. A fleet's keys are stored by this placement, so it
//! must never change.

use dcc_core::model::ids::NodeId;
use dcc_core::model::node_set::NodeSet;

/// By how many partitions a donor must be fuller than the taker, in successive rounds. The large differences go first,
/// so that few partitions pass through a server that is near the mean.
const GAPS: [u64; 8] = [256, 128, 64, 32, 16, 8, 4, 2];

/// What is known about each server, by its id.
struct Loads<'a> {
    members: &'a [(NodeId, u64)],
    zones: &'a [NodeSet],
    zone: [usize; NodeSet::IDS],
    weight: [u64; NodeSet::IDS],
    /// The partitions that it owns.
    held: [u64; NodeSet::IDS],
    /// The servers that are emptier by this round's gap. Most donors have none, so their lists need no search.
    emptier: [NodeSet; NodeSet::IDS],
}

impl Loads<'_> {
    fn zone_of(&self, server: NodeId) -> usize {
        self.zone[usize::from(server)]
    }

    /// Orders a preference list by how many earlier servers are in the same zone.
    fn take_turns(&self, list: &mut [NodeId]) {
        let mut taken = [0_u8; NodeSet::IDS];
        let mut turn = [0_u8; NodeSet::IDS];
        for &server in &*list {
            turn[usize::from(server)] = taken[self.zone_of(server)];
            taken[self.zone_of(server)] += 1;
        }
        list.sort_by_key(|&server| turn[usize::from(server)]);
    }

    /// Whether `donor` is still at least as full as `taker` after handing over half of `gap` partitions.
    fn is_fuller(&self, donor: NodeId, taker: NodeId, gap: u64) -> bool {
        let donor = usize::from(donor);
        let taker = usize::from(taker);
        self.held[donor].saturating_sub(gap / 2) * self.weight[taker]
            >= (self.held[taker] + gap / 2) * self.weight[donor]
    }

    /// Updates `emptier` for each pair that includes this server.
    fn compare(&mut self, server: NodeId, gap: u64) {
        for &(other, _) in self.members {
            self.compare_pair(server, other, gap);
            self.compare_pair(other, server, gap);
        }
    }

    fn compare_pair(&mut self, donor: NodeId, taker: NodeId, gap: u64) {
        if self.is_fuller(donor, taker, gap) {
            self.emptier[usize::from(donor)].insert(taker);
        } else {
            self.emptier[usize::from(donor)].remove(taker);
        }
    }

    /// The emptier servers with which the owners are spread as widely as with `donor`.
    fn takers(&self, owners: &[NodeId], donor: NodeId) -> NodeSet {
        let owners_in = |zone| owners.iter().filter(|&&owner| self.zone_of(owner) == zone).count();
        let from = self.zone_of(donor);
        let mut takers = self.emptier[usize::from(donor)];
        for &owner in owners {
            let to = self.zone_of(owner);
            if !takers.is_empty() && to != from && owners_in(to) >= owners_in(from) {
                takers = takers.difference(self.zones[to]);
            }
        }
        takers
    }

    /// Gives the places of a partition's fuller owners to its first fallbacks that are emptier. Returns whether it did.
    fn hand_over(&mut self, list: &mut [NodeId], owner_count: usize, gap: u64) -> bool {
        let (owners, fallbacks) = list.split_at_mut(owner_count);
        let mut has_changed = false;

        for position in (0..owner_count).rev() {
            let donor = owners[position];
            let takers = self.takers(owners, donor);
            if !takers.is_empty()
                && let Some(taker) = fallbacks.iter_mut().find(|taker| takers.contains(**taker))
            {
                self.held[usize::from(donor)] -= 1;
                self.held[usize::from(*taker)] += 1;
                self.compare(donor, gap);
                self.compare(*taker, gap);
                std::mem::swap(&mut owners[position], taker);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Shares out the first `owner_count` places of these lists evenly.
    fn even_out(&mut self, lists: &mut [&mut [NodeId]], owner_count: usize) {
        self.held.fill(0);
        for &owner in lists.iter().flat_map(|list| &list[..owner_count]) {
            self.held[usize::from(owner)] += 1;
        }

        // Each transfer lowers the sum of the squared loads, so every round ends.
        for gap in GAPS {
            for &(server, _) in self.members {
                self.compare(server, gap);
            }

            let mut has_changed = true;
            while has_changed {
                has_changed = false;
                for list in &mut *lists {
                    has_changed |= self.hand_over(list, owner_count, gap);
                }
            }
        }
    }
}

/// Reorders the concatenated preference lists of `members`, which are pairs of an id and a weight. Each member is in
/// exactly one of `zones`, or there are none.
pub(super) fn spread(lists: &mut [NodeId], replicas: u8, members: &[(NodeId, u64)], zones: &[NodeSet]) {
    let owner_count = members.len().min(replicas.into());
    // Any placement is then spread as widely as possible, and no key needs to move.
    if owner_count == 1 || owner_count == members.len() || zones.len() <= 1 || zones.len() == members.len() {
        return;
    }

    let mut loads = Loads {
        members,
        zones,
        zone: [0; NodeSet::IDS],
        weight: [0; NodeSet::IDS],
        held: [0; NodeSet::IDS],
        emptier: [NodeSet::new(); NodeSet::IDS],
    };
    for &(server, weight) in members {
        loads.weight[usize::from(server)] = weight;
        loads.zone[usize::from(server)] = zones.iter().position(|zone| zone.contains(server)).unwrap_or(0);
    }

    let mut lists: Vec<_> = lists.chunks_exact_mut(members.len()).collect();
    for list in &mut lists {
        loads.take_turns(list);
    }
    loads.even_out(&mut lists, owner_count);

    // Reads go to the first owner, so balance that position too. This only reorders each partition's owners.
    let mut owners: Vec<_> = lists.into_iter().map(|list| &mut list[..owner_count]).collect();
    loads.even_out(&mut owners, 1);
}
