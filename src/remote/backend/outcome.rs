//! The arguments and results of a backend's operations.

use super::leases::{Extension, Guard};
use crate::protocol::member::State;
use crate::protocol::record::{Header, NotOurs, Record};
use crate::protocol::request::Response;
use dcc_core::model::config::Quorum;
use dcc_core::model::error::{Error, short};
use dcc_core::model::ids::NodeId;
use dcc_core::model::key::Key;
use dcc_core::model::node_set::NodeSet;
use dcc_core::model::version::Version;
use dcc_core::store::Outcome;
use dcc_core::telemetry::counters::Miss;

/// How much of a record a read fetches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetch {
    /// The header and the value.
    Value,
    /// Only the header. The record comes back with an empty value.
    Header,
}

/// The result of reading a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The newest record, which holds a value.
    Hit(Record<'static>),
    /// There is no value, or no server can tell.
    Miss(Miss),
}

/// A backend's answer to a read.
#[derive(Clone, Debug)]
pub struct ReadOutcome {
    /// What the caller gets.
    pub lookup: Lookup,
    /// Whether the near cache may keep it.
    pub is_cacheable: bool,
}

/// The results of reads that were sent ahead of another request.
pub type Reads = Vec<Result<ReadOutcome, Error>>;

/// What one replica holds for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The server.
    pub server: NodeId,
    /// The server's state.
    pub state: State,
    /// `None` if the server did not answer, `Some(None)` if it has no record.
    pub held: Option<Option<Header>>,
    /// What it holds instead of a record.
    pub other: Option<Other>,
}

impl Replica {
    /// The newest record among these replicas.
    pub fn newest(replicas: &[Self]) -> Option<Header> {
        replicas
            .iter()
            .filter_map(|replica| replica.held.flatten())
            .max_by_key(|held| held.version)
    }
}

/// Something under a key that is not a value or a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Other {
    /// The placeholder of a fill.
    Placeholder,
    /// Another program's data.
    Foreign,
}

impl Replica {
    /// A replica from its response to [`Request::Head`](crate::protocol::request::Request::Head), if it gave one.
    pub fn new(server: NodeId, state: State, response: Option<&Response>, cleared: Option<Header>) -> Self {
        let (held, other) = match response {
            Some(Response::Head(Some(header))) if header.is_placeholder() => (Some(None), Some(Other::Placeholder)),
            Some(Response::Head(header)) => (
                Some(header.filter(|of| !cleared.is_some_and(|clear| clear.clears(of)))),
                None,
            ),
            Some(Response::NotOurs) => (None, Some(Other::Foreign)),
            _ => (None, None),
        };
        Self {
            server,
            state,
            held,
            other,
        }
    }
}

/// Options of a write.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    /// How many replicas must acknowledge it. `None` uses the configured write quorum.
    pub quorum: Option<Quorum>,
    /// It repeats an earlier write, as a restore does, so it does not override a later change of the TTL.
    pub as_copy: bool,
    /// When the value was first written, in milliseconds since 1970. A clear after that time also removes this write.
    pub since_ms: Option<u64>,
    /// For fills, the guard of each write. Otherwise empty.
    pub guards: Vec<Guard>,
    /// For fills, the holder of each write's lease. Needs [`Backend::decides_on_server`](super::Backend::decides_on_server).
    pub releases: Vec<u64>,
    /// For fills, the markers that must outlive their values. Needs the same.
    pub extensions: Vec<Extension>,
    /// The writes are removes of whatever their keys hold. Needs the same.
    pub removes_current: bool,
    /// The write adds to a counter, so it must not be repeated.
    pub is_increment: bool,
}

/// What a fleet's writes leave to do for the results that depend on their keys.
#[derive(Debug, Default)]
pub struct Unsettled {
    /// The key markers to remove.
    pub markers: Vec<Vec<u8>>,
    /// The indexes of the writes that replaced a computed result and found no marker. One may have been created meanwhile.
    pub results: Vec<usize>,
}

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteOutcome {
    /// The version that was written, or tried last.
    pub version: Version,
    /// False if a newer write is stored or the condition did not hold.
    pub newest: bool,
    /// The key had a value.
    pub was_live: bool,
    /// See [`Outcome::was_numbered`].
    pub was_numbered: bool,
    /// How many servers hold the write.
    pub reached: u8,
}

impl From<WriteOutcome> for Outcome {
    fn from(
        WriteOutcome {
            newest,
            was_live,
            was_numbered,
            reached,
            ..
        }: WriteOutcome,
    ) -> Self {
        Self {
            newest,
            was_live,
            was_numbered,
            reached,
        }
    }
}

/// What a repair did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Repaired {
    /// Keys compared.
    pub keys: u64,
    /// Missed writes delivered from hints.
    pub hints: u64,
    /// Servers that were scanned to the end.
    pub scanned: NodeSet,
    /// Servers that could not be given a record that they need.
    pub lacking: NodeSet,
    /// Servers that refused a record that they need.
    pub refusing: NodeSet,
    /// All replicas of all keys agree, as far as they have memory.
    pub complete: bool,
}

/// The error for a key under this cache's prefix that another program uses.
pub fn foreign_key(server: NodeId, key: Key<'_>) -> Error {
    Error::Server {
        server,
        why: format!("{NotOurs}, under {}: choose another prefix", short(key.bytes())),
    }
}
