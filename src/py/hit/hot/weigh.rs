//! Measures a decoded value: its bytes, and whether it is deeply immutable.

use std::collections::HashSet;

use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{
    PyBool, PyBytes, PyCFunction, PyDict, PyFloat, PyFrozenSet, PyInt, PyList, PyModule, PyString, PyTuple, PyType,
};

use crate::pickle::plain::classes;
use crate::runtime::unwinding::{Run, call};

/// The allocator's rounding, and its header for larger objects.
const ALLOCATION_BYTES: usize = 16;

/// What a value takes in memory.
pub(super) struct Weight {
    pub(super) bytes: usize,
    /// It consists of immutable plain data only.
    pub(super) is_immutable: bool,
}

/// The functions and the class that a walk needs from Python.
struct Imports {
    size_of: Py<PyAny>,
    referents_of: Py<PyAny>,
    function: Py<PyAny>,
}

static IMPORTS: PyOnceLock<Imports> = PyOnceLock::new();

/// Imports what [`weigh`] needs. An import during a later call could fail at exit, or hang after a fork.
pub(crate) fn prepare(py: Python<'_>) -> PyResult<()> {
    let find = |module, name| py.import(module)?.getattr(name).map(Bound::unbind);
    let size_of = find("sys", "getsizeof")?;
    let referents_of = find("gc", "get_referents")?;
    let function = find("types", "FunctionType")?;

    IMPORTS.get_or_init(py, || Imports {
        size_of,
        referents_of,
        function,
    });
    Ok(())
}

/// Walks a value. Returns `None` if it is larger than `bytes_max`, cannot be measured, or is mutable without
/// `allows_mutable`.
///
/// # Errors
/// What is not an `Exception`, such as `KeyboardInterrupt` in a `__sizeof__` method.
pub(super) fn weigh(value: &Bound<'_, PyAny>, bytes_max: usize, allows_mutable: bool) -> PyResult<Option<Weight>> {
    if !allows_mutable && !is_immutable(value) {
        return Ok(None);
    }
    let Some(imports) = IMPORTS.get(value.py()) else {
        return Ok(None);
    };

    match walk(imports, value, bytes_max, allows_mutable) {
        Err(error) if error.is_instance_of::<PyException>(value.py()) => Ok(None),
        weight => weight,
    }
}

fn walk(
    imports: &Imports,
    value: &Bound<'_, PyAny>,
    bytes_max: usize,
    allows_mutable: bool,
) -> PyResult<Option<Weight>> {
    let py = value.py();
    let mut weight = Weight {
        bytes: 0,
        is_immutable: true,
    };

    let mut pending = Vec::new();
    let mut seen = HashSet::new();
    let mut next = Some(value.clone());
    while let Some(object) = next.take().or_else(|| pending.pop()) {
        weight.is_immutable &= is_immutable(&object);
        if !weight.is_immutable && !allows_mutable {
            return Ok(None);
        }
        if is_global(imports, &object) {
            continue;
        }

        let bytes: usize = call(imports.size_of.bind(py), Some(&object))?.extract()?;
        weight.bytes = weight.bytes.saturating_add(bytes).saturating_add(ALLOCATION_BYTES);
        if weight.bytes > bytes_max {
            return Ok(None);
        }

        for child in children_of(imports, &object)? {
            if !child.is(value) && seen.insert(child.as_ptr()) {
                pending.push(child);
            }
        }
    }
    Ok(Some(weight))
}

/// Whether an object cannot be changed, apart from the objects that it refers to.
fn is_immutable(object: &Bound<'_, PyAny>) -> bool {
    is_atom(object)
        || object.is_exact_instance_of::<PyTuple>()
        || object.is_exact_instance_of::<PyFrozenSet>()
        || classes::is_instance(object)
}

fn is_atom(object: &Bound<'_, PyAny>) -> bool {
    object.is_exact_instance_of::<PyString>()
        || object.is_exact_instance_of::<PyInt>()
        || object.is_exact_instance_of::<PyFloat>()
        || object.is_exact_instance_of::<PyBytes>()
        || object.is_exact_instance_of::<PyBool>()
        || object.is_none()
}

/// Whether an object exists without the value: pickle stores these by name.
fn is_global(imports: &Imports, object: &Bound<'_, PyAny>) -> bool {
    object.is_none()
        || object.is_instance_of::<PyBool>()
        || object.is_instance_of::<PyType>()
        || object.is_instance_of::<PyModule>()
        || object.is_instance_of::<PyCFunction>()
        || object.get_type().is(&imports.function)
}

fn children_of<'py>(imports: &Imports, object: &Bound<'py, PyAny>) -> PyResult<Vec<Bound<'py, PyAny>>> {
    if is_atom(object) {
        return Ok(Vec::new());
    }

    let referents = imports.referents_of.bind(object.py()).run((object,))?;
    // An instance of a heap type, such as `Decimal` since Python 3.13, refers to its class, which is no part of the value.
    let class = object.get_type();

    let mut children: Vec<_> = referents
        .cast::<PyList>()?
        .iter()
        .filter(|child| !child.is(&class))
        .collect();

    // The garbage collector does not visit keys that are strings.
    if let Ok(dict) = object.cast::<PyDict>() {
        children.extend(dict.keys());
    }
    Ok(children)
}
