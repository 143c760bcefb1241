//! Blocks a thread until a waker wakes it. Used by callers that share a connection.
//!
//! Unlike `std::thread::park`, it also works after the thread's thread-locals are destroyed. A parker serves one wait
//! of one thread, which a forked child does not have, so `fork` does not need its lock.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::Wake;
use std::time::Duration;

/// One wait of a thread. An `Arc` of it converts to its waker.
#[derive(Default)]
pub struct Parker {
    is_woken: Mutex<bool>,
    changed: Condvar,
}

impl Parker {
    /// Blocks until the wake-up or the timeout. Returns at once if the wake-up came first.
    pub fn park_timeout(&self, timeout: Duration) {
        let is_woken = self.is_woken.lock().unwrap_or_else(PoisonError::into_inner);
        drop(
            self.changed
                .wait_timeout_while(is_woken, timeout, |is_woken| !*is_woken),
        );
    }
}

impl Wake for Parker {
    fn wake(self: Arc<Self>) {
        *self.is_woken.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.changed.notify_one();
    }
}
