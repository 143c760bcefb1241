//! Fork safety: the child gets the cluster as it was at the moment of the fork.
//! ```text
//!   before:  take every lock of the cluster, so that no node is mid-update      in the child:  only this thread exists
//! ```
//! Calls of other threads stay partly done in the child, as if their sender had crashed. Gossip completes them.

use std::sync::atomic::Ordering;

use super::Cluster;
use crate::runtime::Runtime;
use dcc_core::system::lock::OnlyThread;
use dcc_core::system::lock::{RawLock, raw};

impl<R: Runtime> Cluster<R> {
    /// Visits each of the cluster's locks: see [`Forked::locks`](dcc_core::system::fork::Forked::locks).
    pub fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        // The holders of these take the other locks, so they come first.
        each(raw(&self.membership_lock));
        self.decisions.locks(each);
        each(raw(&self.background));
        each(raw(&self.unclaimed));
        each(self.fills.lock());
        self.generation_keys.locks(each);
        self.services.locks(each);
        self.recent.locks(each);
        self.counters.locks(each);
        self.sample.locks(each);
        self.events.locks(each);
        self.runtime.locks(each);

        // Force the lazy initialization: if another thread were in the middle of it, the child would wait forever.
        let _ = self.view().partners(0);
    }

    /// Resets the state in a forked child, which has none of the parent's threads, services or calls in progress. No
    /// background work runs until [`Cluster::start_gossip`] is called again.
    pub fn in_child(&self, alone: &OnlyThread) {
        // These threads do not exist in the child, so they must not be joined.
        std::mem::forget(std::mem::take(&mut *self.background.lock()));
        self.agreement.in_child();
        self.services.in_child();
        self.recent.in_child(alone);
        self.events.in_child(alone);

        self.pulling.store(0, Ordering::Relaxed);
        self.dictionary_pins.store(0, Ordering::Relaxed);
        self.has_no_ticker.store(true, Ordering::Relaxed);
    }
}
