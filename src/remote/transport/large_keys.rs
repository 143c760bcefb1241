//! The keys whose values this process has seen to be large. A deployment reads them on a separate connection, so that
//! small reads do not queue behind them on a slow link.
//!
//! Invariant: it is only a hint. Either connection gives the same answer.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use crate::protocol::request::Request;
use dcc_core::model::hash::digest;

/// At 100 Mbit/s, such a value holds a connection for 40 ms.
const LARGE_BYTES: usize = 500_000;

/// A key replaces another that has the same slot.
const SLOTS: usize = 256;

/// Hashes of keys. It takes no lock, so a forked child keeps it.
pub(super) struct LargeKeys {
    /// Spares the hashing in a cache that has only small values.
    is_used: AtomicBool,
    hashes: Box<[AtomicU64; SLOTS]>,
}

impl LargeKeys {
    pub(super) fn new() -> Self {
        Self {
            is_used: AtomicBool::new(false),
            hashes: Box::new([const { AtomicU64::new(0) }; SLOTS]),
        }
    }

    /// Records the length of a value that was read or written.
    #[inline]
    pub(super) fn note(&self, key: &[u8], value_bytes: usize) {
        if value_bytes >= LARGE_BYTES {
            let hash = digest(key);
            self.hashes[hash as usize % SLOTS].store(hash, Relaxed);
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

    /// Whether any of these requests reads such a key.
    #[inline]
    pub(super) fn is_any_read(&self, requests: &[Request<'_>]) -> bool {
        let is_known = |hash: u64| self.hashes[hash as usize % SLOTS].load(Relaxed) == hash;
        let is_large = |request: &Request<'_>| matches!(request, Request::Read(key) if is_known(digest(key)));
        self.is_used.load(Relaxed) && requests.iter().any(is_large)
    }
}
