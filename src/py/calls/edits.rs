//! The bindings of the calls that a server decides in one round trip. A result of `None` sends the caller to its general path.

use std::sync::Arc;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::PyTuple;
use pyo3::{PyTraverseError, PyVisit};

use super::caller::{Caller, Reply, hashed_keys, owned_keys, signed_timestamp};
use super::guarded_set::deletions_of;
use super::stats::Counter;
use crate::arguments::{convert, timestamps};
use crate::errors::{is_serialization, raise};
use crate::handle::Cache;
use crate::miss::fill::Fill;
use crate::pickle::decode::FetchedValue;
use crate::recount::Rejection;
use crate::runners::asyncio::executor::LoopExecutor;
use crate::runners::asyncio::pending::LatencyTimer;
use crate::runtime::gil::Work;
use crate::runtime::process;
use dcc_core::model::generation_key::is_generation_key;
use dcc_core::model::key::Key;
use dcc_core::model::known::{Known, Read};
use dcc_core::model::value::Value;
use dcc_core::model::version::Timestamp;
use dcc_core::telemetry::counters::Call;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_remote::backend::Retention;
use dcc_remote::client::add::{AddOptions, AddOutcome, Guard};
use dcc_remote::client::counting::HitSource;
use dcc_remote::client::edits::EditOp;
use dcc_remote::client::increment::IncrementOutcome as ServerOutcome;
use dcc_remote::protocol::record::Record;

/// What an add, a touch or a remove did to one key.
#[pyclass(frozen, get_all, name = "_EditResult", module = "distributed_consistent_cache")]
pub(crate) struct EditOutcome {
    /// Whether it changed the key.
    is_applied: bool,
    /// The value that the key had, or its SerializationError. None if there
    /// was none, or without `decodes`.
    previous: Option<Py<PyAny>>,
    /// The timestamp of that value, or -1. That of the write after a successful
    /// add, or a delete of a value that was not read.
    timestamp: i64,
}

#[pymethods]
impl EditOutcome {
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.previous)
    }
}

/// The result of an increment.
#[pyclass(frozen, get_all, name = "_IncrementResult", module = "distributed_consistent_cache")]
pub(crate) struct IncrementOutcome {
    /// The sum, or None for a missing key that was not to be created.
    total: Option<i64>,
    /// Whether another write has interfered, so that nothing was added.
    is_conflict: bool,
}

/// A read that takes the key's lease if it misses.
#[pyclass(frozen, get_all, name = "_LeasedRead", module = "distributed_consistent_cache")]
pub(crate) struct LeasedRead {
    /// The result of `get`.
    pub(crate) found: Py<PyTuple>,
    /// The fill, if it missed and got the lease. The caller must end it.
    pub(crate) fill: Option<Py<Fill>>,
}

fn value_of<'py>(cache: &Bound<'py, Cache>, key: &[u8], record: &Record<'_>) -> PyResult<Bound<'py, PyAny>> {
    let read = Read {
        known: Known::Live(record.header.version),
        synced: true,
    };
    let fetched = FetchedValue::keep(
        read,
        BorrowedValue::Locked(Value::stored(&record.value, record.header.form)),
    );
    let handle = cache.get().handle()?;
    handle
        .format
        .decode(cache.py(), handle.unpacker(), fetched, Key::new(key).map_err(raise)?)
}

fn value_or_error<'py>(cache: &Bound<'py, Cache>, key: &[u8], record: &Record<'_>) -> PyResult<Bound<'py, PyAny>> {
    let py = cache.py();
    match value_of(cache, key, record) {
        Err(error) if is_serialization(py, &error) => Ok(error.into_value(py).into_bound(py).into_any()),
        value => value,
    }
}

/// Runs `Client::add`. See `_EditOps.add` for the result.
pub(super) fn add_on_servers(
    cache: &Bound<'_, Cache>,
    key: Key<'_>,
    value: &Bound<'_, PyAny>,
    options: AddOptions,
    executor: Option<&LoopExecutor>,
) -> Reply {
    let servers = Arc::clone(cache.get().on_servers()?);
    let codec = Arc::clone(&cache.get().codec);
    let timer = LatencyTimer::begin(&servers, Call::Put);

    let key = key.bytes().to_vec();
    let (bytes, form) = {
        let encoded = cache.get().format.encode(value)?;
        let value = encoded.value()?;
        (value.bytes().to_vec(), value.form())
    };
    let is_long = Work::pack(&codec, bytes.len()).is_long();
    let request = move || async move {
        let value = Value::stored(&bytes, form);
        let outcome = servers.client.add(&codec, Key::new(&key)?, value, options).await?;
        Ok((outcome, key))
    };

    let caller = Caller::writing(cache, executor).with_timer(timer).long(is_long);
    caller.run(request, move |cache, (outcome, key)| {
        let py = cache.py();
        let engine = cache.get().engine()?;
        match &outcome {
            // The callers of `_EditOps.add` do this in their own context.
            AddOutcome::Stored(_) if options.guard == Guard::AnyValue && !is_generation_key(&key) => {
                process::note_lock_taken()
            }
            AddOutcome::Present(Some(record)) if options.reads => match value_of(cache, &key, record) {
                Err(error) if is_serialization(py, &error) => {
                    return record.header.version.timestamp.get().into_py_any(py);
                }
                value => drop(value?),
            },
            AddOutcome::Lost => Counter::SetsLost.increment(engine, Key::stored(&key)),
            AddOutcome::Refused(written) => {
                timestamps::warn_if_rejected(py, engine.store(), Key::stored(&key), written)?
            }
            AddOutcome::Stored(_) | AddOutcome::Present(_) => {}
        }
        outcome.is_stored().into_py_any(py)
    })
}

/// Reads keys and applies an operation to each, in one round trip. A fleet does so only for the delete of one key.
fn apply(
    cache: &Bound<'_, Cache>,
    keys: &[Bound<'_, PyAny>],
    operation: EditOp<'static>,
    executor: Option<&LoopExecutor>,
) -> Reply {
    let mut caller = Caller::writing(cache, executor);
    let is_delete = matches!(operation, EditOp::Delete { .. });
    let servers = match cache.get().engine()?.servers() {
        Some(servers) if !servers.is_fleet() || is_delete && keys.len() == 1 => Arc::clone(servers),
        _ => return caller.answer_none(),
    };
    if is_delete {
        caller = caller.with_timer(LatencyTimer::begin(&servers, Call::Remove));
    }

    let keys = owned_keys(keys)?;
    let decodes = !matches!(operation, EditOp::Delete { reads: false, .. });
    let codec = Arc::clone(&cache.get().codec);
    let request = move || async move {
        let hashed = hashed_keys(&keys)?;
        let results = servers.client.read_and_apply(&codec, &hashed, &operation).await?;
        Ok((results, keys))
    };

    caller.run(request, move |cache, (results, keys)| {
        let Some(results) = results else {
            return Ok(cache.py().None());
        };

        let mut outcomes = Vec::with_capacity(results.len());
        for (key, result) in keys.iter().zip(results) {
            let record = result.before.filter(|_| result.written.is_none());
            let previous_timestamp = record.as_ref().map(|record| record.header.version.timestamp);
            let previous = match record {
                Some(record) if decodes => Some(value_or_error(cache, key, &record)?.unbind()),
                _ => None,
            };
            outcomes.push(EditOutcome {
                is_applied: result.is_done,
                previous,
                timestamp: signed_timestamp(result.written.or(previous_timestamp)),
            });
        }
        outcomes.into_py_any(cache.py())
    })
}

/// The operations that a server decides in one round trip. Each returns None,
/// and does nothing, where that is not possible.
#[pyclass(frozen, name = "_EditOps", module = "distributed_consistent_cache")]
pub(crate) struct EditOps;

#[pymethods]
impl EditOps {
    /// Adds to a counter on its server. creates: a missing key counts as 0.
    #[staticmethod]
    #[pyo3(signature = (cache, key, by, ttl, creates, write_quorum, executor=None))]
    fn increment(
        cache: &Bound<'_, Cache>,
        key: &Bound<'_, PyAny>,
        by: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        creates: bool,
        write_quorum: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let caller = Caller::writing(cache, executor);
        let cache = cache.get();
        let quorum = cache.quorum("write_quorum", write_quorum)?;
        let key = convert::key(key)?.bytes().to_vec();
        let ttl = convert::ttl(ttl)?;

        // Another serializer could not read a counter.
        let servers = cache
            .engine()?
            .servers()
            .filter(|_| !cache.format.has_serializer())
            .cloned();
        let (Some(servers), Ok(by)) = (servers, by.extract::<i64>()) else {
            return caller.answer_none();
        };

        let codec = Arc::clone(&cache.codec);
        let new_key_ttl = creates.then_some(ttl);
        let caller = caller.with_timer(LatencyTimer::begin(&servers, Call::Put));
        caller.run_plain(move || async move {
            let key = Key::new(&key)?;
            let result = servers.client.increment(&codec, key, by, new_key_ttl, quorum).await?;
            let is_conflict = result == ServerOutcome::Conflict;
            let total = match result {
                ServerOutcome::Undecided => return Ok(None),
                ServerOutcome::Missing | ServerOutcome::Conflict => None,
                ServerOutcome::Sum(sum) => Some(sum),
            };
            Ok(Some(IncrementOutcome { total, is_conflict }))
        })
    }

    /// Stores a value if the key has none, and was not deleted since `missed_at`.
    /// Returns whether it was stored. With `decodes`, it returns the timestamp of
    /// an unreadable value instead of False.
    #[staticmethod]
    #[pyo3(signature = (cache, key, value, ttl, write_quorum, missed_at, decodes, executor=None))]
    #[expect(clippy::too_many_arguments, reason = "those of the Python call")]
    fn add(
        cache: &Bound<'_, Cache>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
        missed_at: Option<u64>,
        decodes: bool,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        if cache.get().engine()?.servers().is_none() {
            return Caller::writing(cache, executor).answer_none();
        }

        let key = convert::key(key)?;
        let options = AddOptions {
            ttl: convert::ttl(ttl)?,
            guard: missed_at.and_then(Timestamp::new).map_or(Guard::Value, Guard::Miss),
            quorum: cache.get().quorum("write_quorum", write_quorum)?,
            reads: decodes,
        };
        add_on_servers(cache, key, value, options, executor)
    }

    /// Reads generation keys, and stores a value under each that has none.
    #[staticmethod]
    #[pyo3(signature = (cache, keys, value, ttl, executor=None))]
    fn read_or_create(
        cache: &Bound<'_, Cache>,
        keys: Vec<Bound<'_, PyAny>>,
        value: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let encoded = cache.get().format.encode(value)?;
        let value = encoded.value()?;
        let operation = EditOp::Add(value.bytes().to_vec().into(), value.form(), convert::ttl(ttl)?);
        apply(cache, &keys, operation, executor)
    }

    /// Gives the value of each key a new TTL.
    #[staticmethod]
    #[pyo3(signature = (cache, keys, ttl, executor=None))]
    fn touch(
        cache: &Bound<'_, Cache>,
        keys: Vec<Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        apply(cache, &keys, EditOp::Touch(convert::ttl(ttl)?), executor)
    }

    /// Removes keys. With `releases`, it also does what
    /// `_GuardOps.record_deletes` does. Without, its tombstones are short-lived.
    #[staticmethod]
    #[pyo3(signature = (cache, keys, releases, decodes, executor=None))]
    fn remove(
        cache: &Bound<'_, Cache>,
        keys: Vec<Bound<'_, PyAny>>,
        releases: Option<Vec<bool>>,
        decodes: bool,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let operation = EditOp::Delete {
            retention: if releases.is_some() {
                Retention::Default
            } else {
                Retention::Short
            },
            deletions: deletions_of(&releases.unwrap_or_default()),
            reads: decodes,
        };
        apply(cache, &keys, operation, executor)
    }

    /// Reads a key from its server, and takes its lease if it misses, except
    /// on a fleet. `generation_keys` are read into the near cache.
    #[staticmethod]
    #[pyo3(signature = (cache, key, generation_keys, executor=None))]
    pub(crate) fn get_or_begin_fill(
        cache: &Bound<'_, Cache>,
        key: &Bound<'_, PyAny>,
        generation_keys: Vec<Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let caller = Caller::writing(cache, executor);
        let Some(servers) = cache.get().engine()?.servers().cloned() else {
            return caller.answer_none();
        };
        let key = convert::key(key)?.bytes().to_vec();
        let generation_keys = owned_keys(&generation_keys)?;

        let is_lacking = |name: &Vec<u8>| servers.client.lacks_generation_key(Key::stored(name));
        if servers.is_fleet() && !generation_keys.iter().any(is_lacking) {
            return caller.answer_none();
        }

        let caller = caller.with_timer(LatencyTimer::begin(&servers, Call::Get));
        let request = move || async move {
            let hashed = Key::new(&key)?;
            let generation_keys = hashed_keys(&generation_keys)?;
            let Some((record, fill)) = servers.client.get_or_begin_fill(hashed, &generation_keys).await? else {
                return Ok(None);
            };
            let fill = fill.map(|fill| Fill::on_servers(&servers, fill));
            Ok(Some((key, record, fill)))
        };

        caller.run(request, |cache, reply| {
            let py = cache.py();
            let Some((key, record, fill)) = reply else {
                return Ok(py.None());
            };

            let engine = cache.get().engine()?;
            let value = record
                .as_ref()
                .map(|record| value_of(cache, &key, record))
                .transpose()
                .inspect_err(|_| engine.reject_hit(py, Key::stored(&key), HitSource::Server, Rejection::Unreadable))?;
            let timestamp = signed_timestamp(record.map(|record| record.header.version.timestamp));
            let found = (value, timestamp).into_pyobject(py)?.unbind();
            let fill = fill.map(|fill| Py::new(py, fill)).transpose()?;
            LeasedRead { found, fill }.into_py_any(py)
        })
    }
}
