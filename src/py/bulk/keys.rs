//! `len`, iteration and `clear` over all keys. They do not hold up other threads: partitions are scanned a few at a time
//! without the GIL, signals are checked in between, and the iterator yields the GIL after a fixed number of keys.

use std::collections::VecDeque;

use crate::arguments::timestamps;
use crate::bulk::stopped::{CLEAR, Progress};
use crate::errors::raise;
use crate::handle::Cache;
use crate::runners::green::wait_for;
use crate::runtime::interrupts::{interruptible, with_signals};
use crate::runtime::native::WithoutGil;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::version::Timestamp;
use dcc_core::store::{Cleared, Keys, Store};
use dcc_core::system::lock::Mutex;
use pyo3::prelude::*;
use pyo3::types::PyString;
use pyo3::{PyTraverseError, PyVisit};

/// Other threads get the GIL after this many keys, which take a fraction of a millisecond.
const KEYS_PER_GIL_HOLD: u32 = 2048;

/// How many live keys there are.
pub(crate) fn len(py: Python<'_>, store: &dyn Store) -> PyResult<usize> {
    interruptible(py, |should_continue| store.count_keys(should_continue))?
        .map_err(raise)?
        .ok_or_else(|| raise(Error::Closed))
}

/// Removes all entries that are not newer than this. An error that stops it early says how many were removed.
pub(crate) fn clear_older(py: Python<'_>, store: &dyn Store, timestamp: Timestamp) -> PyResult<usize> {
    store.check_open().map_err(raise)?;
    let progress = Progress::begin(&CLEAR);
    let (cleared, raised) = with_signals(py, |should_continue| store.clear_older(timestamp, should_continue));

    let Cleared {
        removed,
        error,
        of_other_unit,
        ..
    } = cleared;

    let warn = || match &of_other_unit {
        Some(key) => {
            let key = Key::new(key).map_err(raise)?;
            let reason = wait_for(py, || store.why_refused(key, timestamp, false))?;
            timestamps::warn_rejected(py, store, key, timestamp, false, reason)
        }
        None => Ok(()),
    };
    let Some(error) = raised.or_else(|| error.map(raise)).or_else(|| warn().err()) else {
        return Ok(removed);
    };

    Err(progress.error_after(py, error, removed))
}

/// Iterates over the live keys of a cache. A key that is live throughout
/// appears once. A key that is written or removed meanwhile may or may not
/// appear.
#[pyclass(frozen, weakref, module = "distributed_consistent_cache")]
pub(crate) struct KeyIterator {
    /// `None` once the iterator is exhausted.
    cache: Mutex<Option<Py<Cache>>>,
    state: Mutex<IterState>,
}

/// The iterator's position.
struct IterState {
    /// The first position that has not been scanned.
    next: u64,
    /// Batches of keys that were found but not returned yet, and how many of the first batch were returned.
    found: VecDeque<Keys>,
    returned: usize,
    /// Keys returned since the GIL was last yielded.
    keys_since_yield: u32,
}

impl KeyIterator {
    pub(crate) fn of(cache: Bound<'_, Cache>) -> PyResult<Self> {
        cache.get().engine()?.store().check_open().map_err(raise)?;
        let state = IterState {
            next: 0,
            found: VecDeque::new(),
            returned: 0,
            keys_since_yield: 0,
        };

        Ok(Self {
            cache: Mutex::new(Some(cache.unbind())),
            state: Mutex::new(state),
        })
    }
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
            return Some(PyString::from_bytes(py, key));
        }
    }
}

#[pymethods]
impl KeyIterator {
    fn __iter__(slf: Bound<'_, Self>) -> Bound<'_, Self> {
        slf
    }

    fn __next__<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyString>>> {
        loop {
            // No lock is held while the GIL is released: a thread that waits for one may hold the other.
            let cursor = {
                let mut state = self.state.lock();
                if state.keys_since_yield < KEYS_PER_GIL_HOLD
                    && let Some(key) = state.key(py)
                {
                    return key.map(Some);
                }
                if std::mem::take(&mut state.keys_since_yield) >= KEYS_PER_GIL_HOLD {
                    None
                } else {
                    Some(state.next)
                }
            };

            let Some(cursor) = cursor else {
                py.without_gil(|| {});
                py.check_signals()?;
                continue;
            };
            let Some(cache) = self.cache.lock().as_ref().map(|cache| cache.clone_ref(py)) else {
                return Ok(None);
            };

            let store = cache.get().engine()?.store();
            let page = wait_for(py, || store.some_keys(cursor))?.map_err(raise)?;
            py.check_signals()?;

            let Some((keys, next)) = page else {
                let ended = self.cache.lock().take();
                drop(ended);
                return Ok(None);
            };

            let mut state = self.state.lock();
            // Another thread may have scanned the same partitions. Their keys are returned only once.
            if state.next == cursor {
                state.next = next;
                state.found.extend(keys);
            }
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
