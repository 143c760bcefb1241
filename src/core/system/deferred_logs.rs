//! Marks code in which no log handler of the host program may run. The Python binding queues the records of such code.
//!
//! A handler may call the cache. If it ran under one of the cache's locks, it would wait for that lock for ever.

use std::cell::Cell;

thread_local! {
    /// How many guards this thread holds. Its greenlets may drop them in any order.
    static GUARDS: Cell<usize> = const { Cell::new(0) };
}

/// Defers this thread's records until it is dropped. It must not be held across an `await`.
#[must_use]
pub struct DeferredLogs(());

/// Begins to defer this thread's records.
pub fn defer_logs() -> DeferredLogs {
    GUARDS.set(GUARDS.get() + 1);
    DeferredLogs(())
}

/// Whether this thread's records must be deferred.
pub fn are_logs_deferred() -> bool {
    GUARDS.get() > 0
}

impl Drop for DeferredLogs {
    fn drop(&mut self) {
        GUARDS.set(GUARDS.get() - 1);
    }
}
