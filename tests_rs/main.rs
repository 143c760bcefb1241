//! Integration tests of the crate, one file per subject.

// The extension module sets its own global allocator, and a program can have only one.
#[cfg(not(feature = "python"))]
mod allocator;
mod clears;
mod clocks;
mod compression;
#[cfg(all(feature = "fleet", unix))]
mod connecting;
mod convergence;
#[cfg(feature = "fleet")]
mod deployment;
mod dictionaries;
#[cfg(all(feature = "fleet", unix))]
mod encodings;
#[cfg(all(feature = "fleet", unix))]
mod event_loop;
mod expiry;
#[cfg(all(feature = "fleet", unix))]
mod fake_servers;
#[cfg(feature = "fleet")]
mod fills;
#[cfg(feature = "fleet")]
mod fleet;
#[cfg(feature = "fleet")]
mod fleet_rules;
#[cfg(all(feature = "fleet", unix))]
mod fleet_servers;
mod gauges;
mod lattice;
mod layers;
mod lock_waits;
mod metadata_overflow;
#[cfg(feature = "monitor")]
mod monitor_http;
mod near;
mod node_memory;
mod node_operations;
mod placement;
mod public_api;
mod rare_cases;
mod rebalancing;
mod recency;
#[cfg(feature = "fleet")]
mod recovery;
mod replication;
mod replication_faults;
#[cfg(feature = "fleet")]
mod resp;
mod scans;
#[cfg(all(feature = "fleet", unix))]
mod servers;
mod signing;
mod simulation;
mod snapshot;
mod timestamp_ties;
mod typed_values;
mod unique_dots;
mod values;
#[cfg(all(feature = "fleet", unix))]
mod wire;
