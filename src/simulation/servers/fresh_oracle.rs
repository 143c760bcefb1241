//! The invariant of fresh requests. It holds for the changes since the last recovery. [`FreshLimits`] has its exceptions.
//!
//! | | |
//! |---|---|
//! | S6 | A read in a request sees every put, remove and clear that returned before the request began. |
//!
//! Requests have keys of their own, which the other oracles do not see, and whose invalidations arrive late.

use std::collections::BTreeMap;
use std::ops::Range;

use super::call::{Change, PendingChange, REQUEST_KEY_PREFIX, Span};
use crate::Violation;

/// Much longer than a round trip, so that a request that does not wait for its barrier reads an old value.
const PUSH_DELAY_US: u64 = 15_000;

/// The extra delay of the push that invalidates these keys.
pub(super) fn push_delay_us(keys: &[Vec<u8>]) -> u64 {
    let is_late = keys.iter().any(|key| key.starts_with(REQUEST_KEY_PREFIX.as_bytes()));
    if is_late { PUSH_DELAY_US } else { 0 }
}

/// Clients have the new slot map this long after a migration, and know of a change this long after it.
const NOTICE_US: u64 = 2_000_000;

/// When the migrations and evictions that concern a key last ended. `u64::MAX` during a migration.
#[derive(Clone, Copy, Default)]
pub(super) struct FreshLimits {
    /// A migration of the key's slot. A request waits only for the barrier of the owner that it knows.
    pub(super) slot_us: Option<u64>,
    /// The eviction of a clear record. It is missing until a client that knows it stores it again.
    pub(super) clear_evicted_us: Option<u64>,
}

impl FreshLimits {
    /// From when every write knows of a clear that ran during this time.
    pub(super) fn clear_known_us(self, clear_us: &Range<u64>) -> u64 {
        let unknown_us = self.clear_evicted_us.filter(|&at_us| at_us >= clear_us.start);
        unknown_us.map_or(clear_us.end, |at_us| at_us.saturating_add(NOTICE_US))
    }

    /// Whether a request that begins at this time may not see a change yet.
    fn may_delay(self, record: &ChangeRecord, began_us: u64) -> bool {
        let is_affected = record.started.change != Change::Clear && is_recent(self.slot_us, began_us);
        is_affected && is_recent(Some(record.applied_us), began_us) || self.may_lack(record, began_us)
    }

    /// Whether `record` is a clear whose record the key's shard lacks, so that a client may not know it at this time.
    fn may_lack(self, record: &ChangeRecord, now_us: u64) -> bool {
        let is_evicted =
            self.clear_evicted_us >= Some(record.started.began_us) && is_recent(self.clear_evicted_us, now_us);
        record.started.change == Change::Clear && is_evicted
    }
}

/// Whether a client may not have noticed an event by `now_us`.
fn is_recent(event_us: Option<u64>, now_us: u64) -> bool {
    event_us >= Some(now_us.saturating_sub(NOTICE_US))
}

struct ChangeRecord {
    started: PendingChange,
    /// When it returned with success. `u64::MAX` until then.
    applied_us: u64,
    /// When it returned or raised. `u64::MAX` until then.
    ended_us: u64,
}

/// The clears, and the changes of the keys that requests read, by their numbers.
#[derive(Default)]
pub(super) struct FreshOracle(BTreeMap<u64, ChangeRecord>);

impl FreshOracle {
    pub(super) fn begin_change(&mut self, started: &PendingChange) {
        let record = ChangeRecord {
            started: started.clone(),
            applied_us: u64::MAX,
            ended_us: u64::MAX,
        };
        self.0.insert(started.number, record);
    }

    pub(super) fn end_change(&mut self, number: u64, is_applied: bool, now_us: u64) {
        if let Some(record) = self.0.get_mut(&number) {
            record.ended_us = now_us;
            record.applied_us = if is_applied { now_us } else { u64::MAX };
        }
    }

    /// Checks a read that found this value, or missed. `request` lasts from the request's start to the read's end. The key
    /// is undisturbed from `from_us`.
    pub(super) fn check_read(
        &self,
        request: Span,
        key: &[u8],
        found: Option<&[u8]>,
        limits: FreshLimits,
        from_us: u64,
    ) -> Option<Violation> {
        let has_key = |record: &&ChangeRecord| record.started.key.as_deref().is_none_or(|changed| changed == key);
        let changes = || self.0.values().filter(has_key);
        let earlier =
            changes().filter(|record| record.started.began_us >= from_us && record.applied_us < request.began_us);
        let due = earlier.filter(|record| !limits.may_delay(record, request.began_us));
        let latest = &due.max_by_key(|record| record.started.began_us)?.started;

        // The read must show that change, or one that had not returned when that one began. A change that failed
        // before the last recovery has been retried.
        let is_shown = |change: &PendingChange| found == (change.change == Change::Put).then_some(&change.value[..]);
        let may_be_later = |record: &ChangeRecord| {
            let is_since_recovery = record.started.began_us + NOTICE_US >= from_us || record.ended_us >= from_us;
            record.applied_us >= latest.began_us && is_since_recovery
        };
        let is_fresh = changes().any(|record| may_be_later(record) && is_shown(&record.started));

        (!is_fresh).then(|| Violation {
            invariant: "S6",
            at_us: request.ended_us,
            what: format!(
                "the request {request:?} read {found:?} from {} after {latest:?}",
                key.escape_ascii()
            ),
        })
    }
}
