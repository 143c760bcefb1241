//! The iterator over a cache's keys. It scans in short steps without the GIL, and checks for signals in between.
//!
//! A loop that adds keys would find those too, and might never end. So the scan reads ahead, faster than the process
//! writes.
//!
//! Invariant: no lock is held while the GIL is released. A thread that waits for one may hold the other.

use std::collections::VecDeque;
use std::time::Duration;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyString;
use pyo3::{PyTraverseError, PyVisit};

use crate::cache::Cache;
use crate::engine::Engine;
use crate::errors::raise;
use crate::runners::green::{hub_sleep, wait_and_catch, wait_for};
use crate::runtime::interrupts::check_signals;
use crate::runtime::native::WithoutGil;
use crate::runtime::unwinding::Run;
use dcc_core::store::Keys;
use dcc_core::system::block_on::block_on;
use dcc_core::system::fork::generation;
use dcc_core::system::lock::Mutex;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::cluster::scan::Listed;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_model::ids::PartitionId;
use dcc_model::internal_key::is_internal;
use dcc_remote::client::key_scan::KeyScan;
use dcc_remote::engine::Servers;

/// Other threads get the GIL after this many keys, which take a fraction of a millisecond.
const KEYS_PER_GIL_HOLD: u32 = 2048;

/// The scan reads this many keys ahead for each put. A loop then finds about a third more keys than it began with, at most.
const KEYS_PER_PUT: u64 = 4;

/// How long a caller sleeps while another one advances the same scan.
const SHARED_PAUSE: Duration = Duration::from_millis(1);

/// Iterates over the live keys of a cache. A key that is live throughout
/// appears once. A key that is written or removed meanwhile may or may not
/// appear.
#[pyclass(frozen, weakref, module = "distributed_consistent_cache")]
pub(crate) struct KeyIterator {
    /// `None` once the scan has ended.
    cache: Mutex<Option<Py<Cache>>>,
    state: Mutex<IterState>,
}

/// The iterator's position.
#[derive(Default)]
struct IterState {
    /// On nodes: the first partition that has not been scanned.
    next_partition: PartitionId,
    /// On servers: the scan. A caller takes it for each step, and records the fork generation of its process.
    scan: Option<Box<KeyScan>>,
    taken_in: u32,
    /// Batches of keys that were found but not returned yet, and how many of the first batch were returned.
    found: VecDeque<Keys>,
    returned: usize,
    /// Keys returned since the GIL was last yielded.
    keys_since_yield: u32,
    /// The process's puts when the found keys last ran out.
    puts: Option<u64>,
    /// How many more keys must be found before the next is returned.
    read_ahead: u64,
    /// Whether it also returns the keys that look like the library's own, and those that a tag has invalidated.
    is_unfiltered: bool,
}

impl IterState {
    /// The next key that was found.
    fn key<'py>(&mut self, py: Python<'py>) -> Option<PyResult<Bound<'py, PyString>>> {
        loop {
            let Some(key) = self.found.front()?.get(self.returned) else {
                self.found.pop_front();
                self.returned = 0;
                continue;
            };
            self.returned += 1;
            self.keys_since_yield += 1;
            if self.is_unfiltered || !is_internal(key) {
                return Some(PyString::from_bytes(py, key));
            }
        }
    }

    fn note_puts(&mut self, puts: u64) {
        if self.read_ahead == 0 {
            let before = self.puts.replace(puts).unwrap_or(puts);
            self.read_ahead = puts.saturating_sub(before).saturating_mul(KEYS_PER_PUT);
        }
    }

    fn add(&mut self, keys: Keys) {
        self.read_ahead = self.read_ahead.saturating_sub(keys.len() as u64);
        self.found.push_back(keys);
    }
}

impl KeyIterator {
    /// Iterates over the keys that have a value. It may leave out those that do not begin with `prefix`.
    pub(crate) fn live(cache: Bound<'_, Cache>, prefix: &str) -> PyResult<Self> {
        Self::new(cache, KeyScan::live(prefix.as_bytes()))
    }

    /// Iterates over the keys on servers that match a pattern, including deleted ones.
    pub(crate) fn matching(cache: Bound<'_, Cache>, pattern: &str) -> PyResult<Self> {
        cache.get().on_servers()?;
        Self::new(cache, KeyScan::matching(pattern.as_bytes())).map(Self::unfiltered)
    }

    /// Includes the library's own keys. A user's key can look like one, and a scan that invalidates must not miss it.
    pub(crate) fn unfiltered(self) -> Self {
        let mut state = self.state.lock();
        state.is_unfiltered = true;
        state.scan.iter_mut().for_each(|scan| scan.include_invalidated());
        drop(state);
        self
    }

    fn new(cache: Bound<'_, Cache>, scan: KeyScan) -> PyResult<Self> {
        cache.get().engine()?.store().check_open().map_err(raise)?;
        let state = IterState {
            scan: Some(Box::new(scan)),
            ..IterState::default()
        };

        Ok(Self {
            cache: Mutex::new(Some(cache.unbind())),
            state: Mutex::new(state),
        })
    }

    /// Scans a few partitions. Returns false at the end.
    fn step_on_nodes(&self, py: Python<'_>, cluster: &Cluster<Embedded>) -> PyResult<bool> {
        let state = self.state.lock();
        let from = state.next_partition;
        let listed = if state.is_unfiltered {
            Listed::All
        } else {
            Listed::Readable
        };
        drop(state);

        let Some((batches, next)) = wait_for(py, || cluster.some_keys(from, listed))?.map_err(raise)? else {
            return Ok(false);
        };

        let mut state = self.state.lock();
        // Another thread may have scanned the same partitions. Their keys are returned only once.
        if state.next_partition == from {
            state.next_partition = next;
            batches.into_iter().for_each(|keys| state.add(keys));
        }
        Ok(true)
    }

    /// Scans for a few round trips, or waits for the caller that does. Returns false at the end.
    fn step_on_servers(&self, py: Python<'_>, servers: &Servers) -> PyResult<bool> {
        let Some(mut scan) = self.take_scan()? else {
            match hub_sleep(py)? {
                Some(sleep) => drop(sleep.run((SHARED_PAUSE.as_secs_f64(),))?),
                None => py.without_gil(|| std::thread::sleep(SHARED_PAUSE)),
            }
            return Ok(true);
        };
        let (step, thrown) = wait_and_catch(py, || block_on(servers.client.next_keys(&mut scan)));

        let mut state = self.state.lock();
        state.scan = Some(scan);
        let has_more = step.map(|keys| keys.map(|keys| state.add(keys)).is_some());
        drop(state);

        thrown.map_or_else(|| has_more.map_err(raise), Err)
    }

    fn take_scan(&self) -> PyResult<Option<Box<KeyScan>>> {
        let mut state = self.state.lock();
        if state.scan.is_some() {
            state.taken_in = generation();
        } else if state.taken_in != generation() {
            return Err(PyRuntimeError::new_err(
                "another thread was using this iterator when the process forked; begin a new iteration",
            ));
        }
        Ok(state.scan.take())
    }
}

#[pymethods]
impl KeyIterator {
    fn __iter__(slf: Bound<'_, Self>) -> Bound<'_, Self> {
        slf
    }

    fn __next__<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyString>>> {
        loop {
            let mut state = self.state.lock();
            if state.keys_since_yield >= KEYS_PER_GIL_HOLD {
                state.keys_since_yield = 0;
                drop(state);
                py.without_gil(|| {});
                check_signals(py)?;
                continue;
            }
            if state.read_ahead == 0
                && let Some(key) = state.key(py)
            {
                return key.map(Some);
            }
            drop(state);

            let cache = self.cache.lock().as_ref().map(|cache| cache.clone_ref(py));
            let Some(cache) = cache else {
                let mut state = self.state.lock();
                state.read_ahead = 0;
                return state.key(py).transpose();
            };

            let engine = cache.get().engine()?;
            let puts = engine.store().counters().puts();
            self.state.lock().note_puts(puts);

            let has_more = match engine {
                Engine::Nodes(cluster) => self.step_on_nodes(py, cluster)?,
                Engine::Servers(servers) => self.step_on_servers(py, servers)?,
            };
            if !has_more {
                self.__clear__();
            }
            check_signals(py)?;
        }
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        // A thread that holds the lock is inside a call, and has a reference that is not counted here.
        self.cache.try_lock().map_or(Ok(()), |cache| visit.call(&*cache))
    }

    fn __clear__(&self) {
        let cache = self.cache.lock().take();
        drop(cache);
    }
}
