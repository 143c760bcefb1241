//! Snapshot restore: merges a snapshot into a cache of any engine, in cancellable steps.
//! ```text
//!   verify   every block (verify.rs)
//!   apply    the same blocks again, in their order: each record is a write with its saved version
//! ```
//! Invariant: nothing is written until the whole file has been verified, and newer entries in the cache are kept.
//!
//! Blocks are decompressed on all cores but written by one thread, coldest record first. The write order becomes the
//! eviction order, and keeping it across threads would cost more than the writes do.

use std::collections::VecDeque;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::time::{Duration, Instant};

use rayon::prelude::*;

use super::block::{Block, StoredBlock};
use super::reader::Reader;
use super::verify::{Verifier, read_batch};
use super::{Info, SnapshotError};
use crate::system::workers;
use crate::telemetry::stats::RestoreReport;
use dcc_model::dictionary::Dictionary;
use dcc_model::error::Error;
use dcc_model::escape::Quoted;
use dcc_model::generation_key::is_generation_key;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;

const LOG_TARGET: &str = "distributed_consistent_cache::snapshot::restore";

/// A timestamp further in the future than this causes a warning.
const AHEAD_MIN: Duration = Duration::from_secs(60);

/// Clock skew up to this many milliseconds causes no adjustment of TTLs.
const AHEAD_MIN_MS: u64 = 1000;

/// The records written in one step: a few milliseconds, even to servers.
const RECORDS_PER_STEP: usize = 1_000;

/// The outcome of restoring a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreOutcome {
    /// It is the newest known version, or was already stored.
    Applied,
    /// It is the newest, but has expired. It is still written, so that it hides older versions.
    Expired,
    /// A newer version is known.
    Superseded,
    /// It fits on no node.
    TooLarge,
}

/// An engine that a snapshot can be restored into.
pub trait Target {
    /// Fails if the engine is closed.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn check_open(&self) -> Result<(), Error>;

    /// The engine's time for TTLs, in milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// Advances the engine's clock past this timestamp.
    fn observe(&self, timestamp: Timestamp);

    /// How far a timestamp is ahead of the system's clock, if that deserves a warning on this engine.
    fn ahead_by(&self, _timestamp: Timestamp) -> Option<Duration> {
        None
    }

    /// Registers a dictionary that later values may need.
    fn register_dictionary(&mut self, dictionary: &Dictionary);

    /// Applies these writes, each with its own version, and passes each outcome to `on_outcome`.
    ///
    /// # Errors
    /// Those of a write, and of `writes`. A write whose outcome was not reported may or may not have been applied.
    fn write(&mut self, writes: Writes<'_, '_>, on_outcome: &mut dyn FnMut(RestoreOutcome)) -> Result<(), Error>;
}

/// An iterator over decoded records.
pub type Writes<'i, 'b> = &'i mut dyn Iterator<Item = Result<Write<'b>, Error>>;

/// A restore in progress. Dropping it leaves the records written so far in the cache.
pub struct Restorer<T> {
    target: T,
    started: Instant,
    verifier: Verifier,
    applying: Option<ApplyPass>,
    /// How far in the future the file's save time is, in milliseconds.
    ahead_ms: u64,
    /// The record whose timestamp is furthest in the future.
    furthest_ahead: Option<Ahead>,
    report: RestoreReport,
}

/// A record whose timestamp is ahead of this machine's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ahead {
    /// The key with the newest clock timestamp.
    pub key: String,
    /// How far ahead it is.
    pub by: Duration,
}

/// The second pass over the file.
struct ApplyPass {
    reader: Reader<BufReader<File>>,
    /// The number of blocks read; `is_at_end` is set after the last.
    blocks: usize,
    is_at_end: bool,
    /// The blocks waiting to be written; `written` counts the finished records of the first.
    ready: VecDeque<Block>,
    written: usize,
}

impl<T: Target> Restorer<T> {
    /// Begins a restore.
    ///
    /// # Errors
    /// Those of [`Restorer::step`].
    pub fn new(target: T, path: impl AsRef<Path>) -> Result<Self, Error> {
        target.check_open()?;
        let started = Instant::now();
        let verifier = Verifier::begin(path)?;
        let report = RestoreReport::default();
        Ok(Self {
            target,
            started,
            verifier,
            applying: None,
            ahead_ms: 0,
            furthest_ahead: None,
            report,
        })
    }

    /// Runs the restore to completion.
    ///
    /// # Errors
    /// Those of [`Restorer::step`].
    pub fn finish(mut self) -> Result<RestoreReport, Error> {
        loop {
            if let Some(report) = self.step()? {
                return Ok(report);
            }
        }
    }

    /// Works for a few milliseconds. Returns the report when the restore is complete.
    ///
    /// # Errors
    /// [`Error::File`], [`Error::Snapshot`] and [`Error::Closed`]: nothing was written. [`Error::BrokenOff`]: it
    /// stopped early, and the error says how much was written. Drop the restore after an error.
    pub fn step(&mut self) -> Result<Option<RestoreReport>, Error> {
        if self.applying.is_none() {
            self.target.check_open()?;
            if let Some(info) = self.verifier.step()? {
                self.start_applying(&info)
                    .map_err(|fault| fault.at_path(&self.verifier.path))?;
            }
            return Ok(None);
        }

        let result = self.apply();
        result.map_err(|cause| match self.done() {
            0 => cause,
            done => Error::BrokenOff {
                done,
                of: self.records(),
                cause: Box::new(cause),
            },
        })
    }

    /// How many records were written, or found superseded or too large, so far.
    pub const fn done(&self) -> u64 {
        self.report.applied + self.report.expired + self.report.superseded + self.report.too_large
    }

    /// How many records there are; 0 before they were counted.
    pub const fn records(&self) -> u64 {
        self.report.entries + self.report.removes
    }

    /// The record that is furthest ahead of this machine's clock, if any is more than a minute ahead.
    pub const fn ahead(&self) -> Option<&Ahead> {
        self.furthest_ahead.as_ref()
    }

    fn start_applying(&mut self, info: &Info) -> Result<(), SnapshotError> {
        self.report.entries = info.totals.entries;
        self.report.removes = info.totals.removes;
        self.report.bytes = info.file_bytes;

        self.applying = Some(ApplyPass {
            reader: self.verifier.source.read()?,
            blocks: 0,
            is_at_end: false,
            ready: VecDeque::new(),
            written: 0,
        });

        // This cache's next clock timestamps must be newer than those of the saved cache.
        if let Some(saved_at) = Timestamp::new(info.header.saved_at_us) {
            self.target.observe(saved_at);
        }

        // If the save time is in the future, the elapsed time is unknown. Assume that none has passed, so that no entry
        // has more TTL left now than it had at the save.
        let ahead_ms = (info.header.saved_at_us / 1000).saturating_sub(self.target.now_ms());
        self.ahead_ms = if ahead_ms > AHEAD_MIN_MS { ahead_ms } else { 0 };
        Ok(())
    }

    fn apply(&mut self) -> Result<Option<RestoreReport>, Error> {
        let Some(applying) = &mut self.applying else {
            return Ok(None);
        };

        if let Some(block) = applying.ready.pop_front() {
            let start = applying.written;
            let is_last = start + RECORDS_PER_STEP >= block.records();
            applying.written = if is_last { 0 } else { start + RECORDS_PER_STEP };

            self.write(&block, start)?;
            if !is_last && let Some(applying) = &mut self.applying {
                applying.ready.push_front(block);
            }
            return Ok(None);
        }

        if applying.is_at_end {
            self.report.seconds = self.started.elapsed().as_secs_f64();
            self.log_result();
            return Ok(Some(self.report));
        }
        self.read().map(|()| None)
    }

    /// Decompresses the next blocks, after checking that they have not changed since verification.
    fn read(&mut self) -> Result<(), Error> {
        let Some(applying) = &mut self.applying else {
            return Ok(());
        };
        let path = &self.verifier.path;
        let (stored, footer) = read_batch(&mut applying.reader).map_err(|fault| fault.at_path(path))?;

        let verified = self.verifier.checksums.get(applying.blocks..).unwrap_or_default();
        let mut pairs = stored.iter().zip(verified);
        if let Some((changed, _)) = pairs.find(|(block, checksum)| block.checksum() != **checksum) {
            return Err(
                SnapshotError::format(changed.offset(), "the file was changed while it was read").at_path(path),
            );
        }
        applying.blocks += stored.len();
        applying.is_at_end = footer.is_some();

        let unpacked: Vec<Result<Block, SnapshotError>> = workers::run_parallel(|| {
            stored
                .into_par_iter()
                .with_max_len(1)
                .map(StoredBlock::unpack)
                .collect()
        });
        for block in unpacked {
            applying.ready.push_back(block.map_err(|fault| fault.at_path(path))?);
        }
        Ok(())
    }

    /// Writes one batch of a block's records, starting at index `start`.
    fn write(&mut self, block: &Block, start: usize) -> Result<(), Error> {
        if let Some(dictionary) = block.dictionary() {
            self.target.register_dictionary(&dictionary);
            return Ok(());
        }

        let Self {
            target,
            verifier,
            ahead_ms,
            furthest_ahead,
            report,
            ..
        } = self;
        let batch = || block.writes().skip(start).take(RECORDS_PER_STEP);

        // Check for future timestamps first, because the target is borrowed while it writes.
        for write in batch().flatten() {
            // Only these are sure to be dated by the cache. A caller's timestamp must not move the clock of other keys.
            if write.version.lifetime.is_result() || is_generation_key(write.key.bytes()) {
                target.observe(write.version.timestamp);
            }

            if let Some(by) = target.ahead_by(write.version.timestamp).filter(|&by| by > AHEAD_MIN)
                && furthest_ahead
                    .as_ref()
                    .is_none_or(|furthest_ahead| by > furthest_ahead.by)
            {
                *furthest_ahead = Some(Ahead {
                    key: String::from_utf8_lossy(write.key.bytes()).into_owned(),
                    by,
                });
            }
        }

        let mut writes = batch().map(|write| {
            let mut write = write.map_err(|fault| fault.at_path(&verifier.path))?;
            write.version.lifetime = write.version.lifetime.sooner_by(*ahead_ms);
            Ok(write)
        });
        target.write(&mut writes, &mut |outcome| match outcome {
            RestoreOutcome::Applied => report.applied += 1,
            RestoreOutcome::Expired => report.expired += 1,
            RestoreOutcome::Superseded => report.superseded += 1,
            RestoreOutcome::TooLarge => report.too_large += 1,
        })
    }

    fn log_result(&self) {
        let RestoreReport {
            applied,
            expired,
            superseded,
            too_large,
            ..
        } = self.report;

        if let Some(Ahead { key, by }) = &self.furthest_ahead {
            let key = Quoted(key);
            log::warn!(target: LOG_TARGET,
                "{key} was written {by:.0?} from now by this machine's clock, and its timestamps continue from there"
            );
        }
        log::info!(target: LOG_TARGET,
            "restored {applied} entries and removes; {expired} had expired, {superseded} were superseded, {too_large} too large"
        );
    }
}
