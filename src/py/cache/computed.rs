//! `Cache.get_or_compute`: its hit path. `_compute/` has everything else.

use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};

use super::{Cache, TransactionHooks};
use crate::arguments::convert::Given;
use crate::hit::generations::SeenGenerations;
use crate::hit::read_through::{Freshness, NoHit, ReadThrough, is_verified};
use crate::miss::run_sync;
use crate::runtime::native::check_room_for_miss;
use crate::runtime::once::intern;
use crate::runtime::unwinding::Run;

#[pymethods]
impl Cache {
    /// Return the value of a key. On a miss, store and return `factory()`.
    ///
    /// Stampede protection: when threads, tasks or processes miss a key at
    /// once, one computes and the others wait. If its process dies, another
    /// takes over within 10 seconds, as it does if it hangs. A caller inside a
    /// computation, a tracked transaction or a Django transaction waits 3
    /// seconds and then computes too. The result is not stored if the key is
    /// written, removed or cleared during the computation.
    ///
    /// ttl: seconds until the value expires, as in `put`; None for the cache's
    /// default_ttl. It may be a function of the value, which returns 0 or less
    /// for a value that is not to be stored.
    ///
    /// stale: seconds after the TTL in which the old value may still
    /// be served: one caller recomputes, and the others get the old value at
    /// once. timeout: the maximum seconds to wait for another caller's
    /// computation, in place of those limits; with `stale`, how long to wait
    /// before using the old value.
    ///
    /// soft_timeout: with `stale`, an expired value is recomputed in the
    /// background. The caller waits at most this many seconds, which may be 0,
    /// and then gets the old value, unless that was invalidated.
    ///
    /// refresh_ahead: a fraction of the TTL, such as 0.8; a later hit starts a
    /// refresh in the background.
    ///
    /// background: whether those two may run the factory in the background.
    /// With None, the caller computes instead if the factory uses a database
    /// connection, a request or an unknown object that can be closed, and for
    /// `refresh_ahead` alone also if context variables are set. True skips
    /// these checks. With False, the caller always computes.
    ///
    /// jitter: the largest fraction by which
    /// each TTL is randomly shortened. negative_ttl: the TTL when the value is
    /// None; with 0 it is not stored. tags: names for invalidating values
    /// together; see `clear_tag`. copy: as in `get`.
    ///
    /// inherit: with True, whatever invalidates a memoized or computed result
    /// that the factory uses also invalidates this value. See also `add_tags`.
    ///
    /// verify: the share of hits, such as 0.01, for which the caller runs the
    /// factory too and compares. This finds forgotten invalidations: a value
    /// that differs is replaced, logged, and counted in `stats().mismatches`.
    ///
    /// on_error: "raise" propagates the factory's exception; "stale" returns
    /// the stale value if there is one. After a failure one waiting caller
    /// tries again. If it raises the same type of exception, so do the others.
    ///
    /// Returns the cached value, or the factory's result, even if
    /// that cannot be stored. Raises the factory's exception, TimeoutError,
    /// RecursionError if the factory recurses without end, and the errors of
    /// `get` for an invalid key. Nothing is stored in these cases.
    ///
    /// >>> cache.get_or_compute("answer", lambda: 6 * 7, ttl=60)
    /// 42
    #[pyo3(signature = (key, factory, *, ttl, stale=None, refresh_ahead=None, on_error=Given(None), timeout=None, jitter=None, negative_ttl=None, tags=Given(None), copy=None, verify=None, inherit=None, soft_timeout=None, background=None))]
    #[pyo3(
        text_signature = "($self, key, factory, *, ttl, stale=None, refresh_ahead=None, on_error=\"raise\", timeout=None, jitter=0.0, negative_ttl=None, tags=(), copy=None, verify=0.0, inherit=True, soft_timeout=None, background=None)"
    )]
    #[expect(
        clippy::too_many_arguments,
        reason = "each is an argument of Python, given by its name"
    )]
    fn get_or_compute<'py>(
        slf: &Bound<'py, Self>,
        key: &Bound<'py, PyAny>,
        factory: &Bound<'py, PyAny>,
        ttl: &Bound<'py, PyAny>,
        stale: Option<&Bound<'py, PyAny>>,
        refresh_ahead: Option<&Bound<'py, PyAny>>,
        on_error: Given<'py>,
        timeout: Option<&Bound<'py, PyAny>>,
        jitter: Option<&Bound<'py, PyAny>>,
        negative_ttl: Option<&Bound<'py, PyAny>>,
        tags: Given<'py>,
        copy: Option<&Bound<'py, PyAny>>,
        verify: Option<&Bound<'py, PyAny>>,
        inherit: Option<&Bound<'py, PyAny>>,
        soft_timeout: Option<&Bound<'py, PyAny>>,
        background: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let options = slf.get().read_options(None, copy)?;
        let read = ReadThrough {
            levels: None,
            freshness: Freshness::of(ttl, stale, refresh_ahead),
            options,
            hits: None,
        };

        let compute = |no_hit: Bound<'py, PyAny>| {
            check_room_for_miss()?;

            let arguments = [
                ("ttl", Some(ttl)),
                ("stale", stale),
                ("refresh_ahead", refresh_ahead),
                ("on_error", on_error.0.as_ref()),
                ("timeout", timeout),
                ("jitter", jitter),
                ("negative_ttl", negative_ttl),
                ("tags", tags.0.as_ref()),
                ("copy", copy),
                ("verify", verify),
                ("inherit", inherit),
                ("soft_timeout", soft_timeout),
                ("background", background),
            ];
            let py = slf.py();
            let options = given_arguments(py, &arguments)?;
            let resume = slf.get_type().getattr(intern!(py, "_resume_miss"))?;
            run_sync(&resume.run((slf, key, factory, no_hit, options))?)
        };

        match key.cast::<PyString>().ok().and_then(|key| key.to_str().ok()) {
            Some(text) if !is_verified(verify) && !read.is_unmarked(slf.get()) => {
                read.find(slf, text.as_bytes(), |no_hit| {
                    let found = read.or_nested(slf, key, None, no_hit)?;
                    if found.is_exact_instance_of::<NoHit>() {
                        compute(found)
                    } else {
                        Ok(found)
                    }
                })
            }
            _ => compute(NoHit::object(slf.py(), None, &SeenGenerations::default())?),
        }
    }
}

/// The keyword arguments that the caller has passed.
fn given_arguments<'py>(
    py: Python<'py>,
    arguments: &[(&str, Option<&Bound<'py, PyAny>>)],
) -> PyResult<Bound<'py, PyDict>> {
    let given = PyDict::new(py);
    for (name, value) in arguments {
        if let Some(value) = value {
            given.set_item(name, value)?;
        }
    }
    Ok(given)
}

/// The native fast paths of `get_or_compute`, for callers in Python.
#[pyclass(frozen, name = "_ComputeOps", module = "distributed_consistent_cache")]
pub(crate) struct ComputeOps;

#[pymethods]
impl ComputeOps {
    /// Returns a fresh value if this process has it, or a `_NoHit`. The
    /// arguments are those of `get_or_compute`.
    #[staticmethod]
    fn find_fresh<'py>(
        cache: &Bound<'py, Cache>,
        key: &Bound<'py, PyAny>,
        ttl: &Bound<'py, PyAny>,
        stale: Option<&Bound<'py, PyAny>>,
        refresh_ahead: Option<&Bound<'py, PyAny>>,
        copy: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let freshness = Freshness::of(ttl, stale, refresh_ahead);
        let options = cache.get().read_options(None, copy)?;
        let read = ReadThrough {
            levels: None,
            freshness,
            options,
            hits: None,
        };
        read.or_nested(cache, key, None, read.find_object(cache, key)?)
    }

    /// Keeps the native hit path of a cache that tracks transactions, for the
    /// calls in which `has_changes()` is False.
    #[staticmethod]
    fn track_hits(cache: &Cache, has_changes: Py<PyAny>, note_miss: Py<PyAny>) {
        let hooks = TransactionHooks { has_changes, note_miss };
        cache.transaction_hooks.get_or_init(|| hooks);
    }

    /// Makes every memoized call of this cache go through Python from now on.
    #[staticmethod]
    fn disable_fast_paths(cache: &Cache) {
        cache.memoizes_in_python.store(true, Ordering::Relaxed);
    }
}
