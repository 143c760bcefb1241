//! Tombstone retention on a deployment: how long each kind is kept, and how much memory the short-lived ones may take.
//!
//! | tombstone of | TTL |
//! |---|---|
//! | `remove`, which a user's older `put` must lose to | `remember_removes` |
//! | a framework's delete, an invalidated result, a delete record | 70 s, plus the lag of a tracked cache's replicas |
//! | a framework's delete that also has a delete record | 10 s, for the writes that are under way |
//!
//! The short-lived ones share a memory budget, so that a bulk import does not evict sessions. Beyond it, a tombstone
//! only replaces an existing record. That still cancels a fill, which has a placeholder, and a compare-and-swap.
//!
//! Invariant: a cache that tracks transactions always stores its keys' own tombstones. Only they reject a result that is
//! computed later from an older snapshot of the database.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use super::outcome::{Retention, WriteOptions};
use crate::protocol::request::Memory;
use dcc_core::model::atomic::UpdateIf;
use dcc_core::model::generation_key;
use dcc_core::model::write::{Condition, Write};
use dcc_core::store::guarded_set::{RECORD_MS, is_delete_record};

/// The TTL of a tombstone that has a delete record. A guarded set reads that record if its miss is older than a second.
pub(crate) const RECORDED_TOMBSTONE_MS: u64 = 10_000;

/// The records of `_transactions/history.py` that matter only to open transactions.
const TRANSACTION_RECORDS: [&[u8]; 2] = [b"dcc:deleted:", b"dcc:committed:"];

/// The record by which a transaction recognizes a lock, which may be held for much longer.
const LOCK_RECORD: &[u8] = b"dcc:added:";

/// The server memory of a tombstone, without its key.
const TOMBSTONE_BYTES: u64 = 120;

/// A process may use this fraction of the free memory. That shrinks as others use theirs, so many do not fill a server.
const FREE_MEMORY_DIVISOR: u64 = 8;

/// On a full server, it may use this fraction of all memory.
const FULL_MEMORY_DIVISOR: u64 = 100;

/// How long one tombstone is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TombstoneTtl {
    /// This many milliseconds.
    Fixed(u64),
    /// This many milliseconds, if the budget allows it.
    Budgeted(u64),
}

/// One client's retention rules, and what it has used of its budget.
#[derive(Debug, Default)]
pub struct Tombstones {
    is_ttl_explicit: AtomicBool,
    is_for_framework: AtomicBool,
    /// The TTL that the snapshots of database transactions need. 0 if none are tracked.
    snapshot_ttl_ms: AtomicU64,
    /// A leaky bucket, as the time at which it is empty again.
    drained_at_us: AtomicU64,
}

impl Tombstones {
    /// Applies `remember_removes` to every delete, because the user has chosen it.
    pub fn keep_all(&self) {
        self.is_ttl_explicit.store(true, Relaxed);
    }

    /// Whether `remember_removes` applies to every delete.
    pub fn keeps_all(&self) -> bool {
        self.is_ttl_explicit.load(Relaxed)
    }

    /// Makes [`Retention::Short`] the default: a framework's calls have no timestamps.
    pub fn shorten_by_default(&self) {
        self.is_for_framework.store(true, Relaxed);
    }

    /// Keeps tombstones for database transactions, whose snapshots may be this much older than they are.
    pub fn keep_for_snapshots(&self, lag_ms: u64) {
        self.snapshot_ttl_ms
            .fetch_max(RECORD_MS.saturating_add(lag_ms), Relaxed);
    }

    /// The TTL of a remove's tombstone. `configured_ms` is `remember_removes`.
    pub(crate) fn ttl_of(&self, remove: &Write<'_>, options: &WriteOptions, configured_ms: u64) -> TombstoneTtl {
        let key = remove.key.bytes();
        if is_delete_record(key) {
            return TombstoneTtl::Budgeted(RECORD_MS);
        }
        if self.keeps_all() || options.as_copy || key.starts_with(LOCK_RECORD) {
            return TombstoneTtl::Fixed(configured_ms);
        }

        let snapshot_ttl_ms = self.snapshot_ttl_ms.load(Relaxed);
        if TRANSACTION_RECORDS.iter().any(|prefix| key.starts_with(prefix)) {
            return TombstoneTtl::Budgeted(snapshot_ttl_ms.max(RECORD_MS));
        }

        if !self.is_short(remove, options.retention) {
            TombstoneTtl::Fixed(configured_ms)
        } else if snapshot_ttl_ms > 0 {
            TombstoneTtl::Fixed(snapshot_ttl_ms)
        } else if options.has_delete_records {
            TombstoneTtl::Budgeted(RECORDED_TOMBSTONE_MS)
        } else {
            TombstoneTtl::Budgeted(RECORD_MS)
        }
    }

    fn is_short(&self, remove: &Write<'_>, retention: Retention) -> bool {
        // A copy removes a result whose tag, dependency or epoch has changed.
        let is_internal = remove.only == Condition::Copy || generation_key::is_hidden(remove.key.bytes());

        match retention {
            Retention::Default => is_internal || self.is_for_framework.load(Relaxed),
            Retention::Short => true,
            Retention::Configured => false,
        }
    }

    /// Takes memory from a budget that is renewed over the life of a delete record. Returns whether there was enough.
    pub(crate) fn try_spend(&self, bytes: u64, budget_bytes: u64, now_us: u64) -> bool {
        let period_us = RECORD_MS * 1000;
        let cost_us = bytes.saturating_mul(period_us) / budget_bytes.max(1);

        let spend = |drained_at_us: u64| {
            let drained_at_us = drained_at_us.max(now_us).saturating_add(cost_us);
            (drained_at_us <= now_us + period_us).then_some(drained_at_us)
        };
        self.drained_at_us.update_if(Relaxed, Relaxed, spend).is_ok()
    }
}

/// The server memory of a remove's tombstone.
pub(crate) fn bytes_of(remove: &Write<'_>) -> u64 {
    TOMBSTONE_BYTES + remove.key.bytes().len() as u64
}

/// One process's budget on a server. `None` if the server's memory has no limit.
pub(crate) fn budget_bytes(memory: &Memory) -> Option<u64> {
    let free_bytes = memory.bytes_max.saturating_sub(memory.bytes_used);
    let budget_bytes = (free_bytes / FREE_MEMORY_DIVISOR).max(memory.bytes_max / FULL_MEMORY_DIVISOR);
    (memory.bytes_max > 0).then_some(budget_bytes)
}
