//! Deterministic simulation: runs the real code under seeded fault injection. The same seed always gives the same run.
//! ```text
//!   seed  ->  swarm: sizes, faults, calls  ->  world: real nodes, faulty network, virtual time  ->  oracle: checks invariants
//!                     ^                                                                             |
//!                     +------------------- shrink: fewer faults that still fail  <------------------+
//! ```

#[cfg(feature = "fleet")]
mod client;
#[cfg(feature = "fleet")]
pub mod deployment;
#[cfg(feature = "fleet")]
pub mod fleet;
pub mod oracle;
mod shrink;
pub mod swarm;
#[cfg(feature = "fleet")]
mod tasks;
pub mod world;

pub use oracle::Violation;
pub use shrink::shrink;
pub use swarm::{Options, Trial, run, run_until_over, run_with, trial};
pub use world::{Counts, Fault, Operation, World};
