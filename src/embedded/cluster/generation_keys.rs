//! The generation keys of the keys that computations in this process have used. They are not stored as entries, so they
//! are neither counted, listed nor saved.
//!
//! Invariant: a put or a remove deletes its key's generation key after it has reached the nodes, and a new generation
//! never equals an old one. A generation key may be evicted at any time, which only invalidates the results that depend
//! on it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use super::Cluster;
use crate::runtime::Runtime;
use dcc_core::model::generation_key;
use dcc_core::model::hash::KeyHash;
use dcc_core::model::hybrid_clock;
use dcc_core::model::key::Key;
use dcc_core::model::version::{Kind, Timestamp};
use dcc_core::model::write::{Condition, Write};
use dcc_core::system::lock::{Mutex, RawLock, raw};

/// Threads that write different keys seldom wait for each other.
const SHARDS: usize = 16;

/// `young` and `old` each hold one generation key for this many bytes of the cache's capacity. Together they take under
/// a tenth of it.
const CAPACITY_BYTES_PER_KEY: u64 = 1024;

/// Even a small cache can hold the generation keys of its largest result.
const SHARD_KEYS_MIN: usize = 128;

/// Approximate LRU: a generation key that is used moves to `young`. When that is full, it replaces `old`.
#[derive(Default)]
struct Shard {
    young: HashMap<u64, Timestamp>,
    old: HashMap<u64, Timestamp>,
}

/// The generation keys of one cache.
#[derive(Default)]
pub struct GenerationKeys {
    shards: [Mutex<Shard>; SHARDS],
    /// Lets writes skip the lock in a program without nested computations.
    is_used: AtomicBool,
    changes: AtomicU64,
    tag_cleared_us: AtomicU64,
}

impl GenerationKeys {
    fn shard(&self, hash: KeyHash) -> &Mutex<Shard> {
        &self.shards[hash.0 as usize % SHARDS]
    }

    /// Records a write that has ended, and is not a fill.
    #[inline]
    pub(super) fn record_write(&self, write: &Write<'_>) {
        if self.is_used.load(SeqCst) && generation_key::is_invalidation(write) {
            self.remove(write.key.hash());
        }
    }

    /// Records a write that begins.
    #[inline]
    pub(super) fn record_tag_clear(&self, write: &Write<'_>) {
        if write.key.bytes().starts_with(generation_key::TAG) && write.only == Condition::Always {
            self.tag_cleared_us.fetch_max(write.version.timestamp.get(), SeqCst);
        }
    }

    /// Deletes the generation key of a key.
    #[inline(never)]
    pub fn remove(&self, hash: KeyHash) {
        let mut shard = self.shard(hash).lock();
        let removed = shard.young.remove(&hash.0).or_else(|| shard.old.remove(&hash.0));
        if removed.is_some() {
            self.changes.fetch_add(1, SeqCst);
        }
    }

    /// A number that changes whenever a generation key is deleted, or needs a read in order to stay.
    #[inline]
    pub fn changes(&self) -> u64 {
        self.changes.load(SeqCst)
    }

    /// The timestamp of the last clear of any tag, or 0.
    pub fn tag_cleared_us(&self) -> u64 {
        self.tag_cleared_us.load(SeqCst)
    }

    pub(super) fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        self.shards.iter().for_each(|shard| each(raw(shard)));
    }
}

impl<R: Runtime> Cluster<R> {
    /// The generation keys.
    pub const fn generation_keys(&self) -> &GenerationKeys {
        &self.generation_keys
    }

    /// The timestamp of a key's generation key. A missing one gets `new`.
    pub fn key_generation(&self, hash: KeyHash, new: Option<Timestamp>) -> Option<Timestamp> {
        let mut shard = self.generation_keys.shard(hash).lock();
        if let Some(&timestamp) = shard.young.get(&hash.0) {
            return Some(timestamp);
        }

        let timestamp = shard.old.remove(&hash.0).or(new)?;
        let capacity = self.config.bytes_of_a_node() * u64::from(self.config.nodes());
        let young_max = SHARD_KEYS_MIN.max((capacity / CAPACITY_BYTES_PER_KEY) as usize / SHARDS);
        if shard.young.len() >= young_max {
            shard.old = std::mem::take(&mut shard.young);
            self.generation_keys.changes.fetch_add(1, SeqCst);
        }

        shard.young.insert(hash.0, timestamp);
        Some(timestamp)
    }

    /// The timestamp of a key's generation key, which is created if needed. `None` if the key no longer has the value
    /// with the timestamp `seen`: that write may have come before the generation key.
    pub fn ensure_key_generation(&self, key: Key<'_>, seen: Option<Timestamp>) -> Option<Timestamp> {
        if !self.generation_keys.is_used.load(SeqCst) {
            self.generation_keys.is_used.store(true, SeqCst);
        }

        let generation = self.key_generation(key.hash(), Some(hybrid_clock::now()))?;
        let is_current = |seen| {
            self.newest_known(key)
                .is_some_and(|version| version.timestamp == seen && version.kind() == Kind::Put)
        };
        seen.is_none_or(is_current).then_some(generation)
    }
}
