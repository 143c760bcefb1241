//! TLS between a connection and its socket. `certificates.rs` decides which servers are trusted.
//!
//! The writing thread both encrypts and sends, so records leave in order. Protocol messages such as key updates go out with
//! the next write.
//!
//! Invariant: the session's lock is held while it computes, never while a thread waits for the socket.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::time::Instant;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use super::socket::{Cut, Socket};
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
    arrived: Vec<u8>,
    /// The range of `arrived` that is not yet processed.
    from: usize,
    to: usize,
}

impl Session {
    /// Runs the TLS handshake. A TLS error has the kind `InvalidData`.
    pub(super) fn open(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        socket: &Socket,
        deadline: Instant,
    ) -> io::Result<Self> {
        let tls = ClientConnection::new(config, name).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))?;
        let mut inner = Inner {
            tls,
            arrived: vec![0; RECORD_BYTES],
            from: 0,
            to: 0,
        };
        loop {
            let records = inner.records()?;
            socket.write(&records, deadline).map_err(|cut| cut.error)?;
            if !inner.tls.is_handshaking() {
                return Ok(Self(Mutex::new(inner)));
            }
            if inner.from == inner.to {
                (inner.from, inner.to) = (0, socket.read(&mut inner.arrived, deadline)?);
            }
            let processed = inner.process();
            if processed.is_err() {
                // Send the alert, if the socket still works.
                let _ = inner.records().map(|records| socket.write(&records, deadline));
            }
            processed?;
        }
    }

    pub(super) fn read(&self, socket: &Socket, into: &mut [u8], deadline: Instant) -> io::Result<usize> {
        loop {
            let mut arrived = {
                let mut inner = self.0.lock();
                if let Some(len) = inner.plaintext(into)? {
                    return Ok(len);
                }
                std::mem::take(&mut inner.arrived)
            };
            let read = socket.read(&mut arrived, deadline);
            let mut inner = self.0.lock();
            inner.arrived = arrived;
            let len = read?;
            if len == 0 {
                return Ok(0);
            }
            inner.from = 0;
            inner.to = len;
        }
    }

    pub(super) fn write(&self, socket: &Socket, plaintext: &[u8], deadline: Instant) -> Result<(), Cut> {
        let mut written = 0;
        while written < plaintext.len() {
            let (len, records) = self
                .seal_some(&plaintext[written..])
                .map_err(|error| Cut { written, error })?;
            // Some records may have been sent. The count only tells whether any were.
            socket.write(&records, deadline).map_err(|cut| Cut {
                written: written + cut.written,
                error: cut.error,
            })?;
            written += len;
        }
        Ok(())
    }

    /// Encrypts `plaintext` for the caller to send.
    pub(super) fn seal(&self, plaintext: &[u8]) -> io::Result<Vec<u8>> {
        let mut sealed = 0;
        let mut all = Vec::with_capacity(plaintext.len());
        while sealed < plaintext.len() {
            let (len, records) = self.seal_some(&plaintext[sealed..])?;
            all.extend(records);
            sealed += len;
        }
        Ok(all)
    }

    /// Encrypts the start of `plaintext`. Returns the number of bytes consumed, and the records.
    fn seal_some(&self, plaintext: &[u8]) -> io::Result<(usize, Vec<u8>)> {
        let mut inner = self.0.lock();
        let len = inner
            .tls
            .writer()
            .write(&plaintext[..plaintext.len().min(WRITE_BYTES)])?;
        Ok((len, inner.records()?))
    }
}

impl Inner {
    /// The records that are ready to be sent.
    fn records(&mut self) -> io::Result<Vec<u8>> {
        let mut records = Vec::new();
        while self.tls.wants_write() {
            self.tls.write_tls(&mut records)?;
        }
        Ok(records)
    }

    /// Processes some of the received records.
    fn process(&mut self) -> io::Result<()> {
        let len = self.tls.read_tls(&mut &self.arrived[self.from..self.to])?;
        if len == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        self.from += len;
        self.tls
            .process_new_packets()
            .map(drop)
            .map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
    }

    /// Reads decrypted bytes. Returns `Some(0)` at the end of the session, and `None` if more records are needed.
    fn plaintext(&mut self, into: &mut [u8]) -> io::Result<Option<usize>> {
        loop {
            match self.tls.reader().read(into) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                done => return done.map(Some),
            }
            if self.from == self.to {
                return Ok(None);
            }
            self.process()?;
        }
    }
}
