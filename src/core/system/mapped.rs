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
//! Invariants: a freed large allocation returns to the operating system, except for the four cached until `give_back`,
//! and never makes the C library retain more. An allocation's layout determines where it came from.

use std::alloc::{GlobalAlloc, Layout};

/// The system allocator, with mappings for large allocations.
pub struct System;

/// Whether an allocation with this layout is mapped.
#[inline]
#[cfg_attr(
    not(target_os = "linux"),
    expect(clippy::absurd_extreme_comparisons, reason = "nothing is mapped there")
)]
const fn is_long(layout: Layout) -> bool {
    layout.size() >= mapping::LONG_BYTES && layout.align() <= mapping::ALIGN_BYTES
}

/// Unmaps the cached mappings.
pub fn give_back() {
    mapping::give_back();
}

// Safety: `is_long` depends only on the layout. So mappings are unmapped, the system allocator's blocks return to it,
// and an allocation that changes its kind is copied.
#[expect(unsafe_code, reason = "an allocator")]
unsafe impl GlobalAlloc for System {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_long(layout) {
            return mapping::take(layout.size());
        }
        // Safety: the arguments are forwarded unchanged.
        unsafe { std::alloc::System.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_long(layout) {
            return mapping::map(layout.size());
        }
        // Safety: the arguments are forwarded unchanged.
        unsafe { std::alloc::System.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, piece: *mut u8, layout: Layout) {
        // Safety: the arguments are forwarded to the source that serves this layout.
        unsafe {
            if is_long(layout) {
                mapping::free(piece, layout.size())
            } else {
                std::alloc::System.dealloc(piece, layout)
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, piece: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // Safety: the caller passes a valid size, and an allocation with the old layout. Both allocations hold the
        // copied bytes, and the old one is freed only if the new one exists.
        unsafe {
            let wanted = Layout::from_size_align_unchecked(size, layout.align());
            match (is_long(layout), is_long(wanted)) {
                (false, false) => std::alloc::System.realloc(piece, layout, size),
                (true, true) => mapping::resize(piece, layout.size(), size),
                _ => {
                    let fresh = self.alloc(wanted);
                    if !fresh.is_null() {
                        std::ptr::copy_nonoverlapping(piece, fresh, layout.size().min(size));
                        self.dealloc(piece, layout);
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
    pub(super) const LONG_BYTES: usize = 128 * 1024;
    /// Every mapping has at least this alignment, whatever the page size.
    pub(super) const ALIGN_BYTES: usize = 4096;
    /// Room for the overhead around a value whose length is a power of two.
    const SPARE_BYTES: usize = 64 * 1024;
    const SHORTEST: usize = (512 << 10) + SPARE_BYTES;
    const LONGEST: usize = (2 << 20) + SPARE_BYTES;
    /// The sizes of the mappings that are cached for reuse, because faulting in fresh pages takes longer than the work
    /// done on them. Larger allocations request huge pages.
    const KEPT: [usize; 4] = [SHORTEST, SHORTEST, (1 << 20) + SPARE_BYTES, LONGEST];

    /// The cache slots. The thread that swaps a slot with null owns its mapping, also after a fork.
    static PLACES: [AtomicPtr<u8>; KEPT.len()] = [const { AtomicPtr::new(null_mut()) }; KEPT.len()];

    /// The mapping length for an allocation: one of a few size classes, so that it can be reused. The operating system
    /// rounds larger ones up to whole pages. Untouched pages take address space but no memory.
    const fn mapped(bytes: usize) -> usize {
        if bytes > LONGEST {
            bytes
        } else if bytes > SHORTEST {
            (bytes - SPARE_BYTES).next_power_of_two() + SPARE_BYTES
        } else {
            SHORTEST
        }
    }

    /// The cache slots for mappings of this length.
    fn places(mapped: usize) -> impl Iterator<Item = &'static AtomicPtr<u8>> {
        PLACES
            .iter()
            .zip(KEPT)
            .filter(move |(_, kept)| *kept == mapped)
            .map(|(place, _)| place)
    }

    #[cold]
    pub(super) fn take(bytes: usize) -> *mut u8 {
        let mut kept = places(mapped(bytes)).map(|place| place.swap(null_mut(), Ordering::Acquire));
        kept.find(|piece| !piece.is_null()).unwrap_or_else(|| map(bytes))
    }

    /// A fresh mapping, which is zeroed.
    #[cold]
    pub(super) fn map(bytes: usize) -> *mut u8 {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // Safety: it requests fresh memory at any address.
        #[expect(unsafe_code, reason = "raw memory management")]
        let start = given(unsafe { libc::mmap(null_mut(), mapped(bytes), protection, flags, -1, 0) });
        if bytes > LONGEST && !start.is_null() {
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
    pub(super) unsafe fn free(piece: *mut u8, bytes: usize) {
        let keep = |place: &AtomicPtr<u8>| {
            place
                .compare_exchange(null_mut(), piece, Ordering::Release, Ordering::Relaxed)
                .is_ok()
        };
        if !places(mapped(bytes)).any(keep) {
            // Safety: guaranteed by the caller.
            unsafe { libc::munmap(piece.cast(), mapped(bytes)) };
        }
    }

    /// Resizes a mapping without copying. Returns null, and leaves it unchanged, if there is no memory.
    ///
    /// # Safety
    /// It was allocated here with this length.
    #[expect(unsafe_code, reason = "the caller must know that it may move")]
    #[cold]
    pub(super) unsafe fn resize(piece: *mut u8, bytes: usize, wanted: usize) -> *mut u8 {
        let from = mapped(bytes);
        let to = mapped(wanted);
        if from == to {
            return piece;
        }
        // Safety: guaranteed by the caller.
        given(unsafe { libc::mremap(piece.cast(), from, to, libc::MREMAP_MAYMOVE) })
    }

    pub(super) fn give_back() {
        for (place, bytes) in PLACES.iter().zip(KEPT) {
            let piece = place.swap(null_mut(), Ordering::Acquire);
            if !piece.is_null() {
                // Safety: a mapping in this slot has this length, and is no longer used.
                #[expect(unsafe_code, reason = "raw memory management")]
                unsafe {
                    libc::munmap(piece.cast(), bytes);
                }
            }
        }
    }

    fn given(start: *mut libc::c_void) -> *mut u8 {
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
    pub(super) const LONG_BYTES: usize = usize::MAX;
    pub(super) const ALIGN_BYTES: usize = 0;

    pub(super) fn take(_: usize) -> *mut u8 {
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

    pub(super) fn give_back() {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A test pattern that depends on the offset.
    fn byte(at: usize) -> u8 {
        (at % 251) as u8
    }

    /// A test allocation, freed on drop.
    struct Piece {
        start: *mut u8,
        layout: Layout,
    }

    impl Piece {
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
            let piece = Self { start, layout };
            assert!(!zeroed || piece.bytes().iter().all(|byte| *byte == 0));
            piece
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
            for at in 0..self.layout.size() {
                // Safety: it has this length.
                #[expect(unsafe_code, reason = "an allocator")]
                unsafe {
                    self.start.add(at).write(byte(at));
                }
            }
        }

        fn resize(&mut self, size: usize) {
            // Safety: it has this layout, and the new size is valid.
            #[expect(unsafe_code, reason = "an allocator")]
            let start = unsafe { System.realloc(self.start, self.layout, size) };
            assert!(!start.is_null());
            let both = self.layout.size().min(size);
            self.start = start;
            self.layout = Layout::from_size_align(size, 16).expect("a layout");
            assert!(self.bytes()[..both].iter().enumerate().all(|(at, is)| *is == byte(at)));
        }
    }

    impl Drop for Piece {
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
                let mut piece = Piece::new(size, zeroed);
                piece.fill();
                piece.resize(wanted);
                piece.fill();
                if zeroed {
                    held.push(piece);
                } else {
                    give_back();
                }
            }
            prop_assert!(held.iter().all(|piece: &Piece| piece.bytes().iter().enumerate().all(|(at, is)| *is == byte(at))));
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
        let piece = Piece::new(77 << 20, false);
        let last = piece.start.addr() + (77 << 20) - 1;
        assert!(mapped(last));
        drop(piece);
        assert!(!mapped(last), "a large allocation is still mapped");
    }
}
