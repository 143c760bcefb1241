//! Growing, compacting and releasing the pools of a heap.
//! ```text
//!   too little is free  ->  grow: adds a pool
//!   too much is free    ->  compact_pool: if its blocks may move
//!                           purge: returns unused pools and pages to the operating system
//! ```

use std::ptr::NonNull;

use super::lists::FreeLists;
use super::{
    BLOCK_BYTES_MIN, Block, FREE, FREE_BEFORE, HEADER_BYTES, Heap, OWNER_SHIFT, POOL_BITS, POOL_OVERHEAD_BYTES, PURGED,
    Pool, free_header, pages, recycled,
};

/// A shorter free block is not worth a system call.
const PURGE_BYTES_MIN: usize = 16 * 1024;
/// With more pools in the process, no block gets a short pool of its own. Linux allows a process 65,530 mappings by
/// default, and a node of 64 GiB would run out of pool indexes.
pub(super) const OWN_POOLS_MAX: usize = 8_192;

impl<const MOVES: bool> Heap<MOVES> {
    /// Adds a pool with room for at least `len` bytes. Returns false, and changes nothing, if there is no memory.
    #[cold]
    pub fn grow(&mut self, len: usize) -> bool {
        if len > Self::ALLOCATION_BYTES_MAX {
            return false;
        }
        let block_bytes = Self::block_bytes(len);
        let bytes = self.next_pool_bytes(block_bytes);

        if self.lists.is_none() {
            let Some(lists) = FreeLists::new() else { return false };
            self.lists = Some(lists);
        }
        let pool_index = self.pools.iter().rposition(Option::is_none).unwrap_or(self.pools.len());
        if pool_index >= 1 << POOL_BITS || (pool_index == self.pools.len() && self.pools.try_reserve(1).is_err()) {
            return false;
        }

        let start = if self.recycles {
            recycled::take(bytes)
        } else {
            pages::map(bytes, false)
        };
        let Some(start) = start else { return false };
        let length = bytes - POOL_OVERHEAD_BYTES;
        let pool = Pool {
            start,
            bytes,
            free_bytes: 0,
            resident_bytes: 0,
            is_compact: true,
        };
        if pool_index == self.pools.len() {
            self.pools.push(Some(pool));
        } else {
            self.pools[pool_index] = Some(pool);
        }
        self.bytes += bytes;

        // Safety: the memory is unused, and has room for the first block and the sentinel header.
        #[expect(unsafe_code, reason = "blocks are raw memory")]
        unsafe {
            let block: Block = start.cast::<u64>().add(1);
            // Fresh memory has no pages yet. Recycled memory may have, but less than a page cannot be released.
            let is_resident = self.recycles && length - block_bytes >= pages::page_bytes();
            *block = free_header(pool_index, length) | if is_resident { 0 } else { PURGED };
            *Self::after(block, length) = FREE_BEFORE;
            self.link(block, length);
        }
        true
    }

    /// The size of a new pool for a block of this size. Room that is too short for another such block would be wasted:
    /// a pool of 32 KiB holds only two blocks of 11 KiB.
    fn next_pool_bytes(&self, block_bytes: usize) -> usize {
        let is_long = block_bytes > (self.pool_bytes / 4).max(4 * pages::page_bytes());
        let blocks_bytes = if self.recycles && is_long && recycled::allocations() < OWN_POOLS_MAX {
            // In a pool of its own, all its pages can be reused when it is freed. Rounding adds less than a quarter.
            block_bytes
        } else if block_bytes > pages::PAGE_BYTES_MIN && self.bytes >= 4 * self.pool_bytes {
            // In a smaller heap, a longer pool alone would exceed the limit on free memory.
            self.pool_bytes.next_multiple_of(block_bytes)
        } else {
            block_bytes.max(self.pool_bytes - POOL_OVERHEAD_BYTES)
        };

        let page_bytes = if self.recycles {
            pages::page_bytes()
        } else {
            pages::PAGE_BYTES_MIN
        };
        (blocks_bytes + POOL_OVERHEAD_BYTES).next_multiple_of(page_bytes)
    }

    /// Releases free pools and the pages of long free blocks, until at most `free_bytes_max` free bytes are resident.
    #[cold]
    pub fn purge(&mut self, free_bytes_max: usize) {
        for pool_index in 0..self.pools.len() {
            if self.resident_bytes <= free_bytes_max {
                return;
            }
            if self.pools[pool_index]
                .as_ref()
                .is_some_and(|pool| pool.resident_bytes > 0)
            {
                self.purge_pool(pool_index);
            }
        }
    }

    /// Purges down to the heap's own limit on free memory.
    pub fn trim(&mut self) {
        self.purge(self.free_bytes_max());
    }

    /// The pool with the most resident free memory, among those in which `compact_pool` would coalesce at least
    /// `bytes`. `None` if none is worth compacting.
    pub fn most_fragmented_pool(&self, bytes: usize) -> Option<usize> {
        let candidates = self.pools.iter().enumerate().filter_map(|(pool_index, pool)| {
            let pool = pool.as_ref()?;
            let would_coalesce = !pool.is_compact && pool.free_bytes >= bytes;
            let is_worthwhile = pool.resident_bytes >= pool.bytes / 16;
            (would_coalesce && is_worthwhile).then_some((pool.resident_bytes, pool_index))
        });
        candidates.max().map(|(_, pool_index)| pool_index)
    }

    /// Compacts a pool: moves its blocks to the start, leaving one free block at the end, which is purged if too much
    /// is free. Calls `on_move` with the owner id and new address of each moved block.
    ///
    /// # Safety
    /// No block of the pool is borrowed, and the old addresses are not used again. `on_move` does not panic, which
    /// would leave the pool half compacted.
    #[expect(unsafe_code, reason = "it invalidates the addresses of blocks")]
    pub unsafe fn compact_pool(&mut self, pool_index: usize, mut on_move: impl FnMut(u32, NonNull<u8>)) {
        assert!(MOVES, "this heap's blocks cannot move");
        let Some(pool) = self.pools.get(pool_index).and_then(Option::as_ref) else {
            return;
        };
        let start = pool.start;
        let bytes = pool.bytes;

        // Safety: headers lead from the first block to the end of the pool. Each block moves towards the start, over
        // free or already moved memory, and its owner gets the new address before any other access.
        unsafe {
            let mut from: Block = start.cast::<u64>().add(1);
            let mut to = from;
            let end: Block = start.byte_add(bytes - HEADER_BYTES).cast();

            while from < end {
                let length = Self::length(from);
                if *from & FREE != 0 {
                    self.unlink(from);
                } else {
                    if from != to {
                        std::ptr::copy(from.cast::<u8>(), to.cast::<u8>(), length);
                        on_move((*to >> OWNER_SHIFT) as u32, NonNull::new_unchecked(to.add(1).cast()));
                    }
                    *to &= !FREE_BEFORE;
                    to = Self::after(to, length);
                }
                from = Self::after(from, length);
            }

            let rest_bytes = end as usize - to as usize;
            *end = (*end & !FREE_BEFORE) | if rest_bytes > 0 { FREE_BEFORE } else { 0 };
            if rest_bytes > 0 {
                *to = free_header(pool_index, rest_bytes);
                self.link(to, rest_bytes);
            }
        }

        self.pool(pool_index).is_compact = true;
        if self.has_excess_free_memory() {
            self.purge_pool(pool_index);
        }
    }

    /// Releases a pool.
    ///
    /// # Safety
    /// None of its blocks is in use or in a free list.
    #[expect(unsafe_code, reason = "the caller must know that it is unused")]
    pub(super) unsafe fn unmap(&mut self, pool_index: usize) {
        if let Some(pool) = self.pools[pool_index].take() {
            self.bytes -= pool.bytes;
            // Safety: guaranteed by the caller.
            unsafe { self.release_pages(&pool) };
        }

        while self.pools.last().is_some_and(Option::is_none) {
            self.pools.pop();
        }
    }

    /// # Safety
    /// The pool is of this heap, and is never used again.
    #[expect(unsafe_code, reason = "the caller must know that it is unused")]
    pub(super) unsafe fn release_pages(&self, pool: &Pool) {
        if self.recycles {
            // Safety: `grow` took the pool from there, with this size.
            return unsafe { recycled::give(pool.start, pool.bytes) };
        }
        // Safety: `grow` mapped the pool with this size.
        unsafe { pages::unmap(pool.start, pool.bytes, false) };
    }

    fn purge_pool(&mut self, pool_index: usize) {
        let Some(pool) = self.pools[pool_index].as_ref() else {
            return;
        };
        let start = pool.start;
        let bytes = pool.bytes;
        if bytes < pages::mapped_bytes_min() && pool.free_bytes + POOL_OVERHEAD_BYTES < bytes {
            return;
        }

        // Safety: headers lead from the first block to the end. A free block's interior is never read.
        #[expect(unsafe_code, reason = "blocks are raw memory")]
        unsafe {
            let mut block: Block = start.cast::<u64>().add(1);
            let end: Block = start.byte_add(bytes - HEADER_BYTES).cast();

            while block < end {
                let length = Self::length(block);
                let is_purgeable = *block & (FREE | PURGED) == FREE;

                if is_purgeable && length + POOL_OVERHEAD_BYTES == bytes {
                    self.unlink(block);
                    return self.unmap(pool_index);
                }
                if is_purgeable && length >= PURGE_BYTES_MIN {
                    // The header, the links and the trailing length stay.
                    let interior = block.cast::<u8>().add(BLOCK_BYTES_MIN);
                    if pages::purge(interior, length - BLOCK_BYTES_MIN - HEADER_BYTES) {
                        self.unlink(block);
                        *block |= PURGED;
                        self.link(block, length);
                    }
                }
                block = Self::after(block, length);
            }
        }
    }
}
