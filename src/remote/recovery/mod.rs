//! What a client keeps so that no invalidation is lost: its own recent writes, each server's history, and the epoch.
//!
//! Backends feed this state from their heartbeats. `client/recovery.rs` acts on it, and has the rules.

mod checkpoints;
pub mod delivery;
pub(crate) mod epoch;
pub(crate) mod failed_puts;
pub(crate) mod history;
pub mod invalidation;
pub mod journal;
pub(crate) mod observation;
pub(crate) mod quarantine;
