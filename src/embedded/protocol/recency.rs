//! Recency hints: a few recently read keys, piggybacked on other messages so that replicas share their LRU order.

use crate::model::hash::KeyHash;

/// Half-hashes of recently read keys of one partition, most recent last. A few are enough, because a hot key soon
/// appears again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecencyHint {
    hashes: [u32; RecencyHint::MAX],
    len: u8,
    next: u8,
}

impl RecencyHint {
    /// The capacity; only the latest are kept. Four more would cost 5 % on a workload of 19 reads per write.
    pub const MAX: usize = 4;

    /// The empty hint.
    pub const NONE: Self = Self { hashes: [0; Self::MAX], len: 0, next: 0 };

    /// Records a read of a key.
    #[inline]
    pub const fn push(&mut self, hash: KeyHash) {
        self.hashes[self.next as usize % Self::MAX] = hash.half();
        self.next = (self.next + 1) % Self::MAX as u8;
        self.len |= 1 << self.next;
    }

    /// Whether there are none.
    #[inline]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The half-hashes, most recent last.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        let place = move |step: usize| (self.next as usize + step) % Self::MAX;
        let is_there = move |&at: &usize| self.len >> ((at + 1) % Self::MAX) & 1 == 1;
        (0..Self::MAX).map(place).filter(is_there).map(|at| self.hashes[at])
    }
}
