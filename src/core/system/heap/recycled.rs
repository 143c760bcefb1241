//! Freed pages that the process keeps for its next large values. The large-value heaps of all nodes share them.
//! ```text
//!   give   adds a range of pages, joins it with its neighbours, and unmaps what exceeds the bound
//!   take   cuts the front off the shortest range that is long enough, or maps fresh pages
//! ```
//! A fresh page costs a page fault, which takes about twenty times as long as filling the page. A full node frees as
//! much as it allocates, but in other sizes. So ranges are split and joined, whichever mappings they came from.
//!
//! Invariants: at most [`SPARE_BYTES`] are kept, plus a tenth of the bytes in use. Their contents are arbitrary, not
//! zero. The lock is only tried, so a node's lock may be held, and a fork need not take it.

#![expect(unsafe_code, reason = "raw memory management")]

use std::sync::atomic::{AtomicUsize, Ordering};

use super::pages;
use crate::system::lock::{Mutex, OnlyThread, raw};

/// Five full nodes of 1 MiB then need no fresh pages for values of any size. With 6 MiB, 2 % of their pages are fresh.
const SPARE_BYTES: usize = 8 << 20;
/// Many values of varying sizes leave gaps between them. Without this share, five nodes of 16 MiB need fresh pages for
/// 18 % of their bytes instead of 4 %. With a heap's own free sixteenth, a tenth stays within a quarter.
const USED_BYTES_PER_KEPT_BYTE: usize = 10;
/// More ranges would only hold fragments that are too short to use.
const RANGES_MAX: usize = 128;

static KEPT: Mutex<FreeRanges> = Mutex::new(FreeRanges::EMPTY);
/// The bytes that were taken and not yet given back.
static USED_BYTES: AtomicUsize = AtomicUsize::new(0);
/// The number of such allocations.
static ALLOCATIONS: AtomicUsize = AtomicUsize::new(0);

/// Whole pages that are mapped and unused.
#[derive(Clone, Copy)]
struct Range {
    start: usize,
    bytes: usize,
}

/// Ranges of which no two are adjacent.
struct FreeRanges(Vec<Range>);

impl FreeRanges {
    const EMPTY: Self = Self(Vec::new());

    fn bytes(&self) -> usize {
        self.0.iter().map(|range| range.bytes).sum()
    }

    /// Removes up to `bytes_max` bytes from the shortest range that has `bytes_min`.
    fn take(&mut self, bytes_min: usize, bytes_max: usize) -> Option<Range> {
        let long_enough = self
            .0
            .iter_mut()
            .enumerate()
            .filter(|(_, range)| range.bytes >= bytes_min);
        let (index, range) = long_enough.min_by_key(|(_, range)| range.bytes)?;
        if range.bytes <= bytes_max {
            return Some(self.0.swap_remove(index));
        }

        let front = Range {
            bytes: bytes_max,
            ..*range
        };
        range.start += front.bytes;
        range.bytes -= front.bytes;
        Some(front)
    }

    fn insert(&mut self, mut new: Range) {
        self.0.retain(|range| {
            let is_adjacent = range.start + range.bytes == new.start || new.start + new.bytes == range.start;
            if is_adjacent {
                new.start = new.start.min(range.start);
                new.bytes += range.bytes;
            }
            !is_adjacent
        });
        self.0.push(new);
    }

    /// Removes pages of the shortest range, if there are too many ranges or more than `bytes_max` bytes.
    fn take_excess(&mut self, bytes_max: usize) -> Option<Range> {
        if self.0.len() > RANGES_MAX {
            return self.take(0, usize::MAX);
        }

        let kept_bytes = self.bytes();
        (kept_bytes > bytes_max).then(|| self.take(0, kept_bytes - bytes_max))?
    }

    /// # Safety
    /// The ranges are mapped and unused.
    unsafe fn unmap_excess(&mut self, bytes_max: usize) {
        let bytes_max = bytes_max - bytes_max % pages::page_bytes();
        while let Some(Range { start, bytes }) = self.take_excess(bytes_max) {
            // Safety: guaranteed by the caller.
            unsafe { pages::unmap(start as *mut u8, bytes, true) };
        }
    }
}

/// Allocates `bytes` bytes, which are whole pages, or returns `None`.
pub(super) fn take(bytes: usize) -> Option<*mut u8> {
    let reused = KEPT.try_lock().and_then(|mut kept| kept.take(bytes, bytes));
    let start = reused.map(|range| range.start as *mut u8);
    let start = start.or_else(|| pages::map(bytes, true)).or_else(|| {
        release(usize::MAX);
        pages::map(bytes, true)
    })?;

    USED_BYTES.fetch_add(bytes, Ordering::Relaxed);
    ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
    Some(start)
}

/// How many allocations of [`take`] the process has. Each may be a mapping of its own, once its neighbours are freed.
pub(super) fn allocations() -> usize {
    ALLOCATIONS.load(Ordering::Relaxed)
}

/// Frees an allocation of [`take`].
///
/// # Safety
/// `take` returned `start` for this size, and the memory is no longer used.
pub(super) unsafe fn give(start: *mut u8, bytes: usize) {
    let used_bytes = USED_BYTES.fetch_sub(bytes, Ordering::Relaxed) - bytes;
    ALLOCATIONS.fetch_sub(1, Ordering::Relaxed);

    // Only Unix can unmap a part of an allocation.
    let Some(mut kept) = KEPT.try_lock().filter(|_| cfg!(unix)) else {
        // Safety: guaranteed by the caller.
        return unsafe { pages::unmap(start, bytes, true) };
    };

    let start = start as usize;
    kept.insert(Range { start, bytes });
    // Safety: every range was given here, and no part of it has been taken since.
    unsafe { kept.unmap_excess(SPARE_BYTES + used_bytes / USED_BYTES_PER_KEPT_BYTE) };
}

/// Returns up to this many kept bytes to the operating system, unless another thread has the lock.
#[cold]
pub(crate) fn release(bytes: usize) {
    if let Some(mut kept) = KEPT.try_lock() {
        let bytes_max = kept.bytes().saturating_sub(bytes);
        // Safety: every range was given here, and no part of it has been taken since.
        unsafe { kept.unmap_excess(bytes_max) };
    }
}

/// If a thread of the parent held the lock at the fork, the ranges may be half changed. The child starts without them.
#[cfg_attr(not(unix), expect(dead_code, reason = "no fork on this platform"))]
pub(crate) fn reset_in_child(_: &OnlyThread) {
    if KEPT.is_locked() {
        // Safety: this is the only thread, and it has no guard.
        unsafe {
            KEPT.data_ptr().write(FreeRanges::EMPTY);
            raw(&KEPT).reset();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn addresses(range: Range) -> std::ops::Range<usize> {
        range.start..range.start + range.bytes
    }

    #[test]
    fn adjacent_ranges_are_joined_in_any_order() {
        for starts in [[10, 20, 30], [30, 10, 20], [10, 30, 20], [30, 20, 10]] {
            let mut ranges = FreeRanges::EMPTY;
            for start in starts {
                ranges.insert(Range { start, bytes: 10 });
            }
            assert_eq!(
                [31, 25, 5, 1].map(|bytes| Some(ranges.take(bytes, bytes)?.start)),
                [None, Some(10), Some(35), None]
            );
        }
    }

    #[cfg(unix)]
    #[test]
    fn child_can_keep_pages_after_a_fork_while_the_lock_was_held() {
        // Installs the fork handlers.
        struct Nothing;
        // Safety: it has no locks, and starts no thread.
        unsafe impl crate::system::fork::Forked for Nothing {
            fn locks(&self, _: &mut dyn FnMut(&crate::system::lock::RawLock)) {}
            fn in_child(&self, _: bool, _: &OnlyThread) {}
        }
        crate::system::fork::register(std::sync::Weak::<Nothing>::new());

        let _held = KEPT.lock();
        // Safety: the child only tries a lock, and exits without running this process's cleanup code.
        unsafe {
            let child = libc::fork();
            if child == 0 {
                libc::_exit(i32::from(KEPT.try_lock().is_none()));
            }

            let mut status = 0;
            assert_eq!(libc::waitpid(child, &raw mut status, 0), child);
            assert_eq!(status, 0, "the child's exit status");
        }
    }

    proptest! {
        #[test]
        fn each_page_is_either_in_use_or_kept_or_unmapped_and_the_bound_holds(
            bytes_max in prop_oneof![Just(40_usize), Just(1000)],
            steps in prop::collection::vec((0..3_u8, 1..9_usize, any::<usize>()), 1..600),
        ) {
            let mut ranges = FreeRanges::EMPTY;
            let mut kept = BTreeSet::new();
            let mut used: Vec<_> = (1..4000).map(|number| Range { start: 4 * number, bytes: 4 }).collect();

            for (step, bytes, pick) in steps {
                if step == 0 || used.is_empty() {
                    let Some(taken) = ranges.take(bytes, bytes) else { continue };
                    prop_assert_eq!(taken.bytes, bytes);
                    prop_assert!(addresses(taken).all(|address| kept.remove(&address)));
                    used.push(taken);
                } else {
                    let freed = used.swap_remove(pick % used.len());
                    kept.extend(addresses(freed));
                    ranges.insert(freed);
                    while let Some(excess) = ranges.take_excess(bytes_max) {
                        prop_assert!(addresses(excess).all(|address| kept.remove(&address)));
                    }
                }

                prop_assert!(kept.len() <= bytes_max && ranges.0.len() <= RANGES_MAX);
                prop_assert_eq!(ranges.bytes(), kept.len());
            }
        }
    }
}
