//! When a request on a shared connection times out. Used by the thread that reads the connection for all callers.
//!
//! In a busy process, a thread may wait longer than a timeout for a core: before it writes a request, and before it reads
//! the reply. That time is not the server's. So a timeout counts from the write, and restarts whenever the server answers.
//!
//! Invariant: only a read that finds nothing at or after [`Progress::deadline`] ends a connection with a timeout.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::pending::PendingRequest;

/// A call waits at most this much longer than its timeout, for a server that answers slowly or for a thread that does not
/// run. Only a long transfer extends that.
pub(super) const OVERTIME_MAX: Duration = Duration::from_secs(5);

/// The latest progress of one connection. Takes no lock.
pub(super) struct Progress {
    origin: Instant,
    /// When the server last answered, in microseconds since `origin`.
    answered_us: AtomicU64,
    /// When a long transfer last completed a step. After a long request, this is in the future.
    transferred_us: AtomicU64,
}

impl Progress {
    pub(super) const fn new(origin: Instant) -> Self {
        Self {
            origin,
            answered_us: AtomicU64::new(0),
            transferred_us: AtomicU64::new(0),
        }
    }

    /// Records a reply, or a part of a long one.
    pub(super) fn note_answer(&self, at: Instant) {
        self.answered_us.store(self.micros(at), Ordering::Relaxed);
    }

    /// Records a step of a long transfer, in either direction.
    pub(super) fn note_transfer(&self, at: Instant) {
        self.transferred_us.fetch_max(self.micros(at), Ordering::Relaxed);
    }

    /// When a request times out, unless there is more progress. `None` if no caller waits for it.
    pub(super) fn deadline(&self, request: &PendingRequest) -> Option<Instant> {
        let limit = self.limit(request)?;
        let Some(written_at) = request.written_at() else {
            return Some(limit);
        };

        let progressed_at = self.time(&self.answered_us).max(self.time(&self.transferred_us));
        Some(limit.min(written_at.max(progressed_at) + request.wait()?.timeout))
    }

    /// When a request times out although the server answers. `None` if no caller waits for it.
    pub(super) fn limit(&self, request: &PendingRequest) -> Option<Instant> {
        let wait = request.wait()?;
        let began = request.written_at().unwrap_or(wait.since);
        Some(began.max(self.time(&self.transferred_us)) + wait.timeout + OVERTIME_MAX)
    }

    fn micros(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.origin).as_micros()).unwrap_or(u64::MAX)
    }

    fn time(&self, micros: &AtomicU64) -> Instant {
        self.origin + Duration::from_micros(micros.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::pending::Wait;

    const TIMEOUT: Duration = Duration::from_millis(250);

    /// A request whose caller has waited since `since`.
    fn awaited(since: Instant) -> PendingRequest {
        let request = PendingRequest::new(0, 1);
        request.begin_wait(Wait {
            since,
            timeout: TIMEOUT,
        });
        request
    }

    #[test]
    fn timeout_counts_from_the_write() {
        let start = Instant::now();
        let progress = Progress::new(start);
        let request = awaited(start);
        assert_eq!(progress.deadline(&request), Some(start + TIMEOUT + OVERTIME_MAX));

        request.note_written(start + 3 * TIMEOUT);
        assert_eq!(progress.deadline(&request), Some(start + 4 * TIMEOUT));
    }

    #[test]
    fn answers_restart_the_timeout_up_to_a_limit() {
        let start = Instant::now();
        let progress = Progress::new(start);
        let request = awaited(start);
        request.note_written(start);

        progress.note_answer(start + TIMEOUT);
        assert_eq!(progress.deadline(&request), Some(start + 2 * TIMEOUT));

        progress.note_answer(start + 2 * OVERTIME_MAX);
        assert_eq!(progress.deadline(&request), Some(start + TIMEOUT + OVERTIME_MAX));
    }

    #[test]
    fn long_transfer_extends_the_limit() {
        let start = Instant::now();
        let progress = Progress::new(start);
        let request = awaited(start);
        request.note_written(start);

        progress.note_transfer(start + 2 * OVERTIME_MAX);
        assert_eq!(progress.deadline(&request), Some(start + 2 * OVERTIME_MAX + TIMEOUT));
    }

    #[test]
    fn request_without_a_waiting_caller_has_no_deadline() {
        let start = Instant::now();
        let request = PendingRequest::new(0, 1);
        request.note_written(start);

        assert_eq!(Progress::new(start).deadline(&request), None);
    }
}
