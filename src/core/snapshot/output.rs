//! The output file of a save.
//! ```text
//!   blocks  ->  a temporary file, synced periodically  ->  finish: sync, and rename over the old file
//! ```
//! Invariant: dropping it leaves no new file, and the old one unchanged.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::block::SealedBlock;
use super::file::AtomicFile;
use super::writer::Writer;
use super::{Header, SnapshotError};
use crate::telemetry::stats::SaveReport;
use dcc_model::error::Error;
use dcc_model::escape::Escaped;

const LOG_TARGET: &str = "distributed_consistent_cache::snapshot::output";

/// The file is synced after this many bytes. That bounds the final sync, which Ctrl-C cannot interrupt.
const SYNC_BYTES: u64 = 16 << 20;

/// A snapshot that is being written.
pub struct Output {
    path: PathBuf,
    started: Instant,
    writer: Writer<AtomicFile>,
    /// The bytes that have been synced to disk.
    synced_bytes: u64,
}

impl Output {
    /// Creates the temporary file and writes the header.
    ///
    /// # Errors
    /// [`Error::File`].
    pub fn new(path: &Path, header: &Header) -> Result<Self, Error> {
        let started = Instant::now();
        let file = AtomicFile::create(path).map_err(|error| SnapshotError::from(error).at_path(path))?;
        let writer = Writer::new(file, header).map_err(|fault| fault.at_path(path))?;
        Ok(Self {
            path: path.to_owned(),
            started,
            writer,
            synced_bytes: 0,
        })
    }

    /// Converts a fault to the public error for this file.
    pub fn error(&self, fault: SnapshotError) -> Error {
        fault.at_path(&self.path)
    }

    /// Writes a block.
    ///
    /// # Errors
    /// [`Error::File`].
    pub fn write(&mut self, block: &SealedBlock) -> Result<(), Error> {
        self.writer.write(block).map_err(|fault| fault.at_path(&self.path))?;

        if self.writer.bytes() - self.synced_bytes > SYNC_BYTES {
            let file = self.writer.sink();
            file.sync().map_err(|error| self.error(error.into()))?;
            self.synced_bytes = self.writer.bytes();
        }
        Ok(())
    }

    /// Writes the footer and renames the file into place.
    ///
    /// # Errors
    /// [`Error::File`], and [`Error::FileReplaced`]: the file was written, but may not survive a power loss.
    pub fn finish(self) -> Result<SaveReport, Error> {
        let Self {
            path, started, writer, ..
        } = self;
        let (file, totals, bytes) = writer.finish().map_err(|fault| fault.at_path(&path))?;
        if let Some(error) = file
            .finish()
            .map_err(|error| SnapshotError::from(error).at_path(&path))?
        {
            report_unsynced_folder(&path, &error)?;
        }

        let entries = totals.entries;
        let removes = totals.removes;
        let seconds = started.elapsed().as_secs_f64();
        log::info!(target: LOG_TARGET, "saved {entries} entries and {removes} removes, {bytes} bytes");
        Ok(SaveReport {
            entries,
            removes,
            bytes,
            seconds,
        })
    }
}

/// Reports that the folder could not be synced after the rename. Only a warning where syncing is not possible at all.
fn report_unsynced_folder(path: &Path, error: &io::Error) -> Result<(), Error> {
    let why = error.to_string();
    if matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::InvalidInput | ErrorKind::Unsupported
    ) {
        let path = path.to_string_lossy();
        log::warn!(target: LOG_TARGET,
            "saved {}; its directory cannot be synced, so a power failure may undo the save: {why}",
            Escaped(&path)
        );
        return Ok(());
    }

    Err(Error::FileReplaced {
        path: path.to_owned(),
        os_error: error.raw_os_error(),
        why,
    })
}
