//! Runs an operation on servers: on the calling thread or greenlet, or on an event loop.
//!
//! ```text
//!   answer = cache._run_get(.., executor)     converts the arguments; finishes at once, or gets a number
//!   the coroutine sleeps until a turn reports that number
//!   answer.take()                             converts the result
//! ```
//!
//! Invariant: with an executor, nothing blocks. Values are serialized and deserialized in the calling coroutine.

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;

use crate::model::error::Error;
use crate::py::asyncio::answer::{Timed, begin};
use crate::py::asyncio::executor::LoopExecutor;
use crate::py::engine::Engine;
use crate::py::errors::raise;
use crate::py::green::wait_for;
use crate::py::handle::Cache;
use crate::py::runtime::native::WithoutGil;
use crate::system::block_on::block_on;
use crate::system::stack;

/// The result of a binding, or an `_Answer` if it runs on an event loop.
pub(in crate::py) type Reply = PyResult<Py<PyAny>>;

/// Where and how one call runs.
pub(in crate::py) struct Caller<'a, 'py> {
    pub(in crate::py) cache: &'a Bound<'py, Cache>,
    pub(in crate::py) executor: Option<&'a LoopExecutor>,
    /// It runs to its end even if its task is cancelled.
    pub(in crate::py) is_write: bool,
    /// It packs large values when it starts, so an event loop releases the GIL for that.
    pub(in crate::py) is_long: bool,
    pub(in crate::py) timed: Option<Timed>,
}

impl<'a, 'py> Caller<'a, 'py> {
    pub(in crate::py) const fn reading(cache: &'a Bound<'py, Cache>, executor: Option<&'a LoopExecutor>) -> Self {
        Self {
            cache,
            executor,
            is_write: false,
            is_long: false,
            timed: None,
        }
    }

    pub(in crate::py) const fn writing(cache: &'a Bound<'py, Cache>, executor: Option<&'a LoopExecutor>) -> Self {
        Self {
            cache,
            executor,
            is_write: true,
            is_long: false,
            timed: None,
        }
    }

    /// Runs an operation, and converts its result with the GIL.
    ///
    /// `operation` creates the future, which may be too large for the caller's stack.
    pub(in crate::py) fn run<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        self,
        operation: impl FnOnce() -> F + Send,
        convert: impl FnOnce(&Bound<'_, Cache>, T) -> Reply + Send + 'static,
    ) -> Reply {
        let Self {
            cache,
            executor,
            is_write,
            is_long,
            timed,
        } = self;
        let py = cache.py();
        let Some(executor) = executor else {
            return convert(cache, wait_for(py, || block_on(operation()))?.map_err(raise)?);
        };
        let cache = cache.clone().unbind();
        let finish = move |py: Python<'_>, result: Result<T, Error>| convert(cache.bind(py), result.map_err(raise)?);
        let begin = || begin(&executor.0, timed, operation(), is_write, finish);
        (if is_long {
            py.without_gil(begin)
        } else {
            stack::with_room(begin)
        })
        .into_py_any(py)
    }

    /// Runs an operation whose result needs no conversion of its own.
    pub(in crate::py) fn answer<
        T: for<'p> IntoPyObject<'p> + Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    >(
        self,
        operation: impl FnOnce() -> F + Send,
    ) -> Reply {
        self.run(operation, |cache, result| result.into_py_any(cache.py()))
    }
}

/// Makes a call to nodes in this process that may wait for a busy one.
pub(in crate::py) fn on_nodes<'py, T: IntoPyObject<'py> + Send>(
    py: Python<'py>,
    call: impl FnOnce() -> Result<T, Error> + Send,
) -> Reply {
    wait_for(py, call)?.map_err(raise)?.into_py_any(py)
}

#[pymethods]
impl LoopExecutor {
    /// Whether a cache stores its entries on servers.
    #[staticmethod]
    fn are_for(cache: &Bound<'_, Cache>) -> PyResult<bool> {
        Ok(matches!(cache.get().engine()?, Engine::Servers(_)))
    }
}
