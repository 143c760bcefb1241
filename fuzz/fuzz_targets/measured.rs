//! Measures a call's allocations: their number, their total size and their peak.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// The system allocator, with per-thread counters.
pub struct Counting;

/// Allocation counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct Taken {
    /// The number of allocations.
    pub times: usize,
    /// The total bytes allocated.
    pub bytes: usize,
    /// The most bytes allocated at one time.
    pub peak: usize,
    held: usize,
}

thread_local! {
    static TAKEN: Cell<Taken> = const { Cell::new(Taken { times: 0, bytes: 0, peak: 0, held: 0 }) };
}

fn count(change: impl FnOnce(&mut Taken)) {
    // The thread-local is gone while a thread exits.
    let _ = TAKEN.try_with(|taken| {
        let mut now = taken.get();
        change(&mut now);
        taken.set(now);
    });
}

fn took(bytes: usize) {
    count(|taken| {
        taken.times += 1;
        taken.bytes += bytes;
        taken.held += bytes;
        taken.peak = taken.peak.max(taken.held);
    });
}

fn gave(bytes: usize) {
    // It may have been allocated before counting began.
    count(|taken| taken.held = taken.held.saturating_sub(bytes));
}

// Safety: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        took(layout.size());
        // Safety: the arguments are forwarded unchanged.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        took(layout.size());
        // Safety: the arguments are forwarded unchanged.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        gave(layout.size());
        took(bytes);
        // Safety: the arguments are forwarded unchanged.
        unsafe { System.realloc(pointer, layout, bytes) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        gave(layout.size());
        // Safety: the arguments are forwarded unchanged.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Runs `run`, and returns its result and its allocations.
pub fn measure<T>(run: impl FnOnce() -> T) -> (T, Taken) {
    TAKEN.with(|taken| taken.set(Taken::default()));
    let result = run();
    (result, TAKEN.with(Cell::get))
}
