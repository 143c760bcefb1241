//! A node's view of the membership: which partitions it holds, and with which peers.
//! ```text
//!   SetMembership   the current incarnation of each node
//!   Hold            a partition and its other holders
//!   Release         every owner has seen the local writes: drop the partition
//! ```
//! Invariant: the node keeps its last dot counter of a released partition, so that no dot is issued twice.

use super::partition::{Backfill, Partition};
use super::{NOT_HELD, Node};
use crate::protocol::version_vector::{Incarnation, VersionVector};
use crate::protocol::{Peer, Reply};
use dcc_model::hash::KeyHash;
use dcc_model::ids::PartitionId;

/// The last dot counters of the partitions that an incarnation has released.
#[derive(Default)]
pub(super) struct ReleasedCounters(Vec<(PartitionId, u64)>);

impl ReleasedCounters {
    /// The last counter of a partition, or 0.
    #[inline]
    pub(super) fn get(&self, id: PartitionId) -> u64 {
        let found = self.0.iter().find(|(released, _)| *released == id);
        found.map_or(0, |&(_, last)| last)
    }

    fn set(&mut self, id: PartitionId, last: u64) {
        self.0.retain(|(released, _)| *released != id);
        self.0.push((id, last));
    }

    pub(super) const fn heap_bytes(&self) -> usize {
        self.0.capacity() * size_of::<(PartitionId, u64)>()
    }
}

impl Node {
    /// Holds a partition together with these peers.
    pub(super) fn hold(&mut self, id: PartitionId, peers: &[Peer], maybe_stale: bool, serves: bool) {
        let index = self.index_of(id).unwrap_or_else(|| {
            let index = self.partitions.len();
            self.partitions.reserve_exact(1);
            self.partitions.push(Partition::new(id, !maybe_stale, self.view_number));
            self.partition_indexes[usize::from(id)] = index as u16;
            self.holder_count += 1;
            index
        });

        for peer in peers {
            self.record_incarnation(*peer);
        }
        // Without peers, no pull would fill the gaps.
        self.add_stored_dots(id);

        let incarnations = &self.incarnations;
        let partition = &mut self.partitions[index];
        if maybe_stale {
            partition.mark_unsynced(self.view_number);
        }
        partition.set_serves(serves);

        self.holder_count -= partition.peers().len();
        let to_audit = partition.set_peers(peers.iter().map(|peer| peer.node).collect());
        self.holder_count += partition.peers().len();

        if peers.is_empty() {
            // No other node has the writes from when this incarnation last held the partition.
            let last = self.released_counters.get(id);
            partition.vector.see_upto(self.peer.incarnation, last);
            partition.finish_stability_round(|incarnation| has_ended(incarnations, incarnation));
        }

        self.compact_incarnations(index);
        if !to_audit.is_empty() {
            self.schedule_audit(index, to_audit);
        }

        self.account(index);
        self.update_entry_limit();
        self.enforce_capacity();
    }

    /// Applies a membership change.
    pub(super) fn set_membership(&mut self, incarnations: &[Peer], view_number: u64) -> Reply {
        self.view_number = view_number;
        // Their requesters may be gone.
        self.pull_lists.clear();
        // The change may bring space or a peer.
        for partition in &mut self.partitions {
            if partition.backfill == Backfill::Postponed {
                partition.backfill = Backfill::Due;
            }
        }
        for &peer in incarnations {
            self.record_incarnation(peer);
        }
        self.enforce_capacity();
        Reply::Done
    }

    /// Records a node's current incarnation, and discards the state kept about its earlier one.
    pub(super) fn record_incarnation(&mut self, peer: Peer) {
        let node = usize::from(peer.node);
        if node >= self.incarnations.len() {
            let before = self.incarnations.capacity();
            self.incarnations.reserve_exact(node + 1 - self.incarnations.len());
            self.incarnations.resize(node + 1, Incarnation::default());

            let bytes = |capacity: usize| capacity * size_of::<Incarnation>();
            self.memory.account(bytes(before), bytes(self.incarnations.capacity()));
            self.update_entry_limit();
        }

        if self.incarnations[node] != peer.incarnation {
            self.incarnations[node] = peer.incarnation;
            for index in 0..self.partitions.len() {
                self.partitions[index].reset_peer(peer.node);
                self.account(index);
            }
        }
    }

    /// Drops a partition whose version vector all owners cover. Keeps it if the node has seen more since.
    pub(super) fn release(&mut self, id: PartitionId, covered: &VersionVector) -> bool {
        self.add_stored_dots(id);
        let Some(index) = self.index_of(id) else { return true };
        if !covered.covers(&self.partitions[index].vector) {
            return false;
        }

        while let Some(slot_id) = self.partitions[index].table.iter().next().copied() {
            self.remove(slot_id, KeyHash::of(self.memory.key(slot_id)));
        }

        let partition = self.partitions.swap_remove(index);
        self.holder_count -= 1 + partition.peers().len();
        self.update_entry_limit();
        self.partitions.shrink_to_fit();
        self.partition_indexes[usize::from(id)] = NOT_HELD;
        if let Some(moved) = self.partitions.get(index) {
            self.partition_indexes[usize::from(moved.id)] = index as u16;
        }
        let freed_bytes = partition.accounted_bytes + partition.table.allocation_size();
        self.memory.account(freed_bytes, 0);
        // The node may have evicted entries for the released ones.
        if self.stats.evictions > 0 {
            self.partitions
                .iter_mut()
                .for_each(|partition| partition.backfill = Backfill::Due);
        }

        let before = self.membership_bytes();
        let last_seen = partition.vector.last_of(self.peer.incarnation);
        let last = last_seen.max(self.released_counters.get(id));
        if last > 0 {
            self.released_counters.set(id, last);
        }
        self.memory.account(before, self.membership_bytes());
        true
    }
}

/// Whether a later incarnation of the same node is known.
pub(super) fn has_ended(incarnations: &[Incarnation], incarnation: Incarnation) -> bool {
    incarnations
        .get(usize::from(incarnation.node()))
        .is_some_and(|&present| present > incarnation)
}
