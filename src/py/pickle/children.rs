//! Iterates over the items of a dict or a list without calling Python code, for `records` and for weighing hot values.
//!
//! With a GIL the items are borrowed, so their reference counts show whether they are shared. Without one, other threads
//! may change a container at any time: each item is owned, and some may be missing or come twice.

#![expect(
    unsafe_code,
    reason = "pyo3's iterators own each item, and panic when a dict is changed"
)]

use std::ptr::null_mut;

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::sync::critical_section::with_critical_section;
use pyo3::types::{PyDict, PyList};

#[cfg(not(Py_GIL_DISABLED))]
type Child<'a, 'py> = Borrowed<'a, 'py, PyAny>;
#[cfg(Py_GIL_DISABLED)]
type Child<'a, 'py> = Bound<'py, PyAny>;

/// The keys and values of a dict.
///
/// # Safety
/// While an item is in use, the thread must not run Python code or release the GIL.
#[inline(always)]
pub(crate) unsafe fn pairs<'a, 'py>(dict: &'a Bound<'py, PyDict>) -> impl Iterator<Item = [Child<'a, 'py>; 2]> {
    let mut position = 0;
    std::iter::from_fn(
        #[inline(always)]
        move || {
            let mut key = null_mut();
            let mut value = null_mut();

            // Safety: a position outside the dict ends the iteration. The GIL or the dict's lock keeps both objects alive.
            with_critical_section(dict, || unsafe {
                let has_next = ffi::PyDict_Next(dict.as_ptr(), &raw mut position, &raw mut key, &raw mut value) != 0;
                has_next.then(|| [child(dict.py(), key), child(dict.py(), value)])
            })
        },
    )
}

/// The keys and values of a dict that Python code may change meanwhile.
#[inline]
pub(crate) fn owned_pairs<'py>(dict: &Bound<'py, PyDict>) -> impl Iterator<Item = [Bound<'py, PyAny>; 2]> {
    // Safety: each item gets a reference of its own before any other code runs.
    unsafe { pairs(dict) }.map(|pair| pair.map(|child| Bound::clone(&child)))
}

/// The item of a list at an index, or `None` if the list has become shorter.
///
/// # Safety
/// The obligations of [`pairs`] apply.
#[inline(always)]
pub(crate) unsafe fn item<'a, 'py>(list: &'a Bound<'py, PyList>, index: usize) -> Option<Child<'a, 'py>> {
    #[cfg(Py_GIL_DISABLED)]
    return list.get_item(index).ok();

    // Safety: the call returns a borrowed reference, which the GIL keeps alive, or null with an exception set.
    #[cfg(not(Py_GIL_DISABLED))]
    unsafe {
        Borrowed::from_ptr_or_err(list.py(), ffi::PyList_GetItem(list.as_ptr(), index as ffi::Py_ssize_t)).ok()
    }
}

/// Whether an item is known to have no reference but its container's, so that it occurs once in a value.
#[inline(always)]
pub(crate) fn is_unshared(object: &Bound<'_, PyAny>) -> bool {
    // Safety: the object is alive.
    cfg!(not(Py_GIL_DISABLED)) && unsafe { ffi::Py_REFCNT(object.as_ptr()) } == 1
}

/// For tables of the objects that were seen: Fibonacci hashing, with the good high bits folded into the low ones.
#[inline(always)]
pub(crate) const fn address_hash(address: usize) -> u64 {
    let product = (address as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    product ^ product >> 32
}

/// # Safety
/// `object` must be alive. With a GIL, it must stay so for `'a`.
#[inline(always)]
unsafe fn child<'a, 'py>(py: Python<'py>, object: *mut ffi::PyObject) -> Child<'a, 'py> {
    // Safety: the caller guarantees it.
    let borrowed = unsafe { Borrowed::<'a, 'py, PyAny>::from_ptr(py, object) };
    #[cfg(Py_GIL_DISABLED)]
    let borrowed = borrowed.to_owned();
    borrowed
}
