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
use crate::store::Store;
use crate::telemetry::counters::Call;
use crate::values::lent::BorrowedValue;

impl Cache {
    /// Reads a key of nodes in this process, as `get` does: with the GIL held, unless one is busy.
    #[inline(always)]
    fn read<'py>(
        &self,
        py: Python<'py>,
        cluster: &Cluster<Embedded>,
        key: Key<'_>,
        default: Option<&Bound<'py, PyAny>>,
        quorum: Option<Quorum>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let mut taken = FetchedValue::Nothing;
        let take = &mut |read, lent: BorrowedValue<'_>| taken = self.format.take(py, &self.codec, read, lent);
        match cluster.read(key, true, quorum, Wait::Never, take) {
            Answer::Hit(timestamp) if taken.tagged().is_some() => {
                self.answer(py, cluster, key, (Some(timestamp), taken), default)
            }
            Answer::Hit(timestamp) => {
                let unpacker = Unpacker { codec: &self.codec, library: cluster };
                hit(py, self.format.decode(py, unpacker, taken, key)?, timestamp)
            }
            Answer::Miss if default.is_none() => Ok(self.miss.bind(py).clone()),
            Answer::Busy => self.read_waiting(py, cluster, key, default, quorum),
            answer => answer.found().map_err(raise).and_then(|_| miss(py, default.unwrap_or(py.None().bind(py)))),
        }
    }

    /// What is known in this process, with the GIL held: all of nodes, and what is near of servers. Nothing if these are to be
    /// asked.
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
            Engine::Servers(servers) => {
                let mut taken = FetchedValue::Nothing;
                let take = &mut |read, lent: BorrowedValue<'_>| taken = self.format.take(py, &self.codec, read, lent);
                let Some(Ok(found)) = servers.read_near(key, true, false, take) else { return Ok(None) };
                if taken.tagged().is_some() {
                    // Servers may have to say whether its tags were cleared.
                    return Ok(None);
                }
                self.answer(py, &**servers, key, (found, taken), default).map(Some)
            }
        }
    }

    /// The same of any engine, without the GIL.
    #[inline(never)]
    fn read_waiting<'py>(
        &self,
        py: Python<'py>,
        store: &dyn Store,
        key: Key<'_>,
        default: Option<&Bound<'py, PyAny>>,
        quorum: Option<Quorum>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let mut taken = FetchedValue::Nothing;
        let read = || store.read(key, true, quorum, &mut |read, lent| taken = FetchedValue::keep(read, lent));
        let found = py.detach(read).map_err(raise)?;
        self.answer(py, store, key, (found, taken), default)
    }
}

#[pymethods]
impl Cache {
    /// Returns `(value, timestamp)` of the newest write known of a key, or
    /// `(default, -1)` for a miss. A use: the entry becomes its node's most
    /// recently used.
    ///
    /// read_quorum: so many owners are asked, and the newest answer counts;
    /// None for the cache's own.
    ///
    /// Raises SerializationError when the value cannot be unpickled,
    /// QuorumError when fewer owners answered than asked for, TypeError,
    /// ValueError or KeyTooLargeError for a bad key. The cache stays as it
    /// was.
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

    /// What `get` returns if it is known in this process, and None if
    /// servers are to be asked.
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

    /// True if `get` would find the key. It does not count as a use.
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

    /// How many seconds the value of a key goes on living: a float, None if
    /// it does for ever, or -1.0 for a miss, which what has expired is. It
    /// does not count as a use.
    ///
    /// Raises as `get` does. The cache stays as it was.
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
