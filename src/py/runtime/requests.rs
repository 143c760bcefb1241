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
use dcc_remote::client::locks::Holder;

/// The variable's method `get`, from the first request of this process on.
static GET: Once<Py<PyAny>> = Once::new();

/// The method `get` of the variable with the caller's locks, from the first lock of this process on.
static GET_LOCKS: Once<Py<PyAny>> = Once::new();

/// A caller's older locks are forgotten, so that thousands do not slow each of its calls.
const HELD_LOCKS_MAX: usize = 16;

static LATEST_LOCK: ArcSwapOption<TakenLock> = ArcSwapOption::const_empty();

/// When a lock was taken, and the requests that began then.
struct TakenLock {
    at_us: u64,
    requests: Requests,
}

/// The fresh requests of a thread, task or greenlet: one for each cache.
#[pyclass(frozen, name = "_Requests", module = "distributed_consistent_cache")]
pub(crate) struct ContextRequests(pub(crate) Requests);

/// The locks that a thread, task or greenlet has taken, the latest first.
#[pyclass(frozen, name = "_HeldLocks", module = "distributed_consistent_cache")]
struct HeldLocks(Vec<Arc<Holder>>);

impl HeldLocks {
    fn still_held(&self) -> impl Iterator<Item = &Arc<Holder>> {
        self.0.iter().filter(|holder| holder.is_held(steady_now_us()))
    }
}

#[inline]
fn held_locks(py: Python<'_>) -> Option<Bound<'_, HeldLocks>> {
    call(GET_LOCKS.get()?.bind(py), None).ok()?.cast_into().ok()
}

/// Adds a lock to those of the caller, which this `ContextVar` holds.
pub(crate) fn add_held_lock(variable: &Bound<'_, PyAny>, holder: Arc<Holder>) -> PyResult<()> {
    let py = variable.py();
    GET_LOCKS.get_or_try_init(|| variable.getattr(intern!(py, "get")).map(Bound::unbind))?;

    let mut holders = vec![holder];
    if let Some(earlier) = held_locks(py) {
        holders.extend(earlier.get().still_held().take(HELD_LOCKS_MAX - 1).cloned());
    }
    let locks = Bound::new(py, HeldLocks(holders))?;
    call(&variable.getattr(intern!(py, "set"))?, Some(locks.as_any()))?;
    Ok(())
}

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
    own.holds_lock = held_locks(py).is_some_and(|locks| locks.get().still_held().next().is_some());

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
