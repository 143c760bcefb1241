//! The context variable that holds the caller's fresh requests. `_operations/fresh.py` sets it, and each call on servers reads it.

use pyo3::prelude::*;

use super::once::{Once, intern};
use super::unwinding::call;
use dcc_remote::backend::fresh::Requests;

/// The variable's method `get`, from the first request of this process on.
static GET: Once<Py<PyAny>> = Once::new();

/// The fresh requests of a thread, task or greenlet: one for each cache.
#[pyclass(frozen, name = "_Requests", module = "distributed_consistent_cache")]
pub(crate) struct ContextRequests(pub(crate) Requests);

/// Makes calls look for their requests in this `ContextVar`.
pub(crate) fn watch(variable: &Bound<'_, PyAny>) -> PyResult<()> {
    GET.get_or_try_init(|| variable.getattr(intern!(variable.py(), "get")).map(Bound::unbind))?;
    Ok(())
}

/// The variable's value, if the caller is in a request. It runs no Python code.
#[inline]
pub(crate) fn in_context(py: Python<'_>) -> Option<Bound<'_, ContextRequests>> {
    let value = call(GET.get()?.bind(py), None).ok()?;
    if value.is_none() { None } else { value.cast_into().ok() }
}

/// The caller's requests.
#[inline]
pub(crate) fn current(py: Python<'_>) -> Requests {
    in_context(py)
        .map(|requests| requests.get().0.clone())
        .unwrap_or_default()
}
