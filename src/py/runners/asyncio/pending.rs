//! The handle of an awaited call. A call either finishes at once or gets a number, which a later turn of the executor
//! reports. `take` then returns its result or raises its error.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use pyo3::prelude::*;

use crate::errors::raise;
use dcc_core::store::Store;
use dcc_core::system::lock::Mutex;
use dcc_core::telemetry::counters::Call;
use dcc_model::error::Error;
use dcc_remote::backend::fresh::Requests;
use dcc_remote::engine::Servers;
use dcc_remote::executor::LocalExecutor;

/// Converts a call's outcome to a Python object.
type Finish = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// The handle of an awaited call.
#[pyclass(frozen, name = "_PendingCall", module = "distributed_consistent_cache")]
pub(crate) struct PendingCall {
    /// The number that `turn` reports when the call finishes, or None if it
    /// finished at once.
    #[pyo3(get)]
    number: Option<u64>,
    finish: Mutex<Option<Finish>>,
}

#[pymethods]
impl PendingCall {
    /// Returns the call's result or raises its error. A bulk call may
    /// return another _PendingCall for its remaining entries. Call it once,
    /// after the call has finished.
    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let finish = self.finish.lock().take();
        finish.map_or_else(|| Err(raise(Error::Closed)), |finish| finish(py))
    }

    /// Drops the call's result, now or when it arrives. A fill in it
    /// releases its lease.
    fn discard(&self) {
        let finish = self.finish.lock().take();
        drop(finish);
    }
}

/// Records a call's latency when it finishes or is cancelled.
pub(crate) struct LatencyTimer {
    servers: Arc<Servers>,
    call: Call,
    began: Instant,
}

impl LatencyTimer {
    pub(crate) fn begin(servers: &Arc<Servers>, call: Call) -> Option<Self> {
        let began = || Self {
            servers: Arc::clone(servers),
            call,
            began: Instant::now(),
        };
        servers.counters().is_timed(call).then(began)
    }
}

impl Drop for LatencyTimer {
    fn drop(&mut self) {
        self.servers.counters().record_latency(self.call, self.began.elapsed());
    }
}

/// Starts a call. `finish` converts its outcome when the coroutine resumes.
pub(crate) fn begin<T: Send + 'static>(
    executor: &LocalExecutor,
    timer: Option<LatencyTimer>,
    requests: Requests,
    future: impl Future<Output = Result<T, Error>> + Send + 'static,
    is_write: bool,
    finish: impl FnOnce(Python<'_>, Result<T, Error>) -> PyResult<Py<PyAny>> + Send + 'static,
) -> PendingCall {
    let slot = Arc::new(Mutex::new(None));
    let task_slot = Arc::clone(&slot);
    let future = async move {
        let outcome = requests.run(pin!(future)).await;
        drop(timer);
        *task_slot.lock() = Some(outcome);
    };

    let number = executor.spawn(Box::pin(future), is_write);
    let finish = move |py: Python<'_>| {
        let outcome = slot.lock().take();
        finish(py, outcome.unwrap_or(Err(Error::Closed)))
    };
    PendingCall {
        number,
        finish: Mutex::new(Some(Box::new(finish))),
    }
}
