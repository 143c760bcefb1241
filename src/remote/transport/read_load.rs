//! How many reads a process has under way on one server, and how many bytes their replies may take there. Used by
//! `read_limits.rs`.
//!
//! A server keeps the replies that a client has not yet read in its own memory. It evicts entries to make room for them,
//! or closes the connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use arc_swap::ArcSwap;

use super::read_queue::ReadQueue;
use crate::protocol::request::Memory;
use dcc_model::hash::digest;
use dcc_model::hybrid_clock::steady_now_us;

/// The bytes of values that may be in flight, at first and at the least. 8 MiB fill 10 Gbit/s at a distance of 6 ms.
pub(super) const REPLY_BUDGET: usize = 8 << 20;
pub(super) const REPLY_BUDGET_MIN: usize = 256 << 10;

/// The budget is at most this fraction of `maxmemory`.
const MEMORY_DIVISOR: u64 = 32;

/// How long a lost connection lowers the budget. The cause may have been a restart, and not a limit.
const LOWERED_US: u64 = 600_000_000;

/// So many of the latest keys are remembered, to notice many readers of one.
const RECENT_KEYS: usize = 64;

/// The reads of one server in one process.
pub(super) struct ReadLoad {
    pub(super) queue: Arc<ReadQueue>,
    reads: AtomicUsize,
    recent_hashes: [AtomicU64; RECENT_KEYS],
    budget_bytes: AtomicUsize,
    lowered_bytes: AtomicUsize,
    /// Until when `lowered_bytes` applies, or 0.
    lowered_until_us: AtomicU64,
    /// The mean size of a reply in the latest bulk read, or 0 before the first.
    pub(super) bulk_mean_bytes: AtomicUsize,
}

/// Gives each process its own [`ReadLoad`].
pub(super) struct ProcessLoad(ArcSwap<ReadLoad>);

/// Counts a batch's reads as under way until it is dropped.
pub(super) struct CountedReads {
    pub(super) load: Arc<ReadLoad>,
    count: usize,
    /// The reads that were under way when it began.
    pub(super) others: usize,
}

impl ProcessLoad {
    pub(super) fn new() -> Self {
        Self(ArcSwap::from_pointee(ReadLoad::new()))
    }

    #[inline]
    fn get(&self) -> Arc<ReadLoad> {
        let load = self.0.load_full();
        if load.queue.is_in_this_process() {
            return load;
        }

        self.0.compare_and_swap(&load, Arc::new(ReadLoad::new()));
        // Another thread of the parent may have been changing it.
        std::mem::forget(load);
        self.0.load_full()
    }

    #[inline]
    pub(super) fn begin(&self, count: usize) -> CountedReads {
        let load = self.get();
        let others = load.reads.fetch_add(count, Relaxed);
        CountedReads { load, count, others }
    }

    pub(super) fn note_memory(&self, memory: &Memory) {
        let bytes = match memory.bytes_max {
            0 => REPLY_BUDGET,
            bytes_max => (bytes_max / MEMORY_DIVISOR).clamp(REPLY_BUDGET_MIN as u64, REPLY_BUDGET as u64) as usize,
        };
        self.get().budget_bytes.store(bytes, Relaxed);
    }
}

impl Drop for ProcessLoad {
    fn drop(&mut self) {
        let load = self.0.load_full();
        if !load.queue.is_in_this_process() {
            std::mem::forget(load);
        }
    }
}

impl Drop for CountedReads {
    #[inline]
    fn drop(&mut self) {
        self.load.reads.fetch_sub(self.count, Relaxed);
    }
}

impl ReadLoad {
    fn new() -> Self {
        Self {
            queue: Arc::new(ReadQueue::new()),
            reads: AtomicUsize::new(0),
            recent_hashes: [const { AtomicU64::new(0) }; RECENT_KEYS],
            budget_bytes: AtomicUsize::new(REPLY_BUDGET),
            lowered_bytes: AtomicUsize::new(REPLY_BUDGET),
            lowered_until_us: AtomicU64::new(0),
            bulk_mean_bytes: AtomicUsize::new(0),
        }
    }

    /// The bytes of replies that one queue may have in flight.
    #[inline]
    pub(super) fn budget_bytes(&self) -> usize {
        let bytes = self.budget_bytes.load(Relaxed);
        let until_us = self.lowered_until_us.load(Relaxed);
        if until_us != 0 && steady_now_us() < until_us {
            bytes.min(self.lowered_bytes.load(Relaxed))
        } else {
            bytes
        }
    }

    /// Lowers the budget, because a connection was lost while it was `failed_bytes`. Returns whether it is lower now.
    pub(super) fn lower_budget(&self, failed_bytes: usize) -> bool {
        let bytes = (failed_bytes / 4).max(REPLY_BUDGET_MIN).min(self.budget_bytes());
        self.lowered_bytes.store(bytes, Relaxed);
        self.lowered_until_us.store(steady_now_us() + LOWERED_US, Relaxed);
        bytes < failed_bytes
    }

    /// Records a read of a key, and returns whether one of the latest reads had the same key.
    #[inline]
    pub(super) fn note_key(&self, key: &[u8]) -> bool {
        let hash = digest(key);
        let slot = &self.recent_hashes[hash as usize % RECENT_KEYS];
        let is_repeated = slot.load(Relaxed) == hash;
        if !is_repeated {
            slot.store(hash, Relaxed);
        }
        is_repeated
    }
}
