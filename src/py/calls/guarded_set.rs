//! The bindings of guarded sets. `_compute/guarded_sets.py` knows which keys the caller has missed.

use std::sync::Arc;

use pyo3::prelude::*;

use super::caller::{Caller, Reply, on_nodes};
use crate::arguments::convert;
use crate::arguments::stamp::{OwnedPut, Stamp};
use crate::engine::Engine;
use crate::handle::Cache;
use crate::miss::fill::{as_keys, keys_of};
use crate::pickle::objects::LARGE_BYTES;
use crate::runners::asyncio::answer::Timed;
use crate::runners::asyncio::executor::LoopExecutor;
use dcc_core::model::error::Error;
use dcc_core::model::version::Timestamp;
use dcc_core::model::write::Condition;
use dcc_core::store::guarded_set::{Deletion, Guarding, Verdict, histories, is_recent, put_after_misses};
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Call;
use dcc_core::values::ValueCodec;

/// The kinds of deletes, from whether each releases a lock.
pub(super) fn deletions_of(releases: &[bool]) -> Vec<Deletion> {
    releases
        .iter()
        .map(|&is_release| {
            if is_release {
                Deletion::Release
            } else {
                Deletion::Invalidation
            }
        })
        .collect()
}

async fn put(engine: &impl Guarding, codec: &ValueCodec, puts: &[OwnedPut]) -> Result<Vec<&'static str>, Error> {
    let puts = puts.iter().map(OwnedPut::write).collect::<Result<Vec<_>, _>>()?;
    let name = |verdict| match verdict {
        Verdict::Stored => "stored",
        Verdict::Lost => "lost",
        Verdict::Present => "present",
        Verdict::Unguarded => "unguarded",
    };
    Ok(put_after_misses(engine, codec, &puts)
        .await?
        .into_iter()
        .map(name)
        .collect())
}

async fn check(engine: &impl Guarding, keys: &[Vec<u8>], misses: &[u64], is_add: bool) -> Result<Vec<bool>, Error> {
    let (all, now) = (histories(engine, &as_keys(keys)?).await?, engine.clock());
    let misses = misses
        .iter()
        .map(|&missed| Timestamp::new(missed).filter(|&missed| is_recent(missed, now)));
    Ok(all
        .iter()
        .zip(misses)
        .map(|(history, missed)| missed.is_some_and(|at| history.beats(at, is_add)))
        .collect())
}

#[pymethods]
impl Cache {
    /// Sets or adds values. Each item is a key, a value and the timestamp of
    /// the key's miss. Returns for each "stored", "lost" after a delete since
    /// the miss, "present" if an add met a value, or "unguarded" if the
    /// caller must make the plain call.
    #[pyo3(signature = (items, ttl, is_add, executor=None))]
    fn _put_after_misses<'py>(
        slf: &Bound<'py, Self>,
        items: Vec<(Bound<'py, PyAny>, Bound<'py, PyAny>, u64)>,
        ttl: Option<&Bound<'py, PyAny>>,
        is_add: bool,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let cache = slf.get().handle()?;
        let ttl = convert::ttl(ttl)?;
        let timed = cache
            .engine
            .servers()
            .and_then(|servers| Timed::begin(servers, Call::Put));
        let only = if is_add { Condition::IfAbsent } else { Condition::Always };
        let mut puts = Vec::with_capacity(items.len());
        let mut bytes = 0;
        let mut is_long = false;
        for (key, value, missed) in &items {
            let key = convert::key(key)?;
            let encoded = cache.format.encode(value)?;
            let value = encoded.value()?;
            let timestamp = Timestamp::new(*missed).unwrap_or_default();
            bytes += value.bytes().len();
            is_long |= bytes >= LARGE_BYTES || cache.codec.packs_long(value);
            let stamp = Stamp {
                timestamp,
                by_clock: true,
                only,
                lifetime: cache.store().lifetime(ttl),
            };
            puts.push(OwnedPut::new(key, value, stamp));
        }
        let (servers, codec) = match cache.engine {
            Engine::Nodes(cluster) => return on_nodes(slf.py(), || block_on(put(&**cluster, cache.codec, &puts))),
            Engine::Servers(servers) => (Arc::clone(servers), Arc::clone(&slf.get().codec)),
        };
        Caller {
            timed,
            is_long,
            ..Caller::writing(slf, executor)
        }
        .answer(move || async move { put(&servers.client, &codec, &puts).await })
    }

    /// Returns for each key whether a set or an add would lose, after a miss
    /// with the timestamp in `misses`.
    #[pyo3(signature = (keys, misses, is_add, executor=None))]
    fn _deleted_since(
        slf: &Bound<'_, Self>,
        keys: Vec<Bound<'_, PyAny>>,
        misses: Vec<u64>,
        is_add: bool,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let keys = keys_of(&keys)?;
        let servers = match slf.get().engine()? {
            Engine::Nodes(cluster) => {
                return on_nodes(slf.py(), || block_on(check(&**cluster, &keys, &misses, is_add)));
            }
            Engine::Servers(servers) => Arc::clone(servers),
        };
        Caller::reading(slf, executor)
            .answer(move || async move { check(&servers.client, &keys, &misses, is_add).await })
    }

    /// Records that keys are about to be deleted, and for each whether that
    /// releases a lock. Returns True.
    #[pyo3(signature = (keys, releases, executor=None))]
    fn _record_deletes(
        slf: &Bound<'_, Self>,
        keys: Vec<Bound<'_, PyAny>>,
        releases: Vec<bool>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let keys = keys_of(&keys)?;
        let deletions = deletions_of(&releases);
        let servers = match slf.get().engine()? {
            Engine::Nodes(cluster) => {
                return on_nodes(slf.py(), || {
                    cluster.record_deletes(&as_keys(&keys)?, &deletions).map(|()| true)
                });
            }
            Engine::Servers(servers) => Arc::clone(servers),
        };
        Caller::writing(slf, executor).answer(move || async move {
            servers
                .client
                .record_deletes(&as_keys(&keys)?, &deletions)
                .await
                .map(|()| true)
        })
    }

    /// The cache's `guard_sets` argument.
    #[getter]
    const fn _guards_sets(&self) -> bool {
        self.guards_sets
    }
}
