//! The bindings of the calls that a server decides in one round trip. A result of `None` sends the caller to its general path.

use std::sync::Arc;

use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use super::caller::{Caller, Reply, on_nodes};
use super::guarded_set::deletions_of;
use crate::arguments::convert;
use crate::engine::Engine;
use crate::errors::{is_serialization, raise};
use crate::handle::Cache;
use crate::miss::fill::{Fill, as_keys, keys_of};
use crate::pickle::decode::FetchedValue;
use crate::pickle::objects::LARGE_BYTES;
use crate::runners::asyncio::answer::Timed;
use crate::runners::asyncio::executor::LoopExecutor;
use dcc_core::model::key::Key;
use dcc_core::model::known::{Known, Read};
use dcc_core::model::value::Value;
use dcc_core::model::version::{Kind, Timestamp, Version};
use dcc_core::store::Store;
use dcc_core::telemetry::counters::Call;
use dcc_core::values::lent::BorrowedValue;
use dcc_remote::client::edits::{Met, Verb};
use dcc_remote::engine::Servers;
use dcc_remote::protocol::record::Record;

/// The cache's servers, unless it is in the process or on a fleet.
fn deployment(cache: &Bound<'_, Cache>) -> PyResult<Option<Arc<Servers>>> {
    Ok(cache
        .get()
        .engine()?
        .servers()
        .filter(|servers| !servers.is_fleet())
        .cloned())
}

fn not_applicable(caller: Caller<'_, '_>) -> Reply {
    caller.answer(|| async { Ok(None::<bool>) })
}

/// The result of `Cache._last_writes`.
fn last_writes(versions: &[Option<Version>], cleared: Option<Timestamp>) -> (Vec<(i64, bool)>, i64) {
    let signed = |timestamp: Timestamp| timestamp.get().cast_signed();
    let last = |of: &Option<Version>| of.map_or((-1, false), |of| (signed(of.timestamp), of.kind() == Kind::Remove));
    (versions.iter().map(last).collect(), cleared.map_or(-1, signed))
}

fn value_of<'py>(cache: &Bound<'py, Cache>, key: &[u8], record: &Record<'_>) -> PyResult<Bound<'py, PyAny>> {
    let read = Read {
        known: Known::Live(record.header.version),
        synced: true,
    };
    let fetched = FetchedValue::keep(
        read,
        BorrowedValue::Now(Value::stored(&record.value, record.header.form)),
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

#[pymethods]
impl Cache {
    /// See `touch`.
    #[pyo3(signature = (key, ttl, executor=None))]
    pub(crate) fn _run_touch(
        slf: &Bound<'_, Self>,
        key: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let key = convert::key(key)?;
        let ttl = convert::ttl(ttl)?;
        let (servers, key) = match slf.get().engine()? {
            Engine::Nodes(cluster) => return on_nodes(slf.py(), || Store::touch(&**cluster, key, ttl)),
            Engine::Servers(servers) => (Arc::clone(servers), key.bytes().to_vec()),
        };
        Caller::writing(slf, executor).answer(move || async move { servers.client.touch(Key::new(&key)?, ttl).await })
    }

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
    ) -> Reply {
        let cache = slf.get();
        let caller = Caller::writing(slf, executor);
        let quorum = cache.quorum("write_quorum", write_quorum)?;
        let key = convert::key(key)?.bytes().to_vec();
        let ttl = convert::ttl(ttl)?;
        // Another serializer could not read a counter.
        let servers = cache.engine()?.servers().filter(|_| !cache.format.is_own()).cloned();
        let (Some(servers), Ok(by)) = (servers, by.extract::<i64>()) else {
            return not_applicable(caller);
        };
        let codec = Arc::clone(&cache.codec);
        let creates = creates.then_some(ttl);
        Caller {
            timed: Timed::begin(&servers, Call::Put),
            ..caller
        }
        .answer(move || async move {
            Ok(servers
                .client
                .increment(&codec, Key::new(&key)?, by, creates, quorum)
                .await?
                .map(|sum| (sum,)))
        })
    }

    /// Reads keys and applies "add", "touch" or "remove" to each. Returns for
    /// each whether that was done, and the value and timestamp that it
    /// met. An unreadable value is its SerializationError. After a
    /// successful add, the timestamp is the new one. The value of a remove is
    /// None, or the `releases` of `_record_deletes`.
    #[pyo3(signature = (keys, verb, value, ttl, decodes, executor=None))]
    fn _read_and_apply(
        slf: &Bound<'_, Self>,
        keys: Vec<Bound<'_, PyAny>>,
        verb: &str,
        value: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        decodes: bool,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let caller = Caller::writing(slf, executor);
        let Some(servers) = deployment(slf)? else {
            return not_applicable(caller);
        };
        let cache = slf.get();
        let keys = keys_of(&keys)?;
        let ttl = convert::ttl(ttl)?;
        let (verb, timed) = match verb {
            "add" => {
                let encoded = cache.format.encode(value)?;
                let value = encoded.value()?;
                // Packing it would block the event loop with the GIL held.
                if executor.is_some() && value.bytes().len() >= LARGE_BYTES {
                    return not_applicable(caller);
                }
                (Verb::Add(value.bytes().to_vec(), value.form(), ttl), None)
            }
            "touch" => (Verb::Touch(ttl), None),
            "remove" if !value.is_none() => {
                let deletions = deletions_of(&value.extract::<Vec<bool>>()?);
                (
                    Verb::Delete {
                        deletions,
                        reads: decodes,
                    },
                    Timed::begin(&servers, Call::Remove),
                )
            }
            "remove" => (Verb::Remove, Timed::begin(&servers, Call::Remove)),
            _ => {
                return Err(PyValueError::new_err(
                    "verb must be \"add\", \"touch\" or \"remove\"; nothing was done",
                ));
            }
        };
        let codec = Arc::clone(&cache.codec);
        let all = move || async move {
            Ok((
                servers.client.read_and_apply(&codec, &as_keys(&keys)?, &verb).await?,
                keys,
            ))
        };
        Caller { timed, ..caller }.run(all, move |cache, (all, keys)| {
            let Some(all) = all else { return Ok(cache.py().None()) };
            let py = cache.py();
            let mut results = Vec::with_capacity(all.len());
            for (key, Met { is_done, added, before }) in keys.iter().zip(all) {
                let record = before.filter(|_| added.is_none());
                let timestamp = added.or(record.as_ref().map(|record| record.header.version.timestamp));
                let value = record
                    .filter(|_| decodes)
                    .map(|record| value_or_error(cache, key, &record))
                    .transpose()?;
                results.push((is_done, value, timestamp.map_or(-1, |of| of.get().cast_signed())));
            }
            results.into_py_any(py)
        })
    }

    /// Returns a list and the timestamp of the last clear, or -1. For each key,
    /// the list has the timestamp of its last write, or -1, and whether that
    /// was a remove. Expired values count.
    #[pyo3(signature = (keys, executor=None))]
    fn _last_writes(slf: &Bound<'_, Self>, keys: Vec<Bound<'_, PyAny>>, executor: Option<&LoopExecutor>) -> Reply {
        let keys = keys_of(&keys)?;
        let servers = match slf.get().engine()? {
            Engine::Nodes(cluster) => {
                return on_nodes(slf.py(), || {
                    let versions: Vec<_> = as_keys(&keys)?
                        .into_iter()
                        .map(|key| cluster.newest_known(key))
                        .collect();
                    Ok(last_writes(&versions, cluster.last_clear()))
                });
            }
            Engine::Servers(servers) => Arc::clone(servers),
        };
        Caller::reading(slf, executor).answer(move || async move {
            let (versions, cleared) = servers.client.newest_versions(&as_keys(&keys)?).await?;
            Ok(last_writes(&versions, cleared))
        })
    }

    /// Reads a key from its server. Returns what `get` does, and a fill if it
    /// missed and got the lease. `markers` are read into the near cache.
    #[pyo3(signature = (key, markers, executor=None))]
    pub(crate) fn _get_or_begin_fill(
        slf: &Bound<'_, Self>,
        key: &Bound<'_, PyAny>,
        markers: Vec<Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let caller = Caller::writing(slf, executor);
        let Some(servers) = deployment(slf)? else {
            return not_applicable(caller);
        };
        let key = convert::key(key)?.bytes().to_vec();
        let markers = keys_of(&markers)?;
        let caller = Caller {
            timed: Timed::begin(&servers, Call::Get),
            ..caller
        };
        let found = move || async move {
            let found = servers
                .client
                .get_or_begin_fill(Key::new(&key)?, &as_keys(&markers)?)
                .await?;
            Ok(found.map(|(record, fill)| (key, record, fill.map(|fill| Fill::on_servers(&servers, fill)))))
        };
        caller.run(found, |cache, found| {
            let Some((key, record, fill)) = found else {
                return Ok(cache.py().None());
            };
            let value = record
                .as_ref()
                .map(|record| value_of(cache, &key, record))
                .transpose()?;
            let timestamp = record.map_or(-1, |record| record.header.version.timestamp.get().cast_signed());
            ((value, timestamp), fill).into_py_any(cache.py())
        })
    }
}
