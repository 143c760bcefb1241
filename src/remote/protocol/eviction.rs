//! A server's eviction order: what it ranks keys by, and when that begins to matter.

use super::record::Header;
use super::reports::Memory;

/// A server with less free memory can fill up between two heartbeats.
const SOON_FULL_BYTES: u64 = 64 << 20;

/// What a server ranks its keys by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsageMetric {
    /// LRU: the seconds since a key's last use.
    IdleSeconds,
    /// LFU: a logarithmic count of a key's uses.
    Frequency,
}

impl UsageMetric {
    /// Its name in `OBJECT` and in `RESTORE`.
    pub const fn keyword(self) -> &'static [u8] {
        match self {
            Self::IdleSeconds => b"IDLETIME",
            Self::Frequency => b"FREQ",
        }
    }
}

/// The place of a record in the eviction order.
#[derive(Clone, Debug)]
pub struct KeyUsage {
    /// The key.
    pub key: Vec<u8>,
    /// The header that the key must still have.
    pub header: Header,
    /// The value of the [`UsageMetric`].
    pub usage: u64,
}

impl Memory {
    /// What the server evicts by. `None` if the use of a key makes no difference.
    pub(crate) fn usage_metric(&self) -> Option<UsageMetric> {
        match self.policy.rsplit_once('-').filter(|_| self.bytes_max > 0)? {
            (_, "lru") => Some(UsageMetric::IdleSeconds),
            (_, "lfu") => Some(UsageMetric::Frequency),
            _ => None,
        }
    }

    /// Whether the server makes room for any write by evicting its least used keys.
    pub(crate) fn evicts_least_used(&self) -> bool {
        self.usage_metric().is_some() && self.policy.starts_with("allkeys")
    }

    /// Whether a use of a key can decide its eviction. A key that was last used while three quarters of the memory were
    /// free is among the oldest anyway, once the server is full.
    pub(crate) fn is_filling(&self) -> bool {
        let free_bytes = self.bytes_max.saturating_sub(self.bytes_used);
        self.usage_metric().is_some() && (self.bytes_used >= self.bytes_max / 4 || free_bytes < SOON_FULL_BYTES)
    }
}
