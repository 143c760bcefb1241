//! How caches behave at import, fork and exit.
//!
//! * Import works once, in the main interpreter. Any other gets `ImportError`, and no state is left behind.
//! * A forked child gets a copy of each cache. Its threads restart with the first call.
//! * Exit functions still find caches open. A cache dropped after them does not wait for its threads.
//!
//! Invariant: only Python's own threads run Python code or acquire the GIL.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use pyo3::exceptions::PyImportError;
use pyo3::types::PyDict;
use pyo3::{ffi, prelude::*};

use super::native::{WithoutGil, imported_modules};
use super::unwinding::Run;
use super::{interpreter, logging};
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
    let mark = "distributed_consistent_cache._core";
    // Safety: the GIL is held, so an interpreter exists. Its dict is borrowed and outlives this function.
    #[expect(unsafe_code, reason = "which interpreter it is, is asked in C")]
    let (number, own) = unsafe {
        let interpreter = ffi::PyInterpreterState_Get();
        let own = Bound::from_borrowed_ptr_or_opt(py, ffi::PyInterpreterState_GetDict(interpreter));
        (ffi::PyInterpreterState_GetID(interpreter), own)
    };
    if number != MAIN {
        return Err(refused(
            py,
            &format!(
                "distributed_consistent_cache works in the main interpreter of a process only, and this is number {number}: \
             its classes and caches belong to one interpreter; run this code in the main interpreter, or in a process of \
             its own (mod_wsgi: WSGIApplicationGroup %{{GLOBAL}}); nothing was imported"
            ),
        ));
    }
    let own = own.ok_or_else(|| PyImportError::new_err("the interpreter has no room for this module"))?;
    let own = own.cast::<PyDict>()?;
    if IS_CLAIMED.load(Ordering::Relaxed) && !own.contains(mark)? {
        return Err(refused(
            py,
            "distributed_consistent_cache belongs to an interpreter of this process that has ended; it works in the first \
             one only; nothing was imported",
        ));
    }
    own.set_item(mark, true)?;
    IS_CLAIMED.store(true, Ordering::Relaxed);
    Ok(())
}

/// An import error that still lets the package import. Any use of the package then raises it.
fn refused(py: Python<'_>, why: &str) -> PyErr {
    let error = PyImportError::new_err(why.to_owned());
    // Without this attribute the package's import fails.
    let _ = error.value(py).setattr("is_refused", true);
    error
}

/// The module-wide state that a fork must handle.
struct ModuleState;

impl Forked for ModuleState {
    fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        each(raw(&LIVE_CACHES));
        logging::locks(each);
    }

    fn in_child(&self, is_whole: bool, _: &OnlyThread) {
        logging::in_child(is_whole);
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

/// Retries the pending invalidations of all caches, for a few seconds at most.
#[pyfunction(name = "_deliver_pending")]
pub(crate) fn deliver_pending(py: Python<'_>) {
    let background: Vec<_> = LIVE_CACHES.lock().iter().filter_map(Weak::upgrade).collect();
    py.without_gil(|| {
        let mut began_us = None;
        for one in background.iter().filter(|one| !one.is_lost()) {
            if let Engine::Servers(servers) = &one.engine {
                servers.deliver_pending(*began_us.get_or_insert_with(|| servers.now_us()));
            }
        }
    });
}

/// Waits until callbacks have received pending events and other threads
/// have finished logging. Caches stay open, because exit functions
/// registered earlier run later.
#[pyfunction]
fn at_exit(py: Python<'_>) {
    deliver_pending(py);
    interpreter::begin_to_end();
    let background: Vec<_> = LIVE_CACHES.lock().iter().filter_map(Weak::upgrade).collect();
    py.without_gil(|| {
        for one in background.iter().filter(|one| !one.is_lost()) {
            if let Engine::Servers(servers) = &one.engine {
                servers.publish_last();
            }
        }
        let began = Instant::now();
        let is_behind = || {
            logging::is_under_way()
                || background
                    .iter()
                    .any(|one| one.listeners.is_behind(one.engine.store().events()))
        };
        while began.elapsed() < EXIT_TIMEOUT && is_behind() {
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    logging::flush_queue();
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
            let mut all = LIVE_CACHES.lock();
            all.retain(|background| background.strong_count() > 0);
            all.push(Weak::clone(&weak));
        }
        fork::register(weak);
        background.begin();
        background
    }

    /// Starts the background threads.
    fn begin(&self) {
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
    pub(crate) fn begin_anew(&self, py: Python<'_>) -> bool {
        if self.is_lost() {
            return false;
        }
        let here = generation();
        if self.thread_generation.swap(here, Ordering::Relaxed) != here && !self.engine.store().is_closed() {
            self.begin();
            self.listeners.begin_anew(py, &self.engine);
            self.credentials.get().inspect(|refresher| refresher.restart(py));
        }
        true
    }

    /// Whether a fork left the cache unusable in this process.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }
}

impl Forked for Background {
    fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        match &self.engine {
            Engine::Nodes(cluster) => cluster.locks(each),
            Engine::Servers(servers) => servers.locks(each),
        }
        self.codec.locks(each);
        self.listeners.locks(each);
        self.hot.locks(each);
        each(raw(&self.restored));
    }

    fn in_child(&self, is_whole: bool, alone: &OnlyThread) {
        if !is_whole {
            self.is_lost.store(true, Ordering::Relaxed);
            return;
        }
        match &self.engine {
            Engine::Nodes(cluster) => cluster.in_child(alone),
            Engine::Servers(servers) => servers.in_child(alone),
        }
        self.codec.in_child(alone);
        self.listeners.in_child();
        self.credentials.get().inspect(|refresher| refresher.in_child());
    }
}
