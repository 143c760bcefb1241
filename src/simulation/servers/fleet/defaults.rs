//! The fleet of `docs/fleet.md` with no option but its zones: three replicas, majority writes, and the default timeout.
//! One zone at a time fails or is cut off. Meanwhile servers join and leave, and clients are killed and frozen.

use super::fault::Fault;
use super::nodes::members;
use super::partitions::{self, ZONES};
use super::plan::{FEW_HINTS, Plan, Steps, key_of};
use super::scenario::Scenario;
use super::stepwise::{ALL_FAILURES, Operator, SERVERS_MAX};
use crate::servers::call::{Call, pick, pick_weighted, random_index};
use crate::servers::decisions::draw_decisions;
use dcc_core::store::guarded_set::Deletion;
use dcc_embedded::runtime::simulated::Rng;
use dcc_model::error::Error;
use dcc_remote::backend::WritePolicy;
use dcc_remote::connect::MAJORITY_TIMEOUT;
use dcc_remote::fleet::membership::topology::Topology;

/// What happens to the servers of a seed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outlook {
    Healthy,
    /// A zone crashes, stalls, is slow or is unreachable.
    ZoneFailures,
    /// Zones fail while servers join and leave.
    Resizes,
    /// A zone is cut off with its clients, and all its links fail at once.
    Partitions,
    /// Its links fail one by one, and some not at all.
    BrokenLinks,
}

const OUTLOOKS: &[(u64, Outlook)] = &[
    (1, Outlook::Healthy),
    (3, Outlook::ZoneFailures),
    (2, Outlook::Resizes),
    (3, Outlook::Partitions),
    (3, Outlook::BrokenLinks),
];

/// Whether a seed of the full workload runs the default fleet. A quarter do.
pub const fn has_defaults(seed: u64) -> bool {
    // The factor spreads them evenly over the other kinds, and spares the seeds that tests name.
    (seed as u32).wrapping_mul(0x73A7_A5F9) >> 30 == 3
}

impl Plan {
    pub(super) fn with_defaults(seed: u64) -> Result<Self, Error> {
        let rng = &mut Rng::new(seed ^ 0x4EC0);
        let outlook = pick_weighted(rng, OUTLOOKS);
        let servers = ZONES * pick(rng, &[1, 1, 1, 2]);
        let clients = ZONES + pick(rng, &[0, 0, 1]);
        let hints_max = pick(rng, &[FEW_HINTS, 1_000, 1_000]);

        let scenario = Scenario::new(seed, servers, 3, &vec![0; clients], hints_max)?;
        scenario.set_zones(partitions::zones())?;
        {
            let mut network = scenario.0.network.borrow_mut();
            network.is_calm = true;
            network.write_policy = WritePolicy::Network;
            network.usual_timeout_us = MAJORITY_TIMEOUT.as_micros() as u64;
            network.nodes.has_one_decider = true;
            network.oracle.timeline.has_minorities = matches!(outlook, Outlook::Partitions | Outlook::BrokenLinks);
        }

        let ends_us = match outlook {
            Outlook::Healthy => 6_000_000,
            Outlook::ZoneFailures | Outlook::Resizes => 6_000_000 + rng.below(6_000_000),
            Outlook::Partitions => partitions::add_partitions(&scenario, rng, clients, servers) + 3_000_000,
            Outlook::BrokenLinks => partitions::add_broken_links(&scenario, rng, clients, servers) + 3_000_000,
        };
        let operator = matches!(outlook, Outlook::ZoneFailures | Outlook::Resizes).then(|| Operator {
            rng: Rng::new(rng.bits()),
            failures_max: 1,
            failures: ALL_FAILURES,
            callers: clients,
        });

        let plan = Self {
            scenario,
            servers,
            clients,
            keys: 5 + rng.below(20),
            ends_us,
            operator,
            steps: Steps::Defaults {
                resizes: outlook == Outlook::Resizes,
            },
        };
        let client_faults_permille = if outlook == Outlook::Healthy {
            0
        } else {
            pick(rng, &[0, 60])
        };
        plan.add_decisions(seed, rng, client_faults_permille);
        plan.add_calls(rng, 5);
        plan.add_quiet_keys();
        plan.add_clears(rng);
        plan.add_fills(rng);
        plan.add_invalidated_results(rng);

        // Repair has less evidence on servers that report no room. That is no fault, so it is not scheduled as one.
        if rng.permille(250) {
            for (number, server) in plan.scenario.0.network.borrow_mut().nodes.all.iter_mut().enumerate() {
                server.is_evicting = true;
                server.reports_lru = number > 0;
            }
        }
        Ok(plan)
    }

    /// Counters, swaps and locks. In this share of the calls, the client is killed or frozen.
    fn add_decisions(&self, seed: u64, rng: &mut Rng, faults_permille: u64) {
        for (at_us, client, mut call) in draw_decisions(seed, self.clients, true, 1_000_000..self.ends_us) {
            if let Call::Decide { quorum, .. } = &mut call {
                *quorum = None;
            }
            self.scenario.call(at_us, client, call);

            if rng.permille(faults_permille) {
                let frozen_us = rng.below(3_000_000).min(self.ends_us.saturating_sub(at_us));
                let fault = pick_weighted(rng, &[(3, Fault::Die(client)), (2, Fault::Freeze(client, frozen_us))]);
                self.scenario.fault(at_us + rng.below(6_000), fault);
            }
        }
    }

    /// Computations, each with a framework's delete or a set at about the same time. Each has a key of its own, so that no
    /// later write hides a stale result.
    fn add_invalidated_results(&self, rng: &mut Rng) {
        for number in 1_000..1_012 {
            let key = key_of(number);
            let longest_us = pick(rng, &[6_000, 600_000, 4_000_000]);
            let compute_us = rng.below(longest_us);
            let began_us = 1_000_000 + rng.below(self.ends_us - 1_000_000 - compute_us);
            let changed_us = began_us + rng.below(compute_us + 10_000);

            let fill = Call::Fill {
                key: key.clone(),
                compute_us,
            };
            let delete = Call::Delete {
                key: key.clone(),
                deletion: Deletion::Invalidation,
            };
            let change = pick_weighted(rng, &[(2, delete), (1, Call::put(&key, None, false))]);
            self.scenario.call(began_us, random_index(rng, self.clients), fill);
            self.scenario.call(changed_us, random_index(rng, self.clients), change);
        }
    }
}

impl Operator {
    /// Lets one zone fail, and returns when that ends. With `resizes`, a server also joins or leaves.
    pub(super) fn plan_zone_failure(
        &mut self,
        scenario: &Scenario,
        now_us: u64,
        topology: &Topology,
        resizes: bool,
    ) -> u64 {
        let mut servers: Vec<_> = members(topology).into_iter().map(|(_, server)| server).collect();
        if resizes {
            let client = random_index(&mut self.rng, self.callers);
            let server = pick(&mut self.rng, &servers);
            let is_dispensable = servers
                .iter()
                .any(|&other| other != server && other % ZONES == server % ZONES);
            if is_dispensable {
                scenario.fault(now_us, Fault::Dismiss(client, server));
            } else if servers.len() < SERVERS_MAX {
                servers.push(scenario.0.next_joiner());
                scenario.fault(now_us, Fault::Join(client));
            }
        }

        // The zone's servers fail in the same way at the same moment.
        let zone = random_index(&mut self.rng, ZONES);
        let common = self.rng.bits();
        let ends_us = servers.iter().filter(|&&server| server % ZONES == zone).map(|&server| {
            self.rng = Rng::new(common);
            self.plan_failure(scenario, now_us, server, self.failures)
        });
        ends_us.max().unwrap_or(now_us)
    }
}
