//! Keeps a burst of this process's writes from waking its invalidation listener once per write.
//!
//! A server tells every listener about a write, including the writer's own: `NOLOOP` does not apply to scripts. Waking
//! the listener costs the server and this process about as much as the write. So during a burst the listener pauses
//! after it has caught up, and then reads all that has arrived at once. Other processes' invalidations are late by at
//! most that pause.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use dcc_core::model::atomic::UpdateIf;
use dcc_core::model::hybrid_clock::steady_now_us;

const PAUSE: Duration = Duration::from_millis(1);

/// A listener that has waited this long for a message has no backlog.
const IDLE_US: u64 = 10;

/// Counts this process's writes since its last read from a server.
#[derive(Debug, Default)]
pub(crate) struct OwnWriteCounter(AtomicU32);

impl OwnWriteCounter {
    /// Records a write.
    #[inline]
    pub(crate) fn note_write(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a read. It ends a burst, because a late invalidation of an own write would drop its result from the near
    /// cache.
    #[inline]
    pub(crate) fn note_read(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// Runs `apply` for a message, and then pauses if that is due. `finished_us` is when this listener finished its
    /// last message.
    pub(crate) fn pace(&self, finished_us: &AtomicU64, apply: impl FnOnce()) {
        let was_idle = steady_now_us().saturating_sub(finished_us.load(Ordering::Relaxed)) > IDLE_US;
        apply();

        let in_burst = |writes| (writes > 1).then_some(1);
        if was_idle && self.0.update_if(Ordering::Relaxed, Ordering::Relaxed, in_burst).is_ok() {
            std::thread::sleep(PAUSE);
        }
        finished_us.store(steady_now_us(), Ordering::Relaxed);
    }
}
