//! Measures a decoded value: its bytes, and whether it is deeply immutable.

use hashbrown::HashTable;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::types::{
    PyBool, PyBytes, PyCFunction, PyDict, PyFloat, PyFrozenSet, PyInt, PyList, PyModule, PyString, PyTuple, PyType,
};

use crate::pickle::children::{self, address_hash, is_unshared};
use crate::pickle::plain::classes;
use crate::runtime::once::Once;
use crate::runtime::unwinding::call;

/// The allocator's rounding, and its header for larger objects.
const ALLOCATION_BYTES: usize = 16;

/// What `sys.getsizeof` adds to the `__sizeof__` of a container, for the garbage collector.
const GC_HEADER_BYTES: usize = 16;

/// The most that a float or an int of 64 bits takes.
const NUMBER_BYTES: usize = 36;

/// Room for the objects of a small record.
const OBJECTS_EXPECTED: usize = 14;

/// What a value takes in memory.
pub(super) struct Weight {
    pub(super) bytes: usize,
    /// It consists of immutable plain data only.
    pub(super) is_immutable: bool,
}

/// The functions and the class that a walk needs from Python.
struct Imports {
    size_of: Py<PyAny>,
    /// Common types and their `__sizeof__`, which takes a quarter of the time of `sys.getsizeof`.
    size_methods: Vec<(Py<PyType>, Py<PyAny>)>,
    referents_of: Py<PyAny>,
    function: Py<PyAny>,
}

static IMPORTS: Once<Imports> = Once::new();

/// Imports what [`weigh`] needs. An import during a later call could fail at exit, or hang after a fork.
pub(crate) fn prepare(py: Python<'_>) -> PyResult<()> {
    let find = |module, name| py.import(module)?.getattr(name).map(Bound::unbind);
    let size_of = find("sys", "getsizeof")?;
    let referents_of = find("gc", "get_referents")?;
    let function = find("types", "FunctionType")?;

    let common_types = [
        py.get_type::<PyString>(),
        py.get_type::<PyDict>(),
        py.get_type::<PyList>(),
        py.get_type::<PyTuple>(),
    ];
    let with_method = |class: Bound<'_, PyType>| Ok((class.clone().unbind(), class.getattr("__sizeof__")?.unbind()));
    let size_methods = common_types.into_iter().map(with_method).collect::<PyResult<_>>()?;

    IMPORTS.get_or_init(|| Imports {
        size_of,
        size_methods,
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
    let Some(imports) = IMPORTS.get() else {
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
    let mut weight = Weight {
        bytes: 0,
        is_immutable: is_immutable(value),
    };

    let mut queue = Queue {
        root: value.as_ptr() as usize,
        pending: Vec::with_capacity(OBJECTS_EXPECTED),
        seen: HashTable::with_capacity(OBJECTS_EXPECTED),
    };
    queue.pending.push(value.clone());

    while let Some(object) = queue.pending.pop() {
        let Some(bytes) = own_bytes(imports, &object)? else {
            continue;
        };

        weight.bytes = weight.bytes.saturating_add(bytes).saturating_add(ALLOCATION_BYTES);
        if weight.bytes > bytes_max {
            return Ok(None);
        }

        // A mutable child ends the walk before its siblings are weighed.
        let earlier = queue.pending.len();
        queue.add_children(imports, &object)?;
        weight.is_immutable = weight.is_immutable && queue.pending[earlier..].iter().all(is_immutable);
        if !weight.is_immutable && !allows_mutable {
            return Ok(None);
        }
    }
    Ok(Some(weight))
}

/// The bytes of an object without its children, or `None` if it exists without the value.
fn own_bytes(imports: &Imports, object: &Bound<'_, PyAny>) -> PyResult<Option<usize>> {
    let py = object.py();
    let class = object.get_type_ptr().cast();
    if let Some((_, method)) = imports.size_methods.iter().find(|(common, _)| common.as_ptr() == class) {
        let bytes: usize = call(method.bind(py), Some(object))?.extract()?;
        return Ok(Some(if is_atom(object) {
            bytes
        } else {
            bytes + GC_HEADER_BYTES
        }));
    }

    let is_short_int = object.is_exact_instance_of::<PyInt>() && object.extract::<i64>().is_ok();
    if is_short_int || object.is_exact_instance_of::<PyFloat>() {
        return Ok(Some(NUMBER_BYTES));
    }

    if is_global(imports, object) {
        return Ok(None);
    }
    call(imports.size_of.bind(py), Some(object))?.extract().map(Some)
}

/// The objects that a walk has yet to visit. Each gets here once.
struct Queue<'py> {
    root: usize,
    pending: Vec<Bound<'py, PyAny>>,
    /// The addresses of those that may occur again.
    seen: HashTable<usize>,
}

impl<'py> Queue<'py> {
    fn add(&mut self, object: &Bound<'py, PyAny>) {
        let address = object.as_ptr() as usize;
        if address == self.root {
            return;
        }

        if !is_unshared(object) {
            let hash = address_hash(address);
            if self.seen.find(hash, |&seen| seen == address).is_some() {
                return;
            }
            self.seen.insert_unique(hash, address, |&seen| address_hash(seen));
        }
        self.pending.push(object.clone());
    }

    #[expect(unsafe_code, reason = "borrows the items of containers")]
    fn add_children(&mut self, imports: &Imports, object: &Bound<'py, PyAny>) -> PyResult<()> {
        if is_atom(object) {
            return Ok(());
        }

        if let Ok(dict) = object.cast_exact::<PyDict>() {
            // Safety: `add` runs no Python code.
            unsafe { children::pairs(dict) }
                .flatten()
                .for_each(|child| self.add(&child));
            return Ok(());
        }
        if let Ok(list) = object.cast_exact::<PyList>() {
            // Safety: `add` runs no Python code.
            let items = (0..list.len()).map_while(|index| unsafe { children::item(list, index) });
            items.for_each(|child| self.add(&child));
            return Ok(());
        }

        // An instance of a heap type, such as `Decimal` since Python 3.13, refers to its class, which is no part of the value.
        let class = object.get_type();
        let referents = call(imports.referents_of.bind(object.py()), Some(object))?;
        for child in referents.cast::<PyList>()?.iter().filter(|child| !child.is(&class)) {
            self.add(&child);
        }

        // The garbage collector does not visit keys that are strings.
        if let Ok(dict) = object.cast::<PyDict>() {
            dict.keys().iter().for_each(|key| self.add(&key));
        }
        Ok(())
    }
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
