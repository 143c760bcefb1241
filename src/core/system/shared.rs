//! Reference-counted storage for a node's large values. A reader takes a share, and copies without the node's lock.
//! ```text
//!   node's LargeValueHeap ----> arena: [ counts | bytes ]  [ counts | bytes ]
//!                                        ^ a reader's share: when the last one is dropped, the block waits in
//!                                          `returned` until the node reclaims it
//! ```
//!
//! Invariants: a share's bytes never change, even after the entry is evicted or the node is dropped. No lock is taken:
//! only the node changes the heap, and readers return blocks through an atomic list.

use std::cell::UnsafeCell;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

use crate::system::heap::Heap;

/// The header that precedes a block's bytes.
#[repr(C)]
struct BlockHeader {
    /// The number of shares, including the node's.
    shares: AtomicU32,
    /// The number of bytes after the header.
    len: u32,
    arena: *const Arena,
}

/// The size of a block's header.
pub const HEAD_BYTES: usize = size_of::<BlockHeader>();
const _: () = assert!(HEAD_BYTES == 16);

/// The heap that holds the blocks. Each used block has a reference to it, so it outlives them all.
struct Arena {
    heap: UnsafeCell<Heap<false>>,
    /// A linked list of blocks that their last reader dropped. Each stores the next pointer in place of its bytes.
    returned: AtomicPtr<BlockHeader>,
}

// Safety: only an arena's single `LargeValueHeap`, which cannot be cloned, touches its heap, and `returned` is atomic.
// Once the handle is dropped, only the last reference to the arena touches the heap, to drop it.
#[expect(unsafe_code, reason = "one owner, and an atomic for all other threads")]
unsafe impl Sync for Arena {}
// Safety: as above: only the thread that holds the handle touches the heap.
#[expect(unsafe_code, reason = "one owner, and an atomic for all other threads")]
unsafe impl Send for Arena {}

/// The node's handle, which allocates and frees blocks.
pub struct LargeValueHeap(Arc<Arena>);

/// A counted reference to immutable bytes. Cloning adds a share.
pub struct SharedBytes {
    bytes: NonNull<u8>,
    len: usize,
}

// Safety: the bytes do not change, and the count is atomic.
#[expect(unsafe_code, reason = "immutable bytes with an atomic count")]
unsafe impl Send for SharedBytes {}
// Safety: as above: many threads may read immutable bytes.
#[expect(unsafe_code, reason = "immutable bytes with an atomic count")]
unsafe impl Sync for SharedBytes {}

impl LargeValueHeap {
    /// An empty heap for a node of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        let heap = UnsafeCell::new(Heap::recycling(bytes_max));
        Self(Arc::new(Arena {
            heap,
            returned: AtomicPtr::new(std::ptr::null_mut()),
        }))
    }

    /// The memory held from the operating system.
    pub fn bytes_held(&self) -> usize {
        // Safety: the handle is the heap's only user, and it is borrowed, so the heap does not change meanwhile.
        #[expect(unsafe_code, reason = "the handle is the heap's only user")]
        unsafe {
            (*self.0.heap.get()).bytes_held()
        }
    }

    /// Allocates `len` uninitialized bytes. Returns `None`, and changes nothing, if there is no memory.
    pub fn allocate(&mut self, len: usize) -> Option<NonNull<u8>> {
        let stored_len = u32::try_from(len).ok()?;
        self.reclaim_returned();

        let arena = Arc::as_ptr(&self.0);
        let heap = self.heap();
        let block_bytes = HEAD_BYTES + len;
        let grow_and_allocate = |heap: &mut Heap<false>| heap.grow(block_bytes).then(|| heap.allocate(block_bytes))?;

        let block = heap.allocate(block_bytes).or_else(|| {
            // Release surplus free memory first, so that growing does not raise the total.
            heap.trim();
            grow_and_allocate(heap)
        });
        let block = block.or_else(|| {
            heap.purge(0);
            grow_and_allocate(heap)
        })?;

        // Safety: the block is unused, aligned to 16, and has room for the header and the bytes. The arena is in an
        // `Arc`, and the block now holds a reference to it.
        #[expect(unsafe_code, reason = "a header before raw bytes")]
        unsafe {
            Arc::increment_strong_count(arena);
            block.cast::<BlockHeader>().write(BlockHeader {
                shares: AtomicU32::new(1),
                len: stored_len,
                arena,
            });
            Some(block.add(HEAD_BYTES))
        }
    }

    /// Drops the node's share of a block. The memory is freed with the last share.
    ///
    /// # Safety
    /// It was allocated here, and the node no longer uses it.
    #[expect(unsafe_code, reason = "the caller must own the node's share")]
    pub unsafe fn free(&mut self, bytes: NonNull<u8>) {
        self.reclaim_returned();

        // Safety: the header precedes the bytes, and lives while there are shares.
        unsafe {
            let header = header_of(bytes);
            if (*header).shares.fetch_sub(1, Ordering::AcqRel) == 1 {
                // The handle itself holds another reference.
                Arc::decrement_strong_count((*header).arena);
                self.reclaim(header);
            }
        }

        let heap = self.heap();
        if heap.has_excess_free_memory() {
            heap.trim();
        }
    }

    /// Adds a share of a block.
    ///
    /// # Safety
    /// It was allocated here and is initialized, and the caller has a share of it.
    #[expect(unsafe_code, reason = "the caller must know that the block is alive")]
    pub unsafe fn share(bytes: NonNull<u8>) -> SharedBytes {
        // Safety: the header precedes the bytes, and lives while there are shares.
        let header = unsafe { &*header_of(bytes) };

        // As in `Arc`: only leaked shares get this far, and an overflow would free a block that is in use.
        if header.shares.fetch_add(1, Ordering::Relaxed) > u32::MAX / 2 {
            std::process::abort();
        }
        SharedBytes {
            bytes,
            len: header.len as usize,
        }
    }

    /// The length with which a block was allocated.
    ///
    /// # Safety
    /// It was allocated here, and the caller has a share of it.
    #[expect(unsafe_code, reason = "the caller must know that the block is alive")]
    #[inline]
    pub const unsafe fn len_of(bytes: NonNull<u8>) -> usize {
        // Safety: the header precedes the bytes, and lives while there are shares.
        unsafe { (*header_of(bytes)).len as usize }
    }

    #[inline]
    fn heap(&mut self) -> &mut Heap<false> {
        // Safety: the handle is the heap's only user, and it is borrowed mutably.
        #[expect(unsafe_code, reason = "the handle is the heap's only user")]
        unsafe {
            &mut *self.0.heap.get()
        }
    }

    /// Reclaims the blocks that readers have returned.
    #[inline]
    fn reclaim_returned(&mut self) {
        if self.0.returned.load(Ordering::Relaxed).is_null() {
            return;
        }

        let mut header = self.0.returned.swap(std::ptr::null_mut(), Ordering::Acquire);
        while !header.is_null() {
            // Safety: a returned block has no shares, and its bytes start with the pointer to the next.
            #[expect(unsafe_code, reason = "a linked list through unused blocks")]
            unsafe {
                let next = header.add(1).cast::<*mut BlockHeader>().read();
                self.reclaim(header);
                header = next;
            }
        }
    }

    /// # Safety
    /// The block belongs to this heap, has no shares, and has released its reference to the arena.
    #[expect(unsafe_code, reason = "the caller must know that it has no shares")]
    unsafe fn reclaim(&mut self, header: *mut BlockHeader) {
        // Safety: guaranteed by the caller.
        unsafe { self.heap().free(NonNull::new_unchecked(header.cast())) };
    }
}

impl Drop for LargeValueHeap {
    fn drop(&mut self) {
        self.reclaim_returned();
        // Blocks that readers still share are kept, but the free memory around them is released.
        self.heap().purge(0);
    }
}

impl SharedBytes {
    /// The bytes.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        // Safety: they were initialized before they were shared, never change, and live while there is a share.
        #[expect(unsafe_code, reason = "bytes behind a pointer")]
        unsafe {
            std::slice::from_raw_parts(self.bytes.as_ptr(), self.len)
        }
    }
}

impl Clone for SharedBytes {
    fn clone(&self) -> Self {
        // Safety: this share keeps it alive.
        #[expect(unsafe_code, reason = "adds a share of a live block")]
        unsafe {
            LargeValueHeap::share(self.bytes)
        }
    }
}

impl Drop for SharedBytes {
    fn drop(&mut self) {
        // Safety: the header lives while there are shares. The last share returns the block to the handle; a block has
        // at least 16 KiB, so there is room for a link. The block's reference keeps the arena alive until it is dropped
        // here, after the last access to the block. If the handle is gone, that may drop the arena too.
        #[expect(unsafe_code, reason = "the last share returns the block")]
        unsafe {
            let header = header_of(self.bytes);
            if (*header).shares.fetch_sub(1, Ordering::AcqRel) != 1 {
                return;
            }

            let arena = Arc::from_raw((*header).arena);
            let mut next = arena.returned.load(Ordering::Relaxed);
            loop {
                header.add(1).cast::<*mut BlockHeader>().write(next);
                match arena
                    .returned
                    .compare_exchange_weak(next, header, Ordering::Release, Ordering::Relaxed)
                {
                    Ok(_) => break,
                    Err(other) => next = other,
                }
            }
            drop(arena);
        }
    }
}

/// # Safety
/// The bytes belong to a block of a `LargeValueHeap`.
#[expect(unsafe_code, reason = "a header before raw bytes")]
#[inline]
const unsafe fn header_of(bytes: NonNull<u8>) -> *mut BlockHeader {
    // Safety: guaranteed by the caller.
    unsafe { bytes.as_ptr().sub(HEAD_BYTES).cast() }
}

#[cfg(test)]
#[expect(unsafe_code, reason = "the tests use raw blocks")]
mod tests {
    use super::*;

    const LEN: usize = 40_000;

    fn filled(values: &mut LargeValueHeap, byte: u8) -> (NonNull<u8>, SharedBytes) {
        let bytes = values.allocate(LEN).expect("there is memory");
        // Safety: it was allocated with this length, and stays valid until it is freed.
        unsafe {
            bytes.as_ptr().write_bytes(byte, LEN);
            (bytes, LargeValueHeap::share(bytes))
        }
    }

    fn is_filled(share: &SharedBytes, byte: u8) -> bool {
        share.bytes().len() == LEN && share.bytes().iter().all(|&actual| actual == byte)
    }

    #[test]
    fn share_outlives_its_entry_and_its_node() {
        let mut values = LargeValueHeap::new(1 << 26);
        let (first, share) = filled(&mut values, 1);
        let (second, another) = filled(&mut values, 2);
        // Safety: both were allocated here and are no longer used.
        unsafe {
            values.free(first);
            values.free(second);
        }

        let (third, last) = filled(&mut values, 3);
        drop(another);
        assert!(is_filled(&share, 1) && is_filled(&last, 3));

        // Safety: as above.
        unsafe { values.free(third) };
        drop(values);
        let again = share.clone();
        drop(share);
        assert!(is_filled(&again, 1) && is_filled(&last, 3));
    }

    #[test]
    fn blocks_dropped_on_other_threads_are_reclaimed() {
        let mut values = LargeValueHeap::new(1 << 24);
        std::thread::scope(|scope| {
            let (send, receive) = std::sync::mpsc::channel::<(SharedBytes, u8)>();
            scope.spawn(move || {
                receive
                    .iter()
                    .for_each(|(share, byte)| assert!(is_filled(&share, byte)))
            });
            for round in 0..2000_u32 {
                let (bytes, share) = filled(&mut values, round as u8);
                send.send((share, round as u8)).expect("it listens");
                // Safety: it was allocated here and is no longer used.
                unsafe { values.free(bytes) };
                if round % 64 == 0 {
                    // Let the reader catch up, so that its returned blocks are reused.
                    std::thread::yield_now();
                }
            }
        });

        values.reclaim_returned();
        let heap = values.heap();
        heap.check(|_, _| panic!("a block is left"));
        heap.purge(0);
        assert_eq!(values.bytes_held(), 0);
    }
}
