//! The invariants that hold on every kind of servers.
//!
//! | | |
//! |---|---|
//! | S1 | A read returns no value whose TTL has ended by the reader's clock, unless a touch may have extended it. |
//! | S2 | The result of `incr` includes its own amount, no amount twice, and none that was not added to this key. |
//! | S3 | Until the first fault or clear, it includes every amount that was acknowledged before it began. |
//!
//! The amounts for one counter are the powers of 4, so a sum shows how often it includes each.

use std::collections::BTreeMap;

use super::call::{Change, PendingChange, Row, Span};
use super::fresh_oracle::FreshOracle;
use crate::Violation;
use dcc_core::model::version::{Timestamp, Version};
use dcc_core::store::guarded_set::Deletion;

/// Sets of amounts, each as their sum.
#[derive(Clone, Copy, Default)]
struct Counter {
    begun: i64,
    acknowledged: i64,
}

/// An increment that has begun.
#[derive(Clone, Copy)]
pub(super) struct Increment {
    pub(super) amount: i64,
    acknowledged_before: i64,
}

/// A delete with a delete record. Its timestamps are its client's.
pub(super) struct Delete {
    pub(super) key: Vec<u8>,
    pub(super) deletion: Deletion,
    pub(super) began: Timestamp,
    /// When it was acknowledged, also in virtual time.
    pub(super) ended: Option<(Timestamp, u64)>,
}

#[derive(Default)]
pub(super) struct CommonOracle {
    pub(super) violation: Option<Violation>,
    /// The changes of each key, each with the latest expiry time that it can have set. That is `u64::MAX` while it runs.
    changes: BTreeMap<Vec<u8>, Vec<(PendingChange, u64)>>,
    counters: BTreeMap<Vec<u8>, Counter>,
    pub(super) has_cleared: bool,
    pub(super) fresh: FreshOracle,
    pub(super) deletes: Vec<Delete>,
    /// The key of each guarded set, and the time up to which it may have deleted another value because it was rejected.
    pub(super) deleting_sets: Vec<(Vec<u8>, Timestamp)>,
    /// The row in each nested result, whose value is its index here.
    rows: Vec<Row>,
}

impl CommonOracle {
    pub(super) fn begin_change(&mut self, started: &PendingChange) {
        match (&started.key, started.change) {
            (None, _) => {
                self.has_cleared = true;
                self.fresh.begin_change(started);
            }
            (_, Change::Remove | Change::Increment) => {}
            (Some(key), _) => {
                let changes = self.changes.entry(key.clone()).or_default();
                changes.push((started.clone(), u64::MAX));
            }
        }
    }

    /// A change has ended at this time by its client's clock, which may have been set back meanwhile.
    pub(super) fn end_change(&mut self, started: &PendingChange, client_ms: u64) {
        let Some(key) = &started.key else { return };
        let Some(ttl_ms) = started.ttl_ms else { return };

        let mut changes = self.changes.get_mut(key).into_iter().flatten();
        if let Some((_, expires_ms)) = changes.rfind(|(other, _)| other.number == started.number) {
            *expires_ms = client_ms.max(started.client_ms) + ttl_ms;
        }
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

    /// The next increment of a counter. `None` if its amounts are used up.
    pub(super) fn begin_increment(&mut self, key: &[u8]) -> Option<Increment> {
        let counter = self.counters.entry(key.to_vec()).or_default();
        let amounts_used = counter.begun.count_ones();
        if amounts_used >= 30 {
            return None;
        }

        let amount = 1 << (2 * amounts_used);
        counter.begun += amount;
        Some(Increment {
            amount,
            acknowledged_before: counter.acknowledged,
        })
    }

    pub(super) fn check_sum(&mut self, call: Span, key: &[u8], increment: Increment, sum: i64, is_undisturbed: bool) {
        let counter = self.counters.entry(key.to_vec()).or_default();
        let Increment {
            amount,
            acknowledged_before,
        } = increment;
        counter.acknowledged |= amount;

        let invariant = if sum & amount == 0 || sum & !counter.begun != 0 {
            "S2"
        } else if is_undisturbed && !self.has_cleared && acknowledged_before & !sum != 0 {
            "S3"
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
