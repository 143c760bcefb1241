//! Tracks interpreter shutdown, and which threads may acquire the GIL.

use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::thread::ThreadId;

use pyo3::ffi;

/// The thread that shuts the interpreter down, once shutdown has begun.
static ENDED_BY: OnceLock<ThreadId> = OnceLock::new();

/// Records that this thread has begun the shutdown.
pub(in crate::py) fn begin_to_end() {
    let _ = ENDED_BY.set(std::thread::current().id());
}

/// Whether shutdown has begun.
pub(in crate::py) fn is_ending() -> bool {
    ENDED_BY.get().is_some()
}

/// Whether another thread has begun the shutdown.
pub(in crate::py) fn is_too_late() -> bool {
    ENDED_BY.get().is_some_and(|by| *by != std::thread::current().id())
}

/// Whether this is a Python thread, which may acquire the GIL.
pub(in crate::py) fn is_pythons() -> bool {
    // Safety: both functions may be called at any time.
    #[expect(unsafe_code, reason = "Python has to be asked")]
    unsafe {
        ffi::Py_IsInitialized() != 0 && !ffi::PyGILState_GetThisThreadState().is_null()
    }
}

/// Schedules a call on the main thread, with the GIL, for when it next runs Python code. Returns false if that fails.
pub(in crate::py) fn call_soon(call: extern "C" fn(*mut c_void) -> c_int) -> bool {
    if is_ending() {
        return false;
    }
    // Safety: it needs no GIL, and shutdown has not begun.
    #[expect(unsafe_code, reason = "the way to reach the main thread without the GIL")]
    unsafe {
        ffi::Py_AddPendingCall(Some(call), std::ptr::null_mut()) == 0
    }
}
