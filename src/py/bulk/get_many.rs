//! `get_many`. Each batch takes one visit per node or one message per server. If unpacking its values takes long,
//! that is done on all cores without the GIL. They are deserialized with it.

use std::time::Instant;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyIterator, PyString};

use super::batches::{BatchEnd, BulkState, GIL_HOLD_MAX, hashed, take_keys};
use super::stopped::{GET_MANY, Progress};
use crate::arguments::convert;
use crate::cache::{Cache, Handle};
use crate::engine::Engine;
use crate::errors::{is_serialization, raise, raise_from};
use crate::hit::lookup::Reader;
use crate::pickle::decode::{FetchedValue, Unpacker, hit};
use crate::recount::Rejection;
use crate::runners::green::wait_for;
use crate::runtime::gil::{KeepingGil, Work};
use crate::runtime::native::WithoutGil;
use crate::runtime::uncounted;
use dcc_core::store::{Found, Store};
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Usage;
use dcc_core::values::borrowed::{BorrowedValue, Entry};
use dcc_embedded::cluster::Cluster;
use dcc_embedded::cluster::get::ReadResult;
use dcc_embedded::runtime::Wait;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_model::config::Quorum;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_remote::client::counting::HitSource;
use dcc_remote::engine::Servers;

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

/// What the engine has for a batch. Both lists have one element for each key.
pub(crate) struct FetchedBatch {
    answers: Vec<Found>,
    fetched: Vec<FetchedValue>,
}

/// A `get_many` in progress.
pub(crate) struct Reads {
    keys: Py<PyIterator>,
    on_error: OnError,
    progress: Progress,
    pub(crate) found: Py<PyDict>,
    done: usize,
}

impl Reads {
    pub(crate) fn begin(cache: Handle<'_>, keys: &Bound<'_, PyAny>, on_error: OnError) -> PyResult<Self> {
        cache.store().check_open().map_err(raise)?;
        let found = PyDict::new(keys.py()).unbind();
        let progress = Progress::begin(&GET_MANY);

        Ok(Self {
            keys: convert::keys(keys)?.unbind(),
            on_error,
            progress,
            found,
            done: 0,
        })
    }

    /// The next batch of keys.
    pub(crate) fn batch<'py>(&self, py: Python<'py>) -> (Vec<Bound<'py, PyString>>, BatchEnd) {
        take_keys(&mut self.keys.bind(py).clone())
    }

    /// Hashes the keys of a batch.
    pub(crate) fn hashed<'a>(&self, py: Python<'_>, batch: &'a [Bound<'_, PyString>]) -> PyResult<Vec<Key<'a>>> {
        hashed(batch).map_err(|error| self.progress.error_after(py, error, self.done))
    }

    /// Deserializes the values found for a batch.
    pub(crate) fn read(
        &mut self,
        py: Python<'_>,
        cache: Handle<'_>,
        batch: &[Bound<'_, PyString>],
        hashed: &[Key<'_>],
        found: FetchedBatch,
        ending: BatchEnd,
    ) -> PyResult<BulkState> {
        let FetchedBatch { answers, mut fetched } = found;
        let unpacker = cache.unpacker();
        let work: Work = fetched.iter().filter_map(|value| value.unpack_work(cache.codec)).sum();
        let unpacks_ahead = ending.is_long(work, batch.len());
        let mut unpacked = 0;

        for (index, ((key, hashed_key), answer)) in batch.iter().zip(hashed).zip(answers).enumerate() {
            if unpacks_ahead && index == unpacked {
                unpacked += unpack_ahead(py, unpacker, &hashed[index..], &mut fetched[index..]);
            }

            let with_progress = |error| self.progress.error_at(py, error, self.done + index, key);
            let answer = answer.map_err(|error| raise_from(cache.engine, error));
            let Some(timestamp) = answer.map_err(with_progress)? else {
                continue;
            };

            let fetched = std::mem::replace(&mut fetched[index], FetchedValue::Nothing);
            let reject = |_: &PyErr| {
                cache
                    .engine
                    .reject_hit(py, *hashed_key, HitSource::Server, Rejection::Unreadable)
            };
            let value = match cache
                .format
                .decode(py, unpacker, fetched, *hashed_key)
                .inspect_err(reject)
            {
                Err(error) if self.on_error != OnError::Raise && is_serialization(py, &error) => match self.on_error {
                    OnError::Return => error.into_value(py).into_bound(py).into_any(),
                    _ => continue,
                },
                value => value.map_err(with_progress)?,
            };
            let hit = hit(py, value, timestamp);
            hit.and_then(|hit| self.found.bind(py).set_item(key, hit))
                .map_err(with_progress)?;
        }

        self.done += batch.len();
        ending.check_continue(py, &self.progress, self.done)
    }
}

pub(crate) fn get_many<'py>(
    py: Python<'py>,
    cache: &Cache,
    mut reads: Reads,
    quorum: Option<Quorum>,
) -> PyResult<Bound<'py, PyDict>> {
    let handle = cache.handle()?;
    let mut gil_held_since = Instant::now();
    loop {
        let (batch, ending) = reads.batch(py);
        let hashed = reads.hashed(py, &batch)?;
        let found = match handle.engine {
            Engine::Nodes(cluster) => read_nodes(py, handle, cluster, &hashed, quorum),
            Engine::Servers(servers) => read_servers(py, cache, servers, &hashed, quorum)?,
        };
        if reads.read(py, handle, &batch, &hashed, found, ending)? == BulkState::Finished {
            return Ok(reads.found.into_bound(py));
        }

        if gil_held_since.elapsed() > GIL_HOLD_MAX {
            // Let a waiting thread take the GIL.
            py.without_gil(|| {});
            gil_held_since = Instant::now();
        }
    }
}

/// Separates the values that servers returned from their timestamps, so that they can be unpacked together.
pub(crate) fn split_entries(entries: Vec<Result<Entry<FetchedValue>, Error>>) -> FetchedBatch {
    let split = |entry: Result<Entry<FetchedValue>, Error>| match entry {
        Ok(Some((version, fetched))) => (Ok(Some(version.timestamp)), fetched),
        other => (other.map(|_| None), FetchedValue::Nothing),
    };
    let (answers, fetched) = entries.into_iter().map(split).unzip();
    FetchedBatch { answers, fetched }
}

/// Reads a batch from the near cache with the GIL. From the first key that needs the servers on, it is released.
fn read_servers(
    py: Python<'_>,
    cache: &Cache,
    servers: &Servers,
    keys: &[Key<'_>],
    quorum: Option<Quorum>,
) -> PyResult<FetchedBatch> {
    let mut entries = match quorum {
        None => Vec::from_iter(Reader::new(py, cache)?.leading_entries(keys).into_iter().map(Ok)),
        Some(_) => Vec::new(),
    };

    let rest = &keys[entries.len()..];
    if !rest.is_empty() {
        entries.extend(wait_for(py, || block_on(servers.client.get_many(rest, quorum)))?);
    }
    Ok(split_entries(entries))
}

/// Reads a batch from nodes in this process, and checks the values' tags.
fn read_nodes(
    py: Python<'_>,
    cache: Handle<'_>,
    cluster: &Cluster<Embedded>,
    keys: &[Key<'_>],
    quorum: Option<Quorum>,
) -> FetchedBatch {
    let mut fetched: Vec<_> = keys.iter().map(|_| FetchedValue::Nothing).collect();
    let mut take = |index: usize, read, borrowed: BorrowedValue<'_>| {
        fetched[index] = cache.format.take(py, cache.codec, read, borrowed)
    };
    let usage = uncounted::usage(py);
    let mut answers = match usage {
        Usage::Counted => cluster.read_many(keys, quorum, Wait::Never, &mut take),
        // The library's own batches are rare, so they take the general path.
        Usage::Uncounted | Usage::Peek => vec![ReadResult::Busy; keys.len()],
    };
    if answers.contains(&ReadResult::Busy) {
        py.keeping_gil(|| read_busy(cluster, keys, usage, quorum, &mut answers, &mut fetched));
    }

    let mut answers: Vec<Found> = answers.into_iter().map(ReadResult::found).collect();
    for (key, (answer, fetched)) in keys.iter().zip(answers.iter_mut().zip(&fetched)) {
        if let Ok(Some(seen)) = &*answer
            && let Some(value) = fetched.tagged()
            && !py.keeping_gil(|| cluster.keep_current(*key, *seen, value))
        {
            cache
                .engine
                .reject_hit(py, *key, HitSource::Near, Rejection::Invalidated);
            *answer = Ok(None);
        }
    }

    FetchedBatch { answers, fetched }
}

/// Unpacks the leading values in parallel if they are large enough. Returns how many values it considered.
fn unpack_ahead(py: Python<'_>, unpacker: Unpacker<'_>, keys: &[Key<'_>], fetched: &mut [FetchedValue]) -> usize {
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

/// Reads the keys whose node was busy, in order: from another replica, or else after a wait.
fn read_busy(
    cluster: &Cluster<Embedded>,
    keys: &[Key<'_>],
    usage: Usage,
    quorum: Option<Quorum>,
    answers: &mut [ReadResult],
    fetched: &mut [FetchedValue],
) {
    for ((&key, answer), fetched) in keys.iter().zip(answers).zip(fetched) {
        if *answer != ReadResult::Busy {
            continue;
        }

        let mut keep = |read, borrowed: BorrowedValue<'_>| *fetched = FetchedValue::keep(read, borrowed);
        *answer = match cluster.use_other_replica(key, usage, quorum, &mut keep) {
            Some(timestamp) => ReadResult::Hit(timestamp),
            None if usage == Usage::Uncounted => cluster.read_uncounted(key, quorum, &mut keep),
            None => cluster.read(key, true, quorum, Wait::Blocking, &mut keep),
        };
    }
}
