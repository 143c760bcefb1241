//! Timers for the futures that run on one event loop. The loop fires them in its turns.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use dcc_core::system::fork::generation;
use dcc_core::system::lock::Mutex;

/// A deadline, and a serial number that tells equal deadlines apart.
type Key = (Instant, u64);

#[derive(Default)]
pub(super) struct Timers {
    waiting: Mutex<BTreeMap<Key, Waker>>,
    serial: AtomicU64,
}

/// Completes at its deadline. Dropping it cancels the timer.
pub(super) struct Sleep {
    timers: Arc<Timers>,
    key: Key,
    generation: u32,
}

impl Timers {
    pub(super) fn sleep_until(self: &Arc<Self>, deadline: Instant) -> Sleep {
        let key = (deadline, self.serial.fetch_add(1, Ordering::Relaxed));
        Sleep {
            timers: Arc::clone(self),
            key,
            generation: generation(),
        }
    }

    /// Wakes the futures that are due, and returns the next deadline.
    pub(super) fn fire(&self, now: Instant) -> Option<Instant> {
        loop {
            let mut waiting = self.waiting.lock();
            let first = waiting.first_entry()?;
            let (deadline, _) = *first.key();
            if deadline > now {
                return Some(deadline);
            }

            let waker = first.remove();
            drop(waiting);
            waker.wake();
        }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let (deadline, _) = self.key;
        if Instant::now() >= deadline {
            return Poll::Ready(());
        }
        self.timers.waiting.lock().insert(self.key, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        // In a forked child, the lock may be held by a thread of the parent.
        if self.generation == generation() {
            self.timers.waiting.lock().remove(&self.key);
        }
    }
}
