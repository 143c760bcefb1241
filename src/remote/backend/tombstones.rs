//! Tombstone retention: how long each kind is kept, and which kinds count against a memory budget.
//!
//! | tombstone of | on a deployment | in a fleet |
//! |---|---|---|
//! | a remove with a user's timestamp, or any if the user has set `remember_removes` | that, without a budget | the same |
//! | any other `remove`; the record of a tracked `add` | an hour | an hour |
//! | a framework's delete, an invalidated result | 70 s, plus the lag of a tracked cache's replicas | an hour |
//! | a framework's delete that also has a delete record | 10 s, for the writes that are under way | an hour |
//! | a delete record | 70 s | 70 s |
//!
//! The budgets keep a bulk import from evicting sessions: see `client/budget.rs`. Beyond them, an hour becomes 70 s, and
//! then a tombstone only replaces an existing record, briefly. That still cancels a fill, which has a placeholder.
//! On a deployment, those have a third budget. Beyond it they expire at once, so that the delete acts like `DEL`.
//!
//! Invariant: a rule that needs a tombstone for longer also reads the key's overflow record. Those rules are the check
//! of a result from a database snapshot, a compare-and-swap, and a transaction's search for locks. A fleet's repair
//! needs none: it drops a value that a live replica lacks.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use super::outcome::{Allowance, Retention, WriteOptions};
use super::write_kind::{Tombstone, WriteKind};
use crate::protocol::budget::Term;
use dcc_core::store::guarded_set::{RECORD_MS, is_delete_record, is_overflow_record};
use dcc_core::system::warn_once::warn_once;
use dcc_model::generation_key;
use dcc_model::write::Write;

/// The TTL of a tombstone that has a delete record. A guarded set reads that record if its miss is older than a second.
pub(crate) const RECORDED_TOMBSTONE_MS: u64 = 10_000;

/// The records of `_transactions/history.py` that matter only to open transactions.
const TRANSACTION_RECORDS: [&[u8]; 2] = [b"dcc:deleted:", b"dcc:committed:"];

/// The record by which a transaction recognizes a lock, which may be held for much longer.
const LOCK_RECORD: &[u8] = b"dcc:added:";

const BUDGET_WARNING: &str = "more keys are deleted than the server has room to record. The keys are deleted, but a \
     concurrent get and set can store an old value again, as on plain Redis. If that matters, use memoize or raise \
     maxmemory";

/// Logs once that deletes have exceeded the budget.
pub(crate) fn warn_of_spent_budget() {
    warn_once(BUDGET_WARNING);
}

/// How long one tombstone is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TombstoneTtl {
    /// For `remember_removes`.
    Configured,
    /// This many milliseconds.
    Fixed(u64),
    /// For `remember_removes`, if the budget allows it.
    Long,
    /// This many milliseconds, if the budget allows it.
    Short(u64),
}

impl TombstoneTtl {
    /// The budget that it counts against.
    pub(crate) const fn term(self) -> Option<Term> {
        match self {
            Self::Configured | Self::Fixed(_) => None,
            Self::Long => Some(Term::Long),
            Self::Short(_) => Some(Term::Short),
        }
    }

    /// The TTL, where `configured_ms` is `remember_removes`. `None` if the tombstone may only replace a record.
    #[inline]
    pub(crate) fn ms(self, allowance: Allowance, configured_ms: u64) -> Option<u64> {
        match (self, allowance) {
            (Self::Configured, _) | (Self::Long, Allowance::Full) => Some(configured_ms),
            (Self::Long | Self::Short(_), Allowance::OnlyReplacing | Allowance::Momentary) => None,
            (Self::Long, Allowance::Short) => Some(configured_ms.min(RECORD_MS)),
            (Self::Fixed(ms) | Self::Short(ms), _) => Some(ms),
        }
    }
}

/// One client's retention rules.
#[derive(Debug, Default)]
pub struct Tombstones {
    is_ttl_explicit: AtomicBool,
    is_for_framework: AtomicBool,
    /// The TTL that the snapshots of database transactions need. 0 if none are tracked.
    snapshot_ttl_ms: AtomicU64,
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

    /// Marks the value of an `add`. A failed put then knows that it may have lost to it, and a commit that it may be a lock.
    /// The mark also breaks ties, so a write with the caller's timestamp gets a count of 1, if transactions are tracked.
    pub(crate) fn marked_as_added<'a>(&self, mut write: Write<'a>) -> Write<'a> {
        if write.value.is_none() || generation_key::is_generation_key(write.key.bytes()) {
            return write;
        }

        let lifetime = &mut write.version.lifetime;
        if write.by_clock {
            *lifetime = lifetime.marked_as_added();
        } else if self.snapshot_ttl_ms.load(Relaxed) > 0 {
            *lifetime = lifetime.marked_as_shortened();
        }
        write
    }

    /// The kind of a deployment's delete.
    #[inline]
    pub(crate) fn kind_of_delete(&self, retention: Retention, has_records: bool) -> WriteKind {
        let is_short = retention == Retention::Short || self.is_for_framework.load(Relaxed);
        if !is_short || self.keeps_all() {
            WriteKind::Delete
        } else if has_records && self.snapshot_ttl_ms.load(Relaxed) == 0 {
            WriteKind::FrameworkDelete
        } else {
            WriteKind::ShortDelete
        }
    }

    /// The TTL of a write's tombstone. An expired value is its own.
    #[inline]
    pub(crate) fn ttl_of(&self, write: &Write<'_>, options: &WriteOptions, is_fleet: bool) -> TombstoneTtl {
        if write.value.is_some() {
            return TombstoneTtl::Configured;
        }

        let key = write.key.bytes();
        if is_overflow_record(key) {
            return TombstoneTtl::Configured;
        }
        if is_delete_record(key) {
            return TombstoneTtl::Short(RECORD_MS);
        }
        if self.keeps_all() || options.kind == WriteKind::Restore {
            return TombstoneTtl::Configured;
        }
        if key.starts_with(LOCK_RECORD) {
            return TombstoneTtl::Long;
        }

        let short_ms = self.snapshot_ttl_ms.load(Relaxed).max(RECORD_MS);
        if TRANSACTION_RECORDS.iter().any(|prefix| key.starts_with(prefix)) {
            return if is_fleet {
                TombstoneTtl::Long
            } else {
                TombstoneTtl::Short(short_ms)
            };
        }

        let tombstone = options.rules_of(write).tombstone;
        let is_internal = tombstone == Tombstone::Internal || generation_key::is_hidden(key);
        match tombstone {
            Tombstone::Configured => TombstoneTtl::Configured,
            // While a replica is down, every delete also removes a generation key, which rarely exists.
            Tombstone::Usual if is_fleet && generation_key::key_of(key).is_some() => TombstoneTtl::Long,
            _ if is_internal && is_fleet => TombstoneTtl::Configured,
            _ if is_internal => TombstoneTtl::Fixed(short_ms),
            _ if is_fleet => TombstoneTtl::Long,
            Tombstone::Usual if !self.is_for_framework.load(Relaxed) => TombstoneTtl::Long,
            Tombstone::Recorded => TombstoneTtl::Short(RECORDED_TOMBSTONE_MS),
            _ => TombstoneTtl::Short(short_ms),
        }
    }
}
