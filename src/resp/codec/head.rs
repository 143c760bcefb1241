//! Parses the header line of a RESP element: its type, and its value or length. Used by the scanner and the reader.
//! ```text
//!   $3\r\n        a string of 3 bytes follows
//!   :42\r\n       a number, and nothing follows
//!   %2\r\n        2 pairs follow: 4 elements
//! ```

use super::limits::{LINE_BYTES_MAX, Malformed};

/// A parsed header line. `Blob` and `Many` give the length of the content that follows it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Head<'a> {
    Text(&'a [u8]),
    Error(&'a [u8]),
    Number(i64),
    Bool(bool),
    Double(f64),
    Null,
    Blob(Blob, usize),
    /// An aggregate with this many elements.
    Many(Many, usize),
}

/// The type of a length-prefixed string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blob {
    Bytes,
    Error,
    /// Starts with a three-letter format and a colon.
    Verbatim,
}

/// The type of an aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Many {
    List,
    Map,
    Push,
    /// Metadata about the next element. They do not count as an element themselves.
    Attributes,
}

/// Terminates a line or a string.
pub(super) const END: &[u8] = b"\r\n";

/// The first line, and its length including the terminator. `None` until the terminator has arrived. Earlier calls have
/// already searched the first `searched` bytes.
pub(super) fn line(bytes: &[u8], searched: usize) -> Result<Option<(&[u8], usize)>, Malformed> {
    let window = &bytes[..bytes.len().min(LINE_BYTES_MAX + END.len())];
    match window.iter().skip(searched).position(|&byte| byte == b'\n') {
        Some(at) => {
            let end = searched + at + 1;
            let [line @ .., b'\r', _] = &window[..end] else {
                return Err(no_reply(window).unwrap_or(Malformed::Line));
            };
            Ok(Some((line, end)))
        }
        // Reject another protocol at once: its line may never end.
        None => match no_reply(window) {
            Some(why) => Err(why),
            None if window.len() < LINE_BYTES_MAX + END.len() => Ok(None),
            None => Err(Malformed::LineTooLong),
        },
    }
}

/// The error, if the first byte is not a RESP type.
fn no_reply(bytes: &[u8]) -> Option<Malformed> {
    bytes
        .first()
        .filter(|kind| !b"+-:$!=*~%>|_#,(".contains(kind))
        .map(|&kind| Malformed::Type(kind))
}

impl<'a> Head<'a> {
    pub(super) fn read(line: &'a [u8]) -> Result<Self, Malformed> {
        let (&kind, rest) = line.split_first().ok_or(Malformed::Type(END[0]))?;
        match kind {
            b'+' => Ok(Self::Text(rest)),
            b'-' => Ok(Self::Error(rest)),
            b':' => number(rest).map(Self::Number).ok_or(Malformed::Line),
            b'$' => blob(Blob::Bytes, rest),
            b'!' => blob(Blob::Error, rest),
            b'=' => blob(Blob::Verbatim, rest),
            b'*' | b'~' => many(Many::List, rest),
            b'%' => many(Many::Map, rest),
            b'>' => many(Many::Push, rest),
            b'|' => many(Many::Attributes, rest),
            b'_' if rest.is_empty() => Ok(Self::Null),
            b'#' if rest == b"t" => Ok(Self::Bool(true)),
            b'#' if rest == b"f" => Ok(Self::Bool(false)),
            b',' => double(rest).map(Self::Double).ok_or(Malformed::Line),
            b'(' if is_whole_number(rest) => Ok(Self::Text(rest)),
            b'_' | b'#' | b'(' => Err(Malformed::Line),
            other => Err(Malformed::Type(other)),
        }
    }
}

/// RESP2 encodes null as the length -1.
fn blob(blob: Blob, len: &[u8]) -> Result<Head<'_>, Malformed> {
    match number(len) {
        Some(-1) => Ok(Head::Null),
        Some(len) => usize::try_from(len)
            .map(|len| Head::Blob(blob, len))
            .map_err(|_| Malformed::Line),
        None => Err(Malformed::Line),
    }
}

fn many(many: Many, len: &[u8]) -> Result<Head<'_>, Malformed> {
    match number(len) {
        Some(-1) if many == Many::List => Ok(Head::Null),
        Some(len) => {
            let elements = if matches!(many, Many::Map | Many::Attributes) {
                len.checked_mul(2)
            } else {
                Some(len)
            };
            let elements = elements.and_then(|elements| usize::try_from(elements).ok());
            elements
                .map(|elements| Head::Many(many, elements))
                .ok_or(Malformed::Line)
        }
        None => Err(Malformed::Line),
    }
}

fn is_whole_number(text: &[u8]) -> bool {
    let digits = text
        .strip_prefix(b"-")
        .or_else(|| text.strip_prefix(b"+"))
        .unwrap_or(text);
    !digits.is_empty() && digits.iter().all(u8::is_ascii_digit)
}

fn number(text: &[u8]) -> Option<i64> {
    // Most are the lengths of short strings and lists.
    match *text {
        [ones @ b'0'..=b'9'] => return Some(i64::from(ones - b'0')),
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => return Some(i64::from((tens - b'0') * 10 + (ones - b'0'))),
        _ => {}
    }
    if !is_whole_number(text) {
        return None;
    }
    let is_negative = text[0] == b'-';
    let digits = text
        .iter()
        .filter(|byte| byte.is_ascii_digit())
        .map(|digit| i64::from(digit - b'0'));
    digits.into_iter().try_fold(0_i64, |number, digit| {
        // Accumulate a negative number downwards, because `i64::MIN` has no positive counterpart.
        let number = number.checked_mul(10)?;
        if is_negative {
            number.checked_sub(digit)
        } else {
            number.checked_add(digit)
        }
    })
}

fn double(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_parses_valid_integers_and_rejects_the_rest() {
        for text in [
            "0",
            "-0",
            "+7",
            "99",
            "007",
            "9223372036854775807",
            "-9223372036854775808",
        ] {
            assert_eq!(number(text.as_bytes()), text.parse().ok(), "{text}");
        }
        for text in [
            "",
            "-",
            "+",
            "+-1",
            "1 ",
            "a",
            "9223372036854775808",
            "-9223372036854775809",
        ] {
            assert_eq!(number(text.as_bytes()), None, "{text}");
        }
    }
}
