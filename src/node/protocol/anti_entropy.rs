//! Anti-entropy messages, which tell each node what it lacks, and their encoded sizes.
//! ```text
//!   a pull:    PullStart -> (request) -> Delta, in one or more chunks, with a LossReport if markers were dropped
//!   an audit:  PartitionSummary <-> PartitionSummary       differ?  ->  Listing -> OutdatedKeys
//! ```

use super::Peer;
use super::item::Items;
use super::recency::{UseTime, WriteTime};
use crate::protocol::version_vector::VersionVector;
use dcc_model::hash::{KeyFingerprint, KeyHash};
use dcc_model::ids::PartitionId;
use dcc_model::lifetime::LIFETIME_BYTES;
use dcc_model::version::{Timestamp, Version};

/// One partition's version vector, as gossip compares it. The default stands for a partition that is not held.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VectorDigest {
    /// The fingerprint of the version vector.
    pub fingerprint: u64,
    /// Whether the node is synced in the partition.
    pub synced: bool,
}

/// The requester's state at the start of a pull.
#[derive(Clone, Debug)]
pub struct PullStart {
    /// The id of the pull.
    pub pull_id: u64,
    /// The requester's version vector.
    pub vector: VersionVector,
    /// The requester's view number.
    pub view_number: u64,
}

/// The reply to a pull: the writes that the requester has not seen, and the responder's replication state.
#[derive(Clone, Debug)]
pub struct Delta {
    /// The requester. A reply to one of its earlier incarnations must not be applied.
    pub to: Peer,
    /// The responder.
    pub from: Peer,
    /// The id of the pull.
    pub pull_id: u64,
    /// Entries and markers whose dots the requester lacked.
    pub items: Items,
    /// The cursor for the next chunk; `None` in the last chunk.
    pub next: Option<u64>,
    /// The responder's version vector. Join it only after the last chunk has arrived.
    pub vector: VersionVector,
    /// The dots that the responder knows every replica has seen. No replica holds anything older than these writes.
    pub stable: VersionVector,
    /// Whether the responder is synced.
    pub synced: bool,
    /// The responder's view number.
    pub view_number: u64,
    /// Markers that the responder had to drop, if the requester has not seen them all.
    pub lost: Option<LossReport>,
}

/// An audit summary of one partition: fingerprints of its version vector and of its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionSummary {
    /// The partition.
    pub partition: PartitionId,
    /// The sequence number of the latest audit trigger.
    pub trigger: u64,
    /// The fingerprint of the version vector.
    pub vector_fingerprint: u64,
    /// The fingerprint of the stored keys and versions.
    pub content_fingerprint: u64,
}

impl PartitionSummary {
    /// Its size in a message, in bytes.
    pub const MESSAGE_BYTES: usize = 2 + 8 + 8;
}

/// The result of comparing a [`PartitionSummary`] with another node's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditResult {
    /// The version vectors and the contents are equal.
    Same,
    /// The version vectors are equal, but the contents differ.
    Differ,
    /// The version vectors differ, or the node does not hold the partition.
    Postponed,
}

/// Identifies a key in a listing by two independent hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyHashes {
    /// The hash that places the key.
    pub hash: KeyHash,
    /// A second hash, so that keys with the same `hash` stay distinct.
    pub digest: u64,
}

/// One page of a partition's keys and versions, sent for an audit.
#[derive(Clone, Debug)]
pub struct Listing {
    /// The partition.
    pub partition: PartitionId,
    /// The sender's version vector of the partition.
    pub vector: VersionVector,
    /// The key hashes and versions of entries and markers.
    pub versions: Vec<(KeyHashes, Version)>,
    /// Whether this is the last page.
    pub is_last: bool,
}

impl Listing {
    /// Its size in a message: 32 bytes for each key, plus its TTL if it has one.
    pub fn message_bytes(&self) -> usize {
        let with_expiry = self
            .versions
            .iter()
            .filter(|(_, version)| !version.lifetime.is_none())
            .count();
        2 + self.vector.message_bytes() + 32 * self.versions.len() + LIFETIME_BYTES * with_expiry
    }
}

/// The reply to a listing: the keys of which the responder holds an older version.
#[derive(Clone, Debug, Default)]
pub struct OutdatedKeys {
    /// The outdated keys.
    pub keys: Vec<KeyHashes>,
    /// The responder's version vector; empty if `keys` is empty.
    pub vector: VersionVector,
    /// The responder holds a newer version that the requester has not seen yet, so the audit must be repeated.
    pub must_repeat: bool,
}

/// The part of a delta that reports markers which the responder had to drop.
#[derive(Clone, Debug)]
pub struct LossReport {
    /// The dropped markers.
    pub lost: LostMarkers,
    /// The key and version of each live entry that the responder confirms.
    pub confirmed: Vec<(KeyFingerprint, Version)>,
}

/// Markers that were dropped before every replica had seen them: their dots, highest timestamp and latest write time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostMarkers {
    /// The dots of the dropped markers.
    pub dots: VersionVector,
    /// No dropped marker had a higher timestamp.
    pub lost_watermark: Timestamp,
    /// No dropped marker was written later.
    pub written: UseTime,
}

impl LostMarkers {
    /// Whether a dropped marker may have replaced a value with this timestamp and write time (rule 5). `now` is the
    /// node's use clock.
    #[inline]
    pub fn may_replace(&self, timestamp: Timestamp, written: WriteTime, now: UseTime) -> bool {
        timestamp <= self.lost_watermark && !written.is_after(self.written, now)
    }
}
