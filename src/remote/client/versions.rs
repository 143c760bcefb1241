//! Writes with a caller's timestamp: the later of two ties wins, and one that loses leaves no value that the cache has
//! dated. [`dcc_core::store::versions`] has that rule.
//!
//! Invariant: a write that wins takes no further round trip.

use std::collections::BTreeMap;

use super::{Client, single};
use crate::backend::{Backend, Replica, WriteKind, WriteOptions};
use crate::protocol::record::is_in_clock_range;
use crate::recovery::invalidation::Invalidation;
use dcc_core::store::clears::{drop_for_rejected, may_be_late};
use dcc_core::store::{Outcome, TRIES_MAX, versions};
use dcc_model::config::Quorum;
use dcc_model::error::Error;
use dcc_model::write::{Condition, Write};

/// Replaces each put of a batch by the last with its key and timestamp. Otherwise the retry of an earlier one would win.
pub(super) fn keep_last_of_ties<'a>(puts: &mut [Write<'a>]) {
    let mut last = BTreeMap::new();
    for put in puts.iter_mut().rev() {
        if !put.by_clock && put.only == Condition::Always {
            *put = *last.entry((put.key.bytes(), put.version.timestamp)).or_insert(*put);
        }
    }
}

impl<B: Backend> Client<B> {
    /// A put with the version that is stored for it. That says who dated it, and wins over this client's failed puts
    /// with the same timestamp, whose retries would otherwise undo it.
    #[inline]
    pub fn with_stored_version<'a>(&self, mut put: Write<'a>) -> Write<'a> {
        if put.by_clock || put.value.is_none() || put.only != Condition::Always {
            return put;
        }
        if put.by_caller && is_in_clock_range(put.version.timestamp) {
            put.version.lifetime = put.version.lifetime.marked_as_by_caller();
        }

        let journal = &self.backend.shared().journal;
        if journal.has_work() {
            for pending in journal.pending_of(put.key.bytes()) {
                if let Invalidation::Put(earlier) = pending.invalidation
                    && put.version.ties_with(earlier)
                {
                    put.version = put.version.max(put.version.over(earlier).unwrap_or(put.version));
                }
            }
        }
        put
    }

    /// Applies a put or a remove with a caller's timestamp, whose value is packed.
    pub(crate) async fn write_version(&self, write: Write<'_>, quorum: Option<Quorum>) -> Result<Outcome, Error> {
        let write = self.with_stored_version(write);
        let mut results = vec![self.write_one(write, &WriteOptions::with_quorum(quorum)).await];
        self.invalidate_for(&[write], &mut results, quorum).await;
        single(results)
    }

    /// Invalidates the values to which callers' writes have lost, if the cache has dated them, and the older versions of
    /// the writes that a clear has rejected. If that fails, its error replaces the write's result.
    pub(super) async fn invalidate_for(
        &self,
        writes: &[Write<'_>],
        results: &mut [Result<Outcome, Error>],
        quorum: Option<Quorum>,
    ) {
        let has_lost = |&index: &usize| {
            let is_rejected = matches!(results[index], Ok(Outcome { newest: false, .. }));
            is_rejected && writes[index].by_caller && writes[index].only == Condition::Always
        };
        let lost = (0..results.len()).filter(has_lost);
        let mut lost: Vec<_> = lost.map(|index| (index, writes[index])).collect();

        for tries in 0..TRIES_MAX {
            if lost.is_empty() {
                return;
            }
            lost = Box::pin(self.try_invalidating(&lost, tries > 0, quorum, results)).await;
        }
    }

    /// One round of [`Client::invalidate_for`]. Returns the writes whose keys have got a value meanwhile: that of a fill
    /// which may have begun before them.
    async fn try_invalidating<'w>(
        &self,
        lost: &[(usize, Write<'w>)],
        only_values: bool,
        quorum: Option<Quorum>,
        results: &mut [Result<Outcome, Error>],
    ) -> Vec<(usize, Write<'w>)> {
        let backend = &self.backend;
        let keys: Vec<_> = lost.iter().map(|(_, write)| write.key).collect();
        let mut inspected = self.inspect_winners(&keys).await.into_iter();

        let cleared = backend.last_clear().map(|cleared| cleared.version.timestamp);

        let mut causes = Vec::new();
        let mut invalidations = Vec::new();
        let mut since_ms = Vec::new();
        for &(index, write) in lost {
            let replicas = inspected.next().unwrap_or_default();
            let newest = Replica::newest(&replicas);
            let known = newest.filter(|held| held.version.timestamp >= write.version.timestamp);
            if known.is_none() && (replicas.is_empty() || replicas.iter().any(Replica::is_unknown)) {
                self.invalidate_by_cache_later(write.key);
            }
            if let Some(drop) = drop_for_rejected(write.version.timestamp, newest.map(|held| held.version), cleared) {
                causes.push((index, write));
                invalidations.push(Write::new(write.key, drop, None));
                since_ms.push(self.written_ms());
                continue;
            }
            let Some(known) = known.filter(|known| !(only_values && known.is_remove())) else {
                continue;
            };

            match versions::after_loss(&write, known.version, || backend.next_timestamp(), &self.warned) {
                Ok(Some(invalidation)) => {
                    causes.push((index, write));
                    invalidations.push(invalidation);
                    // A tombstone keeps its end. Otherwise the puts that it rejects would keep it for ever.
                    let is_repeat = invalidation.version == known.version;
                    since_ms.push(if is_repeat { known.written_ms } else { self.written_ms() });
                }
                Ok(None) => {}
                Err(error) => results[index] = Err(error),
            }
        }
        if causes.is_empty() {
            return causes;
        }

        let options = WriteOptions {
            quorum,
            since_ms,
            ..WriteOptions::of(WriteKind::DatedRemove)
        };
        let outcomes = self.write_many(&invalidations, &options).await;
        let outcomes = outcomes.unwrap_or_else(|error| vec![Err(error); causes.len()]);

        let mut overtaken = Vec::new();
        for ((index, write), result) in causes.into_iter().zip(outcomes) {
            match result {
                Ok(outcome) if outcome.newest => {}
                Ok(_) => overtaken.push((index, write)),
                Err(error) => {
                    self.invalidate_by_cache_later(write.key);
                    results[index] = Err(error);
                }
            }
        }
        overtaken
    }

    /// Records a rejected write with a given timestamp, if the last clear was the cause.
    #[cold]
    pub(super) fn note_if_before_clear(&self, rejected: &Write<'_>) {
        let backend = &self.backend;
        let timestamp = rejected.version.timestamp;
        let cleared = backend.last_clear().map(|cleared| cleared.version.timestamp);

        if let Some(cleared) = cleared.filter(|&cleared| cleared >= timestamp && !backend.is_ahead(cleared))
            && (!rejected.by_caller || rejected.value.is_some() && may_be_late(timestamp, || backend.now_ms() * 1000))
        {
            backend.shared().clear_rejections.note(rejected.key, timestamp, cleared);
        }
    }
}
