//! Snapshot records, one per write. Only `encode` and `decode` know this layout.
//! ```text
//!   tag          1 byte: the kind of write and the form of its value; the other bits are 0
//!   key length   a varint of 1 to 3 bytes, 7 bits in each, the low ones first
//!   value length a varint of 1 to 5 bytes
//!   timestamp    8 bytes, little-endian, like the digest
//!   digest       8 bytes, for a put
//!   lifetime     8 bytes, for a put with a TTL
//!   key, value   as a node stores them
//! ```

use dcc_model::key::{KEY_BYTES_MAX, Key};
use dcc_model::lifetime::Lifetime;
use dcc_model::value::{Form, VALUE_BYTES_MAX, Value};
use dcc_model::version::{Kind, Timestamp, Version};
use dcc_model::write::Write;

/// A value that is stored as it was given.
const RAW: u8 = 0;
/// A remove.
const REMOVED: u8 = 1;
/// A value that is stored without its envelope.
const UNFRAMED: u8 = 2;
/// A packed value. Its digest is that of the original bytes, and is checked when it is unpacked.
const PACKED: u8 = 4;
/// Added to the tag of a value that has a TTL.
const WITH_LIFETIME: u8 = 8;

/// The most bytes that a record takes, excluding its key and value.
pub const HEAD_BYTES_MAX: usize = 41;

/// Appends a write.
#[inline]
pub fn encode(output: &mut Vec<u8>, key: &[u8], version: Version, value: Option<Value<'_>>) {
    let tag = match value {
        None => REMOVED,
        Some(value) => match value.form() {
            Form::Raw => RAW,
            Form::Unframed | Form::Deferred => UNFRAMED,
            Form::Packed => PACKED,
        },
    };
    // A drop is saved as a remove.
    let has_lifetime = value.is_some() && version.lifetime != Lifetime::NONE;
    let lifetime_tag = if has_lifetime { WITH_LIFETIME } else { 0 };
    let bytes = value.map_or(&[][..], Value::bytes);

    output.reserve(HEAD_BYTES_MAX + key.len() + bytes.len());
    output.push(tag | lifetime_tag);
    push_length(output, key.len());
    push_length(output, bytes.len());
    output.extend_from_slice(&version.timestamp.get().to_le_bytes());
    if value.is_some() {
        output.extend_from_slice(&version.digest.to_le_bytes());
    }
    if lifetime_tag != 0 {
        output.extend_from_slice(&version.lifetime.to_bytes());
    }

    output.extend_from_slice(key);
    output.extend_from_slice(bytes);
}

/// Decodes the next write. Its digest is not verified: [`has_valid_digest`] does that.
///
/// # Errors
/// The reason why the record is malformed.
#[inline]
pub fn decode<'a>(input: &mut &'a [u8]) -> Result<Write<'a>, &'static str> {
    let [tag] = *take::<1>(input)?;
    let has_lifetime = tag & WITH_LIFETIME != 0;
    let tag = tag & !WITH_LIFETIME;
    if ![RAW, REMOVED, UNFRAMED, PACKED].contains(&tag) || (tag == REMOVED && has_lifetime) {
        return Err("its tag is not known");
    }

    let key_bytes = take_length(input)?;
    let value_bytes = take_length(input)?;
    if key_bytes > KEY_BYTES_MAX || value_bytes > VALUE_BYTES_MAX || (tag == REMOVED && value_bytes > 0) {
        return Err("its length is out of range");
    }

    let timestamp = u64::from_le_bytes(*take::<8>(input)?);
    let timestamp = Timestamp::new(timestamp).ok_or("its timestamp is out of range")?;
    let version = match tag {
        REMOVED => Version::remove(timestamp),
        _ => Version::put(timestamp, u64::from_le_bytes(*take::<8>(input)?)),
    };

    let lifetime = if has_lifetime {
        Lifetime::from_bytes(*take::<8>(input)?)
    } else {
        Lifetime::NONE
    };
    if lifetime == Lifetime::NONE && has_lifetime {
        return Err("its expiry time is out of range");
    }
    let version = version.with_expiry(lifetime);

    let key = take_bytes(input, key_bytes)?;
    let bytes = take_bytes(input, value_bytes)?;
    if std::str::from_utf8(key).is_err() {
        return Err("its key is not UTF-8");
    }
    let key = Key::new(key).map_err(|_| "its key is too long")?;

    let value = match tag {
        REMOVED => None,
        UNFRAMED => Some(Value::unframed(bytes).map_err(|_| "its value is too long")?),
        PACKED => Some(Value::already_packed(bytes, version.digest).map_err(|_| "its value is too long")?),
        _ => Some(Value::new(bytes).map_err(|_| "its value is too long")?),
    };
    // A pickle is stored without its envelope, or the same value would have two digests.
    if tag == RAW && value.is_some_and(Value::is_unframed) {
        return Err("its value has an invalid encoding");
    }

    Ok(Write::new(key, version, value))
}

/// Whether the digest of a write is that of its value.
#[inline]
pub fn has_valid_digest(write: &Write<'_>) -> bool {
    match write.value {
        Some(value) => write
            .version
            .is_same_value(Version::put(write.version.timestamp, value.digest())),
        None => write.version.kind() == Kind::Remove,
    }
}

#[inline]
fn push_length(output: &mut Vec<u8>, mut length: usize) {
    while length >= 0x80 {
        output.push(length as u8 | 0x80);
        length >>= 7;
    }
    output.push(length as u8);
}

#[inline]
fn take_length(input: &mut &[u8]) -> Result<usize, &'static str> {
    let mut length = 0;
    for shift in (0..35).step_by(7) {
        let [byte] = *take::<1>(input)?;
        length |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return usize::try_from(length).map_err(|_| "its length is out of range");
        }
    }
    Err("its length is out of range")
}

#[inline]
fn take<'a, const N: usize>(input: &mut &'a [u8]) -> Result<&'a [u8; N], &'static str> {
    let (taken, rest) = input.split_first_chunk::<N>().ok_or("it ends early")?;
    *input = rest;
    Ok(taken)
}

#[inline]
fn take_bytes<'a>(input: &mut &'a [u8], length: usize) -> Result<&'a [u8], &'static str> {
    let (taken, rest) = input.split_at_checked(length).ok_or("it ends early")?;
    *input = rest;
    Ok(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(timestamp: u64) -> Timestamp {
        Timestamp::new(timestamp).expect("small")
    }

    #[test]
    fn records_round_trip() {
        let long = vec![b'x'; 70_000];
        let pickle = b"\x80\x05\x95\x04\0\0\0\0\0\0\0K\x01K.";
        let key = |bytes| Key::new(bytes).expect("short");
        let lifetime = Lifetime::new(1, Some(std::time::Duration::from_secs(9)));
        let put = |name, bytes, time| Write::put(key(name), at(time), Value::new(bytes).expect("short"));
        let writes = [
            put(b"", b"", 0),
            put(b"key", b"value", 1),
            put(b"pickle", pickle, i64::MAX as u64),
            put(&long[..KEY_BYTES_MAX], &long, 7),
            Write::put(
                key(b"packed"),
                at(8),
                Value::already_packed(b"smaller", 99).expect("short"),
            ),
            Write::put_expiring(key(b"ends"), at(8), Value::new(b"value").expect("short"), lifetime),
            Write::remove(key("schlüssel".as_bytes()), at(9)),
        ];

        let mut bytes = Vec::new();
        for write in &writes {
            encode(&mut bytes, write.key.bytes(), write.version, write.value);
        }

        let mut rest = &bytes[..];
        for write in &writes {
            let decoded = decode(&mut rest).expect("whole");
            assert_eq!(
                (decoded.key, decoded.version, decoded.value),
                (write.key, write.version, write.value)
            );
            assert!(has_valid_digest(&decoded));
        }
        assert!(rest.is_empty());
    }

    #[test]
    fn malformed_records_are_rejected() {
        let mut good = Vec::new();
        encode(
            &mut good,
            b"key",
            Version::put(at(1), 0),
            Some(Value::new(b"value").expect("short")),
        );
        let changed = |at: usize, to: u8| {
            let mut bytes = good.clone();
            bytes[at] = to;
            decode(&mut &bytes[..]).err()
        };

        assert_eq!(changed(0, 16), Some("its tag is not known"));
        assert_eq!(changed(0, REMOVED | WITH_LIFETIME), Some("its tag is not known"));

        let mut with_expiry = good.clone();
        with_expiry[0] |= WITH_LIFETIME;
        with_expiry.splice(19..19, [0; 8]);
        assert_eq!(
            decode(&mut &with_expiry[..]).err(),
            Some("its expiry time is out of range")
        );

        assert_eq!(changed(0, 3), Some("its tag is not known"));
        assert_eq!(changed(0, REMOVED), Some("its length is out of range"));
        assert_eq!(changed(2, 6), Some("it ends early"));
        assert_eq!(changed(10, 0x80), Some("its timestamp is out of range"));
        assert_eq!(changed(19, 0xff), Some("its key is not UTF-8"));

        for end in 0..good.len() {
            assert_eq!(decode(&mut &good[..end]).err(), Some("it ends early"), "{end}");
        }
        assert!(
            !has_valid_digest(&decode(&mut &good[..]).expect("whole")),
            "a digest of 0 is not the value's"
        );
    }

    #[test]
    fn raw_record_with_a_pickle_envelope_is_rejected() {
        let pickle = b"\x80\x05\x95\x04\0\0\0\0\0\0\0K\x01K.";
        let mut bytes = Vec::new();
        encode(
            &mut bytes,
            b"key",
            Version::put(at(1), 0),
            Some(Value::stored(pickle, Form::Raw)),
        );
        assert_eq!(decode(&mut &bytes[..]).err(), Some("its value has an invalid encoding"));
    }
}
