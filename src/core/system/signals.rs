//! Blocks signals in the cache's threads, so that only the host program's threads handle them.
//! ```text
//!   kill -TERM  ->  main thread: busy with another signal  ->  any thread that does not block it
//!                                                              never one of ours: the handler is the program's
//! ```
//! A handler may exit the process from the thread that it runs on. On a thread that Python did not create, that hangs
//! forever, as in uWSGI workers.
//!
//! Invariant: a thread started by [`spawn`], or while [`block_signals`] is in force, never runs a handler of the
//! program.

use std::cell::Cell;
use std::io;
use std::thread::{Builder, JoinHandle, ThreadId};

#[cfg(unix)]
pub use unix::block_signals;

thread_local! {
    /// The id of a thread that [`spawn`] started. On a caller's thread, `std::thread::current` may panic during its
    /// exit.
    static OWN_ID: Cell<Option<ThreadId>> = const { Cell::new(None) };
}

/// Spawns a thread with signals blocked. Used for every cache thread outside a pool.
pub fn spawn(name: impl Into<String>, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    let _signals = block_signals();
    Builder::new().name(name.into()).spawn(|| {
        OWN_ID.set(Some(std::thread::current().id()));
        run();
    })
}

/// Waits for a thread that [`spawn`] started, unless it is the caller: it may drop the last reference to its cache.
pub fn join(thread: JoinHandle<()>) {
    if OWN_ID.get() != Some(thread.thread().id()) {
        // The panic hook has already reported a panic.
        let _ = thread.join();
    }
}

/// This platform has no signals.
#[cfg(not(unix))]
pub const fn block_signals() -> impl Sized {}

#[cfg(unix)]
mod unix {
    use std::marker::PhantomData;

    /// Signals that a thread raises itself. They cannot be deferred, and fault handlers need to receive them.
    const SYNCHRONOUS_SIGNALS: [libc::c_int; 5] =
        [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGTRAP];

    /// Blocks signals in this thread until it is dropped. Threads spawned meanwhile block them permanently.
    #[must_use = "signals are blocked until it is dropped"]
    pub struct BlockedSignals {
        previous_mask: Option<libc::sigset_t>,
        /// Not `Send`: only this thread may drop it.
        _not_send: PhantomData<*const ()>,
    }

    /// Blocks signals in this thread, and in those that it spawns meanwhile. The signals are not lost.
    #[expect(unsafe_code, reason = "the signal mask is a C API")]
    pub fn block_signals() -> BlockedSignals {
        // Safety: signal sets are plain data, and are initialized before they are read.
        let previous_mask = unsafe {
            let mut blocked = std::mem::zeroed();
            let mut previous_mask = std::mem::zeroed();
            libc::sigfillset(&raw mut blocked);
            for signal in SYNCHRONOUS_SIGNALS {
                libc::sigdelset(&raw mut blocked, signal);
            }

            let status = libc::pthread_sigmask(libc::SIG_BLOCK, &raw const blocked, &raw mut previous_mask);
            (status == 0).then_some(previous_mask)
        };
        BlockedSignals {
            previous_mask,
            _not_send: PhantomData,
        }
    }

    impl Drop for BlockedSignals {
        #[expect(unsafe_code, reason = "the signal mask is a C API")]
        fn drop(&mut self) {
            let Some(previous_mask) = &self.previous_mask else {
                return;
            };
            // Safety: the set is this thread's earlier mask, and it is only read.
            unsafe {
                libc::pthread_sigmask(libc::SIG_SETMASK, previous_mask, std::ptr::null_mut());
            }
        }
    }

    #[cfg(test)]
    mod tests {
        use crate::system::signals::spawn;

        fn is_unblocked(signal: libc::c_int) -> bool {
            #[expect(unsafe_code, reason = "the signal mask is a C API")]
            // Safety: without a new set, the call only writes out the current mask.
            unsafe {
                let mut mask = std::mem::zeroed();
                libc::pthread_sigmask(libc::SIG_BLOCK, std::ptr::null(), &raw mut mask);
                libc::sigismember(&raw const mask, signal) == 0
            }
        }

        #[test]
        fn spawned_thread_blocks_signals_and_the_callers_mask_is_restored() {
            let (sender, receiver) = std::sync::mpsc::channel();
            let report_mask = move || {
                std::thread::sleep(std::time::Duration::from_millis(10));
                let _ = sender.send([libc::SIGTERM, libc::SIGINT, libc::SIGSEGV].map(is_unblocked));
            };
            spawn("cache-test", report_mask).expect("a thread");
            assert!(is_unblocked(libc::SIGTERM));
            assert_eq!(receiver.recv().expect("a result"), [false, false, true]);
        }
    }
}
