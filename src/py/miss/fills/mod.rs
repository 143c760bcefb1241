//! The class `_Fills`: the steps that store computed values, for one key or many. `_compute/fills.py` extends it.
//!
//! No step waits for a server. One whose name starts with `try_` returns false if it needs one, or has something to log. Its
//! coroutine in Python then does that part, and takes the remaining steps here.
//!
//! Invariant: a fill gets its value only in `try_store`, together with all stamps that its factory and its serialization have
//! used. A value is serialized once, and no Python code runs under the lock.

mod begin;
mod stage;
mod store;

use std::sync::Arc;
use std::time::Instant;

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use pyo3::types::{PyDict, PyString};
use pyo3::{PyTraverseError, PyVisit};
use smallvec::SmallVec;

use super::claim::Claim;
use super::fill::Fill;
use super::scope::{DependencyScope, Kind, PyScope};
use crate::cache::Cache;
use crate::runtime::once::{self, Once, intern};
use dcc_core::store::dependencies::Stamp;
use dcc_core::store::fill::Computed;
use dcc_core::system::lock::Mutex;
use dcc_model::hash::KeyHash;
use dcc_model::lifetime::Ttl;
use dcc_remote::client::generation_ttls::Hold;

/// What the steps need of a `Policy` from `_compute/policy.py`, which describes the fields.
#[derive(FromPyObject)]
#[pyo3(crate = "once::fork_safe")]
struct Policy<'py> {
    inherit: bool,
    function: Option<Bound<'py, PyString>>,
    is_page_fresh: Option<Bound<'py, PyAny>>,
    path: Path,
}

/// The namespace of the keys: a `Path` from `_operations/generations.py`.
#[derive(FromPyObject)]
#[pyo3(crate = "once::fork_safe")]
struct Path {
    generation_keys: Vec<PyBackedStr>,
    is_writable: bool,
}

/// How far the value of a key has got.
#[derive(Default)]
enum Progress {
    /// The factory has not returned one.
    #[default]
    Absent,
    /// Its TTL is 0.
    Skipped,
    /// It is to be stored, but has no bytes: it is not serialized yet, or may be invalid.
    Wanted,
    Staged(Computed),
    Stored,
}

/// One key of a computation.
#[derive(Default)]
struct Slot {
    fill: Option<Py<Fill>>,
    /// `None` if a generation key cannot be stored, or the value may be invalid already.
    stamps: Option<Vec<Stamp>>,
    progress: Progress,
    ttl: Ttl,
    /// The exception that has rejected the value.
    error: Option<Py<PyAny>>,
}

impl Slot {
    const fn is_wanted(&self) -> bool {
        !matches!(self.progress, Progress::Absent | Progress::Skipped)
    }
}

#[derive(Default)]
struct State {
    slots: SmallVec<Slot, 1>,
    /// Keeps the generation keys of its tags and namespaces from expiring.
    hold: Option<Hold>,
    /// While the factory runs: when it began, and the token that restores the previous scope.
    running: Option<(Instant, Py<PyAny>)>,
    /// The single-flight table, while its claim is in it.
    queues: Option<Py<PyDict>>,
    is_settled: bool,
    /// The fills have their values.
    is_released: bool,
}

/// The fills of one computation. Its factory runs in its `with` block, and
/// `close` must follow.
#[pyclass(frozen, subclass, name = "_Fills", module = "distributed_consistent_cache")]
pub(crate) struct Fills {
    cache: Py<Cache>,
    /// The driver of its caller.
    #[pyo3(get)]
    driver: Py<PyAny>,
    /// Its policy.
    #[pyo3(get)]
    policy: Py<PyAny>,
    /// The keys that it computes.
    #[pyo3(get)]
    keys: Vec<Py<PyString>>,
    path: Path,
    scope: Arc<DependencyScope>,
    /// The computation that depends on it.
    user: Option<Arc<DependencyScope>>,
    is_counted: bool,
    claim: Once<Py<Claim>>,
    state: Mutex<State>,
}

#[pymethods]
impl Fills {
    /// scope: the one in which the values were computed, if not in this `with`
    /// block. is_counted: the block counts as a computation in the statistics.
    #[new]
    #[pyo3(signature = (driver, policy, keys, *, scope=None, is_counted=true))]
    fn new(
        driver: Bound<'_, PyAny>,
        policy: Bound<'_, PyAny>,
        keys: Vec<Py<PyString>>,
        scope: Option<&PyScope>,
        is_counted: bool,
    ) -> PyResult<Self> {
        let py = driver.py();
        let cache = driver.getattr(intern!(py, "cache"))?.cast_into::<Cache>()?;
        let Policy {
            inherit,
            function,
            is_page_fresh,
            path,
        } = policy.extract()?;

        let outer = DependencyScope::current(py)?;
        let user = outer.as_ref().and_then(|outer| outer.user(cache.get()));
        let kind = match is_page_fresh {
            Some(_) => Kind::Page,
            None => Kind::Factory(function.map(|prefix| KeyHash::of(prefix.to_string_lossy().as_bytes()))),
        };
        let scope = scope.map_or_else(
            || DependencyScope::new(cache.get(), outer, kind, inherit),
            |scope| Arc::clone(&scope.0),
        );

        let slots = keys.iter().map(|_| Slot::default()).collect();
        Ok(Self {
            cache: cache.unbind(),
            driver: driver.unbind(),
            policy: policy.unbind(),
            keys,
            path,
            scope,
            user,
            is_counted,
            claim: Once::new(),
            state: Mutex::new(State {
                slots,
                ..State::default()
            }),
        })
    }

    /// The scope of its factory.
    #[getter]
    fn scope(&self) -> PyScope {
        PyScope(Arc::clone(&self.scope))
    }

    /// Whether another computation depends on this one.
    #[getter]
    const fn is_nested(&self) -> bool {
        self.user.is_some()
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.cache)?;
        visit.call(&self.driver)?;
        visit.call(&self.policy)?;
        let Some(state) = self.state.try_lock() else {
            return Ok(());
        };

        // A token refers to its context, which may refer to the task that holds this object.
        visit.call(state.running.as_ref().map(|(_, token)| token))?;
        state.slots.iter().try_for_each(|slot| visit.call(&slot.error))
    }
}
