//! The implementation of every `as_dict` method.

use crate::runtime::unwinding::Run;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};

/// These attributes of an object, with everything inside them in plain types.
pub(crate) fn to_dict<'py>(object: &Bound<'py, PyAny>, names: &[&str]) -> PyResult<Bound<'py, PyDict>> {
    let dict = PyDict::new(object.py());
    for &name in names {
        dict.set_item(name, to_plain(object.getattr(name)?)?)?;
    }
    Ok(dict)
}

fn to_plain(value: Bound<'_, PyAny>) -> PyResult<Bound<'_, PyAny>> {
    if let Ok(list) = value.cast::<PyList>() {
        let items: Vec<_> = list.iter().map(to_plain).collect::<PyResult<_>>()?;
        return items.into_bound_py_any(value.py());
    }

    if let Ok(dict) = value.cast::<PyDict>() {
        let converted = PyDict::new(value.py());
        for (name, item) in dict.iter() {
            converted.set_item(name, to_plain(item)?)?;
        }
        return Ok(converted.into_any());
    }

    if value.hasattr("as_dict")? {
        value.run_method("as_dict", ())
    } else {
        Ok(value)
    }
}
