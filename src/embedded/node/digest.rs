//! ```text
//!   look       what I have seen, partition by partition: a fingerprint each
//!   compare    is that the same as the asker's?          in_sync    it was: then each has seen what the other has
//!      +----------------> hear: a peer has seen all of this <---------+      ->  stable, closed, no more to tell
//! ```
//! What a node has seen, in short, and what follows when a peer has seen the same.

use super::Node;
use crate::embedded::protocol::Peer;
use crate::embedded::protocol::version_vector::{VersionVector, sum_of_fingerprints};
use crate::model::ids::PartitionId;
use crate::model::version::Timestamp;

use super::holders::is_over;
use super::replicate::Heard;

/// From this many incarnations on, a partition looks whether slots still name them.
const NAMES_MANY: usize = 16;

impl Node {
    /// Whether this incarnation is one of the other holders of a partition.
    #[inline]
    pub(super) fn is_peer(&self, place: usize, from: Peer) -> bool {
        self.held[place].1.peers().contains(from.node)
            && self.incarnations.get(usize::from(from.node)) == Some(&from.incarnation)
    }

    /// A peer has seen all of this vector of a partition. That counts only if both know of the same changes of the
    /// membership. A peer that knows of fewer may still accept writes of an incarnation that is over here; one that
    /// knows of more may have peers that are not known here.
    pub(super) fn hear(&mut self, place: usize, (from, epoch): Heard, vector: &VersionVector) {
        if self.is_peer(place, from) && epoch == self.epoch {
            let incarnations = &self.incarnations;
            self.held[place].1.heard(from.node, vector, |incarnation| is_over(incarnations, incarnation));
            self.held[place].1.shed_unsettled();
            self.tidy_names(place);
            self.account(place);
        }
    }

    /// Gives the incarnations of a partition new numbers, when there are many that perhaps no slot names any more.
    pub(super) fn tidy_names(&mut self, place: usize) {
        if self.held[place].1.names_len() < NAMES_MANY {
            return;
        }
        let partition = &mut self.held[place].1;
        let slots: Vec<_> = partition.table.iter().map(|&at| (at, partition.lengthen(self.memory.dot(at)))).collect();
        partition.forget_names();
        for (at, dot) in slots {
            self.memory.set_dot(at, partition.shorten(dot));
        }
    }

    /// `None` when the vectors are the same as the asker's, and this node is synced; else what it has seen of each
    /// partition.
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

    /// A partner had the same vectors of these partitions as this node had when it asked. Where nothing was seen since,
    /// both have seen the same; and if the partner is synced, so is this node.
    pub(super) fn in_sync(&mut self, with: Heard, partitions: &[PartitionId], prints: &[u64]) {
        let now = self.fingerprints(partitions);
        let still = partitions.iter().zip(prints.iter().zip(&now)).filter(|(_, (then, now))| then == now);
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

    /// A peer has the same vectors of these partitions.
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

    /// What this node has seen, for anti-entropy. All that is here is noted as seen first.
    pub(super) fn look(&mut self, partitions: &[PartitionId]) -> Vec<(u64, bool)> {
        partitions.iter().for_each(|&id| self.note(id));
        self.keep_bound();
        self.looked(partitions)
    }

    /// For each partition a fingerprint of its vector, and whether this node is synced in it.
    pub(super) fn looked(&self, partitions: &[PartitionId]) -> Vec<(u64, bool)> {
        let look = |&id: &PartitionId| {
            self.vector(id).map_or((0, false), |(vector, _)| (vector.fingerprint(), self.speaks(id)))
        };
        partitions.iter().map(look).collect()
    }

    /// What was seen in a partition, and whether the node is synced in it. `None` when it is not held.
    pub fn vector(&self, partition: PartitionId) -> Option<(&VersionVector, bool)> {
        let place = self.place(partition)?;
        Some((&self.held[place].1.vector, self.held[place].1.is_synced()))
    }

    /// Whether this node speaks with authority of a partition.
    pub(super) fn speaks(&self, partition: PartitionId) -> bool {
        self.place(partition).is_some_and(|place| self.held[place].1.has_authority())
    }

    /// The highest timestamp of a marker that had to be dropped in a partition before every owner had seen it. A write
    /// that is not newer than this may be older than something that was known.
    pub fn lost_watermark(&self, partition: PartitionId) -> Option<Timestamp> {
        let place = self.place(partition)?;
        self.held[place].1.lost_watermark()
    }

    /// Partitions of which this node has not pulled what it missed.
    pub fn unsynced(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.held.iter().filter(|(_, partition)| !partition.is_synced()).map(|(id, _)| *id)
    }

    /// Whether this node accepted writes of a partition that a peer may not have seen.
    pub fn has_unseen(&self, partition: PartitionId) -> bool {
        self.place(partition).is_some_and(|place| self.held[place].1.has_unseen(self.peer.incarnation))
    }

    /// The partitions held here.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.held.iter().map(|(id, _)| *id)
    }
}
