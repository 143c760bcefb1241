//! The bindings of the removes.

use std::sync::Arc;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;

use super::batches;
use super::caller::{Caller, Reply, on_nodes};
use super::nodes::{self, By};
use crate::arguments::convert;
use crate::arguments::timestamps;
use crate::bulk::remove_many::{Removes, remove_many};
use crate::engine::Engine;
use crate::errors::raise;
use crate::handle::Cache;
use crate::runners::asyncio::answer::Timed;
use crate::runners::asyncio::executor::LoopExecutor;
use dcc_core::model::key::Key;
use dcc_core::store::{Outcome, Store, compare};
use dcc_core::telemetry::counters::Call;

const fn has_removed(outcome: Outcome) -> bool {
    outcome.newest && outcome.was_live
}

#[pymethods]
impl Cache {
    /// See `remove`.
    #[pyo3(signature = (key, timestamp, write_quorum, executor=None))]
    pub(crate) fn _run_remove(
        slf: &Bound<'_, Self>,
        key: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let py = slf.py();
        let quorum = slf.get().quorum("write_quorum", write_quorum)?;
        let cache = slf.get().handle()?;
        let servers = match cache.engine {
            Engine::Nodes(cluster) => {
                let remove = || {
                    nodes::remove(
                        py,
                        cache,
                        By {
                            cluster,
                            quorum,
                            via: None,
                        },
                        key,
                        timestamp,
                    )
                };
                let counters = cluster.counters();
                let removed = if counters.is_timed(Call::Remove) {
                    counters.timed(Call::Remove, remove)
                } else {
                    remove()
                };
                return removed?.into_py_any(py);
            }
            Engine::Servers(servers) => Arc::clone(servers),
        };
        let caller = Caller {
            timed: Timed::begin(&servers, Call::Remove),
            ..Caller::writing(slf, executor)
        };
        let key = convert::key(key)?.bytes().to_vec();
        let timestamp = timestamp.map(convert::timestamp).transpose()?;
        let remove = move || async move { Ok((servers.client.remove(Key::new(&key)?, timestamp, quorum).await?, key)) };
        caller.run(remove, |cache, (written, key)| {
            let py = cache.py();
            let store = cache.get().engine()?.store();
            timestamps::tell_written(py, store, Key::new(&key).map_err(raise)?, &written)?;
            has_removed(written.0.outcome).into_py_any(py)
        })
    }

    /// See `compare_and_remove`.
    #[pyo3(signature = (key, expected, write_quorum, executor=None))]
    pub(crate) fn _run_compare_and_remove(
        slf: &Bound<'_, Self>,
        key: &Bound<'_, PyAny>,
        expected: &Bound<'_, PyAny>,
        write_quorum: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let quorum = slf.get().quorum("write_quorum", write_quorum)?;
        let key = convert::key(key)?;
        let only = convert::expected(expected)?;
        let (servers, key) = match slf.get().engine()? {
            Engine::Nodes(cluster) => {
                let store: &dyn Store = &**cluster;
                return on_nodes(slf.py(), || {
                    let seen = only.seen().or_else(|| store.newest_timestamp(key));
                    store
                        .write(compare::remove(key, only, seen, store.now()), quorum)
                        .map(has_removed)
                });
            }
            Engine::Servers(servers) => (Arc::clone(servers), key.bytes().to_vec()),
        };
        let remove = move || async move {
            servers
                .client
                .remove_if(Key::new(&key)?, only, quorum)
                .await
                .map(has_removed)
        };
        Caller::writing(slf, executor).answer(remove)
    }

    /// See `remove_many`.
    #[pyo3(signature = (keys, timestamp, write_quorum, executor=None))]
    pub(crate) fn _run_remove_many(
        slf: &Bound<'_, Self>,
        keys: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let quorum = slf.get().quorum("write_quorum", write_quorum)?;
        let engine = slf.get().engine()?;
        let removes = Removes::begin(engine, keys, timestamp)?;
        match executor {
            Some(executor) => batches::remove_next(slf, executor, removes, quorum),
            None => remove_many(slf.py(), engine, removes, quorum)?.into_py_any(slf.py()),
        }
    }
}
