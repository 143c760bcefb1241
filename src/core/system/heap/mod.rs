//! A private memory allocator for one node. It takes pools from the operating system, and returns pools and pages to
//! it. Free blocks are coalesced, and indexed by length in two levels (TLSF; Masmano et al., 2004).
//! ```text
//!   heap:   pool 0  [ block | free | block | block | free        ]      from the operating system, by mmap
//!           pool 1  [ block | block | free                       ]
//!
//!   block:  [ header 8 | bytes .. ]          free:  [ header 8 | next | previous | .. | its length 8 ]
//!           its length, its pool, its owner's id
//! ```
//! Invariants: any allocation can fail, and then changes nothing. A block's only overhead is its header. Free memory is
//! counted exactly, so the owner can bound it: with `compact_pool` if blocks may move, and otherwise by releasing
//! pages.
//!
//! A heap is not thread-safe: only its owner uses it.

mod lists;
mod pages;
mod pools;
pub(super) mod recycled;

use std::ptr::NonNull;

use lists::FreeLists;

/// The granularity of block lengths and offsets.
const UNIT: usize = 16;
/// The size of a block's header.
pub const HEADER_BYTES: usize = 8;
/// A free block has room for its header, two links and its length.
const BLOCK_BYTES_MIN: usize = 32;
/// A pool starts with 8 bytes of padding, and ends with the header of a sentinel block that is never free.
const POOL_OVERHEAD_BYTES: usize = 16;
/// How many blocks are tried in a list whose blocks may be too short.
const PROBES_MAX: usize = 4;
/// Whenever small values have filled this much fresh memory, four times as much of [`recycled`] is released. They evict
/// large values as they grow, so releasing only as much would leave it full. Releasing all would end most reuse.
const FRESH_STEP_BYTES: usize = 32 * 1024;

// A header, from its lowest bit: three flags, the pool's index, the length in units and, if blocks move, the owner's
// id.
const FREE: u64 = 1;
const FREE_BEFORE: u64 = 2;
/// The whole pages within the block were released.
const PURGED: u64 = 4;
const POOL_SHIFT: u32 = 3;
const POOL_BITS: u32 = 18;
const POOL_MASK: u64 = ((1 << POOL_BITS) - 1) << POOL_SHIFT;
const LENGTH_SHIFT: u32 = POOL_SHIFT + POOL_BITS;
/// The width of a used block's length field, in heaps whose blocks carry an owner id.
const MOVABLE_LENGTH_BITS: u32 = 11;
const OWNER_SHIFT: u32 = LENGTH_SHIFT + MOVABLE_LENGTH_BITS;

/// The longest allocation of a heap whose blocks move. Its block may be one unit longer than needed, because such a
/// remainder is too short to be split off.
pub const MOVING_BYTES_MAX: usize = ((1 << MOVABLE_LENGTH_BITS) - 2) * UNIT - HEADER_BYTES;

/// The offsets of a free block's links, in words from its header.
const NEXT_LINK: usize = 1;
const PREVIOUS_LINK: usize = 2;

const ROWS: usize = 16;
const COLUMNS: usize = 8;

/// A pointer to a block's header.
type Block = *mut u64;

/// The length field of a header.
#[inline]
const fn length_bits(length: usize) -> u64 {
    ((length / UNIT) as u64) << LENGTH_SHIFT
}

/// The header of a free block.
#[inline]
const fn free_header(pool_index: usize, length: usize) -> u64 {
    FREE | (pool_index as u64) << POOL_SHIFT | length_bits(length)
}

struct Pool {
    start: *mut u8,
    bytes: usize,
    /// The bytes in free blocks.
    free_bytes: usize,
    /// The bytes in free blocks whose pages were not released.
    resident_bytes: usize,
    /// All free memory is in one block at the end.
    is_compact: bool,
}

/// The heap. With `MOVES`, each block carries its owner's id, and `compact_pool` compacts the blocks.
pub struct Heap<const MOVES: bool> {
    pools: Vec<Option<Pool>>,
    lists: Option<Box<FreeLists>>,
    pool_bytes: usize,
    /// Its pools come from [`recycled`], and return there as soon as they are unused.
    recycles: bool,
    /// The total size of all pools.
    bytes: usize,
    free_bytes: usize,
    resident_bytes: usize,
}

// Safety: a heap owns its pools exclusively.
#[expect(unsafe_code, reason = "the pools are owned")]
unsafe impl<const MOVES: bool> Send for Heap<MOVES> {}

impl<const MOVES: bool> Heap<MOVES> {
    /// A longer allocation fails, because its block's length would overflow.
    const ALLOCATION_BYTES_MAX: usize = if MOVES { MOVING_BYTES_MAX } else { isize::MAX as usize };

    /// An empty heap for an owner of `bytes_max` bytes. A pool is 1/64 of that, clamped to 32 KiB..1 MiB and to at most
    /// an eighth. Pools are larger if there would otherwise be too many, or to fill a page of 64 KiB.
    pub fn new(bytes_max: usize) -> Self {
        let pool_bytes = (bytes_max / 64).min(1 << 20).max(pages::mapped_bytes_min());
        let pool_bytes = pool_bytes.min(bytes_max / 8).max(pages::PAGE_BYTES_MIN);
        let pool_bytes = pool_bytes.max(bytes_max >> (POOL_BITS - 1)).next_power_of_two();
        Self::with_pool_bytes(pool_bytes)
    }

    /// Like [`Heap::new`], for large values. It shares freed pages with the other such heaps of the process.
    pub(crate) fn recycling(bytes_max: usize) -> Self {
        let mut heap = Self::new(bytes_max);
        heap.recycles = true;
        heap
    }

    /// An empty heap with pools of `pool_bytes` bytes, which is a multiple of 4 KiB.
    pub(crate) fn with_pool_bytes(pool_bytes: usize) -> Self {
        assert!(pool_bytes.is_multiple_of(pages::PAGE_BYTES_MIN));

        Self {
            pools: Vec::new(),
            lists: None,
            pool_bytes,
            recycles: false,
            bytes: 0,
            free_bytes: 0,
            resident_bytes: 0,
        }
    }

    /// The address of the first pool.
    pub(crate) fn first_pool(&self) -> Option<usize> {
        self.pools.first()?.as_ref().map(|pool| pool.start as usize)
    }

    /// The memory held from the operating system: all pools, minus released pages.
    pub fn bytes_held(&self) -> usize {
        self.bytes - (self.free_bytes - self.resident_bytes)
    }

    /// The limit on free memory: an eighth of the used memory, plus one pool. A sixteenth if blocks do not move,
    /// because releasing their pages copies nothing.
    #[inline]
    fn free_bytes_max(&self) -> usize {
        let used_bytes = self.bytes - self.free_bytes;
        let divisor = if MOVES { 8 } else { 16 };
        used_bytes / divisor + self.pool_bytes
    }

    /// Whether the resident free memory exceeds the limit.
    #[inline]
    pub fn has_excess_free_memory(&self) -> bool {
        self.resident_bytes > self.free_bytes_max()
    }

    /// The free bytes whose pages were not released.
    pub const fn resident_free_bytes(&self) -> usize {
        self.resident_bytes
    }

    /// Whether the heap is so fragmented that a new pool should be the last resort.
    pub fn is_fragmented(&self) -> bool {
        self.free_bytes > self.free_bytes_max()
    }

    /// The block size for an allocation of `len` bytes.
    #[inline]
    const fn block_bytes(len: usize) -> usize {
        let bytes = (len + HEADER_BYTES + UNIT - 1) & !(UNIT - 1);
        if bytes < BLOCK_BYTES_MIN {
            BLOCK_BYTES_MIN
        } else {
            bytes
        }
    }

    /// Allocates `len` bytes, aligned to 16. Returns `None` if no free block is long enough.
    #[inline]
    pub fn allocate(&mut self, len: usize) -> Option<NonNull<u8>> {
        if len > Self::ALLOCATION_BYTES_MAX {
            return None;
        }
        let needed = Self::block_bytes(len);
        let block = self.find(needed)?;

        // Safety: `find` returns a free, listed block that is long enough.
        #[expect(unsafe_code, reason = "blocks are raw memory")]
        unsafe {
            if MOVES && *block & PURGED != 0 && block.addr() % FRESH_STEP_BYTES < needed {
                recycled::release(4 * FRESH_STEP_BYTES);
            }

            self.unlink(block);
            let length = Self::length(block);
            let rest_bytes = length - needed;

            if rest_bytes >= BLOCK_BYTES_MIN {
                let pool_and_purged = *block & (PURGED | POOL_MASK);
                let rest = Self::after(block, needed);
                *rest = FREE | pool_and_purged | length_bits(rest_bytes);
                self.link(rest, rest_bytes);
                Self::set_in_use(block, needed);
            } else {
                *Self::after(block, length) &= !FREE_BEFORE;
                Self::set_in_use(block, length);
            }
            Some(NonNull::new_unchecked(block.add(1).cast()))
        }
    }

    /// Frees an allocation.
    ///
    /// # Safety
    /// It was allocated by this heap and is no longer used.
    #[expect(unsafe_code, reason = "the caller must know that it is unused")]
    #[inline]
    pub unsafe fn free(&mut self, bytes: NonNull<u8>) {
        // Safety: an allocation is preceded by its header, and block lengths lead to the neighbours' headers. A free
        // predecessor stores its length just before this block's header.
        unsafe {
            let mut block: Block = bytes.as_ptr().cast::<u64>().sub(1);
            let mut length = Self::length(block);
            let pool = Self::pool_of(block);
            self.pool(pool).is_compact = false;

            // Coalesce it with its free neighbours.
            let next = Self::after(block, length);
            let is_next_purged = *next & (FREE | PURGED) == FREE | PURGED;
            if *next & FREE != 0 {
                self.unlink(next);
                length += Self::length(next);
            }
            if *block & FREE_BEFORE != 0 {
                let previous_length = *block.sub(1) as usize;
                block = block.byte_sub(previous_length);
                self.unlink(block);
                length += previous_length;
            }

            // A purged block that gains no page stays purged. Otherwise each free beside it would cause a compaction.
            let is_whole_pool = length + POOL_OVERHEAD_BYTES == self.pool(pool).bytes;
            let gains_page = block.addr() / pages::PAGE_BYTES_MIN != next.addr() / pages::PAGE_BYTES_MIN;
            let stays_purged = MOVES && is_next_purged && !gains_page && !is_whole_pool;
            *block = free_header(pool, length) | if stays_purged { PURGED } else { 0 };
            self.link(block, length);

            if is_whole_pool && (self.recycles || self.has_excess_free_memory()) {
                // No block of the pool is in use.
                self.unlink(block);
                self.unmap(pool);
            }
        }
    }

    /// Shrinks an allocation in place, and frees the rest.
    ///
    /// # Safety
    /// It was allocated by this heap, and has at least `len` bytes.
    #[expect(unsafe_code, reason = "the caller must know that the rest is unused")]
    pub unsafe fn shrink(&mut self, bytes: NonNull<u8>, len: usize) {
        let needed = Self::block_bytes(len);

        // Safety: as in `free`; both parts have at least the minimum block size.
        unsafe {
            let block: Block = bytes.as_ptr().cast::<u64>().sub(1);
            let length = Self::length(block);
            if length - needed < BLOCK_BYTES_MIN {
                return;
            }

            let pool = Self::pool_of(block);
            Self::set_length(block, needed);
            let rest = Self::after(block, needed);
            *rest = (pool as u64) << POOL_SHIFT;
            Self::set_length(rest, length - needed);
            self.free(NonNull::new_unchecked(rest.add(1).cast()));
        }
    }

    /// The size to which an allocation can grow in place.
    ///
    /// # Safety
    /// It was allocated by this heap.
    #[expect(unsafe_code, reason = "the header precedes the bytes")]
    #[inline]
    pub unsafe fn capacity_of(&self, bytes: NonNull<u8>) -> usize {
        // Safety: an allocation is preceded by its header.
        unsafe { Self::length(bytes.as_ptr().cast::<u64>().sub(1)) - HEADER_BYTES }
    }

    /// Sets a block's owner id.
    ///
    /// # Safety
    /// It was allocated by a heap whose blocks move.
    #[expect(unsafe_code, reason = "the header precedes the bytes")]
    #[inline]
    pub unsafe fn set_owner(bytes: NonNull<u8>, owner: u32) {
        // Safety: an allocation is preceded by its header.
        unsafe {
            let block: Block = bytes.as_ptr().cast::<u64>().sub(1);
            *block = *block & ((1 << OWNER_SHIFT) - 1) | u64::from(owner) << OWNER_SHIFT;
        }
    }

    fn pool(&mut self, pool_index: usize) -> &mut Pool {
        self.pools[pool_index].as_mut().expect("a block is in a pool")
    }

    /// # Safety
    /// `block` points to a header.
    #[expect(unsafe_code, reason = "blocks are raw memory")]
    #[inline]
    unsafe fn length(block: Block) -> usize {
        // Safety: guaranteed by the caller.
        let header = unsafe { *block };
        let units = header >> LENGTH_SHIFT;
        let units = if MOVES && header & FREE == 0 {
            units & ((1 << MOVABLE_LENGTH_BITS) - 1)
        } else {
            units
        };
        units as usize * UNIT
    }

    /// # Safety
    /// `block` points to a header.
    #[expect(unsafe_code, reason = "blocks are raw memory")]
    #[inline]
    unsafe fn pool_of(block: Block) -> usize {
        // Safety: guaranteed by the caller.
        unsafe { (*block >> POOL_SHIFT) as usize & ((1 << POOL_BITS) - 1) }
    }

    /// Changes the length of a used block, and keeps its owner.
    ///
    /// # Safety
    /// `block` points to a header.
    #[expect(unsafe_code, reason = "blocks are raw memory")]
    #[inline]
    unsafe fn set_length(block: Block, length: usize) {
        let mask = if MOVES {
            ((1 << MOVABLE_LENGTH_BITS) - 1) << LENGTH_SHIFT
        } else {
            u64::MAX << LENGTH_SHIFT
        };
        // Safety: guaranteed by the caller.
        unsafe { *block = *block & !mask | length_bits(length) };
    }

    /// Marks a free block as used, with this length and no owner. Its predecessor is in use, as free blocks coalesce.
    ///
    /// # Safety
    /// `block` points to a header.
    #[expect(unsafe_code, reason = "blocks are raw memory")]
    #[inline]
    unsafe fn set_in_use(block: Block, length: usize) {
        // Safety: guaranteed by the caller.
        unsafe {
            let pool = *block & POOL_MASK;
            *block = pool | length_bits(length);
        }
    }

    /// # Safety
    /// The block and its successor are in the same pool.
    #[expect(unsafe_code, reason = "blocks are raw memory")]
    #[inline]
    const unsafe fn after(block: Block, length: usize) -> Block {
        // Safety: guaranteed by the caller.
        unsafe { block.byte_add(length) }
    }

    /// Panics unless headers, lists and counts agree. Calls `visit` with the owner and address of each used block.
    pub fn check(&self, mut visit: impl FnMut(u32, NonNull<u8>)) {
        let mut free_bytes = 0;
        let mut listed_bytes = 0;
        let mut bytes = 0;

        for (pool_index, pool) in self.pools.iter().enumerate() {
            let Some(pool) = pool else { continue };
            bytes += pool.bytes;
            let mut pool_free_bytes = 0;

            // Safety: headers lead from the first block to the end of the pool.
            #[expect(unsafe_code, reason = "blocks are raw memory")]
            unsafe {
                let mut block: Block = pool.start.cast::<u64>().add(1);
                let end: Block = pool.start.byte_add(pool.bytes - HEADER_BYTES).cast();
                let mut was_free = false;
                while block < end {
                    let length = Self::length(block);
                    assert!(length >= BLOCK_BYTES_MIN, "a block is too short");
                    assert_eq!(Self::pool_of(block), pool_index, "a block is in another pool");
                    assert_eq!(
                        *block & FREE_BEFORE != 0,
                        was_free,
                        "a block's FREE_BEFORE flag is wrong"
                    );
                    assert!(!(was_free && *block & FREE != 0), "two free blocks were not coalesced");

                    was_free = *block & FREE != 0;
                    if was_free {
                        pool_free_bytes += length;
                    } else {
                        visit(
                            (*block >> OWNER_SHIFT) as u32,
                            NonNull::new_unchecked(block.add(1).cast()),
                        );
                    }
                    block = Self::after(block, length);
                }
                assert_eq!(block, end, "blocks do not fill their pool");
            }

            assert_eq!(
                pool_free_bytes, pool.free_bytes,
                "the count of a pool's free bytes is wrong"
            );
            free_bytes += pool_free_bytes;
        }

        for list in self.lists.iter().flat_map(|lists| lists.heads.iter().flatten()) {
            let mut block = *list;
            while !block.is_null() {
                // Safety: every block in a list is free and has links.
                #[expect(unsafe_code, reason = "blocks are raw memory")]
                unsafe {
                    listed_bytes += Self::length(block);
                    block = *block.add(NEXT_LINK) as Block;
                }
            }
        }

        assert_eq!(
            (free_bytes, listed_bytes, bytes),
            (self.free_bytes, self.free_bytes, self.bytes),
            "the counts are wrong"
        );
    }
}

impl<const MOVES: bool> Drop for Heap<MOVES> {
    fn drop(&mut self) {
        for pool in self.pools.iter().flatten() {
            // Safety: the pool's blocks end with the heap.
            #[expect(unsafe_code, reason = "the pools are owned")]
            unsafe {
                self.release_pages(pool);
            }
        }
    }
}

#[cfg(test)]
#[expect(unsafe_code, reason = "the tests use raw blocks")]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::HashMap;

    /// Checks that each owner's block is at its known address, and filled with that owner's byte.
    fn check(heap: &Heap<true>, allocations: &HashMap<u32, (NonNull<u8>, usize)>) {
        let mut visited = 0;
        heap.check(|owner, bytes| {
            let (known, len) = allocations[&owner];
            assert_eq!(bytes, known, "a block is not at its owner's address");
            // Safety: the block is in use and has `len` bytes.
            let bytes = unsafe { std::slice::from_raw_parts(bytes.as_ptr(), len) };
            assert!(bytes.iter().all(|&byte| byte == owner as u8), "a block was overwritten");
            visited += 1;
        });
        assert_eq!(visited, allocations.len(), "a block was lost");
    }

    #[test]
    fn allocation_whose_length_would_overflow_fails() {
        let mut movable = Heap::<true>::new(1 << 26);
        assert!(movable.grow(1));
        assert!(movable.allocate(MOVING_BYTES_MAX + 1).is_none());
        assert!(movable.allocate(MOVING_BYTES_MAX).is_some());
        movable.check(|_, _| {});

        let mut fixed = Heap::<false>::new(1 << 26);
        assert!(fixed.grow(1));
        assert!(fixed.allocate(usize::MAX).is_none());
        assert!(!fixed.grow(usize::MAX));
    }

    #[test]
    fn long_block_gets_its_own_pool_only_while_the_process_has_few_pools() {
        let has_own_pool = || {
            let mut heap = Heap::<false>::recycling(1 << 30);
            assert!(heap.grow(300_000));
            heap.bytes < heap.pool_bytes
        };
        assert!(has_own_pool());

        let bytes = pages::page_bytes();
        let others: Vec<_> = (0..pools::OWN_POOLS_MAX).map(|_| recycled::take(bytes)).collect();
        assert!(!has_own_pool());

        for start in others {
            // Safety: it was taken with this size, and is unused.
            unsafe { recycled::give(start.expect("memory"), bytes) };
        }
        assert!(has_own_pool());
    }

    #[test]
    fn purged_block_counts_as_resident_only_when_it_gains_a_page() {
        for (len, is_resident) in [(16, false), (pages::PAGE_BYTES_MIN, true)] {
            let mut heap = Heap::<true>::new(1 << 26);
            assert!(heap.grow(1));
            heap.allocate(16).expect("room");
            let last = heap.allocate(len).expect("room");

            // Safety: the block is of this heap, and is not used again.
            unsafe { heap.free(last) };
            assert_eq!(heap.resident_free_bytes() > 0, is_resident);
            heap.check(|_, _| {});
        }
    }

    proptest! {
        #[test]
        fn blocks_keep_their_contents_through_allocation_free_and_compaction(
            bytes_max in prop_oneof![Just(1_usize << 14), Just(1 << 22), Just(1 << 26)],
            steps in prop::collection::vec((0..8_u8, any::<u32>(), 0..14_u32), 1..400),
        ) {
            let mut heap = Heap::<true>::new(bytes_max);
            let mut allocations: HashMap<u32, (NonNull<u8>, usize)> = HashMap::new();

            for (number, (step, pick, bits)) in steps.into_iter().enumerate() {
                let owner = allocations.keys().copied().min_by_key(|owner| owner.wrapping_mul(0x9E37_79B9) ^ pick);
                match (step, owner) {
                    (0..=3, _) | (_, None) => {
                        let len = pick as usize % (1 << bits).min(MOVING_BYTES_MAX);
                        let Some(bytes) = heap.allocate(len).or_else(|| heap.grow(len).then(|| heap.allocate(len))?) else {
                            panic!("out of memory");
                        };
                        // Safety: the block is new and has `len` bytes.
                        unsafe {
                            Heap::<true>::set_owner(bytes, number as u32);
                            assert!(heap.capacity_of(bytes) >= len);
                            bytes.as_ptr().write_bytes(number as u8, len);
                        }
                        allocations.insert(number as u32, (bytes, len));
                    }
                    (4 | 5, Some(owner)) => {
                        let (bytes, _) = allocations.remove(&owner).expect("known");
                        // Safety: it was allocated here.
                        unsafe { heap.free(bytes) };
                    }
                    (6, Some(owner)) => {
                        let (bytes, len) = allocations[&owner];
                        // Safety: it was allocated here, and has `len` bytes.
                        unsafe { heap.shrink(bytes, len / 2) };
                        allocations.insert(owner, (bytes, len / 2));
                    }
                    (_, Some(_)) => {
                        for pool in 0..heap.pools.len() {
                            let mut moves = Vec::new();
                            // Safety: the callback only collects the new addresses, which replace the old ones.
                            unsafe { heap.compact_pool(pool, |owner, bytes| moves.push((owner, bytes))) };
                            for (owner, bytes) in moves {
                                allocations.get_mut(&owner).expect("known").0 = bytes;
                            }
                        }
                        heap.trim();
                    }
                }
                check(&heap, &allocations);
            }

            for (bytes, _) in allocations.into_values() {
                // Safety: it was allocated here.
                unsafe { heap.free(bytes) };
            }
            heap.purge(0);
            prop_assert_eq!((heap.bytes_held(), heap.pools.len()), (0, 0), "memory is left over");
        }
    }
}
