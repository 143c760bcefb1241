//! The keys of markers: the entries whose timestamps a computed result stores, and must find unchanged to be valid.
//!
//! ```text
//!   dcc:tag:products                 a tag, which `clear_tag` overwrites
//!   dcc:tag:dcc:function:5f0c..      a memoized function on servers, which `invalidate_all` overwrites
//!   dcc:tag:dcc:key:{AKOB}price(7)   a key that another computation has used, which a put or a remove of that key deletes
//!   dcc:namespace:users              a namespace, which `clear` overwrites
//! ```

use super::hash::KeyHash;
use super::key::Key;
use super::write::{Condition, Write};

/// How the keys of all markers start, except those of namespaces.
pub const TAG: &[u8] = b"dcc:tag:";
const FUNCTION: &[u8] = b"dcc:tag:dcc:function:";
const KEY: &[u8] = b"dcc:tag:dcc:key:";
/// How the keys of the markers of namespaces start, after the prefix of any outer namespace.
pub const NAMESPACE: &str = "dcc:namespace:";

/// The length of a key marker's hash tag, with its braces.
const HASH_TAG_BYTES: usize = 6;

/// A key marker contains this much of its key, so that it fits into a stamp. A longer key is cut, and followed by its hash.
const KEY_BYTES_MAX: usize = 200;

/// Whether a key is any marker. Removing one invalidates as much as overwriting it.
pub fn is_marker(key: &[u8]) -> bool {
    key.starts_with(TAG) || key.windows(NAMESPACE.len()).any(|part| part == NAMESPACE.as_bytes())
}

/// Whether a key is the marker of a memoized function.
#[inline]
pub fn is_function(key: &[u8]) -> bool {
    key.starts_with(FUNCTION)
}

/// Whether a key is the marker of a function or of a key. Those are left out of iteration, counts and statistics.
#[inline]
pub fn is_hidden(key: &[u8]) -> bool {
    key.starts_with(b"dcc:tag:dcc:") && (is_function(key) || key.starts_with(KEY))
}

/// Whether a write invalidates the results that have used its key, unless it is a fill. An `add` replaces nothing.
#[inline]
pub fn is_invalidation(write: &Write<'_>) -> bool {
    !matches!(
        write.only,
        Condition::Copy | Condition::IfAbsent | Condition::IfAbsentAgain
    ) && !write.key.bytes().starts_with(TAG)
}

/// The marker of a key. It is in this cluster slot, so that one pipeline can change both.
pub fn of_key(key: Key<'_>, slot: u16) -> Vec<u8> {
    lend_of_key(key.bytes(), slot, |parts| parts.concat())
}

/// Lends the parts of the name that [`of_key`] returns.
#[inline]
pub fn lend_of_key<T>(key: &[u8], slot: u16, with: impl FnOnce([&[u8]; 4]) -> T) -> T {
    if key.len() <= KEY_BYTES_MAX {
        return with([KEY, &hash_tag(slot), key, &[]]);
    }
    // The marker must be UTF-8 too, so a character of up to four bytes is not split.
    let end = KEY_BYTES_MAX
        - (KEY_BYTES_MAX - 2..=KEY_BYTES_MAX)
            .rev()
            .take_while(|&at| key[at] & 0xC0 == 0x80)
            .count();
    with([
        KEY,
        &hash_tag(slot),
        &key[..end],
        format!("#{:016x}", KeyHash::of(key).0).as_bytes(),
    ])
}

/// The key of a key marker, or its shortened form. `None` for any other marker.
#[inline]
pub fn key_of(marker: &[u8]) -> Option<&[u8]> {
    marker.strip_prefix(KEY)?.get(HASH_TAG_BYTES..)
}

/// The hash of a key marker's key. `None` for any other marker.
#[inline]
pub fn key_hash_of(marker: &[u8]) -> Option<KeyHash> {
    let key = key_of(marker)?;
    if key.len() <= KEY_BYTES_MAX {
        return Some(KeyHash::of(key));
    }
    u64::from_str_radix(std::str::from_utf8(key.last_chunk::<16>()?).ok()?, 16)
        .ok()
        .map(KeyHash)
}

/// A hash tag of four characters from `@` to `O`. Their low halves are 16 bits, and a CRC is linear in those.
fn hash_tag(slot: u16) -> [u8; HASH_TAG_BYTES] {
    /// The bits that give slot 0, and those to flip for each bit of the slot.
    const SLOT_0: u16 = 0x1bf2;
    const FLIPS: [u16; 14] = [
        0x1afa, 0x6ed, 0x277b, 0x110c, 0x2a91, 0x39c0, 0x1f63, 0x277f, 0x1104, 0x2208, 0x1bea, 0x4cd, 0x233b, 0x198c,
    ];
    let bits = FLIPS
        .iter()
        .enumerate()
        .fold(SLOT_0, |bits, (at, flip)| bits ^ (flip * (slot >> at & 1)));
    let letter = |shift: u16| b'@' | (bits >> shift & 15) as u8;
    [b'{', letter(12), letter(8), letter(4), letter(0), b'}']
}

/// What a marker stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dependency<'a> {
    /// A tag.
    Tag(&'a [u8]),
    /// A key that was used.
    Key(&'a [u8]),
    /// All results of the function that has this key, or of the value's own function.
    Function(Option<&'a [u8]>),
    /// A namespace, by its own name.
    Namespace(&'a [u8]),
}

impl<'a> Dependency<'a> {
    /// What the last of these markers stands for. The markers of an inner result follow the marker of its key.
    pub fn of_last(markers: impl DoubleEndedIterator<Item = &'a [u8]>) -> Option<Self> {
        let mut markers = markers.rev();
        let marker = markers.next()?;
        if marker.starts_with(FUNCTION) {
            return Some(Self::Function(markers.find_map(key_of)));
        }
        let namespace = || Some(std::str::from_utf8(marker).ok()?.rsplit_once(NAMESPACE)?.1.as_bytes());
        let tag = || marker.strip_prefix(TAG).map(Self::Tag);
        key_of(marker)
            .map(Self::Key)
            .or_else(tag)
            .or_else(|| namespace().map(Self::Namespace))
    }

    /// Why a value is a miss after this marker has changed, as a sentence.
    pub fn sentence(self) -> String {
        let text = String::from_utf8_lossy;
        let what = match self {
            Self::Tag(tag) => format!("the tag \"{}\", which was cleared", text(tag)),
            Self::Key(key) => format!("\"{}\", which was invalidated", text(key)),
            Self::Function(Some(key)) => format!("\"{}\", whose function was invalidated", text(key)),
            Self::Function(None) => "its function, which was invalidated".to_owned(),
            Self::Namespace(name) => format!("the namespace \"{}\", which was cleared", text(name)),
        };
        format!("a get misses: the value depends on {what}, or whose generation key was evicted")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_marker_gives_the_hash_of_a_key_of_any_length() {
        for text in [
            "",
            "price(7)",
            &"k".repeat(200),
            &"k".repeat(201),
            &"€".repeat(500),
            &"long key ".repeat(50),
        ] {
            let key = Key::new(text.as_bytes()).expect("short enough");
            let marker = of_key(key, 7);
            assert_eq!(key_hash_of(&marker), Some(key.hash()));
            assert!(is_hidden(&marker) && marker.len() - TAG.len() <= 255 && std::str::from_utf8(&marker).is_ok());
        }
    }
}
