//! A snapshot of a backend's servers, for status reports, scans and invalidation listeners. Not for the hot path.

use super::Problem;
use crate::protocol::member::{Member, RebalanceRole, State};
use crate::protocol::request::{Memory, MetadataKey};
use dcc_core::model::error::Error;
use dcc_core::model::ids::NodeId;
use dcc_core::model::node_set::NodeSet;

/// The servers of a cache at one moment.
#[derive(Clone, Debug)]
pub struct Roster {
    /// Grows with each change of the topology. 0 until the topology is known.
    pub revision: u32,
    /// How many servers the client writes each entry to.
    pub replicas: u8,
    /// The number of partitions.
    pub partitions: u16,
    /// How long tombstones are kept.
    pub tombstone_ms: u64,
    /// The servers, by ascending id.
    pub servers: Vec<ServerState>,
}

/// What the last heartbeat found out about a server.
#[derive(Clone, Debug)]
pub struct ServerState {
    /// Its id and address.
    pub member: Member,
    /// How far its data can be trusted.
    pub state: State,
    /// What the backend has found wrong with it.
    pub problem: Option<Problem>,
    /// A hash of its `run_id`, which changes when it restarts. 0 if unknown.
    pub run: u64,
    /// Its memory, if it reports that.
    pub memory: Option<Memory>,
    /// Its metadata key. `None` if it owns the slot of none.
    pub metadata: Option<MetadataKey>,
    /// Writes that it missed and that other servers hold hints for. `None` if the number is unknown.
    pub missed: Option<u64>,
    /// How far its clock is ahead of the other servers', in microseconds.
    pub skew_us: i64,
}

impl ServerState {
    /// The server's number.
    pub const fn id(&self) -> NodeId {
        self.member.member_id.id
    }
}

impl Roster {
    /// The servers that are not known to be down.
    pub fn up(&self) -> impl Iterator<Item = &ServerState> {
        self.servers.iter().filter(|server| server.state > State::Down)
    }

    /// The servers that have answered their last heartbeat. Any other address may lead to another cluster, and gets no
    /// write.
    pub(crate) fn confirmed(&self) -> impl Iterator<Item = &ServerState> {
        self.servers.iter().filter(|server| server.state > State::Unheard)
    }

    /// Whether keys are being moved between servers.
    pub fn is_rebalancing(&self) -> bool {
        self.servers
            .iter()
            .any(|server| server.member.role != RebalanceRole::Stays)
    }

    /// Checks that every key has a replica on one of the `scanned` servers.
    ///
    /// # Errors
    /// [`Error::Server`] with the text `why`, for a server that was not scanned.
    pub(crate) fn check_covered(&self, scanned: NodeSet, why: &str) -> Result<(), Error> {
        let mut missing = self
            .servers
            .iter()
            .map(ServerState::id)
            .filter(|id| !scanned.contains(*id));

        match (missing.next(), missing.count()) {
            (Some(server), more) if more + 1 >= usize::from(self.replicas) => Err(Error::Server {
                server,
                why: why.to_owned(),
            }),
            _ => Ok(()),
        }
    }
}
