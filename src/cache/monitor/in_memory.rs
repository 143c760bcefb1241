//! An in-memory connection for tests and fuzzing: it supplies fixed request bytes, and collects the responses.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::rt::{Read, ReadBufCursor, Write};

/// The remaining request bytes, and the response bytes so far.
pub(super) struct Talk<'a> {
    pub(super) asked: &'a [u8],
    pub(super) said: &'a mut Vec<u8>,
}

impl Read for Talk<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, mut to: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let (some, rest) = self.asked.split_at(self.asked.len().min(to.remaining()));
        to.put_slice(some);
        self.asked = rest;
        Poll::Ready(Ok(()))
    }
}

impl Write for Talk<'_> {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().said.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
