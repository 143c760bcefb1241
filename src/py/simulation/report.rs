//! The result of a user's scenario, as a Python object.

use super::seeds::Violation;
use dcc_simulation::Counts;
use pyo3::prelude::*;
use std::collections::BTreeMap;

/// The result of a scenario. It stops at a violation, and all fields but
/// `seconds` and `violation` are then 0 or empty.
#[pyclass(frozen, eq, get_all, module = "distributed_consistent_cache.simulation")]
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ScenarioReport {
    /// Virtual time at the end, in seconds.
    seconds: f64,
    /// Events: messages that arrived, timeouts, rounds of gossip, calls,
    /// faults.
    events: u64,
    /// Faults that happened.
    faults: u64,
    /// Puts and removes started.
    writes: u64,
    /// Gets and touches started.
    reads: u64,
    /// Gets that found a value.
    hits: u64,
    /// Calls that failed because too few replicas responded or the entry was
    /// too large.
    refused: u64,
    /// Entries evicted from full nodes.
    evictions: u64,
    /// Expired entries whose memory was freed.
    expired: u64,
    /// Tombstones and ghosts dropped before every owner had seen them.
    markers_lost: u64,
    /// Keys with a late write that counted as new, because every reachable node
    /// had dropped the newer version.
    late_keys: u64,
    /// Gossip rounds until convergence after the last fault.
    rounds: u64,
    /// A hash of everything that happened, in its order: the same for the
    /// same scenario and seed.
    trace: u64,
    /// The values after convergence: key -> (value, timestamp). Misses are
    /// omitted.
    values: BTreeMap<String, (Vec<u8>, u64)>,
    /// The first invariant violation, or None.
    violation: Option<Violation>,
}

impl ScenarioReport {
    /// The report of a run that ended at this time with an invariant violation.
    pub(super) fn violated(seconds: f64, violation: Violation) -> Self {
        Self {
            seconds,
            violation: Some(violation),
            ..Self::default()
        }
    }

    /// Returns the report of `run`. A panic in it counts as an invariant violation.
    pub(super) fn or_panic(seed: u64, run: impl FnOnce() -> PyResult<Self>) -> PyResult<Self> {
        let on_panic = |violation| Ok(Self::violated(0.0, Violation::new(seed, violation)));
        dcc_simulation::Violation::or_panic(run).unwrap_or_else(on_panic)
    }

    pub(super) const fn new(seconds: f64, counts: Counts, values: BTreeMap<String, (Vec<u8>, u64)>) -> Self {
        let Counts {
            events,
            faults,
            writes,
            reads,
            hits,
            refused,
            evictions,
            expired,
            markers_lost,
            late_keys,
            rounds,
            trace,
            ..
        } = counts;

        Self {
            seconds,
            events,
            faults,
            writes,
            reads,
            hits,
            refused,
            evictions,
            expired,
            markers_lost,
            late_keys,
            rounds,
            trace,
            values,
            violation: None,
        }
    }
}

#[pymethods]
impl ScenarioReport {
    fn __repr__(&self) -> String {
        let Self {
            seconds,
            events,
            faults,
            rounds,
            values,
            violation,
            ..
        } = self;

        let violation = violation
            .as_ref()
            .map_or_else(|| "None".to_owned(), Violation::__repr__);

        format!(
            "ScenarioReport(seconds={seconds:.6}, events={events}, faults={faults}, rounds={rounds}, \
             values={}, violation={violation})",
            values.len()
        )
    }
}
