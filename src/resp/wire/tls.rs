//! TLS between a connection and its socket. `certificates.rs` decides which servers are trusted.
//!
//! The writing thread both encrypts and sends, so records leave in order. Protocol messages such as key updates go out with
//! the next write.
//!
//! Invariant: the session's lock is held while it computes, never while a thread waits for the socket.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use super::connect_deadline::ConnectDeadline;
use super::socket::{PartialWrite, Socket};
use dcc_core::system::lock::Mutex;

/// The size of one read: the longest record, and the header of the next.
const RECORD_BYTES: usize = 18 * 1024;

/// How much is encrypted at a time. The reader waits for the session's lock meanwhile.
const WRITE_BYTES: usize = 64 * 1024;

/// One connection's session.
pub(super) struct Session(Mutex<Inner>);

struct Inner {
    tls: ClientConnection,
    /// Received records. The reader takes the buffer while it waits for the socket.
    incoming: Vec<u8>,
    /// The range of `incoming` that is not yet processed.
    start: usize,
    end: usize,
}

impl Session {
    /// Runs the TLS handshake. A TLS error has the kind `InvalidData`.
    pub(super) fn open(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        socket: &Socket,
        deadline: ConnectDeadline,
    ) -> io::Result<Self> {
        let tls = ClientConnection::new(config, name).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        let mut inner = Inner {
            tls,
            incoming: vec![0; RECORD_BYTES],
            start: 0,
            end: 0,
        };

        let mut reply_deadline = deadline.at;
        loop {
            let records = inner.take_records()?;
            if !records.is_empty() {
                socket
                    .write(&records, deadline.step_timeout())
                    .map_err(|partial| partial.error)?;
                reply_deadline = deadline.for_reply();
            }
            if !inner.tls.is_handshaking() {
                return Ok(Self(Mutex::new(inner)));
            }

            if inner.start == inner.end {
                inner.end = socket.read(&mut inner.incoming, reply_deadline)?;
                inner.start = 0;
            }
            let processed = inner.process();
            if processed.is_err() {
                // Send the alert, if the socket still works.
                let _ = inner
                    .take_records()
                    .map(|records| socket.write(&records, deadline.step_timeout()));
            }
            processed?;
        }
    }

    pub(super) fn read(&self, socket: &Socket, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        loop {
            let mut incoming = {
                let mut inner = self.0.lock();
                if let Some(len) = inner.read_plaintext(buffer)? {
                    return Ok(len);
                }
                std::mem::take(&mut inner.incoming)
            };

            let read = socket.read(&mut incoming, deadline);
            let mut inner = self.0.lock();
            inner.incoming = incoming;

            let len = read?;
            if len == 0 {
                return Ok(0);
            }
            inner.start = 0;
            inner.end = len;
        }
    }

    pub(super) fn write(&self, socket: &Socket, plaintext: &[u8], timeout: Duration) -> Result<(), PartialWrite> {
        let mut written = 0;
        while written < plaintext.len() {
            let (len, records) = self
                .encrypt_chunk(&plaintext[written..])
                .map_err(|error| PartialWrite { written, error })?;
            // Some records may have been sent. The count only tells whether any were.
            socket.write(&records, timeout).map_err(|partial| PartialWrite {
                written: written + partial.written,
                error: partial.error,
            })?;
            written += len;
        }
        Ok(())
    }

    /// Encrypts `plaintext` for the caller to send.
    pub(super) fn encrypt(&self, plaintext: &[u8]) -> io::Result<Vec<u8>> {
        let mut consumed = 0;
        let mut ciphertext = Vec::with_capacity(plaintext.len());
        while consumed < plaintext.len() {
            let (len, records) = self.encrypt_chunk(&plaintext[consumed..])?;
            ciphertext.extend(records);
            consumed += len;
        }
        Ok(ciphertext)
    }

    /// Encrypts the start of `plaintext`. Returns the number of bytes consumed, and the records.
    fn encrypt_chunk(&self, plaintext: &[u8]) -> io::Result<(usize, Vec<u8>)> {
        let mut inner = self.0.lock();
        let chunk = &plaintext[..plaintext.len().min(WRITE_BYTES)];
        let len = inner.tls.writer().write(chunk)?;
        Ok((len, inner.take_records()?))
    }
}

impl Inner {
    /// The records that are ready to be sent.
    fn take_records(&mut self) -> io::Result<Vec<u8>> {
        let mut records = Vec::new();
        while self.tls.wants_write() {
            self.tls.write_tls(&mut records)?;
        }
        Ok(records)
    }

    /// Processes some of the received records.
    fn process(&mut self) -> io::Result<()> {
        let len = self.tls.read_tls(&mut &self.incoming[self.start..self.end])?;
        if len == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        self.start += len;
        self.tls
            .process_new_packets()
            .map(drop)
            .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    /// Reads decrypted bytes. Returns `Some(0)` at the end of the session, and `None` if more records are needed.
    fn read_plaintext(&mut self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        loop {
            match self.tls.reader().read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result.map(Some),
            }
            if self.start == self.end {
                return Ok(None);
            }
            self.process()?;
        }
    }
}
