//! The bindings behind `_compute/dependencies.py`: what a nested call tells the computation around it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;

use crate::arguments::convert;
use crate::calls::caller::{Caller, Reply, hashed_keys, on_nodes, owned_keys};
use crate::calls::info::CacheInfo;
use crate::engine::Engine;
use crate::errors::raise;
use crate::handle::Cache;
use crate::runners::asyncio::executor::LoopExecutor;
use crate::runtime::once::Once;
use crate::runtime::unwinding::call;
use dcc_core::model::generation_key;
use dcc_core::model::key::Key;
use dcc_core::model::version::{Timestamp, Version};
use dcc_core::store::Store;
use dcc_core::values::layout::tags_of;
use dcc_core::values::tags;
use dcc_remote::backend::Backend;
use dcc_remote::client::dependencies::NewGenerationKey;
use dcc_remote::client::generation_ttls::Hold;

/// Returns the dependencies that the caller's context records, or `None`.
static RECORDING: Once<Py<PyAny>> = Once::new();

/// A generation key and its timestamp: an item of `Stamps` in Python.
type Stamp = (String, u64);

fn stamp(generation_key: Vec<u8>, timestamp: Timestamp) -> Stamp {
    (String::from_utf8(generation_key).unwrap_or_default(), timestamp.get())
}

/// What a computation needs to know of a stored value that it has used.
#[pyclass(frozen, get_all, name = "_ValueInfo", module = "distributed_consistent_cache")]
pub(crate) struct ValueInfo {
    /// The value's timestamp.
    timestamp: u64,
    /// Its remaining TTL in seconds, or math.inf.
    remaining: f64,
    /// Each generation key that it depends on, with its timestamp.
    stamps: Vec<Stamp>,
}

impl ValueInfo {
    /// `None` if the stored stamps are malformed.
    fn new(version: Version, stored_stamps: &[u8], now_ms: u64) -> Option<Self> {
        let remaining = version.lifetime.remaining(now_ms);
        let stamps = tags::read(stored_stamps)?.into_iter();
        Some(Self {
            timestamp: version.timestamp.get(),
            remaining: remaining.map_or(f64::INFINITY, |remaining| remaining.as_secs_f64()),
            stamps: stamps.map(|(key, timestamp)| stamp(key, timestamp)).collect(),
        })
    }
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
        .is_some_and(|get| !call(get.bind(py), None).is_ok_and(|found| found.is_none()))
}

/// Keeps generation keys on servers from expiring while it is alive.
#[pyclass(frozen, name = "_GenerationKeyHold", module = "distributed_consistent_cache")]
pub(crate) struct GenerationKeyHold {
    _hold: Option<Hold>,
}

#[pymethods]
impl GenerationKeyHold {
    #[new]
    pub(super) fn new(cache: &Cache, keys: Vec<Bound<'_, PyAny>>) -> PyResult<Self> {
        let hold = match cache.engine().ok().and_then(Engine::servers) {
            Some(servers) => Some(servers.client.hold_generation_keys(owned_keys(&keys)?)),
            None => None,
        };
        Ok(Self { _hold: hold })
    }
}

fn new_generation_key(cache: &Bound<'_, Cache>, ttl: &Bound<'_, PyAny>) -> PyResult<NewGenerationKey> {
    let empty = "".into_bound_py_any(cache.py())?;
    let encoded = cache.get().format.encode(&empty)?;
    let value = encoded.value()?;

    Ok(NewGenerationKey {
        value: (value.bytes().to_vec(), value.form()),
        ttl: convert::ttl(Some(ttl))?,
    })
}

/// The operations that track which results a computation has used.
#[pyclass(frozen, name = "_DependencyOps", module = "distributed_consistent_cache")]
pub(crate) struct DependencyOps;

#[pymethods]
impl DependencyOps {
    /// Counts a computation that begins (1) or ends (-1). While one runs,
    /// Python code makes the calls for which `recording()` is not None.
    #[staticmethod]
    fn count_recording(cache: &Cache, change: isize, recording: Py<PyAny>) {
        RECORDING.get_or_init(|| recording);
        cache.recordings.fetch_add(change, Ordering::Relaxed);
    }

    /// Describes each key's value, or gives None. It does not count as a read.
    #[staticmethod]
    #[pyo3(signature = (cache, keys, executor=None))]
    fn describe(cache: &Bound<'_, Cache>, keys: Vec<Bound<'_, PyAny>>, executor: Option<&LoopExecutor>) -> Reply {
        let keys = owned_keys(&keys)?;
        let servers = match cache.get().engine()? {
            Engine::Nodes(cluster) => {
                let now_ms = CacheInfo::ttl_clock_ms(cache.get())?;
                let describe = |key| {
                    let mut kept = None;
                    let found = Store::read(&**cluster, key, false, None, &mut |read, borrowed| {
                        let version = read.known.version();
                        kept = version.map(|version| (version, tags_of(borrowed.value()).to_vec()));
                    });
                    let (version, stamps) = found.ok()?.and(kept)?;
                    ValueInfo::new(version, &stamps, now_ms)
                };

                let keys = hashed_keys(&keys).map_err(raise)?;
                return Vec::from_iter(keys.into_iter().map(describe)).into_py_any(cache.py());
            }
            Engine::Servers(servers) => Arc::clone(servers),
        };

        Caller::reading(cache, executor).run_plain(move || async move {
            let values = servers.client.stamps_of(&hashed_keys(&keys)?).await;
            let described = values.into_iter().map(|value| {
                let (version, stamps) = value?;
                ValueInfo::new(version, &stamps, servers.client.backend.now_ms())
            });
            Ok(Vec::from_iter(described))
        })
    }

    /// Returns the stamp of each key's generation key, which is created with
    /// this TTL if needed. Each key has the timestamp of the value that was used,
    /// or None. Those were read at most `age` seconds ago. The result is None if a
    /// value may have been invalidated.
    #[staticmethod]
    #[pyo3(signature = (cache, used, age, ttl, executor=None))]
    fn stamp_keys(
        cache: &Bound<'_, Cache>,
        used: Vec<(Bound<'_, PyAny>, Option<u64>)>,
        age: f64,
        ttl: &Bound<'_, PyAny>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let py = cache.py();
        let (keys, seen): (Vec<_>, Vec<_>) = used
            .into_iter()
            .map(|(key, timestamp)| (key, timestamp.and_then(Timestamp::new)))
            .unzip();
        let keys = owned_keys(&keys)?;

        let servers = match cache.get().engine()? {
            Engine::Nodes(cluster) => {
                let keys = hashed_keys(&keys).map_err(raise)?;
                let stamps = keys.into_iter().zip(seen).map(|(key, seen)| {
                    let timestamp = cluster.ensure_key_generation(key, seen)?;
                    Some(stamp(generation_key::of_key(key, 0), timestamp))
                });
                return Vec::from_iter(stamps).into_py_any(py);
            }
            Engine::Servers(servers) => Arc::clone(servers),
        };

        let codec = Arc::clone(&cache.get().codec);
        let new = new_generation_key(cache, ttl)?;
        let age = Duration::try_from_secs_f64(age).unwrap_or(Duration::MAX);
        Caller::writing(cache, executor).run_plain(move || async move {
            let used: Vec<_> = hashed_keys(&keys)?.into_iter().zip(seen).collect();
            let results = servers.client.ensure_generation_keys(&codec, &used, age, &new).await?;
            let stamps = results
                .into_iter()
                .map(|result| result.map(|(key, timestamp)| stamp(key, timestamp)));
            Ok(Vec::from_iter(stamps))
        })
    }

    /// Returns the timestamps that generation keys have on the servers now.
    /// One that is missing gives None, and is created with this TTL.
    #[staticmethod]
    #[pyo3(signature = (cache, keys, ttl, executor=None))]
    fn current_generations(
        cache: &Bound<'_, Cache>,
        keys: Vec<Bound<'_, PyAny>>,
        ttl: &Bound<'_, PyAny>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let servers = Arc::clone(cache.get().on_servers()?);
        let keys = owned_keys(&keys)?;
        let codec = Arc::clone(&cache.get().codec);
        let new = new_generation_key(cache, ttl)?;

        Caller::writing(cache, executor).run_plain(move || async move {
            let generations = servers
                .client
                .current_generations(&codec, &hashed_keys(&keys)?, &new)
                .await?;
            let timestamps = generations.into_iter().map(|generation| generation.map(Timestamp::get));
            Ok(Vec::from_iter(timestamps))
        })
    }

    /// Creates generation keys that a read of the servers has just missed.
    /// Returns the timestamp of each, or None if this call has not created it.
    #[staticmethod]
    #[pyo3(signature = (cache, keys, ttl, executor=None))]
    fn create(
        cache: &Bound<'_, Cache>,
        keys: Vec<Bound<'_, PyAny>>,
        ttl: &Bound<'_, PyAny>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let servers = Arc::clone(cache.get().on_servers()?);
        let keys = owned_keys(&keys)?;
        let codec = Arc::clone(&cache.get().codec);
        let new = new_generation_key(cache, ttl)?;

        Caller::writing(cache, executor).run_plain(move || async move {
            let client = &servers.client;
            client.backend.ready().await?;
            let adds = client.adds_of(&hashed_keys(&keys)?, &new);

            let results = client.create_generation_keys(&codec, &adds).await?;
            let timestamps = results.into_iter().map(|result| {
                let (attempt, _) = result.ok()?;
                attempt.outcome.newest.then(|| attempt.timestamp.get())
            });
            Ok(Vec::from_iter(timestamps))
        })
    }

    /// Gives each generation key on the servers the TTL `ttl` if it has less
    /// than `min_ttl`.
    #[staticmethod]
    #[pyo3(signature = (cache, keys, min_ttl, ttl, executor=None))]
    fn extend(
        cache: &Bound<'_, Cache>,
        keys: Vec<Bound<'_, PyAny>>,
        min_ttl: &Bound<'_, PyAny>,
        ttl: &Bound<'_, PyAny>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let servers = Arc::clone(cache.get().on_servers()?);
        let keys = owned_keys(&keys)?;
        let min_ttl = convert::ttl(Some(min_ttl))?;
        let ttl = convert::ttl(Some(ttl))?;

        Caller::writing(cache, executor).run_plain(move || async move {
            let extension = |key| servers.client.extension(key, min_ttl, ttl);
            let extensions = hashed_keys(&keys)?.into_iter().filter_map(extension).collect();
            servers.client.extend_ttls(extensions).await;
            Ok(())
        })
    }

    /// Invalidates the results that have used a key, and leaves its value.
    #[staticmethod]
    #[pyo3(signature = (cache, key, executor=None))]
    fn invalidate_dependents(
        cache: &Bound<'_, Cache>,
        key: &Bound<'_, PyAny>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let key = convert::key(key)?;
        let (servers, key) = match cache.get().engine()? {
            Engine::Nodes(cluster) => {
                return on_nodes(cache.py(), || {
                    cluster.generation_keys().remove(key.hash());
                    Ok(())
                });
            }
            Engine::Servers(servers) => (Arc::clone(servers), key.bytes().to_vec()),
        };

        Caller::writing(cache, executor).run_plain(move || async move {
            servers.client.backend.ready().await?;
            servers.client.invalidate_dependents(&[Key::new(&key)?]).await;
            Ok(())
        })
    }

    /// The timestamp of the last clear of any tag. None on servers, where
    /// that is unknown.
    #[staticmethod]
    fn last_tag_clear(cache: &Cache) -> PyResult<Option<u64>> {
        Ok(match cache.engine()? {
            Engine::Nodes(cluster) => Some(cluster.generation_keys().tag_cleared_us()),
            Engine::Servers(_) => None,
        })
    }
}
