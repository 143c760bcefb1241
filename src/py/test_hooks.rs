//! Private functions that let tests run background work, instead of sleeping until a thread has done it.

use std::time::Instant;

use pyo3::prelude::*;

use super::engine::Engine;
use super::handle::Cache;
use super::runtime::native::WithoutGil;

/// Runs one tick of the cache's background work to its end. For tests.
#[pyfunction]
#[pyo3(name = "_run_background_tick")]
pub(super) fn run_background_tick(py: Python<'_>, cache: &Bound<'_, Cache>) -> PyResult<()> {
    let engine = cache.get().engine()?;
    let codec = &cache.get().codec;
    if engine.store().is_closed() {
        return Ok(());
    }

    py.without_gil(|| match engine {
        Engine::Nodes(cluster) => {
            cluster.run_background_tick();
            codec.train_if_due(&**cluster, Instant::now());
        }
        Engine::Servers(servers) => servers.run_background_tick(),
    });
    Ok(())
}
