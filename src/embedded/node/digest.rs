//! Version vector digests, which gossip compares, and the state changes that follow when a peer's digest matches.
//! ```text
//!   look       one fingerprint of the version vector for each partition
//!   compare    do they match the requester's?            in_sync    they did: both have seen the same writes
//!      +----------------> hear: a peer has seen this vector <---------+      ->  stable dots, closed incarnations
//! ```

use super::Node;
use crate::protocol::Peer;
use crate::protocol::version_vector::{VersionVector, sum_of_fingerprints};
use dcc_core::model::ids::PartitionId;
use dcc_core::model::version::Timestamp;

use super::holders::is_over;
use super::replicate::Heard;

/// With this many incarnations, a partition checks which ones its slots still refer to.
const NAMES_MANY: usize = 16;

impl Node {
    /// Whether this incarnation is one of the other holders of a partition.
    #[inline]
    pub(super) fn is_peer(&self, place: usize, from: Peer) -> bool {
        self.held[place].1.peers().contains(from.node)
            && self.incarnations.get(usize::from(from.node)) == Some(&from.incarnation)
    }

    /// Records that a peer has seen this version vector of a partition. Ignored unless both have the same membership
    /// epoch: a peer with an older one may still accept writes of an incarnation that has ended here, and a peer with a
    /// newer one may have peers that are unknown here.
    pub(super) fn hear(&mut self, place: usize, (from, epoch): Heard, vector: &VersionVector) {
        if self.is_peer(place, from) && epoch == self.epoch {
            let incarnations = &self.incarnations;
            self.held[place]
                .1
                .heard(from.node, vector, |incarnation| is_over(incarnations, incarnation));
            self.held[place].1.shed_unsettled();
            self.tidy_names(place);
            self.account(place);
        }
    }

    /// Renumbers a partition's incarnations when there are many, dropping those that no slot refers to.
    pub(super) fn tidy_names(&mut self, place: usize) {
        if self.held[place].1.names_len() < NAMES_MANY {
            return;
        }
        let partition = &mut self.held[place].1;
        let slots: Vec<_> = partition
            .table
            .iter()
            .map(|&at| (at, partition.lengthen(self.memory.dot(at))))
            .collect();
        partition.forget_names();
        for (at, dot) in slots {
            self.memory.set_dot(at, partition.shorten(dot));
        }
    }

    /// Returns `None` when the version vectors equal the requester's and this node is synced. Otherwise returns each
    /// partition's fingerprint, and whether it is synced.
    pub(super) fn compare(
        &mut self,
        from: Heard,
        partitions: &[PartitionId],
        fingerprint: u128,
    ) -> Option<Vec<(u64, bool)>> {
        let looked = self.look(partitions);
        if self.fingerprint(partitions) == fingerprint {
            self.heard_same(from, partitions);
            if looked.iter().all(|&(_, is_synced)| is_synced) {
                return None;
            }
        }
        Some(looked)
    }

    /// Handles a comparison that found equal version vectors. Where the local vector is unchanged since, both nodes
    /// have seen the same writes; and if the partner is synced, so is this node.
    pub(super) fn in_sync(&mut self, with: Heard, partitions: &[PartitionId], prints: &[u64]) {
        let now = self.fingerprints(partitions);
        let still = partitions
            .iter()
            .zip(prints.iter().zip(&now))
            .filter(|(_, (then, now))| then == now);
        let same: Vec<PartitionId> = still.map(|(&id, _)| id).collect();
        for &id in &same {
            let place = self.place(id).filter(|&place| self.is_peer(place, with.0));
            if let Some(place) = place.filter(|&place| with.1 >= self.held[place].1.since()) {
                self.held[place].1.set_synced(true);
                self.held[place].1.shed_unsettled();
                self.account(place);
            }
        }
        self.heard_same(with, &same);
    }

    /// Records that a peer has the same version vectors of these partitions.
    pub(super) fn heard_same(&mut self, from: Heard, partitions: &[PartitionId]) {
        for &id in partitions {
            let Some(place) = self.place(id) else { continue };
            let vector = self.held[place].1.vector.clone();
            self.hear(place, from, &vector);
        }
        self.forget_stable(usize::MAX);
        self.keep_bound();
    }

    /// The fingerprint of the vectors of these partitions.
    pub fn fingerprint(&self, partitions: &[PartitionId]) -> u128 {
        sum_of_fingerprints(partitions, &self.fingerprints(partitions))
    }

    /// A fingerprint of the vector of each partition.
    pub fn fingerprints(&self, partitions: &[PartitionId]) -> Vec<u64> {
        self.looked(partitions).into_iter().map(|(print, _)| print).collect()
    }

    /// The fingerprints for anti-entropy, taken after adding the dots of all stored items to the version vectors.
    pub(super) fn look(&mut self, partitions: &[PartitionId]) -> Vec<(u64, bool)> {
        partitions.iter().for_each(|&id| self.note(id));
        self.keep_bound();
        self.looked(partitions)
    }

    /// For each partition a fingerprint of its vector, and whether this node is synced in it.
    pub(super) fn looked(&self, partitions: &[PartitionId]) -> Vec<(u64, bool)> {
        let look = |&id: &PartitionId| {
            self.vector(id)
                .map_or((0, false), |(vector, _)| (vector.fingerprint(), self.speaks(id)))
        };
        partitions.iter().map(look).collect()
    }

    /// A partition's version vector, and whether the node is synced in it. `None` when it is not held.
    pub fn vector(&self, partition: PartitionId) -> Option<(&VersionVector, bool)> {
        let place = self.place(partition)?;
        Some((&self.held[place].1.vector, self.held[place].1.is_synced()))
    }

    /// Whether this node is authoritative for a partition.
    pub(super) fn speaks(&self, partition: PartitionId) -> bool {
        self.place(partition)
            .is_some_and(|place| self.held[place].1.has_authority())
    }

    /// The highest timestamp among a partition's markers that were dropped before every replica had seen them. A write
    /// at or below it may be older than a version that the node once knew.
    pub fn lost_watermark(&self, partition: PartitionId) -> Option<Timestamp> {
        let place = self.place(partition)?;
        self.held[place].1.lost_watermark()
    }

    /// The partitions in which this node has not yet pulled the writes that it missed.
    pub fn unsynced(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.held
            .iter()
            .filter(|(_, partition)| !partition.is_synced())
            .map(|(id, _)| *id)
    }

    /// Whether this node accepted writes of a partition that a peer may not have seen.
    pub fn has_unseen(&self, partition: PartitionId) -> bool {
        self.place(partition)
            .is_some_and(|place| self.held[place].1.has_unseen(self.peer.incarnation))
    }

    /// The partitions held here.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.held.iter().map(|(id, _)| *id)
    }
}
