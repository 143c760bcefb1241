//! Striping: one copy of a counter or table for each thread, so that threads on free-threaded Python do not write to
//! the same cache line. As in Java's `LongAdder`, threads may share a stripe, and one that finds its stripe locked
//! moves on.
//!
//! In other builds there is one stripe, and choosing it costs nothing.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::system::lock::{Mutex, MutexGuard};

/// Whether this build is for a Python without a GIL.
pub const FREE_THREADED: bool = cfg!(Py_GIL_DISABLED);

/// The number of stripes. With more running threads than this, some share one.
pub const STRIPES: usize = if FREE_THREADED { 32 } else { 1 };

/// Processors fetch cache lines in pairs of 64 bytes. Python objects cannot be aligned to that, so stripes are padded.
const PADDING_BYTES: usize = if FREE_THREADED { 64 } else { 0 };

const UNASSIGNED: usize = usize::MAX;

thread_local! {
    static STRIPE: Cell<usize> = const { Cell::new(UNASSIGNED) };
}

/// The calling thread's stripe, below [`STRIPES`].
#[inline(always)]
pub fn stripe() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);

    if !FREE_THREADED {
        return 0;
    }

    STRIPE.with(|stripe| {
        if stripe.get() == UNASSIGNED {
            stripe.set(THREADS.fetch_add(1, Ordering::Relaxed) & (STRIPES - 1));
        }
        stripe.get() & (STRIPES - 1)
    })
}

/// Moves the calling thread to the next stripe, because another thread uses its own.
#[inline]
pub fn switch_stripe() {
    if FREE_THREADED {
        STRIPE.set((stripe() + 1) & (STRIPES - 1));
    }
}

/// A value that shares no cache line with its neighbours.
#[derive(Default)]
#[repr(C)]
pub struct Padded<T> {
    before: Padding,
    /// The value.
    pub value: T,
    after: Padding,
}

#[repr(C)]
struct Padding([u8; PADDING_BYTES]);

impl Default for Padding {
    fn default() -> Self {
        Self([0; PADDING_BYTES])
    }
}

impl<T> Padded<T> {
    /// Pads a value.
    pub const fn new(value: T) -> Self {
        Self {
            before: Padding([0; PADDING_BYTES]),
            value,
            after: Padding([0; PADDING_BYTES]),
        }
    }
}

/// One `T` for each stripe.
pub struct Striped<T>(pub [Padded<T>; STRIPES]);

impl<T: Default> Default for Striped<T> {
    fn default() -> Self {
        Self::from_fn(T::default)
    }
}

impl<T> Striped<T> {
    /// Makes each stripe's value.
    pub fn from_fn(mut make: impl FnMut() -> T) -> Self {
        Self(std::array::from_fn(|_| Padded::new(make())))
    }

    /// The value of a stripe.
    #[inline(always)]
    pub const fn at(&self, stripe: usize) -> &T {
        &self.0[stripe].value
    }

    /// The calling thread's value.
    #[inline(always)]
    pub fn own(&self) -> &T {
        self.at(stripe())
    }

    /// The values of all stripes.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|padded| &padded.value)
    }
}

impl Striped<AtomicU64> {
    /// Counts one more, and returns the earlier count of the calling thread's stripe.
    #[inline(always)]
    pub fn increment(&self) -> u64 {
        self.own().fetch_add(1, Ordering::Relaxed)
    }

    /// The total count.
    pub fn sum(&self) -> u64 {
        self.all().map(|count| count.load(Ordering::Relaxed)).sum()
    }
}

impl<T> Striped<Mutex<T>> {
    /// Locks the calling thread's value without waiting. After a failure the thread has another stripe, so a stripe
    /// that a fork has left locked costs each thread of the child one attempt.
    #[inline(always)]
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        let guard = self.own().try_lock();
        if guard.is_none() {
            switch_stripe();
        }
        guard
    }
}
