//! ```text
//!   py/   api/   monitor/                what they ask of a cache, whatever keeps its entries
//!            |
//!         Store: read, write, many at once, touch, all keys, clear, sync, close
//!            |
//!   embedded/: nodes in this process          (their own verbs, such as `fail_node`, are theirs)
//! ```
//! What every engine is to those who use it.
//!
//! Promise: a call behaves the same whatever the engine: what it returns, which errors it has, and what it did to the cache.

pub mod retry;
pub mod tags;

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use crate::model::config::Quorum;
use crate::model::dictionary::Library;
use crate::model::error::Error;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::known::Read;
use crate::model::lifetime::{Lifetime, Ttl};
use crate::model::value::Value;
use crate::model::version::{Timestamp, Version};
use crate::model::write::Write;
use crate::system::block_on::block_on;
use crate::telemetry::counters::Counters;
use crate::telemetry::events::{Events, What};
use crate::telemetry::stats::SyncReport;
use crate::values::lent::BorrowedValue;

/// Lent the value that a read found, with its version, while whoever keeps it waits. It must not wait for anything.
pub type Visit<'t> = &'t mut dyn FnMut(Read, BorrowedValue<'_>);

/// The timestamp of the value that was lent, nothing for a miss, or why nobody can say.
pub type Found = Result<Option<Timestamp>, Error>;

/// The same for many keys: which of them it is, comes first.
pub type VisitMany<'t> = &'t mut dyn FnMut(usize, Read, BorrowedValue<'_>);

/// An engine that keeps entries. Every call may come from any thread, and may wait for a node or a server, but never for the
/// GIL.
pub trait Store: Library + Send + Sync {
    /// Reads a key. A use of it, if `promote` says so. On a hit `visit` has been lent the value, the last time it was called.
    ///
    /// # Errors
    /// [`Error::Quorum`] and [`Error::Closed`].
    fn read(&self, key: Key<'_>, promote: bool, quorum: Option<Quorum>, visit: Visit<'_>) -> Found;

    /// Reads many keys, each as [`Store::read`] does. Each is a use.
    fn read_many(&self, keys: &[Key<'_>], quorum: Option<Quorum>, visit: VisitMany<'_>) -> Vec<Found>;

    /// Whether a read would find a key, and its value counts. Not a use.
    ///
    /// # Errors
    /// Those of [`Store::read`].
    fn contains(&self, key: Key<'_>) -> Result<bool, Error> {
        let mut tagged = None;
        let found = self.read(key, false, None, &mut |_, lent| tagged = lent.tagged())?;
        Ok(found.is_some_and(|seen| tagged.is_none_or(|value| self.keep_current(key, seen, value.value()))))
    }

    /// Whether a value counts that was read with this timestamp: none of its tags was cleared since it was begun. If it does not,
    /// it is removed, so that every verb finds nothing.
    fn keep_current(&self, key: Key<'_>, seen: Timestamp, stored: Value<'_>) -> bool {
        let is_current = self.is_current(stored);
        if !is_current {
            // Who cannot be reached has it still, and it is as good as gone.
            let _ = self.write(Write::remove(key, seen), None);
        }
        is_current
    }

    /// Whether none of the tags of a value was cleared since it was begun.
    fn is_current(&self, stored: Value<'_>) -> bool {
        let read = |marker: &[u8]| self.read(Key::new(marker).ok()?, true, None, &mut |_, _| {}).ok().flatten();
        block_on(tags::tags_are_current(stored, |marker| ready(read(&marker))))
    }

    /// Writes a key, unless something newer is known.
    ///
    /// # Errors
    /// [`Error::ValueTooLarge`], [`Error::OutOfMemory`], [`Error::NoLiveNode`] and [`Error::Closed`]: nothing was written.
    /// [`Error::Quorum`]: fewer have it than asked for, and it spreads.
    fn write(&self, write: Write<'_>, quorum: Option<Quorum>) -> Result<Outcome, Error>;

    /// Writes many, each as [`Store::write`] does.
    fn write_many(&self, writes: &[Write<'_>], quorum: Option<Quorum>) -> Vec<Result<Outcome, Error>> {
        writes.iter().map(|write| self.write(*write, quorum)).collect()
    }

    /// Removes what is there. `stamp` is what the clock said when the call began: see [`Store::now`].
    ///
    /// # Errors
    /// Those of [`Store::write`].
    fn remove_by_clock(&self, key: Key<'_>, stamp: Timestamp, quorum: Option<Quorum>) -> Result<Outcome, Error>;

    /// The newest timestamp that is known of a key, also of one that is removed or has ended.
    fn newest_timestamp(&self, key: Key<'_>) -> Option<Timestamp>;

    /// Why a write with this timestamp, which the clock gave or the user did, was refused.
    fn why_refused(&self, key: Key<'_>, tried: Timestamp, by_clock: bool) -> RejectReason;

    /// What was told of refused writes.
    fn told(&self) -> &WarnOnce;

    /// Gives the value of a key another lifetime that begins now. False for a miss.
    ///
    /// # Errors
    /// Those of a read and of a write.
    fn touch(&self, key: Key<'_>, ttl: Ttl) -> Result<bool, Error>;

    /// How long the value of a key goes on living; `Some(None)` for ever, and `None` for a miss. Not a use.
    ///
    /// # Errors
    /// Those of a read.
    fn time_left(&self, key: Key<'_>) -> Result<Option<Option<Duration>>, Error>;

    /// Live keys from this place on, until they are many, and the place where to go on; `None` at the end. The first is 0.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn some_keys(&self, from: u64) -> Result<Option<(Vec<Keys>, u64)>, Error>;

    /// How many live keys there are; `None` when it was told not to go on.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn count_keys(&self, go_on: ShouldContinue<'_>) -> Result<Option<usize>, Error>;

    /// Forgets everything that was written until now, however much that is.
    ///
    /// # Errors
    /// [`Error::Closed`]; nothing was done.
    fn clear(&self) -> Result<(), Error>;

    /// Removes every key whose timestamp is not newer than this one, one by one.
    fn clear_older(&self, timestamp: Timestamp, go_on: ShouldContinue<'_>) -> Cleared;

    /// Has all who keep copies agree.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn sync(&self, go_on: ShouldContinue<'_>) -> Result<SyncReport, Error>;

    /// What a put needs, if it can be kept: an error before anything is written.
    ///
    /// # Errors
    /// [`Error::ValueTooLarge`].
    fn check_fits(&self, key: Key<'_>, value_bytes: usize) -> Result<u64, Error>;

    /// Tells whoever listens that a write was refused, if it is too large.
    #[cold]
    fn tell_refused(&self, key: Key<'_>, error: &Error) {
        if let &(Error::ValueTooLarge { bytes, bytes_max, .. } | Error::UnpacksTooLarge { bytes, bytes_max, .. }) =
            error
        {
            let key = || String::from_utf8_lossy(key.bytes()).into_owned();
            self.events().tell(|| What::ValueTooLarge { key: key(), bytes, bytes_max });
        }
    }

    /// The lifetime of a write that is made now.
    fn lifetime(&self, ttl: Ttl) -> Lifetime;

    /// The timestamp of a write that comes without one: newer than any that this process has seen of a clock.
    fn now(&self) -> Timestamp;

    /// How many copies of each entry are wanted.
    fn replicas(&self) -> u8;

    /// What is counted of calls.
    fn counters(&self) -> &Counters;

    /// Who is asked first for a key: what is counted of it, is counted there.
    fn first_owner(&self, key: Key<'_>) -> NodeId;

    /// What happens, for whoever listens.
    fn events(&self) -> &Arc<Events>;

    /// Ends it. Later calls are [`Error::Closed`].
    fn close(&self);

    /// Whether it was closed.
    fn is_closed(&self) -> bool;

    /// An error once it is closed.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn check_open(&self) -> Result<(), Error> {
        if self.is_closed() { Err(Error::Closed) } else { Ok(()) }
    }
}

/// How a write ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The write is the newest known; false when something newer is.
    pub newest: bool,
    /// It replaced or removed a value.
    pub was_live: bool,
    /// So many owners hold it.
    pub reached: u8,
}

/// How a clear ended.
#[derive(Debug)]
pub struct Cleared {
    /// So many values were removed.
    pub removed: usize,
    /// False when it was told not to go on.
    pub is_over: bool,
    /// What ended it early.
    pub error: Option<Error>,
    /// A key that it left, as its timestamp is of another unit than that of the clear.
    pub of_other_unit: Option<Box<[u8]>>,
}

impl Cleared {
    /// Nothing was there.
    pub const NOTHING: Self = Self { removed: 0, is_over: true, error: None, of_other_unit: None };

    /// This, and then another.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            removed: self.removed + other.removed,
            is_over: self.is_over && other.is_over,
            error: self.error.or(other.error),
            of_other_unit: self.of_other_unit.or(other.of_other_unit),
        }
    }
}

/// A write by the clock that meets later and later timestamps is made again so often before it gives up.
pub const TRIES_MAX: u32 = 3;

/// What became of a write that was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// Something newer is known: nothing is wrong.
    Older,
    /// By a timestamp of a clock that is ahead of this one by so much. This clock has gone on from it: a write by the clock
    /// that is made now is newer.
    ByClockAhead(Duration),
    /// A write by the clock, by a timestamp that is no clock's and above any.
    ByOtherUnit(Version),
    /// A write with a timestamp that is no clock's, by one of the clock.
    ByClock(Version),
    /// A write by the clock, by a timestamp that is so much ahead of it that one of the two is wrong.
    ByLater(Version, Duration),
}

/// What was told of refused writes: each once for a cache.
#[derive(Debug, Default)]
pub struct WarnOnce(AtomicU8);

impl WarnOnce {
    /// Whether this kind of refusal was not told before; from now on it was.
    pub fn is_first(&self, refused: RejectReason) -> bool {
        let bit = Self::bit(refused);
        bit != 0 && self.0.fetch_or(bit, Ordering::Relaxed) & bit == 0
    }

    /// Whether this kind of refusal was told.
    pub fn was(&self, refused: RejectReason) -> bool {
        let bit = Self::bit(refused);
        self.0.load(Ordering::Relaxed) & bit == bit
    }

    const fn bit(refused: RejectReason) -> u8 {
        match refused {
            // Not worth a word.
            RejectReason::Older => 0,
            RejectReason::ByClockAhead(_) => 1,
            RejectReason::ByOtherUnit(_) => 2,
            RejectReason::ByClock(_) => 4,
            RejectReason::ByLater(..) => 8,
        }
    }
}

/// Asked now and then by what takes long: whether to go on.
pub type ShouldContinue<'a> = &'a mut (dyn FnMut() -> bool + Send);

// Released names.
#[doc(hidden)]
pub use {RejectReason as Refused, ShouldContinue as GoOn, WarnOnce as Told};

/// Asks at most every 50 milliseconds whether to go on: to ask may mean to wait for the GIL, for longer than a message takes.
pub fn throttled(go_on: ShouldContinue<'_>) -> impl FnMut() -> bool {
    let mut asked = Instant::now();
    move || {
        if asked.elapsed() < Duration::from_millis(50) {
            return true;
        }
        asked = Instant::now();
        go_on()
    }
}

/// Many keys in one buffer, one after the other.
#[derive(Default)]
pub struct Keys {
    bytes: Vec<u8>,
    /// Where each ends.
    ends: Vec<usize>,
}

impl Keys {
    /// Adds one at the end.
    pub fn push(&mut self, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.ends.push(self.bytes.len());
    }

    /// How many there are.
    pub const fn len(&self) -> usize {
        self.ends.len()
    }

    /// True when there are none.
    pub const fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The key with this number.
    pub fn get(&self, number: usize) -> Option<&[u8]> {
        let end = *self.ends.get(number)?;
        let start = number.checked_sub(1).map_or(0, |before| self.ends[before]);
        Some(&self.bytes[start..end])
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).filter_map(|number| self.get(number))
    }
}
