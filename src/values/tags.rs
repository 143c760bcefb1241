//! The stored form of a value's tags: each tag's length, its name, and its marker's timestamp from before the value was
//! computed. The marker of "products" is the entry "dcc:tag:products", which each `clear_tag` overwrites. A value is
//! valid only while all its markers have those timestamps, so a missing marker invalidates it too.

use crate::model::version::Timestamp;

/// The prefix of a tag marker's key.
const KEY: &[u8] = b"dcc:tag:";

/// The longest tag name, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Encodes a value's tags. The caller hashes longer names; any that remain are truncated here, and never match.
pub fn write<'a>(tags: impl IntoIterator<Item = (&'a str, Timestamp)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (name, stamp) in tags {
        let name = &name.as_bytes()[..name.len().min(NAME_BYTES_MAX)];
        bytes.push(name.len() as u8);
        bytes.extend_from_slice(name);
        bytes.extend_from_slice(&stamp.get().to_le_bytes());
    }
    bytes
}

/// Decodes tags into their marker keys and expected timestamps. `None` if the bytes are malformed.
pub fn read(mut tags: &[u8]) -> Option<Vec<(Vec<u8>, Timestamp)>> {
    let mut all = Vec::new();
    while let Some((&len, rest)) = tags.split_first() {
        let (name, rest) = rest.split_at_checked(usize::from(len))?;
        let (stamp, rest) = rest.split_first_chunk()?;
        all.push(([KEY, name].concat(), Timestamp::new(u64::from_le_bytes(*stamp))?));
        tags = rest;
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_round_trip_and_truncated_tags_are_rejected() {
        let stamp = |number| Timestamp::new(number).expect("small");
        let bytes = write([("products", stamp(7)), ("", stamp(1 << 50))]);
        let expected = vec![(b"dcc:tag:products".to_vec(), stamp(7)), (b"dcc:tag:".to_vec(), stamp(1 << 50))];
        assert_eq!(read(&bytes), Some(expected));
        assert!((1..bytes.len()).filter(|&len| len != 17).all(|len| read(&bytes[..len]).is_none()));
    }
}
