//! `get_many`. Each batch takes one visit per node or one message per server. Values are unpacked on all cores without
//! the GIL, and deserialized with it.

use std::time::Instant;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyIterator, PyString};

use super::batches::{Ended, Ending, TURN, hashed, take_keys};
use super::stopped::{Call, GET_MANY};
use crate::arguments::convert;
use crate::engine::Engine;
use crate::errors::{is_serialization, raise};
use crate::handle::Handle;
use crate::pickle::decode::{FetchedValue, Unpacker, hit};
use crate::runners::green::wait_for;
use crate::runtime::native::WithoutGil;
use dcc_core::model::config::Quorum;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::store::{Found, Store};
use dcc_core::system::block_on::block_on;
use dcc_core::values::lent::{BorrowedValue, Entry};
use dcc_embedded::cluster::Cluster;
use dcc_embedded::cluster::get::Answer;
use dcc_embedded::runtime::Wait;
use dcc_embedded::runtime::embedded::Embedded;

/// Unpack in parallel from this many bytes. Less takes no longer than waking the workers.
const UNPACKED_BYTES_MIN: usize = 32 * 1024;

/// The most bytes unpacked ahead of deserialization, so that they fit in a CPU cache.
const UNPACKED_BYTES_MAX: usize = 256 * 1024;

/// What to do with a value that cannot be read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnError {
    /// Stop the call.
    Raise,
    /// Treat it as a miss.
    Skip,
    /// Return the error in place of the value.
    Return,
}

impl OnError {
    pub(crate) fn new(given: Option<&Bound<'_, PyAny>>) -> PyResult<Self> {
        let Some(given) = given else { return Ok(Self::Raise) };
        let Ok(text) = given.cast::<PyString>() else {
            return Err(convert::wrong_type("on_error", "str", given));
        };
        match &*text.to_string_lossy() {
            "raise" => Ok(Self::Raise),
            "skip" => Ok(Self::Skip),
            "return" => Ok(Self::Return),
            _ => Err(convert::out_of_range(
                "on_error",
                given,
                "\"raise\", \"skip\" or \"return\"",
            )),
        }
    }
}

/// A `get_many` in progress.
pub(crate) struct Reads {
    keys: Py<PyIterator>,
    on_error: OnError,
    call: Call,
    pub(crate) found: Py<PyDict>,
    done: usize,
}

impl Reads {
    pub(crate) fn begin(cache: Handle<'_>, keys: &Bound<'_, PyAny>, on_error: OnError) -> PyResult<Self> {
        cache.store().check_open().map_err(raise)?;
        let found = PyDict::new(keys.py()).unbind();
        let call = Call::begin(&GET_MANY);
        Ok(Self {
            keys: convert::keys(keys)?.unbind(),
            on_error,
            call,
            found,
            done: 0,
        })
    }

    /// The next batch of keys.
    pub(crate) fn batch<'py>(&self, py: Python<'py>) -> (Vec<Bound<'py, PyString>>, Ending) {
        take_keys(&mut self.keys.bind(py).clone())
    }

    /// Hashes the keys of a batch.
    pub(crate) fn hashed<'a>(&self, py: Python<'_>, batch: &'a [Bound<'_, PyString>]) -> PyResult<Vec<Key<'a>>> {
        hashed(batch).map_err(|error| self.call.after(py, error, self.done))
    }

    /// Deserializes the values found for a batch.
    pub(crate) fn read(
        &mut self,
        py: Python<'_>,
        cache: Handle<'_>,
        batch: &[Bound<'_, PyString>],
        hashed: &[Key<'_>],
        (answers, mut fetched): (Vec<Found>, Vec<FetchedValue>),
        ending: Ending,
    ) -> PyResult<Ended> {
        let unpacker = cache.unpacker();
        let mut unpacked = 0;
        for (at, ((key, hash), answer)) in batch.iter().zip(hashed).zip(answers).enumerate() {
            if at == unpacked {
                unpacked += unpack_some(py, unpacker, &hashed[at..], &mut fetched[at..]);
            }
            let stopped = |error| self.call.at(py, error, self.done + at, key);
            let Some(timestamp) = answer.map_err(raise).map_err(stopped)? else {
                continue;
            };
            let fetched = std::mem::replace(&mut fetched[at], FetchedValue::Nothing);
            let value = match cache.format.decode(py, unpacker, fetched, *hash) {
                Err(error) if self.on_error != OnError::Raise && is_serialization(py, &error) => match self.on_error {
                    OnError::Return => error.into_value(py).into_bound(py).into_any(),
                    _ => continue,
                },
                value => value.map_err(stopped)?,
            };
            let hit = hit(py, value, timestamp);
            hit.and_then(|hit| self.found.bind(py).set_item(key, hit))
                .map_err(stopped)?;
        }
        self.done += batch.len();
        ending.go_on(py, &self.call, self.done)
    }
}

pub(crate) fn get_many<'py>(
    py: Python<'py>,
    cache: Handle<'_>,
    mut reads: Reads,
    quorum: Option<Quorum>,
) -> PyResult<Bound<'py, PyDict>> {
    let mut turn = Instant::now();
    loop {
        let (batch, ending) = reads.batch(py);
        let hashed = reads.hashed(py, &batch)?;
        let found = match cache.engine {
            Engine::Nodes(cluster) => read_nodes(py, cache, cluster, &hashed, quorum),
            Engine::Servers(servers) => wait_for(py, || split(block_on(servers.client.get_many(&hashed, quorum))))?,
        };
        if reads.read(py, cache, &batch, &hashed, found, ending)? == Ended::All {
            return Ok(reads.found.into_bound(py));
        }
        if turn.elapsed() > TURN {
            // Let a waiting thread take the GIL.
            py.without_gil(|| {});
            turn = Instant::now();
        }
    }
}

/// Separates the values that servers returned from their timestamps, so that they can be unpacked together.
pub(crate) fn split(all: Vec<Result<Entry<FetchedValue>, Error>>) -> (Vec<Found>, Vec<FetchedValue>) {
    let split = |entry: Result<Entry<FetchedValue>, Error>| match entry {
        Ok(Some((version, fetched))) => (Ok(Some(version.timestamp)), fetched),
        other => (other.map(|_| None), FetchedValue::Nothing),
    };
    all.into_iter().map(split).unzip()
}

/// Reads a batch from nodes in this process, and checks the values' tags.
fn read_nodes(
    py: Python<'_>,
    cache: Handle<'_>,
    cluster: &Cluster<Embedded>,
    keys: &[Key<'_>],
    quorum: Option<Quorum>,
) -> (Vec<Found>, Vec<FetchedValue>) {
    let mut fetched: Vec<_> = keys.iter().map(|_| FetchedValue::Nothing).collect();
    let mut take =
        |at: usize, read, lent: BorrowedValue<'_>| fetched[at] = cache.format.take(py, cache.codec, read, lent);
    let mut answers = cluster.read_many(keys, quorum, Wait::Never, &mut take);
    if answers.contains(&Answer::Busy) {
        py.without_gil(|| read_busy(cluster, keys, quorum, &mut answers, &mut fetched));
    }
    let mut answers: Vec<Found> = answers.into_iter().map(Answer::found).collect();
    for (key, (answer, fetched)) in keys.iter().zip(answers.iter_mut().zip(&fetched)) {
        if let (Ok(Some(seen)), Some(value)) = (&*answer, fetched.tagged())
            && !py.without_gil(|| cluster.keep_current(*key, *seen, value))
        {
            *answer = Ok(None);
        }
    }
    (answers, fetched)
}

/// Unpacks the leading values in parallel if they are large enough. Returns how many values it considered.
fn unpack_some(py: Python<'_>, unpacker: Unpacker<'_>, keys: &[Key<'_>], fetched: &mut [FetchedValue]) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    while count < fetched.len() && bytes < UNPACKED_BYTES_MAX {
        bytes += fetched[count].unpacked_bytes(unpacker.codec);
        count += 1;
    }
    if bytes >= UNPACKED_BYTES_MIN {
        FetchedValue::unpack_all(py, unpacker, keys, &mut fetched[..count]);
    }
    count
}

/// Reads the keys whose node was busy, and waits this time.
fn read_busy(
    cluster: &Cluster<Embedded>,
    keys: &[Key<'_>],
    quorum: Option<Quorum>,
    answers: &mut [Answer],
    fetched: &mut [FetchedValue],
) {
    let busy: Vec<_> = (0..keys.len()).filter(|&at| answers[at] == Answer::Busy).collect();
    let of_busy: Vec<_> = busy.iter().map(|&at| keys[at]).collect();
    let mut keep = |at: usize, read, lent: BorrowedValue<'_>| fetched[busy[at]] = FetchedValue::keep(read, lent);
    let again = cluster.read_many(&of_busy, quorum, Wait::Blocking, &mut keep);
    busy.iter().zip(again).for_each(|(&at, answer)| answers[at] = answer);
}
