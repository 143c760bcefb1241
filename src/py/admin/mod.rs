//! Administration and monitoring: event callbacks, the metrics server, single nodes, server checks and snapshots.

pub(crate) mod events;
pub(crate) mod http;
pub(crate) mod monitor;
pub(crate) mod node;
pub(crate) mod placement;
pub(crate) mod servers;
pub(crate) mod snapshot;
