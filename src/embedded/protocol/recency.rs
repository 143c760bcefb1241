//! Recency between nodes: last-use times that all nodes can compare, and the touches that carry them to replicas.

use super::version_vector::Dot;
use dcc_core::model::hash::KeyHash;

/// When an entry was used, by a Lamport clock that counts the uses on all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UseTime(pub u64);

impl UseTime {
    /// Before every use.
    pub const MIN: Self = Self(0);

    /// After every use.
    pub const MAX: Self = Self(u64::MAX);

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
