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
use crate::system::lock::Mutex;

/// What is read from the socket at once: the longest record, and the head of the next.
const RECORD_BYTES: usize = 18 * 1024;

/// What is made into records at once, while whoever reads has to wait for the session.
const WRITE_BYTES: usize = 64 * 1024;

/// One connection's session.
pub(super) struct Session(Mutex<Inner>);

struct Inner {
    tls: ClientConnection,
    /// Records as they came. Whoever waits at the socket has it.
    arrived: Vec<u8>,
    /// What of it is not read yet.
    from: usize,
    to: usize,
}

impl Session {
    /// Shakes hands.
    pub(super) fn open(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        socket: &Socket,
        deadline: Instant,
    ) -> io::Result<Self> {
        let tls = ClientConnection::new(config, name).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))?;
        let mut inner = Inner { tls, arrived: vec![0; RECORD_BYTES], from: 0, to: 0 };
        loop {
            let records = inner.records()?;
            socket.write(&records, deadline).map_err(|cut| cut.error)?;
            if !inner.tls.is_handshaking() {
                return Ok(Self(Mutex::new(inner)));
            }
            if inner.from == inner.to {
                (inner.from, inner.to) = (0, socket.read(&mut inner.arrived, deadline)?);
            }
            let understood = inner.understand();
            if understood.is_err() {
                // The server is told why, if there is a way to tell it.
                let _ = inner.records().map(|records| socket.write(&records, deadline));
            }
            understood?;
        }
    }

    pub(super) fn read(&self, socket: &Socket, into: &mut [u8], deadline: Instant) -> io::Result<usize> {
        loop {
            let mut arrived = {
                let mut inner = self.0.lock();
                if let Some(len) = inner.words(into)? {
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
            (inner.from, inner.to) = (0, len);
        }
    }

    pub(super) fn write(&self, socket: &Socket, words: &[u8], deadline: Instant) -> Result<(), Cut> {
        let mut written = 0;
        while written < words.len() {
            let (len, records) = self.seal_some(&words[written..]).map_err(|error| Cut { written, error })?;
            // Some of these records may have left: nobody knows how many words are in them.
            socket.write(&records, deadline).map_err(|cut| Cut { written: written + cut.written, error: cut.error })?;
            written += len;
        }
        Ok(())
    }

    /// All words as records, to be sent by somebody else.
    pub(super) fn seal(&self, words: &[u8]) -> io::Result<Vec<u8>> {
        let (mut sealed, mut all) = (0, Vec::with_capacity(words.len()));
        while sealed < words.len() {
            let (len, records) = self.seal_some(&words[sealed..])?;
            all.extend(records);
            sealed += len;
        }
        Ok(all)
    }

    /// The first words as records, and how many they are.
    fn seal_some(&self, words: &[u8]) -> io::Result<(usize, Vec<u8>)> {
        let mut inner = self.0.lock();
        let len = inner.tls.writer().write(&words[..words.len().min(WRITE_BYTES)])?;
        Ok((len, inner.records()?))
    }
}

impl Inner {
    /// What is to be sent.
    fn records(&mut self) -> io::Result<Vec<u8>> {
        let mut records = Vec::new();
        while self.tls.wants_write() {
            self.tls.write_tls(&mut records)?;
        }
        Ok(records)
    }

    /// Takes some of what has arrived.
    fn understand(&mut self) -> io::Result<()> {
        let len = self.tls.read_tls(&mut &self.arrived[self.from..self.to])?;
        if len == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        self.from += len;
        self.tls.process_new_packets().map(drop).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
    }

    /// Words that have arrived: none of them at the end of the session, nothing while there are none.
    fn words(&mut self, into: &mut [u8]) -> io::Result<Option<usize>> {
        loop {
            match self.tls.reader().read(into) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                done => return done.map(Some),
            }
            if self.from == self.to {
                return Ok(None);
            }
            self.understand()?;
        }
    }
}
