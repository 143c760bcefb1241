//! Forwards the core's log records, from Info up, to the Python logger `distributed_consistent_cache`. A Python thread
//! logs directly. Other threads queue up to 256 records, which the main thread logs when it next runs Python code.
//!
//! Invariant: a non-Python thread never acquires the GIL, so it neither waits for Python nor hangs in it at exit.

use std::collections::VecDeque;
use std::ffi::{c_int, c_void};
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};

use pyo3::exceptions::PyKeyboardInterrupt;
use pyo3::prelude::*;

use super::package::PackageModule;
use super::unwinding::Run;
use super::{interpreter, own_threads};
use crate::simulation::seeds;
use dcc_core::model::escape::EscapedInFull;
use dcc_core::system::block_on::has_scheduler;
use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_core::system::stack;

/// The queue's limit. Non-Python threads log little.
const QUEUE_MAX: usize = 256;

static QUEUE: Mutex<VecDeque<BackgroundRecord>> = Mutex::new(VecDeque::new());
/// Exceptions that signal handlers raised during logging.
static RAISED: Mutex<Vec<PyErr>> = Mutex::new(Vec::new());

/// How many threads are in Python's logging.
static LOGGING_THREADS: AtomicUsize = AtomicUsize::new(0);

/// Whether a thread is in Python's logging. No other thread enters it after shutdown has begun.
pub(crate) fn is_in_progress() -> bool {
    LOGGING_THREADS.load(Ordering::SeqCst) > 0
}

/// Visits this module's locks.
pub(crate) fn locks(visit: &mut dyn FnMut(&RawLock)) {
    visit(raw(&QUEUE));
    visit(raw(&RAISED));
}

/// Resets the state in a forked child. The parent logs the queued records, and no other thread exists.
pub(crate) fn in_child(is_consistent: bool) {
    if is_consistent {
        QUEUE.lock().clear();
    }
    LOGGING_THREADS.store(0, Ordering::SeqCst);
}

/// A record of one of our threads, or one that waits for the main thread.
struct BackgroundRecord {
    level: log::Level,
    target: String,
    text: String,
}

impl BackgroundRecord {
    /// Bypasses pyo3-log, which would register a new logger in the middle of the main thread's code.
    fn log(&self, py: Python<'_>) -> PyResult<()> {
        let name = self.target.replace("::", ".");
        let text = EscapedInFull(&self.text).to_string();

        let threads = PackageModule::Threads.get(py)?;
        threads.run_method("log_background", (name, self.level.as_str(), text))?;
        Ok(())
    }

    fn log_or_enqueue(self) {
        if may_run_handlers() {
            run_handlers(|py| self.log(py).unwrap_or_else(|error| error.restore(py)));
        } else {
            enqueue(self);
        }
    }
}

/// Starts forwarding. Levels and handlers can change at any time, so only the loggers are cached. Looking one up takes
/// logging's global lock, which Python never releases if a signal handler raises at the wrong moment.
pub(crate) fn start(py: Python<'_>) {
    let Ok(logger) = pyo3_log::Logger::new(py, pyo3_log::Caching::Loggers) else {
        return;
    };
    let logger = PythonLogger(logger.filter(log::LevelFilter::Info));
    // If the embedding program has installed a logger, it stays.
    if log::set_boxed_logger(Box::new(logger)).is_ok() {
        log::set_max_level(log::LevelFilter::Info);
    }
}

/// Handles an exception raised during logging, which must not fail the caller's operation. One from a signal handler is
/// raised again after the call (Ctrl-C is sent again). Any other is reported as unraisable.
fn handle_exception(py: Python<'_>) {
    let Some(raised) = PyErr::take(py) else { return };
    if raised.is_instance_of::<PyKeyboardInterrupt>(py)
        && py
            .import("_thread")
            .and_then(|thread| thread.run_method("interrupt_main", ()))
            .is_ok()
    {
        return;
    }

    let is_from_signal_handler = || {
        let threads = PackageModule::Threads.import(py)?;
        threads
            .run_method("is_of_signal", (raised.value(py), raised.traceback(py)))?
            .is_truthy()
    };
    if !is_from_signal_handler().unwrap_or(false) {
        return raised.write_unraisable(py, None);
    }

    RAISED.lock().push(raised);
    if !interpreter::call_soon(raise_pending) {
        // The process is exiting. Dropping an exception may run Python code, so no lock is held for it.
        let _discarded = std::mem::take(&mut *RAISED.lock());
    }
}

/// Called by the main thread, with the GIL.
extern "C" fn raise_pending(_: *mut c_void) -> c_int {
    let Some(raised) = RAISED.lock().pop() else { return 0 };
    Python::attach(|py| raised.restore(py));
    -1
}

/// Python's logging, muted during simulations: their nodes log a lot, and none of it is real.
struct PythonLogger(pyo3_log::Logger);

impl PythonLogger {
    /// Logs a record without control characters: its paths, hosts and names were chosen by users.
    fn log_escaped(&self, record: &log::Record<'_>) {
        let text = record.args().to_string();
        log::Log::log(
            &self.0,
            &log::Record::builder()
                .metadata(record.metadata().clone())
                .module_path(record.module_path())
                .file(record.file())
                .line(record.line())
                .args(format_args!("{}", EscapedInFull(&text)))
                .build(),
        );
    }
}

impl log::Log for PythonLogger {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() <= log::Level::Info && !seeds::is_simulating() && !interpreter::is_shutting_down_elsewhere()
    }

    fn log(&self, record: &log::Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }

        if may_run_handlers() && !own_threads::is_own() {
            return run_handlers(|_| self.log_escaped(record));
        }

        let background = BackgroundRecord {
            level: record.level(),
            target: record.target().to_owned(),
            text: record.args().to_string(),
        };
        background.log_or_enqueue();
    }

    fn flush(&self) {
        self.0.flush();
    }
}

/// A log handler could switch to another greenlet, and must not run on the spare stack.
fn may_run_handlers() -> bool {
    interpreter::is_python_thread() && !has_scheduler() && !stack::is_on_spare()
}

/// Calls Python's logging, unless another thread has begun the shutdown. `log` may leave an exception set.
fn run_handlers(log: impl FnOnce(Python<'_>)) {
    LOGGING_THREADS.fetch_add(1, Ordering::SeqCst);
    if !interpreter::is_shutting_down_elsewhere() {
        Python::attach(|py| {
            log(py);
            handle_exception(py);
        });
    }
    LOGGING_THREADS.fetch_sub(1, Ordering::SeqCst);
}

#[cold]
fn enqueue(queued: BackgroundRecord) {
    let mut queue = QUEUE.lock();
    if queue.len() == QUEUE_MAX {
        queue.pop_front();
    }

    queue.push_back(queued);
    drop(queue);
    interpreter::call_soon(log_queued);
}

/// Logs the queued records. Each is tried once: an interpreter that is being finalized puts it back into the queue.
pub(crate) fn flush_queue() {
    // Do not hold the lock while Python code runs.
    let queued = std::mem::take(&mut *QUEUE.lock());
    for record in queued {
        record.log_or_enqueue();
    }
}

/// Called by the main thread, with the GIL.
extern "C" fn log_queued(_: *mut c_void) -> c_int {
    // The panic hook has already reported a panic.
    let _ = catch_unwind(flush_queue);
    0
}
