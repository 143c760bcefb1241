//! Shared reads, which leave the node unchanged so that threads can run them in parallel. `system/read_mostly.rs` logs
//! their hits and replays them here.
//!
//! Invariant: a shared read and the replay of its hit have the same effect as [`Node::get`].

use super::slot::State;
use super::{Node, Visitor};
use dcc_core::system::read_mostly::{Hit, Replay};
use dcc_core::values::borrowed::BorrowedValue;
use dcc_model::key::Key;
use dcc_model::known::{Known, Read};

/// A thread's log has an entry for every so many bytes of the node, so it takes less than a hundredth of them.
const BYTES_PER_LOGGED_HIT: usize = 16 << 10;

/// The bounds of a log's length. The upper one keeps a replay short, and a log within the processor's cache.
const LOG_LEN_MIN: usize = 7;
const LOG_LEN_MAX: usize = 3584;

impl Node {
    /// Reads as [`Node::get`] does. With `promote`, a hit is returned for the caller to replay.
    #[inline(always)]
    pub fn get_shared(&self, key: Key<'_>, promote: bool, visit: &mut (impl Visitor + ?Sized)) -> (Read, Option<Hit>) {
        let miss = |known, synced| (Read { known, synced }, None);
        let Some(index) = self.index_of(self.partition_of(key)) else {
            return miss(Known::Nothing, false);
        };

        let partition = &self.partitions[index];
        let synced = partition.has_authority();
        let Some(slot_id) = self.memory.find(&partition.table, key) else {
            return miss(Known::Nothing, synced);
        };

        let slot = self.memory.slot(slot_id);
        let (version, ttl_bytes) = slot.version_and_value_offset();
        if slot.state() != State::Live {
            return miss(Known::Marker(version), synced);
        }

        let read = Read {
            known: Known::Live(version),
            synced,
        };
        match slot.share(ttl_bytes) {
            Some(share) => visit(read, BorrowedValue::Shared(share)),
            None => visit(read, BorrowedValue::Locked(slot.value(ttl_bytes))),
        }

        let hit = Hit {
            slot: slot_id,
            hash: key.hash(),
        };
        (read, promote.then_some(hit))
    }
}

impl Replay for Node {
    #[inline]
    fn log_len_max(&self) -> usize {
        (self.bytes_max / BYTES_PER_LOGGED_HIT).clamp(LOG_LEN_MIN, LOG_LEN_MAX)
    }

    fn replay(&mut self, hits: impl Iterator<Item = Hit>, count: u64) {
        self.stats.hits += count;
        for hit in hits {
            self.memory.promote(hit.slot);
        }
    }
}
