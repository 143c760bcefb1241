//! The class `_StallOps`, with which `_backends/stalls.py` tells a stall from an outage. Only `remainder` waits.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::PyString;

use super::caller::{Caller, Reply, hashed_keys, owned_keys};
use crate::cache::Cache;
use crate::runners::asyncio::executor::LoopExecutor;
use crate::runtime::once::intern;
use dcc_remote::backend::Backend;
use dcc_remote::client::failed_calls::Progress;
use dcc_remote::recovery::delivery::{CallKind, FailedCall};
use dcc_remote::transport::Availability;

/// What is left of a failed write.
#[pyclass(frozen, get_all, name = "_Remainder", module = "distributed_consistent_cache")]
pub(crate) struct Remainder {
    /// The indexes of the keys to send again.
    undone: Vec<usize>,
    /// The indexes of the keys that are neither sent again nor count as stored.
    doubted: Vec<usize>,
    /// How many values the journal has deleted for it.
    deleted_count: usize,
    /// Whether a server may have received any of it.
    may_have_arrived: bool,
}

impl Remainder {
    fn new(call: FailedCall, progress: &[Progress]) -> Self {
        let indexes_of = |wanted: Progress| (0..progress.len()).filter(move |&index| progress[index] == wanted);
        Self {
            undone: indexes_of(Progress::Undone).collect(),
            doubted: indexes_of(Progress::InDoubt).collect(),
            deleted_count: indexes_of(Progress::Deleted).count(),
            may_have_arrived: call.may_have_arrived,
        }
    }
}

/// What a failed call writes, which decides what may take its place.
#[derive(Clone, Copy, PartialEq, Eq)]
#[pyclass(
    frozen,
    eq,
    name = "_CallKind",
    rename_all = "SCREAMING_SNAKE_CASE",
    module = "distributed_consistent_cache"
)]
pub(crate) enum FailedCallKind {
    Set,
    YieldingSet,
    Change,
    Delete,
}

impl From<FailedCallKind> for CallKind {
    fn from(kind: FailedCallKind) -> Self {
        match kind {
            FailedCallKind::Set => Self::Set,
            FailedCallKind::YieldingSet => Self::YieldingSet,
            FailedCallKind::Change => Self::Change,
            FailedCallKind::Delete => Self::Delete,
        }
    }
}

/// What the client knows about silent servers. A cache without servers has no stalls.
#[pyclass(frozen, name = "_StallOps", module = "distributed_consistent_cache")]
pub(crate) struct StallOps;

#[pymethods]
impl StallOps {
    /// Makes writes that cannot be repeated wait for their reply through a stall.
    #[staticmethod]
    fn wait_for_first_replies(cache: &Cache) -> PyResult<()> {
        if let Some(servers) = cache.engine()?.servers() {
            servers.wait_for_first_replies();
            cache.waits.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Limits `wait_for_first_replies` to the calls during which this variable is true.
    #[staticmethod]
    fn wait_only_if(cache: &Cache, variable: &Bound<'_, PyAny>) -> PyResult<()> {
        let get = variable.getattr(intern!(variable.py(), "get"))?;
        cache.call_waits.get_or_init(|| get.unbind());
        Ok(())
    }

    /// The number of reads so far that have missed because no trusted server answered.
    #[staticmethod]
    fn failed_reads(cache: &Cache) -> u64 {
        let servers = cache.engine.as_ref().and_then(|engine| engine.servers());
        servers.map_or(0, |servers| servers.failed_reads())
    }

    /// Whether all servers of a key are stalled. For anything but a str: all servers.
    #[staticmethod]
    fn is_stalled(cache: &Cache, key: &Bound<'_, PyAny>) -> bool {
        let Some(servers) = cache.engine().ok().and_then(|engine| engine.servers()) else {
            return false;
        };

        let key = key.cast::<PyString>().ok().and_then(|key| key.to_str().ok());
        servers.is_stalled(key.map(str::as_bytes))
    }

    /// The client's monotonic clock, in microseconds.
    #[staticmethod]
    fn now_us(cache: &Cache) -> u64 {
        let servers = cache.engine.as_ref().and_then(|engine| engine.servers());
        servers.map_or(0, |servers| servers.client.backend.now_us())
    }

    /// What is left of a failed write that began at a time from `now_us`.
    /// None while the journal retries it.
    #[staticmethod]
    #[pyo3(signature = (cache, keys, kind, since_us, may_have_arrived, executor=None))]
    fn remainder(
        cache: &Bound<'_, Cache>,
        keys: Vec<Bound<'_, PyAny>>,
        kind: &Bound<'_, FailedCallKind>,
        since_us: u64,
        may_have_arrived: bool,
        executor: Option<&LoopExecutor>,
    ) -> Reply {
        let mut call = FailedCall {
            kind: (*kind.get()).into(),
            since_us,
            may_have_arrived,
        };
        let Some(servers) = cache.get().engine()?.servers().map(Arc::clone) else {
            return Remainder::new(call, &vec![Progress::Undone; keys.len()]).into_py_any(cache.py());
        };

        let keys = owned_keys(&keys)?;
        Caller::reading(cache, executor).run_plain(move || async move {
            let progress = servers.client.progress_of(&mut call, &hashed_keys(&keys)?).await?;
            Ok(progress.map(|progress| Remainder::new(call, &progress)))
        })
    }

    /// The timestamp of a time from `now_us`. Without servers, that of now.
    #[staticmethod]
    fn timestamp_at(cache: &Cache, at_us: u64) -> PyResult<u64> {
        let engine = cache.engine()?;
        Ok(match engine.servers() {
            Some(servers) => servers.client.time_us_at(at_us),
            None => engine.store().now().get(),
        })
    }

    /// Whether a failed clear is still retried.
    #[staticmethod]
    fn has_pending_clear(cache: &Cache) -> PyResult<bool> {
        let servers = cache.engine()?.servers();
        Ok(servers.is_some_and(|servers| servers.client.has_pending_clear()))
    }

    /// The seconds since the latest outage began, or 0 if every server answers.
    #[staticmethod]
    fn outage_seconds(cache: &Cache) -> PyResult<f64> {
        let servers = cache.engine()?.servers();
        Ok(servers.map_or(f64::INFINITY, |servers| servers.outage_duration().as_secs_f64()))
    }

    /// Whether a failed call should try again. One that `has_waited` also
    /// waits for a server that has taken over from the stalled one.
    #[staticmethod]
    fn is_worth_waiting(cache: &Cache, has_waited: bool) -> PyResult<bool> {
        Ok(match cache.engine()?.servers().map(|servers| servers.availability()) {
            Some(Availability::Stalled | Availability::Resuming) => true,
            Some(Availability::Answering) => has_waited,
            Some(Availability::Outage) | None => false,
        })
    }
}
