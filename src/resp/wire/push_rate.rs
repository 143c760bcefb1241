//! Interrupt moderation for a listener: while pushes are frequent, it reads them once per [`PAUSE`].
//!
//! Waking a thread for a push costs the server and this process far more than applying it. A process also gets the
//! pushes of its own writes, because `NOLOOP` does not apply to scripts.
//!
//! Invariant: a push is late by at most one pause, and a reply never is. So a fresh request does not wait for a pause.

use std::time::{Duration, Instant};

/// How long a listener lets pushes collect.
pub(super) const PAUSE: Duration = Duration::from_millis(1);

/// Pushes are frequent if they are closer than this on average. The end of a pause is a wake-up too, so it must save two.
const INTERVAL: Duration = Duration::from_micros(500);

/// So many pushes in a row cause no pause. The few writes of one request are applied at once.
const BURST: u32 = 8;

/// After a read of this size more may be waiting, and a pause would let that backlog grow. It is below a TLS record.
const BACKLOG_BYTES: usize = 8 * 1024;

/// A leaky bucket of pushes, which loses one per [`INTERVAL`].
pub(super) struct PushRate {
    empty_at: Instant,
}

impl PushRate {
    pub(super) const fn new(now: Instant) -> Self {
        Self { empty_at: now }
    }

    /// Records a read from the socket, and returns whether a pause should follow.
    pub(super) fn note_read(&mut self, pushes: u32, bytes: usize, now: Instant) -> bool {
        let level = self.empty_at.saturating_duration_since(now) + INTERVAL * pushes;
        self.empty_at = now + level.min(INTERVAL * 2 * BURST);

        pushes > 0 && level > INTERVAL * BURST && bytes < BACKLOG_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_pushes_without_a_backlog_cause_pauses() {
        let mut now = Instant::now();
        let mut rate = PushRate::new(now);
        let mut pauses_in = |reads: u32, gap_us, pushes, bytes| {
            let pauses = (0..reads).filter(|_| {
                now += Duration::from_micros(gap_us);
                rate.note_read(pushes, bytes, now)
            });
            pauses.count()
        };

        assert_eq!(pauses_in(BURST, 10, 1, 50), 0, "a short burst");
        assert_eq!(pauses_in(100, 1000, 3, 150), 100, "a steady stream");
        assert_eq!(pauses_in(100, 1000, 300, 16_000), 0, "a backlog");
        assert_eq!(pauses_in(1, 10, 0, 50), 0, "a part of a push");
        assert_eq!(pauses_in(1, 10_000, 1, 50), 0, "the stream has ended");
        assert_eq!(pauses_in(100, 600, 1, 50), 0, "a slow stream");
    }
}
