//! A hash table in parts that grow one at a time, because a hit that rehashed a whole large table would keep the GIL long.

use hashbrown::HashTable;

/// There is a shard for every so many bytes of the limit. Rehashing one then takes under a millisecond.
const BYTES_PER_SHARD: usize = 4 << 20;
const SHARDS_MAX: usize = 4096;

/// The bits of a hash from this one on select the shard. A shard uses lower ones, and the top seven.
const SHARD_SHIFT: u32 = 24;

pub(super) struct Shards<T> {
    /// Their number is a power of two, or 0 before [`Shards::allocate`].
    tables: Box<[HashTable<T>]>,
    len: usize,
    bytes: usize,
    /// The position of [`Shards::advance_hand`].
    hand_shard: usize,
    hand_bucket: usize,
}

impl<T> Default for Shards<T> {
    fn default() -> Self {
        Self {
            tables: Box::default(),
            len: 0,
            bytes: 0,
            hand_shard: 0,
            hand_bucket: 0,
        }
    }
}

impl<T> Shards<T> {
    /// Creates the shards for items of up to `limit` bytes in all, unless they exist. An insertion needs them.
    pub(super) fn allocate(&mut self, limit: usize) {
        if self.tables.is_empty() {
            let count = limit.div_ceil(BYTES_PER_SHARD).next_power_of_two().min(SHARDS_MAX);
            self.tables = (0..count).map(|_| HashTable::new()).collect();
            self.bytes = size_of_val(&*self.tables);
        }
    }

    #[inline(always)]
    const fn index_of(&self, hash: u64) -> usize {
        (hash >> SHARD_SHIFT) as usize & self.tables.len().wrapping_sub(1)
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The bytes that would be allocated with one more item of this hash.
    pub(super) fn bytes_with(&self, hash: u64) -> usize {
        let table = &self.tables[self.index_of(hash)];
        if table.len() < table.capacity() {
            return self.bytes;
        }
        self.bytes + table.allocation_size().max(5 * size_of::<T>())
    }

    #[inline(always)]
    pub(super) fn find_mut(&mut self, hash: u64, is_match: impl FnMut(&T) -> bool) -> Option<&mut T> {
        self.tables.get_mut(self.index_of(hash))?.find_mut(hash, is_match)
    }

    pub(super) fn insert(&mut self, item: T, hash_of: impl Fn(&T) -> u64) {
        let table = &mut self.tables[self.index_of(hash_of(&item))];
        self.bytes -= table.allocation_size();
        table.insert_unique(hash_of(&item), item, hash_of);
        self.bytes += table.allocation_size();
        self.len += 1;
    }

    pub(super) fn remove(&mut self, hash: u64, is_match: impl FnMut(&T) -> bool) -> Option<T> {
        let table = self.tables.get_mut(self.index_of(hash))?;
        let (item, _) = table.find_entry(hash, is_match).ok()?.remove();
        self.len -= 1;
        Some(item)
    }

    /// Moves the hand to the next item, and removes that if `should_remove` says so. Needs an item.
    pub(super) fn advance_hand(&mut self, should_remove: impl Fn(&T) -> bool) -> Option<T> {
        loop {
            self.hand_bucket += 1;
            if self.hand_bucket >= self.tables[self.hand_shard].num_buckets() {
                self.hand_shard = (self.hand_shard + 1) % self.tables.len();
                self.hand_bucket = 0;
            }

            if let Ok(found) = self.tables[self.hand_shard].get_bucket_entry(self.hand_bucket) {
                let (item, _) = should_remove(found.get()).then(|| found.remove())?;
                self.len -= 1;
                return Some(item);
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.tables.iter().flatten()
    }

    pub(super) fn into_items(self) -> impl Iterator<Item = T> {
        self.tables.into_iter().flatten()
    }
}
