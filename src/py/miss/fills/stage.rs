//! The steps of `_Fills` between the factory and the write: serializing the values, and settling their stamps.

use std::time::Duration;

use pyo3::exceptions::PyMemoryError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyFloat, PyString};

use super::{Fills, Progress, Slot};
use crate::arguments::convert;
use crate::engine::Engine;
use crate::errors::is_cache_error;
use crate::miss::fill::serialized;
use crate::miss::generation_ttls::duration_of;
use crate::miss::scope::{TextStamp, to_text};
use crate::miss::tags::{TagStamp, known_stamps, tag_key};
use crate::runtime::unwinding::call;
use dcc_core::store::dependencies::{Dependencies, Stamp};
use dcc_model::version::Timestamp;

/// The stamps of a value, in the order that `explain` expects. `None` if two of them disagree.
fn merged(late: &[TagStamp], own: Vec<Stamp>, inherited: Vec<Stamp>) -> Option<Vec<Stamp>> {
    let are_distinct = own.len() <= 1 || (own.len() == 2 && own[0].0 != own[1].0);
    if late.is_empty() && are_distinct && inherited.is_empty() {
        return Some(own);
    }
    if late.is_empty() && own.is_empty() {
        return Some(inherited);
    }

    let mut all = Dependencies::default();
    all.add(Some(late.iter().map(TagStamp::stamp).collect()));
    all.add(Some(own));
    all.add(Some(inherited));
    (!all.is_spoiled).then(|| all.take_stamps())
}

impl Fills {
    /// Finds the TTL of one value, and serializes it.
    fn serialize_one(&self, index: usize, value: &Bound<'_, PyAny>, ttl_of: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = value.py();
        if matches!(self.state.lock().slots[index].progress, Progress::Absent) {
            let seconds = call(ttl_of, Some(value))?;
            if seconds.cast::<PyFloat>().is_ok_and(|seconds| seconds.value() == 0.0) {
                self.state.lock().slots[index].progress = Progress::Skipped;
                return Ok(());
            }

            let ttl = convert::ttl(Some(&seconds).filter(|seconds| !seconds.is_none()))?;
            let slot = &mut self.state.lock().slots[index];
            slot.progress = Progress::Wanted;
            slot.ttl = ttl;
        }

        let (began, ttl) = match &self.state.lock().slots[index] {
            Slot {
                progress: Progress::Wanted,
                fill: Some(fill),
                stamps: Some(_),
                error: None,
                ttl,
            } => (fill.get().timestamp, *ttl),
            _ => return Ok(()),
        };

        match serialized(self.cache.get(), value, Timestamp::new(began).unwrap_or_default(), ttl) {
            Ok(computed) => self.state.lock().slots[index].progress = Progress::Staged(computed),
            Err(error) if is_cache_error(py, &error) || error.is_instance_of::<PyMemoryError>(py) => {
                let error = error.into_value(py).into_any();
                self.state.lock().slots[index].error = Some(error);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// The timestamp at which its first fill began.
    fn began(&self) -> u64 {
        let state = self.state.lock();
        let fills = state.slots.iter().filter_map(|slot| slot.fill.as_ref());
        fills.map(|fill| fill.get().timestamp).min().unwrap_or_default()
    }
}

#[pymethods]
impl Fills {
    /// Finds the TTL of each value, and serializes it. After an exception, the
    /// next call resumes there. ttl_of: returns 0.0 for a value to leave out.
    fn serialize(&self, values: &Bound<'_, PyDict>, ttl_of: &Bound<'_, PyAny>) -> PyResult<()> {
        for (index, key) in self.keys.iter().enumerate() {
            if let Some(value) = values.get_item(key)? {
                self.serialize_one(index, &value, ttl_of)?;
            }
        }
        Ok(())
    }

    /// Calls `serialize` and `settle` for a single key, if this process has all
    /// that they need.
    fn try_stage(&self, values: &Bound<'_, PyDict>, ttl_of: &Bound<'_, PyAny>) -> PyResult<bool> {
        self.serialize(values, ttl_of)?;
        if self.keys.len() > 1 || self.scope.close() {
            return Ok(false);
        }

        let tags = self.late_tags();
        let Some(late) = known_stamps(self.cache.bind(values.py()), tags.iter().map(String::as_str))? else {
            return Ok(false);
        };
        if !late.is_empty()
            && !self
                .doubtful(late.clone(), self.began())?
                .is_some_and(|keys| keys.is_empty())
        {
            return Ok(false);
        }

        self.settle(Some(late), usize::MAX);
        Ok(!self.scope.state.lock().dependencies.is_over_limit)
    }

    /// The tags from `add_tags` that a key did not have before, sorted.
    #[getter]
    fn late_tags(&self) -> Vec<String> {
        let mut tags = Vec::from_iter(self.scope.state.lock().tags.iter().cloned());
        let state = self.state.lock();
        tags.retain(|tag| {
            let name = tag_key(tag).into_bytes();
            let mut declared = state.slots.iter().filter_map(|slot| slot.stamps.as_ref());
            !declared.all(|stamps| stamps.iter().any(|(known, _)| *known == name))
        });
        tags.sort_unstable();
        tags
    }

    /// Judges the stamps of late tags. Returns None if one was cleared since
    /// `as_of`, and else those that may stand where such a clear was evicted.
    fn doubtful(&self, mut stamps: Vec<TagStamp>, as_of: u64) -> PyResult<Option<Vec<TagStamp>>> {
        stamps.retain(|stamp| stamp.timestamp >= as_of);
        if stamps.iter().any(|stamp| stamp.is_cleared) {
            return Ok(None);
        }

        // In the process, one timestamp stands for the clears of all tags.
        if let Engine::Nodes(cluster) = self.cache.get().engine()?
            && cluster.generation_keys().tag_cleared_us() < as_of
        {
            stamps.clear();
        }
        Ok(Some(stamps))
    }

    /// Whether `settle` has run, or has nothing to do.
    #[getter]
    fn is_settled(&self) -> bool {
        let state = self.state.lock();
        state.is_settled || state.slots.iter().all(|slot| slot.stamps.is_none())
    }

    /// Adds what the factory has used to the stamps of all keys. late: those of
    /// the late tags, or None if one may have been cleared. The values that
    /// would take the sum of inherited stamps over `stamps_max` are left out.
    fn settle(&self, late: Option<Vec<TagStamp>>, stamps_max: usize) {
        if self.is_settled() {
            return;
        }
        let mut inherited = self.scope.settle(self.cache.get());
        let mut room = stamps_max / inherited.as_ref().map_or(1, |stamps| stamps.len().max(1));

        let mut state = self.state.lock();
        state.is_settled = true;
        let mut slots = state.slots.iter_mut().peekable();
        while let Some(slot) = slots.next() {
            let has_room = !slot.is_wanted() || room > 0 || inherited.as_ref().is_some_and(Vec::is_empty);
            room = room.saturating_sub(slot.is_wanted().into());

            let inherited = if slots.peek().is_some() {
                inherited.clone()
            } else {
                inherited.take()
            };
            let own = slot.stamps.take().filter(|_| has_room);
            slot.stamps = own.and_then(|own| merged(late.as_ref()?, own, inherited?));
        }
    }

    /// The stamps of each key, unless its value may be invalid.
    #[getter]
    fn stamps(&self, py: Python<'_>) -> Vec<(Py<PyString>, Vec<TextStamp>)> {
        let state = self.state.lock();
        let texts = |slot: &Slot| Some(slot.stamps.as_ref()?.iter().cloned().map(to_text).collect());
        let keyed = self.keys.iter().zip(&state.slots);
        keyed
            .filter_map(|(key, slot)| Some((key.clone_ref(py), texts(slot)?)))
            .collect()
    }

    /// Gives staged values the older timestamps of their snapshots. A key with
    /// None is not stored, and loses its stamps.
    fn backdate(&self, timestamps: &Bound<'_, PyDict>) -> PyResult<()> {
        for (index, key) in self.keys.iter().enumerate() {
            let Some(as_of) = timestamps.get_item(key)? else {
                continue;
            };
            let as_of = as_of.extract::<Option<u64>>()?.and_then(Timestamp::new);

            let slot = &mut self.state.lock().slots[index];
            match (as_of, &mut slot.progress) {
                (None, _) => slot.stamps = None,
                (Some(as_of), Progress::Staged(computed)) => computed.timestamp = as_of,
                _ => {}
            }
        }
        Ok(())
    }

    /// The longest TTL of the values that are to be stored, in seconds.
    #[getter]
    fn longest_ttl(&self) -> PyResult<f64> {
        let engine = self.cache.get().engine()?;
        let state = self.state.lock();
        let times = state
            .slots
            .iter()
            .filter(|slot| slot.is_wanted())
            .map(|slot| duration_of(engine, slot.ttl));
        Ok(times
            .map(|time| time.unwrap_or(Duration::MAX))
            .max()
            .unwrap_or_default()
            .as_secs_f64())
    }
}
