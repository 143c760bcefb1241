//! Waiting within a short call, whose thread holds Python's GIL. The binding starts such calls, and the locks of nodes
//! and of the near cache wait through this module.
//! ```text
//!   a lock is busy  ->  spin  ->  nap  ->  after WAIT_MAX: release the GIL, block, do the step, take the GIL again
//! ```
//! A node is locked for microseconds. A thread that releases the GIL gets it back after a switch interval, 5 ms, for
//! each thread that runs before it. So a call waits for up to one such interval, and releases the GIL only then.
//!
//! Invariant: a wait with the GIL is bounded, so it cannot deadlock. No lock is held while the GIL is taken again.

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::system::stripes::FREE_THREADED;

/// After this long the holder of a lock has probably lost its core, so the waiter sleeps and offers its own.
const SPIN_MAX: Duration = Duration::from_micros(50);
const NAP: Duration = Duration::from_micros(20);

/// Python's default switch interval.
const WAIT_MAX: Duration = Duration::from_millis(5);

/// Runs a step of a short call on the same thread, with the GIL released.
pub type ReleaseGil = fn(&mut dyn FnMut());

#[derive(Clone, Copy)]
struct ShortCall {
    release_gil: ReleaseGil,
    /// When its waits with the GIL end. The first wait sets it.
    deadline: Option<Instant>,
}

thread_local! {
    static CURRENT: Cell<Option<ShortCall>> = const { Cell::new(None) };
}

/// Runs `call` as a short call.
#[inline]
pub fn run<T>(release_gil: ReleaseGil, call: impl FnOnce() -> T) -> T {
    let short_call = ShortCall {
        release_gil,
        deadline: None,
    };
    with_current(Some(short_call), call)
}

/// Runs `call` outside of any short call, because the thread has released the GIL.
#[inline]
pub fn outside<T>(call: impl FnOnce() -> T) -> T {
    with_current(None, call)
}

#[inline]
fn with_current<T>(current: Option<ShortCall>, call: impl FnOnce() -> T) -> T {
    struct Restore(Option<ShortCall>);
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0);
        }
    }

    let _restore = Restore(CURRENT.replace(current));
    call()
}

/// Whether this thread is in a short call, and so must not block.
pub fn is_running() -> bool {
    CURRENT.get().is_some()
}

/// Whether the running short call may still wait with the GIL.
pub fn may_wait() -> bool {
    let now = Instant::now();
    now < deadline(now)
}

fn deadline(now: Instant) -> Instant {
    let Some(mut call) = CURRENT.get() else {
        return now + WAIT_MAX;
    };
    let deadline = *call.deadline.get_or_insert(now + WAIT_MAX);
    CURRENT.set(Some(call));
    deadline
}

/// Repeats `attempt` until it succeeds, or the caller has waited too long to keep the GIL. Without a GIL there is no
/// turn to lose, so it gives up at once.
#[cold]
pub fn retry<T>(mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    if FREE_THREADED {
        return None;
    }

    let started = Instant::now();
    let deadline = deadline(started);
    loop {
        if let Some(result) = attempt() {
            return Some(result);
        }

        let now = Instant::now();
        if now >= deadline {
            return None;
        } else if now - started < SPIN_MAX {
            (0..4).for_each(|_| std::hint::spin_loop());
        } else {
            std::thread::sleep(NAP);
        }
    }
}

/// Runs a step that may block. A short call releases the GIL for it, and may then wait with the GIL again.
///
/// The caller must hold no lock, and `step` must return none.
#[cold]
pub fn blocking<T>(step: impl FnOnce() -> T) -> T {
    let Some(call) = CURRENT.get() else { return step() };

    let mut step = Some(step);
    let mut result = None;
    outside(|| (call.release_gil)(&mut || result = step.take().map(|step| step())));

    CURRENT.set(Some(ShortCall { deadline: None, ..call }));
    result.expect("the step runs once")
}

#[cfg(test)]
mod tests {
    use super::*;

    thread_local! {
        static RELEASES: Cell<u32> = const { Cell::new(0) };
    }

    fn count_release(step: &mut dyn FnMut()) {
        RELEASES.set(RELEASES.get() + 1);
        step();
    }

    #[test]
    fn only_a_short_call_releases_the_gil_to_block() {
        assert!(!blocking(is_running));
        assert_eq!(RELEASES.get(), 0);

        run(count_release, || {
            assert!(!blocking(is_running));
            assert!(is_running());
        });
        assert_eq!(RELEASES.get(), 1);
        assert!(!is_running());
    }

    #[test]
    fn waits_of_one_call_share_a_deadline_until_it_has_released_the_gil() {
        run(count_release, || {
            while may_wait() {
                assert_eq!(retry(|| None::<()>), None);
            }
            assert!(!may_wait());

            blocking(|| ());
            assert!(CURRENT.get().is_some_and(|call| call.deadline.is_none()));
        });
    }
}
