//! Closing a `Cache`, and the special methods that Python expects of an object.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::{PyTraverseError, PyVisit};

use super::Cache;
use crate::arguments::convert;
use crate::engine::Engine;
use crate::errors::raise;
use crate::runtime::interrupts::interruptible;
use crate::runtime::native::WithoutGil;
use crate::runtime::process;
use crate::runtime::unwinding::Run;
use dcc_core::system::block_on::block_on_while;

/// The default of `wait_for_invalidations`: as long as a stall.
const INVALIDATIONS_TIMEOUT: Duration = Duration::from_secs(5);

#[pymethods]
impl Cache {
    /// Closes the cache: background work stops, connections are closed and
    /// in-process entries are freed. Servers keep their entries. Later calls
    /// raise ClosedError. Closing it again does nothing.
    fn close(slf: &Bound<'_, Self>) -> PyResult<()> {
        let py = slf.py();
        let cache = slf.get();

        // Do not restart threads in a forked child just to stop them. A cache that the fork left unusable has nothing
        // to close.
        if let Some(engine) = &cache.engine
            && let Some(background) = &cache.background
            && !background.is_lost()
        {
            py.without_gil(|| engine.store().close());
            cache.drop_hot();
            background.listeners.end();
            if let Some(refresher) = background.credentials.get() {
                refresher.stop();
            }
        }
        slf.run_method("_after_close", ()).map(drop)
    }

    /// Waits until the servers have every write, remove and clear of this
    /// process that failed and is being retried. The cache stays open. Call it
    /// before a process is frozen, or ends without running exit functions.
    ///
    /// timeout: the longest wait in seconds, or a timedelta; None for 5 s.
    ///
    /// Returns False if some are still pending then; their retries go on.
    /// Returns True at once if none is, and for an in-process cache.
    /// Raises ClosedError.
    ///
    /// >>> Cache().wait_for_invalidations(timeout=2)
    /// True
    #[pyo3(signature = (timeout=None))]
    fn wait_for_invalidations(&self, py: Python<'_>, timeout: Option<&Bound<'_, PyAny>>) -> PyResult<bool> {
        let timeout = timeout.map_or(Ok(INVALIDATIONS_TIMEOUT), |timeout| {
            convert::duration("timeout", timeout)
        })?;
        let engine = self.engine()?;
        engine.store().check_open().map_err(raise)?;
        let Some(servers) = engine.servers() else {
            return Ok(true);
        };

        let is_delivered = interruptible(py, |should_continue| {
            block_on_while(servers.client.wait_for_invalidations(timeout), should_continue)
        })?;
        Ok(is_delivered == Some(true))
    }

    /// True once the cache is closed. In a forked child it is also True
    /// until the first call, which opens the child's own copy. It never
    /// raises.
    #[getter]
    fn closed(&self) -> bool {
        let is_in_this_process = self.generation.load(Ordering::Relaxed) == process::generation();
        self.engine
            .as_ref()
            .is_none_or(|engine| !is_in_this_process || engine.store().is_closed())
    }

    fn __enter__(slf: Bound<'_, Self>) -> PyResult<Bound<'_, Self>> {
        slf.get().engine()?.store().check_open().map_err(raise)?;
        Ok(slf)
    }

    #[pyo3(signature = (kind, error, traceback, /))]
    fn __exit__(
        slf: &Bound<'_, Self>,
        kind: &Bound<'_, PyAny>,
        error: &Bound<'_, PyAny>,
        traceback: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let _ = (kind, error, traceback);
        Self::close(slf)
    }

    /// Always True, even if the cache is empty or closed: it is a service,
    /// not a container. See `len` and `closed`.
    const fn __bool__(&self) -> bool {
        true
    }

    fn __repr__(&self) -> String {
        let (Some(engine), Some(background)) = (&self.engine, &self.background) else {
            return "<Cache>".to_owned();
        };
        if background.is_lost() {
            return "<Cache of another process>".to_owned();
        }

        let (members, live, noun) = match engine {
            Engine::Nodes(cluster) => {
                let view = cluster.view();
                (view.members().count(), view.live().len(), "node")
            }
            Engine::Servers(servers) => {
                let statuses = servers.status();
                (
                    statuses.len(),
                    statuses.iter().filter(|server| server.is_up()).count(),
                    "server",
                )
            }
        };

        let down = if live < members {
            format!(", {} down", members - live)
        } else {
            String::new()
        };
        let is_in_this_process = self.generation.load(Ordering::Relaxed) == process::generation();
        let closed = match (engine.store().is_closed(), is_in_this_process) {
            (true, _) => ", closed",
            (false, true) => "",
            (false, false) => ", not used since the fork",
        };

        let pluralize = |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let nodes = pluralize(members, noun);
        let replicas = pluralize(usize::from(engine.store().replicas()), "replica");
        format!("<Cache: {nodes}, {replicas}{down}{closed}>")
    }

    fn __reduce__(&self) -> PyResult<()> {
        let message = "a Cache cannot be pickled: it belongs to this process; pickle its contents, or create a Cache in the other process. Each process has its own Cache(); to share entries, open Cache.from_url('local://name') in each. To send a function that uses a cache to a worker, define both in a module that the worker can import";
        Err(PyTypeError::new_err(message))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        if !self.is_initialised {
            return Ok(());
        }

        self.format.traverse(&visit)?;
        visit.call(&self.miss)?;
        visit.call(self.local_nodes.get())?;
        if let Some(owner) = &self.owner {
            return visit.call(owner);
        }

        self.usable_hot().map_or(Ok(()), |hot| hot.traverse(&visit))?;
        self.background
            .as_ref()
            .map_or(Ok(()), |background| background.listeners.traverse(&visit))
    }

    fn __clear__(&self) {
        if self.owner.is_some() {
            return;
        }

        self.drop_hot();
        if let Some(background) = &self.background {
            background.listeners.clear();
        }
    }
}
