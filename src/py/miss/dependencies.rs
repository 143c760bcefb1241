//! The bindings behind `_compute/dependencies.py`: what a nested call tells the computation around it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;

use crate::arguments::convert;
use crate::calls::caller::{Caller, Reply, on_nodes};
use crate::engine::Engine;
use crate::errors::raise;
use crate::handle::Cache;
use crate::miss::fill::{as_keys, keys_of};
use crate::runners::asyncio::executor::LoopExecutor;
use crate::runtime::once::Once;
use crate::runtime::unwinding::call;
use dcc_core::model::key::Key;
use dcc_core::model::marker;
use dcc_core::model::version::{Timestamp, Version};
use dcc_core::store::Store;
use dcc_core::values::layout::tags_of;
use dcc_core::values::tags;
use dcc_remote::backend::Backend;
use dcc_remote::client::dependencies::NewMarker;

/// Returns the dependencies that the caller's context records, or `None`.
static RECORDING: Once<Py<PyAny>> = Once::new();

/// A marker's key and timestamp.
type Stamp = (String, u64);

fn stamp((marker, timestamp): (Vec<u8>, Timestamp)) -> Stamp {
    (String::from_utf8(marker).unwrap_or_default(), timestamp.get())
}

/// A value's timestamp, its remaining seconds and its stamps.
fn described((version, stamps): (Version, Vec<u8>), now_ms: u64) -> Option<(u64, f64, Vec<Stamp>)> {
    let left = version
        .lifetime
        .left(now_ms)
        .map_or(f64::INFINITY, |left| left.as_secs_f64());
    Some((
        version.timestamp.get(),
        left,
        tags::read(&stamps)?.into_iter().map(stamp).collect(),
    ))
}

impl Cache {
    /// Whether the caller may be inside a computation, which must then learn of this call. While the cache has no computation
    /// in any thread, that costs one load.
    #[inline(always)]
    pub(crate) fn is_recorded(&self, py: Python<'_>) -> bool {
        self.recordings.load(Ordering::Relaxed) != 0 && is_recording(py)
    }
}

/// Tells the hit path how to find out whether its caller is inside a computation.
pub(crate) fn note_recording_getter(getter: impl FnOnce() -> PyResult<Py<PyAny>>) -> PyResult<()> {
    RECORDING.get_or_try_init(getter).map(drop)
}

#[inline(never)]
fn is_recording(py: Python<'_>) -> bool {
    RECORDING
        .get()
        .is_some_and(|get| !call(get.bind(py), &[]).is_ok_and(|found| found.is_none()))
}

#[pymethods]
impl Cache {
    /// Counts a computation that begins (1) or ends (-1). While one runs,
    /// Python code makes the calls for which `recording()` is not None.
    fn _count_recording(&self, change: isize, recording: Py<PyAny>) {
        RECORDING.get_or_init(|| recording);
        self.recordings.fetch_add(change, Ordering::Relaxed);
    }

    /// Returns the timestamp, the remaining seconds and the stamps of each
    /// key's value, or None. It does not count as a read.
    #[pyo3(signature = (keys, executor=None))]
    fn _stamps_of(slf: &Bound<'_, Self>, keys: Vec<Bound<'_, PyAny>>, executor: Option<&LoopExecutor>) -> Reply {
        let keys = keys_of(&keys)?;
        let servers = match slf.get().engine()? {
            Engine::Nodes(cluster) => {
                let now_ms = slf.get()._ttl_clock_ms()?;
                let of = |key| {
                    let mut kept = None;
                    let found = Store::read(&**cluster, key, false, None, &mut |read, lent| {
                        kept = read
                            .known
                            .version()
                            .map(|version| (version, tags_of(lent.value()).to_vec()));
                    });
                    described(found.ok()?.and(kept)?, now_ms)
                };
                return Vec::from_iter(as_keys(&keys).map_err(raise)?.into_iter().map(of)).into_py_any(slf.py());
            }
            Engine::Servers(servers) => Arc::clone(servers),
        };
        Caller::reading(slf, executor).answer(move || async move {
            let all = servers.client.stamps_of(&as_keys(&keys)?).await;
            Ok(Vec::from_iter(
                all.into_iter()
                    .map(|found| described(found?, servers.client.backend.now_ms())),
            ))
        })
    }

    /// Returns the stamp of each key's marker, which is created with this TTL
    /// if needed. Each key has the timestamp of the value that was used, or
    /// None. The result is None if that value may have been invalidated.
    #[pyo3(signature = (used, ttl, executor=None))]
    fn _mark_keys(
        slf: &Bound<'_, Self>,
        used: Vec<(Bound<'_, PyAny>, Option<u64>)>,
        ttl: &Bound<'_, PyAny>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let py = slf.py();
        let cache = slf.get();
        let (keys, seen): (Vec<_>, Vec<_>) = used
            .into_iter()
            .map(|(key, of)| (key, of.and_then(Timestamp::new)))
            .unzip();
        let keys = keys_of(&keys)?;
        let servers = match cache.engine()? {
            Engine::Nodes(cluster) => {
                let mark =
                    |(key, seen): (Key<'_>, _)| Some(stamp((marker::of_key(key, 0), cluster.mark_key(key, seen)?)));
                return Vec::from_iter(as_keys(&keys).map_err(raise)?.into_iter().zip(seen).map(mark)).into_py_any(py);
            }
            Engine::Servers(servers) => Arc::clone(servers),
        };
        let empty = "".into_bound_py_any(py)?;
        let encoded = cache.format.encode(&empty)?;
        let value = encoded.value()?;
        let codec = Arc::clone(&cache.codec);
        let new = NewMarker {
            value: (value.bytes().to_vec(), value.form()),
            ttl: convert::ttl(Some(ttl))?,
        };
        Caller::writing(slf, executor).answer(move || async move {
            let used: Vec<_> = as_keys(&keys)?.into_iter().zip(seen).collect();
            let all = servers.client.mark_keys(&codec, &used, &new).await?;
            Ok(Vec::from_iter(all.into_iter().map(|marked| marked.map(stamp))))
        })
    }

    /// Invalidates the results that have used a key, and leaves its value.
    #[pyo3(signature = (key, executor=None))]
    fn _invalidate_dependents(slf: &Bound<'_, Self>, key: &Bound<'_, PyAny>, executor: Option<&LoopExecutor>) -> Reply {
        let key = convert::key(key)?;
        let (servers, key) = match slf.get().engine()? {
            Engine::Nodes(cluster) => {
                return on_nodes(slf.py(), || {
                    cluster.key_markers().remove(key.hash());
                    Ok(())
                });
            }
            Engine::Servers(servers) => (Arc::clone(servers), key.bytes().to_vec()),
        };
        Caller::writing(slf, executor).answer(move || async move {
            servers.client.backend.ready().await?;
            servers.client.invalidate_dependents(&[Key::new(&key)?]).await;
            Ok(())
        })
    }

    /// The timestamp of the last clear of any tag. None on servers, where
    /// that is unknown.
    #[getter]
    fn _last_tag_clear(&self) -> PyResult<Option<u64>> {
        Ok(match self.engine()? {
            Engine::Nodes(cluster) => Some(cluster.key_markers().tag_cleared_us()),
            Engine::Servers(_) => None,
        })
    }
}
