//! The deadline of one attempt to connect: name lookup, TCP, TLS and the handshake.
//!
//! Invariant: a step that begins late, because its thread had to wait for a core, still gives the server time to answer.

use std::time::{Duration, Instant};

/// Each step gets at least this fraction of the attempt's time. By default, that is the timeout of a call.
const STEP_DIVISOR: u32 = 4;

#[derive(Clone, Copy)]
pub(super) struct ConnectDeadline {
    pub(super) at: Instant,
    pub(super) step_min: Duration,
}

impl ConnectDeadline {
    pub(super) fn after(timeout: Duration) -> Self {
        Self {
            at: Instant::now() + timeout,
            step_min: timeout / STEP_DIVISOR,
        }
    }

    /// The timeout of a step that begins now.
    pub(super) fn step_timeout(self) -> Duration {
        self.at.saturating_duration_since(Instant::now()).max(self.step_min)
    }

    /// The deadline for the reply to a message that has just been written.
    pub(super) fn for_reply(self) -> Instant {
        self.at.max(Instant::now() + self.step_min)
    }

    /// This deadline, or a later one that leaves `timeout`.
    pub(super) fn at_least(self, timeout: Duration) -> Self {
        Self {
            at: self.at.max(Instant::now() + timeout),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_that_begins_after_the_deadline_gets_a_quarter_of_the_time() {
        let now = Instant::now();
        let passed = ConnectDeadline {
            at: now,
            ..ConnectDeadline::after(Duration::from_secs(4))
        };

        assert_eq!(passed.step_timeout(), Duration::from_secs(1));
        assert!(passed.for_reply() >= now + Duration::from_secs(1));
    }

    #[test]
    fn step_that_begins_in_time_ends_at_the_deadline() {
        let deadline = ConnectDeadline::after(Duration::from_secs(3600));
        assert_eq!(deadline.for_reply(), deadline.at);
    }
}
