//! The methods of `Cache` that read one key.

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyTuple};
use pyo3::{IntoPyObjectExt, ffi};

use super::Cache;
use crate::arguments::convert;
use crate::arguments::timestamps::seconds_left;
use crate::calls::caller::{CacheOps, Reply};
use crate::engine::Engine;
use crate::errors::raise;
use crate::hit::lookup::{Lookup, Options, Reader};
use crate::runtime::once::{Once, intern};
use crate::runtime::unwinding::Run;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_core::values::layout::tags_of;
use dcc_embedded::cluster::get::ReadResult;
use dcc_embedded::runtime::Wait;
use dcc_model::key::Key;
use dcc_model::known::Read;
use dcc_model::lifetime::RemainingTtl;

/// `Cache.get`, before a program can replace it.
static NATIVE_GET: Once<Py<PyAny>> = Once::new();

pub(super) fn remember_native_get(py: Python<'_>) -> PyResult<()> {
    let get = py.get_type::<Cache>().getattr("get")?;
    NATIVE_GET.get_or_init(|| get.unbind());
    Ok(())
}

/// Whether `cache.get` is the native method. A subclass may override it, and a test may patch the class or the instance.
#[inline(always)]
fn has_native_get(cache: &Bound<'_, Cache>) -> bool {
    let py = cache.py();
    let name = intern!(py, "get");
    let of_class = cache.get_type().getattr(name);
    if !of_class.is_ok_and(|method| NATIVE_GET.get().is_some_and(|native| method.is(native))) {
        return false;
    }

    // Safety: the object is alive. The call returns a new reference, or null with an exception set.
    #[expect(unsafe_code, reason = "looking `__dict__` up by name costs a tenth of a hit")]
    let attributes =
        unsafe { Bound::from_owned_ptr_or_err(py, ffi::PyObject_GenericGetDict(cache.as_ptr(), std::ptr::null_mut())) };
    let lacks_get = |dict: &Bound<'_, PyDict>| dict.is_empty() || matches!(dict.contains(name), Ok(false));
    attributes.is_ok_and(|attributes| attributes.cast_exact().is_ok_and(lacks_get))
}

/// `get_value` for a cache that has another `get`, or whose guarded sets must learn of the read.
#[inline(never)]
fn get_value_through_get<'py>(
    cache: &Bound<'py, Cache>,
    key: &Bound<'py, PyAny>,
    default: Option<&Bound<'py, PyAny>>,
) -> PyResult<Bound<'py, PyAny>> {
    let py = cache.py();
    let found = if has_native_get(cache) {
        Cache::get(cache, key, default, None, None)?.into_any()
    } else {
        cache.getattr(intern!(py, "get"))?.run((key, default))?
    };

    if cache.get().guards_sets {
        let is_found = found.get_item(1)?.ge(0)?;
        cache.getattr(intern!(py, "_note_read"))?.run((key, is_found))?;
    }
    found.get_item(0)
}

#[pymethods]
impl Cache {
    /// Returns `(value, timestamp)` of the key's newest known write, or
    /// `(default, -1)` for a miss. The entry becomes the most recently used
    /// on its node.
    ///
    /// read_quorum: how many owners to ask; the newest answer wins. None
    /// uses the cache's setting.
    /// "all" means every reachable replica, even if only one is left. An int
    /// requires that many, or all if a fleet has fewer replicas.
    ///
    /// copy: with False, a mutable value may be the same object that other
    /// reads return, so do not modify it. None uses the cache's setting.
    ///
    /// Raises SerializationError if the value cannot be unpickled,
    /// QuorumError if too few owners responded, and TypeError, ValueError
    /// or KeyTooLargeError for an invalid key. The cache is unchanged.
    ///
    /// >>> cache.get("user:1")
    /// ({'name': 'Ada'}, 1)
    /// >>> cache.get("missing")
    /// (None, -1)
    #[pyo3(signature = (key, default=None, *, read_quorum=None, copy=None))]
    pub(crate) fn get<'py>(
        slf: &Bound<'py, Self>,
        key: &Bound<'py, PyAny>,
        default: Option<&Bound<'py, PyAny>>,
        read_quorum: Option<&Bound<'py, PyAny>>,
        copy: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let cache = slf.get();
        cache.foreign_calls.note(slf.as_any());
        let options = cache.read_options(read_quorum, copy)?;
        let reader = Reader::new(slf.py(), cache)?;
        let options = Options {
            asks_servers: true,
            ..options
        };

        reader.get(
            Key::stored(convert::key_bytes(key)?),
            options,
            #[inline(always)]
            |found| reader.entry(found?, default),
        )
    }

    /// Return the value of a key without its timestamp, or `default` for a
    /// miss. Raises as `get` does.
    ///
    /// >>> cache.get_value("user:1"), cache.get_value("user:2", "unknown")
    /// ({'name': 'Ada'}, 'unknown')
    #[pyo3(signature = (key, default=None))]
    fn get_value<'py>(
        slf: &Bound<'py, Self>,
        key: &Bound<'py, PyAny>,
        default: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = slf.py();
        let cache = slf.get();
        if cache.guards_sets || !has_native_get(slf) {
            return get_value_through_get(slf, key, default);
        }

        cache.foreign_calls.note(slf.as_any());
        let reader = Reader::new(py, cache)?;
        let options = Options {
            asks_servers: true,
            ..cache.read_options(None, None)?
        };

        reader.get(
            Key::stored(convert::key_bytes(key)?),
            options,
            #[inline(always)]
            |found| match found? {
                Lookup::Hit(value, ..) => Ok(value),
                _ => Ok(default.map_or_else(|| py.None().into_bound(py), Bound::clone)),
            },
        )
    }

    /// Returns the result of `get` if this process has it, or None if the
    /// servers must be asked.
    #[pyo3(signature = (key, default, read_quorum, copy=None))]
    pub(crate) fn _get_here<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        default: Option<&Bound<'py, PyAny>>,
        read_quorum: Option<&Bound<'py, PyAny>>,
        copy: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Option<Bound<'py, PyTuple>>> {
        let options = self.read_options(read_quorum, copy)?;
        let reader = Reader::new(py, self)?;

        reader.get(
            Key::stored(convert::key_bytes(key)?),
            options,
            #[inline(always)]
            |found| match found? {
                Lookup::Unknown => Ok(None),
                found => reader.entry(found, default).map(Some),
            },
        )
    }

    /// True if `get` would find the key. Does not affect LRU order.
    fn __contains__(slf: &Bound<'_, Self>, given: &Bound<'_, PyAny>) -> PyResult<bool> {
        let reader = Reader::new(slf.py(), slf.get())?;
        let key = convert::key(given)?;

        match reader.engine {
            Engine::Nodes(cluster) => {
                let mut has_tags = false;
                let visit =
                    &mut |_: Read, borrowed: BorrowedValue<'_>| has_tags = !tags_of(borrowed.value()).is_empty();
                let answer = cluster.read(key, false, None, Wait::Never, visit);
                if !has_tags && !matches!(answer, ReadResult::Busy) {
                    return Ok(answer.found().map_err(raise)?.is_some());
                }
            }
            Engine::Servers(servers) => {
                if let Some(left) = reader.peek_near(servers, key) {
                    return Ok(left != RemainingTtl::Missing);
                }
            }
        }
        CacheOps::contains(slf, given, None)?.extract(slf.py())
    }

    /// Returns the key's remaining TTL in seconds as a float, None if it
    /// never expires, or -1.0 for a miss, including an expired key. Does
    /// not affect LRU order.
    ///
    /// Raises as `get` does. The cache is unchanged.
    ///
    /// >>> cache.put("session:2", "Ada", timestamp=1, ttl=60)
    /// True
    /// >>> 0 < cache.ttl("session:2") <= 60
    /// True
    /// >>> cache.ttl("missing")
    /// -1.0
    fn ttl(slf: &Bound<'_, Self>, key: &Bound<'_, PyAny>) -> Reply {
        let reader = Reader::new(slf.py(), slf.get())?;
        // With `near_ttl`, the near cache holds a shorter TTL than the servers.
        if let Engine::Servers(servers) = reader.engine
            && servers.near().is_some_and(|near| near.settings().ttl.is_none())
            && let Some(left) = reader.peek_near(servers, convert::key(key)?)
        {
            return seconds_left(left).into_py_any(slf.py());
        }
        CacheOps::ttl(slf, key, None)
    }
}
