//! The steps of `_Fills` up to the factory: the claim, the fills, the first stamps, and the block in which the factory runs.

use std::sync::Arc;
use std::time::Instant;

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use pyo3::types::{PyDict, PyString};
use smallvec::SmallVec;

use super::{Fills, Slot};
use crate::arguments::convert;
use crate::calls::stats::Counter;
use crate::engine::Engine;
use crate::miss::claim::Claim;
use crate::miss::fill::Fill;
use crate::miss::scope::{TextStamp, from_text};
use crate::miss::tags::{TagStamp, known_stamps};
use crate::runtime::once::intern;
use crate::runtime::unwinding::Run;

#[pymethods]
impl Fills {
    /// What `claim_keys` has put into the table.
    #[getter]
    fn claim(&self) -> Option<&Py<Claim>> {
        self.claim.get()
    }

    /// Makes the caller the leader of all keys. Returns False if one has a
    /// leader, or a result that the outer computation keeps.
    fn claim_keys(&self, queues: &Bound<'_, PyDict>, event_loop: Option<Py<PyAny>>) -> PyResult<bool> {
        let py = queues.py();
        let claim = Py::new(py, Claim::new(Arc::clone(&self.scope), event_loop))?;
        let claim = self.claim.get_or_init(|| claim);
        let table = queues.clone().unbind();
        self.state.lock().queues = Some(table);

        // One call for each key, so that it is atomic without the GIL too.
        let setdefault = queues.getattr(intern!(py, "setdefault"))?;
        for key in &self.keys {
            let key = key.bind(py);
            let bytes = convert::key_bytes(key)?;
            let is_kept = self.user.as_ref().is_some_and(|user| user.reuse(py, bytes).is_some());
            if is_kept || !key.is_exact_instance_of::<PyString>() || !setdefault.run((key, claim))?.is(claim) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Begins the fills, on nodes.
    fn try_begin(&self, py: Python<'_>) -> PyResult<bool> {
        let Engine::Nodes(cluster) = self.cache.get().engine()? else {
            return Ok(false);
        };
        if self.path.is_writable {
            let keys = self
                .keys
                .iter()
                .map(|key| convert::key(key.bind(py)))
                .collect::<PyResult<SmallVec<_, 1>>>()?;
            let fills = Fill::on_nodes(py, cluster, &keys)?
                .into_iter()
                .map(|fill| Py::new(py, fill));
            self.adopt(fills.collect::<PyResult<_>>()?);
        }
        Ok(true)
    }

    /// Takes a fill for each key, or none.
    fn adopt(&self, fills: Vec<Py<Fill>>) {
        for (slot, fill) in self.state.lock().slots.iter_mut().zip(fills) {
            slot.fill = Some(fill);
        }
    }

    /// The fill of each key. It is empty if they have not begun.
    #[getter]
    pub(super) fn begun(&self, py: Python<'_>) -> Vec<Py<Fill>> {
        let state = self.state.lock();
        state
            .slots
            .iter()
            .filter_map(|slot| Some(slot.fill.as_ref()?.clone_ref(py)))
            .collect()
    }

    /// Gives up the fills without ending them.
    fn take_begun(&self) -> Vec<Py<Fill>> {
        self.state
            .lock()
            .slots
            .iter_mut()
            .filter_map(|slot| slot.fill.take())
            .collect()
    }

    /// Whether no key had a value, and no other process is computing one.
    #[getter]
    fn is_vacant(&self) -> bool {
        let is_vacant = |slot: &Slot| slot.fill.as_ref().is_some_and(|fill| fill.get().is_vacant());
        self.state.lock().slots.iter().all(is_vacant)
    }

    /// Calls `declare`, if this process has the generation keys of these tags.
    fn try_declare(&self, py: Python<'_>, tags: Vec<PyBackedStr>) -> PyResult<bool> {
        let Some(stamps) = known_stamps(self.cache.bind(py), tags.iter().map(|tag| &**tag))? else {
            return Ok(false);
        };
        self.declare(py, vec![Some(stamps); self.keys.len()])?;
        Ok(true)
    }

    /// Takes the stamps that each key has before its factory runs. None stands
    /// for a generation key that cannot be stored.
    fn declare(&self, py: Python<'_>, stamps: Vec<Option<Vec<TagStamp>>>) -> PyResult<()> {
        let servers = self.cache.get().engine()?.servers();
        let code: Option<TextStamp> = match servers {
            Some(_) => self.policy.bind(py).getattr(intern!(py, "code"))?.extract()?,
            None => None,
        };
        let hold = servers.and_then(|servers| {
            let namespaces = self.path.generation_keys.iter().map(|name| name.as_bytes());
            let tags = stamps.iter().flatten().flatten().map(|stamp| stamp.key.as_bytes());
            let mut names: Vec<_> = namespaces.chain(tags).map(<[u8]>::to_vec).collect();
            names.sort_unstable();
            names.dedup();
            (!names.is_empty()).then(|| servers.client.hold_generation_keys(names))
        });

        let mut state = self.state.lock();
        state.hold = hold;
        for (slot, stamps) in state.slots.iter_mut().zip(stamps) {
            let stamps = stamps.filter(|_| slot.fill.is_some());
            let code = code.iter().cloned().map(from_text);
            slot.stamps = stamps.map(|stamps| code.chain(stamps.iter().map(TagStamp::stamp)).collect());
        }
        Ok(())
    }

    fn __enter__(&self, py: Python<'_>) -> PyResult<()> {
        let engine = self.cache.get().engine()?;
        let mut hashes = SmallVec::<_, 1>::new();
        for key in &self.keys {
            let key = convert::key(key.bind(py))?;
            hashes.push(key.hash());
            if self.is_counted {
                Counter::Computed.increment(engine, key);
            }
        }

        hashes.sort_unstable();
        let token = self.scope.enter(py, &hashes)?;
        self.state.lock().running = Some((Instant::now(), token));
        Ok(())
    }

    #[pyo3(signature = (*_exception))]
    fn __exit__(&self, _exception: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = _exception.py();
        let Some((began, token)) = self.state.lock().running.take() else {
            return Ok(());
        };
        self.scope.exit(token.bind(py))?;

        if let Some(servers) = self
            .cache
            .get()
            .engine()
            .ok()
            .and_then(Engine::servers)
            .filter(|_| self.is_counted)
        {
            let each_us = began.elapsed().as_micros() as u64 / self.keys.len().max(1) as u64;
            for key in &self.keys {
                servers
                    .profile()
                    .add(convert::key(key.bind(py))?, "compute_us", each_us);
            }
        }
        Ok(())
    }
}
