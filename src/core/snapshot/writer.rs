//! The snapshot writer: writes sequentially to any byte sink.
//! ```text
//!   header  ->  blocks, as they are sealed  ->  footer
//! ```

use std::io::Write;

use xxhash_rust::xxh3::Xxh3;

use super::block::{FOOTER, SealedBlock};
use super::{Header, SnapshotError, Totals};

/// Bytes of the footer's body: four totals, and the checksum over all checksums.
pub(super) const FOOTER_BODY_BYTES: usize = 40;

/// A snapshot that is being written.
pub struct Writer<W> {
    sink: W,
    totals: Totals,
    checksum_chain: Xxh3,
    bytes: u64,
}

impl<W: Write> Writer<W> {
    /// Writes the header.
    ///
    /// # Errors
    /// [`SnapshotError::File`].
    pub fn new(mut sink: W, header: &Header) -> Result<Self, SnapshotError> {
        let header = header.encode();
        sink.write_all(&header)?;

        let mut checksum_chain = Xxh3::new();
        checksum_chain.update(&header);
        Ok(Self {
            sink,
            totals: Totals::default(),
            checksum_chain,
            bytes: header.len() as u64,
        })
    }

    /// Writes a block.
    ///
    /// # Errors
    /// [`SnapshotError::File`].
    pub fn write(&mut self, block: &SealedBlock) -> Result<(), SnapshotError> {
        self.sink.write_all(&block.bytes)?;
        self.checksum_chain.update(&block.checksum.to_le_bytes());
        self.bytes += block.bytes.len() as u64;
        self.totals.add(block.totals);
        Ok(())
    }

    /// Bytes that were written so far.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The underlying sink.
    pub const fn sink(&self) -> &W {
        &self.sink
    }

    /// Writes the footer, and returns the sink, the totals and the number of bytes written.
    ///
    /// # Errors
    /// [`SnapshotError::File`].
    pub fn finish(mut self) -> Result<(W, Totals, u64), SnapshotError> {
        let body = footer_body(self.totals, self.checksum_chain.digest());
        let footer = SealedBlock::new(FOOTER, &body, 0, Totals::default())?;

        self.sink.write_all(&footer.bytes)?;
        self.sink.flush()?;
        Ok((self.sink, self.totals, self.bytes + footer.bytes.len() as u64))
    }
}

impl Totals {
    /// Adds the totals of another part.
    pub const fn add(&mut self, other: Self) {
        self.blocks += other.blocks;
        self.entries += other.entries;
        self.removes += other.removes;
        self.record_bytes += other.record_bytes;
    }
}

pub(super) fn footer_body(totals: Totals, checksum_chain: u64) -> [u8; FOOTER_BODY_BYTES] {
    let mut body = [0; FOOTER_BODY_BYTES];
    let words = [
        totals.blocks,
        totals.entries,
        totals.removes,
        totals.record_bytes,
        checksum_chain,
    ];
    for (chunk, word) in body.as_chunks_mut().0.iter_mut().zip(words) {
        *chunk = word.to_le_bytes();
    }
    body
}
