//! The class `_Claim`: what other callers find in the single-flight table while a miss has no followers.
//!
//! Invariant: a claim is either followed or withdrawn, never both. So the leader wakes every caller that waits for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};

use pyo3::prelude::*;

use super::scope::{DependencyScope, PyScope};

const OPEN: u8 = 0;
const FOLLOWED: u8 = 1;
const WITHDRAWN: u8 = 2;

/// Stands in for the queues of some keys, until another call joins one.
#[pyclass(frozen, name = "_Claim", module = "distributed_consistent_cache")]
pub(crate) struct Claim {
    scope: Arc<DependencyScope>,
    /// The event loop of its task, or None for a thread.
    #[pyo3(get)]
    event_loop: Option<Py<PyAny>>,
    state: AtomicU8,
}

impl Claim {
    pub(super) const fn new(scope: Arc<DependencyScope>, event_loop: Option<Py<PyAny>>) -> Self {
        Self {
            scope,
            event_loop,
            state: AtomicU8::new(OPEN),
        }
    }

    /// Returns false if it has a follower.
    pub(super) fn withdraw(&self) -> bool {
        self.state.compare_exchange(OPEN, WITHDRAWN, SeqCst, SeqCst) != Err(FOLLOWED)
    }
}

#[pymethods]
impl Claim {
    /// The scope of its factory.
    #[getter]
    fn scope(&self) -> PyScope {
        PyScope(Arc::clone(&self.scope))
    }

    /// Obliges the leader to wake its queues. Returns False if it has ended.
    fn follow(&self) -> bool {
        self.state.compare_exchange(OPEN, FOLLOWED, SeqCst, SeqCst) != Err(WITHDRAWN)
    }
}
