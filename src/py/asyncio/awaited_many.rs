//! Awaited bulk calls. Each batch is encoded, sent and decoded before the next one starts, and other tasks run in
//! between. `bulk/batches.rs` defines the batches and the errors that stop a call.

use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyString;

use super::answer::{PendingCall, begin};
use crate::model::config::Quorum;
use crate::model::key::Key;
use crate::model::lifetime::Ttl;
use crate::py::bulk::batches::{Ended, Tried};
use crate::py::bulk::get_many::Reads;
use crate::py::bulk::put_many::Writes;
use crate::py::bulk::remove_many::Removes;
use crate::py::engine::Engine;
use crate::py::errors::{not_for_nodes, raise};
use crate::py::handle::Cache;
use crate::py::pickle::decode::FetchedValue;
use crate::py::{convert, timestamps};
use crate::remote::engine::Servers;
use crate::remote::executor::LocalExecutor;
use crate::store::Store;
use crate::store::retry::{Attempt, Written};

/// The context of an awaited bulk call.
pub(in crate::py) struct Many {
    executor: Arc<LocalExecutor>,
    cache: Py<Cache>,
    servers: Arc<Servers>,
    quorum: Option<Quorum>,
}

impl Many {
    pub(in crate::py) fn new(
        executor: &Arc<LocalExecutor>,
        cache: &Bound<'_, Cache>,
        quorum: Option<Quorum>,
    ) -> PyResult<Self> {
        let Engine::Servers(servers) = cache.get().engine()? else { return Err(not_for_nodes()) };
        let (executor, servers) = (Arc::clone(executor), Arc::clone(servers));
        Ok(Self { executor, cache: cache.clone().unbind(), servers, quorum })
    }
}

/// Warns about a rejected write, if its reason deserves a warning.
pub(in crate::py) fn tell(py: Python<'_>, store: &dyn Store, key: Key<'_>, (tried, reason): &Written) -> PyResult<()> {
    reason.map_or(Ok(()), |reason| timestamps::tell(py, store, key, tried.timestamp, tried.by_clock, reason))
}

fn bound<'py>(py: Python<'py>, keys: Vec<Py<PyString>>) -> Vec<Bound<'py, PyString>> {
    keys.into_iter().map(|key| key.into_bound(py)).collect()
}

/// Reads the next batch of keys, and chains the batches after it.
pub(in crate::py) fn read_next(py: Python<'_>, many: Many, mut reads: Reads) -> PyResult<PendingCall> {
    let (batch, ending) = reads.batch(py);
    let keys: Vec<Vec<u8>> = reads.hashed(py, &batch)?.iter().map(|key| key.bytes().to_vec()).collect();
    let batch: Vec<_> = batch.into_iter().map(Bound::unbind).collect();
    let (executor, task_servers, quorum) = (Arc::clone(&many.executor), Arc::clone(&many.servers), many.quorum);
    let future = async move {
        let keys = keys.iter().map(|key| Key::new(key)).collect::<Result<Vec<_>, _>>()?;
        let mut fetched: Vec<FetchedValue> = Vec::new();
        fetched.resize_with(keys.len(), || FetchedValue::Nothing);
        let mut found =
            task_servers.get_many(&keys, quorum, |at, read, lent| fetched[at] = FetchedValue::keep(read, lent)).await;
        for (key, (found, fetched)) in keys.iter().zip(found.iter_mut().zip(&fetched)) {
            if let (Ok(Some(seen)), Some(value)) = (&*found, fetched.tagged())
                && !task_servers.keep_if_current(*key, *seen, value).await
            {
                *found = Ok(None);
            }
        }
        Ok((found, fetched))
    };
    Ok(begin(&executor, None, future, false, move |py, found| {
        let batch = bound(py, batch);
        let (hashed, cache) = (reads.hashed(py, &batch)?, many.cache.clone_ref(py));
        if reads.read(py, cache.get().handle()?, &batch, &hashed, found.map_err(raise)?, ending)? == Ended::All {
            return Ok(reads.found.into_any());
        }
        Ok(Py::new(py, read_next(py, many, reads)?)?.into_any())
    }))
}

/// Writes the next batch of items, and chains the batches after it.
pub(in crate::py) fn write_next(py: Python<'_>, many: Many, mut writes: Writes, ttl: Ttl) -> PyResult<PendingCall> {
    let (batch, ending) = writes.batch(py, many.cache.get().handle()?);
    let lifetime = many.servers.lifetime(ttl);
    let puts = batch.iter().map(|item| item.own(lifetime)).collect::<PyResult<Vec<_>>>();
    let puts = puts.map_err(|error| writes.not_written(py, error))?;
    let batch: Vec<_> = batch.into_iter().map(|item| item.key.unbind()).collect();
    let (executor, codec) = (Arc::clone(&many.executor), Arc::clone(&many.cache.get().codec));
    let ended = Arc::clone(&many.servers).put_awaited(codec, puts, many.quorum);
    let end = move |py: Python<'_>, ended: Result<Vec<Option<Result<Written, _>>>, _>| {
        let (batch, mut warned) = (bound(py, batch), Ok(()));
        let ended = ended.map_err(raise)?;
        for (key, tried) in batch.iter().zip(&ended) {
            if let Some(Ok(written)) = tried {
                warned = warned.and(tell(py, &*many.servers, convert::key(key)?, written));
            }
        }
        let outcomes: Vec<Tried> =
            ended.into_iter().map(|tried| tried.map(|ended| ended.map(|(tried, _)| tried.outcome))).collect();
        if writes.wrote(py, &batch, outcomes, warned, ending)? == Ended::All {
            return Ok(writes.refused.into_any());
        }
        Ok(Py::new(py, write_next(py, many, writes, ttl)?)?.into_any())
    };
    // The values are packed in the first poll, so release the GIL.
    Ok(py.detach(|| begin(&executor, None, async { Ok(ended.await) }, true, end)))
}

/// Removes the next batch of keys, and chains the batches after it.
pub(in crate::py) fn remove_next(py: Python<'_>, many: Many, mut removes: Removes) -> PyResult<PendingCall> {
    let (batch, ending) = removes.batch(py);
    let keys = removes.hashed(py, &batch)?.iter().map(|key| key.bytes().to_vec()).collect();
    let batch: Vec<_> = batch.into_iter().map(Bound::unbind).collect();
    let (executor, timestamp) = (Arc::clone(&many.executor), removes.timestamp);
    let ended = Arc::clone(&many.servers).remove_awaited(keys, timestamp, many.quorum);
    Ok(begin(&executor, None, ended, true, move |py, ended| {
        let (batch, ended) = (bound(py, batch), ended.map_err(raise)?);
        let outcomes = ended.iter().map(|ended| Some(ended.clone().map(|(tried, _)| tried.outcome))).collect();
        let refused = |at: usize, _| match &ended[at] {
            Ok((tried, reason)) => {
                let written = (Attempt { by_clock: false, ..*tried }, *reason);
                tell(py, &*many.servers, convert::key(&batch[at])?, &written)
            }
            Err(_) => Ok(()),
        };
        if removes.removed(py, &batch, outcomes, refused, ending)? == Ended::All {
            return Ok(removes.removed.into_pyobject(py)?.into_any().unbind());
        }
        Ok(Py::new(py, remove_next(py, many, removes)?)?.into_any())
    }))
}
