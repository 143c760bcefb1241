//! Runs a user's fault-injection scenario on a simulated fleet, in virtual time and without the GIL. Its steps are
//! passed as data, like those of a scenario for in-process nodes.

use std::collections::BTreeSet;
use std::time::Instant;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString, PyTuple};

use super::report::ScenarioReport;
use super::scenario::{
    SECONDS_MAX, SIGNAL_CHECK_INTERVAL, invalid_step, microseconds, parse_rows, parse_ttl, parse_until, permille,
};
use super::seeds::{self, Violation, seconds};
use crate::arguments::convert;
use crate::runtime::logging::without_logging;

use crate::errors::raise;
use crate::runtime::native::WithoutGil;
use crate::runtime::unwinding::Run;
use dcc_model::value::Value;
use dcc_simulation::servers::Call;
use dcc_simulation::servers::fleet::{self, Fault, RestartData};

/// The most servers, with those that join, and the most clients.
const SERVERS_MAX: u64 = 16;

/// The time before the first step, in which the fleet starts and every client discovers it.
const WARM_UP_US: u64 = 3_000_000;

/// The virtual time between two checks for signals.
const SLICE_US: u64 = 100_000;

/// The most hints that a server keeps for another.
const HINTS_MAX: u64 = 10_000;

/// A call of a client, or a fault.
enum Step {
    Call(usize, Call),
    Fault(Fault),
}

/// A scenario, ready to be run.
struct Scenario {
    seed: u64,
    servers: usize,
    replicas: u8,
    clients: usize,
    lost_permille: u64,
    steps: Vec<(u64, Step)>,
    until_us: u64,
}

/// Runs a fault-injection scenario on a simulated fleet of servers.
/// `distributed_consistent_cache.simulation.FleetScenario` builds the steps and
/// documents their units and ranges.
///
/// steps: tuples of a time in seconds, a step name and its arguments, in any
/// order; steps with equal times run in the given order. until: seconds; None
/// for one second after the last step.
///
/// Returns a ScenarioReport. Raises ValueError, TypeError, OverflowError or
/// KeyTooLargeError for a bad argument; a note names the step that has it.
#[pyfunction]
#[pyo3(signature = (steps, *, seed=None, servers=None, replicas=None, clients=None, loss=None, until=None))]
#[pyo3(text_signature = "(steps, *, seed=0, servers=3, replicas=2, clients=2, loss=0.0, until=None)")]
#[expect(
    clippy::too_many_arguments,
    reason = "each is an argument of Python, given by its name"
)]
pub(crate) fn run_fleet_scenario(
    py: Python<'_>,
    steps: &Bound<'_, PyAny>,
    seed: Option<&Bound<'_, PyAny>>,
    servers: Option<&Bound<'_, PyAny>>,
    replicas: Option<&Bound<'_, PyAny>>,
    clients: Option<&Bound<'_, PyAny>>,
    loss: Option<&Bound<'_, PyAny>>,
    until: Option<&Bound<'_, PyAny>>,
) -> PyResult<ScenarioReport> {
    let seed = seed.map_or(Ok(0), |given| seeds::seed("seed", given))?;
    let count = |argument, given: Option<&Bound<'_, PyAny>>, default: u64, max: u64| {
        given.map_or(Ok(default), |given| {
            convert::int_in_range(argument, given, 1..=max, &format!("from 1 to {max}"))
        })
    };
    let servers = count("servers", servers, 3, SERVERS_MAX)?;
    let replicas = count("replicas", replicas, servers.min(2), servers)? as u8;
    let clients = count("clients", clients, 2, SERVERS_MAX)?;
    let lost_permille = permille("loss", loss)?;
    let steps = parse(steps, servers, clients)?;
    let last_us = steps.iter().map(|(at_us, _)| *at_us).max().unwrap_or(0);
    let until_us = parse_until(until, last_us)?;
    let servers = servers as usize;
    let clients = clients as usize;

    let scenario = Scenario {
        seed,
        servers,
        replicas,
        clients,
        lost_permille,
        steps,
        until_us,
    };
    py.without_gil(|| without_logging(|| ScenarioReport::or_panic(seed, || scenario.run())))
}

impl Scenario {
    /// Runs it, and ends early only when a signal does.
    fn run(&self) -> PyResult<ScenarioReport> {
        let skews = vec![0; self.clients];
        let mut world =
            fleet::Scenario::new(self.seed, self.servers, self.replicas, &skews, HINTS_MAX).map_err(raise)?;
        world.run_until(WARM_UP_US);
        world.lose_messages(self.lost_permille, 0);

        for (at_us, step) in &self.steps {
            match step {
                Step::Call(client, call) => world.call(WARM_UP_US + at_us, *client, call.clone()),
                Step::Fault(fault) => world.fault(WARM_UP_US + at_us, *fault),
            }
        }

        let mut signals_checked_at = Instant::now();
        let mut now_us = 0;
        while now_us < self.until_us {
            now_us = self.until_us.min(now_us + SLICE_US);
            world.run_until(WARM_UP_US + now_us);
            if signals_checked_at.elapsed() > SIGNAL_CHECK_INTERVAL {
                Python::attach(|py| py.check_signals())?;
                signals_checked_at = Instant::now();
            }
        }

        let result = world.settle();
        let seconds = seconds(world.now_us().saturating_sub(WARM_UP_US));
        Ok(match result {
            Ok(counts) => ScenarioReport::new(seconds, counts, world.values(&self.keys())),
            Err(violation) => {
                let at_us = violation.at_us.saturating_sub(WARM_UP_US);
                let violation = dcc_simulation::Violation { at_us, ..violation };
                ScenarioReport::violated(seconds, Violation::new(self.seed, violation))
            }
        })
    }

    /// The keys that it names.
    fn keys(&self) -> BTreeSet<String> {
        let written_key = |step: &(u64, Step)| match &step.1 {
            Step::Call(_, Call::Put { key, .. } | Call::Remove { key, .. }) => String::from_utf8(key.clone()).ok(),
            _ => None,
        };
        self.steps.iter().filter_map(written_key).collect()
    }
}

/// Parses the steps. An error gets a note that names its step.
fn parse(steps: &Bound<'_, PyAny>, servers: u64, clients: u64) -> PyResult<Vec<(u64, Step)>> {
    convert::check_iterable("steps", "an iterable of steps", steps)?;
    let rows = steps.iterate()?.collect::<PyResult<Vec<_>>>()?;
    let is_join = |row: &&Bound<'_, PyAny>| row.get_item(1).is_ok_and(|kind| kind.eq("add").unwrap_or(false));

    let parser = StepParser {
        servers: servers + rows.iter().filter(is_join).count() as u64,
        clients,
    };

    if parser.servers > SERVERS_MAX {
        let message = format!(
            "steps add servers until there are {}, above {SERVERS_MAX}; nothing was done",
            parser.servers
        );
        return Err(PyValueError::new_err(message));
    }

    parse_rows(&rows, |row| parser.step(row))
}

/// Parses steps, given how many servers and clients they may name.
struct StepParser {
    servers: u64,
    clients: u64,
}

impl StepParser {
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

        let kind = kind.to_string_lossy();
        let step = match self.call(&kind, arguments)? {
            Some((client, call)) => Step::Call(client, call),
            None => Step::Fault(self.fault(&kind, arguments)?),
        };
        Ok((microseconds(at), step))
    }

    /// Parses a client's call. Returns `None` for another kind of step.
    fn call(&self, kind: &str, arguments: &[Bound<'_, PyAny>]) -> PyResult<Option<(usize, Call)>> {
        let key = |key: &Bound<'_, PyAny>| convert::key(key).map(|key| key.bytes().to_vec());
        let timestamp = |given: &Bound<'_, PyAny>| {
            if given.is_none() {
                Ok(None)
            } else {
                convert::timestamp(given).map(|timestamp| Some(timestamp.get()))
            }
        };

        let ttl = |given| parse_ttl(given).map(|ttl| ttl.map(|ttl| ttl.as_millis() as u64));
        let (client, call) = match (kind, arguments) {
            ("put", [client, name, value, time, seconds]) => {
                let Ok(value) = value.cast::<PyBytes>() else {
                    return Err(convert::wrong_type("value", "bytes", value));
                };

                Value::new(value.as_bytes()).map_err(raise)?;
                let key = key(name)?;
                let value = Some(value.as_bytes().to_vec());
                let timestamp = timestamp(time)?;
                let ttl_ms = ttl(seconds)?;

                (
                    client,
                    Call::Put {
                        key,
                        value,
                        timestamp,
                        ttl_ms,
                        if_absent: false,
                    },
                )
            }
            ("touch", [client, name, seconds]) => (
                client,
                Call::Touch {
                    key: key(name)?,
                    ttl_ms: ttl(seconds)?,
                },
            ),
            ("remove", [client, name, time]) => (
                client,
                Call::Remove {
                    key: key(name)?,
                    timestamp: timestamp(time)?,
                },
            ),
            ("get", [client, name]) => (client, Call::Get { keys: vec![key(name)?] }),
            _ => return Ok(None),
        };

        Ok(Some((self.client(client)?, call)))
    }

    fn fault(&self, kind: &str, arguments: &[Bound<'_, PyAny>]) -> PyResult<Fault> {
        let server = |given| self.server(given);
        let time = |argument, given| {
            let expected = format!("from 0 to {SECONDS_MAX} seconds");
            convert::float_in_range(argument, given, 0.0..=SECONDS_MAX, &expected).map(microseconds)
        };

        Ok(match (kind, arguments) {
            ("stop", [id]) => Fault::Stop(server(id)?),
            ("start", [id, memory]) => Fault::Start(server(id)?, parse_restart_data(memory)?),
            ("save", [id]) => Fault::Save(server(id)?),
            ("evict", [id, keys]) => Fault::Evict(
                server(id)?,
                convert::int_in_range("keys", keys, 1..=255, "from 1 to 255")? as u8,
            ),
            ("flush", [id]) => Fault::Flush(server(id)?),
            ("fill", [id]) => Fault::Full(server(id)?, true),
            ("make_room", [id]) => Fault::Full(server(id)?, false),
            ("slow", [id, by]) => Fault::Slow(server(id)?, time("by", by)?),
            ("cut", [client, id]) => Fault::Partition(self.client(client)?, server(id)?, true),
            ("heal", [client, id]) => Fault::Partition(self.client(client)?, server(id)?, false),
            ("add", [client]) => Fault::Join(self.client(client)?),
            ("remove_server", [client, id]) => Fault::Dismiss(self.client(client)?, server(id)?),
            ("kill", [client]) => Fault::Die(self.client(client)?),
            ("freeze", [client, seconds]) => Fault::Freeze(self.client(client)?, time("seconds", seconds)?),
            _ => return Err(invalid_step()),
        })
    }

    fn server(&self, given: &Bound<'_, PyAny>) -> PyResult<usize> {
        parse_index("server", given, self.servers)
    }

    fn client(&self, given: &Bound<'_, PyAny>) -> PyResult<usize> {
        parse_index("client", given, self.clients)
    }
}

/// Parses an index below `count`.
fn parse_index(argument: &str, given: &Bound<'_, PyAny>, count: u64) -> PyResult<usize> {
    let last = count - 1;
    Ok(convert::int_in_range(argument, given, 0..=last, &format!("from 0 to {last}"))? as usize)
}

fn parse_restart_data(memory: &Bound<'_, PyAny>) -> PyResult<RestartData> {
    let expected = "\"kept\", \"saved\" or \"lost\"";
    let Ok(text) = memory.cast::<PyString>() else {
        return Err(convert::wrong_type("memory", "str", memory));
    };

    Ok(match &*text.to_string_lossy() {
        "kept" => RestartData::Whole,
        "saved" => RestartData::Old,
        "lost" => RestartData::Empty,
        _ => return Err(convert::out_of_range("memory", memory, expected)),
    })
}
