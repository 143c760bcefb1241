//! Records why keys were recently dropped, so that a miss can name its reason.

use std::sync::atomic::{AtomicU64, Ordering};

use super::declared::ON;
use crate::system::prefetch::prefetch;
use dcc_model::hash::KeyHash;

/// Why a key's entry is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum RemovalReason {
    /// A repair could not rule out that it was stale.
    Dropped = 0,
    /// It was evicted.
    Evicted = 1,
    /// It expired.
    Expired = 2,
    /// It was removed, which every owner has seen.
    Removed = 3,
}

/// Recent removals and their reasons: a mark of 16 bits for each key, four in a word, of which the newest stay. One key
/// in 4,096 is mistaken for another.
pub struct RemovalLog(Box<[AtomicU64]>);

/// One mark for this many bytes of capacity. That is 3 %, in addition to the capacity.
const BYTES_PER_MARK: u64 = 64;
const MARKS: std::ops::RangeInclusive<u64> = 4096..=1 << 23;
/// Bits of a mark: 14 of the key's hash, and two for the reason.
const MARK_BITS: u32 = 16;
const REASON_MASK: u16 = 0b11;
const EMPTY_MARK: u16 = 0;
const MARKS_PER_WORD: u64 = 4;

impl RemovalLog {
    /// For nodes with this total capacity.
    pub fn new(bytes: u64) -> Self {
        let marks = if ON {
            (bytes / BYTES_PER_MARK).clamp(*MARKS.start(), *MARKS.end())
        } else {
            MARKS_PER_WORD
        };
        let mut words = (marks / MARKS_PER_WORD) as usize;

        let mut table = Vec::new();
        // If memory is short, use a smaller table: fewer misses then have a reason.
        while table.try_reserve_exact(words).is_err() && words > 1 {
            words /= 2;
        }
        table.resize_with(words, || AtomicU64::new(0));
        Self(table.into_boxed_slice())
    }

    /// Marks a key of which a node has dropped its last trace. Two concurrent calls may lose one mark.
    #[inline]
    pub fn record(&self, hash: KeyHash, reason: RemovalReason) {
        let (bucket, tag) = self.bucket(hash);
        let word = bucket.load(Ordering::Relaxed);

        // The marks up to the one of the same key, or to the oldest, move on by one.
        let index = (0..MARKS_PER_WORD as u32 - 1)
            .find(|&index| mark(word, index) & !REASON_MASK == tag)
            .unwrap_or(MARKS_PER_WORD as u32 - 1);
        let moved = u64::MAX >> (u64::BITS - MARK_BITS * (index + 1));

        let newest = u64::from(tag | reason as u16);
        bucket.store(word & !moved | (word << MARK_BITS | newest) & moved, Ordering::Relaxed);
    }

    /// Starts to load what [`Self::reason`] reads.
    #[inline]
    pub fn prefetch(&self, hash: KeyHash) {
        prefetch(self.bucket(hash).0);
    }

    /// Why a key was dropped, if that was recent.
    pub fn reason(&self, hash: KeyHash) -> Option<RemovalReason> {
        let (bucket, tag) = self.bucket(hash);
        let word = bucket.load(Ordering::Relaxed);
        let mark = (0..MARKS_PER_WORD as u32)
            .map(|index| mark(word, index))
            .find(|&mark| mark & !REASON_MASK == tag && mark != EMPTY_MARK)?;

        match mark & REASON_MASK {
            1 => Some(RemovalReason::Evicted),
            2 => Some(RemovalReason::Expired),
            3 => Some(RemovalReason::Removed),
            _ => Some(RemovalReason::Dropped),
        }
    }

    #[inline]
    fn bucket(&self, hash: KeyHash) -> (&AtomicU64, u16) {
        // Use other bits than those that place the key.
        let index = (u128::from(hash.0.rotate_left(24)) * self.0.len() as u128) >> 64;
        (&self.0[index as usize], (hash.0 >> 4) as u16 & !REASON_MASK)
    }
}

const fn mark(word: u64, index: u32) -> u16 {
    (word >> (MARK_BITS * index)) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(feature = "few-hashes", ignore = "keys are told apart by their hashes alone")]
    fn recent_removals_keep_their_reason() {
        let log = RemovalLog::new(1 << 20);
        let key = |number: u64| KeyHash::of(&number.to_le_bytes());
        for number in 0..100 {
            log.record(key(number), RemovalReason::Evicted);
        }
        log.record(key(7), RemovalReason::Removed);
        log.record(key(8), RemovalReason::Expired);
        assert_eq!(
            (log.reason(key(7)), log.reason(key(8))),
            (Some(RemovalReason::Removed), Some(RemovalReason::Expired))
        );
        assert!((0..100).all(|number| log.reason(key(number)).is_some()));

        let others = (1_000..101_000)
            .filter(|&number| log.reason(key(number)).is_some())
            .count();
        assert!(others < 60, "{others} of 100,000 were taken for others");

        // Of as many keys as there are marks, nearly all of the last half are known.
        (0..16_384).for_each(|number| log.record(key(number), RemovalReason::Evicted));
        let known = (8_192..16_384)
            .filter(|&number| log.reason(key(number)) == Some(RemovalReason::Evicted))
            .count();
        assert!(known > 7_700, "{known} of 8,192");
    }
}
