//! The hit path of a cache that tracks transactions. `_backends/tracked.py` overrides its reads in Python, which most callers
//! do not need.
//!
//! Invariant: a read is native only while the caller's transactions have changed neither the database nor the cache.

use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::cache::{Cache, TransactionHooks};
use crate::runtime::unwinding::call;

impl Cache {
    /// Whether the caller's read may bypass the method `get`. After a miss, it must call [`Self::note_native_miss`], or
    /// leave that to Python code.
    #[inline(always)]
    pub(crate) fn hits_natively(cache: &Bound<'_, Self>) -> PyResult<bool> {
        match cache.get().transaction_hooks.get() {
            None => Ok(Self::reads_natively(cache)),
            Some(hooks) => cache.get().has_no_own_changes(cache.py(), hooks),
        }
    }

    #[inline(never)]
    fn has_no_own_changes(&self, py: Python<'_>, hooks: &TransactionHooks) -> PyResult<bool> {
        if self.memoizes_in_python.load(Ordering::Relaxed) {
            return Ok(false);
        }
        Ok(!call(hooks.has_changes.bind(py), None)?.is_truthy()?)
    }

    /// Tells the caller's transactions that it has missed a key.
    #[cold]
    pub(crate) fn note_native_miss(&self, prefix: &[u8], key: &Bound<'_, PyAny>) -> PyResult<()> {
        let Some(hooks) = self.transaction_hooks.get() else {
            return Ok(());
        };

        let py = key.py();
        let full_key = PyString::from_bytes(py, prefix)?.add(key)?;
        call(hooks.note_miss.bind(py), Some(&full_key)).map(drop)
    }
}
