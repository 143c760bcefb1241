//! Decides which work keeps the GIL. The table in `docs/reference/runtime.md` lists the result for each call.
//!
//! A thread that releases the GIL gets it back after a switch interval, 5 ms, for each thread that runs first. So work is
//! released only if its estimated time is long enough for another thread to gain from it. A call with a long value
//! releases it for one step, and keeps it for the copies before and after that step.

use std::cell::Cell;
use std::iter::Sum;
use std::ops::Add;

use pyo3::prelude::*;

use super::native::WithoutGil;
use dcc_core::system::stripes::FREE_THREADED;
use dcc_core::system::{short_call, stack};
use dcc_core::values::ValueCodec;
use dcc_model::value::Value;

/// Longer work on one value releases the GIL. Without a GIL, detaching costs no turn, and lets a collection begin.
const VALUE_NS_MAX: u64 = if FREE_THREADED { 5_000 } else { 150_000 };

/// Longer work on a batch releases the GIL, and may use all cores. A long bulk call holds it for as long between batches.
const BATCH_NS_MAX: u64 = if FREE_THREADED { 5_000 } else { 1_000_000 };

/// A further step of a call keeps the GIL for up to a switch interval, as Python code would.
const FURTHER_STEP_NS_MAX: u64 = if FREE_THREADED { 5_000 } else { 5_000_000 };

/// The time to copy a kilobyte into new memory.
const COPY_NS_PER_KB: u64 = 300;

/// The time that one node takes for a read or a small write.
const MESSAGE_NS: u64 = 500;

/// The estimated time of some native work, in nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Work(u64);

impl Work {
    /// Copying this many bytes.
    #[inline]
    pub(crate) const fn copy(bytes: usize) -> Self {
        Self((bytes as u64).saturating_mul(COPY_NS_PER_KB) / 1000)
    }

    /// Compressing and signing a serialized value of this many bytes, and copying the result.
    #[inline]
    pub(crate) fn pack(codec: &ValueCodec, bytes: usize) -> Self {
        Self(codec.pack_ns(bytes)) + Self::copy(bytes)
    }

    /// Verifying and decompressing a stored value.
    #[inline]
    pub(crate) fn unpack(codec: &ValueCodec, stored: Value<'_>) -> Self {
        Self(codec.unpack_ns(stored))
    }

    /// One message to each replica of this many keys.
    #[inline]
    pub(crate) const fn messages(keys: usize, replicas: u8) -> Self {
        Self(keys as u64 * replicas as u64 * MESSAGE_NS)
    }

    /// Packing a serialized value, and copying it to each replica.
    #[inline]
    pub(crate) fn store(codec: &ValueCodec, bytes: usize, replicas: u8) -> Self {
        Self(codec.pack_ns(bytes)) + Self::copy(bytes.saturating_mul(replicas.into()))
    }

    /// Whether this work on one value should release the GIL.
    #[inline]
    pub(crate) const fn is_long(self) -> bool {
        self.0 > VALUE_NS_MAX
    }

    /// Whether this work should release the GIL, although another step of the same call does so too.
    #[inline]
    pub(crate) const fn is_long_as_further_step(self) -> bool {
        self.0 > FURTHER_STEP_NS_MAX
    }

    /// Whether this work on a batch of keys should release the GIL. One key counts as a single call.
    #[inline]
    pub(crate) const fn is_long_for(self, keys: usize) -> bool {
        if keys > 1 {
            self.0 > BATCH_NS_MAX
        } else {
            self.is_long()
        }
    }
}

impl Add for Work {
    type Output = Self;

    #[inline]
    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl Sum for Work {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self(0), Add::add)
    }
}

thread_local! {
    /// How much longer the long steps of the value that this thread is decoding may keep the GIL.
    static HOLD_NS_LEFT: Cell<u64> = const { Cell::new(0) };
}

/// Begins the decoding of a value whose steps may be long.
pub(crate) fn begin_decoding() {
    HOLD_NS_LEFT.set(0);
}

/// Runs one step of decoding a value, such as decompressing it or copying one of its arrays. The first long step
/// releases the GIL. Further ones keep it, until they add up to a switch interval.
#[inline]
pub(crate) fn decoding_step<T: Send>(py: Python<'_>, work: Work, step: impl FnOnce() -> T + Send) -> T {
    if work.is_long() {
        let ns_left = HOLD_NS_LEFT.get().checked_sub(work.0);
        HOLD_NS_LEFT.set(ns_left.unwrap_or(FURTHER_STEP_NS_MAX));
        if ns_left.is_none() {
            return py.without_gil(step);
        }
    }
    step()
}

/// Runs native work that may wait for nodes in this process.
pub(crate) trait KeepingGil: Sized {
    /// Runs short work with the GIL, and with enough stack. Only a long wait for a node releases it: see [`short_call`].
    fn keeping_gil<T: Send>(self, run: impl FnOnce() -> T + Send) -> T;

    /// Runs long work without the GIL, and other work as [`KeepingGil::keeping_gil`] does.
    fn releasing_gil_if<T: Send>(self, is_long: bool, run: impl FnOnce() -> T + Send) -> T;
}

impl KeepingGil for Python<'_> {
    #[inline]
    fn keeping_gil<T: Send>(self, run: impl FnOnce() -> T + Send) -> T {
        self.releasing_gil_if(false, run)
    }

    #[inline]
    fn releasing_gil_if<T: Send>(self, is_long: bool, run: impl FnOnce() -> T + Send) -> T {
        if is_long || FREE_THREADED {
            self.without_gil(run)
        } else {
            short_call::run(release_gil, || stack::with_room(run))
        }
    }
}

/// Runs a step of a short call without the GIL.
fn release_gil(step: &mut dyn FnMut()) {
    struct Step<'a>(&'a mut dyn FnMut());

    // Safety: the step stays on this thread. `Send` only has to show that it uses nothing that needs the GIL, and it is
    // part of a closure that `releasing_gil_if` has checked for that.
    #[expect(unsafe_code, reason = "the bound was checked where the short call began")]
    unsafe impl Send for Step<'_> {}

    impl Step<'_> {
        fn run(self) {
            (self.0)();
        }
    }

    let step = Step(step);
    Python::attach(|py| py.without_gil(|| step.run()));
}
