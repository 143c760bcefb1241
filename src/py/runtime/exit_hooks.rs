//! The native side of `_runtime/exit.py`, which prepares for an abrupt end of the process once a call has failed.

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicU32, Ordering};

use pyo3::exceptions::PyRecursionError;
use pyo3::prelude::*;

use super::interpreter;
use super::package::PackageModule;
use super::unwinding::Run;
#[cfg(unix)]
use dcc_core::system::termination;

/// The process whose main thread has yet to run the hook, or 0. Python's queue of such calls is short.
static SCHEDULED_IN: AtomicU32 = AtomicU32::new(0);

/// Has the main thread call `exit.after_failed_call`, because an invalidation may be pending now.
pub(crate) fn note_failed_call() {
    let process = std::process::id();
    if SCHEDULED_IN.swap(process, Ordering::AcqRel) != process && !interpreter::call_soon(run_hook) {
        SCHEDULED_IN.store(0, Ordering::Release);
    }
}

/// Called by the main thread, with the GIL.
extern "C" fn run_hook(_: *mut c_void) -> c_int {
    SCHEDULED_IN.store(0, Ordering::Release);
    if interpreter::is_shutting_down() {
        return 0;
    }

    Python::attach(|py| {
        let module = match PackageModule::Exit.get(py) {
            Ok(module) => module,
            Err(error) => {
                // The interrupted code has nothing to do with this error, so it is printed, not raised.
                error.write_unraisable(py, None);
                return 0;
            }
        };

        match module.run_method("after_failed_call", ()) {
            // A signal handler has raised it, so it belongs to the interrupted code.
            Err(error) if !error.is_instance_of::<PyRecursionError>(py) => {
                error.restore(py);
                -1
            }
            _ => 0,
        }
    })
}

/// Postpones the default action of SIGTERM. It does nothing on Windows.
#[pyclass(frozen, name = "_Sigterm", module = "distributed_consistent_cache")]
pub(crate) struct Sigterm;

#[pymethods]
impl Sigterm {
    /// Returns False if the program handles the signal, or if it is postponed already.
    #[staticmethod]
    fn postpone() -> bool {
        termination::postpone()
    }

    /// Whether the signal has arrived since `postpone`.
    #[staticmethod]
    fn has_arrived() -> bool {
        termination::has_arrived()
    }

    /// Restores the default action, which ends the process if the signal has arrived.
    #[staticmethod]
    fn resume() {
        termination::resume();
    }
}

/// This platform ends a process without a signal.
#[cfg(not(unix))]
mod termination {
    pub(super) const fn postpone() -> bool {
        false
    }

    pub(super) const fn has_arrived() -> bool {
        false
    }

    pub(super) const fn resume() {}
}
