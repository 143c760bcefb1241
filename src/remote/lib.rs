//! The remote engine: a cache on Valkey or Redis servers.
//!
//! ```text
//!   engine.rs, store.rs, nodes.rs   `Servers`, which runs the operations; connect.rs creates it
//!     background.rs, tracking.rs    its threads: the heartbeat, and the invalidation listeners
//!     members.rs                    adding and removing servers; placement.rs changes zones and replicas
//!     reports/, snapshots/          status, statistics and events; save and restore
//!     stalls.rs                     whether a framework backend should wait for a silent server
//!   client/                         every operation, the same on every backend
//!   backend/                        the `Backend` trait: where a key lives and how it is replicated
//!     deployment/                   a single server, Sentinel or a Cluster; the servers replicate
//!     fleet/                        independent servers; the clients replicate
//!     selection.rs                  which of the two a cache uses
//!   near/                           the client-side cache
//!   recovery/                       the invalidation journal; detection of restarts and failovers
//!   protocol/                       requests, records, key names, scripts, and the `Transport` trait
//!     transport/                    RESP over sockets; the simulator has its own transports
//! ```
//!
//! Every operation is written once, as an `async` function that needs no runtime. A thread runs it with `block_on`, an
//! event loop with the `LocalExecutor`, and the simulator in virtual time. From `client/` down to `protocol/`, no code
//! reads a clock, opens a socket or starts a thread.

#![forbid(unsafe_code)]

pub mod backend;
pub mod background;
pub mod client;
pub mod connect;
pub mod deployment;
pub mod engine;
pub mod executor;
pub mod fleet;
mod members;
pub mod near;
mod nodes;
pub mod placement;
pub mod protocol;
pub mod recovery;
pub mod reports;
pub mod selection;
pub mod snapshots;
mod stalls;
mod store;
mod tracking;
pub mod transport;

/// URLs and credentials, as [`engine::Servers::connect_to`] takes them.
pub mod targets {
    pub use dcc_resp::wire::{
        CredentialProvider, Credentials, Endpoint, Target, Verification, mask_urls, parse_urls, share_database,
        split_urls,
    };
}
