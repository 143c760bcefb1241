//! Runs a user's scenario on simulated nodes, without the GIL. Its steps are data, so that they can be saved, generated
//! and replayed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString, PyTuple};

use super::report::ScenarioReport;
use super::seeds::{self, NODES_MAX, Violation, seconds};
use crate::arguments::convert;
use crate::arguments::repr::shown;
use crate::errors::raise;
use crate::runtime::logging::without_logging;
use crate::runtime::native::WithoutGil;
use crate::runtime::unwinding::Run;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_embedded::runtime::Wait;
use dcc_embedded::runtime::simulated::NetworkFaults;
use dcc_model::config::{Config, Quorum, check_node_bytes};
use dcc_model::ids::{self, NodeId};
use dcc_model::key::Key;
use dcc_model::lifetime::Ttl;
use dcc_model::value::Value;
use dcc_simulation::{Fault, Operation, World};

/// The latest time of a step: one day.
pub(super) const SECONDS_MAX: f64 = 86_400.0;

/// How long a run continues after its last step by default: two call timeouts.
const DEFAULT_TAIL_US: u64 = 1_000_000;

/// The virtual time between two readings of the real clock.
const SLICE_US: u64 = 10_000;

/// How often signals are checked. A user does not notice this delay after Ctrl-C.
pub(super) const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A call of a client, or a fault.
enum Step {
    Call { home: NodeId, key: String, action: Action },
    Fault(Fault),
}

/// What a client does with a key.
enum Action {
    Put(Vec<u8>, u64, Option<Duration>),
    Touch(Option<Duration>),
    Remove(u64),
    Get,
}

impl Step {
    fn add_to<'w>(&'w self, world: &mut World<'w>, at_us: u64) {
        match self {
            Self::Fault(fault) => world.plan(at_us, fault.clone()),
            Self::Call { home, key, action } => {
                let key = key.as_bytes();
                let operation = match action {
                    Action::Put(value, timestamp, ttl) => Operation::Put {
                        key,
                        value,
                        timestamp: *timestamp,
                        ttl: *ttl,
                    },
                    Action::Touch(ttl) => Operation::Touch { key, ttl: *ttl },
                    Action::Remove(timestamp) => Operation::Remove {
                        key,
                        timestamp: *timestamp,
                    },
                    Action::Get => Operation::Get { key },
                };
                world.call(at_us, *home, operation);
            }
        }
    }
}

/// A scenario, ready to be run.
struct Scenario {
    seed: u64,
    config: Config,
    network_faults: NetworkFaults,
    gossip_us: u64,
    steps: Vec<(u64, Step)>,
    until_us: u64,
    /// One bit for each node that stays broken.
    broken: u128,
}

/// Runs a scenario in the simulator.
/// `distributed_consistent_cache.simulation.Scenario` builds the steps and
/// documents their units and ranges.
///
/// steps: tuples of a time in seconds, a step name and its arguments, in any
/// order; steps with equal times run in the given order. until: seconds; None
/// for one second after the last step. broken: nodes that never recover.
///
/// Returns a ScenarioReport. Raises ValueError, TypeError, OverflowError or
/// KeyTooLargeError for a bad argument; a note names the step that has it.
#[pyfunction]
#[pyo3(signature = (
    steps, *, seed=None, nodes=None, replicas=None, node_capacity=None, write_quorum=None, read_quorum=None,
    gossip_interval=None, delay=None, loss=None, duplication=None, lateness=None, until=None, broken=None
))]
#[pyo3(
    text_signature = "(steps, *, seed=0, nodes=3, replicas=None, node_capacity=\"1MiB\", write_quorum=\"all\", \
                      read_quorum=\"one\", gossip_interval=0.1, delay=0.01, loss=0.0, duplication=0.0, lateness=0.0, \
                      until=None, broken=())"
)]
#[expect(
    clippy::too_many_arguments,
    reason = "each is an argument of Python, given by its name"
)]
pub(crate) fn run_scenario(
    py: Python<'_>,
    steps: &Bound<'_, PyAny>,
    seed: Option<&Bound<'_, PyAny>>,
    nodes: Option<&Bound<'_, PyAny>>,
    replicas: Option<&Bound<'_, PyAny>>,
    node_capacity: Option<&Bound<'_, PyAny>>,
    write_quorum: Option<&Bound<'_, PyAny>>,
    read_quorum: Option<&Bound<'_, PyAny>>,
    gossip_interval: Option<&Bound<'_, PyAny>>,
    delay: Option<&Bound<'_, PyAny>>,
    loss: Option<&Bound<'_, PyAny>>,
    duplication: Option<&Bound<'_, PyAny>>,
    lateness: Option<&Bound<'_, PyAny>>,
    until: Option<&Bound<'_, PyAny>>,
    broken: Option<&Bound<'_, PyAny>>,
) -> PyResult<ScenarioReport> {
    let seed = seed.map_or(Ok(0), |given| seeds::seed("seed", given))?;
    let config = parse_config(nodes, replicas, node_capacity, write_quorum, read_quorum)?;
    let nodes = usize::from(config.nodes());

    let interval =
        |given| convert::float_in_range("gossip_interval", given, 0.001..=3600.0, "from 0.001 to 3600 seconds");
    let gossip_us = gossip_interval.map_or(Ok(0.1), interval).map(microseconds)?;
    let delay = delay.map_or(Ok(0.01), |given| {
        convert::float_in_range("delay", given, 0.0..=60.0, "from 0 to 60 seconds")
    })?;

    let network_faults = NetworkFaults {
        delay_us_max: microseconds(delay),
        lost_permille: permille("loss", loss)?,
        twice_permille: permille("duplication", duplication)?,
        late_permille: permille("lateness", lateness)?,
    };

    let (steps, parser) = parse(steps, nodes)?;
    let last_us = steps.iter().map(|(at_us, _)| *at_us).max().unwrap_or(0);
    let until_us = parse_until(until, last_us)?;
    let broken = broken.map_or(Ok(0), |given| parser.node_mask("broken", given))?;
    if (0..nodes).all(|node| broken >> node & 1 == 1) {
        return Err(PyValueError::new_err(
            "broken lists every node, but at least one must recover; nothing was done",
        ));
    }

    let scenario = Scenario {
        seed,
        config,
        network_faults,
        gossip_us,
        steps,
        until_us,
        broken,
    };
    py.without_gil(|| without_logging(|| ScenarioReport::or_panic(seed, || scenario.run())))
}

fn parse_config(
    nodes: Option<&Bound<'_, PyAny>>,
    replicas: Option<&Bound<'_, PyAny>>,
    node_capacity: Option<&Bound<'_, PyAny>>,
    write_quorum: Option<&Bound<'_, PyAny>>,
    read_quorum: Option<&Bound<'_, PyAny>>,
) -> PyResult<Config> {
    let nodes = match nodes {
        Some(nodes) => convert::int_in_range("nodes", nodes, 1..=NODES_MAX, &format!("from 1 to {NODES_MAX}"))?,
        None => 3,
    };
    let replicas = replicas
        .map(|replicas| convert::count("replicas", replicas, &format!("from 1 to {nodes}")))
        .transpose()?;
    let mut config = Config::new(nodes as usize, replicas).map_err(raise)?;

    if let Some(capacity) = node_capacity {
        let bytes = convert::size("node_capacity", capacity)?;
        config = config.node_bytes(bytes).map_err(raise)?;
    }
    if let Some(quorum) = write_quorum {
        let quorum = convert::quorum("write_quorum", quorum, config.replicas())?;
        config = config.write_quorum(quorum).map_err(raise)?;
    }
    if let Some(quorum) = read_quorum {
        let quorum = convert::quorum("read_quorum", quorum, config.replicas())?;
        config = config.read_quorum(quorum).map_err(raise)?;
    }
    Ok(config)
}

impl Scenario {
    /// Runs it, and ends early only when a signal does.
    fn run(&self) -> PyResult<ScenarioReport> {
        let mut world = World::new(self.seed, self.config.clone(), self.network_faults, self.gossip_us);
        for (at_us, step) in &self.steps {
            step.add_to(&mut world, *at_us);
        }

        let mut signals_checked_at = Instant::now();
        let mut now_us = 0;
        while now_us < self.until_us {
            now_us = self.until_us.min(now_us + SLICE_US);
            world.run_until(now_us);
            if signals_checked_at.elapsed() > SIGNAL_CHECK_INTERVAL {
                Python::attach(|py| py.check_signals())?;
                signals_checked_at = Instant::now();
            }
        }

        let result = world.settle(|node| self.broken >> node & 1 == 1);
        let seconds = seconds(world.now_us());
        match result {
            Ok(counts) => Ok(ScenarioReport::new(seconds, counts, self.values(&world))),
            Err(violation) => Ok(ScenarioReport::violated(seconds, Violation::new(self.seed, violation))),
        }
    }

    /// What a get finds now, of every key that the scenario names.
    fn values(&self, world: &World<'_>) -> BTreeMap<String, (Vec<u8>, u64)> {
        let mut values = BTreeMap::new();
        for (_, step) in &self.steps {
            let Step::Call { key: name, .. } = step else { continue };
            let Ok(key) = Key::new(name.as_bytes()) else { continue };
            let mut bytes = Vec::new();

            let mut take = |_, borrowed: BorrowedValue<'_>| {
                bytes = match borrowed {
                    BorrowedValue::Locked(value) => value.original_bytes().into_owned(),
                    BorrowedValue::Shared(share) => share.value().original_bytes().into_owned(),
                };
            };

            let answer = world
                .cluster()
                .read(key, false, Some(Quorum::One), Wait::Blocking, &mut take);
            if let Ok(Some(timestamp)) = answer.found() {
                values.insert(name.clone(), (bytes, timestamp.get()));
            }
        }
        values
    }
}

/// Parses the steps, and returns the parser, which knows the valid node ids. An error gets a note that names its step.
fn parse(steps: &Bound<'_, PyAny>, nodes: usize) -> PyResult<(Vec<(u64, Step)>, StepParser)> {
    convert::check_iterable("steps", "an iterable of steps", steps)?;
    let rows = steps.iterate()?.collect::<PyResult<Vec<_>>>()?;
    let is_join = |row: &&Bound<'_, PyAny>| row.get_item(1).is_ok_and(|kind| kind.eq("join").unwrap_or(false));

    let parser = StepParser {
        nodes,
        joins: rows.iter().filter(is_join).count(),
    };

    if parser.node_count() > usize::from(ids::NODES_MAX) {
        let joins = parser.joins;
        let max = usize::from(ids::NODES_MAX) - nodes;
        let message = format!("steps have {joins} nodes join, but at most {max} may; nothing was done");
        return Err(PyValueError::new_err(message));
    }

    let steps = parse_rows(&rows, |row| parser.step(row))?;
    Ok((steps, parser))
}

/// Parses each row. An error gets a note that names its step.
pub(super) fn parse_rows<T>(
    rows: &[Bound<'_, PyAny>],
    parse_row: impl Fn(&Bound<'_, PyAny>) -> PyResult<T>,
) -> PyResult<Vec<T>> {
    let mut steps = Vec::new();
    for (index, row) in rows.iter().enumerate() {
        match parse_row(row) {
            Ok(step) => steps.push(step),
            Err(error) => {
                let note = format!("in step {index}, {}", shown(row));
                // If the note cannot be added, the error is raised without it.
                let _ = error.value(row.py()).run_method("add_note", (note,));
                return Err(error);
            }
        }
    }
    Ok(steps)
}

/// Parses the end of a run whose last step is at `last_us`.
pub(super) fn parse_until(until: Option<&Bound<'_, PyAny>>, last_us: u64) -> PyResult<u64> {
    let Some(until) = until else {
        return Ok(last_us + DEFAULT_TAIL_US);
    };

    let earliest = seconds(last_us);
    let expected = format!("from {earliest} seconds, the time of the last step, to {SECONDS_MAX}");
    convert::float_in_range("until", until, earliest..=SECONDS_MAX, &expected).map(microseconds)
}

/// Parses steps, which may name the initial nodes and those that join later.
struct StepParser {
    nodes: usize,
    joins: usize,
}

impl StepParser {
    const fn node_count(&self) -> usize {
        self.nodes + self.joins
    }

    fn step(&self, row: &Bound<'_, PyAny>) -> PyResult<(u64, Step)> {
        let Ok(row) = row.cast::<PyTuple>() else {
            return Err(convert::wrong_type("a step", "tuple", row));
        };

        let parts: Vec<_> = row.iter().collect();
        let [at, kind, arguments @ ..] = parts.as_slice() else {
            return Err(invalid_step());
        };

        let at = convert::float_in_range("at", at, 0.0..=SECONDS_MAX, &format!("from 0 to {SECONDS_MAX} seconds"))?;
        let Ok(kind) = kind.cast::<PyString>() else {
            return Err(invalid_step());
        };

        let node = |given| self.node("node", given);
        let fault = match (&*kind.to_string_lossy(), arguments) {
            ("put", [home, key, value, timestamp, ttl]) => {
                let Ok(value) = value.cast::<PyBytes>() else {
                    return Err(convert::wrong_type("value", "bytes", value));
                };
                Value::new(value.as_bytes()).map_err(raise)?;
                let timestamp = convert::timestamp(timestamp)?.get();
                let put = Action::Put(value.as_bytes().to_vec(), timestamp, parse_ttl(ttl)?);
                return self.call(at, home, key, put);
            }
            ("touch", [home, key, ttl]) => return self.call(at, home, key, Action::Touch(parse_ttl(ttl)?)),
            ("remove", [home, key, timestamp]) => {
                let timestamp = convert::timestamp(timestamp)?.get();
                return self.call(at, home, key, Action::Remove(timestamp));
            }
            ("get", [home, key]) => return self.call(at, home, key, Action::Get),
            ("crash", [given, noticed_after]) => {
                let expected = format!("from 0 to {SECONDS_MAX} seconds");
                let noticed = convert::float_in_range("noticed_after", noticed_after, 0.0..=SECONDS_MAX, &expected)?;
                Fault::Crash {
                    node: node(given)?,
                    noticed_us: microseconds(noticed),
                }
            }
            ("recover", [given]) => Fault::Recover { node: node(given)? },
            ("suspect", [given]) => Fault::Suspect { node: node(given)? },
            ("block", [from, to]) => Fault::Block {
                from: self.node("sender", from)?,
                to: self.node("receiver", to)?,
            },
            ("split", [side_a, side_b]) => Fault::Split {
                sides: self.sides(side_a, side_b)?,
            },
            ("unblock", []) => Fault::Unblock,
            ("cut", [side_a, side_b]) => Fault::Cut {
                sides: self.sides(side_a, side_b)?,
            },
            ("heal", []) => Fault::Heal,
            ("join", [capacity]) => {
                let bytes = convert::size("capacity", capacity)?;
                Fault::Join {
                    bytes: check_node_bytes("capacity", bytes).map_err(raise)?,
                }
            }
            ("leave", [given]) => Fault::Leave { node: node(given)? },
            ("dismiss", [given]) => Fault::Dismiss { node: node(given)? },
            _ => return Err(invalid_step()),
        };
        Ok((microseconds(at), Step::Fault(fault)))
    }

    fn call(&self, at: f64, home: &Bound<'_, PyAny>, key: &Bound<'_, PyAny>, action: Action) -> PyResult<(u64, Step)> {
        let home = self.node("home", home)?;
        convert::key(key)?;
        let key = key.extract()?;
        Ok((microseconds(at), Step::Call { home, key, action }))
    }

    fn node(&self, argument: &str, node: &Bound<'_, PyAny>) -> PyResult<NodeId> {
        let last = self.node_count() - 1;
        let number = convert::int_in_range(argument, node, 0..=last as u64, &format!("from 0 to {last}"))?;
        // There are at most `NODES_MAX` nodes.
        Ok(number as NodeId)
    }

    /// One bit for each node that is named.
    fn node_mask(&self, argument: &str, nodes: &Bound<'_, PyAny>) -> PyResult<u128> {
        let Ok(nodes) = nodes.iterate() else {
            return Err(convert::wrong_type(argument, "an iterable of int", nodes));
        };

        let name = format!("a node of {argument}");
        let mut mask = 0;
        for node in nodes {
            mask |= 1_u128 << self.node(&name, &node?)?;
        }
        Ok(mask)
    }

    /// One bit for each node of the first side. The second may be left out; else it has every other node.
    fn sides(&self, side_a: &Bound<'_, PyAny>, side_b: &Bound<'_, PyAny>) -> PyResult<u128> {
        let a = self.node_mask("side_a", side_a)?;
        if !side_b.is_none() {
            let b = self.node_mask("side_b", side_b)?;
            let all = (1_u128 << self.nodes) - 1;
            if a & b != 0 || (a | b) & all != all {
                let expected = "None, or every node that is not on side_a and no other";
                return Err(convert::out_of_range("side_b", side_b, expected));
            }
        }
        Ok(a)
    }
}

/// Parses a TTL in seconds, or `None` for no expiry.
pub(super) fn parse_ttl(ttl: &Bound<'_, PyAny>) -> PyResult<Option<Duration>> {
    Ok(match convert::ttl(Some(ttl).filter(|ttl| !ttl.is_none()))? {
        Ttl::For(ttl) => Some(ttl),
        Ttl::CacheDefault | Ttl::Forever => None,
    })
}

#[cold]
pub(super) fn invalid_step() -> PyErr {
    PyTypeError::new_err("a step must be (at, name, ...) as `Scenario` makes them; nothing was done")
}

/// A probability, in thousandths.
pub(super) fn permille(argument: &str, given: Option<&Bound<'_, PyAny>>) -> PyResult<u64> {
    let Some(given) = given else { return Ok(0) };
    let share = convert::float_in_range(argument, given, 0.0..=1.0, "from 0 to 1")?;
    Ok((share * 1000.0).round() as u64)
}

/// Converts validated seconds to the simulator's unit.
pub(super) fn microseconds(seconds: f64) -> u64 {
    (seconds * 1e6).round() as u64
}
