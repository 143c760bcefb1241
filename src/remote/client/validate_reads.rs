//! Checks each record that was read against what may have invalidated it. The rules are in `recovery.rs`.
//!
//! A record is judged by the time at which its read began, `read_us`: a slow reply can outlast the quarantine that it
//! was sent in.

use super::Client;
use crate::backend::{Backend, Fetch, Lookup, ReadOutcome, Replica, WriteOptions, clears};
use crate::protocol::dependency;
use crate::protocol::record::{Header, Record};
use crate::protocol::transport::Transport;
use crate::recovery::failed_puts::Finding;
use crate::recovery::invalidation::Invalidation;
use crate::recovery::journal::{PendingInvalidation, RepeatReason};
use dcc_core::store::tags::stale_value_removal;
use dcc_core::telemetry::counters::Miss;
use dcc_model::error::Error;
use dcc_model::generation_key;
use dcc_model::key::Key;

/// The longest wait for a quarantine: enough for two in a row.
const WAIT_MAX_US: u64 = 3_000_000;

/// How often a waiting read looks whether the quarantine has ended.
const WAIT_STEP_MS: u64 = 20;

type Outcomes = [Result<ReadOutcome, Error>];

fn uncached(lookup: Lookup) -> Result<ReadOutcome, Error> {
    Ok(ReadOutcome {
        lookup,
        is_cacheable: false,
    })
}

#[inline]
pub(super) fn header_of(outcome: &Result<ReadOutcome, Error>) -> Option<Header> {
    outcome.as_ref().ok()?.lookup.header()
}

/// Whether a key may have a value that its read could not get.
#[inline]
fn has_failed(outcome: &Result<ReadOutcome, Error>) -> bool {
    let Ok(outcome) = outcome else { return true };
    matches!(
        outcome.lookup,
        Lookup::Miss(Miss::ServerDown | Miss::Superseded | Miss::Behind | Miss::Cold)
    )
}

/// Whether a miss of this record only costs a computation.
fn is_recomputable(key: Key<'_>, header: Header) -> bool {
    header.version.lifetime.is_result() || header.has_tags || key.bytes().starts_with(generation_key::TAG)
}

impl<B: Backend> Client<B> {
    /// Runs a read of these keys, and corrects the hits that may be stale.
    pub(super) async fn read_validated(
        &self,
        keys: &[Key<'_>],
        read: impl Future<Output = Vec<Result<ReadOutcome, Error>>>,
    ) -> Vec<Result<ReadOutcome, Error>> {
        let pending = self.pending_of(keys);
        let read_us = self.backend.now_us();
        let mut outcomes = read.await;

        self.apply_pending(keys, &pending, &mut outcomes);
        if self.is_recovering_since(read_us) {
            Box::pin(self.wait_out_quarantines(keys, &mut outcomes, read_us)).await;
        }

        let has_outdated_result = keys
            .iter()
            .zip(&outcomes)
            .any(|(&key, outcome)| header_of(outcome).is_some_and(|header| self.is_before_epoch(key, header)));
        if has_outdated_result {
            Box::pin(self.remove_before_epoch(keys, &mut outcomes)).await;
        }

        if outcomes.iter().any(has_failed) {
            self.backend.shared().counts.add_failed_read();
        }
        outcomes
    }

    /// Each key's pending invalidations, or none if no key has any. Get them before a read: a retry can overtake it,
    /// and would no longer be pending when the old record arrives.
    fn pending_of(&self, keys: &[Key<'_>]) -> Vec<Vec<PendingInvalidation>> {
        let journal = &self.backend.shared().journal;
        if journal.has_work() {
            keys.iter().map(|&key| self.pending_for(key)).collect()
        } else {
            Vec::new()
        }
    }

    /// A key's pending invalidations. They include a pending clear, which applies to all older records. A generation
    /// key is invalidated by any pending write of the key that it belongs to, because that retry will delete it.
    fn pending_for(&self, key: Key<'_>) -> Vec<PendingInvalidation> {
        let journal = &self.backend.shared().journal;
        let has_pending = |used: &[u8]| !journal.pending_of(used).is_empty();
        if generation_key::key_of(key.bytes()).is_some_and(has_pending) {
            return vec![PendingInvalidation::retry(Invalidation::REMOVE_ANY, None)];
        }

        let mut pending = journal.pending_of(key.bytes());
        pending.retain(|pending| !self.is_before_clear(pending));
        if let Some(failed_us) = journal.pending_clear_us() {
            let written_ms = clears::date_of_retry_ms(&self.backend, failed_us);
            let clear = Invalidation::RemoveOther {
                written_ms,
                known: None,
            };
            pending.push(PendingInvalidation::retry(clear, None));
        }
        pending
    }

    /// Replaces each hit that a pending invalidation covers with what the servers will hold after it.
    fn apply_pending(&self, keys: &[Key<'_>], pending: &[Vec<PendingInvalidation>], outcomes: &mut Outcomes) {
        for ((key, pending), outcome) in keys.iter().zip(pending).zip(outcomes) {
            let Some(held) = header_of(outcome).filter(|&held| self.is_covered(pending, held)) else {
                continue;
            };

            // The reader can build on a failed put's value, as by a swap. A second try of that put would undo the swap.
            let kept = self.overwrite_of(pending, held);
            if kept.is_some() && pending.iter().any(|pending| pending.reason == RepeatReason::Failed) {
                let journal = &self.backend.shared().journal;
                journal.note_retry(key.bytes(), Finding::Stored, None, self.backend.now_us());
            }
            *outcome = uncached(kept.map_or(Lookup::Miss(Miss::Removed), |record| Lookup::Hit(record.clone())));
        }
    }

    /// The record that a pending put writes over `held`. Without one, it only removes an older value.
    pub(super) fn replacement_of<'a>(
        &self,
        pending: &'a PendingInvalidation,
        held: Header,
    ) -> Option<&'a Record<'static>> {
        let kept = pending.overwrite_of(held, self.backend.last_clear())?;
        // A fleet also replays puts that no server has lost. Suppose that this client puts version 5, a later value
        // replaces it and expires, and a caller then stores version 2. The replay must not bring version 5 back, so it
        // only removes version 2.
        let may_be_superseded = !self.backend.decides_on_server()
            && pending.reason != RepeatReason::Failed
            && held.clock_us().is_none()
            && held.written_ms > kept.header.written_ms;
        (!may_be_superseded).then_some(kept)
    }

    /// The value that these pending writes will leave in place of `held`, if they leave one.
    fn overwrite_of<'a>(&self, pending: &'a [PendingInvalidation], held: Header) -> Option<&'a Record<'static>> {
        let mut kept = pending.iter().filter_map(|pending| self.replacement_of(pending, held));
        kept.find(|record| !record.header.is_miss_at(self.backend.now_ms()) && !self.is_covered(pending, record.header))
    }

    /// Whether reads return a value of this process in place of this record.
    fn is_overwritten(&self, key: Key<'_>, held: Header) -> bool {
        self.overwrite_of(&self.pending_for(key), held).is_some()
    }

    fn is_covered(&self, pending: &[PendingInvalidation], header: Header) -> bool {
        let uncertainty_us = self.backend.shared().clock.uncertainty_us();
        pending
            .iter()
            .any(|pending| pending.invalidation.tombstone(Some(header), uncertainty_us).is_some())
    }

    /// Reads stored values again after their quarantine, by when other clients have repeated their writes. Another
    /// quarantine may begin meanwhile.
    async fn wait_out_quarantines(&self, keys: &[Key<'_>], outcomes: &mut Outcomes, mut read_us: u64) {
        let until_us = self.backend.now_us() + WAIT_MAX_US;
        loop {
            let hidden = self.hide_suspect_hits(keys, outcomes, read_us);
            let stored = || {
                hidden
                    .iter()
                    .filter(|&&(index, header)| !is_recomputable(keys[index], header))
            };
            if stored().next().is_none() || !self.may_wait(until_us) {
                return;
            }

            let must_wait = |now_us| stored().any(|&(index, header)| self.is_quarantined(keys[index], header, now_us));
            self.wait_while(must_wait, until_us).await;

            // Results cause no wait, but are read again with the others.
            let keys: Vec<_> = hidden.iter().map(|&(index, _)| keys[index]).collect();
            let pending = self.pending_of(&keys);
            read_us = self.backend.now_us();
            let mut reread = self.backend.read_many(&keys, Fetch::Value, None).await;

            self.apply_pending(&keys, &pending, &mut reread);
            for ((index, _), outcome) in hidden.into_iter().zip(reread) {
                outcomes[index] = outcome;
            }
        }
    }

    /// Waits for the end of the quarantine of these keys' servers. Returns whether there was one since `read_us`.
    pub(super) async fn wait_for_replays(&self, keys: &[Key<'_>], read_us: u64) -> bool {
        let must_wait = |since_us| {
            keys.iter()
                .any(|&key| self.has_suspect_owner(key, None, since_us, false))
        };
        let was_quarantined = must_wait(read_us);
        self.wait_while(must_wait, self.backend.now_us() + WAIT_MAX_US).await;
        was_quarantined
    }

    /// Sleeps while `must_wait` holds for the current time, at most until `until_us`.
    async fn wait_while(&self, must_wait: impl Fn(u64) -> bool, until_us: u64) {
        while must_wait(self.backend.now_us()) && self.may_wait(until_us) {
            self.backend.transport().sleep(WAIT_STEP_MS).await;
        }
    }

    fn may_wait(&self, until_us: u64) -> bool {
        self.backend.now_us() < until_us && !self.backend.shared().is_closed()
    }

    /// Turns hits that may be stale into misses, without waiting. Returns the index and header of each quarantined one.
    pub(super) fn hide_suspect_hits(
        &self,
        keys: &[Key<'_>],
        outcomes: &mut Outcomes,
        read_us: u64,
    ) -> Vec<(usize, Header)> {
        self.apply_pending(keys, &self.pending_of(keys), outcomes);

        let mut hidden = Vec::new();
        for (index, (&key, outcome)) in keys.iter().zip(outcomes).enumerate() {
            if let Some(header) = header_of(outcome).filter(|&header| self.is_quarantined(key, header, read_us)) {
                *outcome = uncached(Lookup::Miss(Miss::ServerDown));
                hidden.push((index, header));
            }
        }
        hidden
    }

    /// Whether this is a result of an earlier epoch, or of one that may be about to end.
    fn is_before_epoch(&self, key: Key<'_>, header: Header) -> bool {
        let epoch = &self.backend.shared().epoch;
        let owners = || self.backend.owners_of(self.backend.partition_of(key));
        let is_undecided = || epoch.is_undecided() && epoch.is_undecided_for(&owners());

        // Check for an open decision before reading the epoch. Another thread first advances the epoch and then closes
        // the decision, so the other order could miss both. A result's timestamp is from before its computation.
        header.version.lifetime.is_result()
            && (is_undecided() || self.is_epoch_due() || header.version.timestamp.get() <= epoch.began_us())
    }

    /// Turns results of an earlier epoch into misses. It also removes them from the servers, whose scripts do not check
    /// the epoch. Otherwise an `add` would still find the value.
    pub(super) async fn remove_before_epoch(&self, keys: &[Key<'_>], outcomes: &mut Outcomes) {
        self.decide_epoch(keys).await;

        let mut removes = Vec::new();
        for (&key, outcome) in keys.iter().zip(outcomes) {
            if let Some(header) = header_of(outcome).filter(|&header| self.is_before_epoch(key, header)) {
                removes.push(stale_value_removal(key, header.version.timestamp));
                *outcome = uncached(Lookup::Miss(Miss::Removed));
            }
        }

        if !removes.is_empty() && !self.backend.shared().settings.read_only {
            self.backend.write_many(&removes, &WriteOptions::default()).await;
        }
    }

    /// Whether a record may be stale although the servers hold it.
    #[inline]
    pub(crate) fn is_recovering(&self) -> bool {
        self.is_recovering_since(self.backend.now_us())
    }

    /// Whether a record may be stale if its read began at `read_us`.
    #[inline]
    pub(super) fn is_recovering_since(&self, read_us: u64) -> bool {
        let shared = self.backend.shared();
        shared.journal.has_work() || shared.epoch.is_undecided() || shared.history.has_suspects(read_us)
    }

    /// Whether reads report this record as a miss until recovery has ended.
    #[cold]
    pub(super) fn is_hidden(&self, key: Key<'_>, header: Header, read_us: u64) -> bool {
        self.is_covered(&self.pending_for(key), header)
            || is_recomputable(key, header) && self.is_quarantined(key, header, read_us)
    }

    /// Whether a server holds a value of this key that reads report as a miss, and that this client cannot remove now.
    pub(super) async fn keeps_hidden_value(&self, key: Key<'_>) -> bool {
        if !self.holds_hidden_value(key).await {
            return false;
        }

        // Repeat the key's pending writes now, and check again. They can have become pending during this very call: the
        // failover of any shard makes the recent writes of all keys pending.
        let pending = self.backend.shared().journal.pending(Some(key.bytes()));
        self.repeat(pending).await;
        self.holds_hidden_value(key).await
    }

    /// Whether a server holds a value of this key that reads report as a miss.
    async fn holds_hidden_value(&self, key: Key<'_>) -> bool {
        // Get the pending writes before the inspection. A write that is made during it can replace the value and then
        // become pending. The inspected value would look hidden, although the server no longer has it.
        let earlier = self.pending_for(key);
        let replicas = self.backend.inspect(&[key]).await.concat();
        let now_us = self.backend.now_us();

        let was_in_doubt = |held| self.is_covered(&earlier, held) || self.is_quarantined(key, held, now_us);
        let mut values = replicas
            .iter()
            .filter_map(Replica::header)
            .filter(|held| !held.is_remove());
        values.any(|held| was_in_doubt(held) && self.is_hidden(key, held, now_us) && !self.is_overwritten(key, held))
    }

    fn is_quarantined(&self, key: Key<'_>, header: Header, read_us: u64) -> bool {
        let backend = &self.backend;
        let header = Header {
            written_ms: dependency::written_ms(key.bytes(), header),
            ..header
        };
        // All writes of the seconds after a clear get the same write time. Without a clock timestamp, their age is
        // unknown.
        let is_dated = header.clock_us().is_some()
            || backend
                .last_clear()
                .is_none_or(|cleared| header.written_ms > cleared.written_ms + 1);
        let is_result = header.version.lifetime.is_result() || header.has_tags;
        self.has_suspect_owner(key, is_dated.then_some(header), read_us, is_result)
    }

    fn has_suspect_owner(&self, key: Key<'_>, header: Option<Header>, read_us: u64, is_result: bool) -> bool {
        let backend = &self.backend;
        let history = &self.backend.shared().history;
        let partition = backend.partition_of(key);
        let is_suspect = |&server: &_| history.is_suspect_as(server, Some(partition), header, read_us, is_result);
        backend.owners_of(partition).iter().any(is_suspect)
    }
}
