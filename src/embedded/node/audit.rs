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
use super::slot::At;
use super::tally::number_of;
use crate::protocol::anti_entropy::{Brief, Compared, KeyName, Listing, Older};
use crate::protocol::version_vector::VersionVector;
use dcc_core::model::hash::{KeyHash, digest};
use dcc_core::model::ids::{NodeId, PartitionId};
use dcc_core::model::node_set::NodeSet;

/// The number of keys hashed for one message, exceeded by at most one partition: a few milliseconds of work.
const KEYS_MAX: usize = 8192;

/// Identifies a key by 128 bits, so that keys with the same 64-bit hash stay distinct.
fn name(key: &[u8]) -> KeyName {
    KeyName(KeyHash::of(key), digest(key))
}

impl Node {
    /// Summarizes the partitions that are due for an audit with a partner. Also returns the partition to resume at, if
    /// the batch is full. `None` when no audit is due.
    pub(super) fn brief(
        &mut self,
        with: NodeId,
        partitions: &[PartitionId],
    ) -> Option<(Vec<Brief>, Option<PartitionId>)> {
        let mut briefs = Vec::new();
        let mut keys = 0;
        for &id in partitions {
            let Some(place) = self.place(id) else { continue };
            let Some(due) = self.held[place].1.audit_due(with) else {
                continue;
            };
            if keys >= KEYS_MAX {
                return Some((briefs, Some(id)));
            }
            keys += self.held[place].1.table.len();
            let (seen, held) = self.prints(place);
            briefs.push(Brief {
                partition: id,
                due,
                seen,
                held,
            });
        }
        (!briefs.is_empty()).then_some((briefs, None))
    }

    /// Compares a partner's summaries with the local state. A match also clears this node's own pending audit of that
    /// partition with the partner.
    pub(super) fn compare_briefs(&mut self, from: NodeId, briefs: &[Brief]) -> Vec<Compared> {
        let mut answers = Vec::with_capacity(briefs.len());
        for brief in briefs {
            let Some(place) = self.place(brief.partition) else {
                answers.push(Compared::NotNow);
                continue;
            };
            if self.held[place].1.vector.fingerprint() != brief.seen {
                answers.push(Compared::NotNow);
                continue;
            }
            let is_same = self.prints(place).1 == brief.held;
            if is_same {
                self.held[place].1.audited(from, None);
                self.account(place);
            }
            answers.push(if is_same { Compared::Same } else { Compared::Differ });
        }
        answers
    }

    /// One page of a partition's key hashes and versions.
    pub(super) fn list(&self, id: PartitionId, part: u32) -> Option<Box<Listing>> {
        let partition = &self.held[self.place(id)?].1;
        let parts = (partition.table.len() / KEYS_MAX + 1) as u32;
        let named = partition
            .table
            .iter()
            .map(|&at| (name(self.memory.key(at)), self.memory.version(at)));
        let held = named.filter(|(key, _)| key.0.0 as u32 % parts == part).collect();
        Some(Box::new(Listing {
            partition: id,
            vector: partition.vector.clone(),
            held,
            is_last: part + 1 >= parts,
        }))
    }

    /// Returns the keys of a partner's listing that are older here, with this node's vector. A version that is newer
    /// here, and that the partner has already seen, is re-dotted so that it reaches every replica with the older one.
    pub(super) fn audit(&mut self, listing: &Listing) -> Older {
        let Some(place) = self.place(listing.partition) else {
            return Older::default();
        };
        let mut keys = Vec::new();
        let mut again = false;
        for &(key, version) in &listing.held {
            let Some(at) = self.find_name(place, key) else { continue };
            if self.memory.version(at) < version {
                keys.push(key);
            } else if self.memory.version(at) > version {
                again |= !self.redot_if_seen(place, at, &listing.vector);
            }
        }
        self.keep_bound();
        let vector = if keys.is_empty() {
            VersionVector::new()
        } else {
            self.held[place].1.vector.clone()
        };
        Older { keys, vector, again }
    }

    /// Re-dots the keys that the partner reported as older. False when some cannot be repaired yet.
    pub(super) fn redot_older(&mut self, id: PartitionId, older: &Older) -> bool {
        let Some(place) = self.place(id) else { return true };
        let mut again = older.again;
        for &key in &older.keys {
            if let Some(at) = self.find_name(place, key) {
                again |= !self.redot_if_seen(place, at, &older.vector);
            }
        }
        self.keep_bound();
        !again
    }

    /// Records that these partitions were audited with a partner, each up to the given trigger.
    pub(super) fn audited(&mut self, with: NodeId, done: &[(PartitionId, u64)]) {
        for &(id, due) in done {
            if let Some(place) = self.place(id) {
                self.held[place].1.audited(with, Some(due));
                self.account(place);
            }
        }
    }

    /// Whether the partition is due for an audit with this partner.
    pub fn has_audit_due(&self, with: NodeId, partition: PartitionId) -> bool {
        self.place(partition)
            .is_some_and(|place| self.held[place].1.audit_due(with).is_some())
    }

    /// Schedules an audit of this partition with all its other holders.
    pub(super) fn fall_due(&mut self, place: usize) {
        self.schedule_audit(place, self.held[place].1.peers());
    }

    /// Schedules an audit of this partition with these peers.
    pub(super) fn schedule_audit(&mut self, place: usize, peers: NodeSet) {
        self.audit_reasons += 1;
        self.held[place].1.schedule_audit(peers, self.audit_reasons);
        self.account(place);
    }

    /// The fingerprints of the version vector and of the contents. A dot names one write of one key, so no key is hashed.
    fn prints(&self, place: usize) -> (u64, u64) {
        let partition = &self.held[place].1;
        let of = |&at: &At| {
            let dot = partition.lengthen(self.memory.dot(at));
            number_of(dot) ^ self.memory.version(at).lifetime.expires_at_ms()
        };
        (
            partition.vector.fingerprint(),
            partition.table.iter().map(of).fold(0, u64::wrapping_add),
        )
    }

    fn find_name(&self, place: usize, key: KeyName) -> Option<At> {
        self.memory
            .find_hash_where(&self.held[place].1.table, key.0, |bytes| digest(bytes) == key.1)
    }

    /// Re-dots an entry if a peer with an older version already has its dot in `vector`: no pull would deliver it.
    /// False if the peer has not seen the dot, so that a pull still can.
    fn redot_if_seen(&mut self, place: usize, at: At, vector: &VersionVector) -> bool {
        let is_seen = vector.has(self.held[place].1.lengthen(self.memory.dot(at)));
        if is_seen {
            self.redot(place, at);
        }
        is_seen
    }
}
