//! The binding of `remote/edits.rs` and of `Servers::get_or_begin_fill`, for threads and for tasks. Each call is prepared once, as a
//! future and a conversion of its result. A result of `None` sends the caller to its general path.

use std::sync::Arc;

use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use super::asyncio::answer::{PendingCall, Timed, begin};
use super::asyncio::executor::LoopExecutor;
use super::convert;
use super::engine::Engine;
use super::errors::{is_serialization, raise};
use super::fill::{Fill, keys_of};
use super::green::wait_for;
use super::handle::Cache;
use super::pickle::decode::FetchedValue;
use super::pickle::objects::LARGE_BYTES;
use crate::model::error::Error;
use crate::model::key::Key;
use crate::model::known::{Known, Read};
use crate::model::value::Value;
use crate::model::version::{Kind, Timestamp, Version};
use crate::remote::edits::{Met, Verb};
use crate::remote::engine::Servers;
use crate::remote::protocol::record::Record;
use crate::system::block_on::block_on;
use crate::telemetry::counters::Call;
use crate::values::lent::BorrowedValue;

/// Runs a call on the calling thread, or on an event loop, where it returns an `_Answer`.
struct Caller<'a, 'py> {
    cache: &'a Bound<'py, Cache>,
    executor: Option<&'a LoopExecutor>,
}

impl Caller<'_, '_> {
    /// The cache's servers, unless it is in the process or on a fleet.
    fn deployment(&self) -> PyResult<Option<Arc<Servers>>> {
        Ok(match self.cache.get().engine()? {
            Engine::Servers(servers) if !servers.is_fleet() => Some(Arc::clone(servers)),
            _ => None,
        })
    }

    fn run<T: Send + 'static>(
        &self,
        timed: Option<Timed>,
        future: impl Future<Output = Result<Option<T>, Error>> + Send + 'static,
        convert: impl FnOnce(&Bound<'_, Cache>, T) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> PyResult<Py<PyAny>> {
        let (py, cache) = (self.cache.py(), self.cache.clone().unbind());
        let finish = move |py: Python<'_>, result: Result<Option<T>, Error>| match result.map_err(raise)? {
            Some(result) => convert(cache.bind(py), result),
            None => Ok(py.None()),
        };
        match self.executor {
            Some(executor) => PendingCall::into_py_any(begin(&executor.0, timed, future, true, finish), py),
            None => finish(py, wait_for(py, || block_on(future))?),
        }
    }

    fn not_applicable(&self) -> PyResult<Py<PyAny>> {
        self.run(None, async { Ok(None::<()>) }, |cache, ()| Ok(cache.py().None()))
    }

    fn increment(
        &self,
        key: &Bound<'_, PyAny>,
        by: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        (creates, write_quorum): (bool, Option<&Bound<'_, PyAny>>),
    ) -> PyResult<Py<PyAny>> {
        let quorum = self.cache.get().quorum("write_quorum", write_quorum)?;
        let (cache, key, ttl) = (self.cache.get(), convert::key(key)?.bytes().to_vec(), convert::ttl(ttl)?);
        // Another serializer could not read a counter.
        let servers = match cache.engine()? {
            Engine::Servers(servers) if !cache.format.is_own() => Some(Arc::clone(servers)),
            _ => None,
        };
        let (Some(servers), Ok(by)) = (servers, by.extract::<i64>()) else { return self.not_applicable() };
        let timed = Timed::begin(&servers, Call::Put);
        let sum = servers.increment(Arc::clone(&cache.codec), key, by, (creates.then_some(ttl), quorum));
        self.run(timed, sum, |cache, sum| (sum,).into_py_any(cache.py()))
    }

    fn read_and_apply(
        &self,
        keys: &[Bound<'_, PyAny>],
        verb: &str,
        (value, ttl): (&Bound<'_, PyAny>, Option<&Bound<'_, PyAny>>),
        decodes: bool,
    ) -> PyResult<Py<PyAny>> {
        let Some(servers) = self.deployment()? else { return self.not_applicable() };
        let (cache, keys, ttl) = (self.cache.get(), keys_of(keys)?, convert::ttl(ttl)?);
        let (verb, timed) = match verb {
            "add" => {
                let encoded = cache.format.encode(value)?;
                let value = encoded.value()?;
                // Packing it would block the event loop with the GIL held.
                if self.executor.is_some() && value.bytes().len() >= LARGE_BYTES {
                    return self.not_applicable();
                }
                (Verb::Add(value.bytes().to_vec(), value.form(), ttl), None)
            }
            "touch" => (Verb::Touch(ttl), None),
            "remove" => (Verb::Remove, Timed::begin(&servers, Call::Remove)),
            _ => return Err(PyValueError::new_err("verb must be \"add\", \"touch\" or \"remove\"; nothing was done")),
        };
        let all = servers.read_and_apply(Arc::clone(&cache.codec), keys.clone(), verb);
        self.run(timed, all, move |cache, all| {
            let (py, mut results) = (cache.py(), Vec::with_capacity(all.len()));
            for (key, Met { is_done, added, before }) in keys.iter().zip(all) {
                let record = before.filter(|_| added.is_none());
                let timestamp = added.or(record.as_ref().map(|record| record.header.version.timestamp));
                let value = record.filter(|_| decodes).map(|record| value_or_error(cache, key, &record)).transpose()?;
                results.push((is_done, value, timestamp.map_or(-1, |of| of.get().cast_signed())));
            }
            results.into_py_any(py)
        })
    }

    fn last_writes(&self, keys: &[Bound<'_, PyAny>]) -> PyResult<Py<PyAny>> {
        let (py, keys) = (self.cache.py(), keys_of(keys)?);
        match self.cache.get().engine()? {
            Engine::Servers(servers) => {
                let newest = Arc::clone(servers).newest_versions(keys);
                self.run(None, async { newest.await.map(Some) }, |cache, (versions, cleared)| {
                    last_writes(&versions, cleared).into_py_any(cache.py())
                })
            }
            Engine::Nodes(cluster) => {
                let newest = |key: &Vec<u8>| Key::new(key).map(|key| cluster.newest_known(key));
                let versions = py.detach(|| keys.iter().map(newest).collect::<Result<Vec<_>, _>>()).map_err(raise)?;
                last_writes(&versions, cluster.last_clear()).into_py_any(py)
            }
        }
    }

    fn get_or_begin_fill(&self, key: &Bound<'_, PyAny>, markers: &[Bound<'_, PyAny>]) -> PyResult<Py<PyAny>> {
        let Some(servers) = self.deployment()? else { return self.not_applicable() };
        let (key, timed) = (convert::key(key)?.bytes().to_vec(), Timed::begin(&servers, Call::Get));
        let found = servers.get_or_begin_fill(key.clone(), keys_of(markers)?);
        self.run(timed, found, move |cache, (record, fill)| {
            let value = record.as_ref().map(|record| value_of(cache, &key, record)).transpose()?;
            let timestamp = record.map_or(-1, |record| record.header.version.timestamp.get().cast_signed());
            ((value, timestamp), fill.map(Fill::on_servers)).into_py_any(cache.py())
        })
    }
}

/// The result of `Cache._last_writes`.
fn last_writes(versions: &[Option<Version>], cleared: Option<Timestamp>) -> (Vec<(i64, bool)>, i64) {
    let signed = |timestamp: Timestamp| timestamp.get().cast_signed();
    let last = |of: &Option<Version>| of.map_or((-1, false), |of| (signed(of.timestamp), of.kind() == Kind::Remove));
    (versions.iter().map(last).collect(), cleared.map_or(-1, signed))
}

fn value_of<'py>(cache: &Bound<'py, Cache>, key: &[u8], record: &Record<'_>) -> PyResult<Bound<'py, PyAny>> {
    let read = Read { known: Known::Live(record.header.version), synced: true };
    let fetched = FetchedValue::keep(read, BorrowedValue::Now(Value::stored(&record.value, record.header.form)));
    let handle = cache.get().handle()?;
    handle.format.decode(cache.py(), handle.unpacker(), fetched, Key::new(key).map_err(raise)?)
}

fn value_or_error<'py>(cache: &Bound<'py, Cache>, key: &[u8], record: &Record<'_>) -> PyResult<Bound<'py, PyAny>> {
    let py = cache.py();
    match value_of(cache, key, record) {
        Err(error) if is_serialization(py, &error) => Ok(error.into_value(py).into_bound(py).into_any()),
        value => value,
    }
}

#[pymethods]
impl Cache {
    /// Adds to a counter on its server. Returns the sum in a tuple, which
    /// holds None for a missing key unless `creates` is set.
    #[pyo3(signature = (key, by, ttl, creates, write_quorum, executor=None))]
    fn _increment(
        slf: &Bound<'_, Self>,
        key: &Bound<'_, PyAny>,
        by: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        creates: bool,
        write_quorum: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> PyResult<Py<PyAny>> {
        Caller { cache: slf, executor }.increment(key, by, ttl, (creates, write_quorum))
    }

    /// Reads keys and applies "add", "touch" or "remove" to each. Returns for
    /// each whether that was done, and the value and timestamp that it
    /// met. An unreadable value is its SerializationError. After a
    /// successful add, the timestamp is the new one.
    #[pyo3(signature = (keys, verb, value, ttl, decodes, executor=None))]
    fn _read_and_apply(
        slf: &Bound<'_, Self>,
        keys: Vec<Bound<'_, PyAny>>,
        verb: &str,
        value: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        decodes: bool,
        executor: Option<&LoopExecutor>,
    ) -> PyResult<Py<PyAny>> {
        Caller { cache: slf, executor }.read_and_apply(&keys, verb, (value, ttl), decodes)
    }

    /// Returns a list and the timestamp of the last clear, or -1. For each key,
    /// the list has the timestamp of its last write, or -1, and whether that
    /// was a remove. Expired values count.
    #[pyo3(signature = (keys, executor=None))]
    fn _last_writes(
        slf: &Bound<'_, Self>,
        keys: Vec<Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> PyResult<Py<PyAny>> {
        Caller { cache: slf, executor }.last_writes(&keys)
    }

    /// Reads a key from its server. Returns what `get` does, and a fill if it
    /// missed and got the lease. `markers` are read into the near cache.
    #[pyo3(signature = (key, markers, executor=None))]
    fn _get_or_begin_fill(
        slf: &Bound<'_, Self>,
        key: &Bound<'_, PyAny>,
        markers: Vec<Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> PyResult<Py<PyAny>> {
        Caller { cache: slf, executor }.get_or_begin_fill(key, &markers)
    }
}
