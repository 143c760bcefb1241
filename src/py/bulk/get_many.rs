//! ```text
//!   keys  ->  a batch: one visit a node, or one message a server  ->  unpacked by all cores without the GIL  ->  decoded with it
//! ```
//! `get_many`.

use std::time::Instant;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyIterator, PyString};

use super::batches::{Ended, Ending, TURN, hashed, take_keys};
use super::stopped::{Call, GET_MANY};
use crate::embedded::cluster::Cluster;
use crate::embedded::cluster::get::Answer;
use crate::embedded::runtime::Wait;
use crate::embedded::runtime::embedded::Embedded;
use crate::model::config::Quorum;
use crate::model::key::Key;
use crate::py::convert;
use crate::py::engine::Engine;
use crate::py::errors::{is_serialization, raise};
use crate::py::handle::Handle;
use crate::py::pickle::decode::{FetchedValue, Unpacker, hit};
use crate::store::{Found, Store};
use crate::values::lent::BorrowedValue;

/// So many bytes are unpacked by all cores: fewer take no longer than waking them.
const UNPACKED_BYTES_MIN: usize = 32 * 1024;

/// Values are unpacked before they are decoded, but not more than this at a time: a core's cache has room for it.
const UNPACKED_BYTES_MAX: usize = 256 * 1024;

/// What becomes of a value that cannot be read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::py) enum OnError {
    /// It ends the call.
    Raise,
    /// It is left out, as a miss.
    Skip,
    /// Its error takes its place.
    Return,
}

impl OnError {
    pub(in crate::py) fn new(given: Option<&Bound<'_, PyAny>>) -> PyResult<Self> {
        let Some(given) = given else { return Ok(Self::Raise) };
        let Ok(text) = given.cast::<PyString>() else { return Err(convert::wrong_type("on_error", "str", given)) };
        match &*text.to_string_lossy() {
            "raise" => Ok(Self::Raise),
            "skip" => Ok(Self::Skip),
            "return" => Ok(Self::Return),
            _ => Err(convert::out_of_range("on_error", given, "\"raise\", \"skip\" or \"return\"")),
        }
    }
}

/// A `get_many` on its way.
pub(in crate::py) struct Reads {
    keys: Py<PyIterator>,
    on_error: OnError,
    call: Call,
    pub(in crate::py) found: Py<PyDict>,
    done: usize,
}

impl Reads {
    pub(in crate::py) fn begin(cache: Handle<'_>, keys: &Bound<'_, PyAny>, on_error: OnError) -> PyResult<Self> {
        cache.store().check_open().map_err(raise)?;
        let found = PyDict::new(keys.py()).unbind();
        let call = Call::begin(&GET_MANY);
        Ok(Self { keys: convert::keys(keys)?.unbind(), on_error, call, found, done: 0 })
    }

    /// The next keys.
    pub(in crate::py) fn batch<'py>(&self, py: Python<'py>) -> (Vec<Bound<'py, PyString>>, Ending) {
        take_keys(&mut self.keys.bind(py).clone())
    }

    /// The same keys, hashed.
    pub(in crate::py) fn hashed<'a>(&self, py: Python<'_>, batch: &'a [Bound<'_, PyString>]) -> PyResult<Vec<Key<'a>>> {
        hashed(batch).map_err(|error| self.call.after(py, error, self.done))
    }

    /// Decodes what was found of a batch.
    pub(in crate::py) fn read(
        &mut self,
        py: Python<'_>,
        cache: Handle<'_>,
        batch: &[Bound<'_, PyString>],
        hashed: &[Key<'_>],
        (answers, mut taken): (Vec<Found>, Vec<FetchedValue>),
        ending: Ending,
    ) -> PyResult<Ended> {
        let (unpacker, mut unpacked) = (cache.unpacker(), 0);
        for (at, ((key, hash), answer)) in batch.iter().zip(hashed).zip(answers).enumerate() {
            if at == unpacked {
                unpacked += unpack_some(py, unpacker, &hashed[at..], &mut taken[at..]);
            }
            let stopped = |error| self.call.at(py, error, self.done + at, key);
            let Some(timestamp) = answer.map_err(raise).map_err(stopped)? else { continue };
            let taken = std::mem::replace(&mut taken[at], FetchedValue::Nothing);
            let value = match cache.format.decode(py, unpacker, taken, *hash) {
                Err(error) if self.on_error != OnError::Raise && is_serialization(py, &error) => match self.on_error {
                    OnError::Return => error.into_value(py).into_bound(py).into_any(),
                    _ => continue,
                },
                value => value.map_err(stopped)?,
            };
            let hit = hit(py, value, timestamp);
            hit.and_then(|hit| self.found.bind(py).set_item(key, hit)).map_err(stopped)?;
        }
        self.done += batch.len();
        ending.go_on(py, &self.call, self.done)
    }
}

pub(in crate::py) fn get_many<'py>(
    py: Python<'py>,
    cache: Handle<'_>,
    keys: &Bound<'py, PyAny>,
    on_error: OnError,
    quorum: Option<Quorum>,
) -> PyResult<Bound<'py, PyDict>> {
    let Handle { engine, format, codec } = cache;
    let mut reads = Reads::begin(cache, keys, on_error)?;
    let mut turn = Instant::now();
    loop {
        let (batch, ending) = reads.batch(py);
        let hashed = reads.hashed(py, &batch)?;
        let mut taken: Vec<FetchedValue> = Vec::new();
        taken.resize_with(hashed.len(), || FetchedValue::Nothing);
        let mut take = |at: usize, read, lent: BorrowedValue<'_>| taken[at] = format.take(py, codec, read, lent);
        let mut answers: Vec<Found> = match engine {
            Engine::Nodes(cluster) => {
                let mut answers = cluster.read_many(&hashed, quorum, Wait::Never, &mut take);
                if answers.contains(&Answer::Busy) {
                    py.detach(|| read_busy(cluster, &hashed, quorum, &mut answers, &mut taken));
                }
                answers.into_iter().map(Answer::found).collect()
            }
            Engine::Servers(servers) => py.detach(|| {
                servers.read_many(&hashed, quorum, &mut |at, read, lent| taken[at] = FetchedValue::keep(read, lent))
            }),
        };
        for (key, (answer, taken)) in hashed.iter().zip(answers.iter_mut().zip(&taken)) {
            if let (Ok(Some(seen)), Some(value)) = (&*answer, taken.tagged())
                && !py.detach(|| cache.store().keep_current(*key, *seen, value))
            {
                *answer = Ok(None);
            }
        }
        if reads.read(py, cache, &batch, &hashed, (answers, taken), ending)? == Ended::All {
            return Ok(reads.found.into_bound(py));
        }
        if turn.elapsed() > TURN {
            // Whoever waits for the GIL gets it.
            py.detach(|| {});
            turn = Instant::now();
        }
    }
}

/// Unpacks the first few, if there is much to unpack; returns how many.
fn unpack_some(py: Python<'_>, unpacker: Unpacker<'_>, keys: &[Key<'_>], taken: &mut [FetchedValue]) -> usize {
    let (mut count, mut bytes) = (0, 0);
    while count < taken.len() && bytes < UNPACKED_BYTES_MAX {
        bytes += taken[count].unpacked_bytes(unpacker.codec);
        count += 1;
    }
    if bytes >= UNPACKED_BYTES_MIN {
        FetchedValue::unpack_all(py, unpacker, keys, &mut taken[..count]);
    }
    count
}

/// Reads what was not read because its node was busy.
fn read_busy(
    cluster: &Cluster<Embedded>,
    keys: &[Key<'_>],
    quorum: Option<Quorum>,
    answers: &mut [Answer],
    taken: &mut [FetchedValue],
) {
    let busy: Vec<_> = (0..keys.len()).filter(|&at| answers[at] == Answer::Busy).collect();
    let of_busy: Vec<_> = busy.iter().map(|&at| keys[at]).collect();
    let mut keep = |at: usize, read, lent: BorrowedValue<'_>| taken[busy[at]] = FetchedValue::keep(read, lent);
    let again = cluster.read_many(&of_busy, quorum, Wait::Blocking, &mut keep);
    busy.iter().zip(again).for_each(|(&at, answer)| answers[at] = answer);
}
