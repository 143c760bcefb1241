//! Runs a usual miss from its read to its store, for a caller that may block. `_compute/usual_miss.py` takes the same steps for
//! tasks, and for calls whose key or options Python code has to work out.

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyString, PyTuple};

use super::lead::{Lead, TagStamp, is_usual};
use crate::errors::{is_cache_error, is_unreadable};
use crate::handle::Cache;
use crate::hit::read_through::NoHit;
use crate::miss::fill::Fill;
use crate::runtime::once::intern;
use crate::runtime::unwinding::Run;

type Object<'py> = Bound<'py, PyAny>;

/// The result of `get`, and the fill that began with it.
type Found<'py> = (Bound<'py, PyTuple>, Option<Bound<'py, Fill>>);

/// A call outside all namespaces that the hit path could not answer.
pub(crate) struct Missed<'a, 'py> {
    pub(crate) cache: &'a Bound<'py, Cache>,
    pub(crate) key: &'a Bound<'py, PyString>,
    /// A `Recipe` of `_compute/usual_miss.py`.
    pub(crate) recipe: &'a Object<'py>,
}

/// How far a call has got.
pub(crate) enum Ended<'py> {
    /// With its result.
    Value(Object<'py>),
    /// Before the factory. Python code continues with this `_NoHit`.
    Unusual(Object<'py>),
}

fn is_hit(found: &Bound<'_, PyTuple>) -> PyResult<bool> {
    Ok(found.get_borrowed_item(1)?.extract::<i64>()? >= 0)
}

impl<'py> Missed<'_, 'py> {
    /// Continues a call from its `_NoHit`.
    pub(crate) fn run(
        &self,
        no_hit: Object<'py>,
        factory: impl FnOnce() -> PyResult<Object<'py>>,
    ) -> PyResult<Ended<'py>> {
        let py = self.cache.py();
        if !self.key.is_exact_instance_of::<PyString>() || !is_usual(self.cache, self.recipe)? {
            return Ok(Ended::Unusual(no_hit));
        }
        let markers: Vec<Object<'py>> = self.recipe.getattr(intern!(py, "tag_markers"))?.extract()?;
        let (found, mut fill) = match &no_hit.cast::<NoHit>()?.get().found {
            Some(found) => (found.bind(py).clone(), None),
            None => match self.read(&markers) {
                // An unreadable entry is a miss: it is recomputed and overwritten.
                Err(error) if is_unreadable(py, &error) => (self.cache.get().miss.bind(py).clone(), None),
                found => found?,
            },
        };
        if !is_hit(&found)? {
            let mut lead = Lead::new(self.cache, self.key, self.recipe, None)?;
            match self.begin(&mut lead, &mut fill, &markers) {
                Ok(Some(fill)) => return self.compute(lead, &fill, factory).map(Ended::Value),
                begun => lead.leave(py).and(begun)?,
            };
        } else if self.recipe.getattr(intern!(py, "serves_any_hit"))?.is_truthy()? {
            return found.get_item(0).map(Ended::Value);
        }
        NoHit::of_read(found, fill).map(Ended::Unusual)
    }

    /// `read` in `_compute/get_or_compute.py`.
    fn read(&self, markers: &[Object<'py>]) -> PyResult<Found<'py>> {
        let py = self.cache.py();
        let cache = self.cache;
        let key = self.key.as_any();
        let copy = self.recipe.getattr(intern!(py, "copy"))?;
        let copy = Some(&copy).filter(|copy| !copy.is_none());
        if let Some(found) = cache.get()._get_here(py, key, None, None, copy)? {
            return Ok((found, None));
        }
        match Cache::_get_or_begin_fill(cache, key, markers.to_vec(), None)?.into_bound(py) {
            begun if begun.is_none() => Ok((Cache::get(cache, key, None, None, copy)?, None)),
            begun => Ok(begun.extract()?),
        }
    }

    /// Takes the steps before the factory, and returns the fill if it may run. Otherwise `fill` is left to the caller.
    fn begin(
        &self,
        lead: &mut Lead,
        fill: &mut Option<Bound<'py, Fill>>,
        markers: &[Object<'py>],
    ) -> PyResult<Option<Bound<'py, Fill>>> {
        let py = self.cache.py();
        if !lead.join(py)? {
            return Ok(None);
        }
        if fill.is_none() {
            let begun = Cache::_begin_fills(self.cache, vec![self.key.clone().into_any()], None)?;
            *fill = Some(begun.bind(py).get_item(0)?.cast_into()?);
        }
        let Some(fill) = fill.as_ref().filter(|fill| fill.get().is_vacant()) else {
            return Ok(None);
        };
        let stamps: PyResult<Option<Vec<_>>> = markers.iter().map(|marker| self.stamp(marker)).collect();
        let Some(stamps) = stamps? else { return Ok(None) };
        lead.enter(fill, stamps)?;
        Ok(Some(fill.clone()))
    }

    /// The stamp of a tag, if this process has its marker.
    fn stamp(&self, marker: &Object<'py>) -> PyResult<Option<TagStamp>> {
        match self.cache.get()._get_here(marker.py(), marker, None, None, None) {
            Ok(Some(found)) if is_hit(&found)? => Ok(Some((
                marker.extract()?,
                found.get_item(0)?.is_truthy()?,
                found.get_item(1)?.extract()?,
            ))),
            Err(error) if !is_cache_error(marker.py(), &error) => Err(error),
            _ => Ok(None),
        }
    }

    /// Runs the factory and stores its value, or has Python code finish that.
    fn compute(
        &self,
        mut lead: Lead,
        fill: &Bound<'py, Fill>,
        factory: impl FnOnce() -> PyResult<Object<'py>>,
    ) -> PyResult<Object<'py>> {
        let py = self.cache.py();
        let outcome = factory();
        let steps = match &outcome {
            Ok(value) => self.store(&mut lead, fill, value),
            Err(_) => lead.exit(py).map(|()| Step::Unstaged),
        };
        let (method, last) = match (steps, &outcome) {
            (Ok(Step::Finished), _) => return lead.leave(py).and(outcome),
            (Err(error), _) => return lead.leave(py).and(Err(error)),
            (Ok(Step::Ended(result)), _) => ("after_store", result),
            (Ok(Step::Unstaged), Ok(_)) => ("after_factory", py.None().into_bound(py)),
            (Ok(Step::Unstaged), Err(error)) => (
                "after_factory",
                error.clone_ref(py).into_value(py).into_bound(py).into_any(),
            ),
        };
        let lead = Bound::new(py, lead)?;
        let coroutine = self.recipe.run_method(method, (self.cache, &lead, outcome.ok(), last));
        let result = coroutine.and_then(|coroutine| self.recipe.run_method("run", (coroutine,)));
        let left = lead.try_borrow_mut()?.leave(py);
        left.and(result)
    }

    fn store(&self, lead: &mut Lead, fill: &Bound<'py, Fill>, value: &Object<'py>) -> PyResult<Step<'py>> {
        let py = value.py();
        if !lead.stage(value)? {
            return Ok(Step::Unstaged);
        }
        let result = match Cache::_end_fills(self.cache, vec![fill.clone()], None) {
            Err(error) if is_cache_error(py, &error) => error.into_value(py).into_bound(py).into_any(),
            results => results?.bind(py).get_item(0)?,
        };
        let is_stored = result.is(&*PyBool::new(py, true));
        Ok(if lead.finish(py, is_stored)? {
            Step::Finished
        } else {
            Step::Ended(result)
        })
    }
}

/// The last step after the factory.
enum Step<'py> {
    Unstaged,
    /// The fill has ended with this result: a bool or an exception.
    Ended(Object<'py>),
    Finished,
}
