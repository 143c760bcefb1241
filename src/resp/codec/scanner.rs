//! An incremental scanner that finds the end of a reply while it arrives in pieces.
//! ```text
//!   *2\r\n $5000\r\n .......          ..............\r\n $1\r\n1\r\n
//!         ^ seen  ^ a long string: `offset` points past it, whether or not it has arrived
//! ```
//!
//! Invariant: given more bytes of the same reply, it resumes where it stopped. It never recurses.

use super::header::{Aggregate, CRLF, Header, find_line};
use super::limits::{DEPTH_MAX, Malformed, REPLY_BYTES_MAX};

/// The shortest element: a type byte and a line terminator.
const ELEMENT_BYTES_MIN: usize = 3;

/// The progress of scanning one reply.
///
/// ```
/// # use dcc_resp::codec::{Reply, Scanner};
/// let mut scanner = Scanner::default();
/// let bytes = b"$3\r\nAda\r\n:1\r\n";
/// assert_eq!(scanner.scan(&bytes[..6]), Ok(None));
/// assert_eq!(scanner.scan(bytes), Ok(Some(9)));
/// assert_eq!(Reply::of(&bytes[..9]), Reply::Bytes(b"Ada"));
/// ```
#[derive(Clone, Debug)]
pub struct Scanner {
    bytes_max: usize,
    /// The offset of the next element.
    offset: usize,
    /// The number of bytes after `offset` that are known to contain no line end.
    searched: usize,
    /// A string ends at `offset`, and its terminator is still to be checked.
    is_after_blob: bool,
    /// The number of elements still expected at each depth. Depth 0 is the reply itself, which counts as one.
    missing_elements: [usize; DEPTH_MAX + 1],
    depth: usize,
}

impl Default for Scanner {
    fn default() -> Self {
        Self::new(REPLY_BYTES_MAX)
    }
}

impl Scanner {
    /// A scanner for replies of at most `bytes_max` bytes.
    pub const fn new(bytes_max: usize) -> Self {
        let mut missing_elements = [0; DEPTH_MAX + 1];
        missing_elements[0] = 1;
        Self {
            bytes_max,
            offset: 0,
            searched: 0,
            is_after_blob: false,
            missing_elements,
            depth: 0,
        }
    }

    /// A scanner for `count` elements of a reply that is known to be complete.
    pub(super) const fn elements(count: usize) -> Self {
        let mut scanner = Self::new(usize::MAX);
        scanner.missing_elements[0] = count;
        scanner
    }

    /// The length of the reply at the start of `bytes`, or `None` if it is incomplete. After `None`, call again with
    /// the same bytes and more. After a complete reply, the scanner is ready for the next.
    ///
    /// # Errors
    /// If the reply is malformed, or exceeds the limit, or announces a length that does.
    pub fn scan(&mut self, bytes: &[u8]) -> Result<Option<usize>, Malformed> {
        loop {
            if self.is_after_blob {
                let Some(end) = bytes.get(self.offset - CRLF.len()..self.offset) else {
                    return Ok(None);
                };
                if end != CRLF {
                    return Err(Malformed::Line);
                }
                self.is_after_blob = false;
            }

            while self.missing_elements[self.depth] == 0 {
                if self.depth == 0 {
                    let reply_len = self.offset;
                    *self = Self::new(self.bytes_max);
                    return Ok(Some(reply_len));
                }
                self.depth -= 1;
            }

            let rest = bytes.get(self.offset..).unwrap_or_default();
            let Some((line, len)) = find_line(rest, self.searched)? else {
                self.searched = rest.len();
                return self.check_limit(rest.len()).map(|()| None);
            };
            self.searched = 0;
            self.consume_header(Header::parse(line)?, len)?;
        }
    }

    /// A lower bound on the missing bytes. Grow the buffer as they arrive, not because they are announced.
    pub fn missing(&self, arrived: usize) -> usize {
        let needed = self.offset + usize::from(!self.is_after_blob);
        needed.saturating_sub(arrived).max(1)
    }

    fn consume_header(&mut self, header: Header<'_>, line_len: usize) -> Result<(), Malformed> {
        self.check_limit(line_len)?;
        self.offset += line_len;
        if !matches!(header, Header::Aggregate(Aggregate::Attributes, _)) {
            self.missing_elements[self.depth] -= 1;
        }

        match header {
            Header::Blob(_, len) => {
                self.check_limit(len.saturating_add(CRLF.len()))?;
                self.offset += len + CRLF.len();
                self.is_after_blob = true;
            }
            Header::Aggregate(_, elements) => {
                self.check_limit(elements.saturating_mul(ELEMENT_BYTES_MIN))?;
                if self.depth == DEPTH_MAX {
                    return Err(Malformed::TooDeep);
                }
                self.depth += 1;
                self.missing_elements[self.depth] = elements;
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that `more` further bytes stay within the limit.
    fn check_limit(&self, more: usize) -> Result<(), Malformed> {
        let is_within = self.offset.saturating_add(more) <= self.bytes_max;
        if is_within {
            Ok(())
        } else {
            Err(Malformed::ReplyTooLong {
                bytes_max: self.bytes_max,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announced_lengths_are_checked_against_the_limits() {
        let too_long = Err(Malformed::ReplyTooLong { bytes_max: 100 });
        for (bytes, expected) in [
            (&b"$2147483648\r\n"[..], too_long),
            (b"$92233720368547758\r\n", too_long),
            (b"*1000\r\n", too_long),
            (b"%9223372036854775807\r\n", Err(Malformed::Line)),
            (b"*4611686018427387904\r\n", too_long),
            (b"$93\r\n", Ok(None)),
            (b"$94\r\n", too_long),
            (b"*2\r\n$50\r\n", Ok(None)),
            (b"$-2\r\n", Err(Malformed::Line)),
            (b"$?\r\n", Err(Malformed::Line)),
            (b"HTTP/1.1 400 Bad Request\r\n", Err(Malformed::Type(b'H'))),
            (b"$2\r\nabc\r\n", Err(Malformed::Line)),
            (b"+OK\n", Err(Malformed::Line)),
        ] {
            assert_eq!(
                Scanner::new(100).scan(bytes),
                expected,
                "{}",
                String::from_utf8_lossy(bytes)
            );
        }

        assert_eq!(Scanner::default().scan(&b"*1\r\n".repeat(DEPTH_MAX)), Ok(None));
        assert_eq!(
            Scanner::default().scan(&b"*1\r\n".repeat(DEPTH_MAX + 1)),
            Err(Malformed::TooDeep)
        );

        let endless = vec![b'+'; 2 * crate::codec::LINE_BYTES_MAX];
        assert_eq!(Scanner::default().scan(&endless), Err(Malformed::LineTooLong));
    }

    #[test]
    fn missing_is_a_lower_bound_on_the_bytes_still_needed() {
        let mut scanner = Scanner::default();
        for (bytes, missing) in [(&b""[..], 1), (b"$10", 1), (b"$10\r\n", 12), (b"$10\r\n0123456789", 2)] {
            assert_eq!((scanner.scan(bytes), scanner.missing(bytes.len())), (Ok(None), missing));
        }
    }
}
