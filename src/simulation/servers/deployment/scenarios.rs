//! Runs with scripted calls and faults. Each is repeated under many message delays, so none depends on one seed.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use super::fault::{Fault, Outage};
use super::nodes::{Kind, Nodes};
use super::oracle::Oracle;
use super::plan::Plan;
use super::run_plan;
use crate::servers::call::{Call, REQUEST_KEY_PREFIX};
use crate::servers::network::{Event, Network};
use crate::servers::world::{ClientPlan, World};
use dcc_core::store::guarded_set::Deletion;
use dcc_remote::backend::Backend;
use dcc_remote::near;
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::slot::SLOTS;

/// The slot range that has the metadata key 0.
const METADATA_RANGE: usize = 3;

impl Plan {
    /// Two clients of four shards, with six slot ranges that have these owners. The key `n` is in the range `n`.
    fn cluster(owners: [usize; 6]) -> Self {
        let ranges: Vec<_> = (0..6).map(|range| range * (SLOTS / 6)).zip(owners).collect();
        let nodes = Nodes::new(Kind::Cluster, Keyspace::new("sim:"), 4, &ranges);
        let key_in = |range| {
            let mut names = (0..1000).map(|number| format!("k{number}").into_bytes());
            names
                .find(|name| nodes.range_of(nodes.keyspace.slot(name)) == range)
                .expect("a key in each range")
        };
        let client = ClientPlan {
            near: None,
            near_pace: None,
            ahead_us: 0,
            has_seed_list: false,
        };

        let mut plan = Self {
            keys: (0..6).map(key_in).collect(),
            nodes,
            clients: vec![client; 2],
            events: Vec::new(),
            faults_end_us: 3_100_000,
            lost_permille: 0,
            is_calm: false,
            stretch: 1,
            quiet_us: 0,
        };
        for key in plan.keys.clone() {
            plan.call(100, Call::put(&key, None, false));
        }
        plan
    }

    fn fault(&mut self, at_ms: u64, fault: Fault) {
        self.events.push((at_ms * 1000, Event::Fault(fault)));
    }

    fn migrate(&mut self, at_ms: u64, range: usize, target: usize) {
        self.fault(
            at_ms,
            Fault::Migrate {
                range,
                target,
                for_us: 1_000,
            },
        );
    }

    /// A call of the client 0.
    fn call(&mut self, at_ms: u64, call: Call) {
        self.events.push((at_ms * 1000, Event::Call(0, call)));
    }

    /// A call of the client 1.
    fn other_call(&mut self, at_ms: u64, call: Call) {
        self.events.push((at_ms * 1000, Event::Call(1, call)));
    }

    /// Reads these keys every 20 ms.
    fn read(&mut self, during_ms: Range<u64>, keys: Range<usize>) {
        for at_ms in during_ms.step_by(20) {
            self.call(
                at_ms,
                Call::Get {
                    keys: self.keys[keys.clone()].to_vec(),
                },
            );
        }
    }
}

fn assert_invariants_hold(runs: u64, plan: impl Fn() -> Plan) {
    let violations: Vec<_> = (0..runs)
        .filter_map(|seed| run_plan(plan(), seed, None).0.err())
        .collect();
    assert!(
        violations.is_empty(),
        "in {} of {runs} runs, first: {}",
        violations.len(),
        violations[0]
    );
}

/// After the pause, each waiting call sends its own heartbeat.
#[test]
fn shard_that_was_drained_during_a_pause_starts_no_quarantine() {
    assert_invariants_hold(40, || {
        let mut plan = Plan::cluster([1, 1, 1, 1, 1, 2]);
        plan.fault(
            200,
            Fault::FreezeClient {
                client: 0,
                for_us: 2_800_000,
            },
        );
        plan.migrate(1_000, 5, 1);
        plan.read(2_920..3_060, 5..6);
        plan.read(2_600..3_000, 0..1);
        plan
    });
}

#[test]
fn late_heartbeat_of_a_demoted_primary_does_not_disconnect_its_successor() {
    assert_invariants_hold(40, || {
        let mut plan = Plan::cluster([0, 1, 0, 1, 0, 1]);
        plan.fault(
            200,
            Fault::FreezeClient {
                client: 0,
                for_us: 2_800_000,
            },
        );
        plan.fault(1_000, Fault::Failover(1));
        // The successor then knows a later slot map, which the client fetches over the same connection.
        plan.migrate(2_990, 5, 0);
        for _ in 0..8 {
            plan.call(2_900, Call::put(&plan.keys[1], None, false));
        }
        plan
    });
}

#[test]
fn add_on_a_healthy_shard_does_not_fail_after_a_clear_that_raised() {
    assert_invariants_hold(5, || {
        let mut plan = Plan::cluster([0, 1, 0, 0, 1, 1]);
        // The healthy shard's clear record moves to the unreachable one, so that no server takes the clear.
        plan.fault(
            200,
            Fault::Partition {
                client: 0,
                shard: 1,
                for_us: 2_800_000,
            },
        );
        plan.migrate(300, METADATA_RANGE, 1);
        plan.call(330, Call::Clear);
        for at_ms in (400..1_500).step_by(50) {
            plan.call(at_ms, Call::put(&plan.keys[0], None, true));
        }
        plan
    });
}

/// The clients cannot tell such a shard from a promoted replica, so they begin an epoch. That drops a result which was
/// being computed, long after the failover.
#[test]
fn promoted_shard_that_drains_another_costs_only_a_result() {
    let plan = || {
        let mut plan = Plan::cluster([0, 0, 0, 1, 0, 0]);
        plan.faults_end_us = 7_000_000;
        plan.fault(200, Fault::Failover(2));
        plan.migrate(3_000, METADATA_RANGE, 2);

        let key = plan.keys[0].clone();
        let compute_us = 3_000_000;
        plan.call(3_500, Call::Fill { key, compute_us });
        plan.read(6_800..6_900, 0..6);
        plan
    };
    assert_invariants_hold(5, plan);

    let (_, log) = run_plan(plan(), 0, Some(Vec::new()));
    let dropped = format!("read {}: Miss", String::from_utf8_lossy(&plan().keys[0]));
    assert!(log.iter().any(|line| line.contains(&dropped)));
}

/// The epoch is ahead of the faster clock by the clocks' spread, and so by twice that of the slower one.
#[test]
fn epoch_that_began_on_a_faster_clock_costs_only_results() {
    let plan = || {
        let mut plan = Plan::cluster([0; 6]);
        plan.nodes = Nodes::new(Kind::Single, Keyspace::new("sim:"), 1, &[(0, 0)]);
        plan.nodes.all[1].server.ahead_us = 3_900_000;
        plan.quiet_us = 6_000_000;
        let restart = Outage {
            shard: 0,
            for_us: 50_000,
            failover_us: None,
            stops_cluster: false,
        };

        plan.fault(200, Fault::Failover(0));
        plan.fault(1_500, Fault::Save(0));
        plan.fault(1_600, Fault::Crash(restart));
        plan.fault(3_000, Fault::Failover(0));

        let key = plan.keys[0].clone();
        plan.call(9_100, Call::Fill { key, compute_us: 1_000 });
        plan.read(9_200..9_220, 0..1);
        plan
    };
    assert_invariants_hold(5, plan);

    let mut logs = (0..5).flat_map(|seed| run_plan(plan(), seed, Some(Vec::new())).1);
    assert!(logs.any(|line| line.contains("which is Miss")));
}

#[test]
fn new_shard_costs_no_result_on_the_others() {
    assert_invariants_hold(5, || {
        let mut plan = Plan::cluster([0, 1, 0, 1, 0, 1]);
        plan.is_calm = true;
        let key = plan.keys[0].clone();
        plan.call(300, Call::Fill { key, compute_us: 1_000 });
        plan.migrate(1_100, 1, 2);
        plan.read(1_150..1_160, 1..2);
        plan.read(1_180..1_400, 0..1);
        plan
    });
}

#[test]
fn add_after_a_miss_does_not_lose_to_a_release_beyond_the_budget() {
    assert_invariants_hold(3, || {
        let mut plan = Plan::cluster([0, 1, 0, 1, 0, 1]);
        for node in &mut plan.nodes.all {
            node.server.full_bytes = Some(4 << 10);
        }

        let key = b"role 0".to_vec();
        let add = |compute_us| Call::GetThenSet {
            key: key.clone(),
            compute_us,
            is_add: true,
        };
        plan.call(200, add(300_000));
        plan.call(300, add(0));
        plan.call(
            400,
            Call::Delete {
                key,
                deletion: Deletion::Release,
            },
        );
        plan
    });
}

#[test]
fn key_that_is_created_on_a_shard_without_slots_ends_a_cached_miss() {
    assert_invariants_hold(3, || {
        let mut plan = Plan::cluster([0, 1, 0, 1, 0, 1]);
        plan.is_calm = true;
        plan.events.clear();
        plan.faults_end_us = 5_000_000;
        plan.clients[0].near = Some(near::Settings::default());

        let migration = Fault::Migrate {
            range: 5,
            target: 2,
            for_us: 4_000_000,
        };
        plan.fault(1_500, migration);
        plan.other_call(1_600, Call::put(&plan.keys[5], None, false));
        plan.read(1_300..3_800, 5..6);
        plan
    });
}

/// Moves a counter to a new shard, and increments it around the clear of a client that does not know that shard yet.
fn clear_after_moving_a_counter(mut plan: Plan, key: Vec<u8>) -> Plan {
    plan.is_calm = true;
    plan.events.clear();
    plan.migrate(1_100, plan.nodes.range_of(plan.nodes.keyspace.slot(&key)), 2);
    plan.other_call(1_500, Call::Clear);
    for at_ms in [200, 1_200, 1_400, 1_600] {
        plan.call(at_ms, Call::Increment { key: key.clone() });
    }
    plan
}

#[test]
fn counter_on_a_new_shard_restarts_after_a_clear_with_an_old_slot_map() {
    for range in 0..6 {
        assert_invariants_hold(2, || {
            let plan = Plan::cluster([0, 1, 0, 1, 0, 1]);
            let key = plan.keys[range].clone();
            clear_after_moving_a_counter(plan, key)
        });
    }
}

/// A cluster in which the slot of the key 1 is a range of its own.
fn cluster_with_one_slot_range() -> Plan {
    let mut plan = Plan::cluster([0; 6]);
    let slot = plan.nodes.keyspace.slot(&plan.keys[1]);
    let ranges = [(0, 0), (slot, 0), (slot + 1, 1)];
    plan.nodes = Nodes::new(Kind::Cluster, Keyspace::new("sim:"), 3, &ranges);
    plan
}

#[test]
fn counter_on_a_shard_with_one_slot_restarts_after_a_clear_with_an_old_slot_map() {
    assert_invariants_hold(3, || {
        let plan = cluster_with_one_slot_range();
        let key = plan.keys[1].clone();
        clear_after_moving_a_counter(plan, key)
    });
}

#[test]
fn clear_spares_a_later_put_on_a_shard_with_one_slot() {
    assert_invariants_hold(3, || {
        let mut plan = cluster_with_one_slot_range();
        plan.is_calm = true;
        plan.migrate(300, 1, 2);
        plan.other_call(1_500, Call::Clear);
        for at_ms in (1_505..1_600).step_by(10) {
            plan.call(at_ms, Call::put(&plan.keys[1], None, false));
            plan.read(at_ms + 6..at_ms + 7, 1..2);
        }
        plan.read(4_000..4_020, 1..2);
        plan
    });
}

/// A cluster whose client 0 has a near cache, and the key that its requests read.
fn cluster_with_requests() -> (Plan, Vec<u8>) {
    let mut plan = Plan::cluster([0, 1, 0, 1, 0, 1]);
    plan.events.clear();
    plan.clients[0].near = Some(near::Settings::default());
    (plan, format!("{REQUEST_KEY_PREFIX}0").into_bytes())
}

impl Plan {
    fn publish(&mut self, at_ms: u64, key: &[u8]) {
        let key = key.to_vec();
        self.other_call(at_ms, Call::Publish { key, is_remove: false });
    }

    fn request(&mut self, at_ms: u64, key: &[u8]) {
        let keys = vec![key.to_vec(); 2];
        self.call(at_ms, Call::Request { keys });
    }
}

/// A request waits only for the barrier of the owner that it knows.
#[test]
fn fresh_requests_keep_to_their_limits_around_a_migration() {
    assert_invariants_hold(5, || {
        let (mut plan, key) = cluster_with_requests();
        let migration = Fault::Migrate {
            range: plan.nodes.range_of(plan.nodes.keyspace.slot(&key)),
            target: 2,
            for_us: 100_000,
        };
        plan.fault(1_500, migration);
        for at_ms in (1_400..2_000).step_by(40) {
            plan.publish(at_ms, &key);
            plan.request(at_ms + 10, &key);
            plan.request(at_ms + 30, &key);
        }
        plan
    });
}

/// A value may be live by the clock in the middle of a read, and expired by the clock at both its ends.
#[test]
fn oracle_follows_a_clock_that_steps_twice_during_a_read() {
    let plan = Plan::cluster([0; 6]);
    let oracle = Oracle::new(&plan);
    let mut world = World::new(Network::new(0, plan.nodes, oracle), plan.clients);
    world.run_until(500_000);
    let process = world.process(0).expect("started");
    let judged_behind_ms = Rc::new(Cell::new(0));
    let result = Rc::clone(&judged_behind_ms);

    world.spawn(usize::MAX, async move {
        let began_ms = process.backend().now_ms();
        let read = async {
            for ahead_us in [-60_000_000, 0] {
                for node in &mut process.network.borrow_mut().nodes.all {
                    node.server.ahead_us = ahead_us;
                }
                process.backend().heartbeat().await;
            }
        };
        let ((), client_ms) = process.watch_clock(read).await;

        assert!(
            process.backend().now_ms() + 1_000 > began_ms,
            "the clock is right again"
        );
        result.set(began_ms - client_ms);
    });
    world.run_until(1_500_000);

    assert!(judged_behind_ms.get() > 59_000, "{judged_behind_ms:?}");
}

#[test]
fn violation_lists_its_faults_in_order() {
    let mut plan = Plan::cluster([0, 1, 0, 1, 0, 1]);
    plan.fault(700, Fault::Failover(1));
    plan.fault(500, Fault::Save(0));
    // The oracle accepts only the values that it has numbered.
    plan.call(
        800,
        Call::Put {
            key: plan.keys[0].clone(),
            value: Some(b"unknown".to_vec()),
            timestamp: None,
            ttl_ms: None,
            if_absent: false,
        },
    );
    plan.read(900..920, 0..1);
    plan.fault(1_000, Fault::Evict);

    let violation = run_plan(plan, 0, None).0.expect_err("a wrong value");
    let faults: Vec<_> = violation.what.lines().skip(1).collect();
    assert_eq!(
        faults,
        ["Faults, in order:", "0.500000 s: Save(0)", "0.700000 s: Failover(1)"]
    );
}
