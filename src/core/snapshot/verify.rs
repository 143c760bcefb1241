//! Snapshot verification: reads a whole file and checks its integrity, in cancellable steps.
//! ```text
//!   every block, all cores: checksums, lengths, keys, timestamps, digests  ->  the footer: do the totals match?
//! ```

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use rayon::prelude::*;

use super::block::{BLOCK_BYTES, StoredBlock};
use super::file::Source;
use super::reader::{Next, Reader};
use super::{Info, SnapshotError, Totals};
use crate::system::workers;
use dcc_model::error::Error;
use dcc_model::value::{VALUE_BYTES_MAX, Value};

/// The blocks read in one step and decompressed on all cores: a few milliseconds of work.
const BLOCKS_PER_STEP: usize = 16;

/// A value may decompress to this many bytes, or to this many times the size of its file. Values and blocks are both
/// compressed, so a few hundred bytes can otherwise hold a gigabyte.
const UNPACKED_BYTES_MAX: u64 = 32 << 20;
const EXPANSION_MAX: u64 = 1000;

/// A snapshot that is being verified.
pub struct Verifier {
    pub(super) path: PathBuf,
    pub(super) source: Source,
    reader: Reader<BufReader<File>>,
    /// The totals so far.
    totals: Totals,
    /// The checksums of the blocks, in their order.
    pub(super) checksums: Vec<u64>,
}

impl Verifier {
    /// Opens a snapshot and reads its header.
    ///
    /// # Errors
    /// [`Error::File`] and [`Error::Snapshot`].
    pub fn begin(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref().to_owned();
        let opened = Source::open(&path).and_then(|source| Ok((source.read()?, source)));
        let (reader, source) = opened.map_err(|fault| fault.at_path(&path))?;
        Ok(Self {
            path,
            source,
            reader,
            totals: Totals::default(),
            checksums: Vec::new(),
        })
    }

    /// The number of blocks verified so far.
    pub const fn blocks_done(&self) -> u64 {
        self.totals.blocks
    }

    /// Works for a few milliseconds. Returns the snapshot's metadata once all of it is verified.
    ///
    /// # Errors
    /// [`Error::File`] and [`Error::Snapshot`].
    pub fn step(&mut self) -> Result<Option<Info>, Error> {
        self.verify().map_err(|fault| fault.at_path(&self.path))
    }

    fn verify(&mut self) -> Result<Option<Info>, SnapshotError> {
        let (stored, footer) = read_batch(&mut self.reader)?;
        self.checksums.extend(stored.iter().map(StoredBlock::checksum));

        let check = |stored: StoredBlock| stored.unpack()?.check();
        let checked: Vec<_> = workers::run_parallel(|| stored.into_par_iter().with_max_len(1).map(check).collect());
        for totals in checked {
            self.totals.add(totals?);
        }

        let Some(footer) = footer else { return Ok(None) };
        if footer != self.totals {
            return Err(SnapshotError::format(
                self.source.length(),
                "the footer's record counts do not match the file",
            ));
        }

        let header = self.reader.header().clone();
        Ok(Some(Info {
            header,
            totals: footer,
            file_bytes: self.source.length(),
        }))
    }
}

/// Reads a snapshot's metadata, without checking its blocks.
///
/// # Errors
/// [`Error::File`] and [`Error::Snapshot`].
pub fn info(path: impl AsRef<Path>) -> Result<Info, Error> {
    let path = path.as_ref();
    Source::open(path)
        .and_then(|source| source.info())
        .map_err(|fault| fault.at_path(path))
}

/// Refuses a snapshot with a value that is out of all proportion to the file, unless it has at most `allowed_bytes`,
/// which the caller has chosen, and not the file. Any other fault is left to the restore.
///
/// # Errors
/// [`Error::Snapshot`].
pub fn check_expansion(
    path: impl AsRef<Path>,
    allowed_bytes: u64,
    unpacked_bytes: fn(Value<'_>) -> u64,
) -> Result<(), Error> {
    let path = path.as_ref();
    let Ok(Verifier { source, mut reader, .. }) = Verifier::begin(path) else {
        return Ok(());
    };
    let in_proportion = source.length().saturating_mul(EXPANSION_MAX);
    let bytes_max = in_proportion.max(UNPACKED_BYTES_MAX).max(allowed_bytes);

    // So only a file of a few megabytes is read.
    while bytes_max < VALUE_BYTES_MAX as u64
        && let Ok(Next::Block(stored)) = reader.read_next()
    {
        let offset = stored.offset();
        let Ok(block) = stored.unpack() else { break };
        let values = block.writes().filter_map(|write| write.ok()?.value);

        if let Some(bytes) = values.map(unpacked_bytes).find(|&bytes| bytes > bytes_max) {
            let why = format!(
                "a value decompresses to {bytes} bytes, and the limit for this file is {bytes_max}. If you trust it, \
                 give the cache a node_capacity of at least the value's size"
            );
            return Err(SnapshotError::format(offset, why).at_path(path));
        }
    }
    Ok(())
}

/// Reads a batch of blocks, and the footer if it is reached.
pub(super) fn read_batch(
    reader: &mut Reader<BufReader<File>>,
) -> Result<(Vec<StoredBlock>, Option<Totals>), SnapshotError> {
    let mut stored = Vec::new();
    let mut bytes = 0;
    while stored.len() < BLOCKS_PER_STEP && bytes < (BLOCKS_PER_STEP * BLOCK_BYTES) as u64 {
        match reader.read_next()? {
            Next::Block(block) => {
                bytes += block.unpacked_bytes();
                stored.push(block);
            }
            Next::Footer(totals) => return Ok((stored, Some(totals))),
        }
    }
    Ok((stored, None))
}
