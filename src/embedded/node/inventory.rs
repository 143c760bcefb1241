//! Read-only inspection of a node's contents, used by snapshots, scans and reports. Does not affect LRU order.
//! ```text
//!   walk_by_use   coldest -> .. -> hottest     ranks slots by recency, in batches
//!   survey        a partition's keys           with their ranks from the walk
//!   stored        one key                      to copy or borrow
//!   tally         count and checksum of live entries, without a scan
//! ```
//! Invariant: a survey misses no key, whatever happens to the node between two calls. A walk may miss keys, which then
//! rank as most recently used: an inexact order is acceptable, a missing key is not.

use super::slot::{At, State};
use super::{Node, Tally};
use crate::protocol::recency::UseTime;
use crate::protocol::version_vector::Dot;
use dcc_core::model::hash::{KeyHash, KeyPrint};
use dcc_core::model::ids::PartitionId;
use dcc_core::model::key::Key;
use dcc_core::model::known::Known;
use dcc_core::telemetry::gauges::in_use_len;
use dcc_core::values::lent::BorrowedValue;

/// The number of keys prefetched at a time.
const AT_A_TIME: usize = 16;

/// An incremental walk over a node's tombstones and entries, least recently used first.
#[derive(Debug, Default)]
pub struct Walk {
    /// Each slot's position in the walk, from 1; 0 if it was not visited.
    places: Vec<u32>,
    /// The number of tombstones and of entries visited.
    met: [u32; 2],
    /// The key to resume at.
    next: Option<Box<[u8]>>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Removed,
    Live,
    Over,
}

impl Walk {
    /// Whether the walk is complete.
    pub fn is_over(&self) -> bool {
        self.stage == Stage::Over
    }

    /// A slot's recency rank, scaled to `u32::MAX`. Tombstones rank below entries.
    fn stand(&self, at: At, is_live: bool) -> u32 {
        const HALF: u64 = 1 << 31;
        let place = self.places.get(at as usize).copied().unwrap_or(0);
        let met = u64::from(self.met[usize::from(is_live)].max(1));
        // An unvisited slot was read or written after the walk passed it.
        let part = if place == 0 {
            HALF - 1
        } else {
            (u64::from(place - 1) * (HALF - 1) / met).min(HALF - 1)
        };
        (part + if is_live { HALF } else { 0 }) as u32
    }
}

/// A key that a survey found.
#[derive(Clone, Copy, Debug)]
pub struct Surveyed {
    /// The key's hash.
    pub hash: KeyHash,
    /// Its recency rank, scaled to `u32::MAX`.
    pub stand: u32,
    /// Bytes of its value.
    pub value_bytes: usize,
}

/// A node's entry or marker for one key.
pub struct Stored<'a> {
    node: &'a Node,
    at: At,
}

impl Stored<'_> {
    /// The key.
    pub fn key(&self) -> &[u8] {
        self.node.memory.key(self.at)
    }

    /// Its state and version.
    pub fn known(&self) -> Known {
        self.node.known(self.at)
    }

    /// Its value, if it is live.
    pub fn value(&self) -> Option<BorrowedValue<'_>> {
        let slot = self.node.memory.slot(self.at);
        let skipped = slot.lifetime_bytes();
        let lend = || {
            slot.share(skipped)
                .map_or_else(|| BorrowedValue::Now(slot.value(skipped)), BorrowedValue::Shared)
        };
        (slot.state() == State::Live).then(lend)
    }
}

/// A node's state for one key, as `explain` reports it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Described {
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
}

/// With more expired but unreclaimed entries than this, `tally` gives up instead of checking their partitions.
const ENDED_MAX: usize = 256;

/// Bounds the LRU walks of `describe` and `sample_in_use`, during which other callers wait for the node.
const USED_SINCE_MAX: u32 = 4096;

impl Node {
    /// Visits every key of a partition with its state and dot, in no order.
    pub fn keys(&self, partition: PartitionId, mut each: impl FnMut(&[u8], Known, Dot)) {
        let Some(place) = self.place(partition) else { return };
        let partition = &self.held[place].1;
        for &at in &partition.table {
            each(
                self.memory.key(at),
                self.known(at),
                partition.lengthen(self.memory.dot(at)),
            );
        }
    }

    /// Visits the fingerprint of every key of a partition with its state and dot, in no order.
    pub fn each(&self, partition: PartitionId, mut each: impl FnMut(KeyPrint, Known, Dot)) {
        self.keys(partition, |key, known, dot| each(KeyPrint::of(key), known, dot));
    }

    /// The tally of a partition's unexpired entries. `None` when the partition is not held, or when so many entries
    /// have expired that the caller must scan the keys.
    pub fn tally(&self, partition: PartitionId, now_ms: u64) -> Option<Tally> {
        let held = &self.held[self.place(partition)?].1;
        let mut tally = held.tally;
        let mut left = ENDED_MAX;
        for at in self.memory.ended(now_ms) {
            left = left.checked_sub(1)?;
            if self.memory.partition(at) == partition {
                tally.remove(held.lengthen(self.memory.dot(at)));
            }
        }
        Some(tally)
    }

    /// The number of live values in each held partition. Visits no entries except expired ones that have not been freed
    /// yet.
    pub fn live_counts(&self, now_ms: u64) -> Vec<(PartitionId, u64)> {
        let mut counts: Vec<_> = self.held.iter().map(|(id, held)| (*id, held.tally.live())).collect();
        for place in self
            .memory
            .ended(now_ms)
            .filter_map(|at| self.place(self.memory.partition(at)))
        {
            counts[place].1 -= 1;
        }
        counts
    }

    /// Whether the version vector covers all stored items of a partition. It does not while a pull is half applied.
    pub fn is_all_noted(&self, partition: PartitionId) -> bool {
        self.place(partition)
            .is_some_and(|place| !self.held[place].1.is_partial)
    }

    /// The number of markers that a peer may not have seen.
    pub fn unstable_markers(&self) -> u64 {
        let of = |state| std::iter::successors(self.memory.oldest(state), |&at| self.memory.next_newer(at));
        let is_unstable = |at: &At| {
            let partition = self.partition_at(*at);
            !partition.is_stable(partition.lengthen(self.memory.dot(*at)))
        };
        of(State::Evicted).chain(of(State::Removed)).filter(is_unstable).count() as u64
    }

    /// Live keys from the most to the least recently used.
    pub fn keys_by_use(&self) -> Vec<Vec<u8>> {
        let oldest_first = std::iter::successors(self.memory.oldest(State::Live), |&at| self.memory.next_newer(at));
        let mut keys: Vec<_> = oldest_first.map(|at| self.memory.key(at).to_vec()).collect();
        keys.reverse();
        keys
    }

    /// At most `count_max` keys, spread evenly over the entries in use, or over the newest 4,096 of them.
    pub fn sample_in_use(&self, count_max: usize) -> Vec<Vec<u8>> {
        let walked = in_use_len(self.memory.count(State::Live)).min(USED_SINCE_MAX as usize);
        let step = walked.div_ceil(count_max.max(1)).max(1);

        let newest_first = std::iter::successors(self.memory.newest(), |&at| self.memory.next_older(at));
        newest_first
            .take(walked)
            .step_by(step)
            .map(|at| self.memory.key(at).to_vec())
            .collect()
    }

    /// Describes a key's state. Does not affect LRU order.
    pub fn describe(&self, key: Key<'_>) -> Described {
        let unknown = Described {
            synced: false,
            known: Known::Nothing,
            value_bytes: 0,
            bytes: 0,
            used_since: None,
            last_use: None,
        };
        let Some(place) = self.place(self.partition_of(key)) else {
            return unknown;
        };
        let partition = &self.held[place].1;
        let Some(at) = self.memory.find(&partition.table, key) else {
            return Described {
                synced: partition.has_authority(),
                ..unknown
            };
        };
        let slot = self.memory.slot(at);
        let is_live = self.memory.state(at) == State::Live;
        let newer = std::iter::successors(self.memory.next_newer(at), |&at| self.memory.next_newer(at));
        let used_since = newer.take(USED_SINCE_MAX as usize + 1).count() as u32;
        Described {
            synced: partition.has_authority(),
            known: self.known(at),
            value_bytes: if is_live {
                slot.kept_bytes() - slot.lifetime_bytes()
            } else {
                0
            },
            bytes: self.memory.bytes_of(at),
            used_since: (is_live && used_since <= USED_SINCE_MAX).then_some(used_since),
            last_use: is_live.then(|| self.memory.last_use(at)),
        }
    }

    /// Advances a walk by at most `steps` slots.
    pub fn walk_by_use(&self, walk: &mut Walk, steps: usize) {
        if walk.places.is_empty() {
            let states = [State::Live, State::Removed, State::Evicted];
            let slots = states.map(|state| self.memory.count(state)).iter().sum();
            if walk.places.try_reserve_exact(slots).is_err() {
                // Without memory for the positions, the order stays unknown.
                walk.stage = Stage::Over;
                return;
            }
            walk.places.resize(slots, 0);
        }
        let mut left = steps;
        while left > 0 {
            let state = match walk.stage {
                Stage::Removed => State::Removed,
                Stage::Live => State::Live,
                Stage::Over => return,
            };
            let met = &mut walk.met[usize::from(state == State::Live)];
            let mut next = match walk.next.take() {
                // The resume key may have been used or removed since.
                Some(key) => self
                    .find(Key::stored(&key))
                    .filter(|&at| self.memory.state(at) == state),
                None => self.memory.oldest(state),
            };
            // Entries used during the walk move ahead of it, so bound the number of visits.
            while let Some(at) = next.filter(|_| (*met as usize) < 2 * self.memory.count(state)) {
                if left == 0 {
                    walk.next = Some(self.memory.key(at).into());
                    return;
                }
                left -= 1;
                *met += 1;
                if walk.places.len() <= at as usize {
                    walk.places.resize(at as usize + 1, 0);
                }
                walk.places[at as usize] = *met;
                next = self.memory.next_newer(at);
            }
            walk.stage = if walk.stage == Stage::Removed {
                Stage::Live
            } else {
                Stage::Over
            };
        }
    }

    /// Visits every entry and tombstone of a partition, in no order.
    pub fn survey(&self, partition: PartitionId, walk: &Walk, mut each: impl FnMut(Surveyed)) {
        let Some(place) = self.place(partition) else { return };
        let mut slots = self.held[place]
            .1
            .table
            .iter()
            .copied()
            .filter(|&at| self.memory.state(at) != State::Evicted);
        loop {
            // Keys are scattered in memory: prefetch a batch instead of stalling on each.
            let mut some = [(0, 0_u8); AT_A_TIME];
            let mut count = 0;
            for (place, at) in some.iter_mut().zip(slots.by_ref()) {
                *place = (at, self.memory.key(at).first().copied().unwrap_or_default());
                count += 1;
            }
            for &(at, first) in &some[..count] {
                std::hint::black_box(first);
                let key = self.memory.key(at);
                let is_live = self.memory.state(at) == State::Live;
                let value_bytes = self.memory.slot(at).kept_bytes();
                each(Surveyed {
                    hash: KeyHash::of(key),
                    stand: walk.stand(at, is_live),
                    value_bytes,
                });
            }
            if count < AT_A_TIME {
                return;
            }
        }
    }

    /// The entries and markers whose keys have this hash. More than one only after a collision.
    pub fn stored(&self, hash: KeyHash) -> impl Iterator<Item = Stored<'_>> {
        let place = self.place(hash.partition(self.partitions_in_all()));
        let slots = place.map(|place| self.memory.of_hash(&self.held[place].1.table, hash));
        slots.into_iter().flatten().map(|at| Stored { node: self, at })
    }

    fn find(&self, key: Key<'_>) -> Option<At> {
        let place = self.place(self.partition_of(key))?;
        self.memory.find(&self.held[place].1.table, key)
    }
}
