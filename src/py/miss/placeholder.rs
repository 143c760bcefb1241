//! The class `_MissPlaceholder`: what other callers see of a usual miss, in its key's queue and in the context of its factory.

use pyo3::prelude::*;
use pyo3::types::PyString;

use super::recipe::Recipe;
use crate::handle::Cache;
use crate::runtime::unwinding::Run;
use dcc_core::system::lock::Mutex;

/// What a scope is made from.
pub(super) struct ScopeSource {
    pub(super) recipe: Py<Recipe>,
    pub(super) cache: Py<Cache>,
    pub(super) key: Py<PyString>,
}

/// No object is dropped under its lock.
#[derive(Default)]
struct State {
    /// `None` once no scope may be made. A task that outlives the factory then does not keep the cache alive.
    source: Option<ScopeSource>,
    scope: Option<Py<PyAny>>,
    waiter: Option<Py<PyAny>>,
    is_followed: bool,
    has_ended: bool,
}

/// Stands in for the waiter, the frame and the dependencies of a usual
/// miss until another call needs them.
#[pyclass(frozen, name = "_MissPlaceholder", module = "distributed_consistent_cache")]
pub(crate) struct Placeholder(Mutex<State>);

impl Placeholder {
    pub(super) fn new(source: ScopeSource, waiter: Option<Py<PyAny>>) -> Self {
        Self(Mutex::new(State {
            source: Some(source),
            waiter,
            ..State::default()
        }))
    }

    pub(super) fn has_scope(&self) -> bool {
        self.0.lock().scope.is_some()
    }

    /// Lets no scope be made from now on.
    pub(super) fn close(&self) {
        let source = self.0.lock().source.take();
        drop(source);
    }

    /// Accepts no first follower from now on. Returns the leader's waiter if it has followers.
    pub(super) fn end_unless_followed(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        let mut state = self.0.lock();
        state.has_ended = !state.is_followed;
        state
            .waiter
            .as_ref()
            .filter(|_| state.is_followed)
            .map(|waiter| waiter.clone_ref(py))
    }

    /// Drops all that it holds.
    pub(super) fn clear(&self) {
        let ended = State {
            has_ended: true,
            ..State::default()
        };
        let state = std::mem::replace(&mut *self.0.lock(), ended);
        drop(state);
    }
}

#[pymethods]
impl Placeholder {
    /// Returns the frame and the dependencies of the computation, and makes
    /// them if needed. Returns None if it is too late for that.
    fn scope(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let (recipe, cache, key) = match &*self.0.lock() {
            State { scope: Some(scope), .. } => return Ok(Some(scope.clone_ref(py))),
            State {
                source: Some(ScopeSource { recipe, cache, key }),
                ..
            } => (recipe.clone_ref(py), cache.clone_ref(py), key.clone_ref(py)),
            _ => return Ok(None),
        };

        let recipe = recipe.get();
        let new_scope = recipe.runtime.get().new_scope.bind(py);
        let new_scope = new_scope.run((&recipe.policy, &recipe.singleflight, cache, key))?;

        let mut state = self.0.lock();
        if state.scope.is_none() && state.source.is_some() {
            state.scope = Some(new_scope.clone().unbind());
        }
        Ok(state.scope.as_ref().map(|scope| scope.clone_ref(py)))
    }

    /// Returns the waiter that must lead the key's queue, which is `spare`
    /// unless it has one. Returns None if the miss has ended.
    fn follow(&self, spare: &Bound<'_, PyAny>) -> Option<Py<PyAny>> {
        let mut state = self.0.lock();
        if state.has_ended {
            return None;
        }

        state.is_followed = true;
        let waiter = state.waiter.get_or_insert_with(|| spare.clone().unbind());
        Some(waiter.clone_ref(spare.py()))
    }
}
