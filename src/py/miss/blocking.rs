//! Runs a usual miss from its read to its store, for a caller that may block. `_compute/usual_miss.py` takes the same steps for
//! tasks, and for calls whose key or options Python code has to work out.

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyString, PyTuple};

use super::lead::{MissLeader, TagStamp, is_usual};
use super::recipe::Recipe;
use crate::arguments::convert;
use crate::calls::edits::{EditOps, LeasedRead};
use crate::errors::{is_cache_error, is_unreadable};
use crate::handle::Cache;
use crate::hit::lookup::Reader;
use crate::hit::read_through::NoHit;
use crate::miss::fill::{Fill, FillOps};
use crate::runtime::unwinding::Run;

type Object<'py> = Bound<'py, PyAny>;

/// The `(value, timestamp)` that `Cache.get` returns.
struct Entry<'py>(Bound<'py, PyTuple>);

impl<'py> Entry<'py> {
    fn value(&self) -> PyResult<Object<'py>> {
        self.0.get_item(0)
    }

    /// `None` for a miss.
    fn timestamp(&self) -> PyResult<Option<u64>> {
        let timestamp: i64 = self.0.get_borrowed_item(1)?.extract()?;
        Ok(timestamp.try_into().ok())
    }
}

/// The result of a read, and the fill that began with it.
struct Found<'py> {
    entry: Entry<'py>,
    fill: Option<Bound<'py, Fill>>,
}

impl<'py> Found<'py> {
    const fn without_fill(entry: Bound<'py, PyTuple>) -> Self {
        Self {
            entry: Entry(entry),
            fill: None,
        }
    }
}

/// A call outside all namespaces that the hit path could not answer.
pub(crate) struct BlockingMiss<'a, 'py> {
    pub(crate) cache: &'a Bound<'py, Cache>,
    pub(crate) key: &'a Bound<'py, PyString>,
    pub(crate) recipe: &'a Bound<'py, Recipe>,
}

/// How far a call has got.
pub(crate) enum MissOutcome<'py> {
    /// With its result.
    Value(Object<'py>),
    /// Before the factory. Python code continues with this `_NoHit`.
    Unusual(Object<'py>),
}

/// The result of a bulk call for a single key.
fn only_item(py: Python<'_>, results: Py<PyAny>) -> PyResult<Object<'_>> {
    results.into_bound(py).get_item(0)
}

impl<'py> BlockingMiss<'_, 'py> {
    /// Continues a call from its `_NoHit`.
    pub(crate) fn run(
        &self,
        no_hit: Object<'py>,
        factory: impl FnOnce() -> PyResult<Object<'py>>,
    ) -> PyResult<MissOutcome<'py>> {
        let py = self.cache.py();
        if !self.key.is_exact_instance_of::<PyString>() || !is_usual(self.cache, self.recipe.get())? {
            return Ok(MissOutcome::Unusual(no_hit));
        }

        let recipe = self.recipe.get();
        let generation_keys: Vec<_> = recipe.tag_keys.iter().map(|key| key.bind(py).clone()).collect();
        let Found { entry, mut fill } = match &no_hit.cast::<NoHit>()?.get().found {
            Some(found) => Found::without_fill(found.bind(py).clone()),
            None => match self.read(&generation_keys) {
                // An unreadable entry is a miss: it is recomputed and overwritten.
                Err(error) if is_unreadable(py, &error) => {
                    self.cache.get().engine()?.log_unreadable(py, &error);
                    Found::without_fill(self.cache.get().miss.bind(py).clone())
                }
                found => found?,
            },
        };

        if entry.timestamp()?.is_none() {
            let mut leader = MissLeader::new(self.cache, self.key, self.recipe, None)?;
            match self.begin(&mut leader, &mut fill, &generation_keys) {
                Ok(Some(fill)) => return self.compute(leader, &fill, factory).map(MissOutcome::Value),
                begun => leader.leave(py).and(begun)?,
            };
        } else if recipe.serves_any_hit {
            return entry.value().map(MissOutcome::Value);
        }
        NoHit::after_read(entry.0, fill).map(MissOutcome::Unusual)
    }

    /// `read` in `_compute/get_or_compute.py`.
    fn read(&self, generation_keys: &[Object<'py>]) -> PyResult<Found<'py>> {
        let py = self.cache.py();
        let cache = self.cache;
        let key = self.key.as_any();
        let copy = self.recipe.get().copy.as_ref().map(|copy| copy.bind(py));
        if let Some(found) = cache.get()._get_here(py, key, None, None, copy)? {
            return Ok(Found::without_fill(found));
        }

        let reply = EditOps::get_or_begin_fill(cache, key, generation_keys.to_vec(), None)?.into_bound(py);
        if reply.is_none() {
            return Cache::get(cache, key, None, None, copy).map(Found::without_fill);
        }

        let read = reply.cast::<LeasedRead>()?.get();
        Ok(Found {
            entry: Entry(read.found.bind(py).clone()),
            fill: read.fill.as_ref().map(|fill| fill.bind(py).clone()),
        })
    }

    /// Takes the steps before the factory, and returns the fill if it may run. Otherwise `fill` is left to the caller.
    fn begin(
        &self,
        leader: &mut MissLeader,
        fill: &mut Option<Bound<'py, Fill>>,
        generation_keys: &[Object<'py>],
    ) -> PyResult<Option<Bound<'py, Fill>>> {
        let py = self.cache.py();
        if !leader.join(py)? {
            return Ok(None);
        }

        if fill.is_none() {
            let begun = FillOps::begin(self.cache, vec![self.key.clone().into_any()], None, None)?;
            *fill = Some(only_item(py, begun)?.cast_into()?);
        }
        let Some(fill) = fill.as_ref().filter(|fill| fill.get().is_vacant()) else {
            return Ok(None);
        };

        let stamps: PyResult<Option<Vec<_>>> = generation_keys
            .iter()
            .map(|generation_key| self.stamp(generation_key))
            .collect();
        let Some(stamps) = stamps? else { return Ok(None) };
        leader.enter(fill, stamps)?;
        Ok(Some(fill.clone()))
    }

    /// The stamp of a tag, if this process has its generation key.
    fn stamp(&self, generation_key: &Object<'py>) -> PyResult<Option<TagStamp>> {
        let py = generation_key.py();
        let reader = Reader::new(py, self.cache.get())?;
        let (value, timestamp) = match convert::key(generation_key).and_then(|key| reader.generation(key)) {
            Ok(Some(found)) => found,
            Err(error) if !is_cache_error(py, &error) => return Err(error),
            _ => return Ok(None),
        };

        Ok(Some(TagStamp {
            key: generation_key.extract()?,
            is_cleared: value.is_truthy()?,
            timestamp: timestamp.get(),
        }))
    }

    /// Runs the factory and stores its value, or has Python code finish that.
    fn compute(
        &self,
        mut leader: MissLeader,
        fill: &Bound<'py, Fill>,
        factory: impl FnOnce() -> PyResult<Object<'py>>,
    ) -> PyResult<Object<'py>> {
        let py = self.cache.py();
        let outcome = factory();
        let step = match &outcome {
            Ok(value) => self.store(&mut leader, fill, value),
            Err(_) => leader.exit(py).map(|()| Step::Unstaged),
        };
        let store_result = match step {
            Ok(Step::Finished) => return leader.leave(py).and(outcome),
            Err(error) => return leader.leave(py).and(Err(error)),
            Ok(Step::FillEnded(result)) => Some(result),
            Ok(Step::Unstaged) => None,
        };

        let leader = Bound::new(py, leader)?;
        let error = outcome.as_ref().err().map(|error| error.clone_ref(py).into_value(py));
        let value = outcome.ok();
        let Recipe { policy, runtime, .. } = self.recipe.get();
        let runtime = runtime.get();
        let coroutine = match store_result {
            Some(result) => runtime
                .after_store
                .bind(py)
                .run((policy, self.cache, &leader, value, result)),
            None => runtime
                .after_factory
                .bind(py)
                .run((policy, self.cache, &leader, value, error)),
        };

        let result = coroutine.and_then(|coroutine| runtime.run.bind(py).run((coroutine,)));
        let left = leader.try_borrow_mut()?.leave(py);
        left.and(result)
    }

    fn store(&self, leader: &mut MissLeader, fill: &Bound<'py, Fill>, value: &Object<'py>) -> PyResult<Step<'py>> {
        let py = value.py();
        if !leader.stage(value)? {
            return Ok(Step::Unstaged);
        }

        let result = match FillOps::end(self.cache, vec![fill.clone()], None) {
            Err(error) if is_cache_error(py, &error) => error.into_value(py).into_bound(py).into_any(),
            results => only_item(py, results?)?,
        };

        let is_stored = result.is(&*PyBool::new(py, true));
        Ok(if leader.finish(py, is_stored)? {
            Step::Finished
        } else {
            Step::FillEnded(result)
        })
    }
}

/// The last step after the factory.
enum Step<'py> {
    Unstaged,
    /// The fill has ended with this result: a bool or an exception.
    FillEnded(Object<'py>),
    Finished,
}
