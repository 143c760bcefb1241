//! The class `_CacheInfo`: what Python code may ask about a cache. Nothing here waits for a server.

use std::time::Duration;

use pyo3::prelude::*;

use crate::engine::Engine;
use crate::handle::Cache;
use dcc_core::model::lifetime::Ttl;

/// Facts about the engine of a cache.
#[pyclass(frozen, name = "_CacheInfo", module = "distributed_consistent_cache")]
pub(crate) struct CacheInfo;

#[pymethods]
impl CacheInfo {
    /// Whether the cache stores its entries on servers.
    #[staticmethod]
    fn is_on_servers(cache: &Cache) -> PyResult<bool> {
        Ok(cache.engine()?.servers().is_some())
    }

    /// Whether the cache is on a fleet of independent servers.
    #[staticmethod]
    fn is_fleet(cache: &Cache) -> PyResult<bool> {
        Ok(matches!(cache.engine()?, Engine::Servers(servers) if servers.is_fleet()))
    }

    /// Whether the servers place keys by hash slot: a Cluster, or a proxy that enforces slots.
    #[staticmethod]
    #[inline]
    pub(crate) fn has_slots(cache: &Cache) -> bool {
        matches!(&cache.engine, Some(Engine::Servers(servers)) if servers.has_slots())
    }

    /// Whether `get` always asks servers, and `get_many` may stand in for it.
    #[staticmethod]
    fn always_asks_servers(cache: &Bound<'_, Cache>) -> bool {
        let Some(Engine::Servers(servers)) = &cache.get().engine else {
            return false;
        };
        let caches_nothing = servers.near().is_none_or(|near| near.scope().is_empty());
        caches_nothing && Cache::reads_natively(cache)
    }

    /// The default TTL in seconds, or None.
    #[staticmethod]
    fn default_ttl(cache: &Cache) -> PyResult<Option<f64>> {
        let ttl = match cache.engine()? {
            Engine::Nodes(cluster) => cluster.config().ttl(),
            Engine::Servers(servers) => servers.default_ttl(),
        };
        Ok(ttl.map(|ttl| ttl.as_secs_f64()))
    }

    /// The time by which TTLs are measured, in milliseconds since 1970.
    #[staticmethod]
    pub(crate) fn ttl_clock_ms(cache: &Cache) -> PyResult<u64> {
        let lifetime = cache.engine()?.store().lifetime(Ttl::For(Duration::from_millis(1)));
        Ok(lifetime.expires_at_ms() - 1)
    }
}
