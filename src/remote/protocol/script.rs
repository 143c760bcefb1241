//! ```text
//!   scripts/common.lua + scripts/put.lua  ->  one text, which a server calls by its digest
//! ```
//! What must be one step on a server and is no single command there. The texts are the rules; what they do is modelled in
//! `simulation/fleet/server.rs`, and both are asked the same in a test.

/// A script, by its place among [`TEXTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub(in crate::remote) enum Script {
    /// Records, each put if it is newer, with hints for who misses them.
    Put,
    /// A key, unless it has something newer.
    Forget,
    /// How the server is.
    Heartbeat,
    /// Hints of what was brought.
    Brought,
    /// Everything is about to be compared, or was.
    Mend,
    /// The ring document, if it is newer.
    Keep,
    /// Who may repair.
    Lease,
    /// Another header for a record, whose value stays.
    Renew,
    /// A clear, if it is newer.
    Clear,
    /// Keys that have what was cleared.
    Sweep,
}

macro_rules! text {
    ($name:literal) => {
        concat!(include_str!("scripts/common.lua"), include_str!(concat!("scripts/", $name, ".lua")))
    };
}

/// The text of each.
pub(in crate::remote) const TEXTS: [&str; 10] = [
    text!("put"),
    text!("forget"),
    text!("beat"),
    text!("brought"),
    text!("mend"),
    text!("keep"),
    text!("lease"),
    text!("renew"),
    text!("clear"),
    text!("sweep"),
];
