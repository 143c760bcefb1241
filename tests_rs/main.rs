//! Tests of the crate from outside, one file per promise.

// The extension module has an allocator of its own, and a program has one.
#[cfg(not(feature = "python"))]
mod allocator;
mod believed;
mod clears;
mod clocks;
#[cfg(all(feature = "fleet", unix))]
mod connecting;
mod convergence;
#[cfg(feature = "fleet")]
mod deployment;
mod dictionaries;
#[cfg(all(feature = "fleet", unix))]
mod event_loop;
mod expiry;
#[cfg(feature = "fleet")]
mod fleet;
#[cfg(feature = "fleet")]
mod fleet_rules;
#[cfg(all(feature = "fleet", unix))]
mod fleet_servers;
mod gauges;
mod lattice;
mod layers;
mod mistakes;
mod moves;
mod names;
mod near;
mod node_memory;
mod noticed;
mod operations;
mod outgrown;
mod packing;
mod placement;
#[cfg(all(feature = "fleet", unix))]
mod pretenders;
mod public_api;
mod recency;
#[cfg(feature = "fleet")]
mod recovery;
#[cfg(feature = "fleet")]
mod resp;
mod scans;
#[cfg(feature = "monitor")]
mod served;
#[cfg(all(feature = "fleet", unix))]
mod servers;
mod signing;
mod simulation;
mod snapshot;
mod ties;
mod typed_values;
mod values;
#[cfg(all(feature = "fleet", unix))]
mod wire;
