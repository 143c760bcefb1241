//! Recognizes the keys that the library makes for itself, such as generation keys and delete records. Statistics leave
//! their reads and writes out. Iteration and counts leave the keys out.

use super::write::{Condition, Write};

/// What follows "dcc:" in them.
const KINDS: [&[u8]; 10] = [
    b"tag:",
    b"namespace:",
    b"failing:",
    b"takeover:",
    b"refresh:",
    b"deleted:",
    b"added:",
    b"committed:",
    b"gone:",
    b"lock:",
];

/// The generation key of a nested namespace has this after the outer namespace's name and generation.
const NESTED: &[u8] = b":dcc:namespace:";

/// The length of a generation and the colon before it.
const OUTER_PREFIX_BYTES_MIN: usize = 17;

/// How far the search for [`NESTED`] advances, by the last byte of its window (Horspool, 1980). Every put searches its key.
const SHIFTS: [u8; 256] = {
    let mut shifts = [NESTED.len() as u8; 256];
    let mut index = 0;
    while index + 1 < NESTED.len() {
        shifts[NESTED[index] as usize] = (NESTED.len() - 1 - index) as u8;
        index += 1;
    }
    shifts
};

/// Whether a key is one of the library's own.
#[inline]
pub fn is_internal(key: &[u8]) -> bool {
    key.strip_prefix(b"dcc:").is_some_and(starts_with_kind) || is_nested_namespace(key)
}

/// Whether a key is that of a `Cache.lock` (`_locks/operations.py`).
#[inline]
pub fn is_lock(key: &[u8]) -> bool {
    key.starts_with(b"dcc:lock:")
}

/// Whether a write is a caller's put or remove. A copy is not: it repeats an earlier write, as `touch` does, or an
/// invalidation, as a read does that meets a cleared tag.
#[inline]
pub fn is_callers_write(write: &Write<'_>) -> bool {
    write.only != Condition::Copy && !is_internal(write.key.bytes())
}

fn starts_with_kind(name: &[u8]) -> bool {
    KINDS.iter().any(|kind| name.starts_with(kind))
}

#[inline]
fn is_nested_namespace(key: &[u8]) -> bool {
    let mut last = OUTER_PREFIX_BYTES_MIN + NESTED.len() - 1;
    while let Some(&byte) = key.get(last) {
        if byte == b':' && key[..=last].ends_with(NESTED) {
            return true;
        }
        last += usize::from(SHIFTS[usize::from(byte)]);
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_key_of_a_nested_namespace_is_internal_at_any_offset() {
        for length in 0..40 {
            let outer = format!("{}:0123456789abcdef:", "c".repeat(length));
            assert!(is_internal(format!("{outer}dcc:namespace:inner").as_bytes()));
            assert!(!is_internal(format!("{outer}dcc:namespaces:inner").as_bytes()));
        }
    }
}
