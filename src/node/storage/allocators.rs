//! A node's allocators for slots, keys and values, and the reservation for the next entry.
//! ```text
//!   slots, 32 a page   small payloads     large payloads
//!   [ heap ]           [ heap ]           [ large-value heap ]      private to the node, and freed with it
//! ```

use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

use hashbrown::HashTable;

use super::payload::{Block, Parts};
use super::slot::Slot;
use dcc_core::system::heap::Heap;
use dcc_core::system::shared::LargeValueHeap;

/// Slots per page: unused slots take at most 1.5 KiB, and a page's allocation overhead is one byte per slot.
pub(super) const PAGE_SLOTS: usize = 32;
/// The hash table of one partition, which maps keys to slot indexes.
pub(super) type Table = HashTable<u32>;

/// The slots of a page, in a heap of the node.
pub(super) struct SlotPage(NonNull<[Slot; PAGE_SLOTS]>);

// Safety: the page owns its slots exclusively.
#[expect(unsafe_code, reason = "owned memory behind a pointer")]
unsafe impl Send for SlotPage {}

// Safety: its memory is written only through a mutable reference.
#[expect(unsafe_code, reason = "threads read a node in parallel")]
unsafe impl Sync for SlotPage {}

impl Deref for SlotPage {
    type Target = [Slot; PAGE_SLOTS];

    #[inline]
    fn deref(&self) -> &[Slot; PAGE_SLOTS] {
        // Safety: the slots were initialized with the page, and live as long as the node's memory has the page.
        #[expect(unsafe_code, reason = "owned memory behind a pointer")]
        unsafe {
            self.0.as_ref()
        }
    }
}

impl DerefMut for SlotPage {
    #[inline]
    fn deref_mut(&mut self) -> &mut [Slot; PAGE_SLOTS] {
        // Safety: the slots are initialized and live as long as the page, which is borrowed mutably.
        #[expect(unsafe_code, reason = "owned memory behind a pointer")]
        unsafe {
            self.0.as_mut()
        }
    }
}

/// The allocators of a node.
pub(super) struct Allocators {
    /// Small payloads.
    pub(super) heap: Heap<true>,
    /// Large payloads. Most nodes have none.
    pub(super) large_heap: Option<LargeValueHeap>,
    /// Pages of slots.
    pub(super) slots: Heap<false>,
    bytes_max: usize,
    /// The amount of free space that was found not worth compacting.
    pub(super) tolerated_bytes: usize,
    /// The block reserved for the next payload.
    pub(super) reserved: Option<Block>,
    /// The page reserved for the next slot.
    page: Option<SlotPage>,
    /// The table reserved to replace a full one.
    pub(super) table: Option<Table>,
}

// Safety: the store owns the reserved memory exclusively.
#[expect(unsafe_code, reason = "owned memory behind a pointer")]
unsafe impl Send for Allocators {}

// Safety: its memory is written only through a mutable reference.
#[expect(unsafe_code, reason = "threads read a node in parallel")]
unsafe impl Sync for Allocators {}

impl Allocators {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            heap: Heap::new(bytes_max),
            large_heap: None,
            slots: Heap::new(bytes_max / 4),
            bytes_max,
            tolerated_bytes: 0,
            reserved: None,
            page: None,
            table: None,
        }
    }

    /// Bytes taken from the operating system.
    pub(super) fn bytes_held(&self) -> usize {
        self.heap.bytes_held()
            + self.slots.bytes_held()
            + self.large_heap.as_ref().map_or(0, LargeValueHeap::bytes_held)
    }

    /// The page that was reserved.
    pub(super) const fn take_page(&mut self) -> Option<SlotPage> {
        self.page.take()
    }

    /// Keeps a page as the spare for the next slot, or frees it if there is one already.
    ///
    /// # Safety
    /// The page must come from `take_page` of these allocators.
    #[expect(unsafe_code, reason = "the page goes back to its heap")]
    pub(super) unsafe fn recycle_page(&mut self, page: SlotPage) {
        if self.page.is_none() {
            self.page = Some(page);
            return;
        }

        // Safety: it was allocated here, and this was its only handle.
        unsafe { self.slots.free(page.0.cast()) };
        if self.slots.has_excess_free_memory() {
            self.slots.trim();
        }
    }

    /// The table that was reserved.
    pub(super) const fn take_table(&mut self) -> Option<Table> {
        self.table.take()
    }

    pub(super) fn reserve_page(&mut self) -> bool {
        if self.page.is_some() {
            return true;
        }

        let len = size_of::<[Slot; PAGE_SLOTS]>();
        let mut page = self.slots.allocate(len);
        if page.is_none() && self.slots.grow(len) {
            page = self.slots.allocate(len);
        }
        let Some(page) = page.map(NonNull::cast::<[Slot; PAGE_SLOTS]>) else {
            return false;
        };

        // Safety: the memory is fresh, long enough and aligned to 16.
        #[expect(unsafe_code, reason = "memory that is filled once")]
        unsafe {
            page.write([const { Slot::VACANT }; PAGE_SLOTS]);
        }
        self.page = Some(SlotPage(page));
        true
    }

    pub(super) fn allocate_large(&mut self, len: usize) -> Option<NonNull<u8>> {
        let bytes_max = self.bytes_max;
        self.large_heap
            .get_or_insert_with(|| LargeValueHeap::new(bytes_max))
            .allocate(len)
    }

    /// Whether a block has the kind and the size that these parts need.
    ///
    /// # Safety
    /// The block must be allocated here.
    #[expect(unsafe_code, reason = "the length is in the block's header")]
    #[inline(always)]
    pub(super) unsafe fn suits(&self, block: Block, parts: &Parts<'_>) -> bool {
        // Safety: guaranteed by the caller.
        unsafe {
            match (block.is_large, parts.is_large()) {
                (false, false) => self.heap.capacity_of(block.bytes) >= parts.len(),
                (true, true) => LargeValueHeap::len_of(block.bytes) == parts.len(),
                _ => false,
            }
        }
    }

    /// Frees a payload's block.
    ///
    /// # Safety
    /// The block must be allocated here, and the node must not use it again.
    #[expect(unsafe_code, reason = "the block goes back to its heap")]
    #[inline]
    pub(super) unsafe fn free(&mut self, block: Block) {
        // Safety: guaranteed by the caller.
        unsafe {
            match &mut self.large_heap {
                Some(large_heap) if block.is_large => large_heap.free(block.bytes),
                _ => self.heap.free(block.bytes),
            }
        }
    }
}
