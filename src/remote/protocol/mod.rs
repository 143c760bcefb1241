//! What clients store on a server and what they ask of it: key names, the record format, requests and Lua scripts.
//! Shared by all backends, by the transport and by the simulator.
//!
//! Invariant: key names and record bytes are a released format (`docs/compatibility.md`).

pub(super) mod keyspace;
pub mod member;
pub mod record;
pub mod request;
pub(super) mod script;
