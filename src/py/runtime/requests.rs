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
use dcc_model::hybrid_clock::steady_now_us;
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

/// A lock that guards the reads of its cache.
#[derive(Clone)]
pub(crate) struct HeldLock {
    pub(crate) holder: Arc<Holder>,
    /// Stands for the client of its cache.
    pub(crate) client: Arc<Freshness>,
    /// A `with` statement will release it, so it outlasts a request within that block.
    pub(crate) has_block: bool,
}

/// The locks that a thread, task or greenlet has taken, the latest first.
#[pyclass(frozen, name = "_HeldLocks", module = "distributed_consistent_cache")]
struct HeldLocks(Vec<HeldLock>);

/// The caller's locks that have neither expired nor been released.
#[inline]
fn held_locks(py: Python<'_>) -> Vec<HeldLock> {
    let value = GET_LOCKS.get().and_then(|get| call(get.bind(py), None).ok());
    let Some(locks) = value.and_then(|value| value.cast_into::<HeldLocks>().ok()) else {
        return Vec::new();
    };
    let is_held = |lock: &&HeldLock| lock.holder.is_held(steady_now_us());
    locks.get().0.iter().filter(is_held).cloned().collect()
}

fn set_held_locks(variable: &Bound<'_, PyAny>, locks: Vec<HeldLock>) -> PyResult<()> {
    let py = variable.py();
    let locks = Bound::new(py, HeldLocks(locks))?;
    call(&variable.getattr(intern!(py, "set"))?, Some(locks.as_any()))?;
    Ok(())
}

/// Adds a lock to those of the caller, which this `ContextVar` holds.
pub(crate) fn add_held_lock(variable: &Bound<'_, PyAny>, lock: HeldLock) -> PyResult<()> {
    let py = variable.py();
    GET_LOCKS.get_or_try_init(|| variable.getattr(intern!(py, "get")).map(Bound::unbind))?;

    let mut locks = held_locks(py);
    locks.truncate(HELD_LOCKS_MAX - 1);
    locks.insert(0, lock);
    set_held_locks(variable, locks)
}

/// Forgets the caller's locks, except those of its running `with` statements.
pub(crate) fn forget_held_locks(variable: &Bound<'_, PyAny>) -> PyResult<()> {
    let mut locks = held_locks(variable.py());
    locks.retain(|lock| lock.has_block);
    set_held_locks(variable, locks)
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

    let locks = held_locks(py);
    if !locks.is_empty() {
        own.locked = Some(locks.into_iter().map(|lock| lock.client).collect());
    }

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
