//! The deployment simulator: real clients of a modelled single server, Sentinel service or cluster, in virtual time.
//!
//! ```text
//!   plan.rs                    a seed chooses the topology, the clients, their calls and the faults
//!   nodes.rs, faults.rs        roles, slots and redirects; migrations, failovers and outages
//!   identity_faults.rs         reused and new addresses; Sentinels that are reset or outdated
//!   oracle/, history.rs        the invariants D1 to D9, and the calls that they are checked on
//!   losses.rs                  when a lost invalidation must be in force again
//!   scenarios.rs               tests with scripted calls and faults
//! ```

mod adapter;
mod fault;
mod faults;
mod history;
mod identities;
mod identity_faults;
mod losses;
mod nodes;
mod oracle;
mod plan;
#[cfg(test)]
mod scenarios;

use super::call::Workload;
use super::idle::IdlePeriods;
use super::network::{Event, MessageLoss, Network, TIMEOUT_US};
use super::process::RECOVERY_US;
use super::world::World;
use crate::{Counts, Violation};
use nodes::Nodes;
use oracle::Oracle;
use plan::Plan;

/// Runs one seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64, workload: Workload) -> Result<Counts, Violation> {
    Violation::or_panic(|| simulate(seed, workload, None).0)?
}

/// Runs one seed like [`run`], and also returns a log of its faults, messages and calls.
pub fn run_with_log(seed: u64, workload: Workload) -> (Result<Counts, Violation>, Vec<String>) {
    simulate(seed, workload, Some(Vec::new()))
}

fn simulate(seed: u64, workload: Workload, log: Option<Vec<String>>) -> (Result<Counts, Violation>, Vec<String>) {
    let mut plan = Plan::new(seed, workload);
    if !plan::has_only_stalls(seed, workload) {
        plan.add_identity_faults(seed);
    }
    run_plan(plan, seed, log)
}

/// Runs a plan. The seed chooses the delays of messages and of the faults' later steps.
fn run_plan(plan: Plan, seed: u64, log: Option<Vec<String>>) -> (Result<Counts, Violation>, Vec<String>) {
    let oracle = Oracle::new(&plan);
    let calls_end_us = plan.calls_end_us();
    let Plan {
        nodes,
        clients,
        events,
        faults_end_us,
        is_calm,
        lost_permille: permille,
        ..
    } = plan;
    let kind = nodes.kind;
    let clocks = nodes.all.iter().map(|node| node.server.ahead_us).collect::<Vec<_>>();

    let mut network = Network::new(seed, nodes, oracle);
    network.faults_end_us = faults_end_us;
    network.calls_end_us = calls_end_us;
    network.is_calm = is_calm;
    network.idle = IdlePeriods::new(seed, faults_end_us + RECOVERY_US);
    network.log = log;
    network.loss = MessageLoss {
        permille,
        late_permille: 300,
        late_us_max: 4 * TIMEOUT_US,
        crosses_partitions: false,
    };

    for (at_us, event) in events {
        network.counts.faults += u64::from(matches!(event, Event::Fault(_)));
        network.events.after(at_us, event);
    }
    network.log(|| format!("{kind:?}, {clients:?}, loss {permille} in 1000, faults until {faults_end_us} us"));
    network.log(|| format!("the nodes' clocks are ahead by {clocks:?} us"));

    let mut world = World::new(network, clients);
    let result = match Violation::or_panic(|| run_to_end(&mut world, calls_end_us)) {
        Ok(()) => world.result(),
        Err(panic) => Err(world.with_faults(panic)),
    };

    let log = world.network.borrow_mut().log.take();
    (result, log.unwrap_or_default())
}

/// Runs until the last calls have had time to end, or until an invariant is violated.
fn run_to_end(world: &mut World<Nodes>, calls_end_us: u64) {
    let end_us = calls_end_us + 2 * TIMEOUT_US;
    world.run_until(end_us);
    if world.tasks.unfinished() > world.plans.len() {
        // A read may be waiting for the end of a quarantine, and a clear for its date.
        let clear_wait_us = world.network.borrow().oracle.clear_wait_us();
        world.run_until(end_us + oracle::QUARANTINE_US + clear_wait_us);
    }

    world.network.borrow_mut().common_oracle.check_decisions();

    // Each client has a background task, and an exit may still be waiting for a replica.
    let exits = world.plans.len() - world.processes.borrow().len();
    if world.result().is_ok() && world.tasks.unfinished() > world.plans.len() + exits {
        let oracle = &mut world.network.borrow_mut().oracle;
        oracle.violate("D6", end_us, "a call has not returned".to_owned());
    }
}
