//! Decisions: conditional writes, counters and locks. `write/decisions.rs` sends them.
//!
//! ```text
//!   mandates.rs        one replica decides a key; step_back.rs hands that role over
//!   quorums.rs         a minority writes nothing, and a replica that may lack a write decides nothing
//!   disputes.rs        settles a refused decision
//!   announcements.rs   with one replica, a decision does not overwrite a write that a stand-in took
//!   counters.rs        increments
//!   lock_holders.rs    reads after a lock see the previous holder's writes
//! ```

pub(super) mod announcements;
mod counters;
pub(super) mod disputes;
pub(super) mod lock_holders;
pub(super) mod mandates;
mod quorums;
mod step_back;
