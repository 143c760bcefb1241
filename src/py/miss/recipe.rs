//! The classes `_Recipe` and `_MissRuntime`: all that a usual miss knows of the Python package.
//!
//! Invariant: no file of this folder reads an attribute by name. `_compute/usual_miss.py` hands over each object and function,
//! and `_core.pyi` has their types, so mypy checks this border.

use pyo3::prelude::*;
use pyo3::{PyTraverseError, PyVisit};

/// The bound methods of a context variable.
#[pyclass(frozen, name = "_ContextMethods", module = "distributed_consistent_cache")]
pub(crate) struct ContextMethods {
    pub(super) get: Py<PyAny>,
    pub(super) set: Py<PyAny>,
    pub(super) reset: Py<PyAny>,
}

#[pymethods]
impl ContextMethods {
    #[new]
    const fn new(get: Py<PyAny>, set: Py<PyAny>, reset: Py<PyAny>) -> Self {
        Self { get, set, reset }
    }
}

/// The variables and functions that all usual misses share.
#[pyclass(frozen, name = "_MissRuntime", module = "distributed_consistent_cache")]
pub(crate) struct MissRuntime {
    /// The innermost frame, and its dependencies.
    pub(super) frame: Py<ContextMethods>,
    pub(super) dependencies: Py<ContextMethods>,
    pub(super) next_sequence: Py<PyAny>,
    /// Returns the span and the queues of a `SingleFlight`. Tracing replaces the first, and a fork the second.
    pub(super) span_and_queues: Py<PyAny>,
    /// `dict.setdefault`, which the stable ABI lacks.
    pub(super) setdefault: Py<PyAny>,
    pub(super) leave: Py<PyAny>,
    pub(super) new_scope: Py<PyAny>,
    /// These two return the coroutine that continues a blocking call, and `run` runs it.
    pub(super) after_factory: Py<PyAny>,
    pub(super) after_store: Py<PyAny>,
    pub(super) run: Py<PyAny>,
}

#[pymethods]
impl MissRuntime {
    #[new]
    #[pyo3(signature = (
        *, frame, dependencies, next_sequence, span_and_queues, setdefault, leave, new_scope, after_factory, after_store, run
    ))]
    #[expect(clippy::too_many_arguments, reason = "keyword arguments of a Python class")]
    const fn new(
        frame: Py<ContextMethods>,
        dependencies: Py<ContextMethods>,
        next_sequence: Py<PyAny>,
        span_and_queues: Py<PyAny>,
        setdefault: Py<PyAny>,
        leave: Py<PyAny>,
        new_scope: Py<PyAny>,
        after_factory: Py<PyAny>,
        after_store: Py<PyAny>,
        run: Py<PyAny>,
    ) -> Self {
        Self {
            frame,
            dependencies,
            next_sequence,
            span_and_queues,
            setdefault,
            leave,
            new_scope,
            after_factory,
            after_store,
            run,
        }
    }
}

impl MissRuntime {
    pub(super) fn variables(&self) -> [&ContextMethods; 2] {
        [self.frame.get(), self.dependencies.get()]
    }
}

/// The generation keys that must outlive a value. Each gets `new_ttl` if it
/// has less than `min_ttl`.
#[pyclass(frozen, name = "_Extension", module = "distributed_consistent_cache")]
pub(crate) struct Extension {
    pub(super) keys: Py<PyAny>,
    pub(super) min_ttl: Py<PyAny>,
    pub(super) new_ttl: Py<PyAny>,
}

#[pymethods]
impl Extension {
    #[new]
    const fn new(keys: Py<PyAny>, min_ttl: Py<PyAny>, new_ttl: Py<PyAny>) -> Self {
        Self { keys, min_ttl, new_ttl }
    }
}

/// A policy whose TTL is not a function, as the native steps read it. It
/// does not keep its cache alive.
#[pyclass(frozen, name = "_Recipe", module = "distributed_consistent_cache")]
pub(crate) struct Recipe {
    pub(super) runtime: Py<MissRuntime>,
    /// Only passed back to the functions of the runtime.
    pub(super) policy: Py<PyAny>,
    pub(super) singleflight: Py<PyAny>,
    /// Seconds, or a function of the value that returns them. `None` is the cache's default.
    pub(super) ttl: Option<Py<PyAny>>,
    pub(super) copy: Option<Py<PyAny>>,
    pub(super) on_new: Option<Py<PyAny>>,
    pub(super) tag_keys: Vec<Py<PyAny>>,
    pub(super) extension: Option<Py<Extension>>,
    pub(super) inherit: bool,
    pub(super) serves_any_hit: bool,
}

#[pymethods]
impl Recipe {
    #[new]
    #[pyo3(signature = (runtime, policy, singleflight, *, ttl, copy, on_new, tag_keys, extension, inherit, serves_any_hit))]
    #[expect(clippy::too_many_arguments, reason = "keyword arguments of a Python class")]
    const fn new(
        runtime: Py<MissRuntime>,
        policy: Py<PyAny>,
        singleflight: Py<PyAny>,
        ttl: Option<Py<PyAny>>,
        copy: Option<Py<PyAny>>,
        on_new: Option<Py<PyAny>>,
        tag_keys: Vec<Py<PyAny>>,
        extension: Option<Py<Extension>>,
        inherit: bool,
        serves_any_hit: bool,
    ) -> Self {
        Self {
            runtime,
            policy,
            singleflight,
            ttl,
            copy,
            on_new,
            tag_keys,
            extension,
            inherit,
            serves_any_hit,
        }
    }

    // A cache's `SingleFlight` keeps recipes, and a policy may refer to the memoized function that keeps its recipe.
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.policy)?;
        visit.call(&self.singleflight)?;
        visit.call(&self.ttl)?;
        visit.call(&self.on_new)
    }
}
