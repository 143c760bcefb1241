//! The invariants D1, D2 and D7: which values a read may return.

use super::Oracle;
use crate::servers::call::{Change, GENERATION_KEY, Span};
use crate::servers::deployment::history::{Entry, Found, Outcome};
use crate::servers::deployment::losses::{REPLAY_STALENESS_US, REPLAY_US};
use crate::servers::network::TIMEOUT_US;

impl Oracle {
    pub(crate) fn check_read(&mut self, read: Span, key: &[u8], found: &Found) {
        let dict_violation = self.dict_violation(read, key, found);
        let problem = match *found {
            _ if dict_violation.is_some() => dict_violation,
            Found::Quarantined if self.may_meet_quarantine(read, key) => None,
            // A bulk call that has waited for another shard has no time left to retry after `TRYAGAIN`.
            Found::Failure
                if self.range(key).migrated_us >= Some(read.began_us)
                    && self.disturbed != 0
                    && read.ended_us >= read.began_us + TIMEOUT_US
                    && read.began_us < self.recovered_us =>
            {
                None
            }
            Found::Failure | Found::Quarantined => return self.check_failure(read, key),
            Found::Value(ref value) => self.value_violation(read, key, value),
            Found::Miss { client_ms, .. } => self.miss_violation(read, key, client_ms),
        };

        if let Some((invariant, what)) = problem {
            let what = format!("client {} read {} and got {what}", read.client, key.escape_ascii());
            self.violate(invariant, read.ended_us, what);
        }
    }

    /// The changes that a read must reflect, in the order in which they began. `is_result`: it has found a computed result.
    pub(super) fn due_changes(
        &self,
        read: Span,
        key: &[u8],
        is_result: bool,
    ) -> impl DoubleEndedIterator<Item = &Entry> {
        let client = self.clients[read.client];
        let is_misled = client
            .misled_us
            .is_some_and(|at_us| read.began_us <= at_us + client.staleness_us);
        let shards = self.range(key).shards;

        self.changes_of(key).filter(move |entry @ Entry { change, span, .. }| {
            let is_own = span.client == read.client && span.began_us >= client.started_us;
            let is_old = span.ended_us + client.staleness_us < read.began_us;

            // A failed change is written by its retry, at some later time.
            let written = if entry.outcome == Outcome::Failed {
                Span {
                    ended_us: u64::MAX,
                    ..*span
                }
            } else {
                *span
            };

            // A retry is lost if it went to a superseded primary.
            let is_misdirected = entry.outcome == Outcome::Failed && client.misled_us >= Some(span.began_us);
            let is_due = match self.replayed_from_us(entry, shards) {
                _ if entry.outcome == Outcome::Unknown || matches!(change, Change::Add | Change::Touch) => false,
                // A client can read a promoted server before its heartbeat shows the loss.
                _ if is_own && !is_misdirected && self.losses.lost_us(written, shards).is_none() => {
                    span.ended_us < read.began_us
                }
                Some(from_us) => is_old && self.is_replayed(entry, from_us, read, shards, is_result),
                None => is_old,
            };
            is_due && !is_misled
        })
    }

    /// From when a change depends on its client's journal, because it failed or one of these shards may have lost it.
    fn replayed_from_us(&self, entry: &Entry, shards: u64) -> Option<u64> {
        if entry.outcome == Outcome::Failed {
            return Some(entry.span.ended_us);
        }

        let evicted_us = self
            .losses
            .clear_record_evictions_us(shards)
            .find(|&at_us| entry.change == Change::Clear && at_us >= entry.span.began_us);
        let lost_us = self.losses.lost_us(entry.span, shards);
        lost_us.into_iter().chain(evicted_us).min()
    }

    /// Whether a read must reflect a change that had to be repeated from `from_us` on.
    fn is_replayed(&self, entry: &Entry, from_us: u64, read: Span, shards: u64, is_result: bool) -> bool {
        let change = entry.span;
        let reader = self.clients[read.client];
        let writer = self.clients[entry.span.client];
        // A hit in the near cache may have been read this early.
        let fetched_us = read.began_us.saturating_sub(reader.staleness_us);

        // A failed change waits for its retry, and a client that connects or resumes meanwhile does not know of the outage.
        let is_own = change.client == read.client;
        let resumed_us = if is_own { 0 } else { reader.frozen_until_us };
        let awake_us = reader.started_us.max(resumed_us);
        let is_unaware =
            entry.outcome == Outcome::Failed && awake_us > 0 && fetched_us < awake_us + REPLAY_STALENESS_US;

        // Stored values do not wait for the retry of a change that raised. Plain Redis never gets that change.
        // A backend's delete that has waited for its retry has not raised.
        let is_confirmed = entry.confirmed_us.is_some_and(|at_us| at_us < fetched_us);
        let awaits_retry = entry.outcome == Outcome::Failed
            && !is_result
            && !is_confirmed
            && self.losses.is_retry_delayed(shards, from_us, fetched_us);

        // A client that never saw the old primary cannot tell that a failover is recent, so stored values do not wait.
        let failover_us = self.losses.failed_over_us(shards);
        let is_first_contact = |(&(client, shard), &reached_us): (&(usize, usize), &u64)| {
            client == read.client && shards >> shard & 1 == 1 && reached_us >= from_us
        };
        let starts_in_failover = !is_result
            && failover_us.is_some_and(|at_us| fetched_us < at_us + REPLAY_US)
            && self.reached_us.iter().any(is_first_contact);

        // Without a journal, a stored value stays as the server has it.
        let is_known = match writer.started_us <= change.began_us {
            true => is_result || writer.aged_us < change.began_us,
            false => is_result && entry.is_delivered,
        };
        let lacks_clear_record =
            entry.change == Change::Clear && !is_result && self.losses.may_lack_clear_record(shards, fetched_us);

        // A client that has started while its only seed was down repeats nothing until it has reached a server.
        let is_connected = writer.started_us > change.began_us
            || writer
                .clock_synced_us
                .is_some_and(|at_us| at_us <= change.began_us || at_us + REPLAY_US < fetched_us);

        change.ended_us + REPLAY_STALENESS_US < read.began_us
            && is_connected
            && is_known
            && !self
                .losses
                .is_replay_delayed(change.client, shards, from_us, fetched_us)
            && !is_unaware
            && !awaits_retry
            && !starts_in_failover
            && !lacks_clear_record
    }

    /// The change of this key that had this value.
    pub(super) fn writer_of(&self, key: &[u8], value: &[u8]) -> Option<&Entry> {
        let number = value.try_into().ok().map(u64::from_be_bytes);
        let put = number.and_then(|number| self.history.get(number as usize));
        let stores_key = |put: &&Entry| {
            matches!(put.change, Change::Put | Change::Add | Change::Fill) && put.key.as_deref() == Some(key)
        };
        put.filter(stores_key)
    }

    pub(super) fn value_violation(&self, read: Span, key: &[u8], value: &[u8]) -> Option<(&'static str, String)> {
        let Some(put) = self.writer_of(key, value) else {
            return Some(("D1", format!("{value:?}, which was never put there")));
        };

        // No staleness is allowed here: the value must never have been stored. Other primaries learn of a clear later.
        let is_during = |other: &&Entry| {
            put.change == Change::Fill
                && matches!(other.change, Change::Put | Change::Remove)
                && other.outcome == Outcome::Acknowledged
                && put.span.began_us < other.span.began_us
                && other.span.ended_us < put.span.ended_us
                && self.replayed_from_us(other, self.range(key).shards).is_none()
        };
        if let Some(Entry { change, span, .. }) = self.changes_of(key).find(is_during) {
            let what = format!("the fill of {:?}, which was late for {change:?} {span:?}", put.span);
            return Some(("D7", what));
        }

        let newer = self
            .due_changes(read, key, put.change == Change::Fill)
            .find(|newer| newer.supersedes(put, self.margin_us(read, key, put, newer)))?;
        let what = format!("the value of {:?}, after {:?} {:?}", put.span, newer.change, newer.span);
        Some(("D2", what))
    }

    /// How much later than `put` a change must be to supersede it. 0 unless that change failed or the servers' clocks differ.
    fn margin_us(&self, read: Span, key: &[u8], put: &Entry, newer: &Entry) -> u64 {
        // A put that raised leaves a stored value that it cannot show to be older, as with plain Redis. It does not stop a
        // running refresh of that value either.
        if (newer.change, newer.outcome) == (Change::Put, Outcome::Failed) {
            let dating_us = self.skew_us + TIMEOUT_US;
            let is_stored_value = put.change != Change::Fill && key != GENERATION_KEY;
            let is_running = put.returned_us > newer.span.ended_us;
            let is_spared = |stored: &Entry| {
                stored.change == Change::Put
                    && stored.span.began_us < put.span.began_us
                    && newer.span.began_us < stored.span.ended_us + self.skew_us
            };

            if newer.is_undated && (is_stored_value || is_running) {
                return read.ended_us;
            }
            if is_stored_value || is_running && self.changes_of(key).any(is_spared) {
                return dating_us;
            }
        }

        // A change cannot outrank a value from a faster clock that its server had lost or evicted, and that a later
        // failover or a replay brings back.
        let lost_us = self.losses.lost_us(put.span, self.range(key).shards);
        let is_unseen = self.losses.is_evicted_since(key, put.span.began_us)
            || lost_us.is_some_and(|lost_us| lost_us <= newer.span.ended_us);
        // Nor can it stop the replay of that value once it has expired.
        let has_ended =
            |later: &Entry| later.span.began_us >= newer.span.began_us && later.may_have_expired(read, 0, self.skew_us);
        let is_expired = self.losses.has_epoch_cause_since(put.span.began_us) && self.changes_of(key).any(has_ended);
        // Nor can a generation key show that it is younger than a row from a faster clock that has failed over.
        let since_us = put.recovered_from_us.saturating_sub(self.skew_us);
        let is_misdated =
            key.starts_with(b"row ") && self.losses.failed_over_us(self.range(key).shards) >= Some(since_us);
        // A clear may not know an earlier one from a faster clock, whose record is evicted or on a shard that it did not reach.
        let misses_earlier_clear = newer.change == Change::Clear
            && (newer.outcome == Outcome::Failed || self.losses.may_lack_clear_record(u64::MAX, newer.span.began_us));

        if is_unseen || is_expired || is_misdated || misses_earlier_clear {
            self.skew_us
        } else {
            newer.unseen_us
        }
    }
}
