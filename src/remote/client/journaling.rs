//! Enters each write in the journal, as the invalidation that `recovery.rs` may have to repeat.

use std::sync::Arc;

use super::recovery::LOG_TARGET;
use super::{Client, deliveries};
use crate::backend::write_kind::Journaled;
use crate::backend::{Backend, WriteOptions, WriteOutcome, writes};
use crate::protocol::record::{Header, Record};
use crate::recovery::invalidation::Invalidation;
use crate::recovery::journal::{AcknowledgedWrite, KEPT_BYTES_MAX, KeptRecord, PendingInvalidation};
use dcc_model::error::Error;
use dcc_model::generation_key;
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::{Condition, Write};

/// The record of a put, unless it is too large for the journal. A computed result is never written again: a server
/// that has lost it may have lost the clear of its tag too.
fn record_to_keep(write: &Write<'_>, version: Version, written_ms: u64) -> KeptRecord {
    let is_kept = |value: &Value<'_>| value.bytes().len() <= KEPT_BYTES_MAX && !version.lifetime.is_result();
    let value = write.value.filter(is_kept)?;
    let header = Header {
        version,
        ..writes::header_of(write, written_ms)
    };
    Some(Arc::new(Record {
        header,
        value: value.bytes().to_vec().into(),
    }))
}

impl<B: Backend> Client<B> {
    /// Records the result of a write in the journal. `losses` is the journal's count from before the write.
    pub(super) fn journal_write(
        &self,
        write: &Write<'_>,
        result: &Result<WriteOutcome, Error>,
        options: &WriteOptions,
        losses: u64,
        is_unsent: bool,
    ) {
        let is_fill = match options.rules_of(write).journaled {
            Journaled::Always => false,
            Journaled::IfReplacing => true,
            Journaled::Never => return,
        };

        let version = result.as_ref().map_or(write.version, |outcome| outcome.version);
        let timestamp = version.timestamp;
        let written_ms = self.written_ms();
        let kept = || record_to_keep(write, version, written_ms);

        let put = write.value.map(|_| version);
        // The replay of a drop must spare the same version, which may have been put again.
        let as_put = put.or(version.is_dropped().then_some(version));
        let invalidation = as_put.map_or(Invalidation::Remove(timestamp), Invalidation::Put);

        let is_acknowledged = match result {
            Ok(outcome) => outcome.newest && (!is_fill || outcome.was_live),
            // `locks.rs` enters a release itself.
            Err(_) if matches!(write.only, Condition::IfHolder(_)) => false,
            // A conditional put may not have been meant to happen.
            Err(Error::NoLiveNode | Error::Quorum { .. } | Error::Server { .. } | Error::ServerFull { .. })
                if !is_fill && (write.value.is_none() || !write.only.is_conditional()) =>
            {
                let may_have_arrived = matches!(result, Err(Error::Quorum { .. }));
                let lacks_quorum = matches!(result, Err(Error::Quorum { required: 2.., .. }));
                let invalidation = match write.only.seen() {
                    Some(seen) if self.quorum_above_one().is_some() => Invalidation::RemoveSeen(seen),
                    Some(seen) => Invalidation::Remove(seen),
                    // A generation key must change even if the put cannot overwrite it.
                    None if write.by_clock && generation_key::is_generation_key(write.key.bytes()) => {
                        self.invalidation_for_unsent_delete(timestamp)
                    }
                    // A full server has kept a stored value. A pending put would hide it until there is room.
                    None if put.is_some() && matches!(result, Err(Error::ServerFull { .. })) => {
                        Invalidation::RemoveResult
                    }
                    // Without its value, the retry would only delete that of the majority.
                    None if put.is_some() && lacks_quorum && kept().is_none() => Invalidation::RemoveResult,
                    None if write.by_clock => self.invalidation_by_clock(timestamp, put, may_have_arrived),
                    None => invalidation,
                };
                let is_removed = matches!(
                    invalidation,
                    Invalidation::RemoveResult | Invalidation::RemoveCurrent { .. } | Invalidation::RemoveOther { .. }
                );
                if write.by_caller && !is_removed && !generation_key::is_hidden(write.key.bytes()) {
                    self.invalidate_by_cache_later(write.key);
                }
                if deliveries::is_plain_put(write, options) {
                    let is_sent = !is_unsent && !matches!(result, Err(Error::NoLiveNode));
                    self.note_failed_put(write.key, timestamp, is_sent);
                }
                return self.retry_later(write.key, invalidation, kept().filter(|_| !is_removed));
            }
            Err(_) => false,
        };

        if is_acknowledged {
            self.retry_effects_of_replaced(write, invalidation, options);
            let journal = &self.backend.shared().journal;
            let entry = AcknowledgedWrite::new(write.key.bytes(), invalidation, kept(), self.backend.now_us())
                .dated(written_ms);
            if result.as_ref().is_ok_and(|outcome| outcome.is_on_stand_in) {
                journal.note_on_stand_in(entry);
            } else if deliveries::is_plain_put(write, options) {
                journal.note_stored(entry, losses);
            } else {
                journal.note_acknowledged(entry, losses);
            }
        }
    }

    /// Whether the last clear has ended a call's effect. A worker puts version 5, the cache is cleared, and version 1
    /// is loaded. A replay of that put would remove version 1. A clear from a wrong clock may precede the call.
    pub(super) fn is_before_clear(&self, pending: &PendingInvalidation) -> bool {
        let follows = |cleared: Header| {
            cleared.written_ms >= pending.written_ms && !self.backend.is_ahead(cleared.version.timestamp)
        };
        self.backend.last_clear().is_some_and(follows)
    }

    /// Retries what a failed write would have done to other keys, now that this write takes its place.
    #[inline]
    fn retry_effects_of_replaced(&self, write: &Write<'_>, invalidation: Invalidation, options: &WriteOptions) {
        let journal = &self.backend.shared().journal;

        // A fill can take the place of a failed write, but does not delete the key's generation key as that
        // would have.
        if journal.has_work()
            && !writes::invalidates(write, options)
            && !write.key.bytes().starts_with(generation_key::TAG)
            && !journal.pending_of(write.key.bytes()).is_empty()
        {
            for generation_key in self.backend.generation_keys(write.key) {
                self.retry_later(Key::stored(&generation_key), Invalidation::REMOVE_ANY, None);
            }
        }

        if journal.has_work() {
            self.retry_records_of_replaced(write.key, invalidation);
        }
    }

    /// The invalidation for a delete with this clock timestamp that no server has received.
    fn invalidation_for_unsent_delete(&self, timestamp: Timestamp) -> Invalidation {
        let may_have_arrived = false;
        self.invalidation_by_clock(timestamp, None, may_have_arrived)
    }

    /// The invalidation for a failed remove, or a failed put of this version, that the cache's clock has dated.
    fn invalidation_by_clock(
        &self,
        timestamp: Timestamp,
        put: Option<Version>,
        may_have_arrived: bool,
    ) -> Invalidation {
        let clock = &self.backend.shared().clock;
        match put {
            // This process's own clock may be wrong by hours. Its timestamp would remove nothing, or block later puts.
            _ if !clock.is_plausible(timestamp, self.backend.now_us()) => {
                put.map_or(Invalidation::REMOVE_ANY, |_| Invalidation::RemoveResult)
            }
            Some(put) => Invalidation::PutCurrent {
                timestamp,
                digest: put.digest,
                lifetime: put.lifetime,
            },
            // Without a reply, it is unknown which unit the key's timestamps have.
            None => Invalidation::RemoveCurrent {
                timestamp,
                written_ms: self.written_ms_of_call(timestamp),
                may_have_arrived,
            },
        }
    }

    pub(super) fn written_ms(&self) -> u64 {
        writes::written_ms(
            self.backend.now_ms(),
            self.backend.last_clear(),
            &WriteOptions::default(),
        )
    }

    /// The write time of a call with this clock timestamp. It can fail a timeout later, when its lock has the next holder.
    fn written_ms_of_call(&self, timestamp: Timestamp) -> u64 {
        let backend = &self.backend;
        let age_ms = backend.time_us().saturating_sub(timestamp.get()) / 1000;
        let after_clear_ms = backend.last_clear().map_or(0, |cleared| cleared.written_ms + 1);
        backend.now_ms().saturating_sub(age_ms).max(after_clear_ms)
    }

    fn note_failed_put(&self, key: Key<'_>, timestamp: Timestamp, may_have_arrived: bool) {
        let journal = &self.backend.shared().journal;
        journal.note_failed_put(key.bytes(), timestamp, may_have_arrived, self.backend.now_us());
    }

    pub(super) fn retry_later(&self, key: Key<'_>, invalidation: Invalidation, kept: KeptRecord) {
        let shared = self.backend.shared();
        let mut failed = PendingInvalidation::retry(invalidation, kept);
        // The other kinds carry their own time. Before a server has reported its clock, the time is unknown.
        let is_by_version = matches!(
            invalidation,
            Invalidation::Put(_) | Invalidation::Remove(_) | Invalidation::RemoveSeen(_)
        );
        if is_by_version && shared.clock.is_synchronized() {
            failed.written_ms = self.written_ms() + shared.clock.uncertainty_us() / 1000;
        }

        if shared.journal.note_pending(key.bytes(), failed) {
            log::warn!(target: LOG_TARGET,
                "more writes have failed than the invalidation journal can hold; all computed results will be misses when \
                 the servers are back, and stored values may keep their old contents"
            );
        }
        shared.request_heartbeat();
    }

    /// Removes a key as soon as its server can be reached, unless it has the timestamp `known` or was written after
    /// this call.
    pub fn remove_later_unless(&self, key: Key<'_>, known: Option<Timestamp>) {
        let written_ms = self.written_ms();
        self.retry_later(key, Invalidation::RemoveOther { written_ms, known }, None);
        self.invalidate(key);
    }

    /// Follows a failed write with a caller's timestamp. A value that the cache has dated may be older, although its
    /// timestamp is higher.
    pub(super) fn invalidate_by_cache_later(&self, key: Key<'_>) {
        let written_ms = self.written_ms();
        self.retry_later(key, Invalidation::RemoveByCache { written_ms }, None);
    }

    /// Records a put or remove that a failed bulk call did not send.
    pub fn invalidate_later(&self, key: Key<'_>, timestamp: Timestamp, by_clock: bool, is_put: bool) {
        let invalidation = if is_put {
            self.note_failed_put(key, timestamp, false);
            Invalidation::RemoveResult
        } else if by_clock {
            self.invalidation_for_unsent_delete(timestamp)
        } else {
            self.invalidate_by_cache_later(key);
            Invalidation::Remove(timestamp)
        };
        self.retry_later(key, invalidation, None);
        self.invalidate(key);
    }
}
