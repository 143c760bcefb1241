//! The statistics of a near cache, as Python objects.

use pyo3::prelude::*;
use pyo3::types::PyDict;

use super::as_dict::to_dict;
use dcc_core::telemetry::near::{NearReport, ScopeReport, Staleness as Measured};

/// Measured staleness of the near cache: one read in 256 is compared with the
/// key's replicas.
#[pyclass(frozen, eq, get_all, module = "distributed_consistent_cache")]
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Staleness {
    /// Reads that were compared.
    compared: u64,
    /// Compared reads that were older than the newest write.
    stale: u64,
    /// The highest staleness, in seconds.
    max: f64,
    /// The 99.5th percentile of staleness, in seconds; math.inf above 10.
    p995: f64,
}

impl From<Measured> for Staleness {
    fn from(measured: Measured) -> Self {
        let Measured {
            compared,
            stale,
            max,
            p995,
            ..
        } = measured;

        Self {
            compared,
            stale,
            max,
            p995,
        }
    }
}

#[pymethods]
impl Staleness {
    /// Returns the fields as a dict of numbers.
    fn as_dict<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, PyDict>> {
        to_dict(slf.as_any(), &["compared", "stale", "max", "p995"])
    }

    fn __repr__(&self) -> String {
        let Self {
            compared,
            stale,
            max,
            p995,
        } = self;
        format!("Staleness(compared={compared}, stale={stale}, max={max:.3}, p995={p995:.3})")
    }
}

/// Statistics of this process's near cache (client-side cache).
#[pyclass(frozen, eq, get_all, module = "distributed_consistent_cache")]
#[derive(Clone, PartialEq)]
pub(crate) struct NearStats {
    /// Hits served without a server request.
    hits: u64,
    /// Misses served without a server request.
    misses: u64,
    /// Entries invalidated by a write.
    invalidated: u64,
    /// Flushes: an invalidation connection was opened or lost, `prefixes`
    /// changed, or a server missed writes.
    emptied: u64,
    /// The current number of values.
    keys: u64,
    /// Bytes used now.
    bytes_used: u64,
    /// The capacity in bytes.
    bytes_max: u64,
    /// Whether the near cache may serve reads now.
    trusted: bool,
    /// Whether it receives all invalidations. If not, entries expire after half
    /// of `staleness`.
    hears_all: bool,
    /// Invalidation messages received. One with many keys counts once per 32.
    pushes: u64,
    /// The key prefixes that are cached: None for all keys, and empty while the
    /// near cache is paused. See `near_adaptive`.
    prefixes: Option<Vec<String>>,
    /// Why some or all keys are not cached now, or None.
    reason: Option<String>,
}

const NEAR_STATS_FIELDS: [&str; 12] = [
    "hits",
    "misses",
    "invalidated",
    "emptied",
    "keys",
    "bytes_used",
    "bytes_max",
    "trusted",
    "hears_all",
    "pushes",
    "prefixes",
    "reason",
];

impl NearStats {
    pub(super) fn new(report: NearReport, scope: Option<&ScopeReport>) -> Self {
        let NearReport {
            hits,
            misses,
            invalidated,
            emptied,
            keys,
            bytes_used,
            bytes_max,
            trusted,
            hears_all,
            pushes,
            ..
        } = report;

        let (prefixes, reason) = scope.map(|scope| (scope.prefixes.clone(), scope.reason())).unzip();
        Self {
            hits,
            misses,
            invalidated,
            emptied,
            keys,
            bytes_used,
            bytes_max,
            trusted,
            hears_all,
            pushes,
            prefixes,
            reason,
        }
    }
}

#[pymethods]
impl NearStats {
    /// Returns the fields as a dict of plain types.
    fn as_dict<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, PyDict>> {
        to_dict(slf.as_any(), &NEAR_STATS_FIELDS)
    }

    fn __repr__(&self) -> String {
        let Self {
            hits,
            misses,
            keys,
            bytes_used,
            bytes_max,
            trusted,
            ..
        } = self;

        let trusted = if *trusted { "True" } else { "False" };
        format!(
            "NearStats(hits={hits}, misses={misses}, keys={keys}, bytes_used={bytes_used}, bytes_max={bytes_max}, \
             trusted={trusted})"
        )
    }
}
