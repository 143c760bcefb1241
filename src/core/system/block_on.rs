//! Runs a future on the calling thread, without an async runtime.
//!
//! Protocol code is written once, as `async` functions. Synchronous callers use it with a transport that blocks on its
//! sockets, so the future never waits for a waker: it is pending only to give the caller a chance to cancel. Under a
//! [`Scheduler`] the transport does not block, and the scheduler runs other work until the future is woken.

use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// Runs other work on this thread while a call waits.
pub trait Scheduler {
    /// Wakes the call.
    fn waker(&self) -> &Waker;

    /// Returns when the call has been woken, or earlier.
    fn wait(&self);
}

thread_local! {
    /// The scheduler of the running call.
    ///
    /// It has no destructor, so it still works inside C's `exit`. It is `None` between calls, so nothing leaks.
    static SCHEDULER: ManuallyDrop<RefCell<Option<Rc<dyn Scheduler>>>> =
        const { ManuallyDrop::new(RefCell::new(None)) };
}

/// Runs `run` under this scheduler, or under none.
pub fn with_scheduler<T>(scheduler: Option<Rc<dyn Scheduler>>, run: impl FnOnce() -> T) -> T {
    struct RestoreScheduler(Option<Rc<dyn Scheduler>>);
    impl Drop for RestoreScheduler {
        fn drop(&mut self) {
            SCHEDULER.with(|current| current.replace(self.0.take()));
        }
    }

    let _restore = RestoreScheduler(SCHEDULER.with(|current| current.replace(scheduler)));
    run()
}

/// Whether the running call is under a scheduler.
pub fn has_scheduler() -> bool {
    SCHEDULER.with(|scheduler| scheduler.borrow().is_some())
}

/// Polls `future` until it is ready. It is inlined so that a future of several kilobytes is not copied.
#[inline(always)]
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let scheduler = current();
    loop {
        if let Poll::Ready(output) = poll_once(future.as_mut(), scheduler.as_deref()) {
            return output;
        }
    }
}

/// Polls `future` until it is ready, or returns `None` once `should_continue` returns false between two polls.
///
/// A cancelled protocol step leaves the servers as a crash of this process would, and other clients recover from that.
pub fn block_on_while<T>(future: impl Future<Output = T>, mut should_continue: impl FnMut() -> bool) -> Option<T> {
    let mut future = pin!(future);
    let scheduler = current();
    loop {
        match poll_once(future.as_mut(), scheduler.as_deref()) {
            Poll::Ready(output) => return Some(output),
            Poll::Pending if !should_continue() => return None,
            Poll::Pending => {}
        }
    }
}

fn current() -> Option<Rc<dyn Scheduler>> {
    SCHEDULER.with(|scheduler| scheduler.borrow().clone())
}

#[inline]
fn poll_once<F: Future>(future: Pin<&mut F>, scheduler: Option<&dyn Scheduler>) -> Poll<F::Output> {
    let waker = scheduler.map_or(Waker::noop(), Scheduler::waker);
    let polled = future.poll(&mut Context::from_waker(waker));

    if polled.is_pending()
        && let Some(scheduler) = scheduler
    {
        scheduler.wait();
    }
    polled
}
