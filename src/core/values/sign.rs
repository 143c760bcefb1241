//! Value signatures (a keyed MAC): without the key, an attacker cannot forge or modify a value, or move it to another
//! cache key or timestamp.
//! ```text
//!   secret --derive--> 32 bytes --keyed BLAKE3--> 16 bytes
//!                                    ^
//!           length of the key, key, timestamp, kind, flag, hash of the dictionary, packed bytes
//! ```
//! The signature covers everything that determines the unpacked bytes, including the codec and the dictionary.
//!
//! Invariant: a value with a bad signature is not processed further. The first key signs and all keys verify, which
//! allows key rotation. A replay of a signed value is not detected.

use crate::system::stack;
use crate::values::layout::{COUNTER, SIGNATURE_BYTES, SIGNED};
use dcc_model::config::SigningKey;
use dcc_model::version::{Kind, Timestamp, Version};

/// The domain separator, which distinguishes these keys from others derived from the same secret.
const CONTEXT: &str = "distributed-consistent-cache 2026-11 signatures of values";

/// Up to this length, joining the signed fields costs less than hashing them one by one.
const JOINED_BYTES_MAX: usize = 256;

/// The estimated time to sign: BLAKE3 hashes 1 to 2 bytes per nanosecond, and takes at least 200 ns.
pub(super) const fn sign_ns(bytes: usize) -> u64 {
    200 + bytes as u64 * 7 / 10
}

/// The fields that a signature covers.
pub(super) struct SignedFields<'a> {
    pub(super) key: &'a [u8],
    pub(super) version: Version,
    pub(super) flag: u8,
    /// The hash of the dictionary that the body was packed with. The flag says whether there is one.
    pub(super) dictionary: Option<&'a [u8; 32]>,
    pub(super) body: &'a [u8],
}

impl<'a> SignedFields<'a> {
    /// The signed fields of a counter. No other value has its flag.
    pub(super) fn counter(key: &'a [u8]) -> Self {
        Self {
            key,
            version: Version::put(Timestamp::default(), 0),
            flag: COUNTER | SIGNED,
            dictionary: None,
            body: &[],
        }
    }
}

/// Signs and verifies with the derived keys.
pub(super) struct Signer {
    keys: Vec<[u8; 32]>,
}

impl Signer {
    /// `None` when there are no keys.
    pub(super) fn new(keys: &[SigningKey]) -> Option<Self> {
        let keys: Vec<_> = keys
            .iter()
            .map(|key| blake3::derive_key(CONTEXT, key.secret()))
            .collect();
        (!keys.is_empty()).then_some(Self { keys })
    }

    pub(super) fn sign(&self, signed: &SignedFields<'_>) -> [u8; SIGNATURE_BYTES] {
        sign(&self.keys[0], signed)
    }

    pub(super) const fn has_second_key(&self) -> bool {
        self.keys.len() > 1
    }

    pub(super) fn verifies(&self, signed: &SignedFields<'_>, signature: &[u8; SIGNATURE_BYTES]) -> bool {
        self.keys
            .iter()
            .any(|key| constant_time_eq(&sign(key, signed), signature))
    }
}

fn sign(key: &[u8; 32], signed: &SignedFields<'_>) -> [u8; SIGNATURE_BYTES] {
    // BLAKE3 has a large state, and recurses over a long body.
    stack::with_room(|| keyed_hash(key, signed))
}

fn keyed_hash(key: &[u8; 32], signed: &SignedFields<'_>) -> [u8; SIGNATURE_BYTES] {
    let parts: [&[u8]; 6] = [
        &(signed.key.len() as u32).to_le_bytes(),
        signed.key,
        &signed.version.timestamp.get().to_le_bytes(),
        &[matches!(signed.version.kind(), Kind::Remove).into(), signed.flag],
        signed.dictionary.map_or(&[], |hash| hash),
        signed.body,
    ];

    let mut signature = [0; SIGNATURE_BYTES];
    signature.copy_from_slice(&hash_parts(key, parts).as_bytes()[..SIGNATURE_BYTES]);
    signature
}

/// The hash of the concatenated parts.
#[inline]
fn hash_parts(key: &[u8; 32], parts: [&[u8]; 6]) -> blake3::Hash {
    if parts.iter().map(|part| part.len()).sum::<usize>() > JOINED_BYTES_MAX {
        let mut hasher = blake3::Hasher::new_keyed(key);
        for part in parts {
            hasher.update(part);
        }
        return hasher.finalize();
    }

    let mut joined = [0; JOINED_BYTES_MAX];
    let mut len = 0;
    for part in parts {
        joined[len..len + part.len()].copy_from_slice(part);
        len += part.len();
    }
    blake3::keyed_hash(key, &joined[..len])
}

/// Compares in constant time.
fn constant_time_eq(a: &[u8; SIGNATURE_BYTES], b: &[u8; SIGNATURE_BYTES]) -> bool {
    std::hint::black_box(a.iter().zip(b).fold(0, |differs, (a, b)| differs | (a ^ b))) == 0
}
