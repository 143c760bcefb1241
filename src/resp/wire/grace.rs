//! Postpones a timeout while the reading thread is itself short of CPU. A server on the same cores, as with `local://`, is
//! then waiting for the same threads, and answers as soon as they block.
//!
//! Invariant: it delays no timeout whose reader has been waiting, and wakes on time.

use std::time::{Duration, Instant};

/// A wait that ends this long after its deadline was delayed by other threads. Kernel timers can be 20 ms late by themselves.
const LATE_WAKEUP: Duration = Duration::from_millis(25);

/// The grace period is this fraction of the timeout, up to a maximum.
const PERIOD_DIVISOR: u32 = 4;
const PERIOD_MAX: Duration = Duration::from_millis(50);

/// A timeout is postponed by at most this time.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The grace period of one turn as the reader.
pub(super) struct Grace {
    period: Duration,
    ends_at: Instant,
    delay_max: Duration,
}

impl Grace {
    /// A reader that begins late may only have waited for other silent servers. Together they cost at most two timeouts.
    pub(super) fn new(now: Instant, timeout: Duration) -> Self {
        let period = PERIOD_MAX.min(timeout / PERIOD_DIVISOR);
        Self {
            period,
            ends_at: now + period,
            delay_max: timeout.min(DELAY_MAX),
        }
    }

    /// Records that a wait until `due_at` has ended. If that was late, the period begins again.
    pub(super) fn note_wakeup(&mut self, due_at: Instant, now: Instant) {
        if now > due_at + LATE_WAKEUP {
            self.ends_at = now + self.period;
            self.delay_max = DELAY_MAX;
        }
    }

    pub(super) fn postpone(&self, deadline: Instant) -> Instant {
        self.ends_at.clamp(deadline, deadline + self.delay_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(250);

    #[test]
    fn punctual_reader_times_out_at_the_deadline() {
        let start = Instant::now();
        let deadline = start + TIMEOUT;
        let mut grace = Grace::new(start, TIMEOUT);
        grace.note_wakeup(deadline, deadline + LATE_WAKEUP);

        assert_eq!(grace.postpone(deadline), deadline);
    }

    #[test]
    fn late_wakeups_postpone_the_timeout_up_to_a_limit() {
        let start = Instant::now();
        let deadline = start + TIMEOUT;
        let mut grace = Grace::new(start, TIMEOUT);

        grace.note_wakeup(deadline, deadline + 2 * TIMEOUT);
        assert_eq!(grace.postpone(deadline), deadline + 2 * TIMEOUT + PERIOD_MAX);

        grace.note_wakeup(deadline, deadline + 2 * DELAY_MAX);
        assert_eq!(grace.postpone(deadline), deadline + DELAY_MAX);
    }

    #[test]
    fn late_start_postpones_the_timeout_by_at_most_one_timeout() {
        let deadline = Instant::now();

        assert_eq!(Grace::new(deadline, TIMEOUT).postpone(deadline), deadline + PERIOD_MAX);
        assert_eq!(
            Grace::new(deadline + TIMEOUT, TIMEOUT).postpone(deadline),
            deadline + TIMEOUT
        );
    }
}
