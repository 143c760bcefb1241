//! An in-memory connection for tests and fuzzing: it supplies fixed request bytes, and collects the responses.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::rt::{Read, ReadBufCursor, Write};

/// The remaining request bytes, and the response bytes so far.
pub(super) struct MemoryStream<'a> {
    pub(super) requests: &'a [u8],
    pub(super) responses: &'a mut Vec<u8>,
}

impl Read for MemoryStream<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, mut buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let (chunk, rest) = self.requests.split_at(self.requests.len().min(buffer.remaining()));
        buffer.put_slice(chunk);
        self.requests = rest;
        Poll::Ready(Ok(()))
    }
}

impl Write for MemoryStream<'_> {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().responses.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
