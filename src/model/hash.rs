//! Stable hashes of keys and values, used for placement, lookup and tie-breaks.
//! ```text
//! key bytes  --SipHash-1-3, 64 bits-->  KeyHash  -- top bits -->  partition
//!                                          |
//!                                          +-----  all bits -->  slot in a node's table
//! value bytes --XXH3, 64 bits; 48 of them--> digest, which breaks timestamp ties and detects corruption
//! ```
//! Invariant: the same bytes have the same hash in every process, machine and release. So the seeds are constants, and
//! only raw bytes are hashed: Rust's `Hash for str` appends a byte, and Python's `hash` is salted.
//!
//! Keys can collide: the seed is public, and finding a collision takes half a minute. A hash only says where to look. A
//! key is identified by its bytes or, where those are too long, by another 128-bit hash ([`KeyFingerprint`]).
//!
//! The feature `few-hashes` is for tests: a hash has three bits, so keys collide everywhere.

use core::hash::Hasher;
use siphasher::sip::SipHasher13;
use siphasher::sip128;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The SipHash key for cache keys. It is public and fixed, so that placement agrees everywhere.
const KEY_SEED: (u64, u64) = (0x6469_7374_7269_6275, 0x7465_645f_6361_6368);

/// The seed for value digests.
const VALUE_SEED: u64 = 0x636f_6e73_6973_7465;

/// The hash that places a key: 64 bits of SipHash-1-3 (Aumasson and Bernstein, 2012) over its UTF-8 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub u64);

impl KeyHash {
    /// Hashes the bytes of a key.
    #[inline]
    pub fn of(key: &[u8]) -> Self {
        let hash = SipHasher13::new_with_keys(KEY_SEED.0, KEY_SEED.1).hash(key);
        Self(if cfg!(feature = "few-hashes") {
            hash & FEW_BITS
        } else {
            hash
        })
    }

    /// The low half, which distinguishes the keys of one partition.
    #[inline]
    pub const fn low_half(self) -> u32 {
        self.0 as u32
    }

    /// Which of `partitions` equal slices of the hash space this hash falls into (multiply and shift, Lemire 2019).
    #[inline]
    pub fn partition(self, partitions: u16) -> u16 {
        ((u128::from(self.0) * u128::from(partitions)) >> 64) as u16
    }
}

/// The bits that `few-hashes` keeps: two that select the partition, and one that distinguishes keys within it.
const FEW_BITS: u64 = 0xC000_0000_0000_0001;

/// A 128-bit fingerprint of a key, used where its bytes are too long. Finding a collision is infeasible. It has its own
/// seed, so that keys with the same [`KeyHash`] have different fingerprints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyFingerprint(pub u128);

impl KeyFingerprint {
    /// The fingerprint of a key.
    pub fn of(key: &[u8]) -> Self {
        let hasher = sip128::SipHasher24::new_with_keys(KEY_SEED.1, KEY_SEED.0);
        Self(hasher.hash(key).as_u128())
    }
}

/// The digest of a value: 64 bits of XXH3 (Collet, 2019), at a few gigabytes a second. It breaks ties between puts with
/// the same timestamp, and verifies a value after decompression. A version keeps 48 of the bits.
#[inline]
pub fn digest(value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, VALUE_SEED)
}

/// Hashes a sequence of numbers, such as a virtual node's, to a point on the ring.
#[inline]
pub fn point(words: &[u64]) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(KEY_SEED.0, KEY_SEED.1);
    for word in words {
        hasher.write(&word.to_le_bytes());
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_equal_slices_in_order() {
        for partitions in [1u16, 3, 16, 1600] {
            assert_eq!(KeyHash(0).partition(partitions), 0);
            assert_eq!(KeyHash(u64::MAX).partition(partitions), partitions - 1);
        }
        assert_eq!(KeyHash(u64::MAX / 2 + 1).partition(2), 1);
        assert_eq!(KeyHash(u64::MAX / 2).partition(2), 0);
    }
}
