//! What clients store on a server and what they ask of it: key names, the record format, requests and Lua scripts.
//! Shared by all backends, by the transport and by the simulator.
//!
//! Invariant: key names and record bytes are a released format (`docs/compatibility.md`).

pub mod budget;
pub mod dependency;
pub mod durability;
pub mod edit;
pub mod eviction;
pub mod keyspace;
pub mod mandate;
pub mod member;
pub mod monitoring;
pub mod progress;
pub mod put;
pub mod record;
mod reports;
pub mod request;
pub(super) mod script;
pub mod slot;
pub mod transport;
