//! Tracks interpreter shutdown, and which threads may acquire the GIL.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::ffi;

/// Whether shutdown has begun.
static IS_SHUTTING_DOWN: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Whether this thread shuts the interpreter down.
    static IS_SHUTDOWN_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Records that this thread has begun the shutdown.
pub(crate) fn begin_shutdown() {
    IS_SHUTDOWN_THREAD.set(true);
    IS_SHUTTING_DOWN.store(true, Ordering::SeqCst);
}

/// Whether shutdown has begun.
pub(crate) fn is_shutting_down() -> bool {
    IS_SHUTTING_DOWN.load(Ordering::SeqCst)
}

/// Whether another thread has begun the shutdown.
pub(crate) fn is_shutting_down_elsewhere() -> bool {
    is_shutting_down() && !IS_SHUTDOWN_THREAD.get()
}

/// Whether this is a Python thread, which may acquire the GIL.
pub(crate) fn is_python_thread() -> bool {
    // Safety: both functions may be called at any time.
    #[expect(unsafe_code, reason = "pyo3 has no safe wrapper")]
    unsafe {
        ffi::Py_IsInitialized() != 0 && !ffi::PyGILState_GetThisThreadState().is_null()
    }
}

/// Schedules a call on the main thread, with the GIL, for when it next runs Python code. Returns false if that fails.
pub(crate) fn call_soon(call: extern "C" fn(*mut c_void) -> c_int) -> bool {
    if is_shutting_down() {
        return false;
    }
    // Safety: it needs no GIL, and shutdown has not begun.
    #[expect(unsafe_code, reason = "the way to reach the main thread without the GIL")]
    unsafe {
        ffi::Py_AddPendingCall(Some(call), std::ptr::null_mut()) == 0
    }
}
