//! Replication gauges: how many replicas the keys really have. Both engines count them on demand.

use std::time::Duration;

use dcc_model::version::Timestamp;

/// A cache with up to so many keys is small: its statistics are counted at once, and not estimated.
pub const COUNTED_KEYS_MAX: u64 = 10_000;

/// How many of a node's entries count as in use: the most recently used third. A full cache is about to evict the
/// oldest ones, so their replicas say little about the cost of a failure.
pub const fn in_use_len(entries: usize) -> usize {
    entries.div_ceil(3)
}

/// Some keys, and their replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSample {
    /// Distinct keys.
    pub keys: u64,
    /// Replicas of their newest values on live owners.
    pub copies: u64,
}

impl ReplicaSample {
    /// Adds a key that has this many replicas.
    pub const fn add_key(&mut self, copies: usize) {
        self.keys += 1;
        self.copies += copies as u64;
    }

    /// The mean number of replicas per key. `None` without keys.
    pub fn mean(&self) -> Option<f64> {
        (self.keys > 0).then(|| self.copies as f64 / self.keys as f64)
    }
}

/// The state of replication at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Keys of which an owner holds the newest value.
    pub keys: u64,
    /// Replicas of these values on live owners.
    pub copies: u64,
    /// A sample of the keys in use: see [`in_use_len`].
    pub in_use: ReplicaSample,
    /// Markers that live nodes must keep, because an owner may not have seen the write or remove.
    pub unstable_markers: u64,
    /// Entries and markers that not every live owner has seen.
    pub unseen_writes: u64,
    /// The lowest timestamp among these.
    pub oldest_unseen: Option<Timestamp>,
    /// How long ago the earliest of these was written, whatever its timestamp. Only in-process nodes measure it.
    pub lag: Duration,
}

impl Gauges {
    /// The mean number of replicas per key. It equals `replicas` when none is missing, and is 0 without keys.
    pub fn effective_copies(&self) -> f64 {
        if self.keys == 0 {
            0.0
        } else {
            self.copies as f64 / self.keys as f64
        }
    }

    /// Combines two sets of gauges.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            keys: self.keys + other.keys,
            copies: self.copies + other.copies,
            in_use: ReplicaSample {
                keys: self.in_use.keys + other.in_use.keys,
                copies: self.in_use.copies + other.in_use.copies,
            },
            unstable_markers: self.unstable_markers + other.unstable_markers,
            unseen_writes: self.unseen_writes + other.unseen_writes,
            oldest_unseen: self.oldest_unseen.into_iter().chain(other.oldest_unseen).min(),
            lag: self.lag.max(other.lag),
        }
    }
}
