//! The calls that `AsyncCache` makes to servers, on the thread of its event loop. Values are serialized and
//! deserialized in the calling coroutine.
//!
//! ```text
//!   call = executor.get(..)     converts the arguments; finishes at once, or gets a number
//!   the coroutine sleeps until a turn reports that number
//!   call.take()                 converts the result
//! ```
//!
//! Invariant: nothing here blocks. A call that this process can answer finishes at once, and its coroutine does not
//! sleep.

use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyBool;

use super::answer::{PendingCall, Timed, begin};
use super::awaited_many::{Many, read_next, remove_next, tell, write_next};
use super::executor::LoopExecutor;
use crate::model::config::Quorum;
use crate::model::error::Error;
use crate::model::key::Key;
use crate::model::version::Timestamp;
use crate::model::write::Condition;
use crate::py::bulk::get_many::{OnError, Reads};
use crate::py::bulk::put_many::Writes;
use crate::py::bulk::remove_many::Removes;
use crate::py::compared::{of_put, of_remove};
use crate::py::convert;
use crate::py::engine::Engine;
use crate::py::errors::{not_for_nodes, raise};
use crate::py::fill::{Fill, keys_of, results_of, take_server_fills};
use crate::py::handle::Cache;
use crate::py::pickle::decode::FetchedValue;
use crate::py::pickle::objects::LARGE_BYTES;
use crate::py::timestamps::seconds_left;
use crate::remote::asynchronous::OwnedPut;
use crate::remote::engine::Servers;
use crate::remote::executor::LocalExecutor;
use crate::store::Store;
use crate::store::retry::Written;
use crate::telemetry::counters::Call;
use crate::values::lent::BorrowedValue;

/// The cache's servers and the key's bytes.
fn servers_and_key(cache: &Bound<'_, Cache>, key: &Bound<'_, PyAny>) -> PyResult<(Arc<Servers>, Vec<u8>)> {
    let Engine::Servers(servers) = cache.get().engine()? else { return Err(not_for_nodes()) };
    Ok((Arc::clone(servers), convert::key(key)?.bytes().to_vec()))
}

fn py_bool(py: Python<'_>, is_true: bool) -> Py<PyAny> {
    PyBool::new(py, is_true).to_owned().into_any().unbind()
}

/// Whether a write is the newest. May warn if it was rejected.
fn written(py: Python<'_>, store: &dyn Store, key: &[u8], written: &Written) -> PyResult<bool> {
    tell(py, store, Key::new(key).map_err(raise)?, written)?;
    Ok(written.0.outcome.newest)
}

#[pymethods]
impl LoopExecutor {
    #[new]
    fn new() -> PyResult<Self> {
        Ok(Self(Arc::new(LocalExecutor::new()?)))
    }

    /// Whether a cache stores its entries on servers.
    #[staticmethod]
    fn are_for(cache: &Bound<'_, Cache>) -> PyResult<bool> {
        Ok(matches!(cache.get().engine()?, Engine::Servers(_)))
    }

    /// The descriptor for the loop to watch. Call `turn` when it is
    /// readable.
    #[cfg(unix)]
    fn fileno(&self) -> i32 {
        self.0.descriptor()
    }

    /// False in a forked child.
    #[getter]
    fn are_here(&self) -> bool {
        self.0.are_here()
    }

    /// Advances all calls that are ready. Returns the numbers of the
    /// finished calls, and the most seconds until the next turn.
    fn turn(&self) -> (Vec<u64>, Option<f64>) {
        let (finished, due) = self.0.turn();
        (finished, due.map(|due| due.as_secs_f64()))
    }

    /// Cancels a call. A write still runs to completion.
    fn leave(&self, number: u64) {
        self.0.leave(number);
    }

    /// See `Cache.get`. Used when the near cache has no answer.
    fn get(
        &self,
        cache: &Bound<'_, Cache>,
        key: Bound<'_, PyAny>,
        default: Option<Py<PyAny>>,
        read_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<PendingCall> {
        let quorum = cache.get().quorum("read_quorum", read_quorum)?;
        let (servers, bytes) = servers_and_key(cache, &key)?;
        let (timed, task_servers) = (Timed::begin(&servers, Call::Get), Arc::clone(&servers));
        let future = async move {
            let mut fetched = FetchedValue::Nothing;
            let keep = |read, lent: BorrowedValue<'_>| fetched = FetchedValue::keep(read, lent);
            let key = Key::new(&bytes)?;
            let found = task_servers.get(key, true, quorum, keep).await?;
            let is_current = match (found, fetched.tagged()) {
                (Some(seen), Some(value)) => task_servers.keep_if_current(key, seen, value).await,
                _ => true,
            };
            Ok((found.filter(|_| is_current), fetched))
        };
        let (cache, key) = (cache.clone().unbind(), key.unbind());
        Ok(begin(&self.0, timed, future, false, move |py, found| {
            let (key, default) = (convert::key(key.bind(py))?, default.as_ref().map(|default| default.bind(py)));
            let answer = cache.get().answer_current(py, &*servers, key, found.map_err(raise)?, default)?;
            Ok(answer.into_any().unbind())
        }))
    }

    /// See `Cache.get_many`.
    fn get_many(
        &self,
        cache: &Bound<'_, Cache>,
        keys: &Bound<'_, PyAny>,
        on_error: Option<&Bound<'_, PyAny>>,
        read_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<PendingCall> {
        let (quorum, on_error) = (cache.get().quorum("read_quorum", read_quorum)?, OnError::new(on_error)?);
        let reads = Reads::begin(cache.get().handle()?, keys, on_error)?;
        read_next(cache.py(), Many::new(&self.0, cache, quorum)?, reads)
    }

    /// See `Cache.put_many`.
    fn put_many(
        &self,
        cache: &Bound<'_, Cache>,
        items: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<PendingCall> {
        let (quorum, ttl) = (cache.get().quorum("write_quorum", write_quorum)?, convert::ttl(ttl)?);
        convert::check_iterable("items", "a mapping or an iterable of (key, value)", items)?;
        let writes = Writes::begin(cache.get().handle()?, items, timestamp)?;
        write_next(cache.py(), Many::new(&self.0, cache, quorum)?, writes, ttl)
    }

    /// See `Cache.remove_many`.
    fn remove_many(
        &self,
        cache: &Bound<'_, Cache>,
        keys: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<PendingCall> {
        let quorum = cache.get().quorum("write_quorum", write_quorum)?;
        let removes = Removes::begin(cache.get().engine()?, keys, timestamp)?;
        remove_next(cache.py(), Many::new(&self.0, cache, quorum)?, removes)
    }

    /// See `Cache.__contains__`.
    fn contains(&self, cache: &Bound<'_, Cache>, key: &Bound<'_, PyAny>) -> PyResult<PendingCall> {
        let (servers, key) = servers_and_key(cache, key)?;
        let future = async move { servers.contains_key(Key::new(&key)?).await };
        Ok(begin(&self.0, None, future, false, |py, has| Ok(py_bool(py, has.map_err(raise)?))))
    }

    /// See `Cache.ttl`.
    fn ttl(&self, cache: &Bound<'_, Cache>, key: &Bound<'_, PyAny>) -> PyResult<PendingCall> {
        let (servers, key) = servers_and_key(cache, key)?;
        let ttl = async move { servers.ttl(Key::new(&key)?).await };
        Ok(begin(&self.0, None, ttl, false, |py, left| {
            Ok(seconds_left(left.map_err(raise)?).into_pyobject(py)?.unbind())
        }))
    }

    /// See `Cache.touch`.
    fn touch(
        &self,
        cache: &Bound<'_, Cache>,
        key: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<PendingCall> {
        let ((servers, key), ttl) = (servers_and_key(cache, key)?, convert::ttl(ttl)?);
        let touch = async move { servers.set_ttl(Key::new(&key)?, ttl).await };
        Ok(begin(&self.0, None, touch, true, |py, was| Ok(py_bool(py, was.map_err(raise)?))))
    }

    /// See `Cache.put`.
    #[expect(clippy::too_many_arguments, reason = "each is an argument of `Cache.put`")]
    fn put(
        &self,
        py: Python<'_>,
        cache: &Bound<'_, Cache>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<PendingCall> {
        let quorum = cache.get().quorum("write_quorum", write_quorum)?;
        let stamp = (timestamp.is_none(), cache.get().handle()?.timestamp(timestamp)?);
        self.write(py, cache, (key, value), (stamp, Condition::Always), ttl, quorum)
    }

    /// See `Cache.remove`.
    fn remove(
        &self,
        cache: &Bound<'_, Cache>,
        key: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<PendingCall> {
        let quorum = cache.get().quorum("write_quorum", write_quorum)?;
        let (servers, key) = servers_and_key(cache, key)?;
        let timestamp = timestamp.map(convert::timestamp).transpose()?;
        let timed = Timed::begin(&servers, Call::Remove);
        let result = Arc::clone(&servers).remove_awaited(vec![key.clone()], timestamp, quorum);
        let result = async move { result.await?.pop().unwrap_or(Err(Error::Closed)) };
        Ok(begin(&self.0, timed, result, true, move |py, result| {
            let result = result.map_err(raise)?;
            Ok(py_bool(py, written(py, &*servers, &key, &result)? && result.0.outcome.was_live))
        }))
    }

    /// See `Cache.compare_and_put`.
    #[expect(clippy::too_many_arguments, reason = "each is an argument of `Cache.compare_and_put`")]
    fn compare_and_put(
        &self,
        py: Python<'_>,
        cache: &Bound<'_, Cache>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        expected: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<PendingCall> {
        let quorum = cache.get().quorum("write_quorum", write_quorum)?;
        let only = convert::expected(expected)?;
        let stamp = of_put(cache.get().handle()?.store(), only);
        self.write(py, cache, (key, value), (stamp, only), ttl, quorum)
    }

    /// See `Cache.compare_and_remove`.
    fn compare_and_remove(
        &self,
        cache: &Bound<'_, Cache>,
        key: &Bound<'_, PyAny>,
        expected: &Bound<'_, PyAny>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<PendingCall> {
        let quorum = cache.get().quorum("write_quorum", write_quorum)?;
        let (servers, key) = servers_and_key(cache, key)?;
        let only = convert::expected(expected)?;
        let remove = async move {
            let outcome = servers.remove_if(Key::new(&key)?, only, |seen| of_remove(&*servers, seen), quorum).await?;
            Ok(outcome.newest && outcome.was_live)
        };
        Ok(begin(&self.0, None, remove, true, |py, was| Ok(py_bool(py, was.map_err(raise)?))))
    }

    /// See `Cache._begin_fills`.
    fn begin_fills(&self, cache: &Bound<'_, Cache>, keys: Vec<Bound<'_, PyAny>>) -> PyResult<PendingCall> {
        let fills = Arc::clone(cache.get().on_servers()?).begin_fills(keys_of(&keys)?);
        Ok(begin(&self.0, None, fills, true, |py, fills| {
            let fills: Vec<_> = fills.map_err(raise)?.into_iter().map(Fill::on_servers).collect();
            Ok(fills.into_pyobject(py)?.unbind())
        }))
    }

    /// See `Cache._end_fills`.
    fn end_fills(
        &self,
        py: Python<'_>,
        cache: &Bound<'_, Cache>,
        fills: Vec<Bound<'_, Fill>>,
    ) -> PyResult<PendingCall> {
        let fills = take_server_fills(&fills)?;
        let is_long =
            fills.iter().filter_map(|(_, of)| of.as_ref()).map(|of| of.value.0.len()).sum::<usize>() >= LARGE_BYTES;
        let results = Arc::clone(cache.get().on_servers()?).end_fills(Arc::clone(&cache.get().codec), fills);
        let finish = |py: Python<'_>, results: Result<_, Error>| {
            Ok(results_of(py, results.map_err(raise)?)?.into_any().unbind())
        };
        // The values are packed in the first poll, so release the GIL if that is slow.
        let end = || begin(&self.0, None, results, true, finish);
        Ok(if is_long { py.detach(end) } else { end() })
    }
}

impl LoopExecutor {
    /// Writes a value with a timestamp and a condition. `by_clock` says whether the clock chose the timestamp.
    fn write(
        &self,
        py: Python<'_>,
        cache: &Bound<'_, Cache>,
        (key, value): (&Bound<'_, PyAny>, &Bound<'_, PyAny>),
        ((by_clock, timestamp), only): ((bool, Timestamp), Condition),
        ttl: Option<&Bound<'_, PyAny>>,
        quorum: Option<Quorum>,
    ) -> PyResult<PendingCall> {
        let (handle, (servers, key)) = (cache.get().handle()?, servers_and_key(cache, key)?);
        let ttl = convert::ttl(ttl)?;
        let encoded = handle.format.encode(value)?;
        let value = encoded.value()?;
        let is_long = value.bytes().len() >= LARGE_BYTES || handle.codec.packs_long(value);
        let (lifetime, value) = (servers.lifetime(ttl), (value.bytes().to_vec(), value.form()));
        let put = OwnedPut { key: key.clone(), value, timestamp, by_clock, lifetime, only };
        let timed = Timed::begin(&servers, Call::Put);
        let result = Arc::clone(&servers).put_awaited(Arc::clone(&cache.get().codec), vec![put], quorum);
        let result = async move { result.await.pop().flatten().unwrap_or(Err(Error::Closed)) };
        let end = move |py: Python<'_>, result: Result<Written, Error>| {
            Ok(py_bool(py, written(py, &*servers, &key, &result.map_err(raise)?)?))
        };
        // The value is packed in the first poll, so release the GIL if that is slow.
        let put = || begin(&self.0, timed, result, true, end);
        Ok(if is_long { py.detach(put) } else { put() })
    }
}
