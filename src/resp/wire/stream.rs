//! A connection's byte stream, with or without TLS.

use std::io;
use std::time::{Duration, Instant};

use super::lookup::Resolved;
use super::socket::{PartialWrite, Socket};
use super::tls::Session;

/// One thread may read while another writes, but two may not do the same at once.
pub(super) struct Stream {
    pub(super) socket: Socket,
    pub(super) session: Option<Session>,
    /// Set once its handshake has succeeded.
    pub(super) resolved: Option<Resolved>,
}

impl Stream {
    /// Reads available bytes, or waits for some. Returns 0 at the end of the connection.
    pub(super) fn read(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        match &self.session {
            Some(session) => session.read(&self.socket, buffer, deadline),
            None => self.socket.read(buffer, deadline),
        }
    }

    pub(super) fn write(&self, bytes: &[u8], timeout: Duration) -> Result<(), PartialWrite> {
        if self.resolved.as_ref().is_some_and(Resolved::is_refuted) {
            let error = io::Error::other("its name has a new address");
            return Err(PartialWrite { written: 0, error });
        }

        match &self.session {
            Some(session) => session.write(&self.socket, bytes, timeout),
            None => self.socket.write(bytes, timeout),
        }
    }

    /// The bytes to write to the socket for this plaintext: encrypted if there is a TLS session.
    pub(super) fn encrypt(&self, bytes: Vec<u8>) -> io::Result<Vec<u8>> {
        match &self.session {
            Some(session) => session.encrypt(&bytes),
            None => Ok(bytes),
        }
    }
}
