//! A connection's read buffer. Replies are parsed in place.
//! ```text
//!   [ consumed | a complete reply | a partial one .. | free ]
//!               ^ from             ^ after next()     ^ to
//! ```
//!
//! Invariant: it grows with the bytes that arrive, to at most twice their size, never because of an announced length.

use std::io;
use std::ops::Range;
use std::time::Instant;

use super::stream::Stream;
use crate::codec::{Malformed, Scanner};

/// The initial size, which is the most that one read takes.
const BYTES: usize = 64 * 1024;

/// A buffer that grew beyond this for a large reply is released afterwards.
const KEPT_BYTES_MAX: usize = 1024 * 1024;

pub(super) struct Inbox {
    buffer: Vec<u8>,
    from: usize,
    to: usize,
    scanner: Scanner,
}

impl Inbox {
    pub(super) fn new(reply_bytes_max: usize) -> Self {
        Self {
            buffer: vec![0; BYTES],
            from: 0,
            to: 0,
            scanner: Scanner::new(reply_bytes_max),
        }
    }

    /// The range of the next complete reply, if any. It stays valid until the next [`Inbox::fill`].
    pub(super) fn next(&mut self) -> Result<Option<Range<usize>>, Malformed> {
        let Some(len) = self.scanner.scan(&self.buffer[self.from..self.to])? else {
            return Ok(None);
        };
        let reply = self.from..self.from + len;
        self.from = reply.end;
        Ok(Some(reply))
    }

    pub(super) fn bytes(&self, reply: Range<usize>) -> &[u8] {
        &self.buffer[reply]
    }

    /// The bytes after the last complete reply.
    pub(super) fn rest(&self) -> &[u8] {
        &self.buffer[self.from..self.to]
    }

    /// Reads more bytes, and returns their number: 0 at the end of the connection.
    pub(super) fn fill(&mut self, stream: &Stream, deadline: Instant) -> io::Result<usize> {
        self.make_room();
        let read = stream.read(&mut self.buffer[self.to..], deadline)?;
        self.to += read;
        Ok(read)
    }

    fn make_room(&mut self) {
        if self.from == self.to {
            self.from = 0;
            self.to = 0;
            if self.buffer.len() > KEPT_BYTES_MAX {
                self.buffer = vec![0; BYTES];
            }
        }
        let arrived = self.to - self.from;
        let missing = self.scanner.missing(arrived);
        if self.from > 0 && self.buffer.len() - self.to < missing {
            self.buffer.copy_within(self.from..self.to, 0);
            self.from = 0;
            self.to = arrived;
        }
        if self.buffer.len() - self.to < missing {
            let len = (arrived + missing).min(self.buffer.len() * 2);
            // Reserve exactly, so that the last step of a large reply is not another doubling.
            self.buffer.reserve_exact(len - self.buffer.len());
            self.buffer.resize(len, 0);
        }
    }
}
