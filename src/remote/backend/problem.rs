//! What a backend has found wrong with a server, beyond what its connection reports.

use std::fmt;
use std::sync::Arc;

use crate::model::shown::Shown;
use crate::wire::ServerError;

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
    /// It does not report its time.
    NoTime,
    /// It holds the membership record of a fleet that it is not a member of. Holds that fleet's addresses.
    ForeignFleet(Vec<String>),
}

impl Problem {
    /// Whether the server stays unusable until an operator acts.
    pub const fn is_permanent(&self) -> bool {
        matches!(self, Self::ForeignFleet(_))
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unavailable(error) => write!(f, "it serves no requests at the moment ({})", Shown(&error.said)),
            Self::NoSlots => f.write_str("it is a cluster node without any slots: create the cluster, or set cluster-enabled no"),
            Self::NoPrimary(answers) => write!(f, "no Sentinel names a primary ({answers})"),
            Self::NoTime => f.write_str(
                "TIME is unavailable, so writes are ordered by each client's own clock: keep the clients' clocks in sync",
            ),
            Self::ForeignFleet(addresses) => write!(
                f,
                "it holds the member list of a fleet that it does not belong to ({}), as after restoring a backup or \
                 leaving it. That fleet was not contacted. To start a new cache here, use another prefix or delete \
                 the key <prefix>~ring on this server (dcc:~ring with the default prefix). To use that fleet, \
                 connect to one of its members",
                Shown(&addresses.join(", "))
            ),
        }
    }
}
