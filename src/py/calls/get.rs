//! The bindings of the reads. The hit path of `get` is in `lookup/`.

use std::sync::Arc;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;

use super::batches;
use super::caller::{Caller, Reply, on_nodes};
use crate::arguments::convert;
use crate::arguments::timestamps::seconds_left;
use crate::bulk::get_many::{OnError, Reads, get_many};
use crate::engine::Engine;
use crate::handle::Cache;
use crate::pickle::decode::FetchedValue;
use crate::runners::asyncio::answer::Timed;
use crate::runners::asyncio::executor::LoopExecutor;
use dcc_core::model::key::Key;
use dcc_core::store::Store;
use dcc_core::telemetry::counters::Call;

#[pymethods]
impl Cache {
    /// Continues a `get` that `_get_here` could not answer.
    #[pyo3(signature = (key, default, read_quorum, executor=None))]
    pub(crate) fn _run_get(
        slf: &Bound<'_, Self>,
        key: &Bound<'_, PyAny>,
        default: Option<&Bound<'_, PyAny>>,
        read_quorum: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let quorum = slf.get().quorum("read_quorum", read_quorum)?;
        let servers = Arc::clone(slf.get().on_servers()?);
        let caller = Caller {
            timed: Timed::begin(&servers, Call::Get),
            ..Caller::reading(slf, executor)
        };
        let bytes = convert::key(key)?.bytes().to_vec();
        let get = move || async move {
            servers
                .client
                .get::<FetchedValue>(Key::new(&bytes)?, true, quorum)
                .await
        };
        let key = key.clone().unbind();
        let default = default.map(|default| default.clone().unbind());
        caller.run(get, move |cache, found| {
            let py = cache.py();
            let cache = cache.get();
            let key = convert::key(key.bind(py))?;
            let default = default.as_ref().map(|default| default.bind(py));
            cache.answer(py, key, found, default)?.into_py_any(py)
        })
    }

    /// See `get_many`.
    #[pyo3(signature = (keys, on_error, read_quorum, executor=None))]
    pub(crate) fn _run_get_many(
        slf: &Bound<'_, Self>,
        keys: &Bound<'_, PyAny>,
        on_error: Option<&Bound<'_, PyAny>>,
        read_quorum: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let quorum = slf.get().quorum("read_quorum", read_quorum)?;
        let on_error = OnError::new(on_error)?;
        let py = slf.py();
        let cache = slf.get().handle()?;
        let reads = Reads::begin(cache, keys, on_error)?;
        match executor {
            Some(executor) => batches::read_next(slf, executor, reads, quorum),
            None => get_many(py, cache, reads, quorum)?.into_py_any(py),
        }
    }

    /// See `__contains__`.
    #[pyo3(signature = (key, executor=None))]
    pub(crate) fn _run_contains(
        slf: &Bound<'_, Self>,
        key: &Bound<'_, PyAny>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let key = convert::key(key)?;
        let (servers, key) = match slf.get().engine()? {
            Engine::Nodes(cluster) => return on_nodes(slf.py(), || Store::contains(&**cluster, key)),
            Engine::Servers(servers) => (Arc::clone(servers), key.bytes().to_vec()),
        };
        Caller::reading(slf, executor).answer(move || async move { servers.client.contains(Key::new(&key)?).await })
    }

    /// See `ttl`.
    #[pyo3(signature = (key, executor=None))]
    pub(crate) fn _run_ttl(slf: &Bound<'_, Self>, key: &Bound<'_, PyAny>, executor: Option<&LoopExecutor>) -> Reply {
        let key = convert::key(key)?;
        let (servers, key) = match slf.get().engine()? {
            Engine::Nodes(cluster) => {
                return on_nodes(slf.py(), || Store::time_left(&**cluster, key).map(seconds_left));
            }
            Engine::Servers(servers) => (Arc::clone(servers), key.bytes().to_vec()),
        };
        Caller::reading(slf, executor)
            .answer(move || async move { servers.client.ttl(Key::new(&key)?).await.map(seconds_left) })
    }
}
