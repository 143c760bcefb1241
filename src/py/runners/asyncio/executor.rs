//! The class `_Conversations`. A binding in `calls/` runs on the event loop when it is given one.

use std::sync::Arc;

use pyo3::prelude::*;

use dcc_core::system::stack;
use dcc_remote::executor::LocalExecutor;

/// Runs the server calls of one event loop. Only the loop's thread may use
/// it.
#[derive(Clone)]
#[pyclass(frozen, name = "_Conversations", module = "distributed_consistent_cache")]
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
    fn are_here(&self) -> bool {
        self.0.are_here()
    }

    /// Advances all calls that are ready. Returns the numbers of the
    /// finished calls, and the most seconds until the next turn.
    fn turn(&self) -> (Vec<u64>, Option<f64>) {
        let (finished, due) = stack::with_room(|| self.0.turn());
        (finished, due.map(|due| due.as_secs_f64()))
    }

    /// Cancels a call. A write still runs to completion.
    fn leave(&self, number: u64) {
        stack::with_room(|| self.0.leave(number));
    }
}
