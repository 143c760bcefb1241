//! Snapshot restore: merges a snapshot into a cache of any engine, in cancellable steps.
//! ```text
//!   verify   every block (verify.rs)
//!   compare  the same blocks again: which records does the cache supersede?
//!   write    the other records, in their order: each is a write with its saved version
//! ```
//! Invariant: nothing is written until the whole file has been verified, and no record replaces a newer version. A
//! write alone cannot ensure that: in a full cache, the earlier records may have evicted the newer version.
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
use dcc_model::key::Key;
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::Write;

const LOG_TARGET: &str = "distributed_consistent_cache::snapshot::restore";

/// A timestamp further in the future than this causes a warning.
const AHEAD_MIN: Duration = Duration::from_secs(60);

/// Clock skew up to this many milliseconds causes no adjustment of TTLs.
const AHEAD_MIN_MS: u64 = 1000;

/// The records compared or written in one step: a few milliseconds, even to servers.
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

    /// Whether the cache is known to hold neither entries nor tombstones.
    fn is_empty(&self) -> bool {
        false
    }

    /// The newest version of each key on any replica, including tombstones. It changes nothing in the cache.
    ///
    /// # Errors
    /// Those of a read.
    fn newest_versions(&self, keys: &[Key<'_>]) -> Result<Vec<Option<Version>>, Error>;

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
    pass: Option<Pass>,
    /// The positions in the file of the superseded records that the write pass has yet to reach, in order.
    superseded: VecDeque<u64>,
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

/// Whether a version in the cache wins over a record. An expired one does not win a tie with another value.
fn supersedes(known: Version, record: Version, now_ms: u64) -> bool {
    let yields = known.lifetime.is_expired(now_ms) && record.may_supersede(known) && !record.is_same_value(known);
    known > record && !yields
}

/// What a pass does with the records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Compare,
    Write,
}

/// A pass over the verified file.
struct Pass {
    action: Action,
    reader: Reader<BufReader<File>>,
    /// The number of blocks read; `is_at_end` is set after the last.
    blocks: usize,
    is_at_end: bool,
    /// The blocks that are waiting; `finished` counts the finished records of the first.
    ready: VecDeque<Block>,
    finished: usize,
    /// The position in the file of the next record.
    position: u64,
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
            pass: None,
            superseded: VecDeque::new(),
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
        if self.pass.is_none() {
            self.target.check_open()?;
            if let Some(info) = self.verifier.step()? {
                self.start_applying(&info)?;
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

    fn start_applying(&mut self, info: &Info) -> Result<(), Error> {
        self.report.entries = info.totals.entries;
        self.report.removes = info.totals.removes;
        self.report.bytes = info.file_bytes;

        let is_empty = self.target.is_empty();
        self.start_pass(if is_empty { Action::Write } else { Action::Compare })?;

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

    fn start_pass(&mut self, action: Action) -> Result<(), Error> {
        let reader = self.verifier.source.read();
        self.pass = Some(Pass {
            action,
            reader: reader.map_err(|fault| fault.at_path(&self.verifier.path))?,
            blocks: 0,
            is_at_end: false,
            ready: VecDeque::new(),
            finished: 0,
            position: 0,
        });
        Ok(())
    }

    fn apply(&mut self) -> Result<Option<RestoreReport>, Error> {
        let Some(pass) = &mut self.pass else {
            return Ok(None);
        };

        if let Some(block) = pass.ready.pop_front() {
            let (start, position) = (pass.finished, pass.position);
            let is_last = start + RECORDS_PER_STEP >= block.records();
            pass.finished = if is_last { 0 } else { start + RECORDS_PER_STEP };
            pass.position += (block.records() - start).min(RECORDS_PER_STEP) as u64;

            match pass.action {
                Action::Compare => self.compare(&block, start, position)?,
                Action::Write => self.write(&block, start, position)?,
            }
            if !is_last && let Some(pass) = &mut self.pass {
                pass.ready.push_front(block);
            }
            return Ok(None);
        }

        if !pass.is_at_end {
            return self.read().map(|()| None);
        }
        if pass.action == Action::Compare {
            return self.start_pass(Action::Write).map(|()| None);
        }

        self.report.seconds = self.started.elapsed().as_secs_f64();
        self.log_result();
        Ok(Some(self.report))
    }

    /// Decompresses the next blocks, after checking that they have not changed since verification.
    fn read(&mut self) -> Result<(), Error> {
        let Some(pass) = &mut self.pass else {
            return Ok(());
        };
        let path = &self.verifier.path;
        let (stored, footer) = read_batch(&mut pass.reader).map_err(|fault| fault.at_path(path))?;

        let verified = self.verifier.checksums.get(pass.blocks..).unwrap_or_default();
        let mut pairs = stored.iter().zip(verified);
        if let Some((changed, _)) = pairs.find(|(block, checksum)| block.checksum() != **checksum) {
            return Err(
                SnapshotError::format(changed.offset(), "the file was changed while it was read").at_path(path),
            );
        }
        pass.blocks += stored.len();
        pass.is_at_end = footer.is_some();

        let unpacked: Vec<Result<Block, SnapshotError>> = workers::run_parallel(|| {
            stored
                .into_par_iter()
                .with_max_len(1)
                .map(StoredBlock::unpack)
                .collect()
        });
        for block in unpacked {
            pass.ready.push_back(block.map_err(|fault| fault.at_path(path))?);
        }
        Ok(())
    }

    /// One batch of a block's records, starting at index `start`.
    fn batch<'b>(
        block: &'b Block,
        start: usize,
        ahead_ms: u64,
        path: &Path,
    ) -> impl Iterator<Item = Result<Write<'b>, Error>> {
        block.writes().skip(start).take(RECORDS_PER_STEP).map(move |write| {
            let mut write = write.map_err(|fault| fault.at_path(path))?;
            write.version.lifetime = write.version.lifetime.sooner_by(ahead_ms);
            Ok(write)
        })
    }

    /// Notes which records of a batch the cache supersedes. The first has this position in the file.
    fn compare(&mut self, block: &Block, start: usize, position: u64) -> Result<(), Error> {
        if block.dictionary().is_some() {
            return Ok(());
        }

        let writes: Vec<_> = Self::batch(block, start, self.ahead_ms, &self.verifier.path).collect::<Result<_, _>>()?;
        let keys: Vec<_> = writes.iter().map(|write| write.key).collect();
        let newest = self.target.newest_versions(&keys)?;
        let now_ms = self.target.now_ms();

        for ((position, write), newest) in (position..).zip(writes).zip(newest) {
            if newest.is_some_and(|known| supersedes(known, write.version, now_ms)) {
                self.superseded.push_back(position);
            }
        }
        Ok(())
    }

    /// Writes the records of a batch that are not superseded. The first has this position in the file.
    fn write(&mut self, block: &Block, start: usize, position: u64) -> Result<(), Error> {
        if let Some(dictionary) = block.dictionary() {
            self.target.register_dictionary(&dictionary);
            return Ok(());
        }

        let Self {
            target,
            verifier,
            superseded,
            ahead_ms,
            furthest_ahead,
            report,
            ..
        } = self;
        let batch = || Self::batch(block, start, *ahead_ms, &verifier.path);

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

        let mut skipped = 0;
        let mut writes = (position..).zip(batch()).filter_map(|(position, write)| {
            if superseded.front() != Some(&position) {
                return Some(write);
            }
            superseded.pop_front();
            skipped += 1;
            None
        });
        let result = target.write(&mut writes, &mut |outcome| match outcome {
            RestoreOutcome::Applied => report.applied += 1,
            RestoreOutcome::Expired => report.expired += 1,
            RestoreOutcome::Superseded => report.superseded += 1,
            RestoreOutcome::TooLarge => report.too_large += 1,
        });
        drop(writes);

        report.superseded += skipped;
        result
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
