//! The snapshot reader: reads sequentially from any byte source. It yields blocks that are still compressed, so that
//! they can be decompressed in parallel.
//! ```text
//!   header  ->  blocks, as stored  ->  footer: are all blocks present, and in order?
//! ```

use std::io::{ErrorKind, Read};

use xxhash_rust::xxh3::Xxh3;

use super::block::{BlockHeader, FOOTER, HEAD_BYTES, StoredBlock};
use super::writer::{FOOTER_BODY_BYTES, footer_body};
use super::{Header, PREFIX_BYTES, SnapshotError, TRUNCATED, Totals, read_u64};

/// A snapshot that is being read.
pub struct Reader<R> {
    source: R,
    header: Header,
    offset: u64,
    length: u64,
    blocks: u64,
    checksum_chain: Xxh3,
}

impl<R: Read> Reader<R> {
    /// Reads the header of a snapshot that has `length` bytes.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn new(mut source: R, length: u64) -> Result<Self, SnapshotError> {
        let (header, bytes) = read_header(&mut source, length)?;
        let mut checksum_chain = Xxh3::new();
        checksum_chain.update(&bytes);
        Ok(Self {
            source,
            header,
            offset: bytes.len() as u64,
            length,
            blocks: 0,
            checksum_chain,
        })
    }

    /// The header.
    pub const fn header(&self) -> &Header {
        &self.header
    }

    /// The next block or, after the last, the footer's totals. The reader verifies the block count; the caller must
    /// verify the record counts.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn read_next(&mut self) -> Result<Next, SnapshotError> {
        let offset = self.offset;
        let mut header = [0; HEAD_BYTES];
        self.consume(&mut header)?;
        let header = BlockHeader::new(header);
        header.check().map_err(|why| SnapshotError::format(offset, why))?;
        if header.stored_bytes() > self.length - self.offset {
            return Err(SnapshotError::format(self.length, TRUNCATED));
        }

        let len = header.stored_bytes() as usize;
        let mut stored = Vec::new();
        stored
            .try_reserve_exact(len)
            .map_err(|_| SnapshotError::NoMemory(len as u64))?;
        stored.resize(len, 0);
        self.consume(&mut stored)?;

        let block = StoredBlock { offset, header, stored };
        if header.kind() == FOOTER {
            return self.footer(block).map(Next::Footer);
        }

        self.blocks += 1;
        self.checksum_chain.update(&header.checksum().to_le_bytes());
        Ok(Next::Block(block))
    }

    fn footer(&mut self, block: StoredBlock) -> Result<Totals, SnapshotError> {
        let offset = block.offset;
        let body = block.unpack()?.body;
        let totals = decode_totals(&body);

        if body != footer_body(totals, self.checksum_chain.digest()) || totals.blocks != self.blocks {
            return Err(SnapshotError::format(
                offset,
                "blocks are missing, duplicated or out of order",
            ));
        }
        if self.offset != self.length {
            return Err(SnapshotError::format(self.offset, "there is data after the footer"));
        }
        Ok(totals)
    }

    fn consume(&mut self, buffer: &mut [u8]) -> Result<(), SnapshotError> {
        if buffer.len() as u64 > self.length - self.offset {
            return Err(SnapshotError::format(self.length, TRUNCATED));
        }
        read_exactly(&mut self.source, buffer, self.offset)?;
        self.offset += buffer.len() as u64;
        Ok(())
    }
}

/// The next part of a snapshot.
#[derive(Debug)]
pub enum Next {
    /// A block of records, or a dictionary.
    Block(StoredBlock),
    /// The end of the file, with its totals.
    Footer(Totals),
}

/// Reads a header, and also returns its raw bytes.
pub(super) fn read_header(source: &mut impl Read, length: u64) -> Result<(Header, Vec<u8>), SnapshotError> {
    let mut prefix = [0; PREFIX_BYTES];
    if length < PREFIX_BYTES as u64 {
        // Too short for a snapshot. The bytes that it has show whether it is a truncated one or another file.
        let present = &mut prefix[..length as usize];
        read_exactly(source, present, 0)?;

        let starts_with_magic = present
            .iter()
            .zip(super::MAGIC)
            .all(|(actual, expected)| *actual == expected);
        if starts_with_magic && length > 0 {
            return Err(SnapshotError::format(length, TRUNCATED));
        }
        return Err(SnapshotError::format(0, "it is not a snapshot"));
    }

    read_exactly(source, &mut prefix, 0)?;
    let header_bytes = Header::length(&prefix)?;
    if length < header_bytes as u64 {
        return Err(SnapshotError::format(length, TRUNCATED));
    }

    let mut bytes = prefix.to_vec();
    bytes.resize(header_bytes, 0);
    read_exactly(source, &mut bytes[PREFIX_BYTES..], PREFIX_BYTES as u64)?;
    Ok((Header::decode(&bytes)?, bytes))
}

/// The size of a footer, including its block header.
pub(super) const FOOTER_BLOCK_BYTES: usize = HEAD_BYTES + FOOTER_BODY_BYTES;

/// Reads a footer at this offset, and validates it as far as that is possible without the preceding blocks.
pub(super) fn read_footer(source: &mut impl Read, offset: u64) -> Result<Totals, SnapshotError> {
    let mut header = [0; HEAD_BYTES];
    let mut stored = vec![0; FOOTER_BODY_BYTES];
    read_exactly(source, &mut header, offset)?;
    read_exactly(source, &mut stored, offset + HEAD_BYTES as u64)?;

    let header = BlockHeader::new(header);
    if header.check().is_err() || header.kind() != FOOTER || header.stored_bytes() != FOOTER_BODY_BYTES as u64 {
        return Err(SnapshotError::format(
            offset,
            "the footer is missing: the file is damaged or truncated",
        ));
    }

    let footer = StoredBlock { offset, header, stored }.unpack()?;
    Ok(decode_totals(&footer.body))
}

fn decode_totals(body: &[u8]) -> Totals {
    Totals {
        blocks: read_u64(body, 0),
        entries: read_u64(body, 8),
        removes: read_u64(body, 16),
        record_bytes: read_u64(body, 24),
    }
}

fn read_exactly(source: &mut impl Read, buffer: &mut [u8], offset: u64) -> Result<(), SnapshotError> {
    source.read_exact(buffer).map_err(|error| match error.kind() {
        // The file shrank while it was being read.
        ErrorKind::UnexpectedEof => SnapshotError::format(offset, TRUNCATED),
        _ => SnapshotError::File(error),
    })
}
