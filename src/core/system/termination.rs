//! Postpones the default action of SIGTERM, so that a pool's worker can deliver its pending invalidations first.
//!
//! A handler in Python would not do: it does not run while the main thread is in native code, so the pool would hang.
//!
//! Invariant: a handler of the program is never replaced, and a forked child ends at once, as it would have.

#![expect(unsafe_code, reason = "signal handlers are a C API")]

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// The process that has postponed the signal, or 0.
static PROCESS: AtomicU32 = AtomicU32::new(0);
static HAS_ARRIVED: AtomicBool = AtomicBool::new(false);

extern "C" fn on_signal(_: libc::c_int) {
    HAS_ARRIVED.store(true, Ordering::SeqCst);
    if PROCESS.load(Ordering::SeqCst) != std::process::id() {
        resume();
    }
}

fn own_handler() -> libc::sighandler_t {
    on_signal as extern "C" fn(libc::c_int) as libc::sighandler_t
}

fn current_handler() -> libc::sighandler_t {
    // Safety: the action is plain data. Without a new one, the call only writes out the current one.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGTERM, std::ptr::null(), &raw mut action);
        action.sa_sigaction
    }
}

/// Postpones SIGTERM until [`resume`]. Returns false if the program handles it, or if it is postponed already.
pub fn postpone() -> bool {
    let process = std::process::id();
    let is_free = [libc::SIG_DFL, own_handler()].contains(&current_handler());
    if !is_free || PROCESS.swap(process, Ordering::SeqCst) == process {
        return false;
    }

    // A child may have inherited it.
    HAS_ARRIVED.store(false, Ordering::SeqCst);
    // Safety: the handler uses only atomics and async-signal-safe functions.
    unsafe { libc::signal(libc::SIGTERM, own_handler()) };
    true
}

/// Whether SIGTERM has arrived since [`postpone`].
pub fn has_arrived() -> bool {
    HAS_ARRIVED.load(Ordering::SeqCst)
}

/// Restores the default action. If the signal has arrived, it ends the process now.
pub fn resume() {
    if current_handler() == own_handler() {
        // Safety: the default action needs nothing of this process.
        unsafe { libc::signal(libc::SIGTERM, libc::SIG_DFL) };
    }

    PROCESS.store(0, Ordering::SeqCst);
    if HAS_ARRIVED.swap(false, Ordering::SeqCst) {
        // Safety: both calls take plain numbers.
        unsafe { libc::kill(libc::getpid(), libc::SIGTERM) };
    }
}
