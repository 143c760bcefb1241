//! The invariants that hold on every kind of servers.
//!
//! | | |
//! |---|---|
//! | S1 | A read returns no value whose TTL has ended by the reader's clock, unless a touch may have extended it. |
//! | S2 | The result of `incr` includes its own amount, no amount twice, and none that was not added to this key. |
//! | S3 | It includes every amount that was acknowledged before it began, and added after the last clear and recovery. |
//! | S7 | It includes no amount from before a clear that began after the last recovery, and has returned. |
//!
//! The amounts for one counter are the powers of 4, so a sum shows how often it includes each.

use std::collections::BTreeMap;
use std::ops::Range;

use super::call::{Change, PendingChange, Row, Span};
use super::decisions::{History, Turns};
use super::fresh_oracle::{FreshLimits, FreshOracle};
use crate::Violation;
use dcc_core::store::guarded_set::Deletion;
use dcc_model::version::{Timestamp, Version};

#[derive(Default)]
struct Counter {
    /// The sum of the amounts so far.
    begun: i64,
    acknowledged: Vec<(i64, Span)>,
}

impl Counter {
    /// The sum of the acknowledged amounts whose calls `is_chosen` selects.
    fn sum(&self, is_chosen: impl Fn(Span) -> bool) -> i64 {
        let chosen = self.acknowledged.iter().filter(|&&(_, call)| is_chosen(call));
        chosen.map(|(amount, _)| amount).sum()
    }
}

/// The puts of one row with the caller's timestamps.
#[derive(Default)]
pub(super) struct DatedRow {
    pub(super) next_version: u64,
    /// A put has raised, so the journal may retry it.
    pub(super) has_failed: bool,
    /// When the last put ended. `u64::MAX` while it runs.
    pub(super) ended_us: u64,
}

/// A delete with a delete record. Its timestamps are its client's.
pub(super) struct Delete {
    pub(super) key: Vec<u8>,
    pub(super) deletion: Deletion,
    pub(super) began: Timestamp,
    /// When it was acknowledged, also in virtual time.
    pub(super) ended: Option<(Timestamp, u64)>,
    pub(super) began_us: u64,
    /// A server had refused its client the memory for a delete record.
    pub(super) is_over_budget: bool,
}

#[derive(Default)]
pub(super) struct CommonOracle {
    pub(super) violation: Option<Violation>,
    /// The changes of each key, each with the latest expiry time that it can have set. That is `u64::MAX` while it runs.
    changes: BTreeMap<Vec<u8>, Vec<(PendingChange, u64)>>,
    counters: BTreeMap<Vec<u8>, Counter>,
    /// When each clear began and returned, by its number. `u64::MAX` until it has.
    clears_us: BTreeMap<u64, Range<u64>>,
    /// When the latest clear began that has succeeded.
    pub(super) acknowledged_clear_us: u64,
    pub(super) dated_rows: BTreeMap<Vec<u8>, DatedRow>,
    /// When a server last refused each client the memory for short tombstones.
    pub(super) over_budget_us: BTreeMap<usize, u64>,
    pub(super) fresh: FreshOracle,
    pub(super) decisions: History,
    pub(super) turns: Turns,
    pub(super) deletes: Vec<Delete>,
    /// The key of each guarded set, and the time up to which it may have deleted another value because it was rejected.
    pub(super) deleting_sets: Vec<(Vec<u8>, Timestamp)>,
    /// When a fleet's server last restarted. Clients then replay their writes, each with a delete record.
    pub(super) restarted_us: Option<u64>,
    /// The row in each nested result, whose value is its index here.
    rows: Vec<Row>,
}

impl CommonOracle {
    pub(super) fn begin_change(&mut self, started: &PendingChange) {
        match (&started.key, started.change) {
            (None, _) => {
                self.clears_us.insert(started.number, started.began_us..u64::MAX);
                self.fresh.begin_change(started);
                self.decisions.begin_clear();
            }
            (_, Change::Remove | Change::Increment) => {}
            (Some(key), _) => {
                let changes = self.changes.entry(key.clone()).or_default();
                changes.push((started.clone(), u64::MAX));
            }
        }
    }

    /// A change has ended at this time by its client's clock, which may have been set back meanwhile.
    pub(super) fn end_change(&mut self, started: &PendingChange, client_ms: u64, now_us: u64) {
        if let Some(clear_us) = self.clears_us.get_mut(&started.number) {
            clear_us.end = now_us;
        }

        let Some(key) = &started.key else { return };
        let Some(ttl_ms) = started.ttl_ms else { return };

        let mut changes = self.changes.get_mut(key).into_iter().flatten();
        if let Some((_, expires_ms)) = changes.rfind(|(other, _)| other.number == started.number) {
            *expires_ms = client_ms.max(started.client_ms) + ttl_ms;
        }
    }

    /// Judges the conditional writes, at the end of a run. Their violation replaces a later one.
    pub(super) fn check_decisions(&mut self) {
        let violations = [self.violation.take(), self.decisions.violation()];
        self.violation = violations.into_iter().flatten().min_by_key(|violation| violation.at_us);
    }

    /// The time from which neither a clear nor a fault has touched a key that is undisturbed from `from_us`.
    pub(super) fn after_clears_us(&self, from_us: u64, limits: FreshLimits) -> u64 {
        self.clears_us
            .values()
            .map(|clear_us| limits.clear_known_us(clear_us))
            .fold(from_us, u64::max)
    }

    /// Checks a hit. The reader's clock showed at least `client_ms` during the read.
    pub(super) fn check_hit(&mut self, read: Span, key: &[u8], value: &[u8], client_ms: u64) {
        let changes = self.changes.get(key).into_iter().flatten();
        let setting_ttl = changes.filter(|(started, _)| started.change == Change::Touch || started.value == value);
        let latest_expiry_ms = setting_ttl.map(|(_, expires_ms)| *expires_ms).max();

        if let Some(expires_ms) = latest_expiry_ms
            && expires_ms <= client_ms
        {
            let what = format!(
                "{read:?} read {} {} ms after its TTL",
                key.escape_ascii(),
                client_ms - expires_ms
            );
            self.violation.get_or_insert(Violation {
                invariant: "S1",
                at_us: read.ended_us,
                what,
            });
        }
    }

    /// The generation key that a value was computed with, if it is tagged.
    pub(super) fn generation_of(&self, key: &[u8], value: &[u8]) -> Option<(Version, Vec<u8>)> {
        let changes = self.changes.get(key)?;
        let (started, _) = changes.iter().find(|(started, _)| started.value == value)?;
        started.generation.clone()
    }

    /// The value of a new result that contains this row.
    pub(super) fn value_with(&mut self, row: Row) -> Vec<u8> {
        self.rows.push(row);
        (self.rows.len() - 1).to_be_bytes().to_vec()
    }

    /// The row that a result contains.
    pub(super) fn row_in(&self, value: &[u8]) -> Row {
        let index = usize::from_be_bytes(value.try_into().expect("the value of a nested result"));
        self.rows[index].clone()
    }

    /// The amount of a counter's next increment. `None` if its amounts are used up.
    pub(super) fn begin_increment(&mut self, key: &[u8]) -> Option<i64> {
        let counter = self.counters.entry(key.to_vec()).or_default();
        let amounts_used = counter.begun.count_ones();
        if amounts_used >= 30 {
            return None;
        }

        let amount = 1 << (2 * amounts_used);
        counter.begun += amount;
        Some(amount)
    }

    /// Checks the result of an increment. Its key is undisturbed from `from_us`.
    pub(super) fn check_sum(
        &mut self,
        call: Span,
        key: &[u8],
        amount: i64,
        sum: i64,
        from_us: u64,
        limits: FreshLimits,
    ) {
        let kept_from_us = self.after_clears_us(from_us, limits);
        let is_due =
            |clear_us: &&Range<u64>| clear_us.start >= from_us && limits.clear_known_us(clear_us) < call.began_us;
        let cleared_us = self
            .clears_us
            .values()
            .rfind(is_due)
            .map_or(0, |clear_us| clear_us.start);

        let counter = self.counters.entry(key.to_vec()).or_default();
        let acknowledged_before = counter.sum(|other| other.began_us >= kept_from_us && other.ended_us < call.began_us);
        let cleared = counter.sum(|other| other.ended_us < cleared_us);
        counter.acknowledged.push((amount, call));

        let invariant = if sum & amount == 0 || sum & !counter.begun != 0 {
            "S2"
        } else if acknowledged_before & !sum != 0 {
            "S3"
        } else if cleared & sum != 0 {
            "S7"
        } else {
            return;
        };

        let what = format!(
            "{call:?} added {amount:#x} to {acknowledged_before:#x} in {}, and got {sum:#x}",
            key.escape_ascii()
        );
        self.violation.get_or_insert(Violation {
            invariant,
            at_us: call.ended_us,
            what,
        });
    }
}
