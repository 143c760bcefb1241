//! The writes that a clear rejects for their caller's timestamp, and how the caller learns of it. Both engines use it.
//!
//! A program takes `as_of = cache.now()` and reads a row. Then the row changes, and the cache is cleared. The put with
//! `as_of` must be rejected, or it would store the old row. A reading of the cache's clock is marked as such, and is
//! rejected at any age. But a caller's own time can also be that of a row's last change, and such a row must load again
//! after a clear. Only the age tells the two apart: see [`may_be_late`].

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use dcc_model::escape::Quoted;
use dcc_model::hash;
use dcc_model::hybrid_clock::{LATE_MAX_US, is_past_clock_timestamp};
use dcc_model::key::Key;
use dcc_model::lifetime::Lifetime;
use dcc_model::version::{Timestamp, Version};

const LOG_TARGET: &str = "distributed_consistent_cache::store::clears";

/// `explain` knows so many of the latest rejections. They take 8 bytes each.
const REJECTIONS_MAX: usize = 1_000;

/// Whether a caller's timestamp may be the time at which its value was read. A clear since then rejects the put. It
/// rejects no remove with a caller's timestamp, because that stores no value.
#[inline]
pub fn may_be_late(timestamp: Timestamp, now_us: impl FnOnce() -> u64) -> bool {
    is_past_clock_timestamp(timestamp) && timestamp.get() >= now_us().saturating_sub(LATE_MAX_US)
}

/// The drop that stands in for a caller's lost put with the timestamp `tried`, if the clear at `cleared` may have
/// rejected that. The row's older versions can still pass the clear, so one of them would otherwise stay. `None` if the
/// key's newest version, `known`, already rejects them.
pub fn drop_for_rejected(tried: Timestamp, known: Option<Version>, cleared: Option<Timestamp>) -> Option<Version> {
    let is_rejected = cleared.is_some_and(|cleared| tried <= cleared && may_be_late(tried, || cleared.get()));
    let is_covered = known.is_some_and(|known| (known.timestamp, known.is_removal()) > (tried, false));

    let own = Version::put(tried, 0).with_expiry(Lifetime::NONE.marked_as_by_caller());
    (is_rejected && !is_covered).then(|| known.map_or(own, |known| known.max(own)).dropped())
}

/// The latest keys of this process whose writes a clear has rejected.
#[derive(Debug)]
pub struct ClearRejections {
    /// A ring buffer of [`fingerprint`]s.
    latest: Box<[AtomicU64]>,
    count: AtomicUsize,
}

impl Default for ClearRejections {
    fn default() -> Self {
        Self {
            latest: (0..REJECTIONS_MAX).map(|_| AtomicU64::new(0)).collect(),
            count: AtomicUsize::new(0),
        }
    }
}

impl ClearRejections {
    /// Records that the clear at `cleared` has rejected a write with a caller's timestamp. Logs the first one.
    #[cold]
    pub fn note(&self, key: Key<'_>, timestamp: Timestamp, cleared: Timestamp) {
        let index = self.count.fetch_add(1, Relaxed);
        self.latest[index % REJECTIONS_MAX].store(fingerprint(key, cleared), Relaxed);

        if index == 0 {
            let name = String::from_utf8_lossy(key.bytes());
            log::warn!(target: LOG_TARGET,
                "the write of {} was rejected, because its timestamp {timestamp} is from before the last clear, so its value may be \
                 outdated; it was not stored. A timestamp that is not from cache.now() is accepted once it is ten minutes old. \
                 This is logged once",
                Quoted(&name)
            );
        }
    }

    /// Whether the clear at `cleared` has lately rejected a write of this key.
    pub fn contains(&self, key: Key<'_>, cleared: Timestamp) -> bool {
        let wanted = fingerprint(key, cleared);
        self.latest.iter().any(|known| known.load(Relaxed) == wanted)
    }
}

/// It depends on the clear, so that the next clear ends all earlier records.
fn fingerprint(key: Key<'_>, cleared: Timestamp) -> u64 {
    hash::digest(key.bytes()) ^ cleared.get()
}
