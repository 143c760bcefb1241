//! The class `_LoopExecutor`. A binding in `calls/` runs on the event loop when it is given one.

use std::sync::Arc;

use pyo3::prelude::*;

use dcc_core::system::stack;
use dcc_remote::executor::LocalExecutor;

/// The result of one turn of an executor.
#[pyclass(frozen, get_all, name = "_Turn", module = "distributed_consistent_cache")]
pub(crate) struct TurnOutcome {
    /// The numbers of the calls that have finished.
    finished: Vec<u64>,
    /// The most seconds until the next turn, or None for no limit.
    timeout: Option<f64>,
}

/// Runs the server calls of one event loop. Only the loop's thread may use
/// it.
#[derive(Clone)]
#[pyclass(frozen, name = "_LoopExecutor", module = "distributed_consistent_cache")]
pub(crate) struct LoopExecutor(pub(crate) Arc<LocalExecutor>);

#[pymethods]
impl LoopExecutor {
    #[new]
    fn new() -> PyResult<Self> {
        Ok(Self(Arc::new(LocalExecutor::new()?)))
    }

    /// The descriptor for the loop to watch. Call `turn` when it is
    /// readable.
    #[cfg(unix)]
    fn fileno(&self) -> i32 {
        self.0.descriptor()
    }

    /// False in a forked child.
    #[getter]
    fn is_in_this_process(&self) -> bool {
        self.0.belongs_to_this_process()
    }

    /// Advances all calls that are ready.
    fn turn(&self) -> TurnOutcome {
        let (finished, timeout) = stack::with_room(|| self.0.turn());
        let timeout = timeout.map(|timeout| timeout.as_secs_f64());
        TurnOutcome { finished, timeout }
    }

    /// Cancels a call. A write still runs to completion.
    fn cancel(&self, number: u64) {
        stack::with_room(|| self.0.cancel(number));
    }
}
