//! The byte layout of a packed (compressed, signed or tagged) value. `values` writes and reads it, and the dictionary
//! registry uses it to find which dictionary a value needs.
//! ```text
//!   [ flag | signature? | tags? | length | dictionary? | packed bytes ]      compressed
//!   [ flag | signature? | tags? | bytes ]                                    only signed, or only with tags
//!
//!   flag   0 0 | counter | with tags | signed | unframed | codec: none, LZ4, zstd, zstd with a dictionary
//! ```
//! Invariant: parsing guarantees only that all parts are present, and that the codec can produce the declared size.

use dcc_model::dictionary::DictionaryId;
use dcc_model::value::{Form, VALUE_BYTES_MAX, Value};

/// 128 bits: a forger who tries 2^40 values has one chance in 2^88.
pub const SIGNATURE_BYTES: usize = 16;

/// The most bytes of a length, which is a varint with 7 bits per byte.
pub const LENGTH_BYTES_MAX: usize = 5;

const CODEC_BITS: u8 = 0b11;
/// The pickle's envelope was stripped before packing.
pub(crate) const UNFRAMED: u8 = 1 << 2;
/// A signature follows.
pub(crate) const SIGNED: u8 = 1 << 3;
/// Tags follow, preceded by their length.
pub(crate) const TAGGED: u8 = 1 << 4;
/// A signed counter follows: see [`counter`](super::counter).
pub(crate) const COUNTER: u8 = 1 << 5;

/// How the pickle of a counter starts: `PROTO 5`, and `LONG1` of 8 bytes.
pub(crate) const COUNTER_START: [u8; 4] = [0x80, 5, 0x8A, 8];

/// The limit on a value's decompressed size, as a multiple of the largest node. It guards against decompression bombs:
/// a few bytes can declare a gigabyte of zeros, which every reader would allocate.
const UNPACKED_NODES_MAX: u64 = 64;

/// The limit on a value's decompressed size, given the capacity of the largest node.
pub const fn unpacked_bytes_max_of(node_bytes_max: u64) -> u64 {
    node_bytes_max.saturating_mul(UNPACKED_NODES_MAX)
}

/// The declared decompressed size of a stored value; 0 if it cannot be parsed.
pub fn unpacked_bytes(stored: Value<'_>) -> u64 {
    match stored.form() {
        Form::Packed => Parts::read(stored.bytes()).map_or(0, |parts| parts.bytes as u64),
        Form::Raw | Form::Unframed | Form::Deferred => stored.bytes().len() as u64,
    }
}

/// The error message for malformed packed bytes.
pub const CORRUPT: &str = "its compressed bytes are corrupt";

/// A value's compression codec: the low bits of its flag byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Codec {
    /// Uncompressed.
    None,
    /// LZ4's block format, without a length.
    Lz4,
    /// One frame of Zstandard, without its magic bytes.
    Zstd,
    /// Like `Zstd`, with a dictionary.
    ZstdDictionary,
}

impl Codec {
    const fn from_bits(bits: u8) -> Self {
        match bits & CODEC_BITS {
            0 => Self::None,
            1 => Self::Lz4,
            2 => Self::Zstd,
            _ => Self::ZstdDictionary,
        }
    }

    /// The most bytes that this many compressed bytes can expand to. In LZ4, one length byte stands for 255 bytes. In
    /// Zstandard, the shortest block has 4 bytes and stands for 128 KiB.
    pub const fn unpacked_bytes_max(self, packed_bytes: usize) -> u64 {
        let factor = match self {
            Self::None => 1,
            Self::Lz4 => 255,
            Self::Zstd | Self::ZstdDictionary => 128 * 1024 / 4,
        };
        packed_bytes as u64 * factor + 64
    }
}

/// A parsed packed value.
#[derive(Clone, Copy, Debug)]
pub struct Parts<'a> {
    /// The flag byte.
    pub flag: u8,
    /// The compression codec.
    pub codec: Codec,
    /// Its signature, if it has one.
    pub signature: Option<&'a [u8; SIGNATURE_BYTES]>,
    /// The signed bytes, apart from the flag.
    pub body: &'a [u8],
    /// Its tags: see [`tags`](super::tags).
    pub tags: &'a [u8],
    /// The dictionary that it needs.
    pub dictionary: Option<DictionaryId>,
    /// The declared decompressed size.
    pub bytes: usize,
    /// The compressed bytes.
    pub packed: &'a [u8],
}

impl<'a> Parts<'a> {
    /// Parses a packed value.
    ///
    /// # Errors
    /// The reason why it is malformed.
    pub fn read(stored: &'a [u8]) -> Result<Self, &'static str> {
        let (&flag, mut rest) = stored.split_first().ok_or(CORRUPT)?;

        // The signature of a counter does not cover its pickle, so that must hold a number and nothing else.
        let is_counter = || {
            let number = rest
                .get(SIGNATURE_BYTES..)
                .and_then(|pickle| pickle.strip_prefix(&COUNTER_START));
            flag == COUNTER | SIGNED && matches!(number, Some([_, _, _, _, _, _, _, _, b'.']))
        };
        if flag & !(CODEC_BITS | UNFRAMED | SIGNED | TAGGED) != 0 && !is_counter() {
            return Err("it is compressed with an unknown codec");
        }
        let codec = Codec::from_bits(flag);

        let mut signature = None;
        if flag & SIGNED != 0 {
            let (first, remainder) = rest.split_first_chunk().ok_or(CORRUPT)?;
            signature = Some(first);
            rest = remainder;
        } else if codec == Codec::None && flag & TAGGED == 0 {
            // A value that is not compressed, signed or tagged has no flag byte.
            return Err(CORRUPT);
        }
        let body = rest;

        let mut tags = &[][..];
        if flag & TAGGED != 0 {
            let (bytes, remainder) = read_length(rest).ok_or(CORRUPT)?;
            (tags, rest) = remainder.split_at_checked(bytes).ok_or(CORRUPT)?;
        }

        if codec == Codec::None {
            return Ok(Self {
                flag,
                codec,
                signature,
                body,
                tags,
                dictionary: None,
                bytes: rest.len(),
                packed: rest,
            });
        }

        let (bytes, mut rest) = read_length(rest).ok_or(CORRUPT)?;
        let mut dictionary = None;
        if codec == Codec::ZstdDictionary {
            let (id, remainder) = rest.split_first_chunk().ok_or(CORRUPT)?;
            dictionary = Some(DictionaryId::from_le_bytes(*id));
            rest = remainder;
        }

        // Reject a size that the codec cannot produce, before memory is allocated for it.
        if bytes > VALUE_BYTES_MAX || bytes as u64 > codec.unpacked_bytes_max(rest.len()) {
            return Err("its compressed bytes are corrupt: the declared size is impossibly large");
        }

        Ok(Self {
            flag,
            codec,
            signature,
            body,
            tags,
            dictionary,
            bytes,
            packed: rest,
        })
    }

    /// The form of the unpacked value.
    pub const fn form(&self) -> Form {
        if self.flag & UNFRAMED == 0 {
            Form::Raw
        } else {
            Form::Unframed
        }
    }
}

/// The tags of a stored value; empty for most.
#[inline]
pub fn tags_of(stored: Value<'_>) -> &[u8] {
    match stored.bytes().first() {
        Some(flag) if stored.form() == Form::Packed && flag & TAGGED != 0 => {
            Parts::read(stored.bytes()).map_or(&[], |parts| parts.tags)
        }
        _ => &[],
    }
}

/// The dictionary that a stored value needs to be unpacked.
pub fn dictionary_of(stored: Value<'_>) -> Option<DictionaryId> {
    match stored.form() {
        Form::Packed => Parts::read(stored.bytes()).ok()?.dictionary,
        Form::Raw | Form::Unframed | Form::Deferred => None,
    }
}

/// Writes a length as a varint, 7 bits per byte with the lowest first. Returns the number of bytes written.
pub fn write_length(output: &mut [u8], length: usize) -> usize {
    let mut rest = length;
    let mut index = 0;
    while rest >= 0x80 {
        output[index] = rest as u8 | 0x80;
        rest >>= 7;
        index += 1;
    }
    output[index] = rest as u8;
    index + 1
}

/// Reads a varint length, and returns it with the rest. `None` if it is unterminated or not minimally encoded.
fn read_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let mut length = 0u64;
    for (index, &byte) in bytes.iter().take(LENGTH_BYTES_MAX).enumerate() {
        length |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            let is_shortest = byte != 0 || index == 0;
            return is_shortest.then_some((usize::try_from(length).ok()?, &bytes[index + 1..]));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_round_trips_and_has_one_encoding() {
        for length in [0, 1, 127, 128, 300, 16_383, 16_384, u32::MAX as usize] {
            let mut bytes = [0; LENGTH_BYTES_MAX + 1];
            let len = write_length(&mut bytes, length);
            assert_eq!(read_length(&bytes[..len]), Some((length, &[][..])));
            assert_eq!(read_length(&bytes[..len - 1]), None, "an unterminated length");
        }
        assert_eq!(
            read_length(&[0x80, 0]),
            None,
            "a length that is longer than it needs to be"
        );
        assert_eq!(read_length(&[0xff; 6]), None);
    }
}
