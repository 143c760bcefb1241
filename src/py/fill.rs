//! The class `_Fill` and its methods of `Cache`: how `get_or_compute` stores a computed value, on any engine.
//!
//! ```text
//!   fills = cache._begin_fills(keys)  ->  compute  ->  fill.set(value, ..)  ->  cache._end_fills(fills)
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyList};

use super::convert;
use super::engine::Engine;
use super::errors::raise;
use super::green::wait_for;
use super::handle::Cache;
use super::timestamps::seconds_left;
use crate::embedded::cluster::fills::NodeFill;
use crate::embedded::runtime::embedded::Embedded;
use crate::model::error::{Error, Need};
use crate::model::key::Key;
use crate::model::lifetime::Ttl;
use crate::model::version::Timestamp;
use crate::remote::fill::ServerFill;
use crate::store::fill::{Computed, FillStart};
use crate::system::block_on::block_on;
use crate::system::lock::Mutex;
use crate::system::shortage;
use crate::values::tags;

enum Open {
    Node(NodeFill<Embedded>),
    Server(ServerFill),
}

/// A fill that has begun. Its value is stored only if its key is not
/// written, removed or evicted until then.
#[pyclass(frozen, name = "_Fill", module = "distributed_consistent_cache")]
pub(super) struct Fill {
    /// No other process is computing the key.
    #[pyo3(get)]
    is_granted: bool,
    /// What `Cache.ttl` returned when the fill began.
    #[pyo3(get)]
    remaining: Option<f64>,
    /// The timestamp for the value.
    #[pyo3(get)]
    timestamp: u64,
    /// `None` once the fill has ended.
    state: Mutex<Option<(Open, Option<Computed>)>>,
}

impl Fill {
    fn new(open: Open, start: FillStart) -> Self {
        let (remaining, timestamp) = (seconds_left(start.time_left), start.timestamp.get());
        Self { is_granted: start.is_granted, remaining, timestamp, state: Mutex::new(Some((open, None))) }
    }

    pub(super) fn on_servers((fill, start): (ServerFill, FillStart)) -> Self {
        Self::new(Open::Server(fill), start)
    }
}

#[pymethods]
impl Fill {
    /// Serializes the value to store. Each tag is a name and the timestamp of
    /// its marker. Raises as `Cache.put` does.
    fn set(
        &self,
        cache: &Bound<'_, Cache>,
        value: &Bound<'_, PyAny>,
        timestamp: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        tags: Vec<(String, u64)>,
    ) -> PyResult<()> {
        let (handle, timestamp, ttl) = (cache.get().handle()?, convert::timestamp(timestamp)?, convert::ttl(ttl)?);
        let encoded = handle.format.encode(value)?;
        let value = encoded.value()?;
        let value = (shortage::joined(Need::Value, &[value.bytes()]).map_err(raise)?, value.form());
        let tags = tags::write(tags.iter().map(|(name, stamp)| (&**name, Timestamp::new(*stamp).unwrap_or_default())));
        let computed = Computed { value, timestamp, lifetime: handle.store().lifetime(ttl), tags };
        if let Some((_, slot)) = &mut *self.state.lock() {
            *slot = Some(computed);
        }
        Ok(())
    }

    /// When the value is stored, gives a marker the TTL `ttl` if it has less
    /// than `least`. Returns False if the caller must do that.
    fn extend_marker(
        &self,
        key: &Bound<'_, PyAny>,
        least: &Bound<'_, PyAny>,
        ttl: &Bound<'_, PyAny>,
    ) -> PyResult<bool> {
        let (key, least, ttl) = (convert::key(key)?, convert::ttl(Some(least))?, convert::ttl(Some(ttl))?);
        let mut state = self.state.lock();
        let Some((Open::Server(fill), _)) = &mut *state else { return Ok(false) };
        Ok(fill.extend_marker(key, least, ttl))
    }

    /// Ends the fill without storing a value and without waiting for a server.
    /// Does nothing if it has ended.
    fn abandon(&self) {
        let state = self.state.lock().take();
        drop(state);
    }
}

/// The bytes of each key.
pub(super) fn keys_of(keys: &[Bound<'_, PyAny>]) -> PyResult<Vec<Vec<u8>>> {
    keys.iter().map(|key| Ok(convert::key(key)?.bytes().to_vec())).collect()
}

/// Takes fills on servers out of their Python objects.
pub(super) fn take_server_fills(fills: &[Bound<'_, Fill>]) -> PyResult<Vec<(ServerFill, Option<Computed>)>> {
    let take = |fill: &Bound<'_, Fill>| match fill.get().state.lock().take() {
        Some((Open::Server(open), computed)) => Ok((open, computed)),
        _ => Err(Error::Closed),
    };
    fills.iter().map(take).collect::<Result<_, _>>().map_err(raise)
}

/// A list with a bool or an exception for each fill.
pub(super) fn results_of(py: Python<'_>, results: Vec<Result<bool, Error>>) -> PyResult<Bound<'_, PyList>> {
    let convert = |result| match result {
        Ok(is_stored) => PyBool::new(py, is_stored).to_owned().into_any(),
        Err(error) => raise(error).into_value(py).into_bound(py).into_any(),
    };
    PyList::new(py, results.into_iter().map(convert))
}

#[pymethods]
impl Cache {
    /// Begins to fill keys. On servers this takes their leases, which are
    /// renewed until the fills end.
    fn _begin_fills(&self, py: Python<'_>, keys: Vec<Bound<'_, PyAny>>) -> PyResult<Vec<Fill>> {
        let (engine, keys) = (self.engine()?, keys_of(&keys)?);
        let begin = || match engine {
            Engine::Nodes(cluster) => {
                let begin = |key: &Vec<u8>| cluster.begin_fill(Key::new(key)?);
                keys.iter().map(|key| begin(key).map(|(fill, start)| Fill::new(Open::Node(fill), start))).collect()
            }
            Engine::Servers(servers) => {
                Ok(block_on(Arc::clone(servers).begin_fills(keys))?.into_iter().map(Fill::on_servers).collect())
            }
        };
        wait_for(py, begin)?.map_err(raise)
    }

    /// Stores the values that were set, and ends the fills. Returns for each
    /// whether a value was stored, or the exception that prevented it.
    fn _end_fills<'py>(&self, py: Python<'py>, fills: Vec<Bound<'py, Fill>>) -> PyResult<Bound<'py, PyList>> {
        let results = match self.engine()? {
            Engine::Servers(servers) => {
                let end = Arc::clone(servers).end_fills(Arc::clone(&self.codec), take_server_fills(&fills)?);
                wait_for(py, || block_on(end))?.map_err(raise)?
            }
            Engine::Nodes(_) => {
                let (states, codec) =
                    (Vec::from_iter(fills.iter().map(|fill| fill.get().state.lock().take())), &self.codec);
                let store = |state| match state {
                    Some((Open::Node(fill), Some(computed))) => {
                        fill.store(Computed::pack(&computed, Key::new(fill.key())?, codec)?.write())
                    }
                    _ => Ok(false),
                };
                py.detach(|| states.into_iter().map(store).collect())
            }
        };
        results_of(py, results)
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
            servers.remove_later_unless(convert::key(key)?, known.and_then(Timestamp::new));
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

    /// The time by which TTLs are measured, in milliseconds since 1970.
    fn _ttl_clock_ms(&self) -> PyResult<u64> {
        Ok(self.engine()?.store().lifetime(Ttl::For(Duration::from_millis(1))).expires_at_ms() - 1)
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
