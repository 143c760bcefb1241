//! The fleet simulator: real clients and modelled servers under deterministic, seeded fault injection.
//! ```text
//!   seed  ->  a plan: servers, clients, faults  ->  world: real Fleets, modelled servers  ->  oracle: checks invariants
//! ```

mod calls;
pub mod day;
pub mod direct;
mod ending;
pub mod happening;
pub mod hearing;
mod listening;
pub mod network;
pub mod oracle;
pub mod server;
pub mod world;

pub use day::{run, tell};
