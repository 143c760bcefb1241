//! The invalidation journal: this client's recent writes and removes, with the values of small puts.
//!
//! ```text
//!   acknowledged  ->  recent   --- the server may have lost writes --->  pending  ->  repeated  ->  recent
//!   failed        ---------------------------------------------------->  pending
//!   on a stand-in ---------------------------------------------------->  pending, but no exit waits for it
//! ```
//!
//! `client/recovery.rs` repeats the pending ones. That only replaces or removes older records, so it is safe, except
//! after a clear. Suppose that a worker puts version 5, the cache is cleared, and version 1 is loaded. A replay of the
//! put would remove version 1. So each entry has a write time, and is not repeated after a later clear.
//!
//! Invariant: the journal takes at most [`JOURNAL_BYTES_MAX`]. If an entry that is still needed has to go, an epoch
//! begins.

mod outcomes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::delivery::Delivery;
use super::failed_puts::FailedPuts;
use super::invalidation::Invalidation;
use crate::protocol::record::{Header, Record};
use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_core::telemetry::servers::{EpochCause, JournalReport};
use dcc_model::key::Key;
use dcc_model::version::Timestamp;

/// The journal's memory limit: about 60,000 keys of 20 bytes.
pub const JOURNAL_BYTES_MAX: usize = 8 << 20;

/// The largest value that the journal keeps: enough for a session. For a larger one, a retry removes the older value.
pub(crate) const KEPT_BYTES_MAX: usize = 16 << 10;

/// The record of a put, if the journal keeps it.
pub type KeptRecord = Option<Arc<Record<'static>>>;

/// The write time of an invalidation that is repeated even after a clear.
pub(crate) const UNDATED: u64 = u64::MAX;

/// What an entry takes besides its key, including the spare capacity of the queue or the tree.
const ENTRY_BYTES: usize = 120;

/// The results of increments are collected up to about this size before `apply_sums` runs, because that takes a pass
/// over the whole journal.
const SUMS_BYTES_MAX: usize = JOURNAL_BYTES_MAX / 8;

/// Why an invalidation is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepeatReason {
    /// Its call failed, and it is retried.
    Failed,
    /// It was acknowledged, and a server may have lost it.
    Lost,
    /// It was acknowledged, and a server has lost all its keys. A key that is absent needs no tombstone.
    Emptied,
    /// A stand-in has acknowledged it, and may fail before the replicas are back.
    OnStandIn,
}

/// An invalidation that the servers may lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingInvalidation {
    /// What it invalidates.
    pub invalidation: Invalidation,
    /// Why it is repeated.
    pub reason: RepeatReason,
    /// The record to write again, with the increments that this client has made since.
    pub kept: KeptRecord,
    /// The latest write time that its call can have. [`UNDATED`] if it is repeated even after a clear.
    pub written_ms: u64,
}

impl PendingInvalidation {
    /// The invalidation of a call that has failed.
    pub(crate) const fn retry(invalidation: Invalidation, kept: KeptRecord) -> Self {
        Self {
            invalidation,
            reason: RepeatReason::Failed,
            kept,
            written_ms: UNDATED,
        }
    }

    /// Whether repeating it makes `other` unnecessary. A higher timestamp is not enough. Suppose that a worker puts
    /// version 5, the cache is cleared, and the worker puts version 1. The clear cancels the first put, so the second
    /// must still be repeated.
    fn includes(&self, other: &Self) -> bool {
        self.invalidation.is_same_kind(other.invalidation)
            && self.invalidation >= other.invalidation
            && self.written_ms >= other.written_ms
    }

    /// The record to write over `held`. `None` if the put is from before the clear `cleared`, or is not newer than
    /// `held`. A tombstone is never overwritten, because the key may have been removed after the put.
    pub(crate) fn overwrite_of(&self, held: Header, cleared: Option<Header>) -> Option<&Record<'static>> {
        let kept = self
            .kept
            .as_deref()
            .filter(|kept| !kept.header.is_cleared_by(cleared))?;
        (!held.is_remove() && kept.header.version > held.version).then_some(kept)
    }
}

/// The memory of an entry.
fn entry_bytes(key: &[u8], kept: &KeptRecord) -> usize {
    let record_bytes = kept
        .as_ref()
        .map_or(0, |kept| size_of::<Record<'_>>() + kept.value.len());
    key.len() + ENTRY_BYTES + record_bytes
}

/// A put or a remove that a server has acknowledged.
pub struct AcknowledgedWrite {
    key: Box<[u8]>,
    invalidation: Invalidation,
    kept: KeptRecord,
    /// See [`PendingInvalidation::written_ms`].
    written_ms: u64,
    /// When it was acknowledged, by this process's clock.
    at_us: u64,
    delivery: Delivery,
    /// It was retried or replayed, so its call can be much older.
    is_repeat: bool,
}

impl AcknowledgedWrite {
    /// The entry of a write that was acknowledged at `at_us`. It has no write time until it is [dated](Self::dated).
    pub fn new(key: &[u8], invalidation: Invalidation, kept: KeptRecord, at_us: u64) -> Self {
        Self {
            key: key.into(),
            invalidation,
            kept,
            written_ms: UNDATED,
            at_us,
            delivery: Delivery::Invalidated,
            is_repeat: false,
        }
    }

    /// This entry with its write time.
    pub(crate) fn dated(self, written_ms: u64) -> Self {
        Self { written_ms, ..self }
    }

    fn replay(&self, reason: RepeatReason) -> PendingInvalidation {
        PendingInvalidation {
            invalidation: self.invalidation,
            reason,
            kept: self.kept.clone(),
            written_ms: self.written_ms,
        }
    }
}

/// A pending invalidation whose retry or replay has succeeded.
pub(crate) struct Repeated<'a> {
    pub(crate) key: Key<'a>,
    pub(crate) pending: &'a PendingInvalidation,
    /// The timestamp of the tombstone that was written for it, if any.
    pub(crate) tombstone: Option<Timestamp>,
    pub(crate) delivery: Delivery,
}

/// The result of this client's last increment of a counter.
struct Sum {
    kept: KeptRecord,
    at_us: u64,
}

#[derive(Default)]
struct Entries {
    /// Oldest first.
    recent: VecDeque<AcknowledgedWrite>,
    /// By key. An invalidation is left out if another of its key makes it unnecessary.
    pending: BTreeMap<Box<[u8]>, Vec<PendingInvalidation>>,
    /// Increments get no entries of their own, which would soon push out the removes.
    sums: BTreeMap<Box<[u8]>, Sum>,
    failed_puts: FailedPuts,
    bytes: usize,
    /// The part of `bytes` that the pending ones take.
    pending_bytes: usize,
    /// The latest acknowledgement time among the entries that were dropped for room.
    dropped_until_us: u64,
    /// A write was acknowledged that replicas may still lack. An exiting process waits for them (`client/exit.rs`).
    is_unconfirmed: bool,
    /// The start time of the latest failed clear, until a clear succeeds.
    clear_since_us: Option<u64>,
    /// Why a new epoch is needed, if one is.
    epoch_cause: Option<EpochCause>,
    /// Delivery at exit has given up on everything that is pending.
    is_given_up: bool,
    counts: JournalReport,
}

impl Entries {
    fn push_recent(&mut self, new: AcknowledgedWrite) {
        self.bytes += entry_bytes(&new.key, &new.kept);
        self.evict_to_limit();
        self.recent.push_back(new);
        self.is_unconfirmed = true;
    }

    /// Replaces the value of each put with the result of this client's later increments. After a put of 0 and three
    /// increments, a replay then writes 3, and does not reset the counter.
    fn apply_sums(&mut self) {
        let sums = std::mem::take(&mut self.sums);
        for (key, sum) in &sums {
            self.bytes -= entry_bytes(key, &sum.kept);
        }

        for write in &mut self.recent {
            if let Some(put) = &write.kept
                && let Some(sum) = sums.get(&write.key)
                && sum.at_us >= write.at_us
                && sum
                    .kept
                    .as_ref()
                    .is_some_and(|sum| sum.header.version > put.header.version)
            {
                self.bytes -= entry_bytes(&write.key, &write.kept);
                write.kept.clone_from(&sum.kept);
                self.bytes += entry_bytes(&write.key, &write.kept);
            }
        }
    }

    fn push_pending(&mut self, key: &[u8], new: PendingInvalidation) {
        self.remove_pending(key, |known| {
            let is_weaker = matches!(known.reason, RepeatReason::Emptied | RepeatReason::OnStandIn);
            new.includes(known) && (is_weaker || !known.includes(&new))
        });
        self.is_given_up = false;

        let invalidations = self.pending.entry(key.into()).or_default();
        if !invalidations.iter().any(|known| known.includes(&new)) {
            let bytes = entry_bytes(key, &new.kept);
            self.bytes += bytes;
            self.pending_bytes += bytes;
            invalidations.reserve_exact(1);
            invalidations.push(new);
        }
    }

    /// Deletes the pending invalidations of a key that `is_done` selects. Returns whether there were any.
    fn remove_pending(&mut self, key: &[u8], is_done: impl Fn(&PendingInvalidation) -> bool) -> bool {
        let Some(invalidations) = self.pending.get_mut(key) else {
            return false;
        };

        let freed: usize = invalidations
            .extract_if(.., |pending| is_done(pending))
            .map(|pending| entry_bytes(key, &pending.kept))
            .sum();
        if invalidations.is_empty() {
            self.pending.remove(key);
        }

        self.bytes -= freed;
        self.pending_bytes -= freed;
        freed > 0
    }

    fn has_undelivered(&self) -> bool {
        let mut pending = self.pending.values().flatten();
        self.clear_since_us.is_some()
            || self.epoch_cause.is_some()
            || pending.any(|pending| pending.reason != RepeatReason::OnStandIn)
    }

    fn evict_to_limit(&mut self) {
        while self.bytes > JOURNAL_BYTES_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            self.bytes -= entry_bytes(&oldest.key, &oldest.kept);
            self.dropped_until_us = self.dropped_until_us.max(oldest.at_us);
            self.counts.overflows += 1;
        }
    }

    /// Frees at least half of a journal that is full of pending entries. Puts go first: a lost remove can undo a
    /// logout.
    fn shed_pending(&mut self) {
        let is_put = |pending: &PendingInvalidation| {
            matches!(
                pending.invalidation,
                Invalidation::Put(..)
                    | Invalidation::PutCurrent { .. }
                    | Invalidation::RemoveResult
                    | Invalidation::RemoveByCache { .. }
            )
        };

        let keys: Vec<_> = self.pending.keys().cloned().collect();
        for key in &keys {
            let is_dropped = self.remove_pending(key, is_put);
            self.counts.overflows += u64::from(is_dropped);
        }
        for key in &keys {
            if self.bytes > JOURNAL_BYTES_MAX / 2 && self.remove_pending(key, |_| true) {
                self.counts.overflows += 1;
            }
        }
    }
}

/// One client's journal. Times are by this process's clock.
#[derive(Default)]
pub struct Journal {
    entries: Mutex<Entries>,
    /// An invalidation, a clear or an epoch is pending. Lets calls skip the lock.
    has_work: AtomicBool,
    /// Grows whenever a server may have lost writes.
    losses: AtomicU64,
}

impl Journal {
    fn change<R>(&self, change: impl FnOnce(&mut Entries) -> R) -> R {
        let mut entries = self.entries.lock();
        let result = change(&mut entries);

        let has_work = !entries.pending.is_empty() || entries.clear_since_us.is_some() || entries.epoch_cause.is_some();
        self.has_work.store(has_work, Ordering::Release);
        result
    }

    /// Whether an invalidation, a clear or an epoch is pending.
    #[inline]
    pub fn has_work(&self) -> bool {
        self.has_work.load(Ordering::Acquire)
    }

    /// Whether there is work that no server would do if this process ended.
    pub(crate) fn has_undelivered(&self) -> bool {
        self.has_work() && self.entries.lock().has_undelivered()
    }

    /// [`Journal::has_undelivered`], but false after [`Journal::give_up`] until new work is added. An ending process
    /// tries to deliver several times, and should wait only once for the same work.
    pub(crate) fn has_new_work(&self) -> bool {
        self.has_undelivered() && !self.entries.lock().is_given_up
    }

    /// Records that the pending work could not be delivered in time. It stays pending.
    pub fn give_up(&self) {
        self.entries.lock().is_given_up = true;
        self.take_unconfirmed();
    }

    /// How often a server may have lost writes. Read this before a write is sent, and pass it to
    /// [`Journal::note_acknowledged`].
    #[inline]
    pub fn losses(&self) -> u64 {
        self.losses.load(Ordering::Acquire)
    }

    /// Records an acknowledged write. If `losses` is outdated, a restart or a failover was noticed while the write was
    /// in flight. The old server may have acknowledged it, so it is replayed.
    pub fn note_acknowledged(&self, write: AcknowledgedWrite, losses: u64) {
        self.change(|entries| {
            entries.remove_pending(&write.key, |pending| write.invalidation.replaces(pending.invalidation));

            if losses == self.losses() {
                entries.push_recent(write);
            } else {
                entries.push_pending(&write.key, write.replay(RepeatReason::Lost));
                entries.evict_to_limit();
            }
        });
    }

    /// Like [`Self::note_acknowledged`], but marks an unconditional put as stored. If other keys of its bulk call fail,
    /// this one is then not sent again.
    pub(crate) fn note_stored(&self, mut put: AcknowledgedWrite, losses: u64) {
        put.delivery = Delivery::Stored;
        self.note_acknowledged(put, losses);
    }

    /// Records a write that a stand-in has acknowledged. It stays pending, in case the stand-in fails. But half of the
    /// journal is reserved for failed writes. Once pending entries fill the other half, the write relies on the
    /// stand-in's hinted handoff alone.
    pub(crate) fn note_on_stand_in(&self, write: AcknowledgedWrite) {
        self.change(|entries| {
            entries.remove_pending(&write.key, |pending| write.invalidation.replaces(pending.invalidation));

            if entries.pending_bytes < JOURNAL_BYTES_MAX / 2 {
                entries.push_pending(&write.key, write.replay(RepeatReason::OnStandIn));
                entries.evict_to_limit();
            } else {
                entries.push_recent(write);
            }
        });
    }

    /// Records the result of an acknowledged increment.
    pub(crate) fn note_sum(&self, key: &[u8], sum: Record<'static>, at_us: u64) {
        let kept = Some(Arc::new(sum));
        let version_of = |kept: &KeptRecord| kept.as_ref().map(|sum| sum.header.version);
        let entries = &mut *self.entries.lock();

        let bytes = entry_bytes(key, &kept);
        match entries.sums.get_mut(key) {
            // Another thread's later increment has overtaken this one.
            Some(known) if version_of(&known.kept) > version_of(&kept) => return,
            Some(known) => {
                entries.bytes -= entry_bytes(key, &known.kept);
                *known = Sum { kept, at_us };
            }
            None => _ = entries.sums.insert(key.into(), Sum { kept, at_us }),
        }
        entries.bytes += bytes;

        if entries.sums.len() * bytes > SUMS_BYTES_MAX {
            entries.apply_sums();
        }
        entries.evict_to_limit();
    }

    /// When the newest entry was acknowledged.
    pub(crate) fn last_acknowledged_us(&self) -> Option<u64> {
        self.entries.lock().recent.back().map(|newest| newest.at_us)
    }

    /// Records an invalidation that no server has acknowledged. Returns true if that overflowed the journal for the
    /// first time.
    pub fn note_failed(&self, key: &[u8], invalidation: Invalidation, kept: KeptRecord) -> bool {
        self.note_pending(key, PendingInvalidation::retry(invalidation, kept))
    }

    /// Like [`Self::note_failed`], but the caller can set `written_ms`, so that a later clear cancels the retry.
    pub(crate) fn note_pending(&self, key: &[u8], failed: PendingInvalidation) -> bool {
        self.change(|entries| {
            entries.push_pending(key, failed);
            entries.evict_to_limit();
            if entries.bytes <= JOURNAL_BYTES_MAX {
                return false;
            }

            entries.shed_pending();
            entries.epoch_cause.replace(EpochCause::JournalOverflow).is_none()
        })
    }

    /// Makes every entry pending that was acknowledged from `since_us` on.
    pub fn replay(&self, since_us: u64, reason: RepeatReason) {
        self.change(|entries| {
            self.losses.fetch_add(1, Ordering::AcqRel);
            entries.apply_sums();

            // A replay from an earlier loss may still be pending as `Emptied`, which writes no tombstone for an absent
            // key. That is safe only if this loss has emptied a server too, so it takes the new reason.
            for pending in entries.pending.values_mut().flatten() {
                if pending.reason == RepeatReason::Emptied {
                    pending.reason = reason;
                }
            }

            while entries.recent.back().is_some_and(|newest| newest.at_us >= since_us)
                && let Some(write) = entries.recent.pop_back()
            {
                entries.bytes -= entry_bytes(&write.key, &write.kept);
                entries.push_pending(&write.key, write.replay(reason));
            }
            entries.evict_to_limit();
        });
    }

    /// Whether a write was acknowledged since the last call.
    pub(crate) fn take_unconfirmed(&self) -> bool {
        std::mem::take(&mut self.entries.lock().is_unconfirmed)
    }

    /// Whether an entry that was acknowledged after `since_us` has been dropped for room.
    pub(crate) fn has_dropped_since(&self, since_us: u64) -> bool {
        self.entries.lock().dropped_until_us > since_us
    }

    /// The pending invalidations of one key.
    pub(crate) fn pending_of(&self, key: &[u8]) -> Vec<PendingInvalidation> {
        self.entries.lock().pending.get(key).cloned().unwrap_or_default()
    }

    /// The pending invalidations of one key, or of all keys, newest first: those are the likeliest to be lost.
    pub fn pending(&self, key: Option<&[u8]>) -> Vec<(Box<[u8]>, PendingInvalidation)> {
        let entries = self.entries.lock();
        let keys: Vec<_> = match key {
            Some(key) => entries.pending.get_key_value(key).into_iter().collect(),
            None => entries.pending.iter().collect(),
        };
        let mut selected: Vec<_> = keys
            .into_iter()
            .flat_map(|(key, invalidations)| invalidations.iter().map(|pending| (key.clone(), pending.clone())))
            .collect();
        drop(entries);

        selected.sort_by_key(|(_, pending)| Reverse((pending.written_ms, pending.invalidation.timestamp())));
        selected
    }

    /// Records that the servers have a pending invalidation now. An undated one gets the write time `written_ms`.
    pub(crate) fn note_repeated(&self, repeated: &Repeated<'_>, written_ms: u64, losses: u64, at_us: u64) {
        let Repeated { pending, tombstone, .. } = *repeated;
        let key = repeated.key.bytes();
        self.change(|entries| {
            if losses != self.losses() || !entries.remove_pending(key, |known| known == pending) {
                // Another thread has finished it, or a new loss keeps it pending. If this retry has deleted a value,
                // record that anyway: other retries find the key empty, so the caller would be told that it was absent.
                if repeated.delivery != Delivery::Deleted {
                    return;
                }
            } else if pending.reason == RepeatReason::Failed {
                entries.counts.retries += 1;
            } else {
                entries.counts.replays += 1;
            }

            // The next failover may lose it again.
            let invalidation = tombstone.map_or(pending.invalidation, Invalidation::Remove);
            let kept = pending.kept.clone().filter(|_| tombstone.is_none());
            entries.push_recent(AcknowledgedWrite {
                delivery: repeated.delivery,
                is_repeat: true,
                written_ms: pending.written_ms.min(written_ms),
                ..AcknowledgedWrite::new(key, invalidation, kept, at_us)
            });
        });
    }

    /// Drops the value of a pending put that the servers have rejected. Its next retry removes the older value instead.
    pub(crate) fn drop_value(&self, key: &[u8], pending: &PendingInvalidation) {
        self.change(|entries| {
            if entries.remove_pending(key, |known| known == pending) {
                entries.push_pending(key, PendingInvalidation { kept: None, ..*pending });
            }
        });
    }

    /// Records that the servers may have lost an invalidation that no journal has.
    pub(crate) fn request_epoch(&self, cause: EpochCause) {
        self.change(|entries| entries.epoch_cause = Some(cause));
    }

    /// The cause of the new epoch that is pending, if one is.
    pub(crate) fn epoch_cause(&self) -> Option<EpochCause> {
        self.has_work().then(|| self.entries.lock().epoch_cause)?
    }

    /// Records a new epoch, which covers the dropped entries. Call it after the epoch has advanced.
    pub(crate) fn note_new_epoch(&self) {
        self.change(|entries| entries.epoch_cause = None);
    }

    /// Makes a clear of the whole cache pending.
    pub(crate) fn request_clear(&self, began_us: u64) {
        self.change(|entries| {
            entries.clear_since_us = entries.clear_since_us.max(Some(began_us));
            entries.is_given_up = false;
        });
    }

    /// Whether a clear is pending.
    pub fn needs_clear(&self) -> bool {
        self.pending_clear_us().is_some()
    }

    /// When the pending clear began, if there is one.
    pub(crate) fn pending_clear_us(&self) -> Option<u64> {
        self.has_work().then(|| self.entries.lock().clear_since_us)?
    }

    /// Records a clear that began at `began_us`.
    pub fn note_cleared(&self, began_us: u64) {
        self.change(|entries| {
            let fulfilled = entries.clear_since_us.take_if(|since_us| *since_us <= began_us);
            entries.counts.clears += u64::from(fulfilled.is_some());

            if entries.dropped_until_us < began_us {
                entries.dropped_until_us = 0;
            }
        });
    }

    /// Its size and counters.
    pub fn report(&self) -> JournalReport {
        let entries = self.entries.lock();
        let pending = entries.pending.len() as u64;
        JournalReport {
            entries: entries.recent.len() as u64 + pending,
            bytes: entries.bytes as u64,
            pending,
            ..entries.counts
        }
    }

    /// The lock that `fork` must hold.
    pub fn lock(&self) -> &RawLock {
        raw(&self.entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcc_model::value::Form;
    use dcc_model::version::Version;

    const CLOCK: u64 = 1_800_000_000_000_000;

    fn at(timestamp: u64) -> Timestamp {
        Timestamp::new(timestamp).expect("in range")
    }

    #[test]
    fn failed_remove_stays_pending_when_an_earlier_fill_is_acknowledged() {
        let journal = Journal::default();
        journal.note_failed(
            b"key",
            Invalidation::RemoveCurrent {
                timestamp: at(CLOCK),
                written_ms: 100,
                may_have_arrived: false,
            },
            None,
        );

        journal.note_acknowledged(
            AcknowledgedWrite::new(b"key", Invalidation::Put(Version::put(at(CLOCK - 1), 1)), None, 2),
            0,
        );
        assert!(journal.has_work());
        journal.note_acknowledged(
            AcknowledgedWrite::new(b"key", Invalidation::Put(Version::put(at(CLOCK + 1), 1)), None, 3),
            0,
        );
        assert!(!journal.has_work());
    }

    #[test]
    fn journal_stays_within_its_limit_and_knows_what_it_dropped() {
        let journal = Journal::default();
        for number in 1..=100_000_u64 {
            journal.note_acknowledged(
                AcknowledgedWrite::new(
                    &number.to_be_bytes(),
                    Invalidation::Put(Version::put(at(number), 1)),
                    None,
                    number,
                ),
                0,
            );
        }

        let report = journal.report();
        assert!(report.bytes <= JOURNAL_BYTES_MAX as u64 && report.entries + report.overflows == 100_000);
        assert!(journal.has_dropped_since(report.overflows - 1) && !journal.has_dropped_since(report.overflows));

        journal.replay(99_991, RepeatReason::Lost);
        assert_eq!((journal.report().pending, journal.report().bytes), (10, report.bytes));
    }

    #[test]
    fn journal_that_overflows_with_failed_puts_requests_an_epoch_and_keeps_its_removes() {
        let journal = Journal::default();
        journal.note_failed(b"session", Invalidation::Remove(at(1)), None);
        let overflows = (0..200_000_u64)
            .filter(|n| journal.note_failed(&n.to_be_bytes(), Invalidation::Put(Version::put(at(1), 1)), None));
        assert_eq!(overflows.count(), 1);
        assert!(journal.epoch_cause().is_some() && !journal.needs_clear());
        assert!(journal.pending_of(b"session").len() == 1 && journal.report().bytes <= JOURNAL_BYTES_MAX as u64);
    }

    #[test]
    fn replayed_put_keeps_its_later_increment_after_many_other_counters_were_incremented() {
        let record = |timestamp| Record::without_value(Header::new(Version::put(at(timestamp), 1), 0, Form::Raw));
        let journal = Journal::default();
        journal.note_acknowledged(
            AcknowledgedWrite::new(
                b"key",
                Invalidation::Put(Version::put(at(1), 1)),
                Some(Arc::new(record(1))),
                1,
            ),
            0,
        );
        journal.note_sum(b"key", record(2), 2);
        for number in 0..60_000_u64 {
            journal.note_sum(&number.to_be_bytes(), record(3), 3);
        }

        journal.replay(0, RepeatReason::Lost);
        let kept = &journal.pending_of(b"key")[0].kept;
        assert_eq!(kept.as_deref(), Some(&record(2)));
        assert_eq!(journal.report().bytes, entry_bytes(b"key", kept) as u64);
    }

    #[test]
    fn write_that_overlaps_a_failover_is_replayed() {
        let journal = Journal::default();
        let losses = journal.losses();
        journal.replay(0, RepeatReason::Lost);
        journal.note_acknowledged(
            AcknowledgedWrite::new(b"key", Invalidation::Remove(at(1)), None, 1),
            losses,
        );
        assert_eq!(journal.report().pending, 1);
    }
}
