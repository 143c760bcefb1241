//! ```text
//!   conversation  --[ Exchange: a server, what is asked of it ]-->  Carrier  -->  server: one script or command an ask
//!                 <-[ the same, with an answer to each, or why there is none ]--
//! ```
//! What the fleet wants of a server, in its own words, and how that reaches one. A carrier turns it into commands, or is a
//! model in virtual time that answers the same.
//!
//! Promise: each [`Ask`] is one step on its server: it is done as a whole or not at all, and nothing comes between.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use super::document::{Member, Rank, Seat};
use super::record::{Header, Record};
use crate::model::hash::KeyPrint;
use crate::model::ids::NodeId;
use crate::model::write::Only;
use crate::wire::Refusal;

/// Bytes of a key or of a value: those of a caller, or of an answer that is passed on.
pub type Bytes<'a> = Cow<'a, [u8]>;

/// A server remembers so many keys that one other missed. When there are more, that one missed everything: to compare all
/// it has takes some seconds, and more hints than this would take longer one by one.
pub const HINTS_MAX: u64 = 10_000;

/// A timestamp of a clock that is further ahead of the server's is refused there: one wrong clock silences nobody.
pub const AHEAD_MAX_MS: u64 = 5_000;

/// A record for a server.
#[derive(Clone, Debug)]
pub struct Put<'a> {
    /// Under which key.
    pub key: Bytes<'a>,
    /// The record; a tombstone for a remove.
    pub record: Record<'a>,
    /// How long the server is to keep it, from now on; `None` for ever.
    pub keep_ms: Option<u64>,
    /// On which condition.
    pub only: Only,
    /// The timestamp is a clock's, and refused if it is more than [`AHEAD_MAX_MS`] ahead of the server's.
    pub by_clock: bool,
    /// The last clear that the sender knows: a server that missed it hears of it in the same step.
    pub cleared: Option<Header>,
    /// Owners that did not get it: the server keeps a hint for each, in the same step.
    pub missed: Vec<Seat>,
}

impl<'a> Put<'a> {
    /// A copy of what another server has.
    pub const fn copy(key: Bytes<'a>, record: Record<'a>, keep_ms: Option<u64>, cleared: Option<Header>) -> Self {
        Self { key, record, keep_ms, only: Only::Copy, by_clock: false, cleared, missed: Vec::new() }
    }
}

/// A key and the write of it that a server missed.
pub type Hint = (Vec<u8>, Header);

/// What is asked of a server.
#[derive(Clone, Debug)]
pub enum Ask<'a> {
    /// What is held under this key? [`Answer::Record`].
    Read(Bytes<'a>),
    /// The same without the value. [`Answer::Head`].
    Head(Bytes<'a>),
    /// Keep this if it is newer than what is held. [`Answer::Put`].
    Put(Put<'a>),
    /// Forget what is held under this key if it is not newer than this, and this not from before a clear. [`Answer::Done`].
    Forget(Bytes<'a>, Header),
    /// Give the value under this key the second header, if it still has the first. [`Answer::Renewed`].
    Renew {
        /// Under which key.
        key: Bytes<'a>,
        /// What it has.
        held: Header,
        /// What it is given.
        header: Header,
        /// How long the server is to keep it, from now on; `None` for ever.
        keep_ms: Option<u64>,
    },
    /// All that was written up to this is gone. [`Answer::Cleared`] with the last clear that the server knows.
    Clear(Header),
    /// Give back the memory of those of these keys that have what was cleared. [`Answer::Done`].
    Sweep(Vec<Vec<u8>>),
    /// How are you, and what do you know of these others? [`Answer::Beat`].
    Beat(Arc<[Seat]>),
    /// Which keys are there, from here on? [`Answer::Keys`].
    Walk(u64),
    /// Some of the keys that this one missed. [`Answer::Hints`].
    Hints(Seat),
    /// It has these now: forget the hints that are not newer. [`Answer::Done`].
    Brought(Seat, Vec<Hint>),
    /// All that this one missed is about to be brought: what it misses from now on is noted anew. Of the server itself: it
    /// is about to be filled. [`Answer::Done`].
    Begin(Subject, u64),
    /// What was begun with this ticket is done, if nothing was lost meanwhile. [`Answer::Done`].
    End(Subject, u64),
    /// The ring document. [`Answer::Document`].
    Document,
    /// Keep this ring document if it is newer. [`Answer::Document`] with the one that is kept.
    KeepDocument(Arc<str>),
    /// Nobody else is to do this for so many milliseconds. [`Answer::Lease`].
    Lease {
        /// What.
        errand: Errand,
        /// Who asks.
        holder: u64,
        /// For how long. 0 gives it back.
        ms: u64,
    },
}

/// What one process does at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Errand {
    /// It computes the value of this key, which all miss.
    Fill(KeyPrint),
    /// It compares what servers have.
    Repair,
    /// It makes the next ring document.
    Change,
}

/// Whose memory is compared with the others'.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The server's own, which may have lost something: it runs this time under this number, in this seat.
    Own(u64, Seat),
    /// That of another, which missed more than hints can tell.
    Other(Seat),
}

/// What was held when a record came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// This, or nothing. The record was kept if it is newer.
    Before(Option<Header>),
    /// The server has no room. A value that was older is gone: no answer is better than an old one.
    NoRoom,
    /// The timestamp is too far ahead of the server's clock. Nothing changed.
    Ahead,
    /// The condition does not hold: the key has this. Nothing changed.
    Unmet(Option<Header>),
    /// This clear is newer than the record, or than the timestamp that a clock gave it. Nothing changed.
    Cleared(Header),
}

/// What a server missed, as another tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missed {
    /// Who.
    pub seat: Seat,
    /// So many keys; `None` when it is not known any more which.
    pub keys: Option<u64>,
}

/// How a server is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Beat {
    /// Its clock, in microseconds since 1970.
    pub time_us: u64,
    /// Which run of the server this is: a restart has another, and may have older memory.
    pub run: u64,
    /// In which run and seat it was last known to have all that it should.
    pub filled: Option<(u64, Seat)>,
    /// Since when, in seconds since 1970 by its own clock.
    pub whole_since_s: u64,
    /// What others missed of what it took.
    pub missed: Vec<Missed>,
    /// The last clear that it knows.
    pub cleared: Option<Header>,
    /// The rank of its ring document; 0 when it has none.
    pub document: Rank,
    /// It need not evict to keep more.
    pub has_room: bool,
    /// What it says of its memory; nothing when the user may not ask.
    pub memory: Option<Memory>,
}

/// The memory of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Bytes that it uses.
    pub bytes_used: u64,
    /// Bytes that it may use (`maxmemory`); 0 for as many as there are.
    pub bytes_max: u64,
    /// What it does when these are used (`maxmemory-policy`).
    pub policy: String,
}

impl Memory {
    /// Whether it can keep more without evicting: a twentieth is left.
    pub const fn has_room(&self) -> bool {
        self.bytes_max == 0 || self.bytes_used <= self.bytes_max - self.bytes_max / 20
    }
}

/// What a server answers.
#[derive(Clone, Debug)]
pub enum Answer {
    /// To [`Ask::Read`].
    Record(Option<Record<'static>>),
    /// To [`Ask::Head`].
    Head(Option<Header>),
    /// To [`Ask::Put`].
    Put(Kept),
    /// To [`Ask::Beat`].
    Beat(Box<Beat>),
    /// To [`Ask::Walk`]: keys, and where to go on; 0 at the end. A key may come twice.
    Keys(Vec<Vec<u8>>, u64),
    /// To [`Ask::Hints`].
    Hints(Vec<Hint>),
    /// To [`Ask::Document`] and [`Ask::KeepDocument`].
    Document(Option<Arc<str>>),
    /// To [`Ask::Clear`].
    Cleared(Header),
    /// To [`Ask::Renew`]: whether it still had the first header, and has the second now.
    Renewed(bool),
    /// To [`Ask::Lease`]: whether the asker has it.
    Lease(bool),
    /// It is done, or there was nothing to do.
    Done,
    /// What the key has is no record of this cache. Nothing changed.
    NotOurs,
}

/// What came back from a server.
#[derive(Clone, Debug)]
pub struct Heard {
    /// Changes whenever the connections to the server were made anew. A server that restarted is never on an old link: what
    /// it says counts in full only by the link by which it told how it is.
    pub link: u64,
    /// From sending to the last answer, in microseconds.
    pub took_us: u64,
    /// One for each ask, in their order.
    pub answers: Vec<Answer>,
}

/// Why nothing came back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unanswered {
    /// It cannot be reached. Nothing was done.
    Down,
    /// No answer came in time. What was asked may have been done, or may be done yet.
    Silent,
    /// It refuses, and says why. Nothing was done.
    Refused(Arc<Refusal>),
}

impl fmt::Display for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down => f.write_str("it cannot be reached"),
            Self::Silent => f.write_str("it does not answer in time"),
            Self::Refused(refusal) => refusal.fmt(f),
        }
    }
}

/// One message to one server, and what came of it.
#[derive(Clone, Debug)]
pub struct Exchange<'a> {
    /// To whom.
    pub server: NodeId,
    /// What is asked.
    pub asks: Vec<Ask<'a>>,
    /// What came back, once it was carried.
    pub heard: Result<Heard, Unanswered>,
}

impl<'a> Exchange<'a> {
    /// A message that is yet to be carried.
    pub const fn new(server: NodeId, asks: Vec<Ask<'a>>) -> Self {
        Self { server, asks, heard: Err(Unanswered::Down) }
    }
}

/// Carries messages to servers. One that blocks needs no runtime: its futures are ready when they are looked at again, so that
/// whoever waits can end a conversation between two messages.
pub trait Carrier {
    /// Sends all these messages at once, and waits for all answers within one timeout.
    fn exchange<'a>(&'a self, exchanges: Vec<Exchange<'a>>) -> impl Future<Output = Vec<Exchange<'a>>>;

    /// Sends without waiting: nobody wants to know what comes of it.
    fn tell(&self, exchanges: Vec<Exchange<'_>>);

    /// These are the servers, and the numbers by which they are called.
    fn meet(&self, members: &[Member]);

    /// Waits.
    fn rest(&self, ms: u64) -> impl Future<Output = ()>;

    /// The time by this process's clock, in microseconds since 1970. It may be wrong, but it never goes back, and it goes on
    /// while the process is stopped or the machine sleeps.
    fn now_us(&self) -> u64;

    /// A number that nobody else has.
    fn ticket(&self) -> u64;
}

impl Ask<'_> {
    /// Whether it may be done a second time, when nobody knows if it was done: then the answer is the same, but for what a remove
    /// found, and whether a condition held.
    pub fn may_be_repeated(&self) -> bool {
        match self {
            Self::Put(put) => !put.only.is_condition() && !put.record.header.is_remove(),
            Self::Read(_)
            | Self::Head(_)
            | Self::Clear(_)
            | Self::Sweep(_)
            | Self::Beat(_)
            | Self::Walk(_)
            | Self::Hints(_)
            | Self::Document => true,
            _ => false,
        }
    }

    /// The same with bytes of its own.
    pub fn into_owned(self) -> Ask<'static> {
        let own = |bytes: Bytes<'_>| Cow::Owned(bytes.into_owned());
        match self {
            Self::Read(key) => Ask::Read(own(key)),
            Self::Head(key) => Ask::Head(own(key)),
            Self::Put(put) => {
                let Put { key, record, keep_ms, only, by_clock, cleared, missed } = put;
                Ask::Put(Put { key: own(key), record: record.into_owned(), keep_ms, only, by_clock, cleared, missed })
            }
            Self::Forget(key, upto) => Ask::Forget(own(key), upto),
            Self::Renew { key, held, header, keep_ms } => Ask::Renew { key: own(key), held, header, keep_ms },
            Self::Clear(header) => Ask::Clear(header),
            Self::Sweep(keys) => Ask::Sweep(keys),
            Self::Beat(seats) => Ask::Beat(seats),
            Self::Walk(from) => Ask::Walk(from),
            Self::Hints(seat) => Ask::Hints(seat),
            Self::Brought(seat, hints) => Ask::Brought(seat, hints),
            Self::Begin(subject, ticket) => Ask::Begin(subject, ticket),
            Self::End(subject, ticket) => Ask::End(subject, ticket),
            Self::Document => Ask::Document,
            Self::KeepDocument(text) => Ask::KeepDocument(text),
            Self::Lease { errand, holder, ms } => Ask::Lease { errand, holder, ms },
        }
    }
}
