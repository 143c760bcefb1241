//! Tests of the cache on servers: simulated ones, or real ones where a test uses `real`.

#[cfg(unix)]
mod encodings;
mod fills;
mod fleet;
mod fleet_decisions;
mod fleet_failed_sets;
mod fleet_increments;
mod fleet_links;
mod fleet_majorities;
mod fleet_membership;
mod fleet_overlaps;
mod fleet_quorums;
mod fleet_resizing;
mod fleet_resuming;
mod fleet_rules;
#[cfg(unix)]
mod fleet_scripts;
#[cfg(unix)]
mod fleet_servers;
mod fleet_stand_ins;
mod fleet_tombstones;
mod fleet_zones;
#[cfg(unix)]
#[expect(dead_code, reason = "shared with the tests of `resp`")]
#[path = "../../src/resp/tests/servers.rs"]
mod real;
mod recovery;
#[cfg(unix)]
#[expect(dead_code, reason = "shared with the tests of `resp`")]
#[path = "../../src/resp/tests/requests.rs"]
mod requests;
mod stand_ins;
