//! ```text
//!   begun  ->  over at once, or it has a number  ->  a turn of the loop says this number  ->  `take`: a result, or an error
//! ```
//! What a call that is awaited comes to.

use std::sync::Arc;
use std::time::Instant;

use pyo3::prelude::*;

use crate::model::error::Error;
use crate::py::errors::raise;
use crate::remote::engine::Servers;
use crate::remote::executor::LocalExecutor;
use crate::store::Store;
use crate::system::lock::Mutex;
use crate::telemetry::counters::Call;

/// What a conversation came to, as Python sees it.
type End = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// What a call comes to.
#[pyclass(frozen, name = "_Answer", module = "distributed_consistent_cache")]
pub(in crate::py) struct Answer {
    /// A turn says this number once the answer is there; None if it is.
    #[pyo3(get)]
    number: Option<u64>,
    end: Mutex<Option<End>>,
}

#[pymethods]
impl Answer {
    /// The result of the call, or its error; of a call for many entries
    /// perhaps another _Answer, for those that are left. To be taken once,
    /// when it is there.
    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let end = self.end.lock().take();
        end.map_or_else(|| Err(raise(Error::Closed)), |end| end(py))
    }
}

/// Notes the time of a call when it is over, or given up.
pub(in crate::py) struct Timed {
    servers: Arc<Servers>,
    call: Call,
    began: Instant,
}

impl Timed {
    pub(in crate::py) fn begin(servers: &Arc<Servers>, call: Call) -> Option<Self> {
        let began = || Self { servers: Arc::clone(servers), call, began: Instant::now() };
        servers.counters().is_timed(call).then(began)
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        self.servers.counters().took(self.call, self.began.elapsed());
    }
}

/// Begins a conversation. `end` makes a result of its outcome, where the coroutine goes on.
pub(in crate::py) fn begin<T: Send + 'static>(
    executor: &LocalExecutor,
    timed: Option<Timed>,
    conversation: impl Future<Output = Result<T, Error>> + Send + 'static,
    changes: bool,
    end: impl FnOnce(Python<'_>, Result<T, Error>) -> PyResult<Py<PyAny>> + Send + 'static,
) -> Answer {
    let told = Arc::new(Mutex::new(None));
    let tell = Arc::clone(&told);
    let conversation = async move {
        let outcome = conversation.await;
        drop(timed);
        *tell.lock() = Some(outcome);
    };
    let number = executor.begin(Box::pin(conversation), changes);
    let end = move |py: Python<'_>| {
        let outcome = told.lock().take();
        end(py, outcome.unwrap_or(Err(Error::Closed)))
    };
    Answer { number, end: Mutex::new(Some(Box::new(end))) }
}
