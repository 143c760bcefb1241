//! Generation keys: the entries whose timestamps a computed result stores, and must find unchanged to be valid.
//!
//! ```text
//!   dcc:tag:products                 a tag, which `clear_tag` overwrites
//!   dcc:tag:dcc:function:5f0c..      a memoized function on servers, which `invalidate_all` overwrites
//!   dcc:tag:dcc:key:{AKOB}price(7)   a key that another computation has used; a put or remove of that key deletes it
//!   dcc:tag:dcc:key:{AKOB}dcc:(5f0c  in the process, a bundle of keys and tags; an invalidation of any deletes it
//!   dcc:namespace:users              a namespace, which `clear` overwrites
//! ```

use super::error::quote_key;
use super::hash::KeyHash;
use super::key::Key;
use super::write::{Condition, Write};

/// How all generation keys start, except those of namespaces.
pub const TAG: &[u8] = b"dcc:tag:";
const FUNCTION_PREFIX: &[u8] = b"dcc:tag:dcc:function:";
const KEY_PREFIX: &[u8] = b"dcc:tag:dcc:key:";
/// How the names of code stamps start, in version 1. They have no entry: see `core/values/code.rs`.
pub const CODE: &[u8] = b"dcc:tag:dcc:c1:";
/// How the generation keys of namespaces start, after the prefix of any outer namespace.
pub const NAMESPACE: &str = "dcc:namespace:";

/// How many groups of tags there are. This is part of the stored format.
const TAG_CLEAR_GROUPS: u8 = 16;

/// The length of the hash tag in a key's generation key, with its braces.
const HASH_TAG_BYTES: usize = 6;

/// A generation key contains this much of its key, so that it fits into a stamp. A longer key is truncated, and
/// followed by its hash.
pub const KEY_BYTES_MAX: usize = 200;

/// Only this much of a key decides its group, so that its truncated form has the same group.
const GROUP_BYTES_MAX: usize = 190;

/// The keys that have the time of the latest clear in each group of tags. `_operations/tag_clears.py` writes them.
pub fn tag_clear_groups() -> impl Iterator<Item = Vec<u8>> {
    (0..TAG_CLEAR_GROUPS).map(|group| [FUNCTION_PREFIX, format!("clears:{group}").as_bytes()].concat())
}

/// Whether a key is any generation key. Removing one invalidates as much as overwriting it.
pub fn is_generation_key(key: &[u8]) -> bool {
    key.starts_with(TAG) || key.windows(NAMESPACE.len()).any(|part| part == NAMESPACE.as_bytes())
}

/// Whether a key is the generation key of a memoized function.
#[inline]
pub fn is_function(key: &[u8]) -> bool {
    key.starts_with(FUNCTION_PREFIX)
}

/// Whether a key is the generation key of a function or of a key. Even the scan of a clear by timestamp leaves
/// those out.
#[inline]
pub fn is_hidden(key: &[u8]) -> bool {
    key.starts_with(b"dcc:tag:dcc:") && (is_function(key) || key.starts_with(KEY_PREFIX))
}

/// Whether a write invalidates the results that have used its key, unless it is a fill. An `add` does too: a
/// result can outlive the value that it has used.
#[inline]
pub fn is_invalidation(write: &Write<'_>) -> bool {
    write.only != Condition::Copy && !write.key.bytes().starts_with(TAG)
}

/// The generation key of a key. It is in this cluster slot, so that one pipeline can change both.
pub fn of_key(key: Key<'_>, slot: u16) -> Vec<u8> {
    with_parts_of_key(key.bytes(), slot, |parts| parts.concat())
}

/// Lends the parts of the name that [`of_key`] returns.
#[inline]
pub fn with_parts_of_key<T>(key: &[u8], slot: u16, visit: impl FnOnce([&[u8]; 4]) -> T) -> T {
    if key.len() <= KEY_BYTES_MAX {
        return visit([KEY_PREFIX, &hash_tag(slot), key, &[]]);
    }

    // The generation key must be UTF-8 too, so a character of up to four bytes is not split.
    let is_continuation_byte = |&index: &usize| key[index] & 0xC0 == 0x80;
    let last_indexes = (KEY_BYTES_MAX - 2..=KEY_BYTES_MAX).rev();
    let end = KEY_BYTES_MAX - last_indexes.take_while(is_continuation_byte).count();

    let hash = format!("#{:016x}", KeyHash::of(key).0);
    visit([KEY_PREFIX, &hash_tag(slot), &key[..end], hash.as_bytes()])
}

/// The key that a generation key stands for, or its shortened form. `None` for a tag, function or namespace.
#[inline]
pub fn key_of(generation_key: &[u8]) -> Option<&[u8]> {
    generation_key.strip_prefix(KEY_PREFIX)?.get(HASH_TAG_BYTES..)
}

/// Whether a generation key is that of a key, and is named for this cluster slot.
pub fn is_in_slot(generation_key: &[u8], slot: u16) -> bool {
    let rest = generation_key.strip_prefix(KEY_PREFIX);
    rest.is_some_and(|rest| rest.starts_with(&hash_tag(slot)))
}

/// The hash of the key that a generation key stands for. `None` for a tag, function or namespace.
#[inline]
pub fn key_hash_of(generation_key: &[u8]) -> Option<KeyHash> {
    let key = key_of(generation_key)?;
    if key.len() <= KEY_BYTES_MAX {
        return Some(KeyHash::of(key));
    }

    let hex_digits = std::str::from_utf8(key.last_chunk::<16>()?).ok()?;
    u64::from_str_radix(hex_digits, 16).ok().map(KeyHash)
}

/// The group of a key, or of a tag's generation key: `price(` for a memoized call, and `user:` for `user:7`. The keys
/// of neither form are one group, and so are such tags.
pub fn group_of(key: &[u8]) -> &[u8] {
    let start = if key.starts_with(TAG) { TAG.len() } else { 0 };
    let name = &key[start..key.len().min(GROUP_BYTES_MAX)];

    let ends_word = |&index: &usize| name[index] == b':' && name[index - 1].is_ascii_alphabetic();
    let parenthesis = name.iter().position(|&byte| byte == b'(');
    let last = parenthesis.or_else(|| (1..name.len()).find(ends_word));
    &key[..start + last.map_or(0, |index| index + 1)]
}

/// How the keys of bundles and of their graphs start.
pub const BUNDLE: &[u8] = b"dcc:(";

/// A hash tag of four characters from `@` to `O`. Their low halves are 16 bits, and a CRC is linear in those.
fn hash_tag(slot: u16) -> [u8; HASH_TAG_BYTES] {
    /// The bits that give slot 0, and those to flip for each bit of the slot.
    const SLOT_0: u16 = 0x1bf2;
    const FLIPS: [u16; 14] = [
        0x1afa, 0x6ed, 0x277b, 0x110c, 0x2a91, 0x39c0, 0x1f63, 0x277f, 0x1104, 0x2208, 0x1bea, 0x4cd, 0x233b, 0x198c,
    ];

    let mut bits = SLOT_0;
    for (bit, flip) in FLIPS.iter().enumerate() {
        bits ^= flip * (slot >> bit & 1);
    }

    let letter = |shift: u16| b'@' | (bits >> shift & 15) as u8;
    [b'{', letter(12), letter(8), letter(4), letter(0), b'}']
}

/// What a generation key stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dependency<'a> {
    /// A tag.
    Tag(&'a [u8]),
    /// A key that was used.
    Key(&'a [u8]),
    /// All results of the function that has this key, or of the value's own function.
    Function(Option<&'a [u8]>),
    /// The code of the function that has this key, or of the value's own function.
    Code(Option<&'a [u8]>),
    /// A namespace, by its own name.
    Namespace(&'a [u8]),
}

impl<'a> Dependency<'a> {
    /// What the last of these generation keys stands for. The generation keys of an inner result follow the generation
    /// key of its key.
    pub fn of_last(generation_keys: impl DoubleEndedIterator<Item = &'a [u8]>) -> Option<Self> {
        let mut generation_keys = generation_keys.rev();
        let generation_key = generation_keys.next()?;

        if generation_key.starts_with(FUNCTION_PREFIX) {
            return Some(Self::Function(generation_keys.find_map(key_of)));
        }
        if generation_key.starts_with(CODE) {
            return Some(Self::Code(generation_keys.find_map(key_of)));
        }
        if let Some(key) = key_of(generation_key) {
            return Some(Self::Key(key));
        }
        if let Some(tag) = generation_key.strip_prefix(TAG) {
            return Some(Self::Tag(tag));
        }

        let (_, namespace) = std::str::from_utf8(generation_key).ok()?.rsplit_once(NAMESPACE)?;
        Some(Self::Namespace(namespace.as_bytes()))
    }

    /// Why a value is a miss after this generation key has changed, as a sentence.
    pub fn sentence(self) -> String {
        let dependency = match self {
            Self::Code(key) => {
                let used = key.map_or_else(String::new, |key| format!(" depends on {}, which", quote_key(key)));
                return format!("a get misses: the value{used} was computed by other code than this process has");
            }
            Self::Tag(tag) => format!("the tag {}, which was cleared", quote_key(tag)),
            Self::Key(key) if key.starts_with(BUNDLE) => "many results, one of which was invalidated".to_owned(),
            Self::Key(key) => format!("{}, which was invalidated", quote_key(key)),
            Self::Function(Some(key)) => format!("{}, whose function was invalidated", quote_key(key)),
            Self::Function(None) => "its function, which was invalidated".to_owned(),
            Self::Namespace(name) => format!("the namespace {}, which was cleared", quote_key(name)),
        };
        format!("a get misses: the value depends on {dependency} (or the record of that dependency was evicted)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_has_the_group_of_its_stamp() {
        for (key, group) in [
            ("shop:7:price('a:b', (1,))", "shop:7:price("),
            (":1:user:7", ":1:user:"),
            ("5:7", ""),
            ("", ""),
            ("dcc:tag:row:7", "dcc:tag:row:"),
            ("dcc:tag:products", "dcc:tag:"),
            (&format!("row:{}(", "€".repeat(100)), "row:"),
        ] {
            let group = group.as_bytes();
            assert_eq!(group_of(key.as_bytes()), group);
            assert_eq!(
                key_of(&of_key(Key::stored(key.as_bytes()), 0)).map(group_of),
                Some(group)
            );
        }
    }

    #[test]
    fn generation_key_gives_the_hash_of_a_key_of_any_length() {
        for text in [
            "",
            "price(7)",
            &"k".repeat(200),
            &"k".repeat(201),
            &"€".repeat(500),
            &"long key ".repeat(50),
        ] {
            let key = Key::new(text.as_bytes()).expect("short enough");
            let generation_key = of_key(key, 7);
            assert_eq!(key_hash_of(&generation_key), Some(key.hash()));
            assert!(
                is_hidden(&generation_key)
                    && generation_key.len() - TAG.len() <= 255
                    && std::str::from_utf8(&generation_key).is_ok()
            );
        }
    }
}
