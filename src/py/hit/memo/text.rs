//! The key text of plain arguments. It equals that of `text_of` in `_keys/values.py`, byte for byte.

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyByteArray, PyBytes, PyFloat, PyInt, PyList, PyString, PyTuple};

use crate::hit::key_text::KeyText;

/// Longer arguments are replaced by a digest: `CHARS_MAX` in `_keys/text.py`.
pub(super) const CHARS_MAX: usize = 200;

/// Sequences that are nested more deeply, which includes those that contain themselves, are left to Python code.
const DEPTH_MAX: u8 = 4;

/// Appends the text of a plain value. Returns `None`, with any bytes appended, for other values and for long ones.
#[inline(always)]
pub(super) fn write_plain(value: &Bound<'_, PyAny>, text: &mut KeyText) -> Option<()> {
    write_nested(value, text, text.len() + 4 * CHARS_MAX, 0)
}

/// Whether Python code hashes a value in pieces: `is_large` in `_keys/large.py`.
#[inline(never)]
pub(super) fn is_large(value: &Bound<'_, PyAny>) -> bool {
    let is_large_string = |item: &Bound<'_, PyAny>| {
        let is_bytes = item.is_exact_instance_of::<PyBytes>() || item.is_exact_instance_of::<PyByteArray>();
        (is_bytes || item.is_exact_instance_of::<PyString>()) && item.len().is_ok_and(|len| len > 1 << 16)
    };
    match (value.cast_exact::<PyList>(), value.cast_exact::<PyTuple>()) {
        (Ok(list), _) => list.iter().take(32).any(|item| is_large_string(&item)),
        (_, Ok(tuple)) => tuple.iter().take(32).any(|item| is_large_string(&item)),
        _ => is_large_string(value),
    }
}

/// Escapes the braces from `start` on, which would be a hash tag: `without_hash_tag` in `_keys/text.py`.
#[inline(never)]
pub(super) fn escape_braces(text: &mut KeyText, start: usize) {
    if !text.bytes()[start..].contains(&b'{') {
        return;
    }

    let key = text.bytes()[start..].to_vec();
    text.truncate(start);
    for byte in key {
        match byte {
            b'{' => text.push(br"\("),
            b'}' => text.push(br"\)"),
            _ => text.push(&[byte]),
        }
    }
}

fn write_nested(value: &Bound<'_, PyAny>, text: &mut KeyText, len_max: usize, depth: u8) -> Option<()> {
    if let Ok(string) = value.cast_exact::<PyString>() {
        return write_string(string, text);
    }

    if let Ok(number) = value.cast_exact::<PyInt>() {
        write_int(number.extract().ok()?, text);
    } else if value.is_none() {
        text.push(b"None");
    } else if let Ok(flag) = value.cast_exact::<PyBool>() {
        text.push(if flag.is_true() { b"True" } else { b"False" });
    } else if value.is_exact_instance_of::<PyFloat>()
        || value
            .cast_exact::<PyBytes>()
            .is_ok_and(|bytes| bytes.as_bytes().len() <= CHARS_MAX)
    {
        write_repr(value, text)?;
    } else if let Ok(tuple) = value.cast_exact::<PyTuple>() {
        text.push(b"(");
        write_items(tuple.iter(), text, len_max, depth)?;
        text.push(b",)");
    } else {
        text.push(b"[");
        write_items(value.cast_exact::<PyList>().ok()?.iter(), text, len_max, depth)?;
        text.push(b"]");
    }
    Some(())
}

fn write_items<'py>(
    items: impl Iterator<Item = Bound<'py, PyAny>>,
    text: &mut KeyText,
    len_max: usize,
    depth: u8,
) -> Option<()> {
    for (index, item) in items.enumerate() {
        if depth == DEPTH_MAX || text.len() > len_max {
            return None;
        }
        if index > 0 {
            text.push(b", ");
        }
        write_nested(&item, text, len_max, depth + 1)?;
    }
    Some(())
}

#[inline(always)]
fn write_int(number: i64, text: &mut KeyText) {
    if let Ok(digit @ 0..10) = u8::try_from(number) {
        return text.push(&[b'0' + digit]);
    }

    // The buffer starts as minus signs, so a negative number only has to include one more byte.
    let mut digits = [b'-'; 20];
    let mut rest = number.unsigned_abs();
    let mut start = digits.len();

    while rest > 0 {
        start -= 1;
        digits[start] = b'0' + (rest % 10) as u8;
        rest /= 10;
    }

    text.push(&digits[start - usize::from(number < 0)..]);
}

#[inline(always)]
fn write_string(string: &Bound<'_, PyString>, text: &mut KeyText) -> Option<()> {
    // Check first, because a string keeps the UTF-8 form that `to_str` makes of it.
    if string.len().ok()? > CHARS_MAX {
        return None;
    }

    let Ok(content) = string.to_str() else {
        return write_repr(string, text);
    };

    let is_ascii_literal = |byte: u8| matches!(byte, b' '..=b'~') & (byte != b'\'') & (byte != b'\\');
    if !content.bytes().all(is_ascii_literal) && !content.chars().all(is_literal) {
        return write_repr(string, text);
    }

    text.push(b"'");
    text.push(content.as_bytes());
    text.push(b"'");
    Some(())
}

/// Whether every version of Python writes a character between single quotes as it is. The common scripts are enough:
/// `repr` decides on the rest.
const fn is_literal(character: char) -> bool {
    matches!(character,
        ' '..='&' | '('..='[' | ']'..='~'
        // Latin, Greek and Cyrillic.
        | '\u{a1}'..='\u{ac}' | '\u{ae}'..='\u{377}' | '\u{3a3}'..='\u{52f}' | '\u{1e00}'..='\u{1eff}'
        // Hiragana, Katakana, Han and Hangul.
        | '\u{3041}'..='\u{3096}' | '\u{30a0}'..='\u{30ff}' | '\u{4e00}'..='\u{9fff}' | '\u{ac00}'..='\u{d7a3}')
}

/// The `repr` of a str, bytes or float runs no Python code.
fn write_repr(value: &Bound<'_, PyAny>, text: &mut KeyText) -> Option<()> {
    text.push(value.repr().ok()?.to_str().ok()?.as_bytes());
    Some(())
}
