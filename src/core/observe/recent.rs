//! Caches the gauges for frequent callers, such as the dashboard or a scraper, because computing them is slow. A caller gets the
//! last result if that is recent, or if another thread is computing.
//!
//! Invariant: they are computed at most once a second, and for at most 5 % of the time.

use std::time::{Duration, Instant};

use crate::model::error::Error;
use crate::system::lock::{Mutex, OnlyThread, RawLock, raw, renew_turn};
use crate::telemetry::stats::Gauges;

/// The shortest time between two computations.
const EVERY: Duration = Duration::from_secs(1);

/// The pause after a computation is at least this many times its duration.
const REST: u32 = 19;

/// The last computed gauges.
#[derive(Default)]
pub struct Recent {
    /// Held by the thread that computes.
    turn: Mutex<()>,
    last: Mutex<Option<Counted>>,
}

#[derive(Clone, Copy)]
struct Counted {
    gauges: Gauges,
    ended: Instant,
    took: Duration,
}

impl Counted {
    fn is_due(&self) -> bool {
        self.ended.elapsed() >= EVERY.max(self.took.saturating_mul(REST))
    }
}

impl Recent {
    /// The gauges and their age. They are computed now if that is due. While another thread computes, the previous ones are
    /// returned, if there are any. `None` if the computation returns `None`.
    ///
    /// # Errors
    /// Those of the computation.
    pub fn or_count(
        &self,
        count: impl FnOnce() -> Result<Option<Gauges>, Error>,
    ) -> Result<Option<(Gauges, Duration)>, Error> {
        let last = || *self.last.lock();
        let (turn, before) = (self.turn.try_lock(), last());
        let _turn = match (turn, before) {
            (_, Some(counted)) if !counted.is_due() => return Ok(Some((counted.gauges, counted.ended.elapsed()))),
            (None, Some(counted)) => return Ok(Some((counted.gauges, counted.ended.elapsed()))),
            // Do not block on the turn: the computing thread may be interrupted to do something else.
            (turn, _) => turn,
        };
        if let Some(counted) = last().filter(|counted| !counted.is_due()) {
            return Ok(Some((counted.gauges, counted.ended.elapsed())));
        }
        let began = Instant::now();
        let Some(gauges) = count()? else { return Ok(None) };
        *self.last.lock() = Some(Counted {
            gauges,
            ended: Instant::now(),
            took: began.elapsed(),
        });
        Ok(Some((gauges, Duration::ZERO)))
    }

    /// The last computed gauges, their age, and whether new ones are due.
    pub fn last(&self) -> Option<(Gauges, Duration, bool)> {
        let counted = *self.last.lock();
        counted.map(|counted| (counted.gauges, counted.ended.elapsed(), counted.is_due()))
    }

    /// The lock that `fork` must hold. The turn is left out, because a computation takes too long to wait for.
    pub fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        each(raw(&self.last));
    }

    /// Resets the turn in a forked child, which lacks the computing thread.
    pub fn in_child(&self, alone: &OnlyThread) {
        renew_turn(&self.turn, alone);
    }
}
