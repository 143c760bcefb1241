//! What a client keeps so that no invalidation is lost: its own recent writes, each server's history, and the epoch.
//!
//! Backends feed this state from their heartbeats. `client/recovery.rs` acts on it, and has the rules. Terms:
//!
//! - A write is *retried* if it has failed, and *replayed* if a server may have lost it. *Repeated* means either.
//! - A server's *history* lasts from one restart or failover to the next.
//! - The *watermark* is a counter in a server's metadata key. A process advances it when it ends.
//! - A record's *timestamp* orders the writes of its key, and may be the caller's version number. Its *write time* is
//!   always a clock time, and decides whether a clear removes it.
//! - A *sum* is the result of an increment, and a *swap* is a compare-and-set.

mod checkpoints;
pub mod delivery;
pub(crate) mod epoch;
pub(crate) mod failed_puts;
pub(crate) mod history;
pub mod invalidation;
pub mod journal;
pub(crate) mod observation;
pub(crate) mod quarantine;
