//! A zero-copy view of a reply. The elements of an aggregate are parsed lazily, one at a time.
//! ```text
//!   %1\r\n $7\r\nversion\r\n $5\r\n9.1.2\r\n      Map[Bytes("version"), Bytes("9.1.2")]
//!          ^ parsed when the iterator reaches it
//! ```

use std::fmt;

use super::header::{Aggregate, Blob, CRLF, Header, find_line};
use super::scanner::Scanner;

/// A reply to one command, or a push message. It borrows from the read buffer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reply<'a> {
    /// A status such as `OK`, or a number too large for 64 bits, in digits.
    Text(&'a [u8]),
    /// An error: an upper-case code, followed by a message.
    Error(&'a [u8]),
    /// An integer.
    Number(i64),
    /// A binary string.
    Bytes(&'a [u8]),
    /// Null.
    Null,
    /// A boolean.
    Bool(bool),
    /// A floating-point number.
    Double(f64),
    /// An array or a set.
    List(List<'a>),
    /// Alternating keys and values.
    Map(List<'a>),
    /// A push message, which answers no command.
    Push(List<'a>),
}

/// The result for bytes that are not a complete reply. Not `Null`, which would be a valid answer.
const INCOMPLETE: Reply<'_> = Reply::Error(b"BROKEN the reply is incomplete");

impl<'a> Reply<'a> {
    /// Parses a reply that a [`Scanner`] found complete. Other bytes give an error or an arbitrary reply.
    #[inline]
    pub fn of(bytes: &'a [u8]) -> Self {
        parse_next(bytes).map_or(INCOMPLETE, |(reply, _)| reply)
    }

    /// Its bytes, if it is a string or a status.
    #[inline]
    pub const fn bytes(&self) -> Option<&'a [u8]> {
        match self {
            Self::Text(bytes) | Self::Bytes(bytes) => Some(bytes),
            _ => None,
        }
    }
}

/// The first reply in `bytes`, and the bytes after it.
fn parse_next(mut bytes: &[u8]) -> Option<(Reply<'_>, &[u8])> {
    loop {
        let (first, len) = find_line(bytes, 0).ok()??;
        let rest = bytes.get(len..)?;

        let reply = match Header::parse(first).ok()? {
            Header::Text(text) => Reply::Text(text),
            Header::Error(text) => Reply::Error(text),
            Header::Number(number) => Reply::Number(number),
            Header::Bool(is_true) => Reply::Bool(is_true),
            Header::Double(number) => Reply::Double(number),
            Header::Null => Reply::Null,
            Header::Blob(blob, len) => {
                let reply = blob.to_reply(rest.get(..len)?)?;
                let after = rest.get(len + CRLF.len()..)?;
                return Some((reply, after));
            }
            Header::Aggregate(aggregate, remaining) => {
                let elements = List { rest, remaining };
                let elements_len = Scanner::elements(remaining).scan(rest).ok()??;
                let after = rest.get(elements_len..)?;
                match aggregate {
                    Aggregate::List => return Some((Reply::List(elements), after)),
                    Aggregate::Map => return Some((Reply::Map(elements), after)),
                    Aggregate::Push => return Some((Reply::Push(elements), after)),
                    // Attributes describe the next element, and no caller needs them.
                    Aggregate::Attributes => bytes = after,
                }
                continue;
            }
        };
        return Some((reply, rest));
    }
}

impl Blob {
    fn to_reply(self, string: &[u8]) -> Option<Reply<'_>> {
        match self {
            Self::Bytes => Some(Reply::Bytes(string)),
            Self::Error => Some(Reply::Error(string)),
            Self::Verbatim => string.get(4..).map(Reply::Bytes),
        }
    }
}

/// The elements of an aggregate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct List<'a> {
    rest: &'a [u8],
    remaining: usize,
}

impl<'a> List<'a> {
    /// The keys and values of a map.
    pub fn pairs(mut self) -> impl Iterator<Item = (Reply<'a>, Reply<'a>)> {
        std::iter::from_fn(move || Some((self.next()?, self.next()?)))
    }
}

impl<'a> Iterator for List<'a> {
    type Item = Reply<'a>;

    #[inline]
    fn next(&mut self) -> Option<Reply<'a>> {
        self.remaining = self.remaining.checked_sub(1)?;
        let (reply, rest) = parse_next(self.rest).unwrap_or((INCOMPLETE, &[]));
        self.rest = rest;
        Some(reply)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl ExactSizeIterator for List<'_> {}

impl fmt::Debug for List<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(*self).finish()
    }
}
