//! Keeps the Python threads that this package starts from aborting the process at exit.
//!
//! Up to 3.13, Python ends a daemon thread with `pthread_exit`. In glibc that unwinds the stack, which aborts at a Rust
//! frame. [`super::unwinding`] guards explicit calls, but any dropped reference or allocation can run a finalizer too. So
//! our threads register a cleanup handler, which parks them before the unwinding begins, as Python does from 3.14 on.
//!
//! Other threads get no handler, because their program may join them after Python has ended.

use std::cell::Cell;

use pyo3::prelude::*;

thread_local! {
    static IS_OWN: Cell<bool> = const { Cell::new(false) };
}

/// Whether this is one of our Python threads.
pub(crate) fn is_own() -> bool {
    IS_OWN.get()
}

/// Marks this thread as ours, and makes it wait for ever if Python ends it at exit.
#[pyfunction(name = "_park_at_exit")]
pub(crate) fn park_at_exit() {
    IS_OWN.set(true);

    // musl, macOS and Windows end a thread without unwinding.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::register();
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "registers a cleanup handler with the C library")]
mod glibc {
    use std::ffi::{c_int, c_void};
    use std::ptr::null_mut;

    use crate::runtime::interpreter;

    /// Room for a `_pthread_cleanup_buffer`: three pointers and an int.
    type Buffer = [usize; 4];

    unsafe extern "C" {
        fn _pthread_cleanup_push(buffer: *mut Buffer, handler: extern "C" fn(*mut c_void), argument: *mut c_void);
        fn _pthread_cleanup_pop(buffer: *mut Buffer, execute: c_int);
    }

    /// glibc runs a handler once the unwinding has passed its buffer. A buffer on the heap counts as passed from the start.
    struct Handler(*mut Buffer);

    impl Handler {
        fn push() -> Self {
            let buffer = Box::into_raw(Box::default());
            // Safety: the buffer stays allocated until `drop` has unregistered it.
            unsafe { _pthread_cleanup_push(buffer, park_if_shutting_down, null_mut()) };
            Self(buffer)
        }
    }

    impl Drop for Handler {
        fn drop(&mut self) {
            // Safety: this thread has registered the buffer, which came from a box. It is ending, so no later one is left.
            unsafe {
                _pthread_cleanup_pop(self.0, 0);
                drop(Box::from_raw(self.0));
            }
        }
    }

    extern "C" fn park_if_shutting_down(_: *mut c_void) {
        while interpreter::is_shutting_down_elsewhere() {
            std::thread::sleep(std::time::Duration::MAX);
        }
    }

    /// Registers the handler, once for each thread.
    pub(super) fn register() {
        thread_local! {
            static HANDLER: Handler = Handler::push();
        }
        // It fails only on a thread that is ending already.
        let _ = HANDLER.try_with(|_| ());
    }
}
