//! Recency between nodes: last-use times that all nodes can compare, and the touches that carry them to replicas.

use super::version_vector::Dot;
use crate::model::hash::KeyHash;

/// The low bits of a [`UseTime`], which count uses. A million uses in one millisecond carry into the next.
const COUNTER_BITS: u32 = 20;

/// The latest time that a [`UseTime`] follows, in the year 2248. Half of the range is left for counting after that.
const TIME_MS_MAX: u64 = u64::MAX >> (COUNTER_BITS + 1);

/// When an entry was used, by a hybrid logical clock: milliseconds, and a counter that orders the uses within one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UseTime(pub u64);

impl UseTime {
    /// Before every use.
    pub const MIN: Self = Self(0);

    /// After every use.
    pub const MAX: Self = Self(u64::MAX);

    /// The start of a millisecond since 1970.
    #[inline]
    pub fn from_ms(time_ms: u64) -> Self {
        Self(time_ms.min(TIME_MS_MAX) << COUNTER_BITS)
    }

    /// Milliseconds since 1970.
    pub const fn to_ms(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// The time of the next use.
    #[inline]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Tells a replica that an entry was read on another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Touch {
    /// The key's hash.
    pub hash: KeyHash,
    /// The write that was read.
    pub dot: Dot,
    /// When it was last read.
    pub last_use: UseTime,
}
