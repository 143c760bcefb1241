//! Counters of a client's retries and repairs, for `stats()` and the metrics. Lock-free.

use std::sync::atomic::{AtomicU64, Ordering};

use dcc_core::telemetry::servers::{EpochCause, EpochCounts, FleetReport, JournalReport};

/// Counters since the client connected.
#[derive(Debug, Default)]
pub struct Counts {
    retries: AtomicU64,
    failed_reads: AtomicU64,
    compared: AtomicU64,
    repaired: AtomicU64,
    epochs: [AtomicU64; EpochCause::ALL.len()],
    /// The part of the running repair or check that is still to do, in thousandths.
    remaining_permille: AtomicU64,
}

impl Counts {
    /// Counts reads or writes that were sent again.
    #[inline]
    pub(crate) fn add_retries(&self, calls: u64) {
        // Usually zero: skip the write to a shared cache line.
        if calls > 0 {
            self.retries.fetch_add(calls, Ordering::Relaxed);
        }
    }

    /// Counts a read that has reported a miss because no trusted server answered.
    pub(crate) fn add_failed_read(&self) {
        self.failed_reads.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of those reads. If it has not changed during a read, its misses are true ones.
    #[inline]
    pub(crate) fn failed_reads(&self) -> u64 {
        self.failed_reads.load(Ordering::Relaxed)
    }

    /// Counts keys whose replicas were compared, and the replicas that changed as a result.
    pub(crate) fn add_repairs(&self, keys: usize, replicas: usize) {
        self.compared.fetch_add(keys as u64, Ordering::Relaxed);
        self.repaired.fetch_add(replicas as u64, Ordering::Relaxed);
    }

    pub(crate) fn add_epoch(&self, cause: EpochCause) {
        self.epochs[cause as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn set_progress(&self, progress: f64) {
        let remaining = 1000_u64.saturating_sub((progress * 1000.0) as u64);
        self.remaining_permille.store(remaining, Ordering::Relaxed);
    }

    /// The progress of the running repair or check, from 0 to 1.
    pub fn progress(&self) -> f64 {
        (1000 - self.remaining_permille.load(Ordering::Relaxed)) as f64 / 1000.0
    }

    /// The current values.
    pub fn report(&self, journal: JournalReport) -> FleetReport {
        FleetReport {
            retries: self.retries.load(Ordering::Relaxed),
            compared: self.compared.load(Ordering::Relaxed),
            mended: self.repaired.load(Ordering::Relaxed),
            progress: self.progress(),
            servers_may_fail: None,
            zones_may_fail: None,
            journal,
            epochs: EpochCounts(self.epochs.each_ref().map(|count| count.load(Ordering::Relaxed))),
        }
    }
}
