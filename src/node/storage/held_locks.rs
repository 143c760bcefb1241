//! Held locks: eviction passes over the entries of `Cache.lock`, because a lock that is lost gets a second holder.
//!
//! A lock that reaches the end of the LRU list moves to its front. Expired entries are freed before any eviction, so
//! that lock is still held.
//!
//! Invariant: in one turnover of the list, the locks that are passed over take about an eighth of the node at most.
//! Further ones are evicted, so leaked locks cannot crowd out the cache, and a pass costs O(1) for each eviction.

use super::Node;
use super::slot::{SlotId, State};
use crate::protocol::recency::UseTime;
use dcc_model::internal_key::is_lock;

const SHARE_DIVISOR: usize = 8;

/// The locks that were passed over in the current turnover.
#[derive(Default)]
pub(super) struct PassedLocks {
    /// The use clock at the first pass. An entry with a later use begins the next turnover.
    since: UseTime,
    bytes: usize,
}

impl Node {
    /// The entry to evict next: the least recently used one that is not a protected lock.
    #[inline]
    pub(super) fn next_victim(&mut self) -> Option<SlotId> {
        let oldest = self.memory.oldest(State::Live)?;
        if is_lock(self.memory.key(oldest)) {
            return self.pass_over_locks();
        }
        Some(oldest)
    }

    #[cold]
    fn pass_over_locks(&mut self) -> Option<SlotId> {
        self.memory.merge_unsorted();
        // With an entry limit, each entry takes at least its share of the node.
        let bytes_min = self.bytes_max / self.entries_max.get() as usize;

        // If only locks are left, the oldest must go.
        for _ in 0..self.memory.count(State::Live) {
            let oldest = self.memory.oldest(State::Live)?;
            if !is_lock(self.memory.key(oldest)) {
                break;
            }
            if self.memory.last_use(oldest) > self.passed_locks.since {
                self.passed_locks = PassedLocks {
                    since: self.use_clock(),
                    bytes: 0,
                };
            }
            if self.passed_locks.bytes >= self.bytes_max / SHARE_DIVISOR {
                break;
            }

            self.passed_locks.bytes += self.memory.bytes_of(oldest).max(bytes_min);
            self.memory.promote(oldest);
        }
        self.memory.oldest(State::Live)
    }
}
