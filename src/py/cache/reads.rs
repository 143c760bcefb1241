//! The methods of `Cache` that read one key.

use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::embedded::cluster::Cluster;
use crate::embedded::cluster::get::Answer;
use crate::embedded::runtime::Wait;
use crate::embedded::runtime::embedded::Embedded;
use crate::model::config::Quorum;
use crate::model::key::Key;
use crate::model::known::Read;
use crate::py::convert::{self};
use crate::py::engine::Engine;
use crate::py::errors::raise;
use crate::py::handle::{Cache, miss};
use crate::py::pickle::decode::{FetchedValue, Unpacker, hit};
use crate::py::timestamps::seconds_left;
use crate::remote::engine::Servers;
use crate::store::Store;
use crate::telemetry::counters::Call;
use crate::values::lent::BorrowedValue;

impl Cache {
    /// `get` on in-process nodes. The GIL stays held unless a node is busy.
    #[inline(always)]
    fn read<'py>(
        &self,
        py: Python<'py>,
        cluster: &Cluster<Embedded>,
        key: Key<'_>,
        default: Option<&Bound<'py, PyAny>>,
        quorum: Option<Quorum>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let mut fetched = FetchedValue::Nothing;
        let take = &mut |read, lent: BorrowedValue<'_>| fetched = self.format.take(py, &self.codec, read, lent);
        match cluster.read(key, true, quorum, Wait::Never, take) {
            Answer::Hit(timestamp) if fetched.tagged().is_some() => {
                self.answer(py, cluster, key, (Some(timestamp), fetched), default)
            }
            Answer::Hit(timestamp) => {
                let unpacker = Unpacker { codec: &self.codec, library: cluster };
                hit(py, self.format.decode(py, unpacker, fetched, key)?, timestamp)
            }
            Answer::Miss if default.is_none() => Ok(self.miss.bind(py).clone()),
            Answer::Busy => self.read_waiting(py, cluster, key, default, quorum),
            answer => answer.found().map_err(raise).and_then(|_| miss(py, default.unwrap_or(py.None().bind(py)))),
        }
    }

    /// `get` without I/O and with the GIL held: from in-process nodes, or from the near cache. Returns `None` if the
    /// servers must be asked.
    #[inline(always)]
    pub(in crate::py) fn read_here<'py>(
        &self,
        py: Python<'py>,
        engine: &Engine,
        key: Key<'_>,
        default: Option<&Bound<'py, PyAny>>,
        quorum: Option<Quorum>,
    ) -> PyResult<Option<Bound<'py, PyTuple>>> {
        match engine {
            Engine::Nodes(cluster) => self.read(py, cluster, key, default, quorum).map(Some),
            Engine::Servers(_) if quorum.is_some() => Ok(None),
            Engine::Servers(servers) => self.read_near(py, servers, key, default, false),
        }
    }

    /// `get` from the near cache. Returns `None` if the servers must be asked, and with `needs_tags` for a value that has none.
    #[inline(always)]
    pub(in crate::py) fn read_near<'py>(
        &self,
        py: Python<'py>,
        servers: &Servers,
        key: Key<'_>,
        default: Option<&Bound<'py, PyAny>>,
        needs_tags: bool,
    ) -> PyResult<Option<Bound<'py, PyTuple>>> {
        let mut fetched = FetchedValue::Nothing;
        let take = &mut |read, lent: BorrowedValue<'_>| fetched = self.format.take(py, &self.codec, read, lent);
        let Some(Ok(found)) = servers.read_near(key, true, false, take) else { return Ok(None) };
        if fetched.tagged().map_or(needs_tags && found.is_some(), |value| !servers.is_current_near(value)) {
            return Ok(None);
        }
        self.answer_current(py, servers, key, (found, fetched), default).map(Some)
    }

    /// `get` on any engine, with the GIL released.
    #[inline(never)]
    fn read_waiting<'py>(
        &self,
        py: Python<'py>,
        store: &dyn Store,
        key: Key<'_>,
        default: Option<&Bound<'py, PyAny>>,
        quorum: Option<Quorum>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let mut fetched = FetchedValue::Nothing;
        let read = || store.read(key, true, quorum, &mut |read, lent| fetched = FetchedValue::keep(read, lent));
        let found = py.detach(read).map_err(raise)?;
        self.answer(py, store, key, (found, fetched), default)
    }
}

#[pymethods]
impl Cache {
    /// Returns `(value, timestamp)` of the key's newest known write, or
    /// `(default, -1)` for a miss. The entry becomes the most recently used
    /// on its node.
    ///
    /// read_quorum: how many owners to ask; the newest answer wins. None
    /// uses the cache's setting.
    ///
    /// Raises SerializationError if the value cannot be unpickled,
    /// QuorumError if too few owners responded, and TypeError, ValueError
    /// or KeyTooLargeError for an invalid key. The cache is unchanged.
    ///
    /// >>> cache.get("user:1")
    /// ({'name': 'Ada'}, 1)
    /// >>> cache.get("nobody")
    /// (None, -1)
    #[pyo3(signature = (key, default=None, *, read_quorum=None))]
    fn get<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        default: Option<&Bound<'py, PyAny>>,
        read_quorum: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let quorum = self.quorum("read_quorum", read_quorum)?;
        let (engine, key) = (self.engine()?, convert::key(key)?);
        let read = || match self.read_here(py, engine, key, default, quorum)? {
            Some(found) => Ok(found),
            None => self.read_waiting(py, engine.store(), key, default, quorum),
        };
        if engine.counters().is_timed(Call::Get) { engine.counters().timed(Call::Get, read) } else { read() }
    }

    /// Returns the result of `get` if this process has it, or None if the
    /// servers must be asked.
    fn _get_here<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        default: Option<&Bound<'py, PyAny>>,
        read_quorum: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Option<Bound<'py, PyTuple>>> {
        let quorum = self.quorum("read_quorum", read_quorum)?;
        let (engine, key) = (self.engine()?, convert::key(key)?);
        let read = || self.read_here(py, engine, key, default, quorum);
        match engine {
            Engine::Nodes(cluster) if cluster.counters().is_timed(Call::Get) => {
                cluster.counters().timed(Call::Get, read)
            }
            _ => read(),
        }
    }

    /// True if `get` would find the key. Does not affect LRU order.
    fn __contains__(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<bool> {
        let (engine, key) = (self.engine()?, convert::key(key)?);
        let mut tagged = None;
        let look = &mut |_: Read, lent: BorrowedValue<'_>| tagged = lent.tagged();
        let known = match engine {
            Engine::Nodes(cluster) => match cluster.read(key, false, None, Wait::Never, look) {
                Answer::Busy => None,
                answer => Some(answer.found()),
            },
            Engine::Servers(servers) => servers.read_near(key, false, false, look),
        };
        let store = engine.store();
        let found = match known {
            Some(found) => found,
            None => py.detach(|| store.read(key, false, None, look)),
        };
        Ok(match (found.map_err(raise)?, tagged) {
            (Some(seen), Some(value)) => py.detach(|| store.keep_current(key, seen, value.value())),
            (found, _) => found.is_some(),
        })
    }

    /// Returns the key's remaining TTL in seconds as a float, None if it
    /// never expires, or -1.0 for a miss, including an expired key. Does
    /// not affect LRU order.
    ///
    /// Raises as `get` does. The cache is unchanged.
    ///
    /// >>> cache.put("session:2", "Ada", timestamp=1, ttl=60)
    /// True
    /// >>> 0 < cache.ttl("session:2") <= 60
    /// True
    /// >>> cache.ttl("nobody")
    /// -1.0
    fn ttl(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<Option<f64>> {
        let key = convert::key(key)?;
        let store = self.engine()?.store();
        let left = py.detach(|| store.time_left(key)).map_err(raise)?;
        Ok(seconds_left(left))
    }
}
