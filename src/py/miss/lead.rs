//! The class `_MissLeader`: the steps of a usual miss. None of them waits for a server, so threads and tasks share them.

use std::sync::atomic::Ordering;
use std::time::Instant;

use pyo3::exceptions::{PyException, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};
use pyo3::{PyTraverseError, PyVisit, ffi};

use super::placeholder::{Placeholder, ScopeSource};
use super::recipe::Recipe;
use crate::arguments::convert;
use crate::calls::stats::Counter;
use crate::handle::Cache;
use crate::miss::dependencies::{GenerationKeyHold, note_recording_getter};
use crate::miss::fill::{Fill, serialized};
use crate::pickle::serialized_once::SerializedOnce;
use crate::runtime::gil::KeepingGil;
use crate::runtime::unwinding::{Run, call};
use dcc_core::model::lifetime::Ttl;
use dcc_core::model::version::Timestamp;
use dcc_core::store::fill::Computed;
use dcc_core::values::tags;

/// The state of a tag's generation key when a computation began.
#[derive(Clone)]
#[pyclass(
    frozen,
    get_all,
    from_py_object,
    name = "_TagStamp",
    module = "distributed_consistent_cache"
)]
pub(crate) struct TagStamp {
    /// The generation key.
    pub(super) key: String,
    /// Whether a clear has written it.
    pub(super) is_cleared: bool,
    /// Its timestamp.
    pub(super) timestamp: u64,
}

#[pymethods]
impl TagStamp {
    #[new]
    const fn new(key: String, is_cleared: bool, timestamp: u64) -> Self {
        Self {
            key,
            is_cleared,
            timestamp,
        }
    }
}

/// The time in which the factory runs and its value is serialized.
struct Running {
    began: Instant,
    /// The `reset` method of each context variable, and its token.
    tokens: Vec<(Py<PyAny>, Py<PyAny>)>,
    is_recording: bool,
    _hold: Option<GenerationKeyHold>,
}

/// The leader of a usual miss. Its steps are `claim`, `enter`, `stage` and
/// `finish`. If one returns False, Python code continues. `leave` must follow.
#[pyclass(name = "_MissLeader", module = "distributed_consistent_cache")]
pub(crate) struct MissLeader {
    cache: Py<Cache>,
    recipe: Py<Recipe>,
    /// The key that it computes.
    #[pyo3(get)]
    key: Py<PyString>,
    /// What other calls see of it.
    #[pyo3(get)]
    miss: Py<Placeholder>,
    /// The key's fill, from `enter` on.
    #[pyo3(get)]
    fill: Option<Py<Fill>>,
    /// The argument of `enter`.
    #[pyo3(get)]
    stamps: Vec<TagStamp>,
    /// The sequence number at which the factory began.
    #[pyo3(get)]
    started: u64,
    /// The queues by key, while it leads one.
    queues: Option<Py<PyDict>>,
    running: Option<Running>,
    /// See `take_serialized`.
    serialized: Option<Py<PyAny>>,
}

/// Whether a call is on a plain cache, and is not nested in a computation.
pub(super) fn is_usual(cache: &Bound<'_, Cache>, recipe: &Recipe) -> PyResult<bool> {
    for variable in recipe.runtime.get().variables() {
        if !call(variable.get.bind(cache.py()), None)?.is_none() {
            return Ok(false);
        }
    }
    Ok(cache.is_exact_instance_of::<Cache>() && Cache::reads_natively(cache))
}

/// Whether the class of a value has `__await__`.
fn is_awaitable(value: &Bound<'_, PyAny>) -> bool {
    #[expect(
        unsafe_code,
        reason = "pyo3 has no binding, and `hasattr` on a class creates an AttributeError"
    )]
    // Safety: the class is alive, and the slot's number is valid.
    unsafe {
        !ffi::PyType_GetSlot(value.get_type_ptr(), ffi::Py_am_await).is_null()
    }
}

impl MissLeader {
    /// Makes the caller the leader of its key, unless the key has one or computations are traced.
    pub(super) fn join(&mut self, py: Python<'_>) -> PyResult<bool> {
        let recipe = self.recipe.get();
        let runtime = recipe.runtime.get();
        let state = call(runtime.span_and_queues.bind(py), Some(recipe.singleflight.bind(py)))?;
        let (span, queues): (Bound<'_, PyAny>, Bound<'_, PyAny>) = state.extract()?;
        if !span.is_none() {
            return Ok(false);
        }

        // One call, so that it is atomic without the GIL too.
        let queue = runtime.setdefault.bind(py).run((&queues, &self.key, &self.miss))?;
        if queue.is(&self.miss) {
            self.queues = Some(queues.cast_into()?.unbind());
        }
        Ok(self.queues.is_some())
    }

    /// The TTL to store a value with. It is an error if the policy does not store the value.
    fn ttl_of(&self, value: &Bound<'_, PyAny>) -> PyResult<Ttl> {
        let Some(ttl) = self.recipe.get().ttl.as_ref().map(|ttl| ttl.bind(value.py())) else {
            return convert::ttl(None);
        };
        let ttl = if ttl.is_callable() {
            call(ttl, Some(value))?
        } else {
            ttl.clone()
        };
        convert::ttl(Some(&ttl).filter(|ttl| !ttl.is_none()))
    }

    fn serialize(&self, value: &Bound<'_, PyAny>, fill: &Fill, ttl: Ttl) -> PyResult<Computed> {
        let timestamp = |us| Timestamp::new(us).unwrap_or_default();
        let stamps = self.stamps.iter();
        let tags = tags::write(stamps.map(|stamp| (stamp.key.as_bytes(), timestamp(stamp.timestamp))));
        serialized(self.cache.get(), value, timestamp(fill.timestamp), ttl, tags)
    }

    /// Makes the generation keys outlive the value. Returns false if that takes a call of its own: see `generation_keys.outlast`.
    fn extend_generation_keys(&self, py: Python<'_>, fill: &Fill) -> PyResult<bool> {
        let Some(extension) = self.recipe.get().extension.as_ref().map(Py::get) else {
            return Ok(true);
        };

        let generation_keys = extension.keys.bind(py).extract()?;
        let min_ttl = extension.min_ttl.bind(py);
        let unextended = fill.extend_generation_keys(generation_keys, min_ttl, extension.new_ttl.bind(py))?;
        let engine = self.cache.get().engine()?;
        if unextended.is_empty() {
            return Ok(true);
        }

        let min_ttl = convert::ttl(Some(min_ttl))?;
        let keys = unextended.iter().map(convert::key).collect::<PyResult<Vec<_>>>()?;
        let outlives_value = |&key| {
            engine
                .store()
                .remaining_ttl(key)
                .is_ok_and(|ttl| ttl.is_at_least(min_ttl))
        };
        Ok(py.keeping_gil(|| keys.iter().all(outlives_value)))
    }

    /// Removes the placeholder from the queues, if it is still there.
    fn dequeue(&mut self, py: Python<'_>) -> PyResult<()> {
        let Some(queues) = self.queues.take().map(|queues| queues.into_bound(py)) else {
            return Ok(());
        };
        if queues.get_item(&self.key)?.is_some_and(|first| first.is(&self.miss)) {
            queues.del_item(&self.key)?;
        }
        Ok(())
    }
}

#[pymethods]
impl MissLeader {
    /// waiter: the caller's, if followers must be able to ask it about its
    /// event loop.
    #[new]
    pub(super) fn new(
        cache: &Bound<'_, Cache>,
        key: &Bound<'_, PyString>,
        recipe: &Bound<'_, Recipe>,
        waiter: Option<Py<PyAny>>,
    ) -> PyResult<Self> {
        let source = || ScopeSource {
            recipe: recipe.clone().unbind(),
            cache: cache.clone().unbind(),
            key: key.clone().unbind(),
        };
        let miss = Py::new(cache.py(), Placeholder::new(source(), waiter))?;

        let ScopeSource { recipe, cache, key } = source();
        Ok(Self {
            cache,
            recipe,
            key,
            miss,
            fill: None,
            stamps: Vec::new(),
            started: 0,
            queues: None,
            running: None,
            serialized: None,
        })
    }

    /// Makes the caller the leader of the key, if its call is a usual one
    /// and the key has no leader.
    fn claim(&mut self, py: Python<'_>) -> PyResult<bool> {
        let is_str = self.key.bind(py).is_exact_instance_of::<PyString>();
        Ok(is_str && is_usual(self.cache.bind(py), self.recipe.get())? && self.join(py)?)
    }

    /// Begins the computation. The fill must be `is_vacant`.
    pub(super) fn enter(&mut self, fill: &Bound<'_, Fill>, stamps: Vec<TagStamp>) -> PyResult<()> {
        let py = fill.py();
        let cache = self.cache.get();
        let recipe = self.recipe.get();
        let runtime = recipe.runtime.get();
        let key = convert::key(self.key.bind(py))?;

        self.fill = Some(fill.clone().unbind());
        self.stamps = stamps;
        self.started = call(runtime.next_sequence.bind(py), None)?.extract()?;

        let engine = cache.engine()?;
        Counter::Computed.increment(engine, key);

        let hold = match (&recipe.extension, engine.servers()) {
            (Some(extension), Some(_)) => {
                Some(GenerationKeyHold::new(cache, extension.get().keys.bind(py).extract()?)?)
            }
            _ => None,
        };

        let is_recording = recipe.inherit;
        if is_recording {
            note_recording_getter(|| Ok(runtime.dependencies.get().get.clone_ref(py)))?;
            cache.recordings.fetch_add(1, Ordering::Relaxed);
        }

        let running = self.running.insert(Running {
            began: Instant::now(),
            tokens: Vec::new(),
            is_recording,
            _hold: hold,
        });
        for variable in runtime.variables() {
            let token = call(variable.set.bind(py), Some(self.miss.bind(py)))?;
            running.tokens.push((variable.reset.clone_ref(py), token.unbind()));
        }
        Ok(())
    }

    /// Ends the computation without a value. Does nothing if it has ended.
    pub(super) fn exit(&mut self, py: Python<'_>) -> PyResult<()> {
        let Some(Running {
            began,
            tokens,
            is_recording,
            ..
        }) = self.running.take()
        else {
            return Ok(());
        };

        let cache = self.cache.get();
        self.miss.get().close();
        cache.recordings.fetch_sub(isize::from(is_recording), Ordering::Relaxed);

        for (reset, token) in tokens {
            match call(reset.bind(py), Some(token.bind(py))) {
                // A task whose event loop is gone is finalized in another context.
                Err(error) if !error.is_instance_of::<PyValueError>(py) => return Err(error),
                _ => {}
            }
        }

        if let Some(servers) = cache.engine().ok().and_then(|engine| engine.servers()) {
            let key = convert::key(self.key.bind(py))?;
            let elapsed_us = began.elapsed().as_micros() as u64;
            servers.profile().add(key, "compute_us", elapsed_us);
        }
        Ok(())
    }

    /// Ends the computation, and gives the value to the fill, which the
    /// caller then ends.
    pub(super) fn stage(&mut self, value: &Bound<'_, PyAny>) -> PyResult<bool> {
        let py = value.py();
        let Some(fill) = self.fill.as_ref().map(|fill| fill.clone_ref(py)) else {
            return Ok(false);
        };

        let is_plain = !self.miss.get().has_scope() && !is_awaitable(value);
        let ttl = match is_plain.then(|| self.ttl_of(value)) {
            Some(Ok(ttl)) => ttl,
            Some(Err(error)) if !error.is_instance_of::<PyException>(py) => return Err(error),
            _ => return self.exit(py).map(|()| false),
        };

        let computed = self.serialize(value, fill.get(), ttl);
        self.exit(py)?;
        let computed = match computed {
            Ok(computed) => computed,
            Err(error) if !error.is_instance_of::<PyException>(py) => return Err(error),
            Err(error) => {
                self.serialized = Some(error.into_value(py).into_any());
                return Ok(false);
            }
        };

        // Serializing may make nested calls too, and the factory may have begun to track transactions.
        let is_undisturbed = !self.miss.get().has_scope() && self.cache.bind(py).is_exact_instance_of::<Cache>();
        let is_staged = is_undisturbed && self.extend_generation_keys(py, fill.get()).unwrap_or(false);
        if is_staged {
            fill.get().hold(computed);
        } else {
            let (bytes, form) = computed.value;
            let serialized = SerializedOnce::with_bytes(value.clone().unbind(), bytes, form);
            self.serialized = Some(Py::new(py, serialized)?.into_any());
        }
        Ok(is_staged)
    }

    /// After `stage` has returned False: the serialized value, the exception
    /// of its serialization, or None if that was not tried.
    const fn take_serialized(&mut self) -> Option<Py<PyAny>> {
        self.serialized.take()
    }

    /// Takes the fill's result. Returns True if the value is stored and no
    /// other call waits for it.
    pub(super) fn finish(&mut self, py: Python<'_>, is_stored: bool) -> PyResult<bool> {
        if !is_stored {
            return Ok(false);
        }

        if let Some(on_new) = &self.recipe.get().on_new {
            call(on_new.bind(py), None)?;
        }

        let is_alone = self.miss.get().end_unless_followed(py).is_none();
        if is_alone {
            self.dequeue(py)?;
        }
        Ok(is_alone)
    }

    /// Abandons the fill, and lets the next caller lead.
    pub(super) fn leave(&mut self, py: Python<'_>) -> PyResult<()> {
        let exited = self.exit(py);
        if let Some(fill) = self.fill.take() {
            fill.get().abandon();
        }

        let left = self.miss.get().end_unless_followed(py).map_or(Ok(()), |waiter| {
            let recipe = self.recipe.get();
            let leave = recipe.runtime.get().leave.bind(py);
            leave.run((&recipe.singleflight, &self.key, waiter)).map(drop)
        });

        let dequeued = self.dequeue(py);
        self.miss.get().clear();
        exited.and(left).and(dequeued)
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.serialized)?;

        // A token refers to its context, which may refer to the task that holds this object.
        self.running
            .iter()
            .flat_map(|running| &running.tokens)
            .try_for_each(|(_, token)| visit.call(token))
    }
}
