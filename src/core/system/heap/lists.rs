//! The heap's segregated free lists, indexed by block length in two levels (TLSF).
//! ```text
//!   a length  ->  its row (powers of two)  ->  its column (eighths between them)  ->  a list of free blocks
//!                 bitmaps mark the non-empty rows and columns, so the next longer block is found in two steps
//! ```

use super::{Block, COLUMNS, FREE_BEFORE, HEADER_BYTES, Heap, LOOKED_AT, PURGED, ROWS, UNIT};

/// Free blocks by length.
pub(super) struct Lists {
    pub(super) heads: [[Block; COLUMNS]; ROWS],
    pub(super) rows: u32,
    pub(super) columns: [u8; ROWS],
}

impl Lists {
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
    /// Finds a free block of at least `need` bytes.
    #[inline]
    pub(super) fn find(&mut self, need: usize) -> Option<Block> {
        let lists = self.lists.as_deref()?;
        let (row, column) = place(need);
        // Blocks in the same row and column may be long enough.
        let mut block = lists.heads[row][column];
        let is_last = row == ROWS - 1 && column == COLUMNS - 1;
        let mut left = if is_last { usize::MAX } else { LOOKED_AT };
        // Safety: every block in a list is free and has links.
        #[expect(unsafe_code, reason = "blocks are raw memory")]
        unsafe {
            while !block.is_null() && left > 0 {
                if Self::length(block) >= need {
                    return Some(block);
                }
                block = *block.add(1) as Block;
                left -= 1;
            }
        }
        let longer = u32::from(lists.columns[row]) & (!1_u32 << column);
        if longer != 0 {
            return Some(lists.heads[row][longer.trailing_zeros() as usize]);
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
    pub(super) unsafe fn list(&mut self, block: Block, length: usize) {
        let (row, column) = place(length);
        // Safety: a free block has room for its links and its length.
        unsafe {
            let resident = if *block & PURGED == 0 { length } else { 0 };
            let number = Self::pool_of(block);
            let pool = self.pool(number);
            pool.free_bytes += length;
            pool.resident_bytes += resident;
            self.free_bytes += length;
            self.resident_bytes += resident;
            let lists = self.lists.as_deref_mut().expect("there is a pool");
            let head = lists.heads[row][column];
            *block.add(1) = head as u64;
            *block.add(2) = 0;
            if !head.is_null() {
                *head.add(2) = block as u64;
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
    pub(super) unsafe fn unlist(&mut self, block: Block) {
        // Safety: its links are null or point to free blocks.
        unsafe {
            let length = Self::length(block);
            let resident = if *block & PURGED == 0 { length } else { 0 };
            let number = Self::pool_of(block);
            let pool = self.pool(number);
            pool.free_bytes -= length;
            pool.resident_bytes -= resident;
            self.free_bytes -= length;
            self.resident_bytes -= resident;
            let next = *block.add(1) as Block;
            let before = *block.add(2) as Block;
            if !next.is_null() {
                *next.add(2) = before as u64;
            }
            if !before.is_null() {
                *before.add(1) = next as u64;
                return;
            }
            let (row, column) = place(length);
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
const fn place(length: usize) -> (usize, usize) {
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
