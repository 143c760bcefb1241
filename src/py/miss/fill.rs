//! The class `_Fill` and its methods of `Cache`: how `get_or_compute` stores a computed value, on any engine.
//!
//! ```text
//!   fills = cache._begin_fills(keys)  ->  compute  ->  fill.set(value, ..)  ->  cache._end_fills(fills)
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use pyo3::types::{PyBool, PyList};

use crate::arguments::convert;
use crate::arguments::timestamps::seconds_left;
use crate::calls::caller::{Caller, Reply, on_nodes};
use crate::engine::Engine;
use crate::errors::raise;
use crate::handle::Cache;
use crate::pickle::objects::LARGE_BYTES;
use crate::pickle::serialized_once::SerializedOnce;
use crate::runners::asyncio::executor::LoopExecutor;
use crate::runtime::native::WithoutGil;
use dcc_core::model::error::{Error, Need};
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::Ttl;
use dcc_core::model::marker;
use dcc_core::model::version::Timestamp;
use dcc_core::store::fill::{Computed, FillStart};
use dcc_core::system::lock::Mutex;
use dcc_core::system::shortage;
use dcc_core::values::tags;
use dcc_embedded::cluster::fills::NodeFill;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_remote::client;
use dcc_remote::engine::Servers;

enum Open {
    Node(NodeFill<Embedded>),
    Server(Arc<Servers>, client::fill::Fill),
}

/// A fill that has begun. Its value is stored only if its key is not
/// written, removed or evicted until then.
#[pyclass(frozen, name = "_Fill", module = "distributed_consistent_cache")]
pub(crate) struct Fill {
    /// No other process is computing the key.
    #[pyo3(get)]
    is_granted: bool,
    /// What `Cache.ttl` returned when the fill began.
    #[pyo3(get)]
    remaining: Option<f64>,
    /// The timestamp for the value.
    #[pyo3(get)]
    pub(crate) timestamp: u64,
    /// `None` once the fill has ended.
    state: Mutex<Option<(Open, Option<Computed>)>>,
}

impl Fill {
    fn new(open: Open, start: FillStart) -> Self {
        let remaining = seconds_left(start.time_left);
        let timestamp = start.timestamp.get();
        Self {
            is_granted: start.is_granted,
            remaining,
            timestamp,
            state: Mutex::new(Some((open, None))),
        }
    }

    pub(crate) fn on_servers(servers: &Arc<Servers>, fill: client::fill::Fill) -> Self {
        let start = fill.start;
        Self::new(Open::Server(Arc::clone(servers), fill), start)
    }

    /// Sets the value to store.
    pub(crate) fn hold(&self, computed: Computed) {
        if let Some((_, slot)) = &mut *self.state.lock() {
            *slot = Some(computed);
        }
    }
}

/// Serializes the value of a fill. `tags`: its stamps, as they are stored.
pub(crate) fn serialized(
    cache: &Cache,
    value: &Bound<'_, PyAny>,
    timestamp: Timestamp,
    ttl: Ttl,
    tags: Vec<u8>,
) -> PyResult<Computed> {
    let handle = cache.handle()?;
    let encoded = handle.format.encode(value)?;
    let value = encoded.value()?;
    let value = (
        shortage::joined(Need::Value, &[value.bytes()]).map_err(raise)?,
        value.form(),
    );
    Ok(Computed {
        value,
        timestamp,
        lifetime: handle.store().lifetime(ttl),
        tags,
    })
}

#[pymethods]
impl Fill {
    /// The key had no value, and no other process is computing it.
    #[getter]
    pub(crate) fn is_vacant(&self) -> bool {
        self.is_granted && self.remaining == seconds_left(None)
    }

    /// Serializes the value to store. Each stamp is the key and the timestamp
    /// of a marker. Raises as `Cache.put` does.
    fn set(
        &self,
        cache: &Bound<'_, Cache>,
        value: &Bound<'_, PyAny>,
        timestamp: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        stamps: Vec<(PyBackedStr, u64)>,
    ) -> PyResult<()> {
        let timestamp = convert::timestamp(timestamp)?;
        let ttl = convert::ttl(ttl)?;
        let tags = tags::write(
            stamps
                .iter()
                .map(|(marker, stamp)| (marker.as_bytes(), Timestamp::new(*stamp).unwrap_or_default())),
        );
        self.hold(serialized(cache.get(), value, timestamp, ttl, tags)?);
        Ok(())
    }

    /// When the value is stored, gives each marker the TTL `ttl` if it has less
    /// than `least`. Returns the markers for which the caller must do that.
    pub(crate) fn extend_markers<'py>(
        &self,
        mut markers: Vec<Bound<'py, PyAny>>,
        least: &Bound<'py, PyAny>,
        ttl: &Bound<'py, PyAny>,
    ) -> PyResult<Vec<Bound<'py, PyAny>>> {
        let least = convert::ttl(Some(least))?;
        let ttl = convert::ttl(Some(ttl))?;
        let keys = markers.iter().map(convert::key).collect::<PyResult<Vec<_>>>()?;
        let are_done: Vec<bool> = match &mut *self.state.lock() {
            Some((Open::Server(servers, fill), _)) => keys
                .iter()
                .map(|&key| servers.client.extend_marker(fill, key, least, ttl))
                .collect(),
            // In the process, the marker of a key has no TTL.
            _ => keys.iter().map(|key| marker::key_of(key.bytes()).is_some()).collect(),
        };
        let mut are_done = are_done.into_iter();
        markers.retain(|_| are_done.next() == Some(false));
        Ok(markers)
    }

    /// Ends the fill without storing a value and without waiting for a server.
    /// Does nothing if it has ended.
    pub(crate) fn abandon(&self) {
        let state = self.state.lock().take();
        drop(state);
    }
}

/// The bytes of each key.
pub(crate) fn keys_of(keys: &[Bound<'_, PyAny>]) -> PyResult<Vec<Vec<u8>>> {
    keys.iter().map(|key| Ok(convert::key(key)?.bytes().to_vec())).collect()
}

/// Hashes keys.
pub(crate) fn as_keys(keys: &[Vec<u8>]) -> Result<Vec<Key<'_>>, Error> {
    keys.iter().map(|key| Key::new(key)).collect()
}

/// A list with a bool or an exception for each fill.
fn results_of(py: Python<'_>, results: Vec<Result<bool, Error>>) -> Reply {
    let convert = |result| match result {
        Ok(is_stored) => PyBool::new(py, is_stored).to_owned().into_any(),
        Err(error) => raise(error).into_value(py).into_bound(py).into_any(),
    };
    PyList::new(py, results.into_iter().map(convert))?.into_py_any(py)
}

#[pymethods]
impl Cache {
    /// Begins to fill keys. On servers this takes their leases, which are
    /// renewed until the fills end.
    #[pyo3(signature = (keys, executor=None))]
    pub(crate) fn _begin_fills(
        slf: &Bound<'_, Self>,
        keys: Vec<Bound<'_, PyAny>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let keys = keys_of(&keys)?;
        let servers = match slf.get().engine()? {
            Engine::Nodes(cluster) => {
                let begin = |key| {
                    cluster
                        .begin_fill(key)
                        .map(|(fill, start)| Fill::new(Open::Node(fill), start))
                };
                return on_nodes(slf.py(), || {
                    as_keys(&keys)?.into_iter().map(begin).collect::<Result<Vec<_>, _>>()
                });
            }
            Engine::Servers(servers) => Arc::clone(servers),
        };
        Caller::writing(slf, executor).answer(move || async move {
            let fills = servers.client.begin_fills(&as_keys(&keys)?).await?;
            Ok(fills
                .into_iter()
                .map(|fill| Fill::on_servers(&servers, fill))
                .collect::<Vec<_>>())
        })
    }

    /// Stores the values that were set, and ends the fills. Returns for each
    /// whether a value was stored, or the exception that prevented it.
    #[pyo3(signature = (fills, executor=None))]
    pub(crate) fn _end_fills(
        slf: &Bound<'_, Self>,
        fills: Vec<Bound<'_, Fill>>,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let py = slf.py();
        let engine = slf.get().engine()?;
        let codec = Arc::clone(&slf.get().codec);
        let states = Vec::from_iter(fills.iter().map(|fill| fill.get().state.lock().take())).into_iter();
        let Some(servers) = engine.servers().cloned() else {
            let store = |state| match state {
                Some((Open::Node(fill), Some(computed))) => {
                    fill.store(Computed::pack(&computed, Key::new(fill.key())?, &codec)?.write())
                }
                _ => Ok(false),
            };
            return results_of(py, py.without_gil(|| states.map(store).collect()));
        };
        let on_servers = |state| match state {
            Some((Open::Server(_, fill), computed)) => Ok((fill, computed)),
            _ => Err(raise(Error::Closed)),
        };
        let fills: Vec<(_, Option<Computed>)> = states.map(on_servers).collect::<PyResult<_>>()?;
        let bytes: usize = fills
            .iter()
            .filter_map(|(_, of)| of.as_ref())
            .map(|of| of.value.0.len())
            .sum();
        let end = move || async move { servers.client.end_fills(&codec, fills).await };
        Caller {
            is_long: bytes >= LARGE_BYTES,
            ..Caller::writing(slf, executor)
        }
        .run(end, |cache, all| results_of(cache.py(), all))
    }

    /// Serializes a value now, for a later write. Raises as `put` does.
    fn _serialize(&self, value: &Bound<'_, SerializedOnce>) -> PyResult<()> {
        self.handle()?.format.encode(value).map(drop)
    }

    /// Cancels the running fills of the keys that start with `prefix`. For
    /// nodes in this process only.
    fn _cancel_fills(&self, prefix: &Bound<'_, PyAny>) -> PyResult<()> {
        self.cluster()?.cancel_fills(convert::key(prefix)?.bytes());
        Ok(())
    }

    /// Removes a key as soon as its server can be reached, unless it has the
    /// timestamp `known` or is written after this call. Does nothing for nodes.
    fn _remove_later_unless(&self, key: &Bound<'_, PyAny>, known: Option<u64>) -> PyResult<()> {
        if let Engine::Servers(servers) = self.engine()? {
            servers
                .client
                .remove_later_unless(convert::key(key)?, known.and_then(Timestamp::new));
        }
        Ok(())
    }

    /// Makes every memoized call of this cache go through Python from now on.
    fn _call_memoized_in_python(&self) {
        self.memoizes_in_python.store(true, Ordering::Relaxed);
    }

    /// Whether the cache is on a fleet of independent servers.
    #[getter]
    fn _is_fleet(&self) -> PyResult<bool> {
        Ok(matches!(self.engine()?, Engine::Servers(servers) if servers.is_fleet()))
    }

    /// Whether the servers place keys by hash slot: a Cluster, or a proxy that enforces slots.
    #[getter]
    #[inline]
    pub(crate) fn _has_slots(&self) -> bool {
        matches!(&self.engine, Some(Engine::Servers(servers)) if servers.has_slots())
    }

    /// The time by which TTLs are measured, in milliseconds since 1970.
    pub(crate) fn _ttl_clock_ms(&self) -> PyResult<u64> {
        Ok(self
            .engine()?
            .store()
            .lifetime(Ttl::For(Duration::from_millis(1)))
            .expires_at_ms()
            - 1)
    }

    /// The default TTL in seconds, or None.
    #[getter]
    fn _default_ttl(&self) -> PyResult<Option<f64>> {
        let ttl = match self.engine()? {
            Engine::Nodes(cluster) => cluster.config().ttl(),
            Engine::Servers(servers) => servers.default_ttl(),
        };
        Ok(ttl.map(|ttl| ttl.as_secs_f64()))
    }
}
