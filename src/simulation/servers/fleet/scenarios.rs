//! Runs with scripted calls and faults: races under many message delays, and losses that the oracle must judge.

use std::cell::RefCell;
use std::rc::Rc;

use super::outlines::calm_scenario;
use super::{Fault, Scenario};
use crate::servers::call::{Call, GENERATION_KEY, GENERATION_TTL_MS};
use crate::servers::{Decision, Subject};
use dcc_model::key::Key;
use dcc_model::version::Timestamp;
use dcc_remote::backend::Backend;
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

#[test]
fn oracle_notices_at_once_that_the_last_copy_of_a_value_is_deleted() {
    let increment = Call::Decide {
        decision: Decision::Increment(Subject::Counter),
        quorum: None,
    };
    for (key, call) in [("key", Call::put(b"key", None, false)), ("visits 0", increment)] {
        let mut scenario = calm_fleet();
        scenario.call(3_000_000, 0, call);
        scenario.run_until(4_000_000);

        let process = scenario.0.process(0).expect("connected");
        let delete = Request::DeleteUpTo(key.as_bytes().into(), Header::clear(Timestamp::MAX, u64::MAX));
        process
            .backend()
            .transport()
            .send_no_reply(vec![ServerBatch::new(0, vec![delete])]);
        scenario.run_until(4_010_000);

        assert_eq!(
            scenario.0.result().err().map(|violation| violation.invariant),
            Some("F10"),
            "{key}"
        );
    }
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
