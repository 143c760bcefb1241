//! Runs with scripted calls and faults: races under many message delays, and losses that the oracle must judge.

use std::cell::RefCell;
use std::rc::Rc;

use super::outlines::calm_scenario;
use super::{Fault, Scenario};
use crate::servers::call::{Call, GENERATION_KEY, GENERATION_TTL_MS};
use crate::servers::{Decision, Subject};
use dcc_core::store::guarded_set::Deletion;
use dcc_model::key::Key;
use dcc_model::version::Timestamp;
use dcc_remote::backend::Backend;
use dcc_remote::backend::WritePolicy;
use dcc_remote::protocol::record::Header;
use dcc_remote::protocol::request::Request;
use dcc_remote::protocol::transport::{ServerBatch, Transport};

/// Enough that a join moves one.
const KEYS: u64 = 8;

/// One server and one client, whose tombstones last two seconds.
fn calm_fleet() -> Scenario {
    let scenario = Scenario::new(1, 1, 1, &[0], 1_000).expect("valid");
    scenario.0.network.borrow_mut().is_calm = true;
    scenario.0.network.borrow_mut().nodes.seed_list.tombstone_ms = 2_000;
    scenario
}

fn call_for_each_key(scenario: &Scenario, at_ms: u64, call: impl Fn(Vec<u8>) -> Call) {
    for number in 0..KEYS {
        scenario.call((at_ms + number) * 1000, 0, call(format!("key {number}").into_bytes()));
    }
}

/// Running fills keep records beyond their TTL as fences. A rebalance deletes those, so no server sees them expire.
fn assert_no_violation_after_a_join(mut scenario: Scenario, join_ms: u64) {
    scenario.fault(join_ms * 1000, Fault::Join(0));
    scenario.run_until(20_000_001);
    assert_eq!(scenario.settle().err(), None);
}

#[test]
fn oracle_expects_no_value_that_has_expired_after_a_touch() {
    let scenario = calm_fleet();
    let ttl_ms = Some(300);
    let compute_us = 12_000_000;
    call_for_each_key(&scenario, 3_000, |key| Call::put(&key, None, false));
    call_for_each_key(&scenario, 3_200, |key| Call::Touch { key, ttl_ms });
    call_for_each_key(&scenario, 3_400, |key| Call::Fill { key, compute_us });

    assert_no_violation_after_a_join(scenario, 4_000);
}

#[test]
fn oracle_expects_no_result_whose_tag_was_cleared() {
    let scenario = calm_fleet();
    let compute = |key, compute_us| Call::Compute {
        key,
        compute_us,
        ttl_ms: None,
        is_tagged: true,
    };
    let clear_tag = Call::put(GENERATION_KEY, Some(GENERATION_TTL_MS), false);
    scenario.call(2_500_000, 0, clear_tag.clone());
    call_for_each_key(&scenario, 3_000, |key| compute(key, 1_000));
    scenario.call(3_500_000, 0, clear_tag);
    call_for_each_key(&scenario, 4_000, |key| compute(key, 12_000_000));

    assert_no_violation_after_a_join(scenario, 4_500);
}

/// The invariant that a run violates by its end.
fn violated_invariant(mut scenario: Scenario) -> Option<&'static str> {
    scenario.run_until(10_000_001);
    scenario.settle().err().map(|violation| violation.invariant)
}

fn get(key: &[u8]) -> Call {
    let keys = vec![key.to_vec()];
    Call::Get { keys }
}

/// Deletes a key from the only server, without a call that the oracle sees.
fn lose(scenario: &Scenario, key: &[u8]) {
    let process = scenario.0.process(0).expect("connected");
    let delete = Request::DeleteUpTo(key.into(), Header::clear(Timestamp::MAX, u64::MAX));
    let batch = ServerBatch::new(0, vec![delete]);
    process.backend().transport().send_no_reply(vec![batch]);
}

#[test]
fn oracle_notices_that_a_value_or_a_counter_is_lost() {
    let increment = Call::Decide {
        decision: Decision::Increment(Subject::Counter),
        quorum: None,
    };
    let cases = [
        ("key", Call::put(b"key", None, false), get(b"key"), "F5"),
        ("visits 0", increment.clone(), increment, "S8"),
    ];
    for (key, before, after, invariant) in cases {
        let mut scenario = calm_fleet();
        scenario.call(3_000_000, 0, before);
        scenario.run_until(4_000_000);
        lose(&scenario, key.as_bytes());
        scenario.call(5_000_000, 0, after);

        assert_eq!(violated_invariant(scenario), Some(invariant), "{key}");
    }
}

#[test]
fn oracle_notices_that_a_value_or_a_result_returns_after_any_invalidation() {
    let key = b"key".to_vec();
    let fill = Call::Fill {
        key: key.clone(),
        compute_us: 1_000,
    };
    let remove = Call::Remove {
        key: key.clone(),
        timestamp: None,
    };
    let framework_delete = Call::Delete {
        key: key.clone(),
        deletion: Deletion::Invalidation,
    };

    for store in [Call::put(&key, None, false), fill] {
        for invalidation in [Call::put(&key, None, false), remove.clone(), framework_delete.clone()] {
            let mut scenario = calm_scenario(1, 1).expect("valid");
            scenario.call(3_000_000, 0, store.clone());
            scenario.run_until(3_500_000);
            let old = scenario.0.network.borrow().nodes.all[0].memory.clone();

            scenario.call(4_000_000, 0, invalidation.clone());
            scenario.run_until(4_500_000);
            scenario.0.network.borrow_mut().nodes.all[0].memory = old;
            scenario.call(7_000_000, 1, get(&key));

            assert_eq!(violated_invariant(scenario), Some("F2"), "{store:?}, {invalidation:?}");
        }
    }
}

#[test]
fn misses_of_a_value_that_is_written_again_fail_no_seed_and_exceed_the_budget() {
    let mut scenario = calm_fleet();
    scenario.call(3_000_000, 0, Call::put(b"key", None, false));
    scenario.run_until(4_000_000);
    lose(&scenario, b"key");
    for read in 0..1_000 {
        scenario.call(6_000_000 + read * 1_000, 0, get(b"key"));
    }
    scenario.call(8_000_000, 0, Call::put(b"key", None, false));
    scenario.run_until(10_000_001);

    let budgets = scenario.settle().expect("no promise is broken").quality.budgets();
    let exceeded = budgets.iter().filter(|budget| budget.violation().is_some());
    let exceeded: Vec<_> = exceeded.map(|budget| (&budget.name[..], budget.bad)).collect();
    assert_eq!(exceeded, [("values missed, in tolerated faults", 1_000)]);
}

#[test]
fn set_that_overlaps_a_computation_does_not_raise_on_a_healthy_fleet() {
    let mut scenario = calm_scenario(1, 3).expect("valid");
    scenario.0.network.borrow_mut().write_policy = WritePolicy::Network;
    for turn in 0..1_000 {
        let key = format!("key {turn}").into_bytes();
        let at_us = 3_000_000 + turn * 6_000;
        scenario.run_until(at_us - 1);

        // Only the set's messages are late, so that the result of a later computation can reach a replica first.
        for server in 0..3 {
            let network = &mut *scenario.0.network.borrow_mut();
            network
                .slow
                .insert(server, (network.events.rng.below(6_000), at_us + 1));
        }
        scenario.call(at_us, 1, Call::put(&key, None, false));
        scenario.call(at_us + 1_000, 0, Call::Fill { key, compute_us: 100 });
    }

    assert_eq!(violated_invariant(scenario), None);
}

/// Races one put of each of many new keys with two deletes. Returns the keys whose results have no order.
fn race_puts_with_deletes(replicas: u8, is_evicting: bool) -> Vec<String> {
    let mut scenario = calm_scenario(1, replicas).expect("valid");
    for server in 0..replicas {
        scenario.fault(1_000_000, Fault::Evicting(server.into(), is_evicting));
    }

    // Keys that differ only in their ids would become contended, and take another path.
    let letters = || 'g'..='z';
    let names: Vec<_> = letters()
        .flat_map(|one| letters().map(move |other| format!("{one}{other}")))
        .collect();
    let removed = Rc::new(RefCell::new(Vec::new()));
    for (turn, name) in (0..).zip(&names) {
        scenario.run_until(3_000_000 + turn * 30_000);
        let put_us = scenario.now_us() + 500 + turn % 20 * 200;
        scenario.call(put_us, 0, Call::put(name.as_bytes(), None, false));

        for client in 1..=1 + usize::from(turn % 3 == 0) {
            let process = scenario.0.process(client).expect("connected");
            let name = name.clone();
            let removed = Rc::clone(&removed);
            scenario.0.spawn(client, async move {
                process.backend().transport().sleep(2).await;
                let outcome = process.client.remove_by_clock(Key::stored(name.as_bytes()), None).await;
                if outcome.is_ok_and(|outcome| outcome.newest && outcome.was_live) {
                    removed.borrow_mut().push(name);
                }
            });
        }
    }
    scenario.run_until(scenario.now_us() + 1_000_000);
    assert_eq!(scenario.0.result().err(), None);

    let kept = scenario.values(&names.iter().cloned().collect());
    let removed = removed.take();
    assert!(!kept.is_empty() && !removed.is_empty(), "both orders occur");
    let problem = |name: &String| {
        let removals = removed.iter().filter(|&other| other == name).count();
        let is_kept = kept.contains_key(name);
        (removals + usize::from(is_kept) != 1).then(|| format!("{name}: removed {removals} times, kept: {is_kept}"))
    };
    names.iter().filter_map(problem).collect()
}

#[test]
fn value_that_races_with_deletes_either_stays_or_is_reported_by_one_of_them() {
    let problems =
        [2, 3].map(|replicas| [false, true].map(|is_evicting| race_puts_with_deletes(replicas, is_evicting)));
    assert!(problems.iter().flatten().all(Vec::is_empty), "{problems:?}");
}
