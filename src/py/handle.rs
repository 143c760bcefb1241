//! ```text
//!   Cache  =  an engine + how values become bytes (format, codec) + what goes on beside it (living)
//!      |                                                     dropped: it is closed, and nobody is waited for with the GIL
//!      +--> Handle: the same, for one call       used after a fork: its background begins anew
//! ```
//! What a `Cache` is made of, for its methods (`cache`), its nodes (`node`) and its iterators (`keys`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use pyo3::prelude::*;
use pyo3::types::PyTuple;

use super::convert;
use super::engine::Engine;
use super::errors::{forked, not_for_nodes, not_for_servers, raise};
use super::pickle::decode::{FetchedValue, Unpacker, hit};
use super::pickle::format::Format;
use super::runtime::interpreter;
use super::runtime::process::{self, Background};
use crate::embedded::cluster::Cluster;
use crate::embedded::runtime::embedded::Embedded;
use crate::model::config::Quorum;
use crate::model::key::Key;
use crate::model::version::Timestamp;
use crate::remote::engine::Servers;
use crate::store::Store;
use crate::values::ValueCodec;

/// A cache of N nodes in this process that keeps every entry on R of them.
/// The newest timestamp wins. Any number of threads may share it.
///
/// Cache(nodes=1, node_capacity="64MiB") is the plain case: one bounded
/// memory of which the least recently used goes first. `Cache[Report](..)`
/// tells a type checker what the values are.
///
/// nodes: 1 to 100.
///
/// replicas: copies of each entry, 1 to `nodes`; None for min(3, nodes).
///
/// node_capacity: bytes of each node, or text such as "64KiB", "512m",
/// "2GB", in capital letters or small ones; from 16 KiB to 1 TiB, keys,
/// values and all bookkeeping included. KiB, MiB, GiB and TiB are of 1024,
/// and so are K, M, G and T alone, as container tools read them; kB, MB, GB
/// and TB are of 1000.
///
/// write_quorum, read_quorum: how many owners must have a write, or are
/// asked by a read: "one", "majority", "all", or an int from 1 to
/// `replicas`.
///
/// gossip_interval: seconds between two rounds of gossip in the background,
/// 0.001 to 3600, or None for none but those asked for by `gossip` and
/// `sync`.
///
/// serializer: "pickle", or an object with `dumps` (value to bytes,
/// bytearray or str) and `loads`, such as the module `json`.
///
/// decode: "pickle", or "plain" for a cache whose `get` runs no pickle but
/// reads plain data only: None, bool, int, float, complex, str, bytes,
/// bytearray, memoryview, list, tuple, dict, set, frozenset, date, time,
/// datetime, timedelta, timezone, Decimal; of these types exactly. Anything
/// else is a SerializationError of `get`. It goes with the serializer
/// "pickle".
///
/// compression: values are made smaller if that saves an eighth: "lz4" or
/// "zstd" (smaller and slower) those of 1 KiB and more; "zstd-dict" also
/// those of 100 bytes, with a dictionary that is trained from values in the
/// background (without a gossip_interval: in calls of `gossip` and `sync`;
/// see `value_stats`); or None. Each value says how it is packed, so
/// settings may change.
///
/// signing_key: a secret of 16 to 64 bytes, or a list or tuple of one or
/// two: values are signed under the first, and read when they are signed
/// under any. What is not signed so is refused by reads with
/// SerializationError before anything of it is decompressed or unpickled,
/// counted in `value_stats().refused`, and stays until it is overwritten;
/// without a key, what is signed is refused. A signature covers the key,
/// the timestamp, that it is a put, and the bytes. It does not cover how
/// long an entry lives, removes, or which of several signed values of a key
/// is given back.
///
/// default_ttl: seconds that a value lives which is put without a ttl of
/// its own, above 0 and at most 3153600000 (100 years), or a timedelta;
/// None for ever.
///
/// clock: a `ManualClock` that a test moves, so that values end without
/// waiting; None for one that nobody sets.
///
/// What has __index__ is an int here and in every method, and what has
/// __float__ a float; a bool is neither.
///
/// A forked child has its own copy of what was there, with a background of
/// its own from its first call on.
///
/// Raises ValueError or TypeError for a bad argument.
///
/// >>> cache = Cache(nodes=5, replicas=3)
/// >>> cache.put("user:1", {"name": "Ada"}, timestamp=1)
/// True
/// >>> cache.get("user:1")
/// ({'name': 'Ada'}, 1)
#[pyclass(frozen, subclass, weakref, generic, module = "distributed_consistent_cache")]
pub(super) struct Cache {
    pub(super) engine: Option<Engine>,
    pub(super) format: Format,
    pub(super) codec: Arc<ValueCodec>,
    /// The answer to most misses: `(None, -1)`.
    pub(super) miss: Py<PyTuple>,
    /// The process that it was used in last.
    pub(super) generation: AtomicU32,
    pub(super) background: Option<Arc<Background>>,
}

/// A cache for one call: open in this process, and all that the call needs of it.
#[derive(Clone, Copy)]
pub(super) struct Handle<'c> {
    pub(super) engine: &'c Engine,
    pub(super) format: &'c Format,
    pub(super) codec: &'c ValueCodec,
}

impl<'c> Handle<'c> {
    /// What every engine is.
    #[inline]
    pub(super) fn store(self) -> &'c dyn Store {
        self.engine.store()
    }

    /// What unpacks its values.
    #[inline]
    pub(super) fn unpacker(self) -> Unpacker<'c> {
        Unpacker { codec: self.codec, library: self.store() }
    }

    /// The timestamp of a write: that of its caller, or the next of the clock.
    #[inline]
    pub(super) fn timestamp(self, given: Option<&Bound<'_, PyAny>>) -> PyResult<Timestamp> {
        given.map_or_else(|| Ok(self.store().now()), convert::timestamp)
    }
}

impl Cache {
    /// One of this engine. What goes on in its background begins.
    pub(super) fn of(py: Python<'_>, engine: Engine, format: Format, codec: Arc<ValueCodec>) -> PyResult<Self> {
        let miss = miss(py, py.None().bind(py))?.unbind();
        let background = Some(Background::new(engine.clone(), Arc::clone(&codec)));
        let generation = AtomicU32::new(process::generation());
        Ok(Self { engine: Some(engine), format, codec, miss, generation, background })
    }

    /// The engine. The first time after a fork, what goes on in its background begins anew.
    #[inline]
    pub(super) fn engine(&self) -> PyResult<&Engine> {
        match &self.engine {
            Some(engine) if self.generation.load(Ordering::Relaxed) == process::generation() => Ok(engine),
            _ => self.engine_after_fork(),
        }
    }

    #[cold]
    fn engine_after_fork(&self) -> PyResult<&Engine> {
        let begins = |background: &Arc<Background>| Python::attach(|py| background.begin_anew(py));
        match &self.engine {
            Some(engine) if self.background.as_ref().is_some_and(begins) => {
                self.generation.store(process::generation(), Ordering::Relaxed);
                Ok(engine)
            }
            _ => Err(forked()),
        }
    }

    /// All that a call needs.
    #[inline]
    pub(super) fn handle(&self) -> PyResult<Handle<'_>> {
        Ok(Handle { engine: self.engine()?, format: &self.format, codec: &self.codec })
    }

    /// The nodes in this process.
    #[inline]
    pub(super) fn cluster(&self) -> PyResult<&Arc<Cluster<Embedded>>> {
        match self.engine()? {
            Engine::Nodes(cluster) => Ok(cluster),
            Engine::Servers(servers) => {
                servers.check_open().map_err(raise)?;
                Err(not_for_servers())
            }
        }
    }

    /// The servers that keep its entries.
    pub(super) fn on_servers(&self) -> PyResult<&Arc<Servers>> {
        match self.engine()? {
            Engine::Servers(servers) => servers.check_open().map(|()| servers).map_err(raise),
            Engine::Nodes(_) => Err(not_for_nodes()),
        }
    }

    /// What lives on beside this object.
    pub(super) fn background(&self) -> PyResult<&Arc<Background>> {
        self.engine()?;
        self.background.as_ref().ok_or_else(forked)
    }

    /// What `get` returns, once it is known what there is: a value that was taken, or a miss.
    #[inline]
    pub(super) fn answer<'py>(
        &self,
        py: Python<'py>,
        store: &dyn Store,
        key: Key<'_>,
        (found, taken): (Option<Timestamp>, FetchedValue),
        default: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        let is_current =
            |seen: &Timestamp| taken.tagged().is_none_or(|value| py.detach(|| store.keep_current(key, *seen, value)));
        let found = found.filter(is_current);
        self.answer_current(py, store, key, (found, taken), default)
    }

    /// The same of a value whose tags were not cleared.
    #[inline]
    pub(super) fn answer_current<'py>(
        &self,
        py: Python<'py>,
        store: &dyn Store,
        key: Key<'_>,
        (found, taken): (Option<Timestamp>, FetchedValue),
        default: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyTuple>> {
        match found {
            Some(timestamp) => {
                let unpacker = Unpacker { codec: &self.codec, library: store };
                hit(py, self.format.decode(py, unpacker, taken, key)?, timestamp)
            }
            None if default.is_none() => Ok(self.miss.bind(py).clone()),
            None => miss(py, default.unwrap_or(py.None().bind(py))),
        }
    }

    /// A quorum for one call, if one is given.
    #[inline]
    pub(super) fn quorum(&self, argument: &'static str, quorum: Option<&Bound<'_, PyAny>>) -> PyResult<Option<Quorum>> {
        let Some(given) = quorum else { return Ok(None) };
        convert::quorum(argument, given, self.engine()?.store().replicas()).map(Some)
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        let (Some(engine), Some(background)) = (self.engine.take(), self.background.take()) else { return };
        if background.is_lost() {
            // What other threads of another process had in their hands cannot be taken apart here.
            std::mem::forget((engine, background));
            return;
        }
        // Callbacks are Python objects, to be dropped with the GIL; the threads in the background are waited for without. When
        // the interpreter ends they are not: another that waits for it for ever may have what they wait for.
        background.listeners.clear();
        let end = || {
            match &engine {
                Engine::Nodes(cluster) if interpreter::is_ending() => cluster.close_soon(),
                engine => engine.store().close(),
            }
            drop((engine, background));
        };
        Python::attach(|py| py.detach(end));
    }
}

/// The answer to a miss: `(default, -1)`.
pub(super) fn miss<'py>(py: Python<'py>, default: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyTuple>> {
    (default, -1).into_pyobject(py)
}
