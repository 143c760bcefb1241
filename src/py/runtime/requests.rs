//! The context variable that holds the caller's fresh requests. `_operations/fresh.py` sets it, and each call on servers reads it.
//!
//! Taking a lock begins a request too, so that its holder reads what the previous holder wrote. That request belongs to the
//! whole process, and covers every cache: a lock may be taken in a task or thread of its own, and protect another cache's keys.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use pyo3::prelude::*;

use super::once::{Once, intern};
use super::uncounted;
use super::unwinding::call;
use dcc_core::model::hybrid_clock::steady_now_us;
use dcc_remote::backend::fresh::{Freshness, Requests};

/// The variable's method `get`, from the first request of this process on.
static GET: Once<Py<PyAny>> = Once::new();

static LATEST_LOCK: ArcSwapOption<TakenLock> = ArcSwapOption::const_empty();

/// When a lock was taken, and the requests that began then.
struct TakenLock {
    at_us: u64,
    requests: Requests,
}

/// The fresh requests of a thread, task or greenlet: one for each cache.
#[pyclass(frozen, name = "_Requests", module = "distributed_consistent_cache")]
pub(crate) struct ContextRequests(pub(crate) Requests);

/// Makes calls look for their requests in this `ContextVar`.
pub(crate) fn watch(variable: &Bound<'_, PyAny>) -> PyResult<()> {
    GET.get_or_try_init(|| variable.getattr(intern!(variable.py(), "get")).map(Bound::unbind))?;
    Ok(())
}

/// The variable's value, if the caller is in a request. It runs no Python code.
#[inline]
fn in_context(py: Python<'_>) -> Option<Bound<'_, ContextRequests>> {
    let value = call(GET.get()?.bind(py), None).ok()?;
    if value.is_none() { None } else { value.cast_into().ok() }
}

/// The caller's requests.
#[inline]
pub(crate) fn current(py: Python<'_>) -> Requests {
    let mut own = in_context(py)
        .map(|requests| requests.get().0.clone())
        .unwrap_or_default();
    own.is_uncounted = !uncounted::is_counted(py);

    match &*LATEST_LOCK.load() {
        Some(lock) => own.with_lock(&lock.requests),
        None => own,
    }
}

/// Begins a request for every caller of these clients. Sends nothing.
pub(super) fn begin_after_lock<'a>(clients: impl Iterator<Item = &'a Arc<Freshness>>) {
    let at_us = steady_now_us();
    let mut requests = Requests::default();
    for freshness in clients {
        requests = requests.with_new(freshness, Some(at_us));
    }

    // Another thread may have taken a later lock meanwhile.
    let lock = Arc::new(TakenLock { at_us, requests });
    LATEST_LOCK.rcu(|latest| {
        let later = latest.as_ref().filter(|latest| latest.at_us > at_us);
        Some(Arc::clone(later.unwrap_or(&lock)))
    });
}
