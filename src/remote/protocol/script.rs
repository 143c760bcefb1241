//! The Lua scripts: everything that must be atomic on a server and is not a single command.
//!
//! Each script is `scripts/common.lua` followed by its own file; the put script has a fast path before that. `simulation/fleet/server.rs` models them, and a test sends the
//! same requests to the model and to real servers.

/// A script, by its index in [`texts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub(in crate::remote) enum Script {
    /// Stores records if they are newer, with hints for the owners that miss them.
    Put,
    /// Deletes a record unless it is newer.
    Forget,
    /// Reports a fleet member's state.
    Heartbeat,
    /// Deletes delivered hints.
    Delivered,
    /// Begins or ends a resync.
    Resync,
    /// Stores a membership record if it is newer.
    StoreTopology,
    /// Takes or releases a lease.
    Lease,
    /// Replaces a record's header.
    Renew,
    /// Stores a clear marker if it is newer.
    Clear,
    /// Deletes records that the server's clear marker covers.
    Sweep,
    /// Deletes one record that a given clear covers.
    Purge,
    /// Reads a header for a fill, and stores a placeholder if there is none.
    Guard,
    /// Takes or releases the lease of a fill, and reads the header for it.
    Claim,
    /// Gives a value a new expiry time.
    Touch,
    /// Adds to a counter.
    Increment,
}

macro_rules! text {
    ($name:literal) => {
        concat!(include_str!("scripts/common.lua"), include_str!(concat!("scripts/", $name, ".lua")))
    };
}

/// The text of each, without comments and indentation, because every new connection sends all of them.
pub(in crate::remote) fn texts() -> impl Iterator<Item = String> {
    let code =
        |text: &str| text.lines().map(str::trim).filter(|line| !line.starts_with("--")).collect::<Vec<_>>().join("\n");
    SOURCES.into_iter().map(code)
}

const SOURCES: [&str; 15] = [
    concat!(include_str!("scripts/put_usual.lua"), text!("put")),
    text!("forget"),
    text!("heartbeat"),
    text!("delivered"),
    text!("resync"),
    text!("store_topology"),
    text!("lease"),
    text!("renew"),
    text!("clear"),
    text!("sweep"),
    text!("purge"),
    text!("guard"),
    text!("claim"),
    text!("touch"),
    text!("increment"),
];
