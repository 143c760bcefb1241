//! ```text
//!   verify   every block (verify.rs)
//!   apply    the same blocks again, in their order: each record written like a user's, with its own version
//! ```
//! Reads a snapshot into a cache that may hold something, whatever keeps its entries. Done in steps, so that whoever drives it
//! can stop in between.
//!
//! Promise: nothing is written before all of the file was found to be what was saved; and what is newer in the cache stays.
//!
//! Blocks are unpacked by all cores and written by one thread, the coldest record first: the order in which entries are
//! written is the order in which they will be evicted, and writes take less time than making sure that they keep it.

use std::collections::VecDeque;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::time::{Duration, Instant};

use rayon::prelude::*;

use super::block::{Block, Packed};
use super::reader::Reader;
use super::verify::{Verifying, read_some};
use super::{Fault, Info};
use crate::model::dictionary::Dictionary;
use crate::model::error::Error;
use crate::model::shown::Quoted;
use crate::model::version::Timestamp;
use crate::model::write::Write;
use crate::system::workers;
use crate::telemetry::stats::RestoreReport;

/// A snapshot that was saved later than now by more than this came from a machine whose clock is ahead, and is told so.
const AHEAD_MIN: Duration = Duration::from_secs(60);

/// Clocks may differ by so much without any lifetime being thought of, in milliseconds.
const AHEAD_MIN_MS: u64 = 1000;

/// So many records are written in one step: some milliseconds, also by messages to servers.
const RECORDS_A_STEP: usize = 1_000;

/// What became of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It is the newest known, or was in place.
    Applied,
    /// The same, and a miss: its lifetime is over. It is written all the same: nothing older is an answer.
    Expired,
    /// Something newer is known.
    Superseded,
    /// There is no room for it anywhere.
    TooLarge,
}

/// What a snapshot is restored into.
pub trait Target {
    /// An error once it is closed.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn check_open(&self) -> Result<(), Error>;

    /// The time by which lifetimes are measured there, in milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// Has timestamps that its clock gives from now on be above this one. How far that is ahead, if it is.
    fn observe(&self, timestamp: Timestamp) -> Option<Duration>;

    /// Takes a dictionary that values after it may need.
    fn learn(&mut self, dictionary: &Dictionary);

    /// Writes these, each with its own version, and says what became of each.
    ///
    /// # Errors
    /// Those of a write, and of `writes`. What was not told of by then may be written or not.
    fn write(&mut self, writes: Writes<'_, '_>, each: &mut dyn FnMut(Fate)) -> Result<(), Error>;
}

/// Records, as they are read.
pub type Writes<'i, 'b> = &'i mut dyn Iterator<Item = Result<Write<'b>, Error>>;

/// A restore that is under way. Dropping it leaves in the cache what was written so far.
pub struct Restoring<T> {
    target: T,
    started: Instant,
    verifying: Verifying,
    applying: Option<Applying>,
    /// The file was saved this many milliseconds from now.
    ahead_ms: u64,
    /// What in it is furthest ahead of the clock.
    newest: Option<Ahead>,
    report: RestoreReport,
}

/// Something in a snapshot that is ahead of this machine's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ahead {
    /// The key with the newest timestamp that a clock gave.
    pub key: String,
    /// By how much that is ahead.
    pub by: Duration,
}

/// The second time the file is read.
struct Applying {
    reader: Reader<BufReader<File>>,
    /// How many of its blocks were read; whether all were.
    blocks: usize,
    is_read: bool,
    /// Those that are yet to be written, and how many records of the first were.
    ready: VecDeque<Block>,
    written: usize,
}

impl<T: Target> Restoring<T> {
    /// Begins a restore.
    ///
    /// # Errors
    /// Those of [`Restoring::step`].
    pub fn new(target: T, path: impl AsRef<Path>) -> Result<Self, Error> {
        target.check_open()?;
        let (started, verifying) = (Instant::now(), Verifying::begin(path)?);
        let report = RestoreReport::default();
        Ok(Self { target, started, verifying, applying: None, ahead_ms: 0, newest: None, report })
    }

    /// Goes on to the end.
    ///
    /// # Errors
    /// Those of [`Restoring::step`].
    pub fn finish(mut self) -> Result<RestoreReport, Error> {
        loop {
            if let Some(report) = self.step()? {
                return Ok(report);
            }
        }
    }

    /// Goes on for some milliseconds. A report when it is done.
    ///
    /// # Errors
    /// [`Error::File`], [`Error::Snapshot`] and [`Error::Closed`]: nothing was written. [`Error::BrokenOff`]: it ended early,
    /// and says how much was written. It is to be dropped then.
    pub fn step(&mut self) -> Result<Option<RestoreReport>, Error> {
        if self.applying.is_none() {
            self.target.check_open()?;
            if let Some(info) = self.verifying.step()? {
                self.begin_to_apply(&info).map_err(|fault| fault.of(&self.verifying.path))?;
            }
            return Ok(None);
        }
        let stepped = self.apply();
        stepped.map_err(|cause| match self.done() {
            0 => cause,
            done => Error::BrokenOff { done, of: self.records(), cause: Box::new(cause) },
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

    /// What in the snapshot is ahead of this machine's clock by more than a minute, if anything is.
    pub const fn ahead(&self) -> Option<&Ahead> {
        self.newest.as_ref()
    }

    fn begin_to_apply(&mut self, info: &Info) -> Result<(), Fault> {
        self.report.entries = info.totals.entries;
        self.report.removes = info.totals.removes;
        self.report.bytes = info.file_bytes;
        self.applying = Some(Applying {
            reader: self.verifying.source.read()?,
            blocks: 0,
            is_read: false,
            ready: VecDeque::new(),
            written: 0,
        });
        // A timestamp of this cache's own clock must be newer than those of the saved one's.
        if let Some(saved_at) = Timestamp::new(info.header.saved_at_us) {
            self.target.observe(saved_at);
        }
        // Nobody knows how long ago it was saved when that is still to come: then no time has passed since, and nothing
        // lives longer from now on than it did from then on.
        let ahead_ms = (info.header.saved_at_us / 1000).saturating_sub(self.target.now_ms());
        self.ahead_ms = if ahead_ms > AHEAD_MIN_MS { ahead_ms } else { 0 };
        Ok(())
    }

    fn apply(&mut self) -> Result<Option<RestoreReport>, Error> {
        let Some(applying) = &mut self.applying else { return Ok(None) };
        if let Some(block) = applying.ready.pop_front() {
            let from = applying.written;
            let is_last = from + RECORDS_A_STEP >= block.records();
            applying.written = if is_last { 0 } else { from + RECORDS_A_STEP };
            self.write(&block, from)?;
            if let (false, Some(applying)) = (is_last, &mut self.applying) {
                applying.ready.push_front(block);
            }
            return Ok(None);
        }
        if applying.is_read {
            self.report.seconds = self.started.elapsed().as_secs_f64();
            self.tell();
            return Ok(Some(self.report));
        }
        self.read().map(|()| None)
    }

    /// Unpacks the next blocks, which are as they were when they were verified.
    fn read(&mut self) -> Result<(), Error> {
        let Some(applying) = &mut self.applying else { return Ok(()) };
        let path = &self.verifying.path;
        let (packed, footer) = read_some(&mut applying.reader).map_err(|fault| fault.of(path))?;
        let verified = self.verifying.checksums.get(applying.blocks..).unwrap_or_default();
        if let Some((changed, _)) = packed.iter().zip(verified).find(|(now, then)| now.checksum() != **then) {
            return Err(Fault::format(changed.at(), "the file was changed while it was read").of(path));
        }
        applying.blocks += packed.len();
        applying.is_read = footer.is_some();
        let unpacked: Vec<Result<Block, Fault>> =
            workers::divide(|| packed.into_par_iter().with_max_len(1).map(Packed::unpack).collect());
        for block in unpacked {
            applying.ready.push_back(block.map_err(|fault| fault.of(path))?);
        }
        Ok(())
    }

    /// Writes some records of a block, from this one on.
    fn write(&mut self, block: &Block, from: usize) -> Result<(), Error> {
        if let Some(dictionary) = block.dictionary() {
            self.target.learn(&dictionary);
            return Ok(());
        }
        let Self { target, verifying, ahead_ms, newest, report, .. } = self;
        let some = || block.writes().skip(from).take(RECORDS_A_STEP);
        // What is ahead is looked for first: the target is busy while it writes.
        for write in some().flatten() {
            if let Some(by) = target.observe(write.version.timestamp).filter(|&by| by > AHEAD_MIN)
                && newest.as_ref().is_none_or(|newest| by > newest.by)
            {
                *newest = Some(Ahead { key: String::from_utf8_lossy(write.key.bytes()).into_owned(), by });
            }
        }
        let mut writes = some().map(|write| {
            let mut write = write.map_err(|fault| fault.of(&verifying.path))?;
            write.version.lifetime = write.version.lifetime.sooner_by(*ahead_ms);
            Ok(write)
        });
        target.write(&mut writes, &mut |fate| match fate {
            Fate::Applied => report.applied += 1,
            Fate::Expired => report.expired += 1,
            Fate::Superseded => report.superseded += 1,
            Fate::TooLarge => report.too_large += 1,
        })
    }

    fn tell(&self) {
        let RestoreReport { applied, expired, superseded, too_large, .. } = self.report;
        if let Some(Ahead { key, by }) = &self.newest {
            let key = Quoted(key);
            log::warn!(
                "timestamps continue from that of {key}, which was written {by:.0?} from now by this machine's clock"
            );
        }
        log::info!(
            "restored {applied} entries and removes; {expired} had expired, {superseded} were superseded, {too_large} too large"
        );
    }
}
