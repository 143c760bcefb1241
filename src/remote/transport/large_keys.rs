//! The sizes of the larger values that this process has read or written. They bound the replies in flight, and a
//! deployment reads the largest on a separate connection, so that small reads do not queue behind them on a slow link.
//!
//! Invariant: it is only a hint. A read gives the same answer with a wrong size.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use crate::protocol::record::HEADER_BYTES;
use crate::protocol::request::Request;
use dcc_model::hash::digest;

/// At 100 Mbit/s, such a value holds a connection for 40 ms.
pub(super) const LARGE_BYTES: usize = 500_000;

/// Shorter records are not remembered: every read may bring this much.
pub(super) const SMALL_BYTES: usize = 4096;

/// A key replaces another that has the same slot.
const SLOTS: usize = 1024;

/// The half of a slot that holds the upper half of a key's hash. The other holds the size.
const HASH_BITS: u64 = u64::MAX << 32;

/// Sizes by the hash of their key. It takes no lock, so a forked child keeps it.
pub(super) struct LargeKeys {
    /// Spares the hashing in a cache that has only small values.
    is_used: AtomicBool,
    slots: Box<[AtomicU64]>,
}

impl LargeKeys {
    pub(super) fn new() -> Self {
        Self {
            is_used: AtomicBool::new(false),
            slots: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Records the length of a value that was read or written.
    #[inline]
    pub(super) fn note(&self, key: &[u8], value_bytes: usize) {
        let bytes = HEADER_BYTES + value_bytes;
        if bytes >= SMALL_BYTES || self.is_used.load(Relaxed) {
            self.update(digest(key), bytes);
        }
    }

    fn update(&self, hash: u64, bytes: usize) {
        let slot = &self.slots[hash as usize % SLOTS];
        let held = slot.load(Relaxed);
        let is_same_key = held & HASH_BITS == hash & HASH_BITS;

        if bytes < SMALL_BYTES {
            if is_same_key {
                slot.store(0, Relaxed);
            }
        } else if is_same_key || bytes >= LARGE_BYTES || held & !HASH_BITS < LARGE_BYTES as u64 {
            slot.store(hash & HASH_BITS | bytes as u64 & !HASH_BITS, Relaxed);
            self.is_used.store(true, Relaxed);
        }
    }

    #[inline]
    pub(super) fn note_puts(&self, requests: &[Request<'_>]) {
        for request in requests {
            if let Request::Put(put) = request {
                self.note(&put.key, put.record.value.len());
            }
        }
    }

    /// The length of a key's record, or 0 if it is small or unknown.
    #[inline]
    pub(super) fn bytes_of(&self, key: &[u8]) -> usize {
        if !self.is_used.load(Relaxed) {
            return 0;
        }

        let hash = digest(key);
        let held = self.slots[hash as usize % SLOTS].load(Relaxed);
        if held & HASH_BITS == hash & HASH_BITS {
            (held & !HASH_BITS) as usize
        } else {
            0
        }
    }

    /// Whether any of these requests reads a value of at least [`LARGE_BYTES`].
    #[inline]
    pub(super) fn is_any_read(&self, requests: &[Request<'_>]) -> bool {
        let is_large =
            |request: &Request<'_>| matches!(request, Request::Read(key) if self.bytes_of(key) >= LARGE_BYTES);
        self.is_used.load(Relaxed) && requests.iter().any(is_large)
    }
}
