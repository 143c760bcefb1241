//! The hit path of read-through calls: `get_or_compute` and memoized functions, in a namespace or not. A fresh hit is
//! returned at once. For anything else Python code gets a `_NoHit`, which holds what has been read so far.

use pyo3::prelude::*;
use pyo3::types::{PyFloat, PyString, PyTuple};

use super::convert;
use super::errors::{is_unreadable, raise};
use super::generations::{Levels, Seen};
use super::handle::Cache;
use super::key_text::KeyText;
use super::lookup::{Lookup, Options, Reader};
use crate::model::key::Key;
use crate::model::lifetime::Ttl;

/// What the native hit path has read for a call that it cannot answer.
#[pyclass(frozen, name = "_NoHit", module = "distributed_consistent_cache")]
pub(super) struct NoHit {
    /// The result of `get` for the key, or None if it was not read.
    #[pyo3(get)]
    found: Option<Py<PyTuple>>,
    /// The results of `get` for the markers of its namespaces, outermost
    /// first, as far as they were read.
    #[pyo3(get)]
    markers: Py<PyTuple>,
}

impl NoHit {
    pub(super) fn new<'py>(
        py: Python<'py>,
        found: Option<Bound<'py, PyTuple>>,
        seen: &Seen,
    ) -> PyResult<Bound<'py, PyAny>> {
        Ok(Bound::new(py, Self { found: found.map(Bound::unbind), markers: seen.entries(py)?.unbind() })?.into_any())
    }
}

/// When a hit can be returned without a look at the caching policy.
#[derive(Clone, Copy)]
pub(super) enum Freshness {
    Always,
    /// While its entry lives for more than this many milliseconds.
    Margin(u64),
    Never,
}

impl Freshness {
    /// From the arguments of `get_or_compute`. Python code reports those that are invalid.
    #[inline]
    pub(super) fn of(
        ttl: &Bound<'_, PyAny>,
        stale: Option<&Bound<'_, PyAny>>,
        refresh_ahead: Option<&Bound<'_, PyAny>>,
    ) -> Self {
        if stale.is_none() && refresh_ahead.is_none() {
            return Self::Always;
        }
        let seconds = margin_seconds(ttl, stale, refresh_ahead).filter(|_| !ttl.is_none());
        seconds.map_or(Self::Never, |seconds| Self::Margin((seconds * 1000.0).ceil() as u64))
    }
}

/// The remaining TTL below which a value is stale or due for a refresh. See `Policy.is_fresh` and `Policy.needs_refresh`.
fn margin_seconds(
    ttl: &Bound<'_, PyAny>,
    stale: Option<&Bound<'_, PyAny>>,
    refresh_ahead: Option<&Bound<'_, PyAny>>,
) -> Option<f64> {
    let seconds = |given| match convert::given_ttl("ttl", given) {
        Ok(Ttl::For(time)) => Some(time.as_secs_f64()),
        _ => None,
    };
    let stale = stale.map_or(Some(0.0), seconds)?;
    let Some(fraction) = refresh_ahead else { return Some(stale) };
    let fraction = fraction.cast_exact::<PyFloat>().ok()?.value();
    if !(0.0..1.0).contains(&fraction) || ttl.is_callable() {
        return None;
    }
    Some(stale + (1.0 - fraction) * seconds(ttl)?)
}

/// A fresh value, or a `_NoHit`.
pub(super) type Outcome<'py> = Result<Bound<'py, PyAny>, Bound<'py, PyAny>>;

/// One kind of read-through lookup.
#[derive(Clone, Copy)]
pub(super) struct ReadThrough<'a> {
    pub(super) levels: Option<&'a Levels>,
    pub(super) freshness: Freshness,
    pub(super) options: Options,
}

impl ReadThrough<'_> {
    /// Looks up a key that is a Python object. Returns a fresh value or a `_NoHit`.
    pub(super) fn find_object<'py>(self, cache: &Bound<'py, Cache>, key: &Bound<'py, PyAny>) -> PyResult<Outcome<'py>> {
        match key.cast::<PyString>().ok().and_then(|key| key.to_str().ok()) {
            Some(key) => self.find(cache, key.as_bytes()),
            None => NoHit::new(cache.py(), None, &Seen::default()).map(Err),
        }
    }

    /// Looks up a key without I/O.
    #[inline]
    pub(super) fn find<'py>(self, cache: &Bound<'py, Cache>, key: &[u8]) -> PyResult<Outcome<'py>> {
        let (py, mut seen) = (cache.py(), Seen::default());
        if !Cache::reads_natively(cache) {
            return NoHit::new(py, None, &seen).map(Err);
        }
        let reader = Reader::new(py, cache.get())?;
        let found = match self.levels {
            None => reader.get_here(Key::new(key).map_err(raise)?, self.options),
            Some(levels) => {
                let mut text = KeyText::new();
                if !levels.write_prefix(&reader, &mut text, &mut seen)? {
                    return NoHit::new(py, None, &seen).map(Err);
                }
                text.push(key);
                reader.get_here(Key::new(text.bytes()).map_err(raise)?, self.options)
            }
        };
        self.freshness.judge(&reader, found, &seen)
    }
}

impl Freshness {
    /// Turns the result of a lookup into an outcome.
    #[inline(always)]
    pub(super) fn judge<'py>(
        self,
        reader: &Reader<'_, 'py>,
        found: PyResult<Lookup<'py>>,
        seen: &Seen,
    ) -> PyResult<Outcome<'py>> {
        match (found, self) {
            (Ok(Lookup::Hit(value, ..)), Self::Always) => Ok(Ok(value)),
            (Ok(Lookup::Hit(value, _, lifetime)), Self::Margin(ms)) if reader.outlives(lifetime, ms) => Ok(Ok(value)),
            (found, _) => no_hit(reader, found, seen).map(Err),
        }
    }
}

#[cold]
fn no_hit<'py>(reader: &Reader<'_, 'py>, found: PyResult<Lookup<'py>>, seen: &Seen) -> PyResult<Bound<'py, PyAny>> {
    let found = match found {
        Ok(Lookup::Unknown) => None,
        // An unreadable entry is a miss: it is recomputed and overwritten.
        Err(error) if is_unreadable(reader.py, &error) => Some(reader.entry(Lookup::Miss, None)?),
        found => Some(reader.entry(found?, None)?),
    };
    NoHit::new(reader.py, found, seen)
}
