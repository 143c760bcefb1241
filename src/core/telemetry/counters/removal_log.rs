//! Records why keys were recently dropped, so that a miss can name its reason.

use std::sync::atomic::{AtomicU64, Ordering};

use super::declared::ON;
use crate::model::hash::KeyHash;

/// Why a key's entry is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum RemovalReason {
    /// It was evicted.
    Evicted = 1,
    /// It expired.
    Expired = 2,
    /// It was removed, which every owner has seen.
    Removed = 3,
}

/// Recent removals and their reasons: a mark of 16 bits for each key, four in a word, of which the newest stay. One key in
/// 4,096 is mistaken for another.
pub struct RemovalLog(Box<[AtomicU64]>);

/// One mark for this many bytes of capacity. That is 3 %, in addition to the capacity.
const BYTES_A_MARK: u64 = 64;
const MARKS: std::ops::RangeInclusive<u64> = 4096..=1 << 23;
/// Bits of a mark: 14 of the key's hash, and two for the reason.
const MARK_BITS: u32 = 16;
const MARKS_A_WORD: u64 = 4;

impl RemovalLog {
    /// For nodes with this total capacity.
    pub fn new(bytes: u64) -> Self {
        let marks = if ON {
            (bytes / BYTES_A_MARK).clamp(*MARKS.start(), *MARKS.end())
        } else {
            MARKS_A_WORD
        };
        let mut words = (marks / MARKS_A_WORD) as usize;
        let mut room = Vec::new();
        // If memory is short, use a smaller table: fewer misses then have a reason.
        while room.try_reserve_exact(words).is_err() && words > 1 {
            words /= 2;
        }
        room.resize_with(words, || AtomicU64::new(0));
        Self(room.into_boxed_slice())
    }

    /// Marks a key of which a node has dropped its last trace. Two concurrent calls may lose one mark.
    #[inline]
    pub fn note(&self, hash: KeyHash, why: RemovalReason) {
        let (place, tag) = self.place(hash);
        let word = place.load(Ordering::Relaxed);
        // The marks up to the one of the same key, or to the oldest, move on by one.
        let at = (0..MARKS_A_WORD as u32 - 1)
            .find(|&at| mark(word, at) & !3 == tag)
            .unwrap_or(MARKS_A_WORD as u32 - 1);
        let moved = u64::MAX >> (u64::BITS - MARK_BITS * (at + 1));
        let newest = u64::from(tag | why as u16);
        place.store(word & !moved | (word << MARK_BITS | newest) & moved, Ordering::Relaxed);
    }

    /// Why a key was dropped, if that was recent.
    pub fn why(&self, hash: KeyHash) -> Option<RemovalReason> {
        let (place, tag) = self.place(hash);
        let word = place.load(Ordering::Relaxed);
        let mark = (0..MARKS_A_WORD as u32)
            .map(|at| mark(word, at))
            .find(|mark| mark & !3 == tag)?;
        match mark & 3 {
            1 => Some(RemovalReason::Evicted),
            2 => Some(RemovalReason::Expired),
            3 => Some(RemovalReason::Removed),
            _ => None,
        }
    }

    #[inline]
    fn place(&self, hash: KeyHash) -> (&AtomicU64, u16) {
        // Use other bits than those that place the key.
        let at = (u128::from(hash.0.rotate_left(24)) * self.0.len() as u128) >> 64;
        (&self.0[at as usize], (hash.0 >> 4) as u16 & !3)
    }
}

const fn mark(word: u64, at: u32) -> u16 {
    (word >> (MARK_BITS * at)) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(feature = "few-hashes", ignore = "keys are told apart by their hashes alone")]
    fn what_was_forgotten_last_is_known() {
        let forgotten = RemovalLog::new(1 << 20);
        let key = |number: u64| KeyHash::of(&number.to_le_bytes());
        for number in 0..100 {
            forgotten.note(key(number), RemovalReason::Evicted);
        }
        forgotten.note(key(7), RemovalReason::Removed);
        forgotten.note(key(8), RemovalReason::Expired);
        assert_eq!(
            (forgotten.why(key(7)), forgotten.why(key(8))),
            (Some(RemovalReason::Removed), Some(RemovalReason::Expired))
        );
        assert!((0..100).all(|number| forgotten.why(key(number)).is_some()));
        let others = (1_000..101_000)
            .filter(|&number| forgotten.why(key(number)).is_some())
            .count();
        assert!(others < 60, "{others} of 100,000 were taken for others");
        // Of as many keys as there are marks, nearly all of the last half are known.
        (0..16_384).for_each(|number| forgotten.note(key(number), RemovalReason::Evicted));
        let known = (8_192..16_384)
            .filter(|&number| forgotten.why(key(number)) == Some(RemovalReason::Evicted))
            .count();
        assert!(known > 7_700, "{known} of 8,192");
    }
}
