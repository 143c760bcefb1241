//! The invariant D3: when a read may miss. A miss needs a cause that concerns its key.

use super::Oracle;
use crate::servers::call::{Change, GENERATION_KEY, Span};
use crate::servers::deployment::history::{Entry, Outcome};
use crate::servers::network::TIMEOUT_US;
use crate::servers::process::RECOVERY_US;

/// How far a clear record is dated ahead, apart from the clocks' skew: its lead, and the error of its client's estimate.
const CLEAR_AHEAD_US: u64 = 2 * TIMEOUT_US;

impl Oracle {
    pub(super) fn miss_violation(&self, read: Span, key: &[u8], client_ms: u64) -> Option<(&'static str, String)> {
        let shards = self.range(key).shards;
        let migrated_us = self.range(key).migrated_us;

        // A put that the server has lost leaves the value before it. A key that has migrated can be lost with any age.
        let is_kept = |entry: &&Entry| {
            entry.change == Change::Put
                && entry.outcome == Outcome::Acknowledged
                && self.losses.lost_us(entry.span, shards).is_none()
        };
        let put = self.due_changes(read, key, false).rfind(is_kept)?;
        if self.losses.is_evicted_since(key, put.span.began_us)
            || migrated_us >= Some(put.span.began_us) && self.losses.has_lost_since(put.span.began_us, shards)
        {
            return None;
        }

        let may_have_expired = |other: &Entry| {
            other.may_have_expired(read, client_ms, self.clock_step_us(other)) && !put.supersedes(other, self.skew_us)
        };
        let has_cause = self
            .changes_of(key)
            .any(|other| may_have_expired(other) || self.may_remove(key, other, put));
        (!has_cause).then(|| ("D3", format!("a miss, after Put {:?}", put.span)))
    }

    /// How far the clients' clocks may have stepped around a change or since, because they follow other primaries now.
    fn clock_step_us(&self, change: &Entry) -> u64 {
        let since_us = change.recovered_from_us;
        let has_other_primaries =
            self.losses.has_epoch_cause_since(since_us) || self.migrations_since(since_us, u64::MAX).next().is_some();
        if has_other_primaries { self.skew_us } else { 0 }
    }

    /// Whether another change of the key may have left it without the value of `put`, and without any other.
    fn may_remove(&self, key: &[u8], other: &Entry, put: &Entry) -> bool {
        // With its record gone, a change from a faster clock no longer raises the put's timestamp, and its replay removes the put.
        let is_gone = self.losses.has_lost_since(other.span.began_us, self.range(key).shards)
            || self.losses.is_evicted_since(key, other.span.began_us);
        let skew_us = if is_gone || other.outcome == Outcome::Failed {
            self.skew_us
        } else {
            0
        };
        let is_misordered = skew_us > 0 && other.span.began_us < put.span.began_us && !put.supersedes(other, skew_us);

        match other.change {
            // The retry of a remove spares later values, such as the next holder's lock.
            Change::Remove if other.outcome == Outcome::Failed && !other.is_undated => {
                let is_early = put.span.began_us <= self.losses.arrived_us(other.span) + TIMEOUT_US + 2 * self.skew_us;
                is_early && !put.follows_retry_of(other, skew_us)
            }
            Change::Remove => !put.supersedes(other, skew_us) && !put.follows_retry_of(other, skew_us),
            // A clear that raised keeps its date, and has not waited for it.
            Change::Clear if other.outcome == Outcome::Failed => {
                put.span.began_us <= other.returned_us.saturating_add(CLEAR_AHEAD_US + 2 * self.skew_us)
            }
            Change::Clear => !put.supersedes(other, self.skew_us),
            // A failed put of a generation key removes it.
            Change::Put if key == GENERATION_KEY && other.outcome == Outcome::Failed => {
                !put.follows_retry_of(other, skew_us)
            }
            Change::Put => {
                is_gone && is_misordered
                    || self.may_count_as_cleared(key, other) && !put.follows_retry_of(other, skew_us)
            }
            Change::Fill => {
                let may_have_replaced = other.span.began_us < other.span.ended_us && !put.supersedes(other, 0);
                is_misordered || may_have_replaced && self.may_drop_result(key, other)
            }
            Change::Add | Change::Touch | Change::Increment => false,
        }
    }

    /// Whether a put failed while its client may not have known of a recent clear. Its retry then only removes the old value.
    fn may_count_as_cleared(&self, key: &[u8], put: &Entry) -> bool {
        let is_recent_clear =
            |clear: &Entry| clear.change == Change::Clear && !put.supersedes(clear, CLEAR_AHEAD_US + self.skew_us);
        put.outcome == Outcome::Failed && self.changes_of(key).any(is_recent_clear)
    }

    /// Whether the result of a fill may be in doubt: a new epoch drops it, and so does the retry of a clear
    /// or of a put of its key.
    fn may_drop_result(&self, key: &[u8], fill: &Entry) -> bool {
        // An epoch is dated ahead by the clocks' spread, also by a client that follows the fastest.
        let since_us = fill.recovered_from_us.saturating_sub(if self.skew_us > 0 {
            2 * self.skew_us + RECOVERY_US
        } else {
            0
        });
        let is_retried = |other: &Entry| {
            matches!(other.change, Change::Put | Change::Clear)
                && other.outcome == Outcome::Failed
                && other.returned_us >= since_us
        };
        self.losses.has_epoch_cause_since(since_us) || self.changes_of(key).any(is_retried)
    }
}
