//! The background schedule of a client, which is *active* or, after a time without calls, *idle*.
//!
//! | | |
//! |---|---|
//! | heartbeat | every second, at the same moment as a group of other clients |
//! | a listener's `PING` | with each heartbeat; every 20 s while the client is idle |
//! | routine checks: the write probe, the audit, a fleet's repair lease | in the first seconds, then every 20 s |
//!
//! Without `PING`s the near cache stops serving after `staleness`, but keeps its entries and applies invalidations. The
//! next call goes to the server and sends the `PING`s, whose replies make the entries valid again. It does not wait for
//! them.
//!
//! Invariant: an idle client's heartbeats are never further apart than an active one's. Other clients, also those of
//! earlier releases, wait only 1.5 s for its replay after a failover, and rely on it to have seen a replica's lag.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::HEARTBEAT_MS;
use dcc_model::hash::point;

/// A client is idle after this time without a call. Waking costs it about one read from a server.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(3);

/// Keeps an idle client's connections open: servers and proxies rarely close one within 30 s.
const CHECK_EVERY_US: u64 = 20_000_000;

/// A new client makes the routine checks in every tick for this long, so that it soon reports a wrong setting.
const FIRST_CHECKS_US: u64 = 5_000_000;

/// The `PING`s of a client that wakes are answered within this time, unless a server fails.
const WAKING_US: u64 = 1_000_000;

/// Waking up costs a server more than a heartbeat's commands, so the clients of this many consecutive connections send
/// together. Such a group takes the server about a millisecond, however many clients there are.
const GROUP_CONNECTIONS: u64 = 128;

/// A call has begun since the last tick.
const CALLED: u8 = 0;
const ACTIVE: u8 = 1;
const IDLE: u8 = 2;

/// The longest pause between two heartbeats. A lagging server must be noticed within the near cache's `staleness`.
pub(crate) fn heartbeat_period(staleness: Option<Duration>) -> Duration {
    let longest = Duration::from_millis(HEARTBEAT_MS);
    staleness.map_or(longest, |staleness| longest.min(staleness / 2))
}

/// Whether the application uses a client. Takes no lock. Times are by this process's clock.
#[derive(Default)]
pub struct Activity {
    state: AtomicU8,
    /// How many reads the near cache had served at the last tick.
    served: AtomicU64,
    /// The last tick that followed a call.
    called_us: AtomicU64,
    /// The `PING`s of the call that ended the last idle time may be unanswered until then.
    waking_until_us: AtomicU64,
    /// Every tick until then makes the routine checks. 0 before the first tick.
    first_checks_until_us: AtomicU64,
    /// When they are due again.
    next_checks_us: AtomicU64,
    skips_checks: AtomicBool,
    /// The id of its connection to the server with metadata key 0. In a fleet, that is the last one.
    connection_id: AtomicU64,
}

impl Activity {
    /// Records a call, and returns whether the client was idle. Usually it writes nothing.
    #[inline]
    pub(crate) fn note_call(&self) -> bool {
        self.state.load(Relaxed) != CALLED && self.state.swap(CALLED, Relaxed) == IDLE
    }

    /// Records the near cache's count of served reads, and returns whether it has changed. So a hit records nothing.
    pub(crate) fn note_served(&self, served: u64) -> bool {
        self.served.swap(served, Relaxed) != served
    }

    /// Records that a call has ended an idle time.
    pub(super) fn note_wake(&self, now_us: u64) {
        self.waking_until_us.store(now_us + WAKING_US, Relaxed);
    }

    pub(super) fn note_connection(&self, connection_id: u64) {
        self.connection_id.store(connection_id, Relaxed);
    }

    /// Decides whether the client is idle, and whether the routine checks are due. Call it at the start of each tick.
    pub(crate) fn review(&self, now_us: u64, idle_after: Duration) {
        let before = self.state.load(Relaxed);
        if before == CALLED {
            self.called_us.store(now_us, Relaxed);
        }
        let unused_for = Duration::from_micros(now_us.saturating_sub(self.called_us.load(Relaxed)));
        let state = if unused_for <= idle_after { ACTIVE } else { IDLE };
        // A call that has begun meanwhile wins.
        _ = self.state.compare_exchange(before, state, Relaxed, Relaxed);

        let until_us = &self.first_checks_until_us;
        _ = until_us.compare_exchange(0, now_us + FIRST_CHECKS_US, Relaxed, Relaxed);
        let is_new = state == ACTIVE && now_us <= until_us.load(Relaxed);
        let is_due = is_new || now_us >= self.next_checks_us.load(Relaxed);
        if is_due {
            self.next_checks_us.store(now_us + CHECK_EVERY_US, Relaxed);
        }
        self.skips_checks.store(!is_due, Relaxed);
    }

    /// Has the next tick make the routine checks.
    pub(crate) fn request_checks(&self) {
        self.next_checks_us.store(0, Relaxed);
    }

    /// Whether the client has had no call for a while.
    pub fn is_idle(&self) -> bool {
        self.state.load(Relaxed) == IDLE
    }

    /// Whether the client is idle, or was so recently that its first `PING`s may be unanswered.
    pub(crate) fn is_idle_or_waking(&self, now_us: u64) -> bool {
        self.is_idle() || now_us < self.waking_until_us.load(Relaxed)
    }

    /// Whether this tick leaves out the routine checks.
    pub(crate) fn skips_checks(&self) -> bool {
        self.skips_checks.load(Relaxed)
    }

    /// Whether a listener needs no `PING` of its own, this long after the last one that was answered. An active client
    /// sends one with each heartbeat, so the listener waits for five quarters of their period.
    pub fn skips_ping(&self, silent_us: u64, staleness: Duration) -> bool {
        let period = heartbeat_period(Some(staleness));
        Duration::from_micros(silent_us) < period * 5 / 4 || self.is_idle() && silent_us < CHECK_EVERY_US
    }

    /// The time from `server_us`, by the servers' clock, to its group's next heartbeat. At most `period_us`.
    pub(crate) fn until_group_heartbeat_us(&self, server_us: u64, period_us: u64) -> u64 {
        let group = match self.connection_id.load(Relaxed) {
            // A proxy may report such an id for every connection. The client then is a group of its own.
            0 | 1 => self.first_checks_until_us.load(Relaxed),
            connection_id => connection_id / GROUP_CONNECTIONS,
        };
        let shifted_us = server_us.wrapping_add(point(&[group]));
        period_us - shifted_us.checked_rem(period_us).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    #[test]
    fn active_and_idle_clients_make_their_checks_rarely_after_the_first_seconds() {
        for (is_active, expected) in [(false, &[0, 1, 2, 3, 23, 43][..]), (true, &[0, 1, 2, 3, 4, 5, 25, 45])] {
            let activity = Activity::default();
            let makes_checks = |second: &u64| {
                if is_active {
                    activity.note_call();
                }
                activity.review(second * SECOND, IDLE_AFTER);
                !activity.skips_checks()
            };

            assert_eq!((0..50).filter(makes_checks).collect::<Vec<_>>(), expected);
            assert_eq!([activity.note_call(), activity.note_call()], [!is_active, false]);
        }
    }

    #[test]
    fn neighbouring_connections_share_a_moment_that_is_at_most_one_period_away() {
        let moment_us = |connection_id, server_us| {
            let activity = Activity::default();
            activity.note_connection(connection_id);
            let pause_us = activity.until_group_heartbeat_us(server_us, SECOND);
            assert!((1..=SECOND).contains(&pause_us));
            (server_us + pause_us) % SECOND
        };

        assert_eq!(moment_us(128, 5), moment_us(255, 7_654_321));
        assert_ne!(moment_us(255, 5), moment_us(256, 5));
    }

    #[test]
    fn a_client_counts_as_waking_for_a_second_after_its_idle_time() {
        let activity = Activity::default();
        activity.review(0, IDLE_AFTER);
        assert!(!activity.is_idle_or_waking(0));

        activity.review(10_000_000, IDLE_AFTER);
        assert!(activity.note_call());
        activity.note_wake(10_000_000);

        assert!(activity.is_idle_or_waking(10_999_999));
        assert!(!activity.is_idle_or_waking(11_000_000));
    }
}
