//! A careful operator: makes one step at a time, and waits until the fleet is in sync before the next.
//!
//! A step adds or removes a server, lets servers fail, or does both at once. In a calm run, fewer servers fail than a key
//! has replicas.

use super::fault::{Fault, RestartData};
use super::nodes::members;
use super::scenario::Scenario;
use crate::servers::call::{pick, random_index};
use crate::servers::network::TIMEOUT_US;
use dcc_embedded::runtime::simulated::Rng;
use dcc_remote::protocol::member::State;

const SERVERS_MAX: usize = 6;

/// By this time after a step, every client has had a heartbeat, and so knows whether the fleet is in sync.
const NOTICED_US: u64 = 1_600_000;

/// A rebalance moves the keys this long after a change, or within a second more.
const REBALANCE_US: u64 = 3_000_000;

pub(super) struct Operator {
    pub(super) rng: Rng,
    /// How many servers fail at once, at most.
    pub(super) failures_max: usize,
}

impl Operator {
    /// Makes steps until this time, and finishes the last one.
    pub(super) fn run(&mut self, scenario: &mut Scenario, until_us: u64) {
        let mut now_us = 1_000_000;
        while now_us < until_us {
            now_us += self.rng.below(1_000_000);
            scenario.run_until(now_us);
            if let Some(servers) = members_in_sync(scenario) {
                now_us = self.plan_step(scenario, now_us, servers) + NOTICED_US;
            }
        }
        scenario.run_until(now_us);
    }

    /// Plans a step on a fleet of these servers, and returns when its last fault ends.
    fn plan_step(&mut self, scenario: &Scenario, now_us: u64, mut servers: Vec<usize>) -> u64 {
        let client = random_index(&mut self.rng, scenario.0.plans.len());
        let replicas = usize::from(scenario.0.network.borrow().nodes.seed_list.replicas);
        let first = random_index(&mut self.rng, servers.len());
        servers.rotate_left(first);

        match self.rng.below(5) {
            0 | 1 if servers.len() > replicas => scenario.fault(now_us, Fault::Dismiss(client, servers[0])),
            0..4 if servers.len() < SERVERS_MAX => {
                scenario.0.network.borrow_mut().nodes.reuses_servers = self.rng.permille(700);
                servers.insert(0, scenario.0.next_joiner());
                scenario.fault(now_us, Fault::Join(client));
            }
            _ => {}
        }

        // Mostly, the first to fail is the server that joins or leaves.
        servers.rotate_left(usize::from(self.rng.permille(350)));
        let fewer = random_index(&mut self.rng, self.failures_max + 1);
        servers.truncate(pick(&mut self.rng, &[fewer, self.failures_max]));
        let ends_us = servers
            .iter()
            .map(|&server| self.plan_failure(scenario, now_us, server));
        ends_us.max().unwrap_or(now_us)
    }

    /// Plans a crash or a stall of a server, and returns when it ends.
    fn plan_failure(&mut self, scenario: &Scenario, now_us: u64, server: usize) -> u64 {
        let rng = &mut self.rng;
        let from_us = now_us + 1 + pick(rng, &[0, REBALANCE_US - 500_000]) + rng.below(2_000_000);
        let longest_us = pick(rng, &[300_000, 5_000_000, 5_000_000]);
        let until_us = from_us + 1 + rng.below(longest_us);

        match rng.below(4) {
            0 => {
                scenario.fault(from_us, Fault::Slow(server, rng.below(2 * TIMEOUT_US)));
                scenario.fault(until_us, Fault::Slow(server, 0));
            }
            1 => {
                for client in 0..scenario.0.plans.len() {
                    scenario.fault(from_us, Fault::Partition(client, server, true));
                    scenario.fault(until_us, Fault::Partition(client, server, false));
                }
            }
            _ => {
                let data = pick(rng, &[RestartData::Whole, RestartData::Old, RestartData::Empty]);
                scenario.fault(now_us, Fault::Save(server));
                scenario.fault(from_us, Fault::Stop(server));
                scenario.fault(until_us, Fault::Start(server, data));
            }
        }
        until_us
    }
}

/// The fleet's servers, if no change is running and every client finds them all in sync.
fn members_in_sync(scenario: &Scenario) -> Option<Vec<usize>> {
    let first = scenario.0.first_process()?.backend().view();
    let is_in_sync = scenario.0.processes.borrow().values().all(|process| {
        let view = process.backend().view();
        view.topology == first.topology && view.members().iter().all(|member| member.state == State::Live)
    });

    let is_changing = first.topology.is_rebalancing() || scenario.0.network.borrow().nodes.running_changes > 0;
    let servers = members(&first.topology).into_iter().map(|(_, server)| server);
    (is_in_sync && !is_changing).then(|| servers.collect())
}
