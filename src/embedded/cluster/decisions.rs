//! Decision locks (rule 21): a conditional write or a touch holds its key's lock from its first message to its last,
//! and a change of view holds all of them. `writing.rs` sends the messages.
//! ```text
//!   incr, add, swap, pop, touch  ->  [ the key's lock ]  ->  the coordinator decides  ->  every reachable replica
//!   fail, recover, add, remove   ->  [ all locks ]       ->  the next view
//! ```
//! A coordinator decides by what it holds, and the coordinator changes: when the view does, and when an earlier replica
//! finishes its pull. If a write were still on its way then, the next coordinator would accept a second one on the same
//! condition. With the locks, every earlier decision has reached every replica, so all of them decide alike. And no write
//! restarts after it was accepted, when it could not tell a rival from a write that has built on its own.
//!
//! Invariant: the holder of a key's lock waits only for nodes, and never for the GIL or for a change of view.

use super::Cluster;
use crate::runtime::{Runtime, Wait};
use dcc_core::system::lock::{Mutex, MutexGuard, RawLock, raw};
use dcc_core::system::short_call;
use dcc_model::key::Key;

/// Keys share this many locks: enough that writers rarely meet, and few enough for each change of view to take them all.
const LOCKS: usize = 64;

/// How often a call repeats a write that other writes have overtaken. Each time, one of those has succeeded.
pub(super) const CONFLICTS_MAX: u32 = 1_000;

/// The decision locks of a cache.
pub(super) struct Decisions(Box<[Mutex<()>]>);

/// The guards of all decision locks.
pub(super) type Paused<'c> = Vec<MutexGuard<'c, ()>>;

impl Decisions {
    pub(super) fn new() -> Self {
        Self((0..LOCKS).map(|_| Mutex::new(())).collect())
    }

    pub(super) fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        self.0.iter().map(raw).for_each(each);
    }
}

impl<R: Runtime> Cluster<R> {
    /// Runs `step` under a key's decision lock until it has a result. It returns `None` at a busy node, and must resume
    /// there when it is called again.
    pub(super) fn with_decision_lock<T>(&self, key: Key<'_>, mut step: impl FnMut(Wait) -> Option<T>) -> T {
        let lock = &self.decisions.0[key.hash().0 as usize % LOCKS];

        let mut guard = None;
        if short_call::is_running() {
            guard = lock.try_lock().or_else(|| short_call::retry(|| lock.try_lock()));
            if guard.is_some()
                && let Some(result) = step(Wait::Briefly)
            {
                return result;
            }
        }

        // The guard moves in, so that it is dropped before a short call takes the GIL again.
        short_call::blocking(move || {
            let _guard = guard.unwrap_or_else(|| self.runtime.wait_for_lock(lock));
            loop {
                if let Some(result) = step(Wait::Blocking) {
                    return result;
                }
            }
        })
    }

    /// Waits for the decisions in progress, and blocks new ones until the guards are dropped. The caller must hold
    /// `membership_lock`.
    pub(super) fn pause_decisions(&self) -> Paused<'_> {
        let locks = self.decisions.0.iter();
        locks.map(|lock| self.runtime.wait_for_lock(lock)).collect()
    }
}
