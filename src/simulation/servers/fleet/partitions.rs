//! Network partitions of a fleet with three zones and three replicas, whose clients write to a majority.
//!
//! Server `n` and client `n` are in zone `n % 3`. One zone at a time is cut off with its clients, and its links heal one by
//! one. The next partition can begin before the repair has ended.

use super::fault::{Fault, Zones};
use super::scenario::Scenario;
use crate::servers::call::{Workload, pick, random_index};
use dcc_embedded::runtime::simulated::Rng;

pub(super) const ZONES: usize = 3;

/// Whether a seed has these partitions. A third do, in blocks of 30, so the other kinds keep their proportions.
pub(super) fn cuts_zones_off(seed: u64, workload: Workload) -> bool {
    workload == Workload::Full && seed / 30 % 3 == 2
}

pub(super) fn zones() -> Zones {
    Zones::from_fn(|server| 1 + (server % ZONES) as u8)
}

/// Plans the partitions of a run, and returns when the last link heals.
pub(super) fn add_partitions(scenario: &Scenario, rng: &mut Rng, clients: usize, servers: usize) -> u64 {
    let mut healed_us = 1_500_000;

    for _ in 0..2 + rng.below(2) {
        let zone = random_index(rng, ZONES);
        let from_us = healed_us + pick(rng, &[300_000, 2_000_000]) + rng.below(1_000_000);
        let until_us = from_us + pick(rng, &[300_000, 800_000, 2_000_000, 4_000_000]);
        let spread_us = pick(rng, &[1, 500_000, 2_000_000]);

        for client in 0..clients {
            let is_across = |server: &usize| (client % ZONES == zone) != (server % ZONES == zone);
            for server in (0..servers).filter(is_across) {
                scenario.fault(from_us, Fault::Partition(client, server, true));
                scenario.fault(until_us + rng.below(spread_us), Fault::Partition(client, server, false));
            }
        }
        healed_us = until_us + spread_us;
    }
    healed_us
}

/// Like [`add_partitions`], but the links also fail one by one, and some stay up.
pub(super) fn add_broken_links(scenario: &Scenario, rng: &mut Rng, clients: usize, servers: usize) -> u64 {
    let mut healed_us = 1_500_000;

    for _ in 0..2 + rng.below(2) {
        let zone = random_index(rng, ZONES);
        let spread_us = pick(rng, &[500_000, 2_000_000]);
        let from_us = healed_us + pick(rng, &[300_000, 2_000_000]);
        let until_us = from_us + spread_us + pick(rng, &[0, 800_000, 2_000_000]);
        let broken_permille = pick(rng, &[300, 700, 1000]);

        for client in 0..clients {
            let is_across = |server: &usize| (client % ZONES == zone) != (server % ZONES == zone);
            for server in (0..servers).filter(is_across) {
                if rng.permille(broken_permille) {
                    scenario.fault(from_us + rng.below(spread_us), Fault::Partition(client, server, true));
                    scenario.fault(until_us + rng.below(spread_us), Fault::Partition(client, server, false));
                }
            }
        }
        healed_us = until_us + spread_us;
    }
    healed_us
}
