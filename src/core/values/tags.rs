//! The stored form of a value's *stamps*: for each [marker](crate::model::marker), the length of its name, the name, and its
//! timestamp from before the value was computed. A value is valid only while all its markers have those timestamps, so a
//! missing marker invalidates it too.
//!
//! A name is the marker's key without "dcc:tag:". The marker of a namespace lacks that prefix, and its name starts with a byte
//! that no text has. An earlier release finds no marker for such a name, and so recomputes the value.

use crate::model::marker::TAG;
use crate::model::version::Timestamp;

/// The first byte of a name that is followed by a whole key.
const WHOLE_KEY: &[u8] = b"\xFF";

/// The longest name, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Encodes the keys and timestamps of markers. The caller avoids longer names; any that remain are truncated, and never match.
pub fn write<'a>(stamps: impl IntoIterator<Item = (&'a [u8], Timestamp)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (marker, stamp) in stamps {
        let (start, rest) = marker.strip_prefix(TAG).map_or((WHOLE_KEY, marker), |name| (&[], name));
        let rest = &rest[..rest.len().min(NAME_BYTES_MAX - start.len())];
        bytes.push((start.len() + rest.len()) as u8);
        bytes.extend_from_slice(start);
        bytes.extend_from_slice(rest);
        bytes.extend_from_slice(&stamp.get().to_le_bytes());
    }
    bytes
}

/// Decodes stamps into their marker keys and expected timestamps. `None` if the bytes are malformed.
pub fn read(mut tags: &[u8]) -> Option<Vec<(Vec<u8>, Timestamp)>> {
    let mut all = Vec::new();
    while let Some((&len, rest)) = tags.split_first() {
        let (name, rest) = rest.split_at_checked(usize::from(len))?;
        let (stamp, rest) = rest.split_first_chunk()?;
        let marker = name
            .strip_prefix(WHOLE_KEY)
            .map_or_else(|| [TAG, name].concat(), <[u8]>::to_vec);
        all.push((marker, Timestamp::new(u64::from_le_bytes(*stamp))?));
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
        let expected = vec![
            (b"dcc:tag:products".to_vec(), stamp(7)),
            (b"dcc:tag:".to_vec(), stamp(1 << 50)),
        ];
        let bytes = write(expected.iter().map(|(marker, stamp)| (&marker[..], *stamp)));
        assert_eq!(read(&bytes), Some(expected));
        assert!(
            (1..bytes.len())
                .filter(|&len| len != 17)
                .all(|len| read(&bytes[..len]).is_none())
        );
    }

    #[test]
    fn namespace_marker_is_stored_with_its_whole_key() {
        let marker = b"dcc:namespace:a";
        let stamp = Timestamp::new(7).expect("small");
        let bytes = write([(&marker[..], stamp)]);
        assert_eq!(bytes, b"\x10\xFFdcc:namespace:a\x07\0\0\0\0\0\0\0");
        assert_eq!(read(&bytes), Some(vec![(marker.to_vec(), stamp)]));
    }
}
