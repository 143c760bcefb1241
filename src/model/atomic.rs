//! A compare-and-swap loop for atomic integers.
//!
//! It stands in for the standard `try_update`, which needs Rust 1.95. New compilers deprecate that method's earlier
//! name.

use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

/// A conditional update of an atomic integer.
pub trait UpdateIf<T> {
    /// Stores `next(current)`, unless that is `None`. `next` runs again if another thread changes the value meanwhile.
    ///
    /// Returns the previous value: as `Ok` if it was replaced, and otherwise as `Err`.
    fn update_if(&self, store: Ordering, load: Ordering, next: impl FnMut(T) -> Option<T>) -> Result<T, T>;
}

macro_rules! impl_update_if {
    ($atomic:ty, $integer:ty) => {
        impl UpdateIf<$integer> for $atomic {
            #[inline]
            fn update_if(
                &self,
                store: Ordering,
                load: Ordering,
                mut next: impl FnMut($integer) -> Option<$integer>,
            ) -> Result<$integer, $integer> {
                let mut current = self.load(load);

                while let Some(wanted) = next(current) {
                    match self.compare_exchange_weak(current, wanted, store, load) {
                        Ok(previous) => return Ok(previous),
                        Err(changed) => current = changed,
                    }
                }
                Err(current)
            }
        }
    };
}

impl_update_if!(AtomicU32, u32);
impl_update_if!(AtomicU64, u64);
impl_update_if!(AtomicUsize, usize);
