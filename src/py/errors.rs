//! The package's exception classes.
//!
//! ```text
//!   CacheError
//!    +- ValueTooLargeError, KeyTooLargeError   also ValueError
//!    +- NoLiveNodeError, NodeDownError, QuorumError
//!    +- SerializationError                     raised from the original error
//!    +- SnapshotError
//!    +- ClosedError
//!    +- InternalError                          also RuntimeError: a fault in this package
//!   UserWarning
//!    +- TimestampWarning
//! ```
//! A `MemoryError` is Python's own: there was no memory, and nothing was changed.
//!
//! This is the only mapping from the core's errors to Python exceptions. Where a class does not say enough, Python code
//! reads a private attribute: `_is_server_full`, or `_argument` for the name of an invalid one.

use pyo3::exceptions::{
    PyAttributeError, PyBufferError, PyEOFError, PyException, PyImportError, PyLookupError, PyMemoryError,
    PyNotImplementedError, PyOSError, PyOverflowError, PyRecursionError, PyRuntimeError, PyTypeError, PyUserWarning,
    PyValueError,
};
use pyo3::panic::PanicException;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyTuple, PyType};
use std::path::Path;

use crate::arguments::repr::text_of;
use crate::engine::Engine;
use crate::runtime::exit_hooks;
use crate::runtime::native::WithoutGil;
use crate::runtime::once::Once;
use crate::runtime::unwinding::Run;
use dcc_model::error::{Error, IS_REPLACED};
use dcc_model::escape::{Escaped, EscapedInFull};
use dcc_remote::engine::Servers;

/// The module that users see.
pub(crate) const MODULE: &str = "distributed_consistent_cache";

/// No system allows longer paths, and few allow this length.
const PATH_BYTES_MAX: usize = 1024;

struct ExceptionClass {
    name: &'static str,
    doc: &'static str,
    also_value_error: bool,
    class: Once<Py<PyType>>,
}

const fn exception(name: &'static str, doc: &'static str, also_value_error: bool) -> ExceptionClass {
    ExceptionClass {
        name,
        doc,
        also_value_error,
        class: Once::new(),
    }
}

static CACHE_ERROR: ExceptionClass = exception(
    "CacheError",
    "The base class of all cache errors. The message says what happened to the\n\
     data.",
    false,
);
static VALUE_TOO_LARGE: ExceptionClass = exception(
    "ValueTooLargeError",
    "The entry is too large for its replicas. The message gives the key, its\n\
     size, the limit, and the setting to raise. Nothing was written and nothing\n\
     was evicted.",
    true,
);
static KEY_TOO_LARGE: ExceptionClass = exception(
    "KeyTooLargeError",
    "The key has more than 64 KiB in UTF-8. Nothing was written.",
    true,
);
static NO_LIVE_NODE: ExceptionClass = exception(
    "NoLiveNodeError",
    "No node or server that could store the key is usable. Nothing was written.\n\
     On servers, an unconditional write is retried when they are back.",
    false,
);
static NODE_DOWN: ExceptionClass = exception(
    "NodeDownError",
    "The node that was addressed is down. Nothing was done.",
    false,
);
static QUORUM: ExceptionClass = exception(
    "QuorumError",
    "The server did not confirm the call, or fewer replicas did than the quorum\n\
     requires. A write is not undone, and may still take effect.",
    false,
);
static SERIALIZATION: ExceptionClass = exception(
    "SerializationError",
    "A value could not be serialized or deserialized; `__cause__` is the\n\
     original error. The cache is unchanged.\n\n\
     It wraps the errors that concern the value: those of the pickle module,\n\
     and TypeError, ValueError, AttributeError, LookupError, ImportError,\n\
     EOFError, OverflowError, BufferError, NotImplementedError and\n\
     RecursionError from any code; a RuntimeError only from pickle itself. Any\n\
     other exception propagates unchanged, such as a timeout from a signal\n\
     handler, MemoryError or KeyboardInterrupt.",
    false,
);
static SNAPSHOT: ExceptionClass = exception(
    "SnapshotError",
    "A file is not a snapshot, is damaged or truncated, or has another format.\n\
     The message gives the byte offset.",
    false,
);
static CLOSED: ExceptionClass = exception(
    "ClosedError",
    "The cache is closed, or the HTTP server belongs to a parent process.\n\
     Nothing was done.",
    false,
);

static TIMESTAMP_WARNING: ExceptionClass = exception(
    "TimestampWarning",
    "A snapshot has timestamps that are ahead of this machine's clock. If\n\
     warnings are errors, everything is restored all the same.",
    false,
);

static EXCEPTIONS: [&ExceptionClass; 10] = [
    &CACHE_ERROR,
    &VALUE_TOO_LARGE,
    &KEY_TOO_LARGE,
    &NO_LIVE_NODE,
    &NODE_DOWN,
    &QUORUM,
    &SERIALIZATION,
    &SNAPSHOT,
    &CLOSED,
    &TIMESTAMP_WARNING,
];

impl ExceptionClass {
    /// The exception's class, made at its first use.
    fn class<'py>(&'static self, py: Python<'py>) -> PyResult<&'py Bound<'py, PyType>> {
        let make = || {
            let mut bases = Vec::new();
            if self.name == CACHE_ERROR.name {
                bases.push(py.get_type::<PyException>());
            } else if self.name == TIMESTAMP_WARNING.name {
                bases.push(py.get_type::<PyUserWarning>());
            } else {
                bases.push(CACHE_ERROR.class(py)?.clone());
            }

            if self.also_value_error {
                bases.push(py.get_type::<PyValueError>());
            }

            let body = PyDict::new(py);
            body.set_item("__module__", MODULE)?;
            body.set_item("__doc__", self.doc)?;
            let class = py
                .get_type::<PyType>()
                .run((self.name, PyTuple::new(py, bases)?, body))?;
            Ok::<_, PyErr>(class.cast_into::<PyType>()?.unbind())
        };
        Ok(self.class.get_or_try_init(make)?.bind(py))
    }

    fn error(&'static self, py: Python<'_>, message: String) -> PyErr {
        match self.class(py) {
            Ok(class) => instantiated(py, PyErr::from_type(class.clone(), message)),
            Err(error) => error,
        }
    }
}

/// The class of warnings about timestamps.
pub(crate) fn timestamp_warning(py: Python<'_>) -> PyResult<&Bound<'_, PyType>> {
    TIMESTAMP_WARNING.class(py)
}

/// Adds every exception to the module.
pub(crate) fn add_to(module: &Bound<'_, PyModule>) -> PyResult<()> {
    EXCEPTIONS
        .iter()
        .try_for_each(|kind| module.add(kind.name, kind.class(module.py())?))?;
    module.add("InternalError", internal_error(module.py())?)
}

/// The exception for a panic. pyo3 catches every panic, and raises a class of its own that is not an `Exception`. That class is
/// private to this module, and is made a `CacheError`.
fn internal_error(py: Python<'_>) -> PyResult<Bound<'_, PyType>> {
    let class = py.get_type::<PanicException>();
    // Python lets a class change its bases if the instances have the same memory layout, which the first base must have.
    class.setattr("__bases__", (py.get_type::<PyRuntimeError>(), CACHE_ERROR.class(py)?))?;
    for name in ["__name__", "__qualname__"] {
        class.setattr(name, "InternalError")?;
    }

    class.setattr("__module__", MODULE)?;
    class.setattr(
        "__doc__",
        "A bug in this package. The call may be partly done. The cache stays open,\n\
         but should be replaced with a new one.",
    )?;

    let method = py
        .import("functools")?
        .getattr("partialmethod")?
        .run((wrap_pyfunction!(describe, py)?,))?;
    class.setattr("__str__", method)?;
    Ok(class)
}

#[pyfunction]
fn describe(error: &Bound<'_, PyAny>) -> PyResult<String> {
    let what: String = error.getattr("args")?.get_item(0)?.extract()?;
    Ok(format!(
        "a bug in distributed_consistent_cache: {what}; the call may be partly done; the cache stays open, but \
         should be replaced with a new one"
    ))
}

/// Raises InternalError, as a bug in this package would. For tests.
#[pyfunction]
#[pyo3(name = "_break_down")]
pub(crate) fn break_down(py: Python<'_>, detached: bool) {
    let fail = || panic!("broken on purpose");
    if detached { py.without_gil(fail) } else { fail() }
}

/// An error that is already instantiated. pyo3 creates any other lazily and takes the GIL again for that, which fails during
/// interpreter shutdown, when only finalizers still run.
#[cold]
pub(crate) fn instantiated(py: Python<'_>, error: PyErr) -> PyErr {
    error.restore(py);
    PyErr::fetch(py)
}

/// The Python exception for an error of the core.
#[cold]
pub(crate) fn raise(error: Error) -> PyErr {
    let message = error.to_string();
    raise_with_message(error, message)
}

/// The Python exception for a failed call. If servers have not confirmed the call, it names them.
#[cold]
pub(crate) fn raise_from(engine: &Engine, error: Error) -> PyErr {
    let message = match (engine, &error) {
        (Engine::Servers(servers), Error::Quorum { .. }) => servers.explain_unconfirmed(&error),
        _ => error.to_string(),
    };
    raise_with_message(error, message)
}

/// The Python exception for an error of the core, with a more precise message.
#[cold]
pub(crate) fn raise_with_message(error: Error, message: String) -> PyErr {
    // URLs, paths and names in it were chosen by users.
    let message = printable(&message);

    let mut cause = &error;
    if let Error::BrokenOff { cause: inner, .. } = &error {
        cause = inner;
    }

    if matches!(
        cause,
        Error::NoLiveNode
            | Error::Unreachable { .. }
            | Error::Quorum { .. }
            | Error::Server { .. }
            | Error::ServerFull { .. }
    ) {
        exit_hooks::note_failed_call();
    }

    let kind = match cause {
        Error::File { path, os_error, why } | Error::FileReplaced { path, os_error, why } => {
            return file_error(path, *os_error, why, &error);
        }
        Error::Invalid { argument, .. } => return invalid_argument(argument, message),
        Error::Url { .. } => return invalid_argument("url", message),
        Error::ServerFull { .. } => {
            return Python::attach(|py| with_attribute(py, CACHE_ERROR.error(py, message), "_is_server_full", true));
        }
        Error::NoSuchNode { .. } => {
            return Python::attach(|py| instantiated(py, PyValueError::new_err(message)));
        }
        Error::OutOfMemory { .. } => return Python::attach(|py| instantiated(py, PyMemoryError::new_err(message))),
        Error::KeyTooLarge { .. } => &KEY_TOO_LARGE,
        Error::ValueTooLarge { .. } | Error::UnpacksTooLarge { .. } => &VALUE_TOO_LARGE,
        Error::Unreachable { .. } if Servers::is_no_such_cache(cause) => {
            return Python::attach(|py| with_attribute(py, NO_LIVE_NODE.error(py, message), "_no_such_cache", true));
        }
        Error::NoLiveNode | Error::Unreachable { .. } => &NO_LIVE_NODE,
        Error::NodeDown { .. } => &NODE_DOWN,
        Error::Quorum { .. } => &QUORUM,
        Error::Serialization(_) => &SERIALIZATION,
        Error::Snapshot { .. } => &SNAPSHOT,
        Error::Closed => &CLOSED,
        // A server's error, and any variant that the core adds later.
        _ => &CACHE_ERROR,
    };
    Python::attach(|py| kind.error(py, message))
}

/// The `ValueError` for the argument with this name.
pub(crate) fn invalid_argument(argument: &str, message: String) -> PyErr {
    Python::attach(|py| with_attribute(py, PyValueError::new_err(message), "_argument", argument))
}

/// Sets an attribute of an error. If that fails, the error is returned without it.
fn with_attribute<'py>(py: Python<'py>, error: PyErr, name: &str, value: impl IntoPyObject<'py>) -> PyErr {
    let error = instantiated(py, error);
    let _ = error.value(py).setattr(name, value);
    error
}

/// A file error, as the matching subclass of `OSError`. A note says what happened to the cache.
fn file_error(path: &Path, os_error: Option<i32>, why: &str, error: &Error) -> PyErr {
    Python::attach(|py| {
        let path = path.as_os_str();
        let note = match error {
            Error::BrokenOff { .. } => error.to_string(),
            Error::FileReplaced { .. } => IS_REPLACED.to_owned(),
            _ => "nothing was changed".to_owned(),
        };

        let raised = match os_error {
            // Windows has numbers of its own: from the fourth argument Python finds the `errno` and the class.
            Some(number) if cfg!(windows) => PyOSError::new_err((0, why.to_owned(), path.to_owned(), number)),
            Some(number) => {
                let description = py.import("os").and_then(|os| os.run_method("strerror", (number,)));
                let description = description
                    .and_then(|description| description.extract::<String>())
                    .unwrap_or_else(|_| why.to_owned());
                // A longer path cannot name a file, so it need not be returned whole.
                if path.len() > PATH_BYTES_MAX {
                    PyOSError::new_err((number, description, Escaped(&path.to_string_lossy()).to_string()))
                } else {
                    PyOSError::new_err((number, description, path.to_owned()))
                }
            }
            None => PyOSError::new_err(error.to_string()),
        };
        with_note(py, raised, note)
    })
}

/// Adds a note on what happened to the cache. If that fails, the error is returned without it.
pub(crate) fn with_note(py: Python<'_>, error: PyErr, note: impl AsRef<str>) -> PyErr {
    let error = instantiated(py, error);
    let _ = error.value(py).run_method("add_note", (note.as_ref(),));
    error
}

/// A `SerializationError` caused by an error that concerns the value. Any other error passes unchanged.
#[cold]
pub(crate) fn serialization(py: Python<'_>, what: &str, cause: PyErr) -> PyErr {
    let cause = instantiated(py, cause);
    if !is_about_the_value(py, &cause) {
        return cause;
    }
    let message = printable(&format!("{what}: {}", text_of(cause.value(py))));
    let error = SERIALIZATION.error(py, Error::Serialization(message).to_string());
    error.set_cause(py, Some(cause));
    error
}

/// Whether a value could not be turned into bytes or back.
pub(crate) fn is_serialization(py: Python<'_>, error: &PyErr) -> bool {
    SERIALIZATION.class(py).is_ok_and(|class| error.is_instance(py, class))
}

/// Whether an error is a `CacheError`.
pub(crate) fn is_cache_error(py: Python<'_>, error: &PyErr) -> bool {
    CACHE_ERROR.class(py).is_ok_and(|class| error.is_instance(py, class))
}

/// Whether a read failed in a way that makes a read-through call compute the value.
pub(crate) fn is_unreadable(py: Python<'_>, error: &PyErr) -> bool {
    [&SERIALIZATION, &QUORUM]
        .iter()
        .any(|kind| kind.class(py).is_ok_and(|class| error.is_instance(py, class)))
}

/// Whether an error during pickling or unpickling is about the value. Those are the errors of the pickle module and the types
/// that it raises, from any source. Others only interrupted the pickling: a time limit, Ctrl-C, or a lack of memory.
fn is_about_the_value(py: Python<'_>, error: &PyErr) -> bool {
    // Looking up pickle's class needs memory too.
    if error.is_instance_of::<PyMemoryError>(py) {
        return false;
    }

    // Pickle raises it for a value that changes meanwhile. Python code raises it for any reason, and then it has a traceback.
    let is_raised_by_pickle =
        || error.get_type(py).is(py.get_type::<PyRuntimeError>()) && error.traceback(py).is_none();

    let is_a_pickle_error = || {
        let class = py.import("pickle").and_then(|pickle| pickle.getattr("PickleError"));
        class.is_ok_and(|class| error.matches(py, class).unwrap_or_default())
    };

    error.is_instance_of::<PyTypeError>(py)
        || error.is_instance_of::<PyValueError>(py)
        || error.is_instance_of::<PyAttributeError>(py)
        || error.is_instance_of::<PyLookupError>(py)
        || error.is_instance_of::<PyImportError>(py)
        || error.is_instance_of::<PyEOFError>(py)
        || error.is_instance_of::<PyOverflowError>(py)
        || error.is_instance_of::<PyBufferError>(py)
        || error.is_instance_of::<PyNotImplementedError>(py)
        || error.is_instance_of::<PyRecursionError>(py)
        || is_raised_by_pickle()
        || is_a_pickle_error()
}

/// Escapes untrusted text for a message, without shortening it.
pub(crate) fn printable(text: &str) -> String {
    EscapedInFull(text).to_string()
}

/// The error of a cache that a fork brought into another process.
#[cold]
pub(crate) fn forked() -> PyErr {
    closed(
        "this object was created in another process and did not survive the fork; create a new one; nothing was done",
    )
}

/// The error for an operation of in-process nodes that was called on servers.
#[cold]
pub(crate) fn not_for_servers() -> PyErr {
    Python::attach(|py| {
        CACHE_ERROR.error(
            py,
            "only nodes in this process support this call, and this cache is on servers (see `servers`); nothing was \
             done"
                .to_owned(),
        )
    })
}

/// The error for `add_node()` on servers.
#[cold]
pub(crate) fn node_needs_url() -> PyErr {
    let why = "on servers, add_node needs the URL of a running server; nothing was done. Start one, and call \
               add_node(\"redis://HOST:6379\")";
    Python::attach(|py| CACHE_ERROR.error(py, why.to_owned()))
}

/// The error for failing or recovering a server that the cache has not started.
#[cold]
pub(crate) fn not_a_local_server() -> PyErr {
    let why = "this cache has not started its servers, so it cannot stop or restart them; nothing was done. To try \
               failures on real servers, open local://NAME?nodes=3";
    Python::attach(|py| CACHE_ERROR.error(py, why.to_owned()))
}

/// The error for an operation of servers that was called on in-process nodes.
#[cold]
pub(crate) fn not_for_nodes() -> PyErr {
    let why =
        "this call needs a cache on servers, from Cache.connect; this one has nodes in this process; nothing was done";
    Python::attach(|py| CACHE_ERROR.error(py, why.to_owned()))
}

/// The error for zones or another number of replicas on a cache that is no fleet. `what` says what it has instead.
#[cold]
pub(crate) fn placement_needs_fleet(what: &str) -> PyErr {
    let why = format!(
        "zones and a change of replicas need a fleet, from Cache.connect; this cache has {what}, which fail together; \
         nothing was done"
    );
    Python::attach(|py| CACHE_ERROR.error(py, why))
}

/// A `ClosedError`.
#[cold]
pub(crate) fn closed(message: &str) -> PyErr {
    Python::attach(|py| CLOSED.error(py, message.to_owned()))
}

/// The error for a feature that needs a Unix socket.
#[cold]
pub(crate) fn not_on_windows(py: Python<'_>, what: &str) -> PyErr {
    let message = format!(
        "{what} is not supported on Windows: use Cache.connect(\"valkey://host:port\", ..) for a server that you \
         run, or Cache(..) for one process; nothing was connected"
    );
    CACHE_ERROR.error(py, message)
}
