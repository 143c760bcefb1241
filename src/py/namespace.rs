//! The native base class of namespaces: their hit path. `namespace.py` has everything else.

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};
use pyo3::{PyTraverseError, PyVisit};

use super::errors::raise;
use super::generations::{Levels, Seen};
use super::handle::Cache;
use super::key_text::KeyText;
use super::lookup::{Lookup, Reader};
use super::read_through::{Freshness, NoHit, ReadThrough};
use super::runtime::unwinding::Run;
use crate::model::key::Key;

/// The base class of namespaces. It serves their hits.
#[pyclass(frozen, subclass, name = "_Scope", module = "distributed_consistent_cache")]
pub(super) struct Scope {
    cache: Py<Cache>,
    levels: Levels,
}

impl Scope {
    /// Writes the key with the namespace's prefix. Returns `None` if Python code must make the call.
    #[inline(always)]
    fn write_key<'c, 'py>(
        &'c self,
        key: &Bound<'py, PyAny>,
        text: &mut KeyText,
        seen: &mut Seen,
    ) -> PyResult<Option<Reader<'c, 'py>>> {
        let py = key.py();
        let Some(key) = key.cast_exact::<PyString>().ok().and_then(|key| key.to_str().ok()) else { return Ok(None) };
        if !Cache::reads_natively(self.cache.bind(py)) {
            return Ok(None);
        }
        let reader = Reader::new(py, self.cache.get())?;
        let has_prefix = self.levels.write_prefix(&reader, text, seen)?;
        text.push(key.as_bytes());
        Ok(has_prefix.then_some(reader))
    }
}

#[pymethods]
impl Scope {
    /// names: those of the namespace and the ones around it, outermost first.
    #[new]
    fn new(cache: Py<Cache>, names: Vec<Bound<'_, PyString>>) -> Self {
        Self { cache, levels: Levels::new(&names) }
    }

    /// See `Cache.get`.
    #[pyo3(signature = (key, default=None, *, read_quorum=None, copy=None))]
    fn get<'py>(
        slf: &Bound<'py, Self>,
        key: &Bound<'py, PyAny>,
        default: Option<&Bound<'py, PyAny>>,
        read_quorum: Option<&Bound<'py, PyAny>>,
        copy: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (scope, mut text, mut seen) = (slf.get(), KeyText::new(), Seen::default());
        let options = scope.cache.get().read_options(read_quorum, copy)?;
        let Some(reader) = scope.write_key(key, &mut text, &mut seen)? else {
            return slf.as_any().run_method("_get", (key, default, read_quorum, copy, seen.entries(slf.py())?));
        };
        let found = reader.get(Key::new(text.bytes()).map_err(raise)?, options)?;
        reader.entry(found, default).map(Bound::into_any)
    }

    /// Returns the result of `get` if this process has it, or a `_NoHit`.
    fn _get_here<'py>(
        &self,
        key: &Bound<'py, PyAny>,
        default: Option<&Bound<'py, PyAny>>,
        read_quorum: Option<&Bound<'py, PyAny>>,
        copy: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (mut text, mut seen) = (KeyText::new(), Seen::default());
        let options = self.cache.get().read_options(read_quorum, copy)?;
        if let Some(reader) = self.write_key(key, &mut text, &mut seen)? {
            match reader.get_here(Key::new(text.bytes()).map_err(raise)?, options)? {
                Lookup::Unknown => {}
                found => return reader.entry(found, default).map(Bound::into_any),
            }
        }
        NoHit::new(key.py(), None, &seen)
    }

    /// Returns a fresh value if this process has it, or a `_NoHit`. options:
    /// the keyword arguments of `get_or_compute`.
    fn _find_fresh<'py>(&self, key: &Bound<'py, PyAny>, options: &Bound<'py, PyDict>) -> PyResult<Bound<'py, PyAny>> {
        let (mut ttl, mut stale, mut refresh_ahead, mut copy) =
            (key.py().None().into_bound(key.py()), None, None, None);
        for (name, value) in options.iter().filter(|(_, value)| !value.is_none()) {
            match name.cast::<PyString>()?.to_str()? {
                "ttl" => ttl = value,
                "stale" => stale = Some(value),
                "refresh_ahead" => refresh_ahead = Some(value),
                "copy" => copy = Some(value),
                _ => {}
            }
        }
        let freshness = Freshness::of(&ttl, stale.as_ref(), refresh_ahead.as_ref());
        let options = self.cache.get().read_options(None, copy.as_ref())?;
        let read = ReadThrough { levels: Some(&self.levels), freshness, options };
        let (Ok(result) | Err(result)) = read.find_object(self.cache.bind(key.py()), key)?;
        Ok(result)
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.cache)
    }
}
