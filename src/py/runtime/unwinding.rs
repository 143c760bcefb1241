//! ```text
//!   Rust  ->  here  ->  Python code  ->  waits for the GIL while the process ends  ->  unwound up to here, and sleeps
//! ```
//! The way from Rust into Python code, in place of pyo3's `call` and `try_iter`.
//!
//! Up to 3.13, Python ends a daemon thread by unwinding its stack, when it asks for the GIL after the end of the process
//! has begun. Through pyo3's calls that aborts the process. Here the thread stops instead, as it does from 3.14 on.

#![expect(unsafe_code, reason = "Python's functions, with the word that they may unwind")]

use std::ffi::{CStr, c_char, c_int};
use std::hint::black_box;
use std::ptr::null_mut;

use pyo3::IntoPyObjectExt;
use pyo3::ffi::{Py_ssize_t, PyObject};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyIterator, PyString, PyTuple};

// pyo3 declares most of them, too, as never unwinding. The optimiser may believe either declaration, so those are called
// through a pointer that it cannot see through.
unsafe extern "C-unwind" {
    fn PyObject_CallFunctionObjArgs(callable: *mut PyObject, ...) -> *mut PyObject;
    fn PyObject_Call(callable: *mut PyObject, given: *mut PyObject, named: *mut PyObject) -> *mut PyObject;
    fn PyObject_GetIter(object: *mut PyObject) -> *mut PyObject;
    fn PyIter_Next(iterator: *mut PyObject) -> *mut PyObject;
    fn PyErr_WarnEx(class: *mut PyObject, text: *const c_char, level: Py_ssize_t) -> c_int;
}

type OfOne<A, R> = unsafe extern "C-unwind" fn(A) -> R;
type OfThree<A, B, C, R> = unsafe extern "C-unwind" fn(A, B, C) -> R;
type Answer<'py> = PyResult<Bound<'py, PyAny>>;

/// Makes a call. A thread that is unwound in it sleeps here for ever.
#[inline(always)]
fn guarded<R>(call: impl FnOnce() -> R) -> R {
    struct Sleeps;
    impl Drop for Sleeps {
        fn drop(&mut self) {
            loop {
                std::thread::park();
            }
        }
    }
    let guard = Sleeps;
    let answer = call();
    std::mem::forget(guard);
    answer
}

/// What may run Python code of an object.
pub(crate) trait Run<'py> {
    /// `self(*given, **named)`.
    fn run_with(
        &self,
        given: impl IntoPyObject<'py, Target = PyTuple>,
        named: Option<&Bound<'py, PyDict>>,
    ) -> Answer<'py>;

    /// `self(*given)`.
    fn run(&self, given: impl IntoPyObject<'py, Target = PyTuple>) -> Answer<'py> {
        self.run_with(given, None)
    }

    /// `self.name(*given)`.
    fn run_method(&self, name: &str, given: impl IntoPyObject<'py, Target = PyTuple>) -> Answer<'py>;

    /// `iter(self)`.
    fn iterate(&self) -> PyResult<Items<'py>>;

    /// `str(self)`.
    fn text(&self) -> PyResult<Bound<'py, PyString>>;
}

impl<'py> Run<'py> for Bound<'py, PyAny> {
    fn run_with(
        &self,
        given: impl IntoPyObject<'py, Target = PyTuple>,
        named: Option<&Bound<'py, PyDict>>,
    ) -> Answer<'py> {
        let (given, named) = (given.into_bound_py_any(self.py())?, named.map_or(null_mut(), Bound::as_ptr));
        let call = black_box(PyObject_Call as OfThree<_, _, _, _>);
        // Safety: a tuple, and a dict or null, all alive. The answer is a new reference, or null with an exception set.
        unsafe { Bound::from_owned_ptr_or_err(self.py(), guarded(|| call(self.as_ptr(), given.as_ptr(), named))) }
    }

    fn run_method(&self, name: &str, given: impl IntoPyObject<'py, Target = PyTuple>) -> Answer<'py> {
        self.getattr(name)?.run(given)
    }

    fn iterate(&self) -> PyResult<Items<'py>> {
        let iter = black_box(PyObject_GetIter as OfOne<_, _>);
        // Safety: it is alive. The answer is a new reference, or null with an exception set.
        let iterator = unsafe { Bound::from_owned_ptr_or_err(self.py(), guarded(|| iter(self.as_ptr()))) }?;
        Ok(Items(iterator.cast_into()?))
    }

    fn text(&self) -> PyResult<Bound<'py, PyString>> {
        Ok(self.py().get_type::<PyString>().run((self,))?.cast_into()?)
    }
}

/// An iterator of Python's, whose items are taken by [`next`].
pub(crate) struct Items<'py>(pub(crate) Bound<'py, PyIterator>);

impl<'py> Iterator for Items<'py> {
    type Item = Answer<'py>;

    fn next(&mut self) -> Option<Self::Item> {
        next(&self.0)
    }
}

/// The next of an iterator, which may be a generator of the caller's.
#[inline]
pub(crate) fn next<'py>(iterator: &Bound<'py, PyIterator>) -> Option<Answer<'py>> {
    let (py, next) = (iterator.py(), black_box(PyIter_Next as OfOne<_, _>));
    // Safety: it is alive. The answer is a new reference, or null, with an exception set unless it is at its end.
    let item = unsafe { Bound::from_owned_ptr_or_opt(py, guarded(|| next(iterator.as_ptr()))) };
    item.map(Ok).or_else(|| PyErr::take(py).map(Err))
}

/// Calls with one argument, or none, that the caller keeps alive: 10 to 30 ns quicker than [`Run::run`].
#[inline]
pub(crate) fn call<'py>(callable: &Bound<'py, PyAny>, arguments: &[*mut PyObject]) -> Answer<'py> {
    let nothing = null_mut::<PyObject>();
    let first = arguments.first().copied().unwrap_or(nothing);
    // Safety: callable and argument are alive, the list ends with a null pointer, and the answer is a new reference or
    // null with an exception set.
    unsafe {
        let answer = guarded(|| PyObject_CallFunctionObjArgs(callable.as_ptr(), first, nothing));
        Bound::from_owned_ptr_or_err(callable.py(), answer)
    }
}

/// `warnings.warn`, in the name of the Python code that called.
pub(crate) fn warn(class: &Bound<'_, PyAny>, text: &CStr) -> PyResult<()> {
    let warn = black_box(PyErr_WarnEx as OfThree<_, _, Py_ssize_t, _>);
    // Safety: both are alive, and the text ends with a zero. Below zero, an exception is set.
    let status = unsafe { guarded(|| warn(class.as_ptr(), text.as_ptr(), 1)) };
    if status < 0 { Err(PyErr::fetch(class.py())) } else { Ok(()) }
}
