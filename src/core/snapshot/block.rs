//! Snapshot blocks, each written, verified and read independently: about 256 KiB of records, or one longer record.
//! ```text
//!   kind  compression  0 0  | stored bytes | unpacked bytes | records | checksum     24 bytes
//!   1     1                   4              4                4         8
//!   stored bytes: records, one after the other, perhaps compressed
//! ```

use xxhash_rust::xxh3::Xxh3;

use super::{SnapshotError, Totals, read_u32, read_u64, record};
use dcc_model::dictionary::{DICTIONARY_BYTES_MAX, Dictionary};
use dcc_model::value::Value;
use dcc_model::version::Version;
use dcc_model::write::Write;

/// The size of a block's header.
pub const HEAD_BYTES: usize = 24;

/// The target size of a block: large enough to compress well and to amortize the header, and small enough to give every
/// core some blocks.
pub const BLOCK_BYTES: usize = 256 * 1024;

/// A longer record is not compressed, because it would be in memory twice.
const COMPRESSED_BYTES_MAX: usize = 64 << 20;

/// The maximum expansion factor of LZ4.
const EXPANSION_MAX: u64 = 255;

/// The kind of a block of records.
pub(crate) const RECORDS: u8 = 1;
/// The kind of a block with one dictionary that values in later blocks may need. The id is derived from its bytes.
pub const DICTIONARY: u8 = 2;
/// The kind of the last block, which holds the totals.
pub(crate) const FOOTER: u8 = 0xff;

const PLAIN: u8 = 0;
const LZ4: u8 = 1;

/// Builds a block of records.
#[derive(Debug, Default)]
pub struct Builder {
    body: Vec<u8>,
    entries: u32,
    removes: u32,
}

impl Builder {
    /// Adds a write.
    pub fn push(&mut self, key: &[u8], version: Version, value: Option<Value<'_>>) {
        record::encode(&mut self.body, key, version, value);
        self.count(value.is_none());
    }

    /// Adds a write that is encoded already.
    pub fn push_encoded(&mut self, record: &[u8], is_remove: bool) {
        self.body.extend_from_slice(record);
        self.count(is_remove);
    }

    fn count(&mut self, is_remove: bool) {
        self.removes += u32::from(is_remove);
        self.entries += u32::from(!is_remove);
    }

    /// Whether a record of this many bytes should go into a new block.
    pub fn is_full_for(&self, bytes: usize) -> bool {
        !self.body.is_empty() && self.body.len() + bytes > BLOCK_BYTES
    }

    /// Whether it has no records.
    pub fn is_empty(&self) -> bool {
        self.body.is_empty()
    }

    /// Reserves room for a record with this many bytes of key and value.
    ///
    /// # Errors
    /// [`SnapshotError::NoMemory`].
    pub fn reserve(&mut self, bytes: usize) -> Result<(), SnapshotError> {
        let additional = record::HEAD_BYTES_MAX + bytes;
        // A long record is alone in its block, so do not double the capacity.
        let reserved = if bytes > BLOCK_BYTES {
            self.body.try_reserve_exact(additional)
        } else {
            self.body.try_reserve(additional)
        };
        reserved.map_err(|_| SnapshotError::NoMemory(bytes as u64))
    }

    /// The block, ready to be written.
    ///
    /// # Errors
    /// [`SnapshotError::NoMemory`].
    pub fn seal(&self) -> Result<SealedBlock, SnapshotError> {
        let totals = Totals {
            blocks: 1,
            entries: self.entries.into(),
            removes: self.removes.into(),
            record_bytes: self.body.len() as u64,
        };
        SealedBlock::new(RECORDS, &self.body, self.entries + self.removes, totals)
    }
}

/// A block with a dictionary, ready to be written.
///
/// # Errors
/// [`SnapshotError::NoMemory`].
pub fn seal_dictionary(dictionary: &Dictionary) -> Result<SealedBlock, SnapshotError> {
    let totals = Totals {
        blocks: 1,
        ..Totals::default()
    };
    SealedBlock::new(DICTIONARY, dictionary.bytes(), 0, totals)
}

/// An encoded block, ready to be written.
#[derive(Debug)]
pub struct SealedBlock {
    pub(super) bytes: Vec<u8>,
    pub(super) checksum: u64,
    pub(super) totals: Totals,
}

impl SealedBlock {
    pub(super) fn new(kind: u8, body: &[u8], records: u32, totals: Totals) -> Result<Self, SnapshotError> {
        let mut bytes = vec![0; HEAD_BYTES];
        let mut compression = LZ4;
        if kind == FOOTER || !compress(body, &mut bytes) {
            compression = PLAIN;
            bytes.truncate(HEAD_BYTES);
            bytes
                .try_reserve_exact(body.len())
                .map_err(|_| SnapshotError::NoMemory(body.len() as u64))?;
            bytes.extend_from_slice(body);
        }

        bytes[0] = kind;
        bytes[1] = compression;
        // A record's lengths fit 32 bits together, and a longer body has one record.
        let stored = (bytes.len() - HEAD_BYTES) as u32;
        for (at, number) in [(4, stored), (8, body.len() as u32), (12, records)] {
            bytes[at..at + 4].copy_from_slice(&number.to_le_bytes());
        }

        let checksum = checksum(&bytes[..16], &bytes[HEAD_BYTES..]);
        bytes[16..HEAD_BYTES].copy_from_slice(&checksum.to_le_bytes());
        Ok(Self {
            bytes,
            checksum,
            totals,
        })
    }
}

/// Appends the body, compressed, if an eighth is saved.
fn compress(body: &[u8], output: &mut Vec<u8>) -> bool {
    if body.len() > COMPRESSED_BYTES_MAX {
        return false;
    }

    let start = output.len();
    let bytes_max = lz4_flex::block::get_maximum_output_size(body.len());
    if output.try_reserve(bytes_max).is_err() {
        return false;
    }
    output.resize(start + bytes_max, 0);

    match lz4_flex::block::compress_into(body, &mut output[start..]) {
        Ok(length) if length <= body.len() - body.len() / 8 => {
            output.truncate(start + length);
            true
        }
        _ => false,
    }
}

fn checksum(head: &[u8], stored: &[u8]) -> u64 {
    let mut hasher = Xxh3::new();
    hasher.update(head);
    hasher.update(stored);
    hasher.digest()
}

/// A block's header.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockHeader {
    bytes: [u8; HEAD_BYTES],
}

impl BlockHeader {
    pub(super) const fn new(bytes: [u8; HEAD_BYTES]) -> Self {
        Self { bytes }
    }

    pub(super) const fn kind(self) -> u8 {
        self.bytes[0]
    }

    pub(super) fn stored_bytes(self) -> u64 {
        read_u32(&self.bytes, 4).into()
    }

    pub(super) fn unpacked_bytes(self) -> u64 {
        read_u32(&self.bytes, 8).into()
    }

    fn records(self) -> u32 {
        read_u32(&self.bytes, 12)
    }

    pub(super) fn checksum(self) -> u64 {
        read_u64(&self.bytes, 16)
    }

    /// Validates the header, as far as that is possible without the body.
    pub(super) fn check(self) -> Result<(), String> {
        let [kind, compression, reserved @ ..] = self.bytes;
        let is_valid = match compression {
            PLAIN => self.unpacked_bytes() == self.stored_bytes(),
            LZ4 => {
                kind != FOOTER
                    && self.unpacked_bytes() <= self.stored_bytes() * EXPANSION_MAX
                    && self.unpacked_bytes() <= COMPRESSED_BYTES_MAX as u64
            }
            _ => false,
        };

        if ![RECORDS, DICTIONARY, FOOTER].contains(&kind) {
            return Err(format!("unknown block kind {kind}"));
        }

        let is_valid = is_valid && (kind != DICTIONARY || self.is_valid_dictionary());
        if !is_valid || reserved[..2] != [0, 0] {
            return Err("the header of a block is damaged".to_owned());
        }
        Ok(())
    }

    fn is_valid_dictionary(self) -> bool {
        (1..=DICTIONARY_BYTES_MAX as u64).contains(&self.unpacked_bytes()) && self.records() == 0
    }
}

/// A block as it was read, not yet checked.
#[derive(Debug)]
pub struct StoredBlock {
    pub(super) offset: u64,
    pub(super) header: BlockHeader,
    pub(super) stored: Vec<u8>,
}

impl StoredBlock {
    /// Its offset in the file.
    pub const fn offset(&self) -> u64 {
        self.offset
    }

    /// Its declared checksum.
    pub fn checksum(&self) -> u64 {
        self.header.checksum()
    }

    /// Its declared decompressed size.
    pub fn unpacked_bytes(&self) -> u64 {
        self.header.unpacked_bytes()
    }

    /// Checks it against its checksum, and unpacks it.
    ///
    /// # Errors
    /// [`SnapshotError::Format`].
    pub fn unpack(self) -> Result<Block, SnapshotError> {
        let Self { offset, header, stored } = self;
        if checksum(&header.bytes[..16], &stored) != header.checksum() {
            return Err(SnapshotError::format(offset, "the checksum of a block is wrong"));
        }

        let body = match header.bytes[1] {
            LZ4 => {
                let len = header.unpacked_bytes() as usize;
                let mut body = Vec::new();
                body.try_reserve_exact(len)
                    .map_err(|_| SnapshotError::NoMemory(len as u64))?;
                body.resize(len, 0);
                match lz4_flex::block::decompress_into(&stored, &mut body) {
                    Ok(written) if written == len => body,
                    _ => return Err(SnapshotError::format(offset, "a block cannot be decompressed")),
                }
            }
            _ => stored,
        };

        Ok(Block {
            offset,
            kind: header.kind(),
            body,
            records: header.records(),
        })
    }
}

/// A decompressed block whose checksum is valid.
#[derive(Debug)]
pub struct Block {
    offset: u64,
    kind: u8,
    pub(super) body: Vec<u8>,
    records: u32,
}

impl Block {
    /// Its declared number of records.
    pub const fn records(&self) -> usize {
        self.records as usize
    }

    /// The dictionary that it holds, if it holds one.
    pub fn dictionary(&self) -> Option<Dictionary> {
        (self.kind == DICTIONARY).then(|| Dictionary::new(&self.body))
    }

    /// Its writes, in their order; none when it holds a dictionary.
    pub fn writes(&self) -> impl Iterator<Item = Result<Write<'_>, SnapshotError>> {
        let body = if self.kind == DICTIONARY {
            &[][..]
        } else {
            &self.body[..]
        };
        let mut rest = body;
        let mut number = 0_u32;

        std::iter::from_fn(move || {
            if rest.is_empty() && number == self.records {
                return None;
            }

            number = number.saturating_add(1);
            let write = record::decode(&mut rest);
            if write.is_err() {
                // Stop after the first unreadable record.
                rest = &[];
                number = self.records;
            }

            let malformed = |why| {
                SnapshotError::format(
                    self.offset,
                    format!("record {number} of this block cannot be read: {why}"),
                )
            };
            Some(write.map_err(malformed))
        })
    }

    /// Validates every record: lengths, keys, timestamps, and digests against values. A dictionary needs only its
    /// checksum, because its id is derived from its bytes.
    ///
    /// # Errors
    /// [`SnapshotError::Format`] for the first invalid record.
    pub fn check(&self) -> Result<Totals, SnapshotError> {
        if self.kind == DICTIONARY {
            return Ok(Totals {
                blocks: 1,
                ..Totals::default()
            });
        }

        let mut totals = Totals {
            blocks: 1,
            record_bytes: self.body.len() as u64,
            ..Totals::default()
        };
        for write in self.writes() {
            let write = write?;
            if !record::has_valid_digest(&write) {
                return Err(SnapshotError::format(
                    self.offset,
                    "the digest of a value in this block is wrong",
                ));
            }
            totals.entries += u64::from(write.value.is_some());
            totals.removes += u64::from(write.value.is_none());
        }

        if totals.entries + totals.removes != u64::from(self.records) {
            return Err(SnapshotError::format(
                self.offset,
                "this block has more records than it declares",
            ));
        }
        Ok(totals)
    }
}
