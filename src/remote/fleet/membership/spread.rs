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

use std::sync::Arc;

use arc_swap::ArcSwapOption;

use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;

/// By how many partitions a donor must be fuller than the taker, in successive rounds. The large differences go first,
/// so that few partitions pass through a server that is near the mean.
const GAPS: [u64; 8] = [256, 128, 64, 32, 16, 8, 4, 2];

/// The last results, newest first. A change needs its present and its next ring many times: for the preview, the checks
/// and each view. With 100 servers, computing them is most of its work.
static RECENT: [ArcSwapOption<(Inputs, Vec<NodeId>)>; 2] = [const { ArcSwapOption::const_empty() }; 2];

/// All that a result depends on.
#[derive(PartialEq)]
struct Inputs {
    owner_count: usize,
    members: Vec<(NodeId, u64)>,
    zones: Vec<NodeSet>,
    lists: Vec<NodeId>,
}

/// What is known about each server, by its id.
struct Loads {
    zone: [usize; NodeSet::IDS],
    weight: [u64; NodeSet::IDS],
    /// The partitions that it owns.
    held: [u64; NodeSet::IDS],
}

impl Loads {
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

    /// Whether the owners are spread as widely with `taker` in the place of `donor`.
    fn keeps_spread(&self, owners: &[NodeId], donor: NodeId, taker: NodeId) -> bool {
        let owners_in = |zone| owners.iter().filter(|&&owner| self.zone_of(owner) == zone).count();
        let from = self.zone_of(donor);
        let to = self.zone_of(taker);
        from == to || owners_in(to) < owners_in(from)
    }

    /// Swaps each owner of a partition with the first later server in its preference list that is emptier by `gap`
    /// partitions, if the zones allow it. Returns whether any was swapped.
    fn hand_over(&mut self, list: &mut [NodeId], owner_count: usize, gap: u64) -> bool {
        let (owners, fallbacks) = list.split_at_mut(owner_count);
        let mut has_changed = false;

        for position in (0..owner_count).rev() {
            let donor = owners[position];
            let may_take = |taker| self.is_fuller(donor, taker, gap) && self.keeps_spread(owners, donor, taker);
            if let Some(taker) = fallbacks.iter_mut().find(|taker| may_take(**taker)) {
                self.held[usize::from(donor)] -= 1;
                self.held[usize::from(*taker)] += 1;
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
    // In these cases, every placement already uses as many zones as possible, so no key needs to move.
    if owner_count == 1 || owner_count == members.len() || zones.len() <= 1 || zones.len() == members.len() {
        return;
    }

    let inputs = Inputs {
        owner_count,
        members: members.to_vec(),
        zones: zones.to_vec(),
        lists: lists.to_vec(),
    };
    let mut recent = RECENT.iter().filter_map(ArcSwapOption::load_full);
    if let Some(known) = recent.find(|known| known.0 == inputs) {
        return lists.copy_from_slice(&known.1);
    }

    reorder(lists, owner_count, members, zones);
    RECENT[1].store(RECENT[0].swap(Some(Arc::new((inputs, lists.to_vec())))));
}

fn reorder(lists: &mut [NodeId], owner_count: usize, members: &[(NodeId, u64)], zones: &[NodeSet]) {
    let mut loads = Loads {
        zone: [0; NodeSet::IDS],
        weight: [0; NodeSet::IDS],
        held: [0; NodeSet::IDS],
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
