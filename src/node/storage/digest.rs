//! Version vector digests, which gossip compares, and the state changes that follow when a peer's digest matches.
//! ```text
//!   digests    one fingerprint of the version vector for each partition
//!   compare    do they match the requester's?            in_sync    they did: both have seen the same writes
//!      +-------------------> record_peer_vector <-----------+      ->  stable dots, closed incarnations
//! ```

use super::Node;
use super::membership::has_ended;
use super::partition::PartitionIndex;
use super::replicate::Sender;
use crate::protocol::Peer;
use crate::protocol::anti_entropy::VectorDigest;
use crate::protocol::version_vector::{Dot, VersionVector, sum_of_fingerprints};
use dcc_model::ids::PartitionId;
use dcc_model::version::Timestamp;

/// With this many incarnations, a partition checks which ones its slots still refer to.
const COMPACT_INCARNATIONS_FROM: usize = 16;

/// With this many origins from rollovers, a partition's slots get new dots. It takes a billion writes to get there.
const ROLLOVERS_MAX: usize = 128;

impl Node {
    /// Whether this incarnation is one of the other holders of a partition.
    #[inline]
    pub(super) fn is_peer(&self, index: PartitionIndex, from: Peer) -> bool {
        self.partitions[index].peers().contains(from.node)
            && self.incarnations.get(usize::from(from.node)) == Some(&from.incarnation)
    }

    /// Records that a peer has seen this version vector of a partition. Ignored unless both have the same
    /// view: a peer with an older one may still accept writes of an incarnation that has ended here, and a peer with a
    /// newer one may have peers that are unknown here.
    pub(super) fn record_peer_vector(&mut self, index: PartitionIndex, sender: Sender, vector: &VersionVector) {
        if self.is_peer(index, sender.peer) && sender.view_number == self.view_number {
            let partition = &mut self.partitions[index];
            partition.record_peer_vector(sender.peer.node, vector, |incarnation| {
                has_ended(&self.incarnations, incarnation)
            });
            partition.free_if_converged();

            self.compact_incarnations(index);
            self.account(index);
        }
    }

    /// Renumbers a partition's incarnations when there are many, dropping those that no slot refers to.
    pub(super) fn compact_incarnations(&mut self, index: PartitionIndex) {
        if self.partitions[index].incarnation_count() >= COMPACT_INCARNATIONS_FROM {
            self.renumber_origins(index);
        }
    }

    /// Bounds a partition's origins before a slot gets this dot, however long some entries stay unchanged.
    #[inline]
    pub(super) fn compact_origins_for(&mut self, index: PartitionIndex, dot: Dot) {
        if self.partitions[index].is_rollover(dot) {
            self.renumber_origins(index);
            if self.partitions[index].rollover_count() >= ROLLOVERS_MAX {
                let slot_ids: Vec<_> = self.partitions[index].table.iter().copied().collect();
                slot_ids.into_iter().for_each(|slot_id| self.redot(index, slot_id));
            }
        }
    }

    #[cold]
    fn renumber_origins(&mut self, index: PartitionIndex) {
        let partition = &mut self.partitions[index];
        let slots: Vec<_> = partition
            .table
            .iter()
            .map(|&slot_id| (slot_id, partition.decode_dot(self.memory.dot(slot_id))))
            .collect();

        partition.clear_incarnations();
        for (slot_id, dot) in slots {
            self.memory.set_dot(slot_id, partition.encode_dot(dot));
        }
    }

    /// Returns `None` when the version vectors equal the requester's and this node is synced. Otherwise returns each
    /// partition's fingerprint, and whether it is synced.
    pub(super) fn compare(
        &mut self,
        from: Sender,
        partitions: &[PartitionId],
        fingerprint: u128,
    ) -> Option<Vec<VectorDigest>> {
        let digests = self.refresh_digests(partitions);
        if self.fingerprint(partitions) == fingerprint {
            self.record_equal_vectors(from, partitions);
            if digests.iter().all(|digest| digest.synced) {
                return None;
            }
        }

        Some(digests)
    }

    /// Handles a comparison that found equal version vectors. Where the local vector is unchanged since, both nodes
    /// have seen the same writes; and if the partner is synced, so is this node.
    pub(super) fn in_sync(&mut self, partner: Sender, partitions: &[PartitionId], fingerprints: &[u64]) {
        let current = self.fingerprints(partitions);
        let mut unchanged = Vec::new();
        for ((&id, compared), current) in partitions.iter().zip(fingerprints).zip(&current) {
            if compared == current {
                unchanged.push(id);
            }
        }

        for &id in &unchanged {
            let Some(index) = self.index_of(id) else { continue };
            if self.is_peer(index, partner.peer) && partner.view_number >= self.partitions[index].since_view() {
                self.partitions[index].set_synced(true);
                self.partitions[index].free_if_converged();
                self.account(index);
            }
        }

        self.record_equal_vectors(partner, &unchanged);
    }

    /// Records that a peer has the same version vectors of these partitions.
    pub(super) fn record_equal_vectors(&mut self, from: Sender, partitions: &[PartitionId]) {
        for &id in partitions {
            let Some(index) = self.index_of(id) else { continue };
            let vector = self.partitions[index].vector.clone();
            self.record_peer_vector(index, from, &vector);
        }

        self.drop_stable_ghosts(usize::MAX);
        self.trim_markers();
        self.enforce_capacity();
    }

    /// The fingerprint of the vectors of these partitions.
    pub fn fingerprint(&self, partitions: &[PartitionId]) -> u128 {
        sum_of_fingerprints(partitions, &self.fingerprints(partitions))
    }

    /// A fingerprint of the vector of each partition.
    pub fn fingerprints(&self, partitions: &[PartitionId]) -> Vec<u64> {
        self.digests(partitions)
            .iter()
            .map(|digest| digest.fingerprint)
            .collect()
    }

    /// The fingerprints for anti-entropy, taken after adding the dots of all stored items to the version vectors.
    pub(super) fn refresh_digests(&mut self, partitions: &[PartitionId]) -> Vec<VectorDigest> {
        partitions.iter().for_each(|&id| self.add_stored_dots(id));
        self.enforce_capacity();
        self.digests(partitions)
    }

    /// For each partition a fingerprint of its vector, and whether this node is synced in it.
    pub(super) fn digests(&self, partitions: &[PartitionId]) -> Vec<VectorDigest> {
        let digest_of = |&id: &PartitionId| match self.vector(id) {
            Some((vector, _)) => VectorDigest {
                fingerprint: vector.fingerprint(),
                synced: self.has_authority(id),
            },
            None => VectorDigest::default(),
        };
        partitions.iter().map(digest_of).collect()
    }

    /// A partition's version vector, and whether the node is synced in it. `None` when it is not held.
    pub fn vector(&self, partition: PartitionId) -> Option<(&VersionVector, bool)> {
        let partition = &self.partitions[self.index_of(partition)?];
        Some((&partition.vector, partition.is_synced()))
    }

    /// Whether the node holds a partition and is synced in it.
    pub fn is_synced(&self, partition: PartitionId) -> bool {
        self.vector(partition).is_some_and(|(_, synced)| synced)
    }

    /// Whether this node is authoritative for a partition.
    pub(super) fn has_authority(&self, partition: PartitionId) -> bool {
        self.index_of(partition)
            .is_some_and(|index| self.partitions[index].has_authority())
    }

    /// The highest timestamp among a partition's markers that were dropped before every replica had seen them. A write
    /// at or below it may be older than a version that the node once knew.
    pub fn lost_watermark(&self, partition: PartitionId) -> Option<Timestamp> {
        let index = self.index_of(partition)?;
        self.partitions[index].lost_watermark()
    }

    /// The partitions in which this node has not yet pulled the writes that it missed.
    pub fn unsynced(&self) -> impl Iterator<Item = PartitionId> + '_ {
        let unsynced = self.partitions.iter().filter(|partition| !partition.is_synced());
        unsynced.map(|partition| partition.id)
    }

    /// Whether this node accepted writes of a partition that a peer may not have seen.
    pub fn has_unseen(&self, partition: PartitionId) -> bool {
        self.index_of(partition)
            .is_some_and(|index| self.partitions[index].has_unseen(self.peer.incarnation))
    }

    /// The partitions held here.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.partitions.iter().map(|partition| partition.id)
    }
}
