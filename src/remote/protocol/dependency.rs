//! The two rules for creating the generation key of a key that a computation has used: see `client/dependencies.rs`.
//!
//! ```text
//!   its deadline     a server refuses it later, so its timestamp tells since when it has seen every invalidation
//!   its write time   is right after the latest known clear, so any other clear covers it, however late that arrives
//! ```
//!
//! A late clear still covers the value that was used, and must then invalidate the results that have used it.

use super::record::Header;
use dcc_model::generation_key;
use dcc_model::write::{Condition, Write};

/// A server stores a new generation key only for this long after its timestamp, apart from the spread of the clocks.
pub const DEADLINE_US: u64 = 1_000_000;

/// Its write time if the client knows of no clear.
pub(crate) const EARLIEST_MS: u64 = 1;

/// Whether a write creates the generation key of a key.
#[inline]
pub(crate) fn is_created_by(write: &Write<'_>) -> bool {
    matches!(write.only, Condition::IfAbsent | Condition::IfAbsentAgain)
        && generation_key::key_of(write.key.bytes()).is_some()
}

/// The deadline of a write that creates such a generation key. Other writes have none.
#[inline]
pub(crate) fn deadline_us(write: &Write<'_>, spread_us: impl FnOnce() -> u64) -> Option<u64> {
    is_created_by(write).then(|| write.version.timestamp.get() + DEADLINE_US + spread_us())
}

/// When the record of `key` was written. For such a generation key, only its timestamp tells.
#[inline]
pub fn written_ms(key: &[u8], header: Header) -> u64 {
    match generation_key::key_of(key) {
        Some(_) => header.written_ms.max(header.version.timestamp.get() / 1000),
        None => header.written_ms,
    }
}
