//! Audits: the anti-entropy step that compares contents, to find divergence that version vectors cannot show.
//! ```text
//!   requester  sends two fingerprints for each partition that is due: version vector and contents
//!   responder  same vector, same contents       ->  done
//!              same vector, different contents  ->  the requester lists (key hash, version)
//!                newer on the responder         ->  it re-dots the entry, which spreads like a new write
//!                newer on the requester         ->  it reports the key, and the requester re-dots it
//!              different vector                 ->  postponed until after a pull
//! ```
//! Two nodes can have equal version vectors and still hold different versions of a key. That happens when a client
//! writes with a timestamp older than a version that the coordinator has dropped but another replica still has.
//!
//! A replica with the newer version re-dots it (gives it a new dot) when it receives the older one. In three cases it
//! never receives the older one. Two trigger an audit of the partition with all its holders: a pull marked the older
//! write as seen without delivering it; or the node accepted a write at or below the lost watermark, from a client or a
//! peer. The third, a new holder, triggers an audit with that holder. An audit is valid only when both version vectors
//! are equal, because then neither node still accepts a write that the other has seen. It needs no third node.
//!
//! Invariant: nothing is sent unless an audit is due. Writes and evictions trigger none as long as no marker is lost.

use super::Node;
use super::partition::PartitionIndex;
use super::slot::SlotId;
use super::tally::hash_dot;
use crate::protocol::anti_entropy::{AuditResult, KeyHashes, Listing, OutdatedKeys, PartitionSummary};
use crate::protocol::version_vector::VersionVector;
use dcc_model::hash::{KeyHash, digest};
use dcc_model::ids::{NodeId, PartitionId};
use dcc_model::node_set::NodeSet;

/// The number of keys hashed for one message, exceeded by at most one partition: a few milliseconds of work.
const BATCH_KEYS_MAX: usize = 8192;

/// Each page hashes its whole partition. More pages would take quadratic time, and would hardly shorten a step.
const PAGES_MAX: usize = 4;

/// Identifies a key by 128 bits, so that keys with the same 64-bit hash stay distinct.
pub(super) fn key_hashes(key: &[u8]) -> KeyHashes {
    KeyHashes {
        hash: KeyHash::of(key),
        digest: digest(key),
    }
}

impl Node {
    /// Summarizes the partitions that are due for an audit with a partner. Also returns the partition to resume at, if
    /// the batch is full. `None` when no audit is due.
    pub(super) fn summarize(
        &mut self,
        with: NodeId,
        partitions: &[PartitionId],
    ) -> Option<(Vec<PartitionSummary>, Option<PartitionId>)> {
        let mut summaries = Vec::new();
        let mut keys = 0;

        for &id in partitions {
            let Some(index) = self.index_of(id) else { continue };
            let Some(trigger) = self.partitions[index].audit_due(with) else {
                continue;
            };
            if keys >= BATCH_KEYS_MAX {
                return Some((summaries, Some(id)));
            }

            keys += self.partitions[index].table.len();
            summaries.push(PartitionSummary {
                partition: id,
                trigger,
                vector_fingerprint: self.partitions[index].vector.fingerprint(),
                content_fingerprint: self.content_fingerprint(index),
            });
        }

        (!summaries.is_empty()).then_some((summaries, None))
    }

    /// Compares a partner's summaries with the local state. A match also clears this node's own pending audit of that
    /// partition with the partner.
    pub(super) fn compare_summaries(&mut self, from: NodeId, summaries: &[PartitionSummary]) -> Vec<AuditResult> {
        summaries
            .iter()
            .map(|summary| self.compare_summary(from, summary))
            .collect()
    }

    fn compare_summary(&mut self, from: NodeId, summary: &PartitionSummary) -> AuditResult {
        let Some(index) = self.index_of(summary.partition) else {
            return AuditResult::Postponed;
        };
        if self.partitions[index].vector.fingerprint() != summary.vector_fingerprint {
            return AuditResult::Postponed;
        }
        if self.content_fingerprint(index) != summary.content_fingerprint {
            return AuditResult::Differ;
        }

        self.partitions[index].record_audit(from, None);
        self.account(index);
        AuditResult::Same
    }

    /// One page of a partition's key hashes and versions.
    pub(super) fn list(&self, id: PartitionId, page: u32) -> Option<Box<Listing>> {
        let partition = &self.partitions[self.index_of(id)?];
        let pages = PAGES_MAX.min(partition.table.len() / BATCH_KEYS_MAX + 1) as u32;
        let list_slot = |&slot_id: &SlotId| (key_hashes(self.memory.key(slot_id)), self.memory.version(slot_id));
        let all = partition.table.iter().map(list_slot);
        let versions = all.filter(|(key, _)| key.hash.0 as u32 % pages == page).collect();

        Some(Box::new(Listing {
            partition: id,
            vector: partition.vector.clone(),
            versions,
            is_last: page + 1 >= pages,
        }))
    }

    /// Returns the keys of a partner's listing that are older here, with this node's vector. A version that is newer
    /// here, and that the partner has already seen, is re-dotted so that it reaches every replica with the older one.
    pub(super) fn audit(&mut self, listing: &Listing) -> OutdatedKeys {
        let Some(index) = self.index_of(listing.partition) else {
            return OutdatedKeys::default();
        };

        let mut keys = Vec::new();
        let mut must_repeat = false;
        for &(key, version) in &listing.versions {
            let Some(slot_id) = self.find_by_hashes(index, key) else {
                continue;
            };
            if self.memory.version(slot_id) < version {
                keys.push(key);
            } else if self.memory.version(slot_id) > version {
                must_repeat |= !self.redot_if_seen(index, slot_id, &listing.vector);
            }
        }

        self.enforce_capacity();
        let vector = if keys.is_empty() {
            VersionVector::new()
        } else {
            self.partitions[index].vector.clone()
        };
        OutdatedKeys {
            keys,
            vector,
            must_repeat,
        }
    }

    /// Re-dots the keys that the partner reported as older. False when some cannot be repaired yet.
    pub(super) fn redot_older(&mut self, id: PartitionId, older: &OutdatedKeys) -> bool {
        let Some(index) = self.index_of(id) else { return true };

        let mut must_repeat = older.must_repeat;
        for &key in &older.keys {
            if let Some(slot_id) = self.find_by_hashes(index, key) {
                must_repeat |= !self.redot_if_seen(index, slot_id, &older.vector);
            }
        }

        self.enforce_capacity();
        !must_repeat
    }

    /// Records that these partitions were audited with a partner, each up to the given trigger.
    pub(super) fn record_audit(&mut self, with: NodeId, done: &[(PartitionId, u64)]) {
        for &(id, trigger) in done {
            if let Some(index) = self.index_of(id) {
                self.partitions[index].record_audit(with, Some(trigger));
                self.account(index);
            }
        }
    }

    /// Whether the partition is due for an audit with this partner.
    pub fn has_audit_due(&self, with: NodeId, partition: PartitionId) -> bool {
        self.index_of(partition)
            .is_some_and(|index| self.partitions[index].audit_due(with).is_some())
    }

    /// Schedules an audit of this partition with all its other holders.
    pub(super) fn schedule_full_audit(&mut self, index: PartitionIndex) {
        self.schedule_audit(index, self.partitions[index].peers());
    }

    /// Schedules an audit of this partition with these peers.
    pub(super) fn schedule_audit(&mut self, index: PartitionIndex, peers: NodeSet) {
        self.last_audit_trigger += 1;
        self.partitions[index].schedule_audit(peers, self.last_audit_trigger);
        self.account(index);
    }

    /// The fingerprint of a partition's contents. A dot names one write of one key, so no key is hashed.
    fn content_fingerprint(&self, index: PartitionIndex) -> u64 {
        let partition = &self.partitions[index];
        let hash_slot = |&slot_id: &SlotId| {
            let dot = partition.decode_dot(self.memory.dot(slot_id));
            hash_dot(dot) ^ self.memory.version(slot_id).lifetime.expires_at_ms()
        };
        partition.table.iter().map(hash_slot).fold(0, u64::wrapping_add)
    }

    pub(super) fn find_by_hashes(&self, index: PartitionIndex, key: KeyHashes) -> Option<SlotId> {
        let table = &self.partitions[index].table;
        self.memory
            .find_hash_where(table, key.hash, |bytes| digest(bytes) == key.digest)
    }

    /// Re-dots an entry if a peer with an older version already has its dot in `vector`: no pull would deliver it.
    /// False if the peer has not seen the dot, so that a pull still can.
    fn redot_if_seen(&mut self, index: PartitionIndex, slot_id: SlotId, vector: &VersionVector) -> bool {
        let is_seen = vector.contains(self.partitions[index].decode_dot(self.memory.dot(slot_id)));
        if is_seen {
            self.redot(index, slot_id);
        }
        is_seen
    }
}
