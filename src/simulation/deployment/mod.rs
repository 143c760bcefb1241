//! The deployment simulator: real clients of a modelled single server, Sentinel service or cluster, in virtual time.
//!
//! ```text
//!   plan.rs                    a seed chooses the topology, the clients, their calls and the faults
//!   nodes.rs, faults.rs        roles, slots and redirects; migrations, failovers and outages
//!   network.rs, listeners.rs   the clients' transport, and their invalidation streams
//!   world.rs, calls.rs         the event loop, and the clients' tasks
//!   oracle.rs, history.rs      the invariants D1 to D7, and the calls that they are checked on
//!   losses.rs                  when a lost invalidation must be in force again
//! ```
//!
//! Invariant: the same seed gives the same run.

mod calls;
mod event;
mod faults;
mod history;
mod listeners;
mod losses;
mod network;
mod nodes;
mod oracle;
mod plan;
mod tracking;
mod world;

use super::{Counts, Violation};
use world::World;

/// Runs one seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64) -> Result<Counts, Violation> {
    Violation::or_panic(|| World::new(seed, false).run().0)?
}

/// Runs one seed like [`run`], and also returns a log of its faults, messages and calls.
pub fn run_with_log(seed: u64) -> (Result<Counts, Violation>, Vec<String>) {
    World::new(seed, true).run()
}
