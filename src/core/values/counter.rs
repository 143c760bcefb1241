//! Counters: integers that a server adds to, without a signing key and without parsing a pickle.
//!
//! ```text
//!   unsigned   [ 80 05 8A 08 | the number: 8 bytes, little-endian | 2E ]      a pickle
//!   signed     [ flag | signature | the same pickle ]                         the flag has COUNTER and SIGNED
//! ```
//!
//! The signature covers the key and the fact that it holds a counter, but not the number or the timestamp, which the
//! server changes. So anyone who can write to the server can set a key on which `incr` was called to any integer.
//!
//! Invariant: a counter's signature is valid for no other key, and for no bytes but such a pickle.

use super::ValueCodec;
use super::layout::{COUNTER, COUNTER_START, SIGNED};
use super::sign::SignedFields;
use dcc_model::key::Key;
use dcc_model::value::Form;
use dcc_model::version::{DIGEST_BITS, Version};

/// The last opcode of a pickle.
const STOP: u8 = b'.';

impl ValueCodec {
    /// The stored form of a counter.
    pub fn counter(&self, key: Key<'_>, number: i64) -> (Vec<u8>, Form) {
        let pickle = pickle_of(number);
        let Some(signer) = &self.signer else {
            return (pickle, Form::Raw);
        };

        let signature = signer.sign(&SignedFields::counter(key.bytes()));
        let packed = [&[COUNTER | SIGNED][..], &signature, &pickle].concat();
        (packed, Form::Packed)
    }
}

/// The pickle of a number, as a counter holds it.
pub fn pickle_of(number: i64) -> Vec<u8> {
    [&COUNTER_START[..], &number.to_le_bytes(), &[STOP]].concat()
}

/// Whether a server's increment may have made this version. The digest of a sum begins with a zero byte, as does that
/// of one in 256 other values.
pub const fn may_be_sum(version: Version) -> bool {
    version.digest >> (DIGEST_BITS - u8::BITS) == 0
}

/// The number in the stored form of a counter.
pub fn number_of(stored: &[u8]) -> Option<i64> {
    let number = stored.strip_suffix(&[STOP])?.last_chunk()?;
    Some(i64::from_le_bytes(*number))
}

/// The number in a protocol 5 pickle without its frame, if that holds only an integer of at most 64 bits.
pub fn integer_of(pickle: &[u8]) -> Option<i64> {
    let opcodes = pickle.strip_prefix(&COUNTER_START[..2]).unwrap_or(pickle);

    // BININT1, BININT2, BININT and LONG1.
    match opcodes.strip_suffix(&[STOP])? {
        [b'K', byte] => Some((*byte).into()),
        [b'M', bytes @ ..] => Some(u16::from_le_bytes(bytes.try_into().ok()?).into()),
        [b'J', bytes @ ..] => Some(i32::from_le_bytes(bytes.try_into().ok()?).into()),
        [0x8A, len @ 1..=8, bytes @ ..] if bytes.len() == usize::from(*len) => {
            let mut word = [0; 8];
            word[8 - bytes.len()..].copy_from_slice(bytes);
            Some(i64::from_le_bytes(word) >> (64 - 8 * bytes.len()))
        }
        _ => None,
    }
}
