//! Event callbacks. Each cache that has any has one thread, which calls them in order. It holds no lock and, while it waits, no
//! GIL. It is a Python thread that runs `threads.listen`, so that no Rust is on its stack while a callback runs: Python may stop
//! such a thread anywhere when the process exits.
//!
//! Invariant: a callback may do anything that a thread may, including calls of the cache. Its exceptions are logged.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};

use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use pyo3::{PyTraverseError, PyVisit};

use crate::engine::Engine;
use crate::errors::instantiated;
use crate::runtime::native::WithoutGil;
use crate::runtime::package::PackageModule;
use crate::runtime::unwinding::{self, Run};
use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_core::system::signals::block_signals;
use dcc_core::telemetry::events::{self, EventKind, Events, ServerTransition};
use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_model::call_keys;
use dcc_model::ids::NodeId;

const LOG_TARGET: &str = "distributed_consistent_cache::py::events";

/// The shortest time between two reports of evictions.
const EVICTION_REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// An event that `Cache.on_event` reports.
#[pyclass(frozen, get_all, module = "distributed_consistent_cache")]
pub(crate) struct Event {
    /// "node_failed", "node_recovered", "node_joined", "node_left",
    /// "sync_finished", "evicted" or "value_too_large"; on servers also
    /// "server_down", "server_up", "server_cold", "server_filled",
    /// "server_behind", "server_caught_up" or "ring_changed".
    kind: &'static str,
    /// When it happened, or for "evicted" when it was noticed: seconds
    /// since 1970.
    time: f64,
    /// The id of the node or server, or None.
    node: Option<u8>,
    /// Fields that depend on the kind: see `Cache.on_event`.
    details: Py<PyDict>,
    /// Events dropped just before this one, because the callbacks were too
    /// slow.
    dropped: u64,
}

#[pymethods]
impl Event {
    fn __repr__(&self, py: Python<'_>) -> PyResult<String> {
        let node = self.node.map_or_else(|| "None".to_owned(), |node| node.to_string());
        let details = self.details.bind(py).repr()?;
        Ok(format!(
            "Event(kind='{}', node={node}, details={details}, dropped={})",
            self.kind, self.dropped
        ))
    }

    // No `__clear__` is needed: clearing the dict breaks a cycle.
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.details)
    }
}

impl Event {
    fn new(py: Python<'_>, event: &events::Event) -> PyResult<Self> {
        let details = PyDict::new(py);
        let (kind, node) = match &event.kind {
            EventKind::NodeFailed { node, memory_lost } => {
                details.set_item("memory_lost", memory_lost)?;
                ("node_failed", Some(*node))
            }
            EventKind::NodeRecovered { node, items } => {
                details.set_item("items", items)?;
                ("node_recovered", Some(*node))
            }
            EventKind::NodeJoined { node, items } => {
                details.set_item("items", items)?;
                ("node_joined", Some(*node))
            }
            EventKind::NodeLeft { node } => ("node_left", Some(*node)),
            EventKind::SyncFinished { items, converged } => {
                details.set_item("items", items)?;
                details.set_item("converged", converged)?;
                ("sync_finished", None)
            }
            EventKind::Evicted { node, entries, bytes } => {
                details.set_item("entries", entries)?;
                details.set_item("bytes", bytes)?;
                ("evicted", Some(*node))
            }
            EventKind::Server {
                node,
                address,
                transition: became,
                trouble,
            } => {
                details.set_item("address", address)?;
                if *became == ServerTransition::Down {
                    details.set_item("trouble", trouble)?;
                }
                (became.name(), Some(*node))
            }
            EventKind::RingChanged { servers, is_moving } => {
                details.set_item("servers", servers)?;
                details.set_item("moving", is_moving)?;
                ("ring_changed", None)
            }
            EventKind::ValueTooLarge { key, bytes, bytes_max } => {
                details.set_item("key", call_keys::mask(key))?;
                details.set_item("bytes", bytes)?;
                details.set_item("bytes_max", bytes_max)?;
                ("value_too_large", None)
            }
        };

        let time = event
            .at
            .duration_since(UNIX_EPOCH)
            .map_or(0.0, |since| since.as_secs_f64());

        Ok(Self {
            kind,
            time,
            node,
            details: details.unbind(),
            dropped: event.dropped,
        })
    }
}

/// The registered callbacks.
#[derive(Default)]
pub(crate) struct Listeners {
    callbacks: Mutex<Vec<Py<PyAny>>>,
    is_running: AtomicBool,
    /// Callbacks are being called.
    is_calling: AtomicBool,
}

impl Listeners {
    /// Registers a callback.
    ///
    /// # Errors
    /// `OSError` if no thread can be started. The callback is then not called.
    pub(crate) fn add(self: &Arc<Self>, py: Python<'_>, engine: &Engine, callback: Py<PyAny>) -> PyResult<()> {
        self.start_thread(py, engine).map_err(|error| {
            let message = format!(
                "cannot start the callback thread: {}; nothing was done",
                error.value(py)
            );
            let raised = instantiated(py, PyOSError::new_err(message));
            raised.set_cause(py, Some(error));
            raised
        })?;

        self.callbacks.lock().push(callback);
        Ok(())
    }

    /// Starts the thread, unless it runs. No lock is held: Python waits until the thread has begun.
    fn start_thread(self: &Arc<Self>, py: Python<'_>, engine: &Engine) -> PyResult<()> {
        if self.is_running.swap(true, Ordering::AcqRel) {
            return Ok(());
        }

        let events = engine.store().events();
        events.subscribe();

        let cluster = match engine {
            Engine::Nodes(cluster) => Arc::downgrade(cluster),
            Engine::Servers(_) => Weak::new(),
        };

        let feed = Feed {
            cluster,
            events: Arc::clone(events),
            listeners: Arc::clone(self),
            evicted: Mutex::default(),
        };

        let start = || {
            let threads = PackageModule::Threads.import(py)?;
            threads.run_method(
                "start_thread",
                ("cache-events", threads.getattr("listen")?, Py::new(py, feed)?),
            )?;
            Ok(())
        };
        start().inspect_err(|_| self.is_running.store(false, Ordering::Release))
    }

    /// Restarts the thread in a forked child, at its first call, so that callbacks run there too.
    pub(crate) fn restart_after_fork(self: &Arc<Self>, py: Python<'_>, engine: &Engine) {
        if self.callbacks.lock().is_empty() {
            return;
        }
        if let Err(error) = self.start_thread(py, engine) {
            log::warn!(target: LOG_TARGET, "callbacks of Cache.on_event will not run: {}", error.value(py));
        }
    }

    /// In a forked child: the thread stayed in the parent.
    pub(crate) fn in_child(&self) {
        self.is_running.store(false, Ordering::Relaxed);
        self.is_calling.store(false, Ordering::Relaxed);
    }

    /// The cache is closed. The thread releases the callbacks after the last event. Without a thread, that happens now.
    pub(crate) fn end(&self) {
        if !self.is_running.load(Ordering::Acquire) {
            self.clear();
        }
    }

    /// The lock that `fork` must hold.
    pub(crate) fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        visit(raw(&self.callbacks));
    }

    /// Whether an event has not been delivered yet.
    pub(crate) fn has_undelivered(&self, events: &Events) -> bool {
        let is_running = self.is_running.load(Ordering::Acquire);
        is_running && (!events.is_empty() || self.is_calling.load(Ordering::Acquire))
    }

    /// Unregisters a callback. Returns false if it was not registered.
    pub(crate) fn remove(&self, callback: &Bound<'_, PyAny>) -> PyResult<bool> {
        let registered = self.callbacks(callback.py());
        for (index, candidate) in registered.iter().enumerate() {
            // Two bound methods of one object are equal, but not identical.
            if candidate.bind(callback.py()).eq(callback)? {
                let mut callbacks = self.callbacks.lock();
                let is_unmoved = callbacks.get(index).is_some_and(|current| current.is(candidate));
                let removed = is_unmoved.then(|| callbacks.remove(index));
                drop(callbacks);
                return Ok(removed.is_some());
            }
        }
        Ok(false)
    }

    fn callbacks(&self, py: Python<'_>) -> Vec<Py<PyAny>> {
        self.callbacks
            .lock()
            .iter()
            .map(|callback| callback.clone_ref(py))
            .collect()
    }

    /// For Python's garbage collector: a callback may keep the cache.
    pub(crate) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        let Some(callbacks) = self.callbacks.try_lock() else {
            return Ok(());
        };
        callbacks.iter().try_for_each(|callback| visit.call(callback))
    }

    /// Releases the callbacks.
    pub(crate) fn clear(&self) {
        let callbacks = std::mem::take(&mut *self.callbacks.lock());
        for callback in callbacks {
            Python::attach(|py| unwinding::release(callback.into_bound(py)));
        }
    }
}

/// The event queue that the callback thread reads.
#[pyclass(frozen, name = "_Feed", module = "distributed_consistent_cache._core")]
pub(crate) struct Feed {
    /// Nodes that evict; none for servers.
    cluster: Weak<Cluster<Embedded>>,
    events: Arc<Events>,
    listeners: Arc<Listeners>,
    /// The entries and bytes that each node had evicted at the last report.
    evicted: Mutex<Vec<(NodeId, u64, u64)>>,
}

#[pymethods]
impl Feed {
    /// Waits for events. Returns None when the cache is closed or dropped and
    /// the queue is empty.
    fn next(&self, py: Python<'_>) -> PyResult<Option<Vec<Event>>> {
        self.listeners.is_calling.store(false, Ordering::Release);
        let events = py.without_gil(|| {
            // Signals are blocked only during this wait, so that what a callback starts can receive them.
            let _signals = block_signals();
            loop {
                let events = self.events.next(EVICTION_REPORT_INTERVAL)?;
                if let Some(cluster) = self.cluster.upgrade() {
                    report_evictions(&cluster, &mut self.evicted.lock());
                }
                if !events.is_empty() {
                    self.listeners.is_calling.store(true, Ordering::Release);
                    return Some(events);
                }
            }
        });

        if events.is_none() {
            // They are no longer called, and may keep an object alive that other code waits for.
            self.listeners.clear();
        }

        events
            .map(|events| events.iter().map(|event| Event::new(py, event)).collect())
            .transpose()
    }

    /// Returns the registered callbacks.
    fn callbacks(&self, py: Python<'_>) -> Vec<Py<PyAny>> {
        self.listeners.callbacks(py)
    }
}

/// Reports the evictions since the last call.
fn report_evictions(cluster: &Cluster<Embedded>, before: &mut Vec<(NodeId, u64, u64)>) {
    let now = cluster.evicted();
    for &(node, entries, bytes) in &now {
        let (entries_before, bytes_before) = before
            .iter()
            .find(|(other, ..)| *other == node)
            .map_or((0, 0), |&(_, entries, bytes)| (entries, bytes));
        if entries > entries_before {
            let event = EventKind::Evicted {
                node,
                entries: entries - entries_before,
                bytes: bytes.saturating_sub(bytes_before),
            };
            cluster.events().emit(|| event);
        }
    }
    *before = now;
}
