//! Calls `pickle.loads`, for the pickles and opcodes that the native reader leaves to it.

use pyo3::prelude::*;
use pyo3::types::IntoPyDict;

use super::objects::{Copying, bytes_of};
use crate::runtime::native::serializing;
use crate::runtime::once::Once;
use crate::runtime::unwinding::{Run, call};

fn function(py: Python<'_>) -> PyResult<&Bound<'_, PyAny>> {
    static LOADS: Once<Py<PyAny>> = Once::new();
    let loads = LOADS.get_or_try_init(|| py.import("pickle")?.getattr("loads").map(Bound::unbind))?;
    Ok(loads.bind(py))
}

/// `pickle.loads(pickled)`.
pub(super) fn loads<'py>(pickled: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    let loads = function(pickled.py())?;
    serializing(loads.py(), || call(loads, Some(pickled)))
}

/// Loads the pickle that these parts form. Each `NEXT_BUFFER` pushes the next of `buffers`, which may be any object.
pub(super) fn loads_with<'py>(
    py: Python<'py>,
    parts: &[&[u8]],
    buffers: Vec<Bound<'py, PyAny>>,
) -> PyResult<Bound<'py, PyAny>> {
    let pickled = bytes_of(py, parts, Copying::Detached)?;
    let options = [("buffers", buffers)].into_py_dict(py)?;
    serializing(py, || function(py)?.run_with((pickled,), Some(&options)))
}
