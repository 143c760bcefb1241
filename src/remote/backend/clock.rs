//! ```text
//!   this process's clock  +  how far the servers' are ahead  ->  the fleet's time
//!                            stamps: never twice the same, and above every clock's stamp that was seen
//!   a clock that a test moves                        ->  when values end, if there is one
//! ```
//! The time by which writes without a timestamp are ordered and values end: that of the servers, so that processes whose
//! clocks differ agree. (A hybrid clock after Kulkarni et al., 2014.)
//!
//! Promise: a stamp is above all that this process has seen, except those that are further ahead than a right clock can be.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crate::model::hybrid_clock::ManualClock;
use crate::model::version::Timestamp;
use crate::remote::protocol::request::AHEAD_MAX_MS;

/// The first microsecond that counts as a clock's, in September 2001: version numbers, seconds and milliseconds are below.
const OF_CLOCK_FROM_US: u64 = 1_000_000_000_000_000;

/// How far the servers' clocks are ahead is known to a few milliseconds, and a little otherwise with each beat. Lifetimes do not
/// follow that, or more would be left of one than it was given.
const UNSTEADY_US: u64 = 50_000;

/// The fleet's clock in this process.
#[derive(Debug, Default)]
pub(in crate::remote) struct Clock {
    /// What lifetimes are measured by instead.
    manual: Option<ManualClock>,
    ahead_us: AtomicI64,
    /// The same, as lifetimes have it.
    steady_ahead_us: AtomicI64,
    last_us: AtomicU64,
}

impl Clock {
    /// One that has lifetimes measured by this, if it is given.
    pub(super) fn new(manual: Option<ManualClock>) -> Self {
        Self { manual, ..Self::default() }
    }

    /// The time by which values end, in milliseconds since 1970, when this process's clock says this.
    pub(super) fn lifetime_ms(&self, now_us: u64) -> u64 {
        let steady_us = || now_us.saturating_add_signed(self.steady_ahead_us.load(Ordering::Relaxed));
        self.manual.as_ref().map_or_else(|| steady_us() / 1000, ManualClock::now_ms)
    }

    /// The servers' clocks are so far ahead of this process's.
    pub(in crate::remote) fn set(&self, ahead_us: i64) {
        self.ahead_us.store(ahead_us, Ordering::Relaxed);
        if self.steady_ahead_us.load(Ordering::Relaxed).abs_diff(ahead_us) > UNSTEADY_US {
            self.steady_ahead_us.store(ahead_us, Ordering::Relaxed);
        }
    }

    /// The fleet's time, when this process's clock says this.
    pub(in crate::remote) fn time_us(&self, now_us: u64) -> u64 {
        now_us.saturating_add_signed(self.ahead_us.load(Ordering::Relaxed))
    }

    /// The next timestamp.
    pub(super) fn stamp(&self, now_us: u64) -> Timestamp {
        let time_us = self.time_us(now_us);
        // What was once seen far ahead is forgotten when it turns out that the servers' clocks are not there.
        let next = |last: u64| if last > time_us + AHEAD_MAX_MS * 1000 { time_us } else { time_us.max(last + 1) };
        let last = self.last_us.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
        Timestamp::new(next(last.unwrap_or_default())).unwrap_or(Timestamp::MAX)
    }

    /// Whether a clock gave this timestamp, one that is right: then later stamps are above it from now on.
    pub(super) fn follows(&self, other: Timestamp, now_us: u64) -> bool {
        let follows = (OF_CLOCK_FROM_US..=self.time_us(now_us) + AHEAD_MAX_MS * 1000).contains(&other.get());
        if follows {
            self.last_us.fetch_max(other.get(), Ordering::Relaxed);
        }
        follows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000_000;

    #[test]
    fn stamps_rise_and_go_on_from_what_was_seen() {
        let clock = Clock::default();
        let first = clock.stamp(NOW);
        assert!(clock.stamp(NOW) > first && clock.stamp(NOW - 1_000_000) > first, "whatever is done to the clock");
        let ahead = Timestamp::new(NOW + 4_000_000).expect("in range");
        assert!(clock.follows(ahead, NOW) && clock.stamp(NOW) > ahead);
    }

    #[test]
    fn a_wrong_clock_and_numbers_of_the_users_own_are_not_followed() {
        let clock = Clock::default();
        for other in [7, NOW + 3_600_000_000, Timestamp::MAX.get()] {
            assert!(!clock.follows(Timestamp::new(other).expect("in range"), NOW));
        }
        assert_eq!(clock.stamp(NOW).get(), NOW);
    }

    #[test]
    fn the_servers_say_what_time_it_is() {
        let clock = Clock::default();
        let wrong = clock.stamp(NOW + 3_600_000_000);
        clock.set(-3_600_000_000);
        assert!(clock.stamp(NOW + 3_600_000_000) < wrong);
        assert_eq!(clock.time_us(NOW), NOW - 3_600_000_000);
        clock.set(-3_600_003_000);
        assert_eq!(clock.time_us(NOW), NOW - 3_600_003_000);
        assert_eq!(clock.lifetime_ms(NOW), (NOW - 3_600_000_000) / 1000, "no lifetime has more left than it was given");
    }
}
