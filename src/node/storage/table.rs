//! Key lookup: each partition of a node has a hash table of its slots.
//! ```text
//!   key  ->  hash  ->  half of it, spread over all bits  ->  a bucket in the partition's table  ->  a slot index
//! ```

use super::allocators::Table;
use super::memory::Memory;
use super::slot::SlotId;
use dcc_core::system::prefetch::prefetch;
use dcc_model::hash::KeyHash;
use dcc_model::key::Key;

/// A table whose capacity exceeds this many times its entries is rebuilt smaller.
const SPARSE_FACTOR: usize = 8;
/// The smallest capacity of an allocated table, and its size: 4 indexes and 20 bytes of tags.
const TABLE_CAPACITY_MIN: usize = 3;
pub(super) const TABLE_BYTES_MIN: usize = 36;
/// This many slots and keys fit in the processor's first cache.
const PRELOADED_KEYS: usize = 64;

impl Memory {
    /// Adds the index of a new slot.
    #[inline]
    pub(super) fn add_to_table(&self, table: &mut Table, hash: KeyHash, slot_id: SlotId) {
        table.insert_unique(spread(hash), slot_id, |&slot_id| {
            spread(KeyHash::of(self.slot(slot_id).key()))
        });
    }

    /// Removes the index of a slot.
    #[inline]
    pub(super) fn remove_from_table(table: &mut Table, hash: KeyHash, slot_id: SlotId) {
        prefetch_bucket(table, hash);
        if let Ok(found) = table.find_entry(spread(hash), |&other| other == slot_id) {
            found.remove();
        }
    }

    /// Updates the index of a slot that has moved.
    #[inline]
    pub(super) fn renumber(table: &mut Table, hash: KeyHash, before: SlotId, slot_id: SlotId) {
        if let Some(stored_id) = table.find_mut(spread(hash), |&other| other == before) {
            *stored_id = slot_id;
        }
    }

    /// Shrinks a table that is far larger than it needs to be.
    #[inline]
    pub(super) fn shrink_table(&mut self, table: &mut Table) {
        if table.len() * SPARSE_FACTOR < table.capacity() && table.capacity() > TABLE_CAPACITY_MIN {
            // If the allocation fails, keep the table as it is.
            if let Some(smaller) = Self::table_for((table.len() * 2).max(TABLE_CAPACITY_MIN)) {
                self.rebuild(table, smaller);
            }
        }
    }

    /// Finds a key that has this hash and satisfies the predicate.
    pub(super) fn find_hash_where(
        &self,
        table: &Table,
        hash: KeyHash,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Option<SlotId> {
        let is_match =
            |&slot_id: &SlotId| KeyHash::of(self.slot(slot_id).key()) == hash && is_wanted(self.slot(slot_id).key());
        table.find(spread(hash), is_match).copied()
    }

    /// All slots whose keys have this hash.
    pub(super) fn slots_with_hash<'m>(&'m self, table: &'m Table, hash: KeyHash) -> impl Iterator<Item = SlotId> + 'm {
        table
            .iter_hash(spread(hash))
            .copied()
            .filter(move |&slot_id| KeyHash::of(self.slot(slot_id).key()) == hash)
    }

    /// Finds the slot that `is_wanted` accepts, among those whose keys may have this hash.
    #[inline]
    pub(super) fn find_where(
        &self,
        table: &Table,
        hash: KeyHash,
        is_wanted: impl Fn(SlotId) -> bool,
    ) -> Option<SlotId> {
        table.find(spread(hash), |&slot_id| is_wanted(slot_id)).copied()
    }

    /// Finds a key. Does not affect LRU order.
    #[inline(always)]
    pub(super) fn find(&self, table: &Table, key: Key<'_>) -> Option<SlotId> {
        let bytes = key.bytes();
        prefetch_bucket(table, key.hash());
        let has_key = move |&slot_id: &SlotId| {
            let slot = self.slot(slot_id);
            slot.prefetch_value();
            slot.key() == bytes
        };
        table.find(spread(key.hash()), has_key).copied()
    }

    /// Makes room for one more key. False when a larger table cannot be allocated.
    #[inline]
    pub(super) fn make_room_in(&mut self, table: &mut Table) -> bool {
        table.len() < table.capacity() || self.grow_table(table)
    }

    #[cold]
    pub(super) fn grow_table(&mut self, table: &mut Table) -> bool {
        let larger = self
            .allocators
            .take_table()
            .filter(|reserved| reserved.capacity() > table.len());
        match larger.or_else(|| Self::table_for(Self::capacity_after(table))) {
            Some(larger) => {
                self.rebuild(table, larger);
                true
            }
            None => false,
        }
    }

    /// The next capacity of a full table. A table that is full of deleted buckets is rebuilt at its size, not doubled.
    pub(super) fn capacity_after(table: &Table) -> usize {
        let full = table.num_buckets() * 7 / 8;
        if table.len() < full - full / 16 {
            full
        } else {
            table.len() + 1
        }
    }

    /// An empty table of this capacity, if there is memory.
    pub(super) fn table_for(capacity: usize) -> Option<Table> {
        let mut table = Table::new();
        table.try_reserve(capacity, |_| 0).ok()?;
        Some(table)
    }

    pub(super) fn rebuild(&mut self, table: &mut Table, mut rebuilt: Table) {
        let before = table.allocation_size();
        let hash = |&slot_id: &SlotId| spread(KeyHash::of(self.slot(slot_id).key()));
        let mut slot_ids = table.iter();

        while slot_ids.len() > 0 {
            // The keys are scattered. Loading several before hashing them lets their cache misses overlap.
            for &slot_id in slot_ids.clone().take(PRELOADED_KEYS) {
                std::hint::black_box(self.slot(slot_id).key().first().copied());
            }
            for slot_id in slot_ids.by_ref().take(PRELOADED_KEYS) {
                rebuilt.insert_unique(hash(slot_id), *slot_id, hash);
            }
        }

        *table = rebuilt;
        self.account(before, table.allocation_size());
    }
}

/// Loads a key's bucket while its tag is still on its way. A lookup alone would wait for one, and then for the other.
#[inline(always)]
fn prefetch_bucket(table: &Table, hash: KeyHash) {
    let index = spread(hash) as usize & table.num_buckets().wrapping_sub(1);
    table.get_bucket(index).inspect(|&bucket| prefetch(bucket));
}

/// The table picks a bucket by the low bits and filters by the top 7, but within a partition all hashes have the same
/// top bits. So half of the hash is spread over all bits.
#[inline]
const fn spread(hash: KeyHash) -> u64 {
    (hash.low_half() as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}
