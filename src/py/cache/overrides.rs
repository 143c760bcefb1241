//! Tells whether a method of `Cache` is still the native one. A subclass may override it, and a test may patch the class
//! or the instance. `get_value` and `set` must then call it.

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};

use super::Cache;
use crate::runtime::once::Once;

/// The name of a method, and the method before a program could replace it.
pub(super) struct NativeMethod(Once<(Py<PyString>, Py<PyAny>)>);

pub(super) static GET: NativeMethod = NativeMethod(Once::new());
pub(super) static PUT: NativeMethod = NativeMethod(Once::new());

pub(super) fn remember_native_methods(py: Python<'_>) -> PyResult<()> {
    for (native, name) in [(&GET, "get"), (&PUT, "put")] {
        let method = py.get_type::<Cache>().getattr(name)?;
        native
            .0
            .get_or_init(|| (PyString::intern(py, name).unbind(), method.unbind()));
    }
    Ok(())
}

impl NativeMethod {
    #[inline(always)]
    pub(super) fn is_used_by(&self, cache: &Bound<'_, Cache>) -> bool {
        let py = cache.py();
        let Some((name, native)) = self.0.get() else {
            return false;
        };
        if !cache.get_type().getattr(name).is_ok_and(|method| method.is(native)) {
            return false;
        }

        // Safety: the object is alive. The call returns a new reference, or null with an exception set.
        #[expect(unsafe_code, reason = "looking `__dict__` up by name costs a tenth of a hit")]
        let attributes = unsafe {
            Bound::from_owned_ptr_or_err(py, ffi::PyObject_GenericGetDict(cache.as_ptr(), std::ptr::null_mut()))
        };
        let lacks_it = |dict: &Bound<'_, PyDict>| dict.is_empty() || matches!(dict.contains(name), Ok(false));
        attributes.is_ok_and(|attributes| attributes.cast_exact().is_ok_and(lacks_it))
    }
}
