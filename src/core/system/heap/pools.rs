//! Growing, compacting and releasing the pools of a heap.
//! ```text
//!   too little is free  ->  grow: adds a pool
//!   too much is free    ->  slide: compacts a pool, if its blocks may move
//!                           purge: returns unused pools and pages to the operating system
//! ```

use std::ptr::NonNull;

use super::lists::Lists;
use super::{
    BLOCK_BYTES_MIN, Block, FREE, FREE_BEFORE, HEADER_BYTES, Heap, LENGTH_SHIFT, OWNER_SHIFT, POOL_BITS,
    POOL_EXTRA_BYTES, POOL_SHIFT, PURGED, Pool, UNIT, pages,
};

/// A shorter free block is not worth a system call.
const PURGED_FROM_BYTES: usize = 16 * 1024;

impl<const MOVES: bool> Heap<MOVES> {
    /// Adds a pool with room for at least `len` bytes. Returns false, and changes nothing, if there is no memory.
    #[cold]
    pub fn grow(&mut self, len: usize) -> bool {
        let need = Self::block_bytes(len) + POOL_EXTRA_BYTES;
        let bytes = if need <= self.pool_bytes {
            self.pool_bytes
        } else {
            need.next_multiple_of(pages::PAGE_BYTES_MIN)
        };
        if self.lists.is_none() {
            let Some(lists) = Lists::new() else { return false };
            self.lists = Some(lists);
        }
        let number = self.pools.iter().rposition(Option::is_none).unwrap_or(self.pools.len());
        if number >= 1 << POOL_BITS || (number == self.pools.len() && self.pools.try_reserve(1).is_err()) {
            return false;
        }
        let Some(start) = pages::map(bytes) else { return false };
        let length = bytes - POOL_EXTRA_BYTES;
        let pool = Pool {
            start,
            bytes,
            free_bytes: 0,
            resident_bytes: 0,
            is_dense: true,
        };
        if number == self.pools.len() {
            self.pools.push(Some(pool));
        } else {
            self.pools[number] = Some(pool);
        }
        self.bytes += bytes;
        // Safety: the memory is fresh, and has room for the first block and the sentinel header.
        #[expect(unsafe_code, reason = "blocks are raw memory")]
        unsafe {
            let block: Block = start.cast::<u64>().add(1);
            // Fresh memory has no pages yet.
            *block = FREE | PURGED | (number as u64) << POOL_SHIFT | ((length / UNIT) as u64) << LENGTH_SHIFT;
            *Self::after(block, length) = FREE_BEFORE;
            self.list(block, length);
        }
        true
    }

    /// Releases free pools and the pages of long free blocks, until at most `free_bytes_max` free bytes are resident.
    #[cold]
    pub fn purge(&mut self, free_bytes_max: usize) {
        for number in 0..self.pools.len() {
            if self.resident_bytes <= free_bytes_max {
                return;
            }
            if self.pools[number].as_ref().is_some_and(|pool| pool.resident_bytes > 0) {
                self.purge_pool(number);
            }
        }
    }

    /// Purges down to the heap's own limit on free memory.
    pub fn tighten(&mut self) {
        self.purge(self.free_bytes_max());
    }

    /// The pool with the most resident free memory, among those in which `slide` would coalesce at least `bytes`.
    /// `None` if none is worth compacting.
    pub fn loosest(&self, bytes: usize) -> Option<usize> {
        let loose = |(number, pool): (usize, &Option<Pool>)| {
            let pool = pool
                .as_ref()
                .filter(|pool| !pool.is_dense && pool.free_bytes >= bytes)?;
            (pool.resident_bytes >= pool.bytes / 16).then_some((pool.resident_bytes, number))
        };
        self.pools
            .iter()
            .enumerate()
            .filter_map(loose)
            .max()
            .map(|(_, number)| number)
    }

    /// Compacts a pool: moves its blocks to the start, leaving one free block at the end, which is purged if too much
    /// is free. Calls `moved` with the owner id and new address of each moved block.
    pub fn slide(&mut self, number: usize, mut moved: impl FnMut(u32, NonNull<u8>)) {
        assert!(MOVES, "this heap's blocks cannot move");
        let Some(pool) = self.pools.get(number).and_then(Option::as_ref) else {
            return;
        };
        let start = pool.start;
        let bytes = pool.bytes;
        // Safety: headers lead from the first block to the end of the pool. Each block moves towards the start, over
        // free or already moved memory, and its owner gets the new address before any other access.
        #[expect(unsafe_code, reason = "blocks are raw memory")]
        unsafe {
            let mut from: Block = start.cast::<u64>().add(1);
            let mut to = from;
            let end: Block = start.byte_add(bytes - HEADER_BYTES).cast();
            while from < end {
                let length = Self::length(from);
                if *from & FREE != 0 {
                    self.unlist(from);
                } else {
                    if from != to {
                        std::ptr::copy(from.cast::<u8>(), to.cast::<u8>(), length);
                        moved((*to >> OWNER_SHIFT) as u32, NonNull::new_unchecked(to.add(1).cast()));
                    }
                    *to &= !FREE_BEFORE;
                    to = Self::after(to, length);
                }
                from = Self::after(from, length);
            }
            let left = end as usize - to as usize;
            *end = (*end & !FREE_BEFORE) | if left > 0 { FREE_BEFORE } else { 0 };
            if left > 0 {
                *to = FREE | (number as u64) << POOL_SHIFT | ((left / UNIT) as u64) << LENGTH_SHIFT;
                self.list(to, left);
            }
        }
        self.pool(number).is_dense = true;
        if self.is_loose() {
            self.purge_pool(number);
        }
    }

    pub(super) fn unmap(&mut self, number: usize) {
        if let Some(pool) = self.pools[number].take() {
            self.bytes -= pool.bytes;
            pages::unmap(pool.start, pool.bytes);
        }
        while self.pools.last().is_some_and(Option::is_none) {
            self.pools.pop();
        }
    }

    pub(super) fn purge_pool(&mut self, number: usize) {
        let Some(pool) = self.pools[number].as_ref() else {
            return;
        };
        let start = pool.start;
        let bytes = pool.bytes;
        if bytes < pages::mapped_from_bytes() && pool.free_bytes + POOL_EXTRA_BYTES < bytes {
            return;
        }
        // Safety: headers lead from the first block to the end. A free block's interior is never read.
        #[expect(unsafe_code, reason = "blocks are raw memory")]
        unsafe {
            let mut block: Block = start.cast::<u64>().add(1);
            let end: Block = start.byte_add(bytes - HEADER_BYTES).cast();
            while block < end {
                let length = Self::length(block);
                if *block & (FREE | PURGED) == FREE && length + POOL_EXTRA_BYTES == bytes {
                    self.unlist(block);
                    return self.unmap(number);
                }
                if *block & (FREE | PURGED) == FREE && length >= PURGED_FROM_BYTES {
                    // The header, the links and the trailing length stay.
                    let interior = block.cast::<u8>().add(BLOCK_BYTES_MIN);
                    if pages::purge(interior, length - BLOCK_BYTES_MIN - HEADER_BYTES) {
                        self.unlist(block);
                        *block |= PURGED;
                        self.list(block, length);
                    }
                }
                block = Self::after(block, length);
            }
        }
    }
}
