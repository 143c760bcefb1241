//! How caches behave at import, fork and exit.
//!
//! * Import works once, in the main interpreter. Any other gets `ImportError`, and no state is left behind.
//! * A forked child gets a copy of each cache. Its threads restart with the first call.
//! * Exit functions still find caches open. A cache dropped after them does not wait for its threads.
//!
//! Invariant: only Python's own threads run the program's code. One native thread acquires the GIL: see [`logging`].

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pyo3::exceptions::PyImportError;
use pyo3::types::PyDict;
use pyo3::{ffi, prelude::*};

use super::native::WithoutGil;
use super::package::{PackageModule, imported_modules};
use super::unwinding::Run;
use super::{interpreter, logging, requests};
use crate::admin::events::Listeners;
use crate::admin::snapshot::RestoreReport;
use crate::arguments::credentials::Refresher;
use crate::engine::Engine;
use crate::hit::hot::HotValues;
use dcc_core::system::fork::{self, Forked};
use dcc_core::system::lock::{Mutex, OnlyThread, RawLock, raw};
use dcc_core::values::ValueCodec;

/// All live caches.
static LIVE_CACHES: Mutex<Vec<Weak<Background>>> = Mutex::new(Vec::new());

/// The longest that a stuck callback delays the exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest that a silent server delays the exit for the last summary.
const SUMMARY_TIMEOUT: Duration = Duration::from_millis(500);

/// A number that changes with each fork.
#[inline]
pub(crate) fn generation() -> u32 {
    fork::generation()
}

/// Checks that this interpreter may import the module. It runs before anything is created, because classes, exceptions
/// and interned strings are process-wide but belong to one interpreter.
///
/// # Errors
/// `ImportError` in a subinterpreter, and in an interpreter started after the first has ended.
pub(crate) fn claim(py: Python<'_>) -> PyResult<()> {
    static IS_CLAIMED: AtomicBool = AtomicBool::new(false);
    const MAIN: i64 = 0;
    let claim_key = "distributed_consistent_cache._core";

    // Safety: the GIL is held, so an interpreter exists. Its dict is borrowed and outlives this function.
    #[expect(unsafe_code, reason = "only the C API identifies the interpreter")]
    let (number, state_dict) = unsafe {
        let interpreter = ffi::PyInterpreterState_Get();
        let state_dict = Bound::from_borrowed_ptr_or_opt(py, ffi::PyInterpreterState_GetDict(interpreter));
        (ffi::PyInterpreterState_GetID(interpreter), state_dict)
    };

    if number != MAIN {
        return Err(import_refused(
            py,
            &format!(
                "distributed_consistent_cache works in the main interpreter of a process only, and this is number {number}: \
             its classes and caches belong to one interpreter; run this code in the main interpreter, or in a process of \
             its own (mod_wsgi: WSGIApplicationGroup %{{GLOBAL}}); nothing was imported"
            ),
        ));
    }

    let state_dict =
        state_dict.ok_or_else(|| PyImportError::new_err("the interpreter cannot store this module's state"))?;
    let state_dict = state_dict.cast::<PyDict>()?;
    if IS_CLAIMED.load(Ordering::Relaxed) && !state_dict.contains(claim_key)? {
        return Err(import_refused(
            py,
            "distributed_consistent_cache belongs to an interpreter of this process that has ended; it works in the first \
             one only; nothing was imported",
        ));
    }

    state_dict.set_item(claim_key, true)?;
    IS_CLAIMED.store(true, Ordering::Relaxed);
    Ok(())
}

/// An import error that still lets the package import. Any use of the package then raises it.
fn import_refused(py: Python<'_>, message: &str) -> PyErr {
    let error = PyImportError::new_err(message.to_owned());
    // Without this attribute the package's import fails.
    let _ = error.value(py).setattr("is_refused", true);
    error
}

/// The module-wide state that a fork must handle.
struct ModuleState;

// Safety: its locks are statics, and it starts no thread.
#[expect(unsafe_code, reason = "the fork handlers keep the locks' addresses")]
unsafe impl Forked for ModuleState {
    fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        visit(raw(&LIVE_CACHES));
        logging::locks(visit);
    }

    fn in_child(&self, is_consistent: bool, _: &OnlyThread) {
        logging::in_child(is_consistent);
    }
}

/// Registers the fork and exit handlers.
pub(crate) fn watch(py: Python<'_>) -> PyResult<()> {
    static MODULE_STATE: OnceLock<Arc<ModuleState>> = OnceLock::new();
    MODULE_STATE.get_or_init(|| {
        let state = Arc::new(ModuleState);
        let weak: Weak<ModuleState> = Arc::downgrade(&state);
        fork::register(weak);
        state
    });

    // Look it up now: the first call that needs it may come from a finalizer, when imports fail.
    imported_modules(py)?;
    py.import("atexit")?
        .run_method("register", (wrap_pyfunction!(at_exit, py)?,))?;
    Ok(())
}

fn live_caches() -> Vec<Arc<Background>> {
    LIVE_CACHES.lock().iter().filter_map(Weak::upgrade).collect()
}

/// Makes every later read of this process see all writes that have returned by now.
pub(crate) fn note_lock_taken() {
    let caches = live_caches();
    let usable = caches.iter().filter(|cache| !cache.is_lost());
    let servers = usable.filter_map(|cache| cache.engine.servers());
    for servers in servers.clone() {
        servers.freshness().note_lock();
    }

    // Without a near cache, every read goes to the servers.
    let with_near = servers.filter(|servers| servers.near().is_some());
    requests::begin_after_lock(with_near.map(|servers| servers.freshness()));
}

/// Whether any cache has pending invalidations.
#[pyfunction(name = "_has_pending")]
pub(crate) fn has_pending() -> bool {
    let caches = live_caches();
    let usable = caches.iter().filter(|cache| !cache.is_lost());
    usable
        .filter_map(|cache| cache.engine.servers())
        .any(|servers| servers.client.has_pending())
}

/// Retries the pending invalidations of all caches, for a few seconds at most,
/// and publishes their summaries.
#[pyfunction(name = "_deliver_pending")]
pub(crate) fn deliver_pending(py: Python<'_>) {
    let caches = live_caches();
    py.without_gil(|| {
        let mut started_us = None;
        let mut publishers = Vec::new();
        for cache in caches.iter().filter(|cache| !cache.is_lost()) {
            if let Engine::Servers(servers) = &cache.engine {
                servers.deliver_pending(*started_us.get_or_insert_with(|| servers.now_us()));
                publishers.extend(servers.publish_at_exit());
            }
        }

        let started_at = Instant::now();
        while started_at.elapsed() < SUMMARY_TIMEOUT && !publishers.iter().all(JoinHandle::is_finished) {
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    logging::flush_queue();
}

/// Waits until callbacks have received pending events and other threads
/// have finished logging. Caches stay open, because exit functions
/// registered earlier run later.
#[pyfunction]
fn at_exit(py: Python<'_>) -> PyResult<()> {
    deliver_pending(py);
    interpreter::begin_shutdown();
    let caches = live_caches();

    py.without_gil(|| {
        let started_at = Instant::now();
        let has_undelivered = || {
            logging::is_in_progress()
                || caches
                    .iter()
                    .any(|cache| cache.listeners.has_undelivered(cache.engine.store().events()))
        };
        while started_at.elapsed() < EXIT_TIMEOUT && has_undelivered() {
            std::thread::sleep(Duration::from_millis(1));
        }
    });

    logging::flush_queue();
    let threads = PackageModule::Threads.get(py)?;
    threads.run_method("flush_at_log_shutdown", (wrap_pyfunction!(logging::flush_queue, py)?,))?;
    Ok(())
}

/// The part of a cache outside its Python object: its background work, and the state that survives a fork.
pub(crate) struct Background {
    engine: Engine,
    pub(crate) codec: Arc<ValueCodec>,
    hot: Arc<HotValues>,
    pub(crate) listeners: Arc<Listeners>,
    /// Set by `Cache.connect` if it was given `credentials=`.
    pub(crate) credentials: OnceLock<Refresher>,
    pub(crate) restored: Mutex<Option<RestoreReport>>,
    /// The fork generation in which its threads run.
    thread_generation: AtomicU32,
    /// The fork could not take its locks, so this process must not use it.
    is_lost: AtomicBool,
}

impl Background {
    pub(crate) fn new(engine: Engine, codec: Arc<ValueCodec>, hot: Arc<HotValues>) -> Arc<Self> {
        let background = Arc::new(Self {
            engine,
            codec,
            hot,
            listeners: Arc::default(),
            credentials: OnceLock::new(),
            restored: Mutex::new(None),
            thread_generation: AtomicU32::new(generation()),
            is_lost: AtomicBool::new(false),
        });

        let weak: Weak<Self> = Arc::downgrade(&background);
        {
            let mut caches = LIVE_CACHES.lock();
            caches.retain(|background| background.strong_count() > 0);
            caches.push(Weak::clone(&weak));
        }
        fork::register(weak);
        background.start_threads();
        background
    }

    /// Starts the background threads.
    fn start_threads(&self) {
        let cluster = match &self.engine {
            Engine::Nodes(cluster) => cluster,
            Engine::Servers(servers) => return servers.start(),
        };
        cluster.start_gossip();

        if self.codec.trains() {
            let codec = Arc::clone(&self.codec);
            cluster.start_training(move |cluster| codec.train_if_due(cluster, Instant::now()));
        }
    }

    /// Restarts the background threads after a fork. Returns false if the cache is unusable.
    #[cold]
    pub(crate) fn restart_after_fork(&self, py: Python<'_>) -> bool {
        if self.is_lost() {
            return false;
        }

        let current = generation();
        if self.thread_generation.swap(current, Ordering::Relaxed) != current && !self.engine.store().is_closed() {
            self.start_threads();
            self.listeners.restart_after_fork(py, &self.engine);
            if let Some(refresher) = self.credentials.get() {
                refresher.restart(py);
            }
        }
        true
    }

    /// Whether a fork left the cache unusable in this process.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }
}

// Safety: each lock belongs to a part that the cache never replaces. Threads restart only with the child's first call.
#[expect(unsafe_code, reason = "the fork handlers keep the locks' addresses")]
unsafe impl Forked for Background {
    fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        match &self.engine {
            Engine::Nodes(cluster) => cluster.locks(visit),
            Engine::Servers(servers) => servers.locks(visit),
        }
        self.codec.locks(visit);
        self.listeners.locks(visit);
        self.hot.locks(visit);
        visit(raw(&self.restored));
    }

    fn in_child(&self, is_consistent: bool, only_thread: &OnlyThread) {
        if !is_consistent {
            self.is_lost.store(true, Ordering::Relaxed);
            return;
        }

        match &self.engine {
            Engine::Nodes(cluster) => cluster.in_child(only_thread),
            Engine::Servers(servers) => servers.in_child(only_thread),
        }

        self.codec.in_child(only_thread);
        self.listeners.in_child();
    }
}
