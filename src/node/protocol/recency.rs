//! Recency between nodes: last-use times that all nodes can compare, and the touches that carry them to replicas.

use std::sync::atomic::{AtomicU64, Ordering};

use super::version_vector::Dot;
use dcc_model::hash::KeyHash;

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

/// When a value was written (rule 5). Unlike a timestamp, it can be compared between keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteTime(u64);

impl WriteTime {
    /// A value that was written before everything else.
    pub const MIN: Self = Self(0);

    /// A slot rounds its write time down to a multiple of this many uses.
    pub const STEP: u64 = 64;

    /// A write at this time. `is_copy` says that its value may be much older.
    #[inline]
    pub const fn new(time: UseTime, is_copy: bool) -> Self {
        Self(time.0 << 1 | is_copy as u64)
    }

    /// The time of the write.
    #[inline]
    pub const fn time(self) -> UseTime {
        UseTime(self.0 >> 1)
    }

    /// Whether the value may be much older than the write.
    #[inline]
    pub const fn is_copy(self) -> bool {
        self.0 & 1 == 1
    }

    /// Whether a client certainly put the value after `time`. Slots move very old times forward, but not to within 2^28
    /// uses of `now`.
    #[inline]
    pub const fn is_after(self, time: UseTime, now: UseTime) -> bool {
        !self.is_copy() && self.time().0 > time.0 && now.0.saturating_sub(self.time().0) < 1 << 28
    }
}

/// A time before which no replica's last use is outdated: an entry that seems older has not been read elsewhere since.
#[derive(Debug)]
pub struct ReadHorizon(AtomicU64);

impl Default for ReadHorizon {
    fn default() -> Self {
        Self(AtomicU64::new(UseTime::MAX.0))
    }
}

impl ReadHorizon {
    /// The time; [`UseTime::MAX`] if every read has been reported.
    #[inline]
    pub fn get(&self) -> UseTime {
        UseTime(self.0.load(Ordering::Relaxed))
    }

    /// Records a read of an entry whose last use was `time`.
    #[inline]
    pub fn lower_to(&self, time: UseTime) {
        // Most reads do not lower it, and a load is cheaper.
        if time < self.get() {
            self.0.fetch_min(time.0, Ordering::Relaxed);
        }
    }

    /// Returns the time and resets it. The caller then reports all reads.
    pub fn take(&self) -> UseTime {
        UseTime(self.0.swap(UseTime::MAX.0, Ordering::Relaxed))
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
