//! Blocks signals in the cache's threads, so that only the host program's threads handle them.
//! ```text
//!   kill -TERM  ->  main thread: busy with another signal  ->  any thread that does not block it
//!                                                              never one of ours: the handler is the program's
//! ```
//! A handler may exit the process from the thread that it runs on. On a thread that Python did not create, that hangs
//! forever, as in uWSGI workers.
//!
//! Invariant: a thread started by [`begin`], or while [`held_back`] is in force, never runs a handler of the program.

use std::cell::Cell;
use std::io;
use std::thread::{Builder, JoinHandle, ThreadId};

#[cfg(unix)]
pub use of_unix::held_back;

thread_local! {
    /// The id of a thread that [`begin`] started. On a caller's thread, `std::thread::current` may panic during its exit.
    static OWN_ID: Cell<Option<ThreadId>> = const { Cell::new(None) };
}

/// Spawns a thread with signals blocked. Used for every cache thread outside a pool.
pub fn begin(name: impl Into<String>, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    let _signals = held_back();
    Builder::new().name(name.into()).spawn(|| {
        OWN_ID.set(Some(std::thread::current().id()));
        run();
    })
}

/// Waits for a thread that [`begin`] started, unless it is the caller: it may drop the last reference to its cache.
pub fn join(thread: JoinHandle<()>) {
    if OWN_ID.get() != Some(thread.thread().id()) {
        // The panic hook has already reported a panic.
        let _ = thread.join();
    }
}

/// This platform has no signals.
#[cfg(not(unix))]
pub const fn held_back() -> impl Sized {}

#[cfg(unix)]
mod of_unix {
    use std::marker::PhantomData;

    /// Signals that a thread raises itself. They cannot be deferred, and fault handlers need to receive them.
    const OF_THE_THREAD: [libc::c_int; 5] = [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGTRAP];

    /// Blocks signals in this thread until it is dropped. Threads spawned meanwhile block them permanently.
    #[must_use = "signals are blocked until it is dropped"]
    pub struct HeldBack {
        before: Option<libc::sigset_t>,
        /// Not `Send`: only this thread may drop it.
        _of_thread: PhantomData<*const ()>,
    }

    /// Blocks signals in this thread, and in those that it spawns meanwhile. The signals are not lost.
    #[expect(unsafe_code, reason = "the signal mask is a C API")]
    pub fn held_back() -> HeldBack {
        // Safety: signal sets are plain data, and are initialized before they are read.
        let before = unsafe {
            let mut all = std::mem::zeroed();
            let mut before = std::mem::zeroed();
            libc::sigfillset(&raw mut all);
            for signal in OF_THE_THREAD {
                libc::sigdelset(&raw mut all, signal);
            }
            let failed = libc::pthread_sigmask(libc::SIG_BLOCK, &raw const all, &raw mut before);
            (failed == 0).then_some(before)
        };
        HeldBack {
            before,
            _of_thread: PhantomData,
        }
    }

    impl Drop for HeldBack {
        #[expect(unsafe_code, reason = "the signal mask is a C API")]
        fn drop(&mut self) {
            let Some(before) = &self.before else { return };
            // Safety: the set is this thread's earlier mask, and it is only read.
            unsafe {
                libc::pthread_sigmask(libc::SIG_SETMASK, before, std::ptr::null_mut());
            }
        }
    }

    #[cfg(test)]
    mod tests {
        use crate::system::signals::begin;

        fn takes(signal: libc::c_int) -> bool {
            #[expect(unsafe_code, reason = "the signal mask is a C API")]
            // Safety: without a new set, the call only writes out the current mask.
            unsafe {
                let mut now = std::mem::zeroed();
                libc::pthread_sigmask(libc::SIG_BLOCK, std::ptr::null(), &raw mut now);
                libc::sigismember(&raw const now, signal) == 0
            }
        }

        #[test]
        fn spawned_thread_blocks_signals_and_the_callers_mask_is_restored() {
            let (tell, told) = std::sync::mpsc::channel();
            let ask = move || {
                std::thread::sleep(std::time::Duration::from_millis(10));
                let _ = tell.send([libc::SIGTERM, libc::SIGINT, libc::SIGSEGV].map(takes));
            };
            begin("cache-test", ask).expect("a thread");
            assert!(takes(libc::SIGTERM));
            assert_eq!(told.recv().expect("a result"), [false, false, true]);
        }
    }
}
