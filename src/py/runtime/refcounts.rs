//! Deferred reference counting (PEP 703) for caches and memoized functions that other threads call often. Otherwise every
//! load of such an object from a global would update its reference count, and the threads would contend for that.
//!
//! Only the garbage collector frees such an object, so it is deferred late, and never with a GIL.

use std::sync::atomic::{AtomicU32, Ordering};

use pyo3::prelude::*;

use dcc_core::system::stripes::{FREE_THREADED, stripe};

/// Calls from other threads after which the count is deferred. Short-lived objects stay below it, and are freed at once.
const FOREIGN_CALLS_MAX: u32 = 10_000;

/// Counts the calls of an object by threads other than the one that made it.
pub(crate) struct ForeignCalls {
    own_stripe: u32,
    count: AtomicU32,
}

impl ForeignCalls {
    pub(crate) fn new() -> Self {
        Self {
            own_stripe: stripe() as u32,
            count: AtomicU32::new(0),
        }
    }

    /// Notes a call of `object`, which owns this counter.
    #[inline(always)]
    pub(crate) fn note(&self, object: &Bound<'_, PyAny>) {
        if FREE_THREADED
            && self.count.load(Ordering::Relaxed) < FOREIGN_CALLS_MAX
            && stripe() as u32 != self.own_stripe
            && self.count.fetch_add(1, Ordering::Relaxed) + 1 == FOREIGN_CALLS_MAX
        {
            defer(object);
        }
    }
}

// On Windows, only the functions that pyo3 declares are linked.
#[cfg(all(Py_GIL_DISABLED, Py_3_14, unix))]
#[expect(unsafe_code, reason = "pyo3 has no binding for it")]
fn defer(object: &Bound<'_, PyAny>) {
    unsafe extern "C" {
        fn PyUnstable_Object_EnableDeferredRefcount(object: *mut pyo3::ffi::PyObject) -> std::ffi::c_int;
    }
    // Safety: the object is alive. Any attached thread may call this, and it cannot fail.
    unsafe { PyUnstable_Object_EnableDeferredRefcount(object.as_ptr()) };
}

#[cfg(not(all(Py_GIL_DISABLED, Py_3_14, unix)))]
const fn defer(_: &Bound<'_, PyAny>) {}
