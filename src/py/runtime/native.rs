//! Keeps calls within the stack of a thread that has a small one.
//!
//! Invariant: Python code runs on the spare stack only through [`serializing`], which checks that this is safe.

use std::cell::Cell;

use pyo3::exceptions::PyRecursionError;
use pyo3::prelude::*;

use super::logging;
use super::once::{Once, intern};
use super::package::imported_modules;
use dcc_core::system::stripes::FREE_THREADED;
use dcc_core::system::{short_call, stack};

/// The stack that one miss needs for its own Python and native frames, outside the spare stack.
/// Much more would refuse a nested miss on a stack of 32 KiB. Unoptimised, each level takes up to 28 KiB.
const MISS_BYTES: usize = if cfg!(debug_assertions) { 60 * 1024 } else { 12 * 1024 };

thread_local! {
    /// How often this thread has released the GIL. Tests read it, because another thread can miss a short release.
    pub(crate) static GIL_RELEASES: Cell<u64> = const { Cell::new(0) };
}

/// The replacement for pyo3's `detach`.
pub(crate) trait WithoutGil {
    /// Releases the GIL, and runs `run` with enough stack. Log handlers may run afterwards.
    fn without_gil<T: Send>(self, run: impl FnOnce() -> T + Send) -> T;
}

impl WithoutGil for Python<'_> {
    #[inline]
    fn without_gil<T: Send>(self, run: impl FnOnce() -> T + Send) -> T {
        if !FREE_THREADED {
            GIL_RELEASES.set(GIL_RELEASES.get() + 1);
        }

        let result = self.detach(|| short_call::outside(|| stack::with_room(run)));
        logging::flush_after_wait();
        result
    }
}

/// Runs a serializer, which recurses in C for each level of a value. It gets the spare stack if Python code may run there.
#[inline]
pub(crate) fn serializing<T>(py: Python<'_>, run: impl FnOnce() -> T) -> T {
    if stack::is_low() && may_leave_own_stack(py) {
        stack::with_room(run)
    } else {
        run()
    }
}

/// Whether Python code may run on the spare stack.
#[cold]
fn may_leave_own_stack(py: Python<'_>) -> bool {
    // Python 3.14 compares the stack pointer with the thread's bounds, and raises `RecursionError` by itself.
    static CHECKS_BOUNDS: Once<bool> = Once::new();
    let checks_bounds = *CHECKS_BOUNDS.get_or_init(|| py.version_info() >= (3, 14));

    // A switch between greenlets copies a range of the thread's own stack.
    let has_greenlets = imported_modules(py).and_then(|modules| modules.contains(intern!(py, "greenlet")));
    !checks_bounds && matches!(has_greenlets, Ok(false))
}

/// Raises RecursionError if the stack has no room to compute a missing value.
#[pyfunction(name = "_check_room_for_miss")]
pub(crate) fn check_room_for_miss() -> PyResult<()> {
    if stack::remaining_bytes() >= MISS_BYTES {
        return Ok(());
    }
    Err(PyRecursionError::new_err(
        "cached calls are nested too deeply for this thread's stack; the value was not computed or stored; \
         give the thread a larger stack with threading.stack_size()",
    ))
}

/// Whether this thread's stack is too small for code that recurses in C.
#[pyfunction(name = "_is_stack_low")]
pub(crate) fn is_stack_low() -> bool {
    stack::is_low()
}
