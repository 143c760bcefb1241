//! Marks the reads that the package's Python code makes for itself, so that they count as neither hits nor misses. Such a
//! read may suspend its task, so the mark is in a context variable.
//!
//! Invariant: while no block is open in the process, a hit does not look at that variable.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use pyo3::prelude::*;

use super::once::{Once, intern};
use super::unwinding::call;
use dcc_core::telemetry::counters::Usage;

/// The methods of the context variable, which holds the caller's latest block.
struct Variable {
    get: Py<PyAny>,
    set: Py<PyAny>,
}

static VARIABLE: Once<Variable> = Once::new();
static OPEN_BLOCKS: AtomicUsize = AtomicUsize::new(0);

/// A `with` block whose reads count as neither hits nor misses.
#[pyclass(frozen, name = "_Uncounted", module = "distributed_consistent_cache")]
pub(crate) struct Uncounted {
    /// A block stays in the variable after its end, as it does in every copy of the context.
    is_open: AtomicBool,
}

#[pymethods]
impl Uncounted {
    /// variable: the same `ContextVar` for all blocks.
    #[new]
    fn new(variable: &Bound<'_, PyAny>) -> PyResult<Self> {
        VARIABLE.get_or_try_init(|| {
            PyResult::Ok(Variable {
                get: variable.getattr(intern!(variable.py(), "get"))?.unbind(),
                set: variable.getattr(intern!(variable.py(), "set"))?.unbind(),
            })
        })?;
        Ok(Self {
            is_open: AtomicBool::new(false),
        })
    }

    fn __enter__(slf: &Bound<'_, Self>) -> PyResult<()> {
        // An inner block leaves the outer one in place.
        if is_counted(slf.py())
            && let Some(variable) = VARIABLE.get()
        {
            call(variable.set.bind(slf.py()), Some(slf.as_any()))?;
            slf.get().is_open.store(true, Ordering::Relaxed);
            OPEN_BLOCKS.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    #[pyo3(signature = (_kind, _error, _traceback, /))]
    fn __exit__(&self, _kind: &Bound<'_, PyAny>, _error: &Bound<'_, PyAny>, _traceback: &Bound<'_, PyAny>) {
        if self.is_open.swap(false, Ordering::Relaxed) {
            OPEN_BLOCKS.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Whether the caller's reads count as hits and misses. It runs no Python code.
#[inline(always)]
pub(crate) fn is_counted(py: Python<'_>) -> bool {
    OPEN_BLOCKS.load(Ordering::Relaxed) == 0 || !is_in_block(py)
}

/// What the caller's reads count as.
#[inline(always)]
pub(crate) fn usage(py: Python<'_>) -> Usage {
    if is_counted(py) {
        Usage::Counted
    } else {
        Usage::Uncounted
    }
}

#[cold]
#[inline(never)]
fn is_in_block(py: Python<'_>) -> bool {
    let latest = VARIABLE
        .get()
        .and_then(|variable| call(variable.get.bind(py), None).ok());
    let block = latest.as_ref().and_then(|latest| latest.cast_exact::<Uncounted>().ok());
    block.is_some_and(|block| block.get().is_open.load(Ordering::Relaxed))
}
