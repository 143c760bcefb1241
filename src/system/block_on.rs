//! Runs a future on the calling thread, without an async runtime.
//!
//! Protocol code is written once, as `async` functions. Synchronous callers use it with a transport that blocks on its
//! sockets, so the future never waits for a waker: it is pending only to give the caller a chance to cancel.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// Polls `future` until it is ready. It must not depend on a waker.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
    }
}

/// Polls `future` until it is ready, or returns `None` once `should_continue` returns false between two polls.
///
/// A cancelled protocol step leaves the servers as a crash of this process would, and other clients recover from that.
pub fn block_on_while<T>(future: impl Future<Output = T>, mut should_continue: impl FnMut() -> bool) -> Option<T> {
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => return Some(output),
            Poll::Pending if !should_continue() => return None,
            Poll::Pending => {}
        }
    }
}
