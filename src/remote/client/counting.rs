//! Counts each read and write, for `stats()` and for the summary that a process publishes.
//!
//! Invariant: each key that a caller asks for is one hit or one miss. A hit is counted where its value is found, and is
//! undone if that value is not returned.

use super::Client;
use crate::backend::fresh::Requests;
use crate::backend::{Backend, Lookup, WriteOutcome};
use crate::near::{NearLookup, Usage};
use dcc_core::store::{Found, Outcome, Visit};
use dcc_core::telemetry::counters::Miss;
use dcc_core::telemetry::profile::Sampled;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_model::error::Error;
use dcc_model::generation_key::Dependency;
use dcc_model::internal_key::{is_callers_write, is_internal};
use dcc_model::key::Key;
use dcc_model::known::{Known, Read};
use dcc_model::value::Value;
use dcc_model::write::Write;

/// Where a hit was counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HitSource {
    /// In this process.
    Near,
    /// Under the key's first server. If that has no hit, the near cache has served it.
    Server,
}

impl<B: Backend> Client<B> {
    /// Answers a read from the near cache, or returns `None` if the servers must be asked. A hit is lent to `visit`.
    /// `promote` counts the read as a use. Without `waits`, a locked near cache gives `None`.
    #[inline]
    pub fn get_near(&self, key: Key<'_>, promote: bool, waits: bool, visit: Visit<'_>) -> Option<Found> {
        let usage = usage(key, promote);
        let lookup = match self.backend.shared().freshness.unsynced_request() {
            Some(request) => self.get_near_unsynced(&request, key, usage, waits, visit),
            None => self.get_near_at(key, usage, waits, self.backend.now_us(), visit),
        };
        match lookup {
            NearLookup::Hit(timestamp) => Some(Ok(Some(timestamp))),
            NearLookup::Miss(_) => Some(Ok(None)),
            NearLookup::Unknown | NearLookup::Busy => None,
        }
    }

    /// [`Client::get_near`] at a time from [`Backend::now_us`], for a caller whose fresh request, if any, is in sync.
    #[inline]
    pub fn get_near_at(&self, key: Key<'_>, usage: Usage, waits: bool, now_us: u64, visit: Visit<'_>) -> NearLookup {
        let lookup = self.read_near_at(key, usage, waits, now_us, visit);

        match (lookup, usage) {
            (NearLookup::Hit(_), Usage::Counted) => self.profile.near_hit(key, self.near_hits()),
            (NearLookup::Miss(reason), Usage::Counted) => {
                self.counters.miss(self.backend.first_asked(key), reason);
                self.profile.read(key, Sampled::NearMiss(reason));
            }
            _ => {}
        }
        lookup
    }

    /// The number of near hits so far, by stripe.
    #[inline]
    pub(crate) fn near_hits(&self) -> impl Fn(usize) -> u64 {
        |stripe| self.near().map_or(0, |near| near.hits(stripe))
    }

    /// Counts a read from the servers, and lends a hit to `visit`.
    pub(super) fn count_read(
        &self,
        key: Key<'_>,
        promote: bool,
        read: Result<Lookup, Error>,
        visit: Visit<'_>,
    ) -> Found {
        let usage = usage(key, promote);
        if let Some(timestamp) = self.get_near_if_unanswered(key, usage, &read, visit) {
            return Ok(Some(timestamp));
        }

        let first_asked = self.backend.first_asked(key);
        let is_counted = usage == Usage::Counted;
        if read.is_err() {
            self.counters.unanswered(first_asked);
        }

        match read? {
            Lookup::Hit(record) => {
                if is_counted {
                    self.counters.hit(first_asked);
                    self.profile.read(key, Sampled::ServerHit(record.value.len()));
                }

                let version = record.header.version;
                let value = Value::stored(&record.value, record.header.form);
                let read = Read {
                    known: Known::Live(version),
                    synced: true,
                };
                visit(read, BorrowedValue::Locked(value));
                Ok(Some(version.timestamp))
            }
            Lookup::Miss(reason) => {
                if is_counted {
                    self.counters.miss(first_asked, reason);
                    self.profile.miss(key, reason, || self.backend.time_us() / 1000);
                }
                Ok(None)
            }
        }
    }

    /// Takes a hit out of the statistics and the summary.
    pub fn undo_hit(&self, key: Key<'_>, source: HitSource) {
        let name = match self.undo_hit_in_statistics(key, source) {
            HitSource::Near => "near_repeats",
            HitSource::Server => "repeats",
        };
        self.profile.add(key, name, 1);
    }

    fn undo_hit_in_statistics(&self, key: Key<'_>, source: HitSource) -> HitSource {
        if source == HitSource::Server && self.counters.undo_added_hit(self.backend.first_asked(key)) {
            return HitSource::Server;
        }
        if let Some(near) = self.near() {
            near.undo_hit();
        }
        HitSource::Near
    }

    /// Takes a miss out of the statistics and the summary.
    pub fn undo_miss(&self, key: Key<'_>) {
        self.counters.undo_miss(self.backend.first_asked(key));
        self.profile.add(key, "repeated_misses", 1);
    }

    /// Turns a hit into a miss, because one of its value's dependencies has changed.
    pub(super) fn count_invalidated(&self, key: Key<'_>, source: HitSource, cause: Option<Dependency<'_>>) {
        self.undo_hit_in_statistics(key, source);
        self.counters.miss(self.backend.first_asked(key), Miss::Removed);
        // The report subtracts these from the hits.
        self.profile.invalidated(key, cause);
    }

    /// Counts a write.
    pub(crate) fn count_write(
        &self,
        write: &Write<'_>,
        written: Result<WriteOutcome, Error>,
    ) -> Result<Outcome, Error> {
        let first_asked = self.backend.first_asked(write.key);
        let outcome = match written {
            Ok(outcome) => outcome,
            Err(error) => {
                self.counters.unanswered(first_asked);
                return Err(self.backend.with_cause(error));
            }
        };

        if is_callers_write(write) {
            self.counters
                .count_write(first_asked, write.value.is_some(), outcome.newest);
        }
        if outcome.newest {
            let backend = &self.backend;
            let lifetime = write.version.lifetime;
            let value = write
                .value
                .map(|value| (value.bytes().len(), lifetime.remaining(backend.now_ms())));
            self.profile.write(write.key, value, || backend.time_us() / 1000);
        }
        Ok(outcome.into())
    }

    /// Counts the writes of a bulk call. An error of the whole call becomes the result of each.
    pub(super) fn count_writes(
        &self,
        writes: &[Write<'_>],
        results: Result<Vec<Result<WriteOutcome, Error>>, Error>,
    ) -> Vec<Result<Outcome, Error>> {
        match results {
            Ok(outcomes) => writes
                .iter()
                .zip(outcomes)
                .map(|(write, written)| self.count_write(write, written))
                .collect(),
            Err(error) => vec![Err(self.backend.with_cause(error)); writes.len()],
        }
    }
}

/// What a read by the running call counts as.
#[inline]
pub(super) fn usage(key: Key<'_>, promote: bool) -> Usage {
    match promote {
        false => Usage::Peek,
        true if is_internal(key.bytes()) || Requests::is_call_uncounted() => Usage::Uncounted,
        true => Usage::Counted,
    }
}
