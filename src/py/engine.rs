//! ```text
//!   Engine  =  nodes in this process  |  servers          both are a Store
//! ```
//! Which engine keeps the entries of a cache: one match at the door, so that a get of nodes asks nobody else.

use std::sync::Arc;

use crate::embedded::cluster::Cluster;
use crate::embedded::runtime::embedded::Embedded;
use crate::observe::Observe;
use crate::remote::engine::Servers;
use crate::store::Store;
use crate::telemetry::counters::Counters;

/// What keeps the entries.
#[derive(Clone)]
pub(super) enum Engine {
    /// Nodes in this process. They are asked with the GIL held, because most answers take less than letting go of it.
    Nodes(Arc<Cluster<Embedded>>),
    /// Valkey or Redis servers: never waited for with the GIL.
    Servers(Arc<Servers>),
}

impl Engine {
    /// As what every engine is.
    #[inline]
    pub(super) fn store(&self) -> &dyn Store {
        match self {
            Self::Nodes(cluster) => &**cluster,
            Self::Servers(servers) => &**servers,
        }
    }

    /// As what can be looked at.
    pub(super) fn observed(&self) -> Arc<dyn Observe> {
        match self {
            Self::Nodes(cluster) => Arc::<Cluster<Embedded>>::clone(cluster),
            Self::Servers(servers) => Arc::<Servers>::clone(servers),
        }
    }

    /// What is counted of calls.
    #[inline]
    pub(super) fn counters(&self) -> &Counters {
        match self {
            Self::Nodes(cluster) => cluster.counters(),
            Self::Servers(servers) => servers.counters(),
        }
    }
}
