//! A node's view of the membership: which partitions it holds, and with which peers.
//! ```text
//!   Meet      the current incarnation of each node
//!   Hold      a partition and its other holders
//!   Release   every owner has seen the local writes: drop the partition
//! ```
//! Invariant: the node keeps its last dot counter of a released partition, so that no dot is issued twice.

use super::partition::Partition;
use super::{NOT_HELD, Node};
use crate::protocol::Peer;
use crate::protocol::version_vector::{Incarnation, VersionVector};
use dcc_core::model::ids::PartitionId;

impl Node {
    /// Holds a partition together with these peers, and returns its index in `held`.
    pub(super) fn hold(&mut self, id: PartitionId, peers: &[Peer], maybe_stale: bool, serves: bool) -> usize {
        let place = self.place(id).unwrap_or_else(|| {
            let place = self.held.len();
            self.held.reserve_exact(1);
            self.held.push((id, Partition::new(!maybe_stale, self.epoch)));
            self.places[usize::from(id)] = place as u16;
            self.holders += 1;
            place
        });
        for peer in peers {
            self.meet(*peer);
        }
        // Without peers, no pull would fill the gaps.
        self.note(id);
        let incarnations = &self.incarnations;
        let partition = &mut self.held[place].1;
        if maybe_stale {
            partition.unsync(self.epoch);
        }
        partition.set_serves(serves);
        self.holders -= partition.peers().len();
        let to_audit = partition.set_peers(peers.iter().map(|peer| peer.node).collect());
        self.holders += partition.peers().len();
        if peers.is_empty() {
            // No other node has the writes from when this incarnation last held the partition.
            let retired = self.retired.iter().find(|(retired, _)| *retired == id);
            partition
                .vector
                .see_upto(self.peer.incarnation, retired.map_or(0, |&(_, last)| last));
            partition.conclude_stability_round(|incarnation| is_over(incarnations, incarnation));
        }
        self.tidy_names(place);
        if !to_audit.is_empty() {
            self.schedule_audit(place, to_audit);
        }
        self.account(place);
        self.weigh_anew();
        self.keep_bound();
        place
    }

    /// Records a node's current incarnation, and discards the state kept about its earlier one.
    pub(super) fn meet(&mut self, peer: Peer) {
        let at = usize::from(peer.node);
        if at >= self.incarnations.len() {
            let before = self.incarnations.capacity();
            self.incarnations.reserve_exact(at + 1 - self.incarnations.len());
            self.incarnations.resize(at + 1, Incarnation::default());
            let bytes = |capacity: usize| capacity * size_of::<Incarnation>();
            self.memory.account(bytes(before), bytes(self.incarnations.capacity()));
            self.weigh_anew();
        }
        if self.incarnations[at] != peer.incarnation {
            self.incarnations[at] = peer.incarnation;
            for place in 0..self.held.len() {
                self.held[place].1.forget_peer(peer.node);
                self.account(place);
            }
        }
    }

    /// Drops a partition whose version vector all owners cover. Keeps it if the node has seen more since.
    pub(super) fn release(&mut self, id: PartitionId, covered: &VersionVector) -> bool {
        self.note(id);
        let Some(place) = self.place(id) else { return true };
        if !covered.covers(&self.held[place].1.vector) {
            return false;
        }
        while let Some(at) = self.held[place].1.table.iter().next().copied() {
            self.remove(at);
        }
        let (_, partition) = self.held.swap_remove(place);
        self.holders -= 1 + partition.peers().len();
        self.weigh_anew();
        self.held.shrink_to_fit();
        self.places[usize::from(id)] = NOT_HELD;
        if let Some((moved, _)) = self.held.get(place) {
            self.places[usize::from(*moved)] = place as u16;
        }
        self.memory
            .account(partition.accounted + partition.table.allocation_size(), 0);
        let before = self.remembered_bytes();
        let retired = self
            .retired
            .iter()
            .find(|(retired, _)| *retired == id)
            .map_or(0, |&(_, last)| last);
        let last = partition.vector.last_of(self.peer.incarnation).max(retired);
        if last > 0 {
            self.retired.retain(|(known, _)| *known != id);
            self.retired.push((id, last));
        }
        self.memory.account(before, self.remembered_bytes());
        true
    }
}

/// Whether a later incarnation of the same node is known.
pub(super) fn is_over(incarnations: &[Incarnation], incarnation: Incarnation) -> bool {
    incarnations
        .get(usize::from(incarnation.node()))
        .is_some_and(|&present| present > incarnation)
}
