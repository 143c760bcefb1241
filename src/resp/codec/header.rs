//! Parses the header line of a RESP element: its type, and its value or length. Used by the scanner and the reader.
//! ```text
//!   $3\r\n        a string of 3 bytes follows
//!   :42\r\n       a number, and nothing follows
//!   %2\r\n        2 pairs follow: 4 elements
//! ```

use super::limits::{LINE_BYTES_MAX, Malformed};

/// A parsed header line. `Blob` and `Aggregate` give the length of the content that follows it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Header<'a> {
    Text(&'a [u8]),
    Error(&'a [u8]),
    Number(i64),
    Bool(bool),
    Double(f64),
    Null,
    Blob(Blob, usize),
    /// An aggregate with this many elements.
    Aggregate(Aggregate, usize),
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
pub(super) enum Aggregate {
    List,
    Map,
    Push,
    /// Metadata about the next element. They do not count as an element themselves.
    Attributes,
}

/// Terminates a line or a string.
pub(super) const CRLF: &[u8] = b"\r\n";

/// The first line, and its length including the terminator. `None` until the terminator has arrived. Earlier calls have
/// already searched the first `searched` bytes.
pub(super) fn find_line(bytes: &[u8], searched: usize) -> Result<Option<(&[u8], usize)>, Malformed> {
    let window = &bytes[..bytes.len().min(LINE_BYTES_MAX + CRLF.len())];
    match window.iter().skip(searched).position(|&byte| byte == b'\n') {
        Some(offset) => {
            let end = searched + offset + 1;
            let [line @ .., b'\r', _] = &window[..end] else {
                return Err(invalid_type(window).unwrap_or(Malformed::Line));
            };
            Ok(Some((line, end)))
        }
        // Reject another protocol at once: its line may never end.
        None => match invalid_type(window) {
            Some(reason) => Err(reason),
            None if window.len() < LINE_BYTES_MAX + CRLF.len() => Ok(None),
            None => Err(Malformed::LineTooLong),
        },
    }
}

/// The error, if the first byte is not a RESP type.
fn invalid_type(bytes: &[u8]) -> Option<Malformed> {
    bytes
        .first()
        .filter(|kind| !b"+-:$!=*~%>|_#,(".contains(kind))
        .map(|&kind| Malformed::Type(kind))
}

impl<'a> Header<'a> {
    pub(super) fn parse(line: &'a [u8]) -> Result<Self, Malformed> {
        let (&kind, rest) = line.split_first().ok_or(Malformed::Type(CRLF[0]))?;
        match kind {
            b'+' => Ok(Self::Text(rest)),
            b'-' => Ok(Self::Error(rest)),
            b':' => parse_integer(rest).map(Self::Number).ok_or(Malformed::Line),
            b'$' => parse_blob(Blob::Bytes, rest),
            b'!' => parse_blob(Blob::Error, rest),
            b'=' => parse_blob(Blob::Verbatim, rest),
            b'*' | b'~' => parse_aggregate(Aggregate::List, rest),
            b'%' => parse_aggregate(Aggregate::Map, rest),
            b'>' => parse_aggregate(Aggregate::Push, rest),
            b'|' => parse_aggregate(Aggregate::Attributes, rest),
            b'_' if rest.is_empty() => Ok(Self::Null),
            b'#' if rest == b"t" => Ok(Self::Bool(true)),
            b'#' if rest == b"f" => Ok(Self::Bool(false)),
            b',' => parse_double(rest).map(Self::Double).ok_or(Malformed::Line),
            b'(' if is_integer(rest) => Ok(Self::Text(rest)),
            b'_' | b'#' | b'(' => Err(Malformed::Line),
            other => Err(Malformed::Type(other)),
        }
    }
}

/// RESP2 encodes null as the length -1.
fn parse_blob(blob: Blob, len: &[u8]) -> Result<Header<'_>, Malformed> {
    match parse_integer(len) {
        Some(-1) => Ok(Header::Null),
        Some(len) => usize::try_from(len)
            .map(|len| Header::Blob(blob, len))
            .map_err(|_| Malformed::Line),
        None => Err(Malformed::Line),
    }
}

fn parse_aggregate(aggregate: Aggregate, len: &[u8]) -> Result<Header<'_>, Malformed> {
    match parse_integer(len) {
        Some(-1) if aggregate == Aggregate::List => Ok(Header::Null),
        Some(len) => {
            let has_pairs = matches!(aggregate, Aggregate::Map | Aggregate::Attributes);
            let elements = if has_pairs { len.checked_mul(2) } else { Some(len) };
            let elements = elements.and_then(|elements| usize::try_from(elements).ok());
            elements
                .map(|elements| Header::Aggregate(aggregate, elements))
                .ok_or(Malformed::Line)
        }
        None => Err(Malformed::Line),
    }
}

fn is_integer(text: &[u8]) -> bool {
    let digits = text
        .strip_prefix(b"-")
        .or_else(|| text.strip_prefix(b"+"))
        .unwrap_or(text);
    !digits.is_empty() && digits.iter().all(u8::is_ascii_digit)
}

fn parse_integer(text: &[u8]) -> Option<i64> {
    // Most are the lengths of short strings and lists.
    match *text {
        [ones @ b'0'..=b'9'] => return Some(i64::from(ones - b'0')),
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => return Some(i64::from((tens - b'0') * 10 + (ones - b'0'))),
        _ => {}
    }

    if !is_integer(text) {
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

fn parse_double(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_integer_accepts_only_valid_integers() {
        for text in [
            "0",
            "-0",
            "+7",
            "99",
            "007",
            "9223372036854775807",
            "-9223372036854775808",
        ] {
            assert_eq!(parse_integer(text.as_bytes()), text.parse().ok(), "{text}");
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
            assert_eq!(parse_integer(text.as_bytes()), None, "{text}");
        }
    }
}
