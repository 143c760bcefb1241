//! The class `_StatsOps`: how Python code adds to a cache's counters, and to the summary that a cache on servers publishes.

use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::arguments::convert;
use crate::cache::Cache;
use crate::engine::Engine;
use crate::recount::{Rejection, is_counted};
use dcc_core::telemetry::counters::Miss;
use dcc_model::key::Key;
use dcc_remote::client::counting::HitSource;
use dcc_remote::engine::Servers;

/// A counter of `Stats` that Python code increments.
#[pyclass(
    frozen,
    name = "_Counter",
    rename_all = "SCREAMING_SNAKE_CASE",
    module = "distributed_consistent_cache"
)]
pub(crate) enum Counter {
    Computed,
    ComputeWaits,
    StaleAnswers,
    Refreshes,
    SetsLost,
    FillsLost,
    Verified,
    Mismatches,
}

impl Counter {
    /// Counts one event of a key.
    pub(crate) fn increment(&self, engine: &Engine, key: Key<'_>) {
        let owner = engine.store().first_owner(key);
        engine.counters().count(owner, |counters| match self {
            Self::Computed => &counters.computed,
            Self::ComputeWaits => &counters.compute_waits,
            Self::StaleAnswers => &counters.stale_answers,
            Self::Refreshes => &counters.refreshes,
            Self::SetsLost => &counters.sets_lost,
            Self::FillsLost => &counters.fills_lost,
            Self::Verified => &counters.verified,
            Self::Mismatches => &counters.mismatches,
        });

        if let Some(servers) = engine.servers()
            && let Some(name) = self.name_in_summary()
        {
            servers.profile().add(key, name, 1);
        }
    }

    const fn name_in_summary(&self) -> Option<&'static str> {
        match self {
            Self::Computed => Some("computed"),
            Self::FillsLost => Some("fills_lost"),
            Self::Verified => Some("verified"),
            Self::Mismatches => Some("mismatches"),
            Self::ComputeWaits | Self::StaleAnswers | Self::Refreshes | Self::SetsLost => None,
        }
    }
}

/// Adds to a count of the key's function or namespace.
fn add_to_summary(cache: &Cache, key: &Bound<'_, PyAny>, name: &'static str, amount: u64) -> PyResult<()> {
    if let Some(servers) = cache.engine()?.servers() {
        servers.profile().add(convert::key(key)?, name, amount);
    }
    Ok(())
}

/// The cache's servers, unless a fork has left them unusable. It restarts no background work.
fn usable_servers(cache: &Cache) -> Option<&Servers> {
    let servers = cache.engine.as_ref()?.servers()?;
    let is_usable = !cache.background.as_ref()?.is_lost();
    is_usable.then_some(servers)
}

/// The operations that record statistics. Only a cache on servers publishes
/// a summary.
#[pyclass(frozen, name = "_StatsOps", module = "distributed_consistent_cache")]
pub(crate) struct StatsOps;

#[pymethods]
impl StatsOps {
    /// Increments a counter, also in the summary if that has it.
    #[staticmethod]
    fn count(cache: &Cache, key: &Bound<'_, PyAny>, counter: &Counter) -> PyResult<()> {
        counter.increment(cache.engine()?, convert::key(key)?);
        Ok(())
    }

    /// Counts a get that was answered without a read.
    #[staticmethod]
    #[pyo3(signature = (cache, key, *, is_hit))]
    fn count_get(cache: &Cache, key: &Bound<'_, PyAny>, is_hit: bool) -> PyResult<()> {
        let engine = cache.engine()?;
        let hashed = convert::key(key)?;
        if !is_counted(key.py(), hashed) {
            return Ok(());
        }

        let owner = engine.store().first_owner(hashed);
        if is_hit {
            engine.counters().hit(owner);
            add_to_summary(cache, key, "near_hits", 1)
        } else {
            engine.counters().miss(owner, Miss::Removed);
            add_to_summary(cache, key, Miss::Removed.name(), 1)
        }
    }

    /// Undoes the count of a read that is repeated or overruled.
    #[staticmethod]
    #[pyo3(signature = (cache, key, *, is_hit))]
    fn undo_get(cache: &Cache, key: &Bound<'_, PyAny>, is_hit: bool) -> PyResult<()> {
        let engine = cache.engine()?;
        let hashed = convert::key(key)?;
        if !is_counted(key.py(), hashed) {
            return Ok(());
        }

        let owner = engine.store().first_owner(hashed);
        match engine.servers() {
            Some(servers) if is_hit => servers.client.undo_hit(hashed, HitSource::Server),
            Some(servers) => servers.client.undo_miss(hashed),
            None if is_hit => engine.counters().undo_hit(owner),
            None => engine.counters().undo_miss(owner),
        }
        Ok(())
    }

    /// Undoes the count of a remove that was a step of a put.
    #[staticmethod]
    fn undo_remove(cache: &Cache, key: &Bound<'_, PyAny>) -> PyResult<()> {
        let engine = cache.engine()?;
        let owner = engine.store().first_owner(convert::key(key)?);
        engine.counters().undo_remove(owner);
        Ok(())
    }

    /// Turns a hit into a miss, because the caller may not use its value.
    #[staticmethod]
    fn reject_hit(cache: &Cache, key: &Bound<'_, PyAny>) -> PyResult<()> {
        let engine = cache.engine()?;
        engine.reject_hit(key.py(), convert::key(key)?, HitSource::Server, Rejection::Invalidated);
        Ok(())
    }

    /// Logs the `SerializationError` of a computed result, once for each cache.
    #[staticmethod]
    fn log_unreadable(cache: &Cache, error: Bound<'_, PyAny>) -> PyResult<()> {
        cache.engine()?.log_unreadable(error.py(), &PyErr::from_value(error));
        Ok(())
    }

    /// Has the summary count the memoized function with this key prefix.
    #[staticmethod]
    fn declare_function(cache: &Cache, prefix: &Bound<'_, PyString>) {
        if let Some(servers) = usable_servers(cache) {
            servers.profile().add_function(prefix.to_string_lossy().as_bytes());
        }
    }

    /// Has the summary count the namespace with this name.
    #[staticmethod]
    fn declare_namespace(cache: &Cache, name: &Bound<'_, PyString>) {
        if let Some(servers) = usable_servers(cache) {
            servers.profile().add_namespace(name.to_string_lossy().as_bytes());
        }
    }
}
