//! A connection's read buffer. Replies are parsed in place.
//! ```text
//!   [ consumed | a complete reply | a partial one .. | free ]
//!               ^ start            ^ after next_reply() ^ end
//! ```
//!
//! Invariant: it grows with the bytes that arrive, to at most twice their size, never because of an announced length.

use std::io;
use std::ops::Range;
use std::time::Instant;

use super::stream::Stream;
use crate::codec::{Malformed, Scanner};

/// The initial size, which is the most that one read takes.
const INITIAL_BYTES: usize = 64 * 1024;

/// A buffer that grew beyond this for a large reply is released afterwards.
const KEPT_BYTES_MAX: usize = 1024 * 1024;

/// A full buffer grows by at least this part of its contents.
const GROWTH_DIVISOR: usize = 16;

pub(super) struct Inbox {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    scanner: Scanner,
    /// The number of bytes read so far.
    received: u64,
}

impl Inbox {
    pub(super) fn new(reply_bytes_max: usize) -> Self {
        Self {
            buffer: vec![0; INITIAL_BYTES],
            start: 0,
            end: 0,
            scanner: Scanner::new(reply_bytes_max),
            received: 0,
        }
    }

    /// The range of the next complete reply, if any. It stays valid until the next [`Inbox::fill`].
    pub(super) fn next_reply(&mut self) -> Result<Option<Range<usize>>, Malformed> {
        let Some(len) = self.scanner.scan(&self.buffer[self.start..self.end])? else {
            return Ok(None);
        };
        let reply = self.start..self.start + len;
        self.start = reply.end;
        Ok(Some(reply))
    }

    pub(super) fn bytes(&self, reply: Range<usize>) -> &[u8] {
        &self.buffer[reply]
    }

    /// The bytes after the last complete reply.
    pub(super) fn unparsed(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// Reads more bytes, and returns their number: 0 at the end of the connection.
    pub(super) fn fill(&mut self, stream: &Stream, deadline: Instant) -> io::Result<usize> {
        self.reserve();
        let read = stream.read(&mut self.buffer[self.end..], deadline)?;
        self.end += read;
        self.received += read as u64;
        Ok(read)
    }

    /// Whether the last `read` bytes have completed another `step` bytes of the stream.
    pub(super) const fn has_completed(&self, step: usize, read: usize) -> bool {
        self.received % (step as u64) < read as u64
    }

    fn reserve(&mut self) {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
            if self.buffer.len() > KEPT_BYTES_MAX {
                self.buffer = vec![0; INITIAL_BYTES];
            }
        }

        let buffered = self.end - self.start;
        let missing = self.scanner.missing(buffered);
        if self.start > 0 && self.buffer.len() - self.end < missing {
            self.buffer.copy_within(self.start..self.end, 0);
            self.start = 0;
            self.end = buffered;
        }

        if self.buffer.len() - self.end < missing {
            // Each item of a long list may lack only a byte, and a read for each would take minutes.
            let len = (buffered + missing.max(buffered / GROWTH_DIVISOR)).min(self.buffer.len() * 2);
            // Reserve exactly, so that the last step of a large reply is not another doubling.
            self.buffer.reserve_exact(len - self.buffer.len());
            self.buffer.resize(len, 0);
        }
    }
}
