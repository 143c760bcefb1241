//! ```text
//!   report("ada")  ->  one short text?  yes: its key, shop.report('ada')  ->  a hit: the result
//!                                        no, or a miss                     ->  `_call`, `_missed`: _memoize.py
//! ```
//! The quick way of a memoized function: what tells its most usual calls apart, where Python would take longer than the get.

use std::sync::atomic::{AtomicU64, Ordering};

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString, PyTuple};
use pyo3::{PyTraverseError, PyVisit, intern};

use super::engine::Engine;
use super::errors::is_cache_error;
use super::handle::Cache;
use super::runtime::unwinding::Run;
use crate::model::key::Key;

/// What a memoized function is made of: it finds results that are at hand.
#[pyclass(frozen, subclass, name = "_Memo", module = "distributed_consistent_cache")]
pub(super) struct Memo {
    cache: Py<Cache>,
    opening: String,
    /// What follows the only argument in a key, and how long that may be. Nothing if all calls are told apart in Python.
    ending: Option<(String, usize)>,
    hits: AtomicU64,
}

/// The result of looking up a memoized call.
enum MemoLookup<'py> {
    Result(Bound<'py, PyAny>),
    Nothing,
    Raised(PyErr),
    /// The cache has not been asked yet.
    Unknown,
}

impl Memo {
    #[inline]
    fn find<'py>(&self, given: &Bound<'py, PyTuple>, named: Option<&Bound<'py, PyDict>>) -> Option<MemoLookup<'py>> {
        let (py, (ending, chars_max)) = (given.py(), self.ending.as_ref()?);
        if self.cache.get().memoizes_in_python.load(Ordering::Relaxed)
            || given.len() != 1
            || named.is_some_and(|named| !named.is_empty())
        {
            return None;
        }
        let first = given.get_borrowed_item(0).ok()?;
        let first = first.cast_exact::<PyString>().ok()?;
        let text = first.to_str().ok()?;
        // What Python writes between quotes as it is.
        let is_plain = |byte: u8| matches!(byte, b' '..=b'~') && byte != b'\'' && byte != b'\\';
        if text.len() > *chars_max || !text.bytes().all(is_plain) {
            return None;
        }
        let mut key = String::with_capacity(self.opening.len() + text.len() + ending.len() + 2);
        for part in [&*self.opening, "'", text, "'", ending] {
            key.push_str(part);
        }
        let cache = self.cache.get();
        let key = Key::new(key.as_bytes()).ok()?;
        let found = match cache.engine().ok()? {
            // A result without its function's tag needs another check, in Python.
            Engine::Servers(servers) => cache.read_near(py, servers, key, None, true),
            nodes @ Engine::Nodes(_) => cache.read_here(py, nodes, key, None, None),
        };
        let found = match found {
            Ok(found) => found?,
            // Whoever looks again meets the same error of the cache. But Ctrl-C, or a time limit, comes only once.
            Err(error) => return (!is_cache_error(py, &error)).then_some(MemoLookup::Raised(error)),
        };
        if found.is(&cache.miss) {
            return Some(MemoLookup::Nothing);
        }
        self.hits.fetch_add(1, Ordering::Relaxed);
        Some(MemoLookup::Result(found.get_item(0).ok()?))
    }
}

#[pymethods]
impl Memo {
    /// ending: what follows the only argument in a key, or None.
    /// chars_max: how long that argument may be.
    #[new]
    fn new(cache: Py<Cache>, opening: String, ending: Option<String>, chars_max: usize) -> Self {
        Self { cache, opening, ending: ending.map(|ending| (ending, chars_max)), hits: AtomicU64::new(0) }
    }

    /// Calls that were answered here.
    #[getter]
    fn _hits(&self) -> u64 {
        self.hits.load(Ordering::Relaxed)
    }

    /// Return what the function returned for these arguments, or call it.
    #[pyo3(signature = (*given, **named))]
    fn __call__<'py>(
        slf: &Bound<'py, Self>,
        given: &Bound<'py, PyTuple>,
        named: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        match slf.get().find(given, named).unwrap_or(MemoLookup::Unknown) {
            MemoLookup::Result(result) => Ok(result),
            MemoLookup::Raised(error) => Err(error),
            MemoLookup::Nothing => slf.getattr(intern!(slf.py(), "_missed"))?.run_with(given, named),
            MemoLookup::Unknown => slf.getattr(intern!(slf.py(), "_call"))?.run_with(given, named),
        }
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.cache)
    }
}
