//! The class `_ScanOps`: a search for keys on servers, in two steps, so that the caller can filter the names in between.

use pyo3::prelude::*;

use crate::bulk::key_iterator::KeyIterator;
use crate::cache::Cache;
use crate::engine::Engine;
use crate::errors::raise;
use crate::runners::green::wait_for;
use dcc_core::system::block_on::block_on;
use dcc_model::key::Key;

/// Finds the keys of a cache on servers.
#[pyclass(frozen, name = "_ScanOps", module = "distributed_consistent_cache")]
pub(crate) struct ScanOps;

#[pymethods]
impl ScanOps {
    /// The keys that match a pattern of literals and stars, including deleted ones.
    #[staticmethod]
    fn matching(cache: Bound<'_, Cache>, pattern: &str) -> PyResult<KeyIterator> {
        KeyIterator::matching(cache, pattern)
    }

    /// The live keys. Servers leave out most of those that lack the prefix.
    #[staticmethod]
    fn narrowed(cache: Bound<'_, Cache>, prefix: &str) -> PyResult<KeyIterator> {
        KeyIterator::live(cache, prefix)
    }

    /// Like `narrowed`, with the library's own keys. For scans that invalidate.
    #[staticmethod]
    fn unfiltered(cache: Bound<'_, Cache>, prefix: &str) -> PyResult<KeyIterator> {
        KeyIterator::live(cache, prefix).map(KeyIterator::unfiltered)
    }

    /// Those of the keys that have a value. No value is read.
    #[staticmethod]
    fn live(py: Python<'_>, cache: &Cache, keys: Vec<String>) -> PyResult<Vec<String>> {
        let client = &cache.on_servers()?.client;
        let keys: Vec<_> = keys.iter().filter_map(|key| Key::new(key.as_bytes()).ok()).collect();

        let live = wait_for(py, || block_on(client.live_headers(&keys)))?.map_err(raise)?;
        Ok(live.into_iter().filter_map(|(key, _)| text(key)).collect())
    }

    /// Those of the keys without a value that some process is computing.
    #[staticmethod]
    fn being_filled(py: Python<'_>, cache: &Cache, keys: Vec<String>) -> PyResult<Vec<String>> {
        let client = &cache.on_servers()?.client;
        let keys: Vec<_> = keys.iter().filter_map(|key| Key::new(key.as_bytes()).ok()).collect();

        let found = wait_for(py, || block_on(client.being_filled(&keys)))?.map_err(raise)?;
        Ok(found.into_iter().filter_map(text).collect())
    }

    /// The keys that an in-process cache is computing. Empty on servers.
    #[staticmethod]
    fn being_filled_on_nodes(cache: &Cache) -> PyResult<Vec<String>> {
        let Engine::Nodes(cluster) = cache.engine()? else {
            return Ok(Vec::new());
        };

        let keys = cluster.keys_being_filled().into_iter();
        Ok(keys.filter_map(|key| String::from_utf8(key.into()).ok()).collect())
    }
}

fn text(key: Key<'_>) -> Option<String> {
    String::from_utf8(key.bytes().to_vec()).ok()
}
