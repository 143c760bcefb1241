//! Snapshots: the contents of a cache as a file, for any engine. `record`, `block`, `writer` and `reader` define the
//! format; `file` replaces a file atomically; `output`, `verify` and `restore` are the operations.
//! ```text
//!   magic, format version, header      the cache's configuration, and the time of the save
//!   block                              a dictionary that values in later blocks need, or
//!                                      records: keys with their versions and values, the coldest first
//!   block ..                           each with its length, its count and its checksum, compressed if that helps
//!   footer                             how many blocks and records, and a checksum over all checksums
//! ```
//! Invariant: for any input, reading returns the original data or a [`SnapshotError`]. Every byte is covered by a
//! checksum, no length is trusted beyond the size of the file, and nothing panics.
//!
//! Checksums detect corruption, not tampering: values are pickles, so write access to the file allows code execution.

pub mod block;
mod file;
pub mod output;
pub mod reader;
pub mod record;
pub mod restore;
pub mod verify;
pub mod writer;

use std::io;
use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;

use dcc_model::config::{Compression, Config, Quorum};
use dcc_model::error::{Error, Need};
use xxhash_rust::xxh3::xxh3_64;

/// The magic bytes. No text starts with them, and a transfer that converts line ends or strips bit 8 corrupts them.
pub const MAGIC: [u8; 8] = *b"\x8fDCC\r\n\x1a\n";

/// The format that is written, and the only one that is read.
pub const FORMAT: u16 = 1;

/// Bytes before the header's body: magic, format version, length of the body.
pub const PREFIX_BYTES: usize = 12;

/// The least size of the header's body. A longer body has extra fields, which a reader may ignore.
const BODY_BYTES: usize = 40;

/// Begins the extra field that holds the entry limit of a node, in 4 more bytes.
const NODE_ENTRIES_TAG: [u8; 4] = *b"NENT";

/// Begins the extra field that holds the fingerprints, after their length in 2 bytes. It follows the entry limit.
const CODE_TAG: [u8; 4] = *b"COD1";

/// The most bytes of fingerprints that fit into a header.
const CODE_BYTES_MAX: usize = 65_400;

/// The longest body of a header.
const BODY_BYTES_MAX: usize = u16::MAX as usize;

/// An error in a snapshot, or in reading or writing it.
#[derive(Debug)]
pub enum SnapshotError {
    /// The file is not a snapshot, is corrupt, or is in another format.
    Format {
        /// The byte offset in the file.
        at: u64,
        /// The problem.
        why: String,
    },
    /// The file cannot be read or written.
    File(io::Error),
    /// An allocation of this many bytes failed.
    NoMemory(u64),
}

impl SnapshotError {
    pub(crate) fn format(at: u64, why: impl Into<String>) -> Self {
        Self::Format { at, why: why.into() }
    }

    /// Converts it to the public error for the file at this path.
    pub fn at_path(self, path: &Path) -> Error {
        match self {
            Self::NoMemory(bytes) => Error::OutOfMemory {
                what: Need::File,
                bytes,
            },
            Self::Format { at, why } => Error::Snapshot {
                path: path.to_owned(),
                at,
                why,
            },
            Self::File(error) => Error::File {
                path: path.to_owned(),
                os_error: error.raw_os_error(),
                why: error.to_string(),
            },
        }
    }
}

impl From<io::Error> for SnapshotError {
    fn from(error: io::Error) -> Self {
        Self::File(error)
    }
}

/// The header of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The cache's configuration.
    pub config: Config,
    /// When it was saved, by the cache's own clock: microseconds since 1970.
    pub saved_at_us: u64,
    /// Which code has computed its memoized results, as `_memoize/saved_code.py` encodes it.
    pub code: Vec<u8>,
}

impl Header {
    /// The first bytes of a snapshot.
    pub fn encode(&self) -> Vec<u8> {
        let config = &self.config;
        let interval_ns = config.interval().map_or(0, |interval| interval.as_nanos() as u64);
        let ttl_ns = config.ttl().map_or(0, |ttl| ttl.as_nanos() as u64);

        let mut extra_fields = config.entries_of_a_node().map_or(Vec::new(), |entries| {
            [NODE_ENTRIES_TAG, entries.get().to_le_bytes()].concat()
        });
        if !self.code.is_empty() {
            let code = &self.code[..self.code.len().min(CODE_BYTES_MAX)];
            extra_fields.extend([&CODE_TAG[..], &(code.len() as u16).to_le_bytes(), code].concat());
        }

        let mut bytes = MAGIC.to_vec();
        bytes.extend(FORMAT.to_le_bytes());
        bytes.extend(((BODY_BYTES + extra_fields.len()) as u16).to_le_bytes());

        bytes.extend(self.saved_at_us.to_le_bytes());
        bytes.extend(config.bytes_of_a_node().to_le_bytes());
        bytes.extend(interval_ns.to_le_bytes());
        bytes.extend([config.nodes(), config.replicas()]);
        bytes.extend(encode_quorum(config.writes()));
        bytes.extend(encode_quorum(config.reads()));
        bytes.push(match config.compression_wanted() {
            Compression::None => 0,
            Compression::Lz4 => 1,
            Compression::Zstd => 2,
            Compression::ZstdDict => 3,
        });
        bytes.push(0);
        bytes.extend(ttl_ns.to_le_bytes());
        bytes.extend(extra_fields);

        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        bytes
    }

    /// The total size of the header, read from its first [`PREFIX_BYTES`].
    ///
    /// # Errors
    /// [`SnapshotError::Format`] if the file is not a snapshot, or is in another format.
    pub fn length(prefix: &[u8; PREFIX_BYTES]) -> Result<usize, SnapshotError> {
        if prefix[..8] != MAGIC {
            let at = prefix
                .iter()
                .zip(MAGIC)
                .position(|(actual, expected)| *actual != expected)
                .unwrap_or_default();
            return Err(SnapshotError::format(at as u64, "it is not a snapshot"));
        }

        let format = u16::from_le_bytes([prefix[8], prefix[9]]);
        if format != FORMAT {
            let why = format!("it is in format {format}, and this release reads format {FORMAT} only");
            return Err(SnapshotError::format(8, why));
        }

        let body = usize::from(u16::from_le_bytes([prefix[10], prefix[11]]));
        if !(BODY_BYTES..=BODY_BYTES_MAX).contains(&body) {
            return Err(SnapshotError::format(
                10,
                format!("a header of {body} bytes is too short"),
            ));
        }
        Ok(PREFIX_BYTES + body + 8)
    }

    /// Decodes a complete header.
    ///
    /// # Errors
    /// [`SnapshotError::Format`].
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let Some((covered, checksum)) = bytes.split_last_chunk::<8>().filter(|(covered, _)| covered.len() >= 52) else {
            return Err(SnapshotError::format(bytes.len() as u64, TRUNCATED));
        };
        if xxh3_64(covered) != u64::from_le_bytes(*checksum) {
            return Err(SnapshotError::format(0, "the checksum of the header is wrong"));
        }

        let body = &covered[PREFIX_BYTES..];
        let config = decode_config(body)
            .map_err(|_| SnapshotError::format(PREFIX_BYTES as u64, "the saved configuration is out of range"))?;
        Ok(Self {
            config,
            saved_at_us: read_u64(body, 0),
            code: decode_code(body).unwrap_or_default().to_vec(),
        })
    }
}

/// The error message for a file that is shorter than it declares.
pub(crate) const TRUNCATED: &str = "the file is truncated";

/// The total counts of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Blocks, of records and of dictionaries.
    pub blocks: u64,
    /// Keys with their values.
    pub entries: u64,
    /// Tombstones, which are saved so that older puts are still rejected.
    pub removes: u64,
    /// Bytes of the records, before they were compressed.
    pub record_bytes: u64,
}

/// The metadata of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Info {
    /// The header.
    pub header: Header,
    /// The totals from the footer.
    pub totals: Totals,
    /// Bytes of the file.
    pub file_bytes: u64,
}

/// Reads the entry limit from the body of a header, if it has that field.
fn decode_node_entries(body: &[u8]) -> Option<NonZeroU32> {
    let field = body.get(BODY_BYTES..)?.strip_prefix(&NODE_ENTRIES_TAG)?;
    NonZeroU32::new(u32::from_le_bytes(*field.first_chunk()?))
}

/// Reads the fingerprints from the body of a header, if it has that field.
fn decode_code(body: &[u8]) -> Option<&[u8]> {
    let start = BODY_BYTES + decode_node_entries(body).map_or(0, |_| 8);
    let (len, code) = body.get(start..)?.strip_prefix(&CODE_TAG)?.split_first_chunk()?;
    code.get(..usize::from(u16::from_le_bytes(*len)))
}

/// Reads the configuration from the body of a header.
fn decode_config(body: &[u8]) -> Result<Config, Error> {
    let nodes = usize::from(body[24]);
    let replicas = usize::from(body[25]);
    let duration_at = |offset| {
        let nanoseconds = read_u64(body, offset);
        (nanoseconds > 0).then(|| Duration::from_nanos(nanoseconds))
    };

    Config::new(nodes, Some(replicas))?
        .node_bytes(read_u64(body, 8))?
        .node_entries(decode_node_entries(body))
        .gossip_interval(duration_at(16))?
        .write_quorum(decode_quorum(body[26], body[27])?)?
        .read_quorum(decode_quorum(body[28], body[29])?)?
        .compression(decode_compression(body[30])?)
        .default_ttl(duration_at(32))
}

fn encode_quorum(quorum: Quorum) -> [u8; 2] {
    match quorum {
        Quorum::One => [0, 0],
        Quorum::Majority => [1, 0],
        Quorum::All => [2, 0],
        Quorum::Count(count) => [3, count],
    }
}

fn decode_quorum(kind: u8, count: u8) -> Result<Quorum, Error> {
    match kind {
        0 => Ok(Quorum::One),
        1 => Ok(Quorum::Majority),
        2 => Ok(Quorum::All),
        3 => Ok(Quorum::Count(count)),
        _ => Err(Error::Invalid {
            argument: "a quorum",
            value: kind.to_string(),
            expected: "from 0 to 3".to_owned(),
        }),
    }
}

fn decode_compression(number: u8) -> Result<Compression, Error> {
    match number {
        0 => Ok(Compression::None),
        1 => Ok(Compression::Lz4),
        2 => Ok(Compression::Zstd),
        3 => Ok(Compression::ZstdDict),
        _ => Err(Error::Invalid {
            argument: "compression",
            value: number.to_string(),
            expected: "from 0 to 3".to_owned(),
        }),
    }
}

/// The little-endian `u64` at an offset; 0 if it is out of bounds.
pub(crate) fn read_u64(bytes: &[u8], offset: usize) -> u64 {
    let chunk = bytes.get(offset..).and_then(<[u8]>::first_chunk::<8>);
    chunk.map_or(0, |chunk| u64::from_le_bytes(*chunk))
}

/// The little-endian `u32` at an offset; 0 if it is out of bounds.
pub(crate) fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    let chunk = bytes.get(offset..).and_then(<[u8]>::first_chunk::<4>);
    chunk.map_or(0, |chunk| u32::from_le_bytes(*chunk))
}
