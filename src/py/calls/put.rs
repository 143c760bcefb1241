//! The bindings of the puts. On servers, all but `put_many` end in `Client::put`.

use std::sync::Arc;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;

use super::batches;
use super::caller::{Caller, Reply};
use super::nodes::{self, By};
use crate::arguments::convert;
use crate::arguments::stamp::{OwnedPut, Stamp};
use crate::arguments::timestamps;
use crate::bulk::put_many::{Writes, put_many};
use crate::engine::Engine;
use crate::errors::raise;
use crate::handle::Cache;
use crate::pickle::objects::LARGE_BYTES;
use crate::runners::asyncio::answer::Timed;
use crate::runners::asyncio::executor::LoopExecutor;
use crate::runners::green::wait_for;
use dcc_core::model::config::Quorum;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::Ttl;
use dcc_core::model::version::Timestamp;
use dcc_core::model::write::Condition;
use dcc_core::store::retry::Written;
use dcc_core::store::{Store, compare};
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Call;

/// A put with its arguments converted, and its value not yet serialized.
struct Put<'a, 'py> {
    key: Key<'a>,
    value: &'a Bound<'py, PyAny>,
    timestamp: Timestamp,
    by_clock: bool,
    only: Condition,
    ttl: Ttl,
    quorum: Option<Quorum>,
    /// Whether a rejection may be a mistake that deserves a warning.
    warns: bool,
}

impl<'a, 'py> Put<'a, 'py> {
    /// An unconditional put.
    #[inline]
    fn new(
        cache: &Cache,
        key: &'a Bound<'py, PyAny>,
        value: &'a Bound<'py, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
        quorum: Option<Quorum>,
    ) -> PyResult<Self> {
        let key = convert::key(key)?;
        let by_clock = timestamp.is_none();
        let timestamp = cache.handle()?.timestamp(timestamp)?;
        let only = Condition::Always;
        let ttl = convert::ttl(ttl)?;
        Ok(Self {
            key,
            value,
            timestamp,
            by_clock,
            only,
            ttl,
            quorum,
            warns: true,
        })
    }

    fn run(self, slf: &Bound<'_, Cache>, executor: Option<&LoopExecutor>) -> Reply {
        let Self {
            key,
            value,
            timestamp,
            by_clock,
            only,
            ttl,
            quorum,
            warns,
        } = self;
        let py = slf.py();
        let cache = slf.get().handle()?;
        let timed = cache
            .engine
            .servers()
            .and_then(|servers| Timed::begin(servers, Call::Put));
        let encoded = cache.format.encode(value)?;
        let value = encoded.value()?;
        // The TTL starts now, after serialization.
        let stamp = Stamp {
            timestamp,
            by_clock,
            only,
            lifetime: cache.store().lifetime(ttl),
        };
        let finish = move |py: Python<'_>, store: &dyn Store, key: Key<'_>, written: Written| {
            if warns {
                timestamps::tell_written(py, store, key, &written)?;
                timestamps::tell_replaced(py, store, key, written.0)?;
            }
            written.0.outcome.newest.into_py_any(py)
        };
        // A caller that waits lends its key and value. A task's put may outlive them, and so takes copies.
        let (Engine::Servers(servers), Some(_)) = (cache.engine, executor) else {
            let written = wait_for(py, || match cache.engine {
                Engine::Nodes(cluster) => {
                    nodes::put_waiting(&**cluster, cache.codec, stamp.put(key, value), &[], quorum)
                }
                Engine::Servers(servers) => {
                    block_on(servers.client.put(cache.codec, stamp.put(key, value), &[], quorum))
                }
            });
            return finish(py, cache.store(), key, written?.map_err(raise)?);
        };
        let is_long = value.bytes().len() >= LARGE_BYTES || cache.codec.packs_long(value);
        let servers = Arc::clone(servers);
        let codec = Arc::clone(&slf.get().codec);
        let put = OwnedPut::new(key, value, stamp);
        let put = move || async move { Ok((servers.client.put(&codec, put.write()?, &[], quorum).await?, put.key)) };
        Caller {
            timed,
            is_long,
            ..Caller::writing(slf, executor)
        }
        .run(put, move |cache, (written, key)| {
            finish(
                cache.py(),
                cache.get().engine()?.store(),
                Key::new(&key).map_err(raise)?,
                written,
            )
        })
    }
}

#[pymethods]
impl Cache {
    /// See `put`.
    #[pyo3(signature = (key, value, timestamp, ttl, write_quorum, executor=None))]
    #[inline(always)]
    pub(crate) fn _run_put(
        slf: &Bound<'_, Self>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let py = slf.py();
        let quorum = slf.get().quorum("write_quorum", write_quorum)?;
        let cache = slf.get().handle()?;
        let Engine::Nodes(cluster) = cache.engine else {
            return Put::new(slf.get(), key, value, timestamp, ttl, quorum)?.run(slf, executor);
        };
        let by = By {
            cluster,
            quorum,
            via: None,
        };
        if cluster.counters().is_timed(Call::Put) {
            let put = || nodes::put(py, cache, by, (key, value), timestamp, ttl);
            return cluster.counters().timed(Call::Put, put)?.into_py_any(py);
        }
        nodes::put(py, cache, by, (key, value), timestamp, ttl)?.into_py_any(py)
    }

    /// See `compare_and_put`.
    #[pyo3(signature = (key, value, expected, ttl, write_quorum, executor=None))]
    pub(crate) fn _run_compare_and_put(
        slf: &Bound<'_, Self>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        expected: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let quorum = slf.get().quorum("write_quorum", write_quorum)?;
        let store = slf.get().engine()?.store();
        let key = convert::key(key)?;
        let only = convert::expected(expected)?;
        let ttl = convert::ttl(ttl)?;
        let (by_clock, timestamp) = compare::of_put(only, || store.now());
        Put {
            key,
            value,
            timestamp,
            by_clock,
            only,
            ttl,
            quorum,
            warns: by_clock,
        }
        .run(slf, executor)
    }

    /// See `put_many`.
    #[pyo3(signature = (items, timestamp, ttl, write_quorum, executor=None))]
    pub(crate) fn _run_put_many(
        slf: &Bound<'_, Self>,
        items: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let quorum = slf.get().quorum("write_quorum", write_quorum)?;
        let ttl = convert::ttl(ttl)?;
        convert::check_iterable("items", "a mapping or an iterable of (key, value)", items)?;
        let py = slf.py();
        let cache = slf.get().handle()?;
        let writes = Writes::begin(cache, items, timestamp)?;
        match executor {
            Some(executor) => batches::write_next(slf, executor, writes, ttl, quorum),
            None => put_many(py, cache, writes, ttl, quorum)?.into_py_any(py),
        }
    }
}
