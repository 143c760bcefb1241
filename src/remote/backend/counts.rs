//! Counters of a client's retries and repairs, for `stats()` and the metrics. Lock-free.

use std::sync::atomic::{AtomicU64, Ordering};

use dcc_core::telemetry::servers::{FleetReport, JournalReport};

/// Counters since the client connected.
#[derive(Debug, Default)]
pub struct Counts {
    retries: AtomicU64,
    compared: AtomicU64,
    repaired: AtomicU64,
    /// The part of the running repair or check that is still to do, in thousandths.
    remaining_permille: AtomicU64,
}

impl Counts {
    /// Counts reads or writes that were sent again.
    pub(crate) fn retried(&self, calls: u64) {
        // Usually zero: skip the write to a shared cache line.
        if calls > 0 {
            self.retries.fetch_add(calls, Ordering::Relaxed);
        }
    }

    /// Counts keys whose replicas were compared, and the replicas that changed as a result.
    pub(crate) fn repaired(&self, keys: usize, replicas: usize) {
        self.compared.fetch_add(keys as u64, Ordering::Relaxed);
        self.repaired.fetch_add(replicas as u64, Ordering::Relaxed);
    }

    pub(crate) fn set_progress(&self, progress: f64) {
        self.remaining_permille
            .store(1000_u64.saturating_sub((progress * 1000.0) as u64), Ordering::Relaxed);
    }

    /// The progress of the running repair or check, from 0 to 1.
    pub fn progress(&self) -> f64 {
        (1000 - self.remaining_permille.load(Ordering::Relaxed)) as f64 / 1000.0
    }

    /// The current values.
    pub fn report(&self, journal: JournalReport) -> FleetReport {
        let [retries, compared, mended] =
            [&self.retries, &self.compared, &self.repaired].map(|count| count.load(Ordering::Relaxed));
        FleetReport {
            retries,
            compared,
            mended,
            progress: self.progress(),
            journal,
        }
    }
}
