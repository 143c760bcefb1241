//! A node's allocators for slots, keys and values, and the reservation for the next entry.
//! ```text
//!   slots, 32 a page   small payloads     large payloads
//!   [ heap ]           [ heap ]           [ vault ]            private to the node, and freed with it
//! ```

use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

use hashbrown::HashTable;

use super::slot::Slot;
use dcc_core::system::heap::Heap;
use dcc_core::system::shared::Vault;

/// Slots per page: unused slots take at most 1.5 KiB, and a page's allocation overhead is one byte per slot.
pub(super) const PAGE: usize = 32;
/// The hash table of one partition, which maps keys to slot indexes.
pub(super) type Table = HashTable<u32>;

/// The slots of a page, in a heap of the node.
pub(super) struct Slots(NonNull<[Slot; PAGE]>);

// Safety: the page owns its slots exclusively.
#[expect(unsafe_code, reason = "owned memory behind a pointer")]
unsafe impl Send for Slots {}

// Safety: its memory is written only through a mutable reference.
#[expect(unsafe_code, reason = "threads read a node in parallel")]
unsafe impl Sync for Slots {}

impl Deref for Slots {
    type Target = [Slot; PAGE];

    #[inline]
    fn deref(&self) -> &[Slot; PAGE] {
        // Safety: the slots were initialized with the page, and live as long as the node's memory has the page.
        #[expect(unsafe_code, reason = "owned memory behind a pointer")]
        unsafe {
            self.0.as_ref()
        }
    }
}

impl DerefMut for Slots {
    #[inline]
    fn deref_mut(&mut self) -> &mut [Slot; PAGE] {
        // Safety: the slots are initialized and live as long as the page, which is borrowed mutably.
        #[expect(unsafe_code, reason = "owned memory behind a pointer")]
        unsafe {
            self.0.as_mut()
        }
    }
}

/// The allocators of a node.
pub(super) struct Store {
    /// Small payloads.
    pub(super) heap: Heap<true>,
    /// Large payloads. Most nodes have none.
    pub(super) vault: Option<Vault>,
    /// Pages of slots.
    pub(super) slots: Heap<false>,
    bytes_max: usize,
    /// The amount of free space that was found not worth compacting.
    pub(super) tolerated_bytes: usize,
    /// The block reserved for the next payload, and whether it is in the vault.
    pub(super) reserved: Option<(NonNull<u8>, bool)>,
    /// The page reserved for the next slot.
    page: Option<Slots>,
    /// The table reserved to replace a full one.
    pub(super) table: Option<Table>,
}

// Safety: the store owns the reserved memory exclusively.
#[expect(unsafe_code, reason = "owned memory behind a pointer")]
unsafe impl Send for Store {}

// Safety: its memory is written only through a mutable reference.
#[expect(unsafe_code, reason = "threads read a node in parallel")]
unsafe impl Sync for Store {}

impl Store {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            heap: Heap::new(bytes_max),
            vault: None,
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
        self.heap.bytes_held() + self.slots.bytes_held() + self.vault.as_ref().map_or(0, Vault::bytes_held)
    }

    /// The page that was reserved.
    pub(super) const fn take_page(&mut self) -> Option<Slots> {
        self.page.take()
    }

    /// Keeps a page as the spare for the next slot, or frees it if there is one already.
    pub(super) fn keep_page(&mut self, page: Slots) {
        if self.page.is_none() {
            self.page = Some(page);
            return;
        }
        // Safety: it was allocated here, and no slot of it is in use.
        #[expect(unsafe_code, reason = "the page goes back to its heap")]
        unsafe {
            self.slots.free(page.0.cast());
        }
        if self.slots.is_loose() {
            self.slots.tighten();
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
        let len = size_of::<[Slot; PAGE]>();
        let page = self
            .slots
            .allocate(len)
            .or_else(|| self.slots.grow(len).then(|| self.slots.allocate(len)).flatten());
        let Some(page) = page.map(NonNull::cast::<[Slot; PAGE]>) else {
            return false;
        };
        // Safety: the memory is fresh, long enough and aligned to 16.
        #[expect(unsafe_code, reason = "memory that is filled once")]
        unsafe {
            page.write([const { Slot::VACANT }; PAGE]);
        }
        self.page = Some(Slots(page));
        true
    }

    pub(super) fn allocate_large(&mut self, len: usize) -> Option<NonNull<u8>> {
        let bytes_max = self.bytes_max;
        self.vault.get_or_insert_with(|| Vault::new(bytes_max)).allocate(len)
    }

    /// Frees a payload's block.
    #[inline]
    pub(super) fn free(&mut self, bytes: NonNull<u8>, is_large: bool) {
        // Safety: the block was allocated here, and its owner no longer refers to it.
        #[expect(unsafe_code, reason = "a payload's memory goes back to where it came from")]
        unsafe {
            match (&mut self.vault, is_large) {
                (Some(vault), true) => vault.free(bytes),
                _ => self.heap.free(bytes),
            }
        }
    }
}
