//! Tells which Python objects are ints, numbers or lengths of time. Those of numpy count, and a `bool` does not.

use pyo3::exceptions::{PyOverflowError, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyFloat, PyInt, PyString};

use crate::runtime::once::{Once, intern};
use crate::runtime::unwinding::Run;

/// An int argument as an exact `int`; `None` if it is not an int.
pub(super) fn index<'py>(value: &Bound<'py, PyAny>) -> PyResult<Option<Bound<'py, PyAny>>> {
    if value.is_exact_instance_of::<PyInt>() {
        return Ok(Some(value.clone()));
    }
    if is_pseudo_number(value) || !value.get_type().hasattr("__index__")? {
        return Ok(None);
    }

    let py = value.py();
    let index = match py.import("operator")?.run_method("index", (value,)) {
        // An array of two numbers raises this.
        Err(error) if error.is_instance_of::<PyTypeError>(py) => return Ok(None),
        index => index?,
    };

    // A user's subclass could override its conversions.
    py.get_type::<PyInt>().run_method("__int__", (index,)).map(Some)
}

/// A number, and the object to show in a message; `None` if it is not a number. One that no float can represent becomes NaN,
/// which is out of every range.
fn number<'py>(value: &Bound<'py, PyAny>) -> PyResult<Option<(f64, Bound<'py, PyAny>)>> {
    if let Ok(float) = value.cast_exact::<PyFloat>() {
        return Ok(Some((float.value(), value.clone())));
    }
    if let Some(int) = index(value)? {
        return Ok(Some((int.extract().unwrap_or(f64::NAN), int)));
    }
    if is_pseudo_number(value) || !value.get_type().hasattr("__float__")? {
        return Ok(None);
    }

    let py = value.py();
    match py.get_type::<PyFloat>().run((value,)) {
        Err(error) if error.is_instance_of::<PyTypeError>(py) => Ok(None),
        Err(error) if error.is_instance_of::<PyOverflowError>(py) || error.is_instance_of::<PyValueError>(py) => {
            Ok(Some((f64::NAN, value.clone())))
        }
        float => {
            let float = float?;
            let number: f64 = float.extract()?;
            // A `Decimal` beyond the range of floats silently becomes infinity. A value that cannot be compared is trusted.
            let differs = || value.lt(&float).unwrap_or(false) || value.gt(&float).unwrap_or(false);
            let has_overflowed = number.is_infinite() && differs();
            Ok(Some(if has_overflowed {
                (f64::NAN, value.clone())
            } else {
                (number, float)
            }))
        }
    }
}

/// Seconds: a number, or a `timedelta`, also one of numpy's.
pub(super) fn seconds<'py>(value: &Bound<'py, PyAny>) -> PyResult<Option<(f64, Bound<'py, PyAny>)>> {
    static TIMEDELTA: Once<Py<PyAny>> = Once::new();

    let py = value.py();
    let total_seconds = |class: &Bound<'py, PyAny>, item: &Bound<'py, PyAny>| {
        let seconds = class.getattr(intern!(py, "total_seconds"))?.run((item,))?;
        Ok(Some((seconds.extract()?, seconds)))
    };

    // Finding out that a `timedelta` is no number would take longer than a put.
    if let Some(class) = TIMEDELTA.get().filter(|&class| value.get_type().is(class)) {
        return total_seconds(class.bind(py), value);
    }
    if let Some(number) = number(value)? {
        return Ok(Some(number));
    }

    let class = py.import("datetime")?.getattr("timedelta")?;
    TIMEDELTA.get_or_init(|| class.clone().unbind());
    let item = if is_numpy_type(value, &["timedelta64"]) {
        // Without a unit, the number has no meaning.
        if value.getattr("dtype")?.getattr("name")?.eq("timedelta64")? {
            return Ok(None);
        }
        value
            .run_method("astype", ("timedelta64[us]",))?
            .run_method("item", ())?
    } else {
        value.clone()
    };
    if !item.is_instance(&class)? {
        return Ok(None);
    }
    total_seconds(&class, &item)
}

/// Whether a value converts to a number but is not one: a `bool`, numpy text, or a value that numpy converts with a warning or
/// by dropping its unit.
fn is_pseudo_number(value: &Bound<'_, PyAny>) -> bool {
    const NUMPY_TYPES: [&str; 7] = [
        "bool",
        "bool_",
        "timedelta64",
        "datetime64",
        "complex64",
        "complex128",
        "clongdouble",
    ];

    value.is_instance_of::<PyBool>()
        || value.is_instance_of::<PyString>()
        || value.is_instance_of::<PyBytes>()
        || is_numpy_type(value, &NUMPY_TYPES)
}

pub(super) fn is_numpy_type(value: &Bound<'_, PyAny>, names: &[&str]) -> bool {
    let class = value.get_type();
    class.module().is_ok_and(|module| module == "numpy")
        && class.name().is_ok_and(|name| names.contains(&&*name.to_string_lossy()))
}
