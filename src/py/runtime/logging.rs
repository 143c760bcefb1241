//! Forwards the core's log records, from Info up, to the Python logger `distributed_consistent_cache`.
//!
//! A Python thread logs directly, inside its call of the cache. Where no handler may run, up to 256 records are queued.
//! The next call that has waited logs them before it returns. If none does so within 10 ms, the thread `cache-log`
//! does, which exists only while records are queued.
//!
//! Invariants: no handler runs between two bytecodes of the program, which may be holding that handler's lock. A thread
//! that does the cache's work never acquires the GIL, so it neither waits for Python nor hangs in it at exit.

use std::collections::VecDeque;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use pyo3::exceptions::PyKeyboardInterrupt;
use pyo3::prelude::*;

use super::package::{PackageModule, imported_modules};
use super::unwinding::Run;
use super::{interpreter, own_threads};
use dcc_core::system::block_on::has_scheduler;
use dcc_core::system::deferred_logs::are_logs_deferred;
use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_core::system::{signals, stack};
use dcc_model::escape::EscapedInFull;

/// The queue's limit. Non-Python threads log little.
const QUEUE_MAX: usize = 256;

/// How long the log thread leaves a record to the call that may have caused it.
const CALLER_HEAD_START: Duration = Duration::from_millis(10);

static QUEUE: Mutex<VecDeque<BackgroundRecord>> = Mutex::new(VecDeque::new());
/// Whether the queue has records. Written under its lock.
static HAS_RECORDS: AtomicBool = AtomicBool::new(false);
/// Whether the log thread runs, is being started, or must never start.
static HAS_LOG_THREAD: AtomicBool = AtomicBool::new(false);
/// Exceptions that signal handlers raised during logging, and their thread.
static RAISED: Mutex<Vec<(ThreadId, PyErr)>> = Mutex::new(Vec::new());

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
    HAS_LOG_THREAD.store(false, Ordering::SeqCst);
    LOGGING_THREADS.store(0, Ordering::SeqCst);
}

/// A record of one of our threads, or one that was queued.
struct BackgroundRecord {
    level: log::Level,
    target: String,
    text: String,
}

impl BackgroundRecord {
    /// Bypasses pyo3-log, which would register a new logger while another thread may be iterating over them.
    fn log(&self, py: Python<'_>) -> PyResult<()> {
        let name = self.target.replace("::", ".");
        let text = EscapedInFull(&self.text).to_string();

        let threads = PackageModule::Threads.get(py)?;
        threads.run_method("log_background", (name, self.level.as_str(), text))?;
        Ok(())
    }
}

/// Starts forwarding. Levels and handlers can change at any time, so only the loggers are cached. Looking one up takes
/// logging's global lock, which Python never releases if a signal handler raises at the wrong moment.
pub(crate) fn start(py: Python<'_>) {
    // uWSGI's master forks without the GIL. If a thread of ours held or awaited it then, the new worker would hang.
    let master_pid = || {
        imported_modules(py)?
            .as_any()
            .get_item("uwsgi")?
            .run_method("masterpid", ())?
            .extract()
    };
    if master_pid().is_ok_and(|pid: u32| pid == std::process::id()) {
        HAS_LOG_THREAD.store(true, Ordering::SeqCst);
    }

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
fn handle_exception(py: Python<'_>, raised: PyErr) {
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

    RAISED.lock().push((thread::current().id(), raised));
    if !interpreter::call_soon(raise_pending) {
        // The process is exiting. Dropping an exception may run Python code, so no lock is held for it.
        let _discarded = std::mem::take(&mut *RAISED.lock());
    }
}

/// An exception that a signal handler has raised while this thread was logging.
pub(super) fn take_raised() -> Option<PyErr> {
    let raised = RAISED.lock().pop_if(|(id, _)| *id == thread::current().id());
    raised.map(|(_, error)| error)
}

/// Called by the main thread, with the GIL.
extern "C" fn raise_pending(_: *mut c_void) -> c_int {
    let Some((_, raised)) = RAISED.lock().pop() else {
        return 0;
    };
    Python::attach(|py| raised.restore(py));
    -1
}

/// Passes records to Python's logging.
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
        metadata.level() <= log::Level::Info && !interpreter::is_shutting_down_elsewhere()
    }

    fn log(&self, record: &log::Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }

        if may_run_handlers() && !own_threads::is_own() {
            // Older records go first.
            flush_after_wait();
            return run_handlers(|_| self.log_escaped(record));
        }

        enqueue(BackgroundRecord {
            level: record.level(),
            target: record.target().to_owned(),
            text: record.args().to_string(),
        });

        if own_threads::is_own() {
            flush_queue();
        }
    }

    fn flush(&self) {
        self.0.flush();
    }
}

/// A log handler could switch to another greenlet, and must not run on the spare stack.
fn may_run_handlers() -> bool {
    interpreter::is_python_thread() && !has_scheduler() && !stack::is_on_spare() && !are_logs_deferred()
}

/// Calls Python's logging, unless another thread has begun the shutdown. `log` may leave an exception set.
fn run_handlers(log: impl FnOnce(Python<'_>)) {
    LOGGING_THREADS.fetch_add(1, Ordering::SeqCst);
    if !interpreter::is_shutting_down_elsewhere() {
        Python::try_attach(|py| {
            // A destructor may log while an exception of the program propagates.
            let propagating = PyErr::take(py);

            log(py);
            if let Some(raised) = PyErr::take(py) {
                handle_exception(py, raised);
            }
            if let Some(propagating) = propagating {
                propagating.restore(py);
            }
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
    HAS_RECORDS.store(true, Ordering::Relaxed);
    drop(queue);

    if !HAS_LOG_THREAD.swap(true, Ordering::SeqCst) && signals::spawn("cache-log", start_log_thread).is_err() {
        HAS_LOG_THREAD.store(false, Ordering::SeqCst);
    }
}

/// Starts a Python thread for the queued records. Handlers on this native one would leave a dummy in `threading`.
fn start_log_thread() {
    own_threads::park_at_exit();
    std::thread::sleep(CALLER_HEAD_START);
    if !keep_log_thread() {
        return;
    }

    run_handlers(|py| {
        let start = || {
            let functions = (
                wrap_pyfunction!(keep_log_thread, py)?,
                wrap_pyfunction!(flush_queue, py)?,
            );
            PackageModule::Threads
                .get(py)?
                .run_method("start_log_thread", functions)
        };
        if let Err(error) = start() {
            HAS_LOG_THREAD.store(false, Ordering::SeqCst);
            error.restore(py);
        }
    });
}

/// Whether the log thread has more to do. If not, it must end, and the next record starts another.
#[pyfunction]
fn keep_log_thread() -> bool {
    let queue = QUEUE.lock();
    let has_work = !queue.is_empty() && !interpreter::is_shutting_down();
    HAS_LOG_THREAD.store(has_work, Ordering::SeqCst);
    has_work
}

/// Logs the queued records on a caller's thread, so that a call's records are in the log when it returns.
#[inline]
pub(crate) fn flush_after_wait() {
    if HAS_RECORDS.load(Ordering::Relaxed) && !own_threads::is_own() {
        flush_queue();
    }
}

/// Logs the queued records, if this thread may run handlers.
#[pyfunction]
pub(crate) fn flush_queue() {
    if !may_run_handlers() {
        return;
    }

    run_handlers(|py| {
        // Do not hold the lock while Python code runs.
        let queued = {
            let mut queue = QUEUE.lock();
            HAS_RECORDS.store(false, Ordering::Relaxed);
            std::mem::take(&mut *queue)
        };
        for error in queued.iter().filter_map(|record| record.log(py).err()) {
            handle_exception(py, error);
        }
    });
}
