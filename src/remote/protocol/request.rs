//! ```text
//!   conversation  --[ Exchange: a server, what is asked of it ]-->  Carrier  -->  server: one script or command an ask
//!                 <-[ the same, with an answer to each, or why there is none ]--
//! ```
//! What the fleet wants of a server, in its own words, and how that reaches one. A carrier turns it into commands, or is a
//! model in virtual time that answers the same.
//!
//! Promise: each [`Request`] is one step on its server: it is done as a whole or not at all, and nothing comes between.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use super::member::{Member, MemberId, Rank};
use super::record::{Header, Record};
use crate::model::hash::KeyPrint;
use crate::model::ids::NodeId;
use crate::model::write::Condition;
use crate::wire::ServerError;

/// Bytes of a key or of a value: those of a caller, or of an answer that is passed on.
pub type Bytes<'a> = Cow<'a, [u8]>;

/// A server remembers so many keys that one other missed. When there are more, that one missed everything: to compare all
/// it has takes some seconds, and more hints than this would take longer one by one.
pub const HINTS_MAX: u64 = 10_000;

/// A timestamp of a clock that is further ahead of the server's is refused there: one wrong clock silences nobody.
pub const AHEAD_MAX_MS: u64 = 5_000;

/// A record for a server.
#[derive(Clone, Debug)]
pub struct PutRequest<'a> {
    /// Under which key.
    pub key: Bytes<'a>,
    /// The record; a tombstone for a remove.
    pub record: Record<'a>,
    /// How long the server is to keep it, from now on; `None` for ever.
    pub keep_ms: Option<u64>,
    /// On which condition.
    pub only: Condition,
    /// The timestamp is a clock's, and refused if it is more than [`AHEAD_MAX_MS`] ahead of the server's.
    pub by_clock: bool,
    /// The last clear that the sender knows: a server that missed it hears of it in the same step.
    pub cleared: Option<Header>,
    /// Owners that did not get it: the server keeps a hint for each, in the same step.
    pub missed: Vec<MemberId>,
}

impl<'a> PutRequest<'a> {
    /// A copy of what another server has.
    pub const fn copy(key: Bytes<'a>, record: Record<'a>, keep_ms: Option<u64>, cleared: Option<Header>) -> Self {
        Self { key, record, keep_ms, only: Condition::Copy, by_clock: false, cleared, missed: Vec::new() }
    }
}

/// A key and the write of it that a server missed.
pub type Hint = (Vec<u8>, Header);

/// What is asked of a server.
#[derive(Clone, Debug)]
pub enum Request<'a> {
    /// What is held under this key? [`Response::Record`].
    Read(Bytes<'a>),
    /// The same without the value. [`Response::Head`].
    Head(Bytes<'a>),
    /// Keep this if it is newer than what is held. [`Response::Put`].
    Put(PutRequest<'a>),
    /// Forget what is held under this key if it is not newer than this, and this not from before a clear. [`Response::Done`].
    Forget(Bytes<'a>, Header),
    /// Give the value under this key the second header, if it still has the first. [`Response::Renewed`].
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
    /// All that was written up to this is gone. [`Response::Cleared`] with the last clear that the server knows.
    Clear(Header),
    /// Give back the memory of those of these keys that have what was cleared. [`Response::Done`].
    Sweep(Vec<Vec<u8>>),
    /// How are you, and what do you know of these others? [`Response::Heartbeat`].
    Heartbeat(Arc<[MemberId]>),
    /// Which keys are there, from here on? [`Response::Keys`].
    Scan(u64),
    /// Some of the keys that this one missed. [`Response::Hints`].
    Hints(MemberId),
    /// It has these now: forget the hints that are not newer. [`Response::Done`].
    Brought(MemberId, Vec<Hint>),
    /// All that this one missed is about to be brought: what it misses from now on is noted anew. Of the server itself: it
    /// is about to be filled. [`Response::Done`].
    Begin(Subject, u64),
    /// What was begun with this ticket is done, if nothing was lost meanwhile. [`Response::Done`].
    End(Subject, u64),
    /// The ring document. [`Response::Topology`].
    Topology,
    /// Keep this ring document if it is newer. [`Response::Topology`] with the one that is kept.
    StoreTopology(Arc<str>),
    /// Nobody else is to do this for so many milliseconds. [`Response::Lease`].
    Lease {
        /// What.
        kind: LeaseKind,
        /// Who asks.
        holder: u64,
        /// For how long. 0 gives it back.
        ms: u64,
    },
}

/// What one process does at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaseKind {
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
    Own(u64, MemberId),
    /// That of another, which missed more than hints can tell.
    Other(MemberId),
}

/// What was held when a record came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutResult {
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
    pub member_id: MemberId,
    /// So many keys; `None` when it is not known any more which.
    pub keys: Option<u64>,
}

/// How a server is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// Its clock, in microseconds since 1970.
    pub time_us: u64,
    /// Which run of the server this is: a restart has another, and may have older memory.
    pub run: u64,
    /// In which run and seat it was last known to have all that it should.
    pub filled: Option<(u64, MemberId)>,
    /// Since when, in seconds since 1970 by its own clock.
    pub whole_since_s: u64,
    /// What others missed of what it took.
    pub missed: Vec<Missed>,
    /// The last clear that it knows.
    pub cleared: Option<Header>,
    /// The rank of its ring document; 0 when it has none.
    pub topology: Rank,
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
pub enum Response {
    /// To [`Request::Read`].
    Record(Option<Record<'static>>),
    /// To [`Request::Head`].
    Head(Option<Header>),
    /// To [`Request::Put`].
    Put(PutResult),
    /// To [`Request::Heartbeat`].
    Heartbeat(Box<Heartbeat>),
    /// To [`Request::Scan`]: keys, and where to go on; 0 at the end. A key may come twice.
    Keys(Vec<Vec<u8>>, u64),
    /// To [`Request::Hints`].
    Hints(Vec<Hint>),
    /// To [`Request::Topology`] and [`Request::StoreTopology`].
    Topology(Option<Arc<str>>),
    /// To [`Request::Clear`].
    Cleared(Header),
    /// To [`Request::Renew`]: whether it still had the first header, and has the second now.
    Renewed(bool),
    /// To [`Request::Lease`]: whether the asker has it.
    Lease(bool),
    /// It is done, or there was nothing to do.
    Done,
    /// What the key has is no record of this cache. Nothing changed.
    NotOurs,
}

/// What came back from a server.
#[derive(Clone, Debug)]
pub struct BatchReply {
    /// Changes whenever the connections to the server were made anew. A server that restarted is never on an old link: what
    /// it says counts in full only by the link by which it told how it is.
    pub link: u64,
    /// From sending to the last answer, in microseconds.
    pub took_us: u64,
    /// One for each ask, in their order.
    pub responses: Vec<Response>,
}

/// Why nothing came back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransportError {
    /// It cannot be reached. Nothing was done.
    Down,
    /// No answer came in time. What was asked may have been done, or may be done yet.
    Silent,
    /// It refuses, and says why. Nothing was done.
    Refused(Arc<ServerError>),
}

impl fmt::Display for TransportError {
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
pub struct ServerBatch<'a> {
    /// To whom.
    pub server: NodeId,
    /// What is asked.
    pub requests: Vec<Request<'a>>,
    /// What came back, once it was carried.
    pub heard: Result<BatchReply, TransportError>,
}

impl<'a> ServerBatch<'a> {
    /// A message that is yet to be carried.
    pub const fn new(server: NodeId, requests: Vec<Request<'a>>) -> Self {
        Self { server, requests, heard: Err(TransportError::Down) }
    }
}

/// Carries messages to servers. One that blocks needs no runtime: its futures are ready when they are looked at again, so that
/// whoever waits can end a conversation between two messages.
pub trait Transport {
    /// Sends all these messages at once, and waits for all answers within one timeout.
    fn execute<'a>(&'a self, batches: Vec<ServerBatch<'a>>) -> impl Future<Output = Vec<ServerBatch<'a>>>;

    /// Sends without waiting: nobody wants to know what comes of it.
    fn send_no_reply(&self, batches: Vec<ServerBatch<'_>>);

    /// These are the servers, and the numbers by which they are called.
    fn set_members(&self, members: &[Member]);

    /// Waits.
    fn sleep(&self, ms: u64) -> impl Future<Output = ()>;

    /// The time by this process's clock, in microseconds since 1970. It may be wrong, but it never goes back, and it goes on
    /// while the process is stopped or the machine sleeps.
    fn now_us(&self) -> u64;

    /// A number that nobody else has.
    fn ticket(&self) -> u64;
}

impl Request<'_> {
    /// Whether it may be done a second time, when nobody knows if it was done: then the answer is the same, but for what a remove
    /// found, and whether a condition held.
    pub fn may_be_repeated(&self) -> bool {
        match self {
            Self::Put(put) => !put.only.is_condition() && !put.record.header.is_remove(),
            Self::Read(_)
            | Self::Head(_)
            | Self::Clear(_)
            | Self::Sweep(_)
            | Self::Heartbeat(_)
            | Self::Scan(_)
            | Self::Hints(_)
            | Self::Topology => true,
            _ => false,
        }
    }

    /// The same with bytes of its own.
    pub fn into_owned(self) -> Request<'static> {
        let own = |bytes: Bytes<'_>| Cow::Owned(bytes.into_owned());
        match self {
            Self::Read(key) => Request::Read(own(key)),
            Self::Head(key) => Request::Head(own(key)),
            Self::Put(put) => {
                let PutRequest { key, record, keep_ms, only, by_clock, cleared, missed } = put;
                Request::Put(PutRequest {
                    key: own(key),
                    record: record.into_owned(),
                    keep_ms,
                    only,
                    by_clock,
                    cleared,
                    missed,
                })
            }
            Self::Forget(key, upto) => Request::Forget(own(key), upto),
            Self::Renew { key, held, header, keep_ms } => Request::Renew { key: own(key), held, header, keep_ms },
            Self::Clear(header) => Request::Clear(header),
            Self::Sweep(keys) => Request::Sweep(keys),
            Self::Heartbeat(member_ids) => Request::Heartbeat(member_ids),
            Self::Scan(from) => Request::Scan(from),
            Self::Hints(member_id) => Request::Hints(member_id),
            Self::Brought(member_id, hints) => Request::Brought(member_id, hints),
            Self::Begin(subject, ticket) => Request::Begin(subject, ticket),
            Self::End(subject, ticket) => Request::End(subject, ticket),
            Self::Topology => Request::Topology,
            Self::StoreTopology(text) => Request::StoreTopology(text),
            Self::Lease { kind, holder, ms } => Request::Lease { kind, holder, ms },
        }
    }
}
