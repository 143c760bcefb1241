//! Private functions for tests. They run background work, so that a test need not sleep until a thread has done it.
//! They also expose pure helpers, because this crate cannot link a Rust test without Python.

use std::time::Instant;

use pyo3::prelude::*;

use super::cache::Cache;
use super::engine::Engine;
use super::pickle::plain::probes::ProbeModel;
use super::runtime::native::{GIL_RELEASES, WithoutGil};
use super::views::table;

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

/// Counts how often this thread's calls have released the GIL. For tests.
#[pyfunction(name = "_count_gil_releases")]
pub(super) fn count_gil_releases() -> u64 {
    GIL_RELEASES.get()
}

/// Counts the occupied slots that keys with these hashes probe. For tests.
#[pyfunction(name = "_count_probes")]
pub(super) fn count_probes(hashes: Vec<isize>, is_set: bool) -> usize {
    let mut model = ProbeModel::new(is_set);
    hashes.into_iter().map(|hash| model.add(hash, false, usize::MAX)).sum()
}

/// Formats a header and its rows as reports do. For tests.
#[pyfunction(name = "_format_table")]
pub(super) fn format_table(rows: Vec<Vec<String>>) -> String {
    table::table(&rows)
}

/// Formats counts, then sizes, then durations, as reports do. For tests.
#[pyfunction(name = "_format_quantities")]
pub(super) fn format_quantities(counts: Vec<u64>, sizes: Vec<u64>, seconds: Vec<f64>) -> Vec<String> {
    let counts = counts.into_iter().map(table::number);
    let sizes = sizes.into_iter().map(table::size);
    let durations = seconds.into_iter().map(table::duration);
    counts.chain(sizes).chain(durations).collect()
}
