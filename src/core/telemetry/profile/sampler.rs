//! Chooses which of a stream of cheap calls are recorded: all of the first thousand, then fewer and fewer. Each sample
//! has the weight of the calls since the last one, so the weights add up to the number of calls.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use dcc_model::hash::point;

/// This many calls after a restart are all recorded, so that the counts of a quiet process are exact.
const EXACT_CALLS: u64 = 1000;

/// The largest mean gap between samples. A sample costs about as much as two near hits.
const GAP_MAX: u64 = 512;

/// Used under the profile's lock, except for [`Sampler::is_due`].
pub(super) struct Sampler {
    /// The count of calls at which the next sample is taken.
    next: AtomicU64,
    last: AtomicU64,
    taken: AtomicU64,
}

impl Sampler {
    pub(super) const fn new(is_enabled: bool) -> Self {
        let next = AtomicU64::new(if is_enabled { 0 } else { u64::MAX });
        Self {
            next,
            last: AtomicU64::new(0),
            taken: AtomicU64::new(0),
        }
    }

    #[inline]
    pub(super) fn is_due(&self, calls: u64) -> bool {
        calls >= self.next.load(Relaxed)
    }

    /// Takes a sample, and returns its weight.
    pub(super) fn take(&self, calls: u64) -> u64 {
        let taken = self.taken.fetch_add(1, Relaxed);
        let mean_gap = (taken.saturating_sub(EXACT_CALLS) / 4).clamp(1, GAP_MAX);

        // A fixed gap would always pick the same key of a loop.
        let gap = 1 + point(&[calls]) % (2 * mean_gap - 1);
        self.next.store(calls + gap, Relaxed);

        calls.saturating_sub(self.last.fetch_max(calls, Relaxed))
    }

    /// Records every call again. Returns the number of calls since the last sample.
    pub(super) fn restart(&self, calls: u64) -> u64 {
        if self.next.load(Relaxed) == u64::MAX {
            return 0;
        }

        self.next.store(0, Relaxed);
        self.taken.store(0, Relaxed);
        calls.saturating_sub(self.last.swap(calls, Relaxed))
    }
}
