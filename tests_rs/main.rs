//! Tests of the released API, and tests that cross crates, one file per subject.

#![allow(clippy::disallowed_methods, reason = "only the product must survive a fork")]

#[expect(unsafe_code, reason = "an allocator that counts")]
mod allocator;
#[cfg(all(feature = "fleet", unix))]
mod busy_client;
mod clears;
mod clocks;
mod compression;
#[cfg(all(feature = "fleet", unix))]
mod connecting;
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
mod fleet_decisions;
#[cfg(feature = "fleet")]
mod fleet_increments;
#[cfg(feature = "fleet")]
mod fleet_majorities;
#[cfg(feature = "fleet")]
mod fleet_membership;
#[cfg(feature = "fleet")]
mod fleet_overlaps;
#[cfg(feature = "fleet")]
mod fleet_resizing;
#[cfg(feature = "fleet")]
mod fleet_resuming;
mod fleet_rules;
#[cfg(all(feature = "fleet", unix))]
mod fleet_scripts;
#[cfg(all(feature = "fleet", unix))]
mod fleet_servers;
#[cfg(feature = "fleet")]
mod fleet_stand_ins;
#[cfg(feature = "fleet")]
mod fleet_tombstones;
#[cfg(feature = "fleet")]
mod fleet_zones;
mod gauges;
mod layers;
#[cfg(feature = "monitor")]
mod monitor_http;
// It stays as it was released.
#[rustfmt::skip]
mod public_api;
mod rare_cases;
mod rebalancing;
#[cfg(feature = "fleet")]
mod recovery;
mod scans;
#[cfg(all(feature = "fleet", unix))]
mod servers;
mod signing;
mod snapshot;
#[cfg(feature = "fleet")]
mod stand_ins;
mod timestamp_ties;
mod typed_values;
mod values;
#[cfg(all(feature = "fleet", unix))]
mod wire;
