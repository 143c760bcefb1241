//! Predicts the requests whose work grows with the node's size. The in-process runtime releases the GIL for them.
//!
//! Invariant: a prediction changes nothing, and costs a small node one comparison.

use super::Node;
use super::slot::{SLOT_BYTES, State};
use crate::protocol::Request;
use crate::protocol::recency::UseTime;
use dcc_model::key::Key;

/// A node with this few slots fits in the processor's cache, so even a walk over all of them is short.
const SMALL_NODE_SLOTS: u32 = 16_384;

/// Above this many slots, finding the ranks for one batch of touches can take a millisecond.
const LARGE_NODE_SLOTS: u32 = 32_768;

/// Each of these takes about half a millisecond in a large node.
const REHASHED_KEYS_MAX: usize = 2048;
const EVICTIONS_MAX: usize = 512;

impl Node {
    /// Whether a request is a write that may rebuild a large hash table, or evict many entries.
    #[inline]
    pub fn is_long_write(&self, request: &Request<'_>) -> bool {
        self.memory.len() > SMALL_NODE_SLOTS
            && match request {
                Request::Write { write, .. } => self.is_long_to_store(write.key, write.value_bytes()),
                Request::Update { item, .. } => self.is_long_to_store(item.key, item.content.value_bytes().len()),
                _ => false,
            }
    }

    fn is_long_to_store(&self, key: Key<'_>, value_bytes: usize) -> bool {
        let Some(index) = self.index_of(self.partition_of(key)) else {
            return false;
        };
        let table = &self.partitions[index].table;
        if table.len() == table.capacity() && table.len() > REHASHED_KEYS_MAX && self.find(key).is_none() {
            return true;
        }

        let wanted_bytes = self.memory.bytes_used() + key.bytes().len() + value_bytes;
        let missing_bytes = wanted_bytes.saturating_sub(self.bytes_for_entries());
        missing_bytes > EVICTIONS_MAX * SLOT_BYTES && self.needs_many_evictions(key, missing_bytes)
    }

    #[cold]
    fn needs_many_evictions(&self, key: Key<'_>, missing_bytes: usize) -> bool {
        let replaced = self.find(key);
        let victims = self.memory.oldest_first(State::Live).take(EVICTIONS_MAX);

        let mut freed_bytes = 0;
        replaced.into_iter().chain(victims).all(|slot_id| {
            freed_bytes += self.memory.bytes_of(slot_id);
            freed_bytes < missing_bytes
        })
    }

    /// Whether too many entries may have been used since this time for a short walk over them.
    pub fn has_many_uses_since(&self, time: UseTime) -> bool {
        let uses = self.use_clock().0.saturating_sub(time.0);
        uses.min(self.memory.len().into()) > u64::from(SMALL_NODE_SLOTS)
    }

    /// Whether one batch of touches can be long work for nodes of this size.
    pub const fn has_long_touch_batches(&self) -> bool {
        self.memory.len() > LARGE_NODE_SLOTS
    }
}
