//! Calls from Rust into Python code, in place of pyo3's `call` and `try_iter`.
//!
//! Up to 3.13, Python ends a daemon thread that asks for the GIL during shutdown by unwinding its stack. Unwinding
//! through pyo3's calls aborts the process. Here the thread parks for ever instead, as it does from 3.14 on.

#![expect(unsafe_code, reason = "declares Python's functions as able to unwind")]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::hint::black_box;
use std::ptr::null_mut;

use pyo3::IntoPyObjectExt;
use pyo3::ffi::{Py_ssize_t, Py_tp_new, PyObject, PyType_GetSlot};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyIterator, PySet, PyString, PyTuple, PyType};

// pyo3 also declares most of these, as never unwinding. The optimiser may use either declaration, so they are called
// through an opaque pointer.
unsafe extern "C-unwind" {
    fn PyObject_CallFunctionObjArgs(callable: *mut PyObject, ...) -> *mut PyObject;
    fn PyObject_Call(callable: *mut PyObject, args: *mut PyObject, kwargs: *mut PyObject) -> *mut PyObject;
    fn PyObject_GetIter(object: *mut PyObject) -> *mut PyObject;
    fn PyIter_Next(iterator: *mut PyObject) -> *mut PyObject;
    fn PyIter_Send(iterator: *mut PyObject, value: *mut PyObject, result: *mut *mut PyObject) -> c_int;
    fn PyObject_GetAttr(object: *mut PyObject, name: *mut PyObject) -> *mut PyObject;
    fn PyObject_SetAttr(object: *mut PyObject, name: *mut PyObject, value: *mut PyObject) -> c_int;
    fn PyObject_SetItem(object: *mut PyObject, key: *mut PyObject, value: *mut PyObject) -> c_int;
    fn PyDict_SetItem(dict: *mut PyObject, key: *mut PyObject, value: *mut PyObject) -> c_int;
    fn PySet_Add(set: *mut PyObject, key: *mut PyObject) -> c_int;
    fn Py_DecRef(object: *mut PyObject);
    fn PyErr_WarnEx(class: *mut PyObject, text: *const c_char, level: Py_ssize_t) -> c_int;
}

type Fn1<A, R> = unsafe extern "C-unwind" fn(A) -> R;
type Fn2<A, B, R> = unsafe extern "C-unwind" fn(A, B) -> R;
type Fn3<A, B, C, R> = unsafe extern "C-unwind" fn(A, B, C) -> R;
type CallResult<'py> = PyResult<Bound<'py, PyAny>>;

/// Makes a call. If the thread is unwound inside it, it parks here for ever.
#[inline(always)]
fn park_on_unwind<R>(call: impl FnOnce() -> R) -> R {
    struct ParkOnUnwind;
    impl Drop for ParkOnUnwind {
        fn drop(&mut self) {
            loop {
                std::thread::sleep(std::time::Duration::MAX);
            }
        }
    }

    let guard = ParkOnUnwind;
    let result = call();
    std::mem::forget(guard);
    result
}

/// Operations on an object that may run Python code.
pub(crate) trait Run<'py> {
    /// `self(*args, **kwargs)`.
    fn run_with(
        &self,
        args: impl IntoPyObject<'py, Target = PyTuple>,
        kwargs: Option<&Bound<'py, PyDict>>,
    ) -> CallResult<'py>;

    /// `self(*args)`.
    fn run(&self, args: impl IntoPyObject<'py, Target = PyTuple>) -> CallResult<'py> {
        self.run_with(args, None)
    }

    /// `self.name(*args)`.
    fn run_method(&self, name: &str, args: impl IntoPyObject<'py, Target = PyTuple>) -> CallResult<'py>;

    /// `iter(self)`.
    fn iterate(&self) -> PyResult<Items<'py>>;

    /// `str(self)`.
    fn text(&self) -> PyResult<Bound<'py, PyString>>;
}

impl<'py> Run<'py> for Bound<'py, PyAny> {
    fn run_with(
        &self,
        args: impl IntoPyObject<'py, Target = PyTuple>,
        kwargs: Option<&Bound<'py, PyDict>>,
    ) -> CallResult<'py> {
        let args = args.into_bound_py_any(self.py())?;
        let kwargs = kwargs.map_or(null_mut(), Bound::as_ptr);
        let call = black_box(PyObject_Call as Fn3<_, _, _, _>);
        // Safety: a tuple, and a dict or null, all alive. The result is a new reference, or null with an exception set.
        unsafe {
            Bound::from_owned_ptr_or_err(self.py(), park_on_unwind(|| call(self.as_ptr(), args.as_ptr(), kwargs)))
        }
    }

    fn run_method(&self, name: &str, args: impl IntoPyObject<'py, Target = PyTuple>) -> CallResult<'py> {
        // pyo3 panics if it has no memory to convert a `&str`.
        self.getattr(PyString::from_bytes(self.py(), name.as_bytes())?)?
            .run(args)
    }

    fn iterate(&self) -> PyResult<Items<'py>> {
        let iter = black_box(PyObject_GetIter as Fn1<_, _>);
        // Safety: `self` is alive. The result is a new reference, or null with an exception set.
        let iterator = unsafe { Bound::from_owned_ptr_or_err(self.py(), park_on_unwind(|| iter(self.as_ptr()))) }?;
        Ok(Items(iterator.cast_into()?))
    }

    fn text(&self) -> PyResult<Bound<'py, PyString>> {
        Ok(self.py().get_type::<PyString>().run((self,))?.cast_into()?)
    }
}

/// A Python iterator that is advanced by [`next`].
pub(crate) struct Items<'py>(pub(crate) Bound<'py, PyIterator>);

impl<'py> Iterator for Items<'py> {
    type Item = CallResult<'py>;

    fn next(&mut self) -> Option<Self::Item> {
        next(&self.0)
    }
}

/// The next item of an iterator, which may be the caller's generator.
#[inline]
pub(crate) fn next<'py>(iterator: &Bound<'py, PyIterator>) -> Option<CallResult<'py>> {
    let py = iterator.py();
    let next = black_box(PyIter_Next as Fn1<_, _>);
    // Safety: the iterator is alive. The result is a new reference, or null with an exception set unless it is
    // exhausted.
    let item = unsafe { Bound::from_owned_ptr_or_opt(py, park_on_unwind(|| next(iterator.as_ptr()))) };
    item.map(Ok).or_else(|| PyErr::take(py).map(Err))
}

/// Where a coroutine has stopped.
pub(crate) enum Resumed<'py> {
    Yielded(Bound<'py, PyAny>),
    Returned(Bound<'py, PyAny>),
}

/// `coroutine.send(value)`, without a `StopIteration` for its result.
#[inline]
pub(crate) fn send<'py>(coroutine: &Bound<'py, PyAny>, value: &Bound<'py, PyAny>) -> PyResult<Resumed<'py>> {
    const PYGEN_RETURN: c_int = 0;
    let send = black_box(PyIter_Send as Fn3<_, _, _, _>);
    let mut result = null_mut();

    // Safety: both objects are borrowed, and `result` is valid for a write.
    let status = park_on_unwind(|| unsafe { send(coroutine.as_ptr(), value.as_ptr(), &raw mut result) });
    // Safety: the call has left a new reference there, or null with an exception set.
    let result = unsafe { Bound::from_owned_ptr_or_err(coroutine.py(), result) }?;
    Ok(if status == PYGEN_RETURN {
        Resumed::Returned(result)
    } else {
        Resumed::Yielded(result)
    })
}

/// Calls with zero or one argument. 10 to 30 ns faster than [`Run::run`].
#[inline]
pub(crate) fn call<'py>(callable: &Bound<'py, PyAny>, argument: Option<&Bound<'_, PyAny>>) -> CallResult<'py> {
    let end = null_mut::<PyObject>();
    let argument = argument.map_or(end, Bound::as_ptr);

    // Safety: both objects are borrowed, the list ends with a null pointer, and the result is a new reference or
    // null with an exception set.
    unsafe {
        let result = park_on_unwind(|| PyObject_CallFunctionObjArgs(callable.as_ptr(), argument, end));
        Bound::from_owned_ptr_or_err(callable.py(), result)
    }
}

/// Calls with three arguments, without a tuple.
#[inline]
pub(crate) fn call_three<'py>(
    callable: &Bound<'py, PyAny>,
    first: &Bound<'_, PyAny>,
    second: &Bound<'_, PyAny>,
    third: &Bound<'_, PyAny>,
) -> CallResult<'py> {
    let [a, b, c] = [first, second, third].map(Bound::as_ptr);
    // Safety: as in `call`.
    unsafe {
        let result =
            park_on_unwind(|| PyObject_CallFunctionObjArgs(callable.as_ptr(), a, b, c, null_mut::<PyObject>()));
        Bound::from_owned_ptr_or_err(callable.py(), result)
    }
}

/// `class.__new__(class, *arguments)`, in a third of the time. `None` if it is no class, or cannot have instances.
#[inline]
pub(crate) fn call_new<'py>(class: &Bound<'py, PyAny>, arguments: &Bound<'py, PyTuple>) -> Option<CallResult<'py>> {
    // Safety: since Python 3.10, any class may be asked for a slot. This one is null, or takes its class, a tuple and no
    // keywords. It returns a new reference, or null with an exception set.
    unsafe {
        let slot = PyType_GetSlot(class.cast::<PyType>().ok()?.as_type_ptr(), Py_tp_new);
        let new = std::mem::transmute::<*mut c_void, Option<Fn3<_, _, *mut PyObject, _>>>(slot)?;
        let instance = park_on_unwind(|| new(class.as_ptr(), arguments.as_ptr(), null_mut()));
        Some(Bound::from_owned_ptr_or_err(class.py(), instance))
    }
}

/// `getattr(object, name)`.
#[inline]
pub(crate) fn attribute<'py>(object: &Bound<'py, PyAny>, name: &Bound<'_, PyString>) -> CallResult<'py> {
    let get = black_box(PyObject_GetAttr as Fn2<_, _, _>);
    // Safety: both objects are alive. The result is a new reference, or null with an exception set.
    unsafe { Bound::from_owned_ptr_or_err(object.py(), park_on_unwind(|| get(object.as_ptr(), name.as_ptr()))) }
}

/// Where [`store`] puts a value.
#[derive(Clone, Copy)]
pub(crate) enum Place {
    Attribute,
    Item,
    /// The object is exactly a `dict`.
    DictItem,
}

/// `setattr(object, key, value)` or `object[key] = value`.
#[inline(always)]
pub(crate) fn store(
    place: Place,
    object: &Bound<'_, PyAny>,
    key: &Bound<'_, PyAny>,
    value: &Bound<'_, PyAny>,
) -> PyResult<()> {
    let set: Fn3<_, _, _, _> = black_box(match place {
        Place::Attribute => PyObject_SetAttr,
        Place::Item => PyObject_SetItem,
        Place::DictItem => PyDict_SetItem,
    });
    // Safety: all three objects are alive, and each of these functions checks their types.
    let status = unsafe { park_on_unwind(|| set(object.as_ptr(), key.as_ptr(), value.as_ptr())) };
    check(object.py(), status)
}

/// `set.add(key)`.
#[inline]
pub(crate) fn add(set: &Bound<'_, PySet>, key: &Bound<'_, PyAny>) -> PyResult<()> {
    let add = black_box(PySet_Add as Fn2<_, _, _>);
    // Safety: both objects are alive.
    check(set.py(), unsafe { park_on_unwind(|| add(set.as_ptr(), key.as_ptr())) })
}

/// A negative status means that an exception is set.
#[inline(always)]
fn check(py: Python<'_>, status: c_int) -> PyResult<()> {
    if status < 0 { Err(PyErr::fetch(py)) } else { Ok(()) }
}

/// Drops a reference that may be the last one to an object with a finalizer.
pub(crate) fn release(object: Bound<'_, PyAny>) {
    let release = black_box(Py_DecRef as Fn1<_, ()>);
    let object = object.into_ptr();
    // Safety: the reference is owned, and this thread is attached.
    unsafe { park_on_unwind(|| release(object)) }
}

/// `warnings.warn`, attributed to the calling Python code.
pub(crate) fn warn(class: &Bound<'_, PyAny>, text: &CStr) -> PyResult<()> {
    let warn = black_box(PyErr_WarnEx as Fn3<_, _, Py_ssize_t, _>);
    // Safety: both are alive, and the text is NUL-terminated.
    let status = unsafe { park_on_unwind(|| warn(class.as_ptr(), text.as_ptr(), 1)) };
    check(class.py(), status)
}
