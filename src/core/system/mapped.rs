//! An allocator that serves large allocations with `mmap` on Linux. Elsewhere, the system allocator serves all of them.
//! ```text
//!   below 128 KiB  ->  the system allocator
//!   up to 2 MiB    ->  its own mapping; at most four freed mappings are cached for reuse
//!   larger         ->  its own mapping, in huge pages where available
//! ```
//! The C library retains freed memory. Each thread may have an arena, which keeps up to twice the largest allocation
//! ever freed, at most 64 MiB, and `malloc_trim` does not release it. So the temporary buffers of a call with a large
//! value would stay resident, once per thread.
//!
//! Invariants: a freed large allocation returns to the operating system, except for the four cached until
//! `release_cached`, and never makes the C library retain more. An allocation's layout determines where it came from.

use std::alloc::{GlobalAlloc, Layout};

/// The system allocator, with mappings for large allocations.
pub(crate) struct System;

/// Whether an allocation with this layout is mapped.
#[inline]
#[cfg_attr(
    not(target_os = "linux"),
    expect(clippy::absurd_extreme_comparisons, reason = "nothing is mapped there")
)]
const fn is_mapped(layout: Layout) -> bool {
    layout.size() >= mapping::MAPPED_BYTES_MIN && layout.align() <= mapping::ALIGN_BYTES
}

/// Unmaps the cached mappings.
pub(crate) fn release_cached() {
    mapping::release_cached();
}

// Safety: `is_mapped` depends only on the layout. So mappings are unmapped, the system allocator's blocks return to it,
// and an allocation that changes its kind is copied.
#[expect(unsafe_code, reason = "an allocator")]
unsafe impl GlobalAlloc for System {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_mapped(layout) {
            return mapping::reuse_or_map(layout.size());
        }
        // Safety: the arguments are forwarded unchanged.
        unsafe { std::alloc::System.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_mapped(layout) {
            return mapping::map(layout.size());
        }
        // Safety: the arguments are forwarded unchanged.
        unsafe { std::alloc::System.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // Safety: the arguments are forwarded to the source that serves this layout.
        unsafe {
            if is_mapped(layout) {
                mapping::free(block, layout.size())
            } else {
                std::alloc::System.dealloc(block, layout)
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // Safety: the caller passes a valid size, and an allocation with the old layout. Both allocations hold the
        // copied bytes, and the old one is freed only if the new one exists.
        unsafe {
            let wanted = Layout::from_size_align_unchecked(size, layout.align());
            match (is_mapped(layout), is_mapped(wanted)) {
                (false, false) => std::alloc::System.realloc(block, layout, size),
                (true, true) => mapping::resize(block, layout.size(), size),
                _ => {
                    let fresh = self.alloc(wanted);
                    if !fresh.is_null() {
                        std::ptr::copy_nonoverlapping(block, fresh, layout.size().min(size));
                        self.dealloc(block, layout);
                    }
                    fresh
                }
            }
        }
    }
}

#[cfg(target_os = "linux")]
mod mapping {
    use std::ptr::null_mut;
    use std::sync::atomic::{AtomicPtr, Ordering};

    /// Allocations from this size up are mapped. The C library does the same until the first one is freed.
    pub(super) const MAPPED_BYTES_MIN: usize = 128 * 1024;
    /// Every mapping has at least this alignment, whatever the page size.
    pub(super) const ALIGN_BYTES: usize = 4096;
    /// Room for the overhead around a value whose length is a power of two.
    const SPARE_BYTES: usize = 64 * 1024;
    const SMALLEST_CLASS: usize = (512 << 10) + SPARE_BYTES;
    const LARGEST_CLASS: usize = (2 << 20) + SPARE_BYTES;
    /// The sizes of the mappings that are cached for reuse, because faulting in fresh pages takes longer than the work
    /// done on them. Larger allocations request huge pages.
    const CACHED_SIZES: [usize; 4] = [SMALLEST_CLASS, SMALLEST_CLASS, (1 << 20) + SPARE_BYTES, LARGEST_CLASS];

    /// The cache slots. The thread that swaps a slot with null owns its mapping, also after a fork.
    static CACHE_SLOTS: [AtomicPtr<u8>; CACHED_SIZES.len()] =
        [const { AtomicPtr::new(null_mut()) }; CACHED_SIZES.len()];

    /// The mapping length for an allocation: one of a few size classes, so that it can be reused. The operating system
    /// rounds larger ones up to whole pages. Untouched pages take address space but no memory.
    const fn mapping_bytes(bytes: usize) -> usize {
        if bytes > LARGEST_CLASS {
            bytes
        } else if bytes > SMALLEST_CLASS {
            (bytes - SPARE_BYTES).next_power_of_two() + SPARE_BYTES
        } else {
            SMALLEST_CLASS
        }
    }

    /// The cache slots for mappings of this length.
    fn cache_slots(mapping_bytes: usize) -> impl Iterator<Item = &'static AtomicPtr<u8>> {
        CACHE_SLOTS
            .iter()
            .zip(CACHED_SIZES)
            .filter(move |(_, cached)| *cached == mapping_bytes)
            .map(|(slot, _)| slot)
    }

    #[cold]
    pub(super) fn reuse_or_map(bytes: usize) -> *mut u8 {
        let mut cached = cache_slots(mapping_bytes(bytes)).map(|slot| slot.swap(null_mut(), Ordering::Acquire));
        cached.find(|block| !block.is_null()).unwrap_or_else(|| map(bytes))
    }

    /// A fresh mapping, which is zeroed.
    #[cold]
    pub(super) fn map(bytes: usize) -> *mut u8 {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // Safety: it requests fresh memory at any address.
        #[expect(unsafe_code, reason = "raw memory management")]
        let start = null_if_failed(unsafe { libc::mmap(null_mut(), mapping_bytes(bytes), protection, flags, -1, 0) });

        if bytes > LARGEST_CLASS && !start.is_null() {
            // Safety: it was mapped with this length. The call is only advice, so its result does not matter.
            #[expect(unsafe_code, reason = "raw memory management")]
            unsafe {
                libc::madvise(start.cast(), bytes, libc::MADV_HUGEPAGE);
            }
        }
        start
    }

    /// # Safety
    /// It was allocated here with this length, and is no longer used.
    #[expect(unsafe_code, reason = "the caller must know that it is unused")]
    #[cold]
    pub(super) unsafe fn free(block: *mut u8, bytes: usize) {
        let try_cache = |slot: &AtomicPtr<u8>| {
            slot.compare_exchange(null_mut(), block, Ordering::Release, Ordering::Relaxed)
                .is_ok()
        };
        if !cache_slots(mapping_bytes(bytes)).any(try_cache) {
            // Safety: guaranteed by the caller.
            unsafe { libc::munmap(block.cast(), mapping_bytes(bytes)) };
        }
    }

    /// Resizes a mapping without copying. Returns null, and leaves it unchanged, if there is no memory.
    ///
    /// # Safety
    /// It was allocated here with this length.
    #[expect(unsafe_code, reason = "the caller must know that it may move")]
    #[cold]
    pub(super) unsafe fn resize(block: *mut u8, bytes: usize, wanted: usize) -> *mut u8 {
        let from = mapping_bytes(bytes);
        let to = mapping_bytes(wanted);
        if from == to {
            return block;
        }
        // Safety: guaranteed by the caller.
        null_if_failed(unsafe { libc::mremap(block.cast(), from, to, libc::MREMAP_MAYMOVE) })
    }

    pub(super) fn release_cached() {
        for (slot, bytes) in CACHE_SLOTS.iter().zip(CACHED_SIZES) {
            let block = slot.swap(null_mut(), Ordering::Acquire);
            if !block.is_null() {
                // Safety: a mapping in this slot has this length, and is no longer used.
                #[expect(unsafe_code, reason = "raw memory management")]
                unsafe {
                    libc::munmap(block.cast(), bytes);
                }
            }
        }
    }

    fn null_if_failed(start: *mut libc::c_void) -> *mut u8 {
        if start == libc::MAP_FAILED {
            null_mut()
        } else {
            start.cast()
        }
    }
}

/// Nothing is mapped on other platforms.
#[cfg(not(target_os = "linux"))]
mod mapping {
    pub(super) const MAPPED_BYTES_MIN: usize = usize::MAX;
    pub(super) const ALIGN_BYTES: usize = 0;

    pub(super) fn reuse_or_map(_: usize) -> *mut u8 {
        std::ptr::null_mut()
    }

    pub(super) fn map(_: usize) -> *mut u8 {
        std::ptr::null_mut()
    }

    #[expect(unsafe_code, reason = "same signature as on Linux")]
    pub(super) unsafe fn free(_: *mut u8, _: usize) {}

    #[expect(unsafe_code, reason = "same signature as on Linux")]
    pub(super) unsafe fn resize(_: *mut u8, _: usize, _: usize) -> *mut u8 {
        std::ptr::null_mut()
    }

    pub(super) fn release_cached() {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A test pattern that depends on the offset.
    fn byte(offset: usize) -> u8 {
        (offset % 251) as u8
    }

    /// A test allocation, freed on drop.
    struct Allocation {
        start: *mut u8,
        layout: Layout,
    }

    impl Allocation {
        fn new(size: usize, zeroed: bool) -> Self {
            let layout = Layout::from_size_align(size, 16).expect("a layout");
            // Safety: it is not empty.
            #[expect(unsafe_code, reason = "an allocator")]
            let start = unsafe {
                if zeroed {
                    System.alloc_zeroed(layout)
                } else {
                    System.alloc(layout)
                }
            };
            assert!(!start.is_null() && start.addr().is_multiple_of(16));
            let block = Self { start, layout };
            assert!(!zeroed || block.bytes().iter().all(|byte| *byte == 0));
            block
        }

        /// Its bytes, which are zeroed or filled.
        fn bytes(&self) -> &[u8] {
            // Safety: it has this length, and is not written meanwhile.
            #[expect(unsafe_code, reason = "an allocator")]
            unsafe {
                std::slice::from_raw_parts(self.start, self.layout.size())
            }
        }

        fn fill(&mut self) {
            for offset in 0..self.layout.size() {
                // Safety: it has this length.
                #[expect(unsafe_code, reason = "an allocator")]
                unsafe {
                    self.start.add(offset).write(byte(offset));
                }
            }
        }

        fn resize(&mut self, size: usize) {
            // Safety: it has this layout, and the new size is valid.
            #[expect(unsafe_code, reason = "an allocator")]
            let start = unsafe { System.realloc(self.start, self.layout, size) };
            assert!(!start.is_null());
            let common = self.layout.size().min(size);
            self.start = start;
            self.layout = Layout::from_size_align(size, 16).expect("a layout");
            assert!(
                self.bytes()[..common]
                    .iter()
                    .enumerate()
                    .all(|(offset, actual)| *actual == byte(offset))
            );
        }
    }

    impl Drop for Allocation {
        fn drop(&mut self) {
            // Safety: it has this layout, and is no longer used.
            #[expect(unsafe_code, reason = "an allocator")]
            unsafe {
                System.dealloc(self.start, self.layout);
            }
        }
    }

    /// Sizes of every class, and around their boundaries.
    fn sizes() -> impl Strategy<Value = usize> {
        let edges = [
            128 << 10,
            (512 << 10) + (64 << 10),
            (1 << 20) + (64 << 10),
            (2 << 20) + (64 << 10),
            5 << 20,
        ];
        let near = (prop::sample::select(edges.to_vec()), 0..3_usize).prop_map(|(edge, by)| edge - 1 + by);
        prop_oneof![near, 1..3_000_000_usize]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn allocations_keep_their_contents_across_size_classes(
            steps in prop::collection::vec((sizes(), sizes(), any::<bool>()), 1..12),
        ) {
            let mut held = Vec::new();
            for (size, wanted, zeroed) in steps {
                let mut block = Allocation::new(size, zeroed);
                block.fill();
                block.resize(wanted);
                block.fill();
                if zeroed {
                    held.push(block);
                } else {
                    release_cached();
                }
            }
            prop_assert!(held.iter().all(|block: &Allocation| block.bytes().iter().enumerate().all(|(offset, actual)| *actual == byte(offset))));
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn freed_allocation_that_is_not_cached_is_unmapped() {
        let mapped = |address: usize| {
            // Aligned for every page size.
            let page = std::ptr::without_provenance_mut(address - address % (64 * 1024));

            // Safety: the call changes nothing, and fails for a page that is not mapped.
            #[expect(unsafe_code, reason = "a system call")]
            let status = unsafe { libc::msync(page, 1, libc::MS_ASYNC) };
            status == 0
        };
        let block = Allocation::new(77 << 20, false);
        let last = block.start.addr() + (77 << 20) - 1;
        assert!(mapped(last));
        drop(block);
        assert!(!mapped(last), "a large allocation is still mapped");
    }
}
