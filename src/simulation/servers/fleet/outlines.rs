//! Calm runs with a fixed outline, for sequences that random faults almost never produce. The seed chooses the times and
//! the calls. Used by `plan.rs`, which adds its usual calls.

use super::fault::{Fault, RestartData, Zones};
use super::scenario::Scenario;
use crate::servers::call::{Call, Nested, Workload, pick, random_index};
use dcc_embedded::runtime::simulated::Rng;
use dcc_model::error::Error;

/// The clients that make the usual calls. One more client has this number.
pub(super) const CALLERS: usize = 2;

const SECOND_US: u64 = 1_000_000;

/// A rebalance has ended by this time after its change.
const RESIZE_US: u64 = 5 * SECOND_US;

/// Plans a run, and returns it with the time at which its calls end.
pub(super) type Outline = fn(u64, &mut Rng) -> Result<(Scenario, u64), Error>;

/// The outline of a seed, if it has one.
pub(super) fn outline_of(seed: u64, workload: Workload) -> Option<Outline> {
    match (workload, seed % 53) {
        (Workload::Full, 11 | 12) => Some(growth),
        (Workload::Full, 13) => Some(frozen_touch),
        _ => None,
    }
}

/// A calm run in which each server has every key.
pub(super) fn calm_scenario(seed: u64, servers: u8) -> Result<Scenario, Error> {
    let scenario = Scenario::new(seed, servers.into(), servers, &[0; CALLERS + 1], 1_000)?;
    scenario.0.network.borrow_mut().is_calm = true;
    scenario.0.network.borrow_mut().nodes.has_one_decider = true;
    Ok(scenario)
}

/// A single server with nested results grows into a fleet. It may be a fleet of one first, or shrink and grow again.
fn growth(seed: u64, rng: &mut Rng) -> Result<(Scenario, u64), Error> {
    let scenario = calm_scenario(seed, 1)?;
    {
        let network = &mut *scenario.0.network.borrow_mut();
        let list = &network.nodes.seed_list;
        network.oracle.timeline.membership = Some(list.clone());
        network.nodes.starts_as_single_server = true;
    }

    let operator = random_index(rng, CALLERS);
    let mut at_us = 2 * SECOND_US + rng.below(2 * SECOND_US);
    let mut steps = Vec::new();
    if rng.permille(500) {
        let zones = Zones::from_fn(|server| 1 + server as u8);
        let pause_us = pick(rng, &[SECOND_US / 10, 7 * SECOND_US]);
        steps.push((Fault::Place(operator, zones, 1), pause_us));
    }
    steps.push((Fault::Join(operator), RESIZE_US));
    if rng.permille(400) {
        steps.extend([
            (Fault::Dismiss(operator, 1), RESIZE_US),
            // Its successor finds one server.
            (Fault::Exit(CALLERS), 4 * SECOND_US),
            (Fault::Join(operator), RESIZE_US),
        ]);
    }

    for (fault, pause_us) in steps {
        scenario.fault(at_us, fault);
        at_us += pause_us + rng.below(SECOND_US);
    }
    add_nested_results(&scenario, rng, at_us);
    Ok((scenario, at_us))
}

/// Pages whose rows are written so seldom that the next write does not hide a missed invalidation.
fn add_nested_results(scenario: &Scenario, rng: &mut Rng, ends_us: u64) {
    for at_us in (100_000..ends_us).step_by(40_000) {
        let row = format!("price {}", rng.below(10)).into_bytes();
        let call = match rng.below(20) {
            0 => Call::put(&row, None, false),
            1 => Call::Remove {
                key: row,
                timestamp: None,
            },
            _ => Call::Nested(Nested {
                row,
                level: pick(rng, &[1, 2]),
                compute_us: rng.below(20_000),
                ttl_ms: None,
            }),
        };
        scenario.call(at_us, random_index(rng, CALLERS + 1), call);
    }
}

/// A replica is down, so a touch writes the whole value. Its client is frozen after the read, while another one stores a
/// value that soon expires.
fn frozen_touch(seed: u64, rng: &mut Rng) -> Result<(Scenario, u64), Error> {
    let replicas = pick(rng, &[2, 3]);
    let scenario = calm_scenario(seed, replicas)?;
    let key = b"session".to_vec();
    let server = random_index(rng, replicas.into());
    let touched_us = 2 * SECOND_US + rng.below(2 * SECOND_US);
    let frozen_us = rng.below(8 * SECOND_US);
    let ends_us = touched_us + frozen_us + 3 * SECOND_US;

    scenario.call(SECOND_US, 0, Call::put(&key, Some(60_000), false));
    scenario.fault(2 * SECOND_US, Fault::Stop(server));
    scenario.fault(
        touched_us + rng.below(ends_us - touched_us),
        Fault::Start(server, RestartData::Whole),
    );

    scenario.fault(touched_us, Fault::FreezeAtRead(CALLERS, frozen_us));
    scenario.call(
        touched_us,
        CALLERS,
        Call::Touch {
            key: key.clone(),
            ttl_ms: None,
        },
    );
    let overwrite = Call::put(&key, Some(1 + rng.below(1_000)), false);
    scenario.call(touched_us + rng.below(SECOND_US), 1, overwrite);

    for at_us in (touched_us..ends_us).step_by(300_000) {
        let keys = vec![key.clone()];
        scenario.call(at_us, random_index(rng, CALLERS), Call::Get { keys });
    }
    Ok((scenario, ends_us))
}
