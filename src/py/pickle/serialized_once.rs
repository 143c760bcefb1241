//! The class `_SerializedOnce`. A call that may try several writes passes it in place of its value, because serializing runs
//! user code: pickling a lazy queryset sends its query.
//!
//! Invariant: it serves one call on one cache, so its bytes have that cache's format.

use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use pyo3::{PyTraverseError, PyVisit};

use crate::runtime::once::Once;
use dcc_model::value::Form;

/// The bytes of a value, which several writes can use without a copy.
pub(crate) enum SharedBytes {
    Pickle(Py<PyBytes>),
    Native(Arc<Vec<u8>>, Form),
}

/// Stands for a value in a write. The first write serializes the value,
/// and later ones use the same bytes.
#[pyclass(frozen, name = "_SerializedOnce", module = "distributed_consistent_cache")]
pub(crate) struct SerializedOnce {
    /// The value that it stands for.
    #[pyo3(get)]
    pub(super) value: Py<PyAny>,
    pub(super) bytes: Once<SharedBytes>,
}

#[pymethods]
impl SerializedOnce {
    #[new]
    const fn new(value: Py<PyAny>) -> Self {
        Self {
            value,
            bytes: Once::new(),
        }
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.value)
    }
}
