//! Payload allocation: reserves, fills, shrinks, compacts and frees the memory block of each entry.
//! ```text
//!   reserve   slot page?  larger table?  block for key and value     all or nothing
//!      |
//!   evict, if the node is full
//!      |
//!   insert, replace      use the reservation, so they cannot run out of memory
//! ```
//! Invariant: a failed allocation changes nothing. Free space in the heaps stays below an eighth of the used space plus
//! one pool each, because small payloads are compacted and pages are returned.

#![expect(unsafe_code, reason = "payloads live in blocks of the node's own heaps")]

use std::ptr::NonNull;

use super::allocators::{Allocators, PAGE_SLOTS, Table};
use super::memory::Memory;
use super::payload::{Block, Parts, Payload};
use super::slot::{NONE, SlotId, State};
use dcc_core::system::heap::Heap;

impl Memory {
    /// Bytes taken from the operating system for slots, keys and values.
    pub(super) fn bytes_held(&self) -> usize {
        self.allocators.bytes_held()
    }

    /// Reserves memory for an entry's key and value, and for a new entry also its slot and table bucket. Returns false,
    /// and changes nothing, if the allocation fails.
    #[inline]
    pub(super) fn reserve(&mut self, table: &Table, slot_id: Option<SlotId>, parts: &Parts<'_>) -> bool {
        if let Some(slot_id) = slot_id
            && self.has_room_at(slot_id, parts)
        {
            return true;
        }

        if self.len() as usize == self.pages.len() * PAGE_SLOTS && !self.reserve_page() {
            return false;
        }
        if table.len() == table.capacity() && !self.reserve_table(table) {
            return false;
        }
        let Some(block) = self.allocate(parts) else {
            return false;
        };

        debug_assert!(self.allocators.reserved.is_none(), "a block is already reserved");
        self.allocators.reserved = Some(block);
        true
    }

    /// Whether a block is reserved for the next entry.
    #[inline]
    pub(super) const fn has_reserved(&self) -> bool {
        self.allocators.reserved.is_some()
    }

    /// Frees an unused reservation.
    #[inline]
    pub(super) fn unreserve(&mut self) {
        if let Some(block) = self.allocators.reserved.take() {
            // Safety: `reserve` allocated the block, and no slot has used it.
            unsafe { self.allocators.free(block) };
        }
        if self.allocators.table.is_some() {
            self.allocators.table = None;
        }
    }

    /// Writes the payload of a new slot into the reserved block. `None` if there is none.
    #[inline]
    pub(super) fn fill_reserved(&mut self, slot_id: SlotId, parts: &Parts<'_>, label: u16) -> Option<Payload> {
        let block = self.allocators.reserved.take()?;
        // Safety: `reserve` allocated the block, and no slot has used it.
        Some(unsafe { self.fill(block, slot_id, parts, label) })
    }

    /// Writes the payload of a slot into a block. Panics if the block does not suit these parts.
    ///
    /// # Safety
    /// The block must be allocated in this node. No other slot, and no reader, may refer to it.
    #[inline(always)]
    unsafe fn fill(&mut self, block: Block, slot_id: SlotId, parts: &Parts<'_>, label: u16) -> Payload {
        // Safety: the caller vouches for the block, and the assertion for its size.
        unsafe {
            assert!(
                self.allocators.suits(block, parts),
                "the block was reserved for another entry"
            );
            if !block.is_large {
                Heap::<true>::set_owner(block.bytes, slot_id);
            }
            Payload::fill(block.bytes, parts, label)
        }
    }

    #[cold]
    fn reserve_page(&mut self) -> bool {
        self.reserve_in_pages() && self.allocators.reserve_page()
    }

    #[cold]
    fn reserve_table(&mut self, table: &Table) -> bool {
        self.allocators.table = Self::table_for(Self::capacity_after(table));
        self.allocators.table.is_some()
    }

    /// Whether the slot has a small payload whose block is large enough for these parts.
    #[inline]
    fn has_room_at(&self, slot_id: SlotId, parts: &Parts<'_>) -> bool {
        let Some(block) = self.slot(slot_id).payload().block() else {
            return false;
        };
        // Safety: the block of a slot is allocated in this node.
        !block.is_large && unsafe { self.allocators.suits(block, parts) }
    }

    /// Allocates a block for a payload.
    #[inline]
    fn allocate(&mut self, parts: &Parts<'_>) -> Option<Block> {
        if parts.is_large() {
            return self.allocators.allocate_large(parts.len()).map(Block::large);
        }

        let bytes = match self.allocators.heap.allocate(parts.len()) {
            Some(bytes) => bytes,
            None => self.allocate_slow(parts.len())?,
        };
        // Safety: the heap has just allocated the block.
        unsafe { Heap::<true>::set_owner(bytes, NONE) };
        Some(Block::small(bytes))
    }

    #[cold]
    fn allocate_slow(&mut self, len: usize) -> Option<NonNull<u8>> {
        while self.allocators.heap.is_fragmented()
            && let Some(pool) = self.allocators.heap.most_fragmented_pool(len + 64)
        {
            self.compact(pool);
            if let Some(bytes) = self.allocators.heap.allocate(len) {
                return Some(bytes);
            }
        }

        if !self.allocators.heap.grow(len) {
            // The heap cannot grow: compact a pool as the last resort before failing.
            let pool = self.allocators.heap.most_fragmented_pool(len + 64)?;
            self.compact(pool);
        }
        self.allocators.heap.allocate(len)
    }

    /// Compacts the payloads of a pool.
    fn compact(&mut self, pool: usize) {
        let Allocators { heap, reserved, .. } = &mut self.allocators;

        let follow_move = |owner, bytes| match owner {
            NONE => *reserved = reserved.map(|_| Block::small(bytes)),
            slot_id => {
                let slot = &mut self.pages[slot_id as usize / PAGE_SLOTS][slot_id as usize % PAGE_SLOTS];
                // Safety: the heap has moved this slot's block to `bytes`.
                unsafe { slot.payload_mut().moved_to(bytes) };
            }
        };
        // Safety: no payload is borrowed beside `&mut self`, and each block's one owner gets its new address.
        unsafe { heap.compact_pool(pool, follow_move) };
    }

    /// Records in a small payload's block that its slot has moved to `slot_id`.
    #[inline]
    pub(super) fn update_block_owner(&mut self, slot_id: SlotId) {
        if let Some(block) = self.slot(slot_id).payload().block()
            && !block.is_large
        {
            // Safety: the block of a small payload is allocated in the heap.
            unsafe { Heap::<true>::set_owner(block.bytes, slot_id) };
        }
    }

    /// Frees a slot's payload and leaves it empty.
    #[inline]
    pub(super) fn release(&mut self, slot_id: SlotId) {
        self.swap_payload(slot_id, Payload::EMPTY);
    }

    /// Gives a slot another payload, and frees the old one.
    #[inline]
    fn swap_payload(&mut self, slot_id: SlotId, payload: Payload) {
        let old = std::mem::replace(self.slot_mut(slot_id).payload_mut(), payload);
        if let Some(block) = old.block() {
            // Safety: the block belonged to this slot, which no longer refers to it.
            unsafe { self.allocators.free(block) };
            self.bound_free_space();
        }
    }

    /// Shrinks a payload to a marker: its key, and its TTL if it has one. Returns false, and changes nothing, if the
    /// allocation fails.
    pub(super) fn shrink_to_marker(&mut self, slot_id: SlotId) -> bool {
        let slot = self.slot_mut(slot_id);
        let has_lifetime = slot.has_lifetime();
        let partition = slot.partition();
        let payload = slot.payload_mut();
        let Some(block) = payload.block() else { return true };

        if block.is_large {
            let lifetime = payload.lifetime().copied().filter(|_| has_lifetime);
            // Safety: a large payload does not move, and is freed only after its key was copied.
            let key = unsafe { NonNull::from(payload.key()).as_ref() };
            let parts = Parts {
                key,
                lifetime,
                value: &[],
            };
            let Some(marker_block) = self.allocate(&parts) else {
                return false;
            };

            // Safety: the block has just been allocated.
            let marker = unsafe { self.fill(marker_block, slot_id, &parts, 0) };
            *self.slot_mut(slot_id).payload_mut() = marker;
            // Safety: the old block belonged to this slot, which no longer refers to it.
            unsafe { self.allocators.free(block) };
        } else {
            payload.truncate(has_lifetime);
            let len = payload.len();
            // Safety: the heap allocated the block, and the payload now uses only this many bytes of it.
            unsafe { self.allocators.heap.shrink(block.bytes, len) };
        }

        self.slot_mut(slot_id)
            .label_marker(partition, State::Evicted, has_lifetime);
        self.bound_free_space();
        true
    }

    /// Gives a live entry other bytes as its value. Returns false, and changes nothing, if the allocation fails.
    pub(super) fn set_value(&mut self, slot_id: SlotId, value: &[u8]) -> bool {
        // The allocation may move the payload.
        let key = self.key(slot_id).to_vec();
        let parts = Parts::new(&key, self.version(slot_id).lifetime, value);
        let Some(block) = self.allocate(&parts) else {
            return false;
        };

        let label = self.slot(slot_id).payload().label();
        // Safety: the block has just been allocated.
        let payload = unsafe { self.fill(block, slot_id, &parts, label) };
        self.live_bytes.value = self.live_bytes.value + payload.len() - self.slot(slot_id).payload().len();
        self.account_payload(self.slot(slot_id).payload_bytes(), payload.bytes_held());
        self.swap_payload(slot_id, payload);
        true
    }

    /// Overwrites a payload, in place or in the reserved block.
    #[inline]
    pub(super) fn refill(&mut self, slot_id: SlotId, parts: &Parts<'_>, label: u16) {
        let old = self.slot(slot_id).payload().block();
        let reserved = self.allocators.reserved.take();
        // Readers may share a large block, so only a small one is overwritten.
        let Some(block) = reserved.or(old.filter(|old| !old.is_large)) else {
            return;
        };

        // Safety: the block is either unused, or a small one of this slot.
        let payload = unsafe { self.fill(block, slot_id, parts, label) };
        *self.slot_mut(slot_id).payload_mut() = payload;

        if reserved.is_none() {
            // Safety: the block belongs to a small payload, which uses only this many bytes of it.
            unsafe { self.allocators.heap.shrink(block.bytes, parts.len()) };
        } else if let Some(old) = old {
            // Safety: the old block belonged to this slot, which no longer refers to it.
            unsafe { self.allocators.free(old) };
        }
        self.bound_free_space();
    }

    /// Keeps the heap's free space within its bound.
    #[inline]
    fn bound_free_space(&mut self) {
        if self.allocators.heap.has_excess_free_memory() {
            self.release_free_space();
        }
    }

    #[cold]
    fn release_free_space(&mut self) {
        let free_bytes = self.allocators.heap.resident_free_bytes();
        if free_bytes < self.allocators.tolerated_bytes {
            return;
        }

        match self.allocators.heap.most_fragmented_pool(0) {
            Some(pool) => self.compact(pool),
            None => self.allocators.heap.trim(),
        }

        let remaining_bytes = self.allocators.heap.resident_free_bytes();
        self.allocators.tolerated_bytes = if remaining_bytes < free_bytes {
            0
        } else {
            remaining_bytes + remaining_bytes / 8
        };
    }

    /// Panics unless every allocated block is a slot's payload.
    pub(super) fn check_blocks(&self) {
        let mut small = 0;
        self.allocators.heap.check(|owner, bytes| {
            if owner != NONE {
                assert_eq!(
                    self.slot(owner).payload().block(),
                    Some(Block::small(bytes)),
                    "a block records the wrong slot"
                );
            }
            small += 1;
        });

        self.allocators.slots.check(|_, _| ());
        let small_payloads = (0..self.len())
            .filter(|&slot_id| !self.slot(slot_id).payload().is_large())
            .count();
        assert_eq!(
            small,
            small_payloads + usize::from(self.allocators.reserved.is_some()),
            "a block belongs to no slot"
        );
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        // Small payloads are freed with their heap. Readers may still hold references to large ones.
        if self.allocators.large_heap.is_some() {
            for slot_id in 0..self.len() {
                if let Some(block) = self.slot(slot_id).payload().block()
                    && block.is_large
                {
                    // Safety: the block belongs to this slot, which is never used again.
                    unsafe { self.allocators.free(block) };
                }
            }
        }

        if let Some(block) = self.allocators.reserved
            && block.is_large
        {
            // Safety: `reserve` allocated the block, and no slot has used it.
            unsafe { self.allocators.free(block) };
        }
    }
}
