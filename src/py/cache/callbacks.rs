//! The Python functions that native methods of `Cache` call. The package registers them when it is imported.

use std::sync::{PoisonError, RwLock};

use pyo3::exceptions::PyImportError;
use pyo3::prelude::*;

use super::Cache;
use crate::calls::caller::Reply;
use crate::runtime::unwinding::Run;

/// `_core.pyi` has their types.
pub(super) struct Callbacks {
    /// Returns the coroutine that continues a `get_or_compute`.
    pub(super) resume: Py<PyAny>,
    /// Closes the connections that event loops have for a closed cache.
    pub(super) after_close: Py<PyAny>,
    /// Keeps the caller's guarded sets from losing to its own `clear`.
    pub(super) before_clear: Py<PyAny>,
    /// Keeps closures from getting the restored results of other closures.
    pub(super) after_restore: Py<PyAny>,
    /// Tells the caller's guarded sets whether `get_value` has found a key.
    pub(super) note_read: Py<PyAny>,
    /// Runs a remove of a cache with `guard_sets`.
    guarded_remove: Py<PyAny>,
}

/// Replaced if the package is imported anew, because its new modules have their own state. The old ones are leaked: a call
/// may still be using them.
static CALLBACKS: RwLock<Option<&Callbacks>> = RwLock::new(None);

pub(super) fn callbacks() -> PyResult<&'static Callbacks> {
    let registered = *CALLBACKS.read().unwrap_or_else(PoisonError::into_inner);
    registered.ok_or_else(|| PyImportError::new_err("distributed_consistent_cache is not fully imported"))
}

/// Hands a remove of a cache with `guard_sets` to `_entries.py`, which records the delete for guarded sets.
///
/// `condition` is the method's second argument: a timestamp, or the expected one.
#[cold]
pub(super) fn guarded_remove(
    cache: &Bound<'_, Cache>,
    method: &str,
    keys: &Bound<'_, PyAny>,
    condition: Option<&Bound<'_, PyAny>>,
    write_quorum: Option<&Bound<'_, PyAny>>,
) -> Reply {
    let remove = callbacks()?.guarded_remove.bind(cache.py());
    remove
        .run((cache, method, keys, condition, write_quorum))
        .map(Bound::unbind)
}

/// Registers the functions that the native methods of `Cache` call.
#[pyfunction(name = "_set_callbacks")]
#[pyo3(signature = (*, resume, after_close, before_clear, after_restore, note_read, guarded_remove))]
pub(super) fn set_callbacks(
    resume: Py<PyAny>,
    after_close: Py<PyAny>,
    before_clear: Py<PyAny>,
    after_restore: Py<PyAny>,
    note_read: Py<PyAny>,
    guarded_remove: Py<PyAny>,
) {
    let callbacks = Box::new(Callbacks {
        resume,
        after_close,
        before_clear,
        after_restore,
        note_read,
        guarded_remove,
    });
    *CALLBACKS.write().unwrap_or_else(PoisonError::into_inner) = Some(Box::leak(callbacks));
}
