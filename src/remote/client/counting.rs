//! Counts each read and write, for `stats()` and for the summary that a process publishes.

use super::Client;
use crate::backend::{Backend, Lookup, WriteOutcome};
use crate::near::{NearLookup, Usage};
use dcc_core::model::error::Error;
use dcc_core::model::generation_key;
use dcc_core::model::key::Key;
use dcc_core::model::known::{Known, Read};
use dcc_core::model::value::Value;
use dcc_core::model::write::Write;
use dcc_core::store::{Found, Outcome, Visit};
use dcc_core::telemetry::profile::Sampled;
use dcc_core::values::borrowed::BorrowedValue;

impl<B: Backend> Client<B> {
    /// Answers a read from the near cache, or returns `None` if the servers must be asked. A hit is lent to `visit`.
    /// `promote` counts the read as a use. Without `waits`, a locked near cache gives `None`.
    #[inline]
    pub fn get_near(&self, key: Key<'_>, promote: bool, waits: bool, visit: Visit<'_>) -> Option<Found> {
        let lookup = match self.backend.shared().freshness.unsynced_request() {
            Some(request) => self.get_near_unsynced(&request, key, promote, waits, visit),
            None => self.get_near_at(key, promote, waits, self.backend.now_us(), visit),
        };
        match lookup {
            NearLookup::Hit(timestamp) => Some(Ok(Some(timestamp))),
            NearLookup::Miss(_) => Some(Ok(None)),
            NearLookup::Unknown | NearLookup::Busy => None,
        }
    }

    /// [`Client::get_near`] at a time from [`Backend::now_us`], for a caller whose fresh request, if any, is in sync.
    #[inline]
    pub fn get_near_at(&self, key: Key<'_>, promote: bool, waits: bool, now_us: u64, visit: Visit<'_>) -> NearLookup {
        let usage = usage(key, promote);
        let lookup = self.read_near_at(key, usage, waits, now_us, visit);

        match (lookup, usage) {
            (NearLookup::Hit(_), Usage::Counted) => self.profile.near_hit(key, self.near_hits()),
            (NearLookup::Miss(reason), Usage::Counted) => {
                self.counters.miss(self.backend.first_owner(key), reason);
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
        if let Some(timestamp) = self.get_near_if_unanswered(key, promote, &read, visit) {
            return Ok(Some(timestamp));
        }

        let first_owner = self.backend.first_owner(key);
        let is_counted = usage(key, promote) == Usage::Counted;
        if read.is_err() {
            self.counters.unanswered(first_owner);
        }

        match read? {
            Lookup::Hit(record) => {
                if is_counted {
                    self.counters.hit(first_owner);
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
                    self.counters.miss(first_owner, reason);
                    self.profile.miss(key, reason, || self.backend.time_us() / 1000);
                }
                Ok(None)
            }
        }
    }

    /// Counts a write.
    pub(crate) fn count_write(
        &self,
        write: &Write<'_>,
        written: Result<WriteOutcome, Error>,
    ) -> Result<Outcome, Error> {
        let first_owner = self.backend.first_owner(write.key);
        let outcome = match written {
            Ok(outcome) => outcome,
            Err(error) => {
                self.counters.unanswered(first_owner);
                return Err(self.backend.with_cause(error));
            }
        };

        if !generation_key::is_hidden(write.key.bytes()) {
            self.counters
                .count_write(first_owner, write.value.is_some(), outcome.newest);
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

/// What a read counts as. Every memoized hit also reads its function's generation key, which must not count as a second
/// hit.
#[inline]
fn usage(key: Key<'_>, promote: bool) -> Usage {
    match promote {
        false => Usage::Peek,
        true if generation_key::is_hidden(key.bytes()) => Usage::Uncounted,
        true => Usage::Counted,
    }
}
