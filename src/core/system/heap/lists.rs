//! The heap's segregated free lists, indexed by block length in two levels (TLSF).
//! ```text
//!   a length  ->  its row (powers of two)  ->  its column (eighths between them)  ->  a list of free blocks
//!                 bitmaps mark the non-empty rows and columns, so the next longer block is found in two steps
//! ```

use super::{
    Block, COLUMNS, FREE_BEFORE, HEADER_BYTES, Heap, NEXT_LINK, PREVIOUS_LINK, PROBES_MAX, PURGED, ROWS, UNIT,
};

/// Free blocks by length.
pub(super) struct FreeLists {
    pub(super) heads: [[Block; COLUMNS]; ROWS],
    pub(super) rows: u32,
    pub(super) columns: [u8; ROWS],
}

impl FreeLists {
    pub(super) fn new() -> Option<Box<Self>> {
        let mut list = Vec::new();
        list.try_reserve_exact(1).ok()?;
        list.push(Self {
            heads: [[std::ptr::null_mut(); COLUMNS]; ROWS],
            rows: 0,
            columns: [0; ROWS],
        });

        // Convert the one-element slice to a box of its element.
        let list: Box<[Self; 1]> = list.into_boxed_slice().try_into().ok()?;
        // Safety: an array of one has the layout of its only element.
        #[expect(unsafe_code, reason = "a fallible allocation of a box")]
        unsafe {
            Some(Box::from_raw(Box::into_raw(list).cast()))
        }
    }
}

impl<const MOVES: bool> Heap<MOVES> {
    /// Finds a free block of at least `needed` bytes.
    #[inline]
    pub(super) fn find(&mut self, needed: usize) -> Option<Block> {
        let lists = self.lists.as_deref()?;
        let (row, column) = size_class(needed);

        // Blocks in the same row and column may be long enough.
        let mut block = lists.heads[row][column];
        let is_last = row == ROWS - 1 && column == COLUMNS - 1;
        let mut probes_left = if is_last { usize::MAX } else { PROBES_MAX };
        // Safety: every block in a list is free and has links.
        #[expect(unsafe_code, reason = "blocks are raw memory")]
        unsafe {
            while !block.is_null() && probes_left > 0 {
                if Self::length(block) >= needed {
                    return Some(block);
                }
                block = *block.add(NEXT_LINK) as Block;
                probes_left -= 1;
            }
        }

        let longer_columns = u32::from(lists.columns[row]) & (!1_u32 << column);
        if longer_columns != 0 {
            return Some(lists.heads[row][longer_columns.trailing_zeros() as usize]);
        }

        let rows = lists.rows & (!1_u32 << row);
        if rows == 0 {
            return None;
        }
        let row = rows.trailing_zeros() as usize;
        Some(lists.heads[row][lists.columns[row].trailing_zeros() as usize])
    }

    /// Inserts a free block into its list, writes its length at its end, and sets `FREE_BEFORE` in the next block.
    ///
    /// # Safety
    /// The block's header has its length and the `FREE` flag.
    #[expect(unsafe_code, reason = "blocks are raw memory")]
    pub(super) unsafe fn link(&mut self, block: Block, length: usize) {
        let (row, column) = size_class(length);

        // Safety: a free block has room for its links and its length.
        unsafe {
            let resident = if *block & PURGED == 0 { length } else { 0 };
            let pool_index = Self::pool_of(block);
            let pool = self.pool(pool_index);
            pool.free_bytes += length;
            pool.resident_bytes += resident;
            self.free_bytes += length;
            self.resident_bytes += resident;

            let lists = self.lists.as_deref_mut().expect("there is a pool");
            let head = lists.heads[row][column];
            *block.add(NEXT_LINK) = head as u64;
            *block.add(PREVIOUS_LINK) = 0;
            if !head.is_null() {
                *head.add(PREVIOUS_LINK) = block as u64;
            }

            lists.heads[row][column] = block;
            lists.rows |= 1 << row;
            lists.columns[row] |= 1 << column;

            *block.byte_add(length - HEADER_BYTES) = length as u64;
            *Self::after(block, length) |= FREE_BEFORE;
        }
    }

    /// Removes a free block from its list.
    ///
    /// # Safety
    /// The block is in a list.
    #[expect(unsafe_code, reason = "blocks are raw memory")]
    pub(super) unsafe fn unlink(&mut self, block: Block) {
        // Safety: its links are null or point to free blocks.
        unsafe {
            let length = Self::length(block);
            let resident = if *block & PURGED == 0 { length } else { 0 };
            let pool_index = Self::pool_of(block);
            let pool = self.pool(pool_index);
            pool.free_bytes -= length;
            pool.resident_bytes -= resident;
            self.free_bytes -= length;
            self.resident_bytes -= resident;

            let next = *block.add(NEXT_LINK) as Block;
            let previous = *block.add(PREVIOUS_LINK) as Block;
            if !next.is_null() {
                *next.add(PREVIOUS_LINK) = previous as u64;
            }
            if !previous.is_null() {
                *previous.add(NEXT_LINK) = next as u64;
                return;
            }

            let (row, column) = size_class(length);
            let lists = self.lists.as_deref_mut().expect("there is a pool");
            lists.heads[row][column] = next;
            if next.is_null() {
                lists.columns[row] &= !(1 << column);
                if lists.columns[row] == 0 {
                    lists.rows &= !(1 << row);
                }
            }
        }
    }
}

/// The row and column for a length. Lengths in one list differ by at most an eighth, except in the last, which holds
/// all longer ones.
#[inline]
const fn size_class(length: usize) -> (usize, usize) {
    let units = length / UNIT;
    if units < COLUMNS {
        return (0, units);
    }

    let log = units.ilog2();
    let row = log as usize - 2;
    if row >= ROWS {
        (ROWS - 1, COLUMNS - 1)
    } else {
        (row, (units >> (log - 3)) & (COLUMNS - 1))
    }
}
