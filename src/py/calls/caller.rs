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

use crate::engine::Engine;
use crate::errors::raise;
use crate::handle::Cache;
use crate::runners::asyncio::answer::{Timed, begin};
use crate::runners::asyncio::executor::LoopExecutor;
use crate::runners::green::wait_for;
use crate::runtime::native::WithoutGil;
use dcc_core::model::error::Error;
use dcc_core::system::block_on::block_on;
use dcc_core::system::stack;

/// The result of a binding, or an `_Answer` if it runs on an event loop.
pub(crate) type Reply = PyResult<Py<PyAny>>;

/// Where and how one call runs.
pub(crate) struct Caller<'a, 'py> {
    pub(crate) cache: &'a Bound<'py, Cache>,
    pub(crate) executor: Option<&'a LoopExecutor>,
    /// It runs to its end even if its task is cancelled.
    pub(crate) is_write: bool,
    /// It packs large values when it starts, so an event loop releases the GIL for that.
    pub(crate) is_long: bool,
    pub(crate) timed: Option<Timed>,
}

impl<'a, 'py> Caller<'a, 'py> {
    pub(crate) const fn reading(cache: &'a Bound<'py, Cache>, executor: Option<&'a LoopExecutor>) -> Self {
        Self {
            cache,
            executor,
            is_write: false,
            is_long: false,
            timed: None,
        }
    }

    pub(crate) const fn writing(cache: &'a Bound<'py, Cache>, executor: Option<&'a LoopExecutor>) -> Self {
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
    pub(crate) fn run<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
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
    pub(crate) fn answer<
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
pub(crate) fn on_nodes<'py, T: IntoPyObject<'py> + Send>(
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
