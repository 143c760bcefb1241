//! Runs the seeded simulators. Each seed runs on its own thread without the GIL, and the results are added up in seed
//! order. The calling thread checks signals and reports progress meanwhile.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use pyo3::prelude::*;

use crate::arguments::convert;
use crate::runtime::logging::without_logging;
use crate::runtime::unwinding::Run;
use dcc_core::system::workers;
use dcc_simulation::quality::Quality;
use dcc_simulation::servers::{Workload, deployment, fleet};
use dcc_simulation::{Counts, Options};

/// The most nodes that a simulation begins with.
pub(crate) const NODES_MAX: u64 = 16;

/// The fewest nodes that a seed picks by default, and so the most replicas that suit every seed.
const DEFAULT_NODES_MIN: u64 = 2;

/// Progress is reported after this many seeds, and also while waiting for slow ones.
const SEEDS_PER_REPORT: u64 = 32;

/// Runs seeds of the simulator on all cores: clusters of real nodes under fault
/// injection, with every invariant checked after every event.
///
/// A seed determines one run: sizes, quorums, network behavior, calls and
/// faults. It gives the same run on every machine.
///
/// first_seed: 0 to 2**63-1. seeds: how many, 0 to 2**32. nodes: the initial
/// size of each cluster, 1 to 16; with None each seed picks 2 to 6. replicas: 1
/// to `nodes`, and at most 2 when that is None; with None each seed picks 1 to
/// 3, at most its nodes. progress: called periodically with the number of seeds
/// finished since its last call; an exception from it stops the simulation.
///
/// Returns a SimulationReport with counters and any invariant violations.
/// Raises ValueError or TypeError for a bad argument.
///
/// >>> simulate(first_seed=0, seeds=10, nodes=5, replicas=3).violations
/// []
#[pyfunction]
#[pyo3(signature = (first_seed=None, seeds=None, *, nodes=None, replicas=None, progress=None))]
#[pyo3(text_signature = "(first_seed=0, seeds=1000, *, nodes=None, replicas=None, progress=None)")]
pub(crate) fn simulate(
    py: Python<'_>,
    first_seed: Option<&Bound<'_, PyAny>>,
    seeds: Option<&Bound<'_, PyAny>>,
    nodes: Option<&Bound<'_, PyAny>>,
    replicas: Option<&Bound<'_, PyAny>>,
    progress: Option<&Bound<'_, PyAny>>,
) -> PyResult<SimulationReport> {
    let seeds = parse_seed_range(first_seed, seeds)?;
    let options = parse_options(nodes, replicas)?;
    run_seeds(py, seeds, progress, |seed, is_cancelled| {
        dcc_simulation::run_cancellable(seed, options, is_cancelled)
    })
}

/// Runs seeds of the fleet simulator on all cores: real clients of modelled
/// servers under fault injection, with every invariant checked.
///
/// first_seed, seeds, progress: see `simulate`.
///
/// Returns a SimulationReport. Servers keep no record of evicted keys and do
/// not gossip, so `markers_lost`, `late_keys` and `expired` are 0, and `rounds`
/// shows that one repair was enough. Raises ValueError or TypeError for a bad
/// argument.
///
/// >>> simulate_fleet(first_seed=0, seeds=10).violations
/// []
#[pyfunction]
#[pyo3(signature = (first_seed=None, seeds=None, *, progress=None))]
#[pyo3(text_signature = "(first_seed=0, seeds=1000, *, progress=None)")]
pub(crate) fn simulate_fleet(
    py: Python<'_>,
    first_seed: Option<&Bound<'_, PyAny>>,
    seeds: Option<&Bound<'_, PyAny>>,
    progress: Option<&Bound<'_, PyAny>>,
) -> PyResult<SimulationReport> {
    let seeds = parse_seed_range(first_seed, seeds)?;
    // A run takes milliseconds, so it need not be cancelled.
    run_seeds(py, seeds, progress, |seed, _| fleet::run(seed, Workload::Full))
}

/// Runs seeds of the deployment simulator, on all cores: real clients of a
/// modelled single server, Sentinel service or cluster, during slot
/// migrations, failovers and network faults.
///
/// first_seed, seeds, progress: see `simulate`.
///
/// Returns a SimulationReport. Nothing is evicted or repaired, so
/// `evictions`, `expired`, `markers_lost` and `late_keys` are 0, and every
/// seed counts 0 `rounds`. Raises ValueError or TypeError for a bad argument.
///
/// >>> simulate_deployment(first_seed=0, seeds=10).violations
/// []
#[pyfunction]
#[pyo3(signature = (first_seed=None, seeds=None, *, progress=None))]
#[pyo3(text_signature = "(first_seed=0, seeds=1000, *, progress=None)")]
pub(crate) fn simulate_deployment(
    py: Python<'_>,
    first_seed: Option<&Bound<'_, PyAny>>,
    seeds: Option<&Bound<'_, PyAny>>,
    progress: Option<&Bound<'_, PyAny>>,
) -> PyResult<SimulationReport> {
    let seeds = parse_seed_range(first_seed, seeds)?;
    run_seeds(py, seeds, progress, |seed, _| deployment::run(seed, Workload::Full))
}

fn parse_seed_range(first_seed: Option<&Bound<'_, PyAny>>, seeds: Option<&Bound<'_, PyAny>>) -> PyResult<Range<u64>> {
    let first = first_seed.map_or(Ok(0), |given| seed("first_seed", given))?;
    let count = match seeds {
        Some(seeds) => convert::int_in_range("seeds", seeds, 0..=1 << 32, "from 0 to 2**32")?,
        None => 1000,
    };
    Ok(first..first + count)
}

/// Runs these seeds on all cores, and sums them up.
fn run_seeds(
    py: Python<'_>,
    seeds: Range<u64>,
    progress: Option<&Bound<'_, PyAny>>,
    run: impl Fn(u64, &Arc<AtomicBool>) -> Result<Counts, dcc_simulation::Violation> + Sync,
) -> PyResult<SimulationReport> {
    if let Some(progress) = progress.filter(|progress| !progress.is_callable()) {
        return Err(convert::wrong_type("progress", "a callable or None", progress));
    }

    let mut report = SimulationReport::default();
    let mut quality = Quality::default();
    let mut unreported = 0;
    let mut raised = None;
    let progress = progress.map(|progress| progress.clone().unbind());

    let report_progress = |py: Python<'_>, unreported: &mut u64| {
        py.check_signals()?;
        let unreported = std::mem::take(unreported);
        if let Some(progress) = progress.as_ref().filter(|_| unreported > 0) {
            progress.bind(py).run((unreported,))?;
        }
        Ok::<(), PyErr>(())
    };

    // Results arrive in any order, but are added in seed order.
    let mut waiting = BTreeMap::new();
    let mut next = seeds.start;

    // This thread only waits and calls Python code, so it stays on its own stack.
    py.detach(|| {
        let run = |seed, is_cancelled: &_| (seed, without_logging(|| run(seed, is_cancelled)));
        workers::each_alone(seeds, run, |result| {
            if let Some((seed, result)) = result {
                waiting.insert(seed, result);
                while let Some(result) = waiting.remove(&next) {
                    if let Ok(counts) = &result {
                        quality.add(next, &counts.quality);
                    }
                    report.add(next, result);
                    next += 1;
                }
                unreported += 1;
                if unreported < SEEDS_PER_REPORT {
                    return true;
                }
            }

            raised = Python::attach(|py| report_progress(py, &mut unreported)).err();
            raised.is_none()
        });
    });

    if let Some(raised) = raised {
        return Err(raised);
    }

    report_progress(py, &mut unreported)?;
    report.check_budgets(&quality);
    Ok(report)
}

/// Returns the fewest faults with which a seed still violates an invariant,
/// each with its time, or None if it violates none. A failing seed is rerun
/// about twenty times. `nodes` and `replicas` must be those of the failing run.
#[pyfunction]
#[pyo3(signature = (seed, *, nodes=None, replicas=None))]
pub(crate) fn shrink(
    py: Python<'_>,
    seed: &Bound<'_, PyAny>,
    nodes: Option<&Bound<'_, PyAny>>,
    replicas: Option<&Bound<'_, PyAny>>,
) -> PyResult<Option<Vec<String>>> {
    let seed = self::seed("seed", seed)?;
    let options = parse_options(nodes, replicas)?;
    let mut shrunken = None;
    let mut raised = None;

    // This thread only waits and calls Python code, so it stays on its own stack.
    py.detach(|| {
        let run = |seed, is_cancelled: &_| without_logging(|| dcc_simulation::shrink(seed, options, is_cancelled));
        workers::each_alone(seed..seed + 1, run, |result| {
            if let Some(result) = result {
                shrunken = result;
            }
            raised = Python::attach(|py| py.check_signals()).err();
            raised.is_none()
        });
    });

    if let Some(raised) = raised {
        return Err(raised);
    }

    let line = |(at_us, fault): &(u64, dcc_simulation::Fault)| format!("{:.6} s: {fault}", *at_us as f64 / 1e6);
    Ok(shrunken.map(|(trial, _)| trial.faults.iter().map(line).collect()))
}

/// A seed: an `int` from 0 to 2**63-1.
pub(crate) fn seed(argument: &str, seed: &Bound<'_, PyAny>) -> PyResult<u64> {
    convert::int_in_range(argument, seed, 0..=i64::MAX.cast_unsigned(), "from 0 to 2**63-1")
}

/// Parses the settings that apply to every seed.
fn parse_options(nodes: Option<&Bound<'_, PyAny>>, replicas: Option<&Bound<'_, PyAny>>) -> PyResult<Options> {
    let nodes_range = format!("from 1 to {NODES_MAX}");
    let nodes = nodes
        .map(|given| convert::int_in_range("nodes", given, 1..=NODES_MAX, &nodes_range))
        .transpose()?;
    let (max, reason) = match nodes {
        Some(nodes) => (nodes, ""),
        None => (DEFAULT_NODES_MIN, ", because some seeds pick 2 nodes by default"),
    };

    let replicas_range = format!("from 1 to {max}{reason}");
    let replicas = replicas
        .map(|given| convert::int_in_range("replicas", given, 1..=max, &replicas_range))
        .transpose()?;

    // Both are at most `NODES_MAX`.
    Ok(Options {
        nodes: nodes.map(|nodes| nodes as u8),
        replicas: replicas.map(|replicas| replicas as u8),
    })
}

/// An invariant violation in a simulation.
#[pyclass(frozen, eq, get_all, module = "distributed_consistent_cache.simulation")]
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Violation {
    /// The seed of the failing run.
    seed: u64,
    /// The invariant, such as "I1" for nodes, "F1" for a fleet and
    /// "D1" for a deployment, "a budget" or "a panic". See
    /// src/simulation/README.md.
    invariant: &'static str,
    /// When it was seen, in seconds of virtual time.
    at_seconds: f64,
    /// A description of the violation. For a fleet or a deployment, it ends
    /// with the run's faults, in order.
    what: String,
}

impl Violation {
    pub(crate) fn new(seed: u64, violation: dcc_simulation::Violation) -> Self {
        let dcc_simulation::Violation { invariant, at_us, what } = violation;
        Self {
            seed,
            invariant,
            at_seconds: seconds(at_us),
            what,
        }
    }
}

#[pymethods]
impl Violation {
    pub(crate) fn __repr__(&self) -> String {
        let Self {
            seed,
            invariant,
            at_seconds,
            what,
        } = self;
        format!("Violation(seed={seed}, invariant='{invariant}', at_seconds={at_seconds:.6}, what={what:?})")
    }
}

/// Totals of many simulated runs. A run stops at its first violation, and then
/// counts only in `seeds` and `violations`.
#[pyclass(frozen, eq, get_all, module = "distributed_consistent_cache.simulation")]
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SimulationReport {
    /// Seeds that were run.
    seeds: u64,
    /// Events: messages that arrived, timeouts, rounds of gossip, calls,
    /// faults.
    events: u64,
    /// Faults and recoveries: crashes, false suspicions, network partitions,
    /// and nodes that join or leave.
    faults: u64,
    /// Puts and removes started.
    writes: u64,
    /// Gets and touches started.
    reads: u64,
    /// Gets that found a value.
    hits: u64,
    /// Calls that failed because too few replicas responded.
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
    /// Recently used keys of full caches that were checked after a fault.
    recent_keys: u64,
    /// Those of `recent_keys` that were lost.
    recent_keys_lost: u64,
    /// Seeds of a server simulator in which the oracle excuses nothing.
    calm_seeds: u64,
    /// Reads from servers whose key had a value that was due to be gone.
    reads_at_risk: u64,
    /// Those of `reads_at_risk` that the oracle would have let be stale.
    reads_excused: u64,
    /// A fleet's misses and errors: what is counted -> (bad calls, all calls,
    /// the most bad calls that the budget allows).
    budgets: BTreeMap<String, (u64, u64, u64)>,
    /// Virtual seconds, summed over the nodes of all clusters.
    node_seconds: f64,
    /// Gossip rounds until convergence after the last fault, as a sorted
    /// histogram: rounds -> seeds.
    rounds: BTreeMap<u64, u64>,
    /// A hash of everything that happened, in the order of the seeds: the
    /// same for the same arguments.
    trace: u64,
    /// The first violation of each failing seed, in seed order. Then each
    /// exceeded budget, with the seed that has used most of it.
    violations: Vec<Violation>,
}

impl SimulationReport {
    fn check_budgets(&mut self, quality: &Quality) {
        for budget in quality.budgets() {
            let violation = budget.violation();
            self.violations
                .extend(violation.map(|violation| Violation::new(budget.worst_seed, violation)));
            self.budgets
                .insert(budget.name, (budget.bad, budget.calls, budget.allowed));
        }
    }

    fn add(&mut self, seed: u64, result: Result<Counts, dcc_simulation::Violation>) {
        self.seeds += 1;
        let trace = match result {
            Ok(counts) => {
                self.events += counts.events;
                self.faults += counts.faults;
                self.writes += counts.writes;
                self.reads += counts.reads;
                self.hits += counts.hits;
                self.refused += counts.refused;
                self.evictions += counts.evictions;
                self.expired += counts.expired;
                self.markers_lost += counts.markers_lost;
                self.late_keys += counts.late_keys;
                self.recent_keys += counts.recent_keys;
                self.recent_keys_lost += counts.recent_keys_lost;
                self.calm_seeds += counts.calm_seeds;
                self.reads_at_risk += counts.reads_at_risk;
                self.reads_excused += counts.reads_excused;
                self.node_seconds += seconds(counts.node_us);
                *self.rounds.entry(counts.rounds).or_default() += 1;
                counts.trace
            }
            Err(violation) => {
                let at_us = violation.at_us;
                self.violations.push(Violation::new(seed, violation));
                at_us
            }
        };
        self.trace = (self.trace ^ trace).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(23);
    }
}

#[pymethods]
impl SimulationReport {
    fn __repr__(&self) -> String {
        let Self {
            seeds,
            events,
            faults,
            node_seconds,
            violations,
            ..
        } = self;

        let violations = violations.len();
        format!(
            "SimulationReport(seeds={seeds}, events={events}, faults={faults}, node_seconds={node_seconds:.6}, \
             violations={violations})"
        )
    }
}

/// Converts virtual microseconds to seconds.
pub(crate) const fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}
