//! ```text
//!   clear  ->  each node begins a new incarnation, which is empty  ->  one new view  ->  the old memory is given back beside
//! ```
//! Forgets everything at once, in a time that does not depend on how much there is.
//!
//! Promise: what was written before is on no node afterwards, also not on one that cannot be reached. What is written from then
//! on counts, whatever its timestamp, but for a write by the clock that was decided before: that one is late, and loses.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Cluster;
use super::view::{Member, State};
use crate::embedded::protocol::Peer;
use crate::embedded::runtime::Runtime;
use crate::model::error::Error;
use crate::model::hybrid_clock;
use crate::system::{shortage, workers};

impl<R: Runtime> Cluster<R> {
    /// Forgets everything that was written until now.
    ///
    /// # Errors
    /// [`Error::Closed`]; nothing was done.
    pub fn clear(&self) -> Result<(), Error> {
        self.clear_and_count().map(drop)
    }

    /// Clears the cache and returns the number of values removed.
    ///
    /// Each partition counts as many values as its fullest replica had, so no key is looked at. That is exact while the
    /// replicas agree. It is too low if they evicted different keys, and too high if one has missed a remove.
    ///
    /// # Errors
    /// [`Error::Closed`]; nothing was done.
    pub fn clear_and_count(&self) -> Result<u64, Error> {
        let changes = self.changes.lock();
        self.check_open()?;
        // Nodes that begin from now on know it.
        self.cleared_us.store(hybrid_clock::now().get(), Ordering::Relaxed);
        let (before, mut old) = (self.view(), Vec::new());
        // Old nodes are called by incarnations that are over, and nobody calls new ones before all are there: so nothing
        // old is told to them.
        let next = before.with_members(|members| {
            for member in members.iter_mut().flatten().filter(|member| member.state != State::Failed) {
                let Member { peer: Peer { node, .. }, bytes_max, .. } = *member;
                old.extend(self.stop(node));
                member.peer.incarnation = self.start(node, bytes_max, before.partitions());
            }
        });
        // All are new, and nobody has missed anything.
        self.introduce(None, &next);
        self.routes.publish(&next);
        self.view.store(Arc::new(next));
        drop(changes);
        let (now_ms, mut counts) = (self.runtime.now_ms(), vec![0; usize::from(before.partitions())]);
        for node in old {
            for (partition, count) in node.live_counts(now_ms) {
                counts[usize::from(partition)] = count.max(counts[usize::from(partition)]);
            }
            let (bytes, waiting) = (node.bytes_held() as u64, Arc::clone(&self.bytes_to_free));
            waiting.fetch_add(bytes, Ordering::Relaxed);
            workers::beside(move || {
                drop(node);
                shortage::give_back();
                waiting.fetch_sub(bytes, Ordering::Relaxed);
            });
        }
        Ok(counts.iter().sum())
    }
}
