//! Caches the gauges for frequent callers, such as the dashboard or a scraper, because computing them is slow. A caller
//! gets the last result if that is recent, or if another thread is computing.
//!
//! Invariant: they are computed at most once a second, and for at most 5 % of the time.

use std::time::{Duration, Instant};

use crate::system::lock::{Mutex, OnlyThread, RawLock, raw, reset_dataless};
use crate::telemetry::stats::Gauges;
use dcc_model::error::Error;

/// The shortest time between two computations.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The pause after a computation is at least this many times its duration.
const PAUSE_FACTOR: u32 = 19;

/// The last computed gauges.
#[derive(Default)]
pub struct GaugeCache {
    /// Held by the thread that computes.
    compute_lock: Mutex<()>,
    last: Mutex<Option<Computation>>,
}

#[derive(Clone, Copy)]
struct Computation {
    gauges: Gauges,
    finished: Instant,
    duration: Duration,
}

impl Computation {
    fn gauges_and_age(&self) -> (Gauges, Duration) {
        (self.gauges, self.finished.elapsed())
    }

    fn is_due(&self) -> bool {
        self.finished.elapsed() >= INTERVAL_MIN.max(self.duration.saturating_mul(PAUSE_FACTOR))
    }
}

impl GaugeCache {
    /// The gauges and their age. They are computed now if that is due. While another thread computes, the previous ones
    /// are returned, if there are any. `None` if the computation returns `None`.
    ///
    /// # Errors
    /// Those of the computation.
    pub fn get_or_compute(
        &self,
        compute: impl FnOnce() -> Result<Option<Gauges>, Error>,
    ) -> Result<Option<(Gauges, Duration)>, Error> {
        // Do not block on the lock: the computing thread may be interrupted to do something else.
        let guard = self.compute_lock.try_lock();
        let is_being_computed = guard.is_none();

        let last = *self.last.lock();
        if let Some(last) = last.filter(|last| is_being_computed || !last.is_due()) {
            return Ok(Some(last.gauges_and_age()));
        }

        let started = Instant::now();
        let Some(gauges) = compute()? else { return Ok(None) };
        *self.last.lock() = Some(Computation {
            gauges,
            finished: Instant::now(),
            duration: started.elapsed(),
        });
        Ok(Some((gauges, Duration::ZERO)))
    }

    /// The last computed gauges, their age, and whether new ones are due.
    pub fn last(&self) -> Option<(Gauges, Duration, bool)> {
        let last = *self.last.lock();
        last.map(|last| (last.gauges, last.finished.elapsed(), last.is_due()))
    }

    /// The lock that `fork` must hold. `compute_lock` is left out, because a computation takes too long to wait for.
    pub fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        visit(raw(&self.last));
    }

    /// Resets `compute_lock` in a forked child, which lacks the computing thread.
    pub fn in_child(&self, only_thread: &OnlyThread) {
        reset_dataless(&self.compute_lock, only_thread);
    }
}
