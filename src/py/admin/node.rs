//! The class `Node`: what one node knows, and writes that go through it.

use pyo3::prelude::*;
use pyo3::types::PyTuple;
use pyo3::{PyTraverseError, PyVisit};

use crate::arguments::convert;
use crate::cache::{Cache, miss};
use crate::calls::nodes::{WriteRoute, put, remove};
use crate::engine::Engine;
use crate::errors::raise;
use crate::pickle::decode::{FetchedValue, hit};
use crate::runners::green::wait_for;
use crate::runtime::gil::KeepingGil;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_model::ids::NodeId;

/// A client of one node of a cache. Its reads return that node's current state.
/// On servers, `put` and `remove` raise CacheError.
#[pyclass(frozen, weakref, generic, name = "Node", module = "distributed_consistent_cache")]
pub(crate) struct NodeHandle {
    /// Holds the whole cache, so that only `Cache` has to close the engine.
    pub(crate) cache: Py<Cache>,
    pub(crate) id: NodeId,
}

impl NodeHandle {
    /// Writes that go through this node.
    fn by(&self) -> PyResult<WriteRoute<'_>> {
        Ok(WriteRoute {
            cluster: self.cache.get().cluster()?,
            quorum: None,
            via: Some(self.id),
        })
    }
}

#[pymethods]
impl NodeHandle {
    /// The node's id.
    #[getter]
    const fn id(&self) -> u8 {
        self.id
    }

    /// Writes through this node, which coordinates the write if it owns the
    /// key, and forwards it to the owners that it can reach. Returns and raises
    /// as `Cache.put` does, and raises NodeDownError.
    #[pyo3(signature = (key, value, timestamp=None, *, ttl=None))]
    fn put(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let cache = self.cache.get();
        put(py, cache.handle()?, self.by()?, key, value, timestamp, ttl)
    }

    /// Reads a key from this node only. Returns `(value, timestamp)` or
    /// `(default, -1)`. Does not affect LRU order. Raises as `Cache.get` does,
    /// and NodeDownError.
    #[pyo3(signature = (key, default=None))]
    fn get<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        default: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let cache = self.cache.get();
        let key = convert::key(key)?;

        let mut fetched = FetchedValue::Nothing;
        let mut keep = |read, borrowed: BorrowedValue<'_>| fetched = FetchedValue::keep(read, borrowed);
        let found = match cache.engine()? {
            Engine::Nodes(cluster) => py.keeping_gil(|| cluster.read_at(self.id, key, &mut keep)),
            Engine::Servers(servers) => wait_for(py, || servers.read_at(self.id, key, &mut keep))?,
        };

        match found.map_err(raise)? {
            Some(timestamp) => {
                let unpacker = cache.handle()?.unpacker();
                let value = cache.format.decode(py, unpacker, fetched, key)?;
                hit(py, value, timestamp)
            }
            None => miss(py, default.unwrap_or(py.None().bind(py))),
        }
    }

    /// Removes through this node. Returns and raises as `Cache.remove`, and
    /// NodeDownError.
    #[pyo3(signature = (key, timestamp=None))]
    fn remove(&self, py: Python<'_>, key: &Bound<'_, PyAny>, timestamp: Option<&Bound<'_, PyAny>>) -> PyResult<bool> {
        remove(py, self.cache.get().handle()?, self.by()?, key, timestamp)
    }

    fn __repr__(&self) -> String {
        format!("<Node {}>", self.id)
    }

    // No `__clear__` is needed: clearing the cache breaks a cycle.
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.cache)
    }
}
