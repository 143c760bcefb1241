//! Runs a coroutine of the package in a thread, and calls its factories for it. `_drivers/runner.py` explains the protocol.
//!
//! It is native, because a Python frame would count against the recursion limit at each level of a recursive function.

use pyo3::exceptions::{PyStopIteration, PyTypeError};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyTuple};
use pyo3::{PyTraverseError, PyVisit, ffi};

use crate::runtime::once::{Once, intern};
use crate::runtime::unwinding::{Resumed, Run, call, send};

/// The flag in the code of a generator that may be awaited.
const CO_ITERABLE_COROUTINE: u32 = 0x100;

/// An exception from a factory. It is returned, so that only the runner
/// raises it.
#[pyclass(frozen, name = "_Raised", module = "distributed_consistent_cache")]
pub(crate) struct Raised {
    /// The exception.
    #[pyo3(get)]
    error: Py<PyAny>,
}

#[pymethods]
impl Raised {
    #[new]
    const fn new(error: Py<PyAny>) -> Self {
        Self { error }
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.error)
    }
}

/// Like `inspect.isawaitable`, which reads `__class__` and so evaluates a
/// proxy such as Django's lazy objects.
#[pyfunction(name = "_is_awaitable")]
pub(super) fn is_awaitable(value: &Bound<'_, PyAny>) -> PyResult<bool> {
    static GENERATOR: Once<Py<PyAny>> = Once::new();
    let py = value.py();
    let generator = GENERATOR.get_or_try_init(|| py.import("types")?.getattr("GeneratorType").map(Bound::unbind))?;
    if value.get_type().is(generator) {
        let flags: u32 = value.getattr("gi_code")?.getattr("co_flags")?.extract()?;
        return Ok(flags & CO_ITERABLE_COROUTINE != 0);
    }

    #[expect(
        unsafe_code,
        reason = "pyo3 has no binding, and `hasattr` on a class creates an AttributeError"
    )]
    // Safety: the class is alive, and the slot's number is valid.
    let slot = unsafe { ffi::PyType_GetSlot(value.get_type_ptr(), ffi::Py_am_await) };
    Ok(!slot.is_null())
}

/// Runs a coroutine that suspends only for its factories. Returns its
/// result, or raises that if it is a `_Raised`.
#[pyfunction(name = "_run_sync")]
pub(crate) fn run_sync<'py>(coroutine: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    let py = coroutine.py();
    let mut outcome = Ok(py.None().into_bound(py));
    loop {
        match resume(coroutine, outcome)? {
            Resumed::Yielded(invocation) => outcome = invoke(&invocation).and_then(refuse_awaitable),
            Resumed::Returned(result) => {
                return match result.cast_exact::<Raised>() {
                    Ok(raised) => Err(PyErr::from_value(raised.get().error.bind(py).clone())),
                    Err(_) => Ok(result),
                };
            }
        }
    }
}

/// Sends a factory's value to a coroutine, or raises its exception there. It is off the stack while a factory recurses.
#[inline(never)]
fn resume<'py>(coroutine: &Bound<'py, PyAny>, outcome: PyResult<Bound<'py, PyAny>>) -> PyResult<Resumed<'py>> {
    let py = coroutine.py();
    let error = match outcome {
        Ok(value) => return send(coroutine, &value),
        Err(error) => error.into_value(py),
    };

    match coroutine.run_method("throw", (error,)) {
        Err(stop) if stop.is_instance_of::<PyStopIteration>(py) => {
            stop.value(py).getattr("value").map(Resumed::Returned)
        }
        yielded => yielded.map(Resumed::Yielded),
    }
}

fn invoke<'py>(invocation: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    let parts = invocation.cast::<PyTuple>()?;
    let function = parts.get_item(0)?;
    let args = parts.get_item(1)?.cast_into::<PyTuple>()?;
    let kwargs = parts.get_item(2)?.cast_into::<PyDict>()?;
    function.run_with(args, Some(&kwargs).filter(|kwargs| !kwargs.is_empty()))
}

#[inline(never)]
fn refuse_awaitable(value: Bound<'_, PyAny>) -> PyResult<Bound<'_, PyAny>> {
    if !is_awaitable(&value)? {
        return Ok(value);
    }

    if let Some(close) = value.getattr_opt(intern!(value.py(), "close"))? {
        call(&close, None)?;
    }
    Err(PyTypeError::new_err(
        "the factory returned an awaitable: use AsyncCache(cache).get_or_compute; nothing was stored",
    ))
}
