//! Read-only inspection of a node's contents, used by snapshots, scans and reports. Does not affect LRU order.
//! ```text
//!   walk_by_use   coldest -> .. -> hottest     ranks slots by recency, in batches
//!   survey        a partition's keys           with their ranks from the walk
//!   stored        one key                      to copy or borrow
//!   tally         count and checksum of live entries, without a scan
//! ```
//! Invariant: a survey misses no key, whatever happens to the node between two calls. A walk may miss keys, which then
//! rank as most recently used: an inexact order is acceptable, a missing key is not.

use super::slot::{SlotId, State};
use super::{Node, Tally};
use crate::protocol::recency::{UseTime, WriteTime};
use crate::protocol::version_vector::{Dot, VersionVector};
use dcc_core::telemetry::gauges::in_use_len;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_model::hash::{KeyFingerprint, KeyHash};
use dcc_model::ids::PartitionId;
use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::version::Version;

/// The number of keys prefetched at a time.
const PREFETCH_BATCH: usize = 16;

/// An incremental walk over a node's tombstones and entries, least recently used first.
#[derive(Debug, Default)]
pub struct Walk {
    /// Each slot's position in the walk, from 1; 0 if it was not visited.
    positions: Vec<u32>,
    /// The number of tombstones and of entries visited.
    visited: [u32; 2],
    /// The key to resume at.
    next: Option<Box<[u8]>>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Removed,
    Live,
    Done,
}

impl Walk {
    /// Whether the walk is complete.
    pub fn is_done(&self) -> bool {
        self.stage == Stage::Done
    }

    /// A slot's recency rank, scaled to `u32::MAX`. Tombstones rank below entries.
    fn rank(&self, slot_id: SlotId, is_live: bool) -> u32 {
        const HALF: u64 = 1 << 31;
        let position = self.positions.get(slot_id as usize).copied().unwrap_or(0);
        let visited = u64::from(self.visited[usize::from(is_live)].max(1));

        // An unvisited slot was read or written after the walk passed it.
        let offset = if position == 0 {
            HALF - 1
        } else {
            (u64::from(position - 1) * (HALF - 1) / visited).min(HALF - 1)
        };
        let base = if is_live { HALF } else { 0 };
        (base + offset) as u32
    }
}

/// A key that a survey found.
#[derive(Clone, Copy, Debug)]
pub struct SurveyedKey {
    /// The key's hash.
    pub hash: KeyHash,
    /// Its recency rank, scaled to `u32::MAX`.
    pub rank: u32,
    /// Bytes of its value.
    pub value_bytes: usize,
}

/// A node's entry or marker for one key.
pub struct Stored<'a> {
    node: &'a Node,
    slot_id: SlotId,
}

impl Stored<'_> {
    /// The key.
    pub fn key(&self) -> &[u8] {
        self.node.memory.key(self.slot_id)
    }

    /// Its state and version.
    pub fn known(&self) -> Known {
        self.node.known(self.slot_id)
    }

    /// Its value, if it is live.
    pub fn value(&self) -> Option<BorrowedValue<'_>> {
        let slot = self.node.memory.slot(self.slot_id);
        (slot.state() == State::Live).then(|| slot.borrow_value(slot.lifetime_bytes()))
    }
}

/// A node's state for one key, as `explain` reports it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct KeyDescription {
    /// The node has pulled the writes that it missed in the key's partition.
    pub synced: bool,
    /// The key's state and version. The caller must check for expiry.
    pub known: Known,
    /// The stored size of the value, in bytes.
    pub value_bytes: usize,
    /// Bytes that the entry or marker takes, excluding its share of the hash table.
    pub bytes: usize,
    /// How many entries were used after this one; `None` above 4096.
    pub used_since: Option<u32>,
    /// Its last use, if it is live.
    pub last_use: Option<UseTime>,
    /// Its write time, if it has an entry or marker.
    pub written: Option<WriteTime>,
}

/// Some of a partition's entries and markers.
pub struct PartitionSample {
    /// The key, state and dot of each.
    pub entries: Vec<(Vec<u8>, Known, Dot)>,
    /// How many it has in all.
    pub total: usize,
    /// The writes that the partition has seen.
    pub vector: VersionVector,
}

/// With more expired but unreclaimed entries than this, `tally` gives up instead of checking their partitions.
const EXPIRED_MAX: usize = 256;

/// Bounds the LRU walks of `describe` and `sample_in_use`, during which other callers wait for the node.
const USED_SINCE_MAX: u32 = 4096;

impl Node {
    /// Visits every key of a partition with its state and dot, in no order.
    pub fn keys(&self, partition: PartitionId, mut each: impl FnMut(&[u8], Known, Dot)) {
        let Some(index) = self.index_of(partition) else { return };
        let partition = &self.partitions[index];
        for &slot_id in &partition.table {
            let dot = partition.decode_dot(self.memory.dot(slot_id));
            each(self.memory.key(slot_id), self.known(slot_id), dot);
        }
    }

    /// The earliest write time of the dots that `is_wanted` accepts, among a partition's first `len` slots.
    pub fn earliest_write(&self, id: PartitionId, len: usize, is_wanted: impl Fn(Dot) -> bool) -> Option<WriteTime> {
        let partition = &self.partitions[self.index_of(id)?];
        let slot_ids = partition.table.iter().take(len);
        let wanted = slot_ids.filter(|&&slot_id| is_wanted(partition.decode_dot(self.memory.dot(slot_id))));
        wanted.map(|&slot_id| self.memory.written(slot_id)).min()
    }

    /// The first keys in a partition's hash table, which are a random sample. `None` when the partition is not held.
    pub fn sample_partition(&self, id: PartitionId, len: usize) -> Option<PartitionSample> {
        let partition = &self.partitions[self.index_of(id)?];
        let entry = |&slot_id: &SlotId| {
            let dot = partition.decode_dot(self.memory.dot(slot_id));
            (self.memory.key(slot_id).to_vec(), self.known(slot_id), dot)
        };

        Some(PartitionSample {
            entries: partition.table.iter().take(len).map(entry).collect(),
            total: partition.table.len(),
            vector: partition.vector.clone(),
        })
    }

    /// Visits the fingerprint of every key of a partition with its state and dot, in no order.
    pub fn for_each_fingerprint(&self, partition: PartitionId, mut each: impl FnMut(KeyFingerprint, Known, Dot)) {
        self.keys(partition, |key, known, dot| each(KeyFingerprint::of(key), known, dot));
    }

    /// Whether a value may have stamps. Only their check shows whether a get would find it.
    pub const fn has_stamps(&self) -> bool {
        self.has_stamps
    }

    /// The tally of a partition's unexpired entries. `None` when the partition is not held, or when so many entries
    /// have expired that the caller must scan the keys.
    pub fn tally(&self, id: PartitionId, now_ms: u64) -> Option<Tally> {
        let partition = &self.partitions[self.index_of(id)?];
        let mut tally = partition.tally;
        let mut remaining = EXPIRED_MAX;

        for slot_id in self.memory.expired(now_ms) {
            remaining = remaining.checked_sub(1)?;
            if self.memory.partition(slot_id) == id && self.is_tallied(slot_id) {
                tally.remove(partition.decode_dot(self.memory.dot(slot_id)));
            }
        }
        Some(tally)
    }

    /// The number of live values in each held partition. Visits no entries except expired ones that have not been freed
    /// yet.
    pub fn live_counts(&self, now_ms: u64) -> Vec<(PartitionId, u64)> {
        let mut counts: Vec<u64> = self.partitions.iter().map(|partition| partition.tally.live()).collect();
        for slot_id in self.memory.expired(now_ms).filter(|&slot_id| self.is_tallied(slot_id)) {
            if let Some(index) = self.index_of(self.memory.partition(slot_id)) {
                counts[index] -= 1;
            }
        }
        self.partitions().zip(counts).collect()
    }

    /// Whether the version vector covers all stored items of a partition. It does not while a pull is half applied.
    pub fn vector_covers_stored(&self, partition: PartitionId) -> bool {
        self.index_of(partition)
            .is_some_and(|index| !self.partitions[index].is_partial)
    }

    /// The number of markers that a peer may not have seen.
    pub fn unstable_markers(&self) -> u64 {
        let ghosts = self.memory.oldest_first(State::Evicted);
        let tombstones = self.memory.oldest_first(State::Removed);
        ghosts
            .chain(tombstones)
            .filter(|&slot_id| !self.is_slot_stable(slot_id))
            .count() as u64
    }

    /// Live keys from the most to the least recently used.
    pub fn keys_by_use(&self) -> Vec<Vec<u8>> {
        let oldest_first = self.memory.oldest_first(State::Live);
        let mut keys: Vec<_> = oldest_first.map(|slot_id| self.memory.key(slot_id).to_vec()).collect();
        keys.reverse();
        keys
    }

    /// At most `count_max` keys, spread evenly over the entries in use, or over the newest 4,096 of them.
    pub fn sample_in_use(&self, count_max: usize) -> Vec<Vec<u8>> {
        let walked = in_use_len(self.memory.count(State::Live)).min(USED_SINCE_MAX as usize);
        let step = walked.div_ceil(count_max.max(1)).max(1);

        let newest_first = std::iter::successors(self.memory.newest(), |&slot_id| self.memory.next_older(slot_id));
        newest_first
            .take(walked)
            .step_by(step)
            .map(|slot_id| self.memory.key(slot_id).to_vec())
            .collect()
    }

    /// Describes a key's state. Does not affect LRU order.
    pub fn describe(&self, key: Key<'_>) -> KeyDescription {
        let unknown = KeyDescription {
            synced: false,
            known: Known::Nothing,
            value_bytes: 0,
            bytes: 0,
            used_since: None,
            last_use: None,
            written: None,
        };

        let Some(index) = self.index_of(self.partition_of(key)) else {
            return unknown;
        };
        let partition = &self.partitions[index];
        let Some(slot_id) = self.memory.find(&partition.table, key) else {
            return KeyDescription {
                synced: partition.has_authority(),
                ..unknown
            };
        };

        let slot = self.memory.slot(slot_id);
        let is_live = self.memory.state(slot_id) == State::Live;
        let newer = std::iter::successors(self.memory.next_newer(slot_id), |&slot_id| {
            self.memory.next_newer(slot_id)
        });
        let used_since = newer.take(USED_SINCE_MAX as usize + 1).count() as u32;

        KeyDescription {
            synced: partition.has_authority(),
            known: self.known(slot_id),
            value_bytes: if is_live {
                slot.ttl_and_value_bytes() - slot.lifetime_bytes()
            } else {
                0
            },
            bytes: self.memory.bytes_of(slot_id),
            used_since: (is_live && used_since <= USED_SINCE_MAX).then_some(used_since),
            last_use: is_live.then(|| self.memory.last_use(slot_id)),
            written: Some(self.memory.written(slot_id)),
        }
    }

    /// Advances a walk by at most `steps` slots.
    pub fn walk_by_use(&self, walk: &mut Walk, steps: usize) {
        if walk.positions.is_empty() {
            let states = [State::Live, State::Removed, State::Evicted];
            let slots = states.map(|state| self.memory.count(state)).iter().sum();
            if walk.positions.try_reserve_exact(slots).is_err() {
                // Without memory for the positions, the order stays unknown.
                walk.stage = Stage::Done;
                return;
            }
            walk.positions.resize(slots, 0);
        }

        let mut remaining = steps;
        while remaining > 0 {
            let state = match walk.stage {
                Stage::Removed => State::Removed,
                Stage::Live => State::Live,
                Stage::Done => return,
            };

            let visited = &mut walk.visited[usize::from(state == State::Live)];
            let mut next = match walk.next.take() {
                // The resume key may have been used or removed since.
                Some(key) => self
                    .find(Key::stored(&key))
                    .filter(|&slot_id| self.memory.state(slot_id) == state),
                None => self.memory.oldest(state),
            };

            // Entries used during the walk move ahead of it, so bound the number of visits.
            while let Some(slot_id) = next.filter(|_| (*visited as usize) < 2 * self.memory.count(state)) {
                if remaining == 0 {
                    walk.next = Some(self.memory.key(slot_id).into());
                    return;
                }

                remaining -= 1;
                *visited += 1;
                if walk.positions.len() <= slot_id as usize {
                    walk.positions.resize(slot_id as usize + 1, 0);
                }
                walk.positions[slot_id as usize] = *visited;
                next = self.memory.next_newer(slot_id);
            }

            walk.stage = if walk.stage == Stage::Removed {
                Stage::Live
            } else {
                Stage::Done
            };
        }
    }

    /// Visits every entry and tombstone of a partition, in no order.
    pub fn survey(&self, partition: PartitionId, walk: &Walk, mut each: impl FnMut(SurveyedKey)) {
        let Some(index) = self.index_of(partition) else { return };
        let table = &self.partitions[index].table;
        let mut slots = table
            .iter()
            .copied()
            .filter(|&slot_id| self.memory.state(slot_id) != State::Evicted);

        loop {
            // Keys are scattered in memory: prefetch a batch instead of stalling on each.
            let mut batch = [(0, 0_u8); PREFETCH_BATCH];
            let mut count = 0;
            for (prefetched, slot_id) in batch.iter_mut().zip(slots.by_ref()) {
                let first_byte = self.memory.key(slot_id).first().copied().unwrap_or_default();
                *prefetched = (slot_id, first_byte);
                count += 1;
            }

            for &(slot_id, first_byte) in &batch[..count] {
                std::hint::black_box(first_byte);
                let key = self.memory.key(slot_id);
                let is_live = self.memory.state(slot_id) == State::Live;
                let value_bytes = self.memory.slot(slot_id).ttl_and_value_bytes();
                each(SurveyedKey {
                    hash: KeyHash::of(key),
                    rank: walk.rank(slot_id, is_live),
                    value_bytes,
                });
            }
            if count < PREFETCH_BATCH {
                return;
            }
        }
    }

    /// Visits the entries and tombstones that clients have written after `since`, a time of [`Node::use_clock`]. It
    /// takes a step for each key that was used since then.
    pub fn written_since(&self, since: UseTime, mut each: impl FnMut(&[u8], Version)) {
        for state in [State::Live, State::Removed] {
            // A trim moves unstable tombstones to the front.
            let may_be_recent = |&slot_id: &SlotId| {
                self.memory.last_use(slot_id) > since || (state == State::Removed && !self.is_slot_stable(slot_id))
            };
            for slot_id in self.memory.newest_first(state).take_while(may_be_recent) {
                let written = self.memory.written(slot_id);
                if !written.is_copy() && self.latest_time_of(written) > since {
                    each(self.memory.key(slot_id), self.memory.version(slot_id));
                }
            }
        }
    }

    /// The entries and markers whose keys have this hash. More than one only after a collision.
    pub fn stored(&self, hash: KeyHash) -> impl Iterator<Item = Stored<'_>> {
        let index = self.index_of(hash.partition(self.partition_count()));
        let slots = index.map(|index| self.memory.slots_with_hash(&self.partitions[index].table, hash));
        slots
            .into_iter()
            .flatten()
            .map(|slot_id| Stored { node: self, slot_id })
    }

    pub(super) fn find(&self, key: Key<'_>) -> Option<SlotId> {
        let index = self.index_of(self.partition_of(key))?;
        self.memory.find(&self.partitions[index].table, key)
    }
}
