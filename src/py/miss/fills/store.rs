//! The last steps of `_Fills`: extending the generation keys, writing, and giving up the claim.

use std::collections::HashSet;

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyString};
use smallvec::SmallVec;

use super::{Fills, Progress, Slot};
use crate::engine::Engine;
use crate::miss::fill::FillOps;
use crate::miss::generation_ttls::{Extension, duration_of};
use crate::runtime::gil::KeepingGil;
use dcc_core::values::tags;
use dcc_model::key::Key;

impl Fills {
    fn keys_where(&self, py: Python<'_>, is_chosen: impl Fn(&Slot) -> bool) -> Vec<Py<PyString>> {
        let state = self.state.lock();
        let chosen = self.keys.iter().zip(&state.slots).filter(|(_, slot)| is_chosen(slot));
        chosen.map(|(key, _)| key.clone_ref(py)).collect()
    }

    /// Removes its claim from the table. Returns false, and leaves it there, if it has followers.
    fn withdraw(&self, py: Python<'_>) -> PyResult<bool> {
        let Some(claim) = self.claim.get() else { return Ok(true) };
        if !claim.get().withdraw() {
            return Ok(false);
        }

        let Some(queues) = self.state.lock().queues.take() else {
            return Ok(true);
        };
        let queues = queues.into_bound(py);
        for key in &self.keys {
            if queues.get_item(key)?.is_some_and(|first| first.is(claim)) {
                queues.del_item(key)?;
            }
        }
        Ok(true)
    }

    /// Gives each staged value to its fill, and makes its generation keys outlive it.
    fn release(&self, py: Python<'_>, engine: &Engine) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.is_released, true) {
            return;
        }

        // In a batch, the first fill that has a generation key extends it for the longest TTL.
        let is_batch = state.slots.len() > 1;
        let longest = state
            .slots
            .iter()
            .filter(|slot| slot.is_wanted())
            .filter_map(|slot| duration_of(engine, slot.ttl))
            .max();
        let mut extended = HashSet::new();
        let mut on_nodes = Vec::new();

        for slot in &mut state.slots {
            let Slot {
                fill: Some(fill),
                stamps: Some(stamps),
                progress: progress @ Progress::Staged(_),
                ttl,
                ..
            } = slot
            else {
                continue;
            };
            if let Progress::Staged(mut computed) = std::mem::replace(progress, Progress::Wanted) {
                computed.tags = tags::write(stamps.iter().map(|(name, timestamp)| (&name[..], *timestamp)));
                fill.get().hold(computed);
            }

            let time = duration_of(engine, *ttl).and(longest);
            let extension = Extension::outlasting(engine, time);
            let namespaces = self.path.generation_keys.iter().map(|name| name.as_bytes());
            let names = namespaces.chain(stamps.iter().map(|(name, _)| &name[..]));
            let new = names.filter(|name| !is_batch || extended.insert((time, name.to_vec())));
            on_nodes.extend(
                fill.get()
                    .extend(new, extension)
                    .into_iter()
                    .map(|name| (name.to_vec(), extension)),
            );
        }
        drop(state);

        if let Engine::Nodes(cluster) = engine
            && !on_nodes.is_empty()
        {
            // A failure only makes a result miss early.
            py.keeping_gil(|| {
                for (name, extension) in &on_nodes {
                    let _ = cluster.outlast(Key::stored(name), extension.min_ttl, extension.ttl);
                }
            });
        }
    }
}

#[pymethods]
impl Fills {
    /// The keys whose values are to be stored.
    #[getter]
    fn wanted(&self, py: Python<'_>) -> Vec<Py<PyString>> {
        self.keys_where(py, Slot::is_wanted)
    }

    /// The keys whose values are serialized, and wait for `try_store`.
    #[getter]
    fn staged(&self, py: Python<'_>) -> Vec<Py<PyString>> {
        self.keys_where(py, |slot| matches!(slot.progress, Progress::Staged(_)))
    }

    /// The keys whose values are stored.
    #[getter]
    fn stored(&self, py: Python<'_>) -> Vec<Py<PyString>> {
        self.keys_where(py, |slot| matches!(slot.progress, Progress::Stored))
    }

    /// Returns the exceptions that have rejected values, with their keys.
    fn take_errors(&self, py: Python<'_>) -> Vec<(Py<PyString>, Py<PyAny>)> {
        let mut state = self.state.lock();
        let keyed = self.keys.iter().zip(&mut state.slots);
        keyed
            .filter_map(|(key, slot)| slot.error.take().map(|error| (key.clone_ref(py), error)))
            .collect()
    }

    /// Gives the values to their fills. On nodes it also ends those, and
    /// returns True. On servers the caller ends them, and calls `record`.
    fn try_store(&self, py: Python<'_>) -> PyResult<bool> {
        let engine = self.cache.get().engine()?;
        self.release(py, engine);
        if engine.servers().is_some() {
            return Ok(false);
        }

        let fills = self.begun(py).into_iter().map(|fill| fill.into_bound(py)).collect();
        self.record(FillOps::end(self.cache.bind(py), fills, None)?.extract(py)?);
        Ok(true)
    }

    /// Takes the result of each fill, as `_FillOps.end` returns it.
    fn record(&self, results: Vec<Bound<'_, PyAny>>) {
        // The results outlive the lock, because dropping an exception may run Python code.
        for (slot, result) in self.state.lock().slots.iter_mut().zip(&results) {
            match result.cast::<PyBool>() {
                Ok(is_stored) if is_stored.is_true() => slot.progress = Progress::Stored,
                Err(_) if slot.error.is_none() => slot.error = Some(result.clone().unbind()),
                _ => {}
            }
        }
    }

    /// Passes the stamps to the outer computation, and withdraws the claim.
    /// Returns False, and does nothing, if a value was lost, must be kept for
    /// a recursion, or has followers.
    fn try_finish(&self, py: Python<'_>) -> PyResult<bool> {
        let is_done =
            |slot: &Slot| slot.error.is_none() && (!slot.is_wanted() || matches!(slot.progress, Progress::Stored));
        let are_done = self.state.lock().slots.iter().all(is_done);
        if !are_done || self.scope.must_be_kept() || !self.withdraw(py)? {
            return Ok(false);
        }

        if let Some(user) = &self.user {
            let stamps: SmallVec<_, 1> = self
                .state
                .lock()
                .slots
                .iter_mut()
                .map(|slot| slot.stamps.take())
                .collect();
            stamps.into_iter().for_each(|stamps| user.add(self.cache.get(), stamps));
        }
        Ok(true)
    }

    /// Abandons the fills that have not ended, and withdraws the claim. Returns
    /// False if that has followers: the caller must then leave their queues.
    fn close(&self, py: Python<'_>) -> PyResult<bool> {
        let mut state = self.state.lock();
        let slots: SmallVec<_, 1> = state.slots.iter_mut().map(std::mem::take).collect();
        let hold = state.hold.take();
        drop(state);

        slots
            .iter()
            .filter_map(|slot| slot.fill.as_ref())
            .for_each(|fill| fill.get().abandon());
        drop(hold);
        self.withdraw(py)
    }
}
