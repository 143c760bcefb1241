//! The remote engine: a cache on Valkey or Redis servers.
//!
//! ```text
//!   engine.rs, store.rs                     `Servers`: events, reports and background threads; runs the operations
//!   client/                                 every operation, the near cache and recovery: the same on every backend
//!   backend/                                the `Backend` trait: where a key lives and how it is replicated
//!     deployment/                           a single server, Sentinel or a Cluster; the servers replicate
//!     fleet/                                independent servers; the clients replicate
//!     selection.rs                          which of the two a cache uses
//!   protocol/                               requests, records, key names, scripts, and the `Transport` trait
//!     transport/                            RESP over sockets; the simulator has its own transports
//! ```
//!
//! Every operation is written once, as an `async` function that needs no runtime. A thread runs it with `block_on`, an
//! event loop with the `LocalExecutor`, and the simulator in virtual time. From `client/` down to `protocol/`, no code reads
//! a clock, opens a socket or starts a thread.

#![forbid(unsafe_code)]

mod audit;
pub mod backend;
pub mod background;
pub mod client;
pub mod connect;
pub mod deployment;
pub mod engine;
mod events;
pub mod executor;
mod explain;
pub mod fleet;
mod invalidation;
pub mod near;
mod nodes;
mod observe;
pub mod protocol;
pub mod publisher;
pub mod restore;
pub mod save;
mod selection;
mod status;
mod store;
mod summaries;
pub mod survey;
pub mod transport;

/// URLs and credentials, as [`engine::Servers::connect_to`] takes them.
pub mod targets {
    pub use dcc_resp::wire::{CredentialProvider, Credentials, Target, mask_urls, parse_urls, split_urls};
}
