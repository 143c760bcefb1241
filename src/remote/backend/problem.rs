//! What a backend has found wrong with a server, beyond what its connection reports.

use std::fmt;
use std::sync::Arc;

use crate::protocol::member::WrongServer;
use dcc_model::escape::Escaped;
use dcc_resp::wire::ServerError;

/// A problem with a server. `Display` says what is wrong and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Problem {
    /// It answers `CLUSTERDOWN` or `LOADING`.
    Unavailable(Arc<ServerError>),
    /// It is a cluster node that knows of no assigned slot.
    NoSlots,
    /// No Sentinel has named a primary. Holds each Sentinel's answer.
    NoPrimary(String),
    /// It has the address of a cluster's primary, but is not a node of that cluster.
    ForeignNode,
    /// It is a primary that has lost contact with its cluster, where a failover has happened since.
    Isolated,
    /// A cluster has announced its address, and it has never answered there.
    AnnouncedByCluster,
    /// A Sentinel has announced its address, and it has never answered there.
    AnnouncedBySentinel,
    /// It does not report its time.
    NoTime,
    /// It holds the membership record of a fleet that it is not a member of. Holds that fleet's addresses.
    ForeignFleet(Vec<String>),
    /// Its membership record does not list its address, and it has never been in sync. Holds that record's addresses.
    UnconfirmedMember(Vec<String>),
    /// A server of its fleet holds a membership record in the format of a later release.
    LaterFormat,
    /// Its address leads to another server than the fleet's member.
    WrongServer(WrongServer),
}

impl Problem {
    /// Whether the client has never reached an address that was announced to it.
    pub const fn is_announced_address(&self) -> bool {
        matches!(self, Self::AnnouncedByCluster | Self::AnnouncedBySentinel)
    }

    /// Whether the server stays unusable until an operator acts.
    pub const fn is_permanent(&self) -> bool {
        matches!(self, Self::ForeignFleet(_) | Self::LaterFormat)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unavailable(error) => write!(f, "it serves no requests at the moment ({})", Escaped(&error.said)),
            Self::WrongServer(wrong) => wrong.fmt(f),
            Self::NoSlots => f.write_str("it is a cluster node without any slots: create the cluster, or set cluster-enabled no"),
            Self::NoPrimary(answers) => write!(f, "no Sentinel names a primary ({answers})"),
            Self::ForeignNode => f.write_str(
                "a server that is not part of this cluster has taken this address, and is not used. If the cluster was \
                 replaced on purpose, stop its old nodes or restart this process",
            ),
            Self::Isolated => f.write_str("it has lost contact with the rest of its cluster, and may have been replaced"),
            Self::AnnouncedByCluster => f.write_str(
                "the cluster announced this address, and this process has never reached it. If the node runs, make it \
                 announce an address that clients can reach (cluster-announce-ip, cluster-announce-port, \
                 cluster-announce-hostname)",
            ),
            Self::AnnouncedBySentinel => f.write_str(
                "a Sentinel announced this address, and this process has never reached it. If the server runs, give \
                 the Sentinels an address that clients can reach (sentinel monitor, replica-announce-ip)",
            ),
            Self::NoTime => f.write_str(
                "TIME is unavailable, so writes are ordered by each client's own clock: keep the clients' clocks in sync",
            ),
            Self::LaterFormat => f.write_str(
                "a newer release has written the fleet's member list, and this one would place keys differently: \
                 upgrade distributed-consistent-cache",
            ),
            Self::UnconfirmedMember(addresses) => write!(
                f,
                "it holds the member list of a fleet that it does not belong to under this address ({}). A member is \
                 recognised on another route only after its resync: connect to a listed address. If it is no member, \
                 use another prefix or delete the key <prefix>~ring on it",
                Escaped(&addresses.join(", "))
            ),
            Self::ForeignFleet(addresses) => write!(
                f,
                "it holds the member list of a fleet that it does not belong to ({}), as after restoring a backup or \
                 leaving it. That fleet was not contacted. To start a new cache here, use another prefix or delete \
                 the key <prefix>~ring on this server (dcc:~ring with the default prefix). To use that fleet, \
                 connect to one of its members",
                Escaped(&addresses.join(", "))
            ),
        }
    }
}
