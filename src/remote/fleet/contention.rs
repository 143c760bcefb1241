//! Remembers the kinds of keys whose writes have just overlapped with other clients'. `write/order.rs` sends their next
//! writes to the coordinator first.
//!
//! Keys that differ only in their ids, such as `visits:17` and `visits:18`, are of one kind, because the same code uses
//! them. Kinds are hashed to the slots of a fixed table. If two kinds share a slot, a write may take a needless round
//! trip.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::backend::HEARTBEAT_AGE_MAX_MS;
use dcc_model::key::Key;

/// A prime, so that every byte of a key affects its slot.
const SLOTS: usize = 251;

/// Until when each kind of key counts as contended, by this process's clock.
pub(super) struct Contention {
    until_us: Box<[AtomicU64]>,
    /// The latest of those times. After it, no key needs to be parsed.
    latest_us: AtomicU64,
}

impl Default for Contention {
    fn default() -> Self {
        Self {
            until_us: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            latest_us: AtomicU64::new(0),
        }
    }
}

impl Contention {
    /// Records an overlap. This kind of key then counts as contended for `HEARTBEAT_AGE_MAX_MS`.
    pub(super) fn note(&self, key: Key<'_>, now_us: u64) {
        let until_us = now_us + HEARTBEAT_AGE_MAX_MS * 1000;
        self.until_us[slot_of(key)].fetch_max(until_us, Relaxed);
        self.latest_us.fetch_max(until_us, Relaxed);
    }

    /// Whether writes of such keys have just overlapped.
    pub(super) fn contains(&self, key: Key<'_>, now_us: u64) -> bool {
        now_us < self.latest_us.load(Relaxed) && now_us < self.until_us[slot_of(key)].load(Relaxed)
    }
}

/// Hashes the words of a key that have no digit.
fn slot_of(key: Key<'_>) -> usize {
    let words = key.bytes().split(u8::is_ascii_punctuation);
    let letters = words.filter(|word| !word.iter().any(u8::is_ascii_digit)).flatten();
    letters.fold(0, |slot, &letter| (slot * 256 + usize::from(letter)) % SLOTS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_one_pattern_are_contended_for_a_short_time_after_an_overlap() {
        let contention = Contention::default();
        contention.note(Key::stored(b":1:visits:17"), 0);

        assert!(contention.contains(Key::stored(b":1:visits:9f3a"), 1));
        assert!(!contention.contains(Key::stored(b":1:page:17"), 1));
        assert!(!contention.contains(Key::stored(b":1:visits:17"), HEARTBEAT_AGE_MAX_MS * 1000));
    }
}
