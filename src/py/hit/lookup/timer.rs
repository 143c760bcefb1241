//! Times a sample of the gets, for the latency in the statistics.

use std::time::Instant;

use pyo3::prelude::*;

use super::Reader;
use crate::runtime::uncounted;
use dcc_core::telemetry::counters::{Call, Counters};

impl<'c> Reader<'c, '_> {
    /// A timer, if this get is sampled.
    #[inline(always)]
    pub(super) fn timer(&self) -> Option<Timer<'c>> {
        let counters = self.engine.counters();
        if counters.is_timed(Call::Get) {
            Timer::start(self.py, counters)
        } else {
            None
        }
    }
}

/// Records the time of a get when it is dropped.
pub(super) struct Timer<'c> {
    counters: &'c Counters,
    started_at: Instant,
}

impl<'c> Timer<'c> {
    /// Starts to time a get. The library's own read passes its turn on.
    #[cold]
    fn start(py: Python<'_>, counters: &'c Counters) -> Option<Self> {
        if !uncounted::is_counted(py) {
            counters.defer_timing(Call::Get);
            return None;
        }
        Some(Self {
            counters,
            started_at: Instant::now(),
        })
    }
}

impl Drop for Timer<'_> {
    #[cold]
    fn drop(&mut self) {
        // A get that continues on the servers is timed there.
        if !self.counters.is_timing_due(Call::Get) {
            self.counters.record_latency(Call::Get, self.started_at.elapsed());
        }
    }
}
