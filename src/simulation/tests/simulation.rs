//! The simulator of in-process nodes: runs are deterministic, and a fixed sample of seeds violates no
//! invariant. `tests_rs/simulators.rs` runs more seeds.
//!
//! replay: cargo simulate --replay SEED

use std::time::Duration;

use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::simulated::NetworkFaults;
use dcc_model::config::Config;
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;
use dcc_simulation::{Fault, Operation, Options, World, full_cache, repair_loss, run, run_with, trial};

/// A fixed sample. Each seed once found a fault, but any new message changes a run, so none guards its fix. The tests
/// and mutants of the rules do that.
const SAMPLE: [u64; 68] = [
    1_028_713, 1_028_038, 1_033_966, 1_167_377, 1, 4, 7, 8, 13, 16, 19, 24, 25, 33, 60, 82, 151, 190, 191, 235, 256,
    269, 325, 362, 376, 381, 473, 592, 680, 980, 1041, 1098, 1406, 2296, 5700, 8131, 9634, 11_246, 12_157, 23_202,
    31_320, 35_652, 46_987, 134_339, 225_646, 328_999, 1_011_127, 1_022_018, 1_025_578, 1_027_100, 1_037_383,
    1_064_909, 1_078_167, 1_143_377, 1_148_487, 1_294_468, 1_325_428, 1_412_095, 1_519_045, 10_380_546, 12_066_541,
    20_000_708, 20_022_524, 20_029_042, 30_250_189, 30_563_855, 30_960_355, 30_034_735,
];

/// Seeds with a fixed number of nodes and replicas.
const SIZED_SAMPLE: [(u64, u8, u8); 3] = [(27, 16, 16), (37, 16, 3), (21_445, 5, 3)];

/// A put without a TTL.
const fn put<'w>(key: &'w [u8], value: &'w [u8], timestamp: u64) -> Operation<'w> {
    Operation::Put {
        key,
        value,
        timestamp,
        ttl: None,
    }
}

/// A crash that the cluster detects after 10 ms.
const fn crash(node: u8) -> Fault {
    Fault::Crash {
        node,
        noticed_us: 10_000,
    }
}

#[test]
fn fixed_sample_violates_no_invariant_with_and_without_ttls() {
    for seed in SAMPLE {
        if let Err(violation) = run(seed, Options::default()) {
            panic!("seed {seed}: {violation}");
        }

        // Without TTLs and an entry limit, only a lack of memory drops an entry.
        let mut without_ttls = trial(seed, Options::default()).expect("valid");
        without_ttls.ttls = None;
        without_ttls.config = without_ttls.config.node_entries(None);
        if let Err(violation) = run_with(&without_ttls) {
            panic!("seed {seed} without TTLs: {violation}");
        }
    }

    for (seed, nodes, replicas) in SIZED_SAMPLE {
        let options = Options {
            nodes: Some(nodes),
            replicas: Some(replicas),
        };
        if let Err(violation) = run(seed, options) {
            panic!("seed {seed} with {nodes} nodes and {replicas} replicas: {violation}");
        }
    }
}

/// Within one step of this seed's restore, a node learns that its value is outdated, and all nodes drop the newer
/// version's ghost. The older record that follows replaces nothing.
#[test]
fn restoring_a_key_that_all_nodes_have_just_forgotten_is_no_violation() {
    run(593_097_790_026, Options::default()).expect("no violation");
}

#[test]
fn full_cache_loses_no_recently_used_key_when_nodes_fail_one_at_a_time() {
    // In the last, a node becomes unreachable before another has reported its reads.
    for seed in (0..10).chain([134_001_400]) {
        let loss = full_cache::run(seed).expect("no violation");
        assert!(loss.recent_keys > 600 && loss.lost_keys == 0, "seed {seed}: {loss:?}");
    }
}

/// A single history may differ by chance, so the sum has the tighter bound.
#[test]
fn repair_keeps_as_many_recent_copies_with_per_key_timestamps_as_with_rising_ones() {
    let runs: Vec<_> = (0..40)
        .map(|seed| repair_loss::run(seed).expect("no violation"))
        .collect();
    let recent: u64 = runs.iter().map(|[rising, _]| rising.recent).sum();
    let keys: u64 = runs.iter().map(|[_, shaped]| shaped.keys).sum();
    let difference: u64 = runs
        .iter()
        .map(|[rising, shaped]| rising.copies.abs_diff(shaped.copies))
        .sum();

    assert!(keys * 100 >= recent * 90, "{keys} of {recent} recent keys");
    assert!(
        difference * 200 <= recent,
        "{difference} copies of {recent} recent keys"
    );
}

/// A full fallback has seen writes that it did not store. If it kept their partition and became an owner, it would pass
/// them on as seen.
#[test]
fn no_fallback_keeps_a_partition_after_a_recovery_in_a_full_cache() {
    for (nodes, replicas, gossip_rounds) in [(3, 2, 0), (4, 2, 1), (4, 3, 2), (5, 2, 2), (5, 3, 0), (6, 3, 1)] {
        let config = Config::new(nodes, Some(replicas)).and_then(|config| config.node_bytes(128 << 10));
        let cluster = Cluster::new(config.expect("valid"), Embedded::in_virtual_time(1));
        let mut keys = 0_u64..;

        for node in 0..nodes {
            for key in keys.by_ref().take(1_000) {
                let name = key.to_be_bytes();
                let value = Value::new(&[0; 150]).expect("valid");
                let put = Write::put(Key::new(&name).expect("valid"), Timestamp::default(), value);
                cluster.write(put, None, None).expect("written");
            }

            cluster.fail_node(node as _, true).expect("a member");
            for _ in 0..gossip_rounds {
                cluster.gossip();
            }
            cluster.recover_node(node as _).expect("a member");

            let view = cluster.view();
            let is_released = |partition| view.holders(partition).is_empty();
            assert!((0..view.partitions()).all(is_released), "node {node} of {nodes}");
        }
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    for seed in 0..40 {
        let [one, other] = [(); 2].map(|()| run(seed, Options::default()).expect("no violation"));
        assert_eq!(one, other, "seed {seed}");
    }
    let trace = |seed| run(seed, Options::default()).expect("no violation").trace;
    assert_ne!(trace(1), trace(2));
}

#[test]
fn run_without_faults_answers_every_call_and_loses_nothing() {
    let config = Config::new(3, Some(2)).expect("valid");
    let mut world = World::new(7, config, NetworkFaults::NONE, 100_000);
    for number in 0..100_u64 {
        world.call(number * 1_000, 0, put(b"key", b"value", number));
        world.call(number * 1_000 + 500, 1, Operation::Get { key: b"key" });
    }

    world.run_until(200_000);
    let counts = world.settle(|_| false).expect("no violation");
    assert_eq!((counts.writes, counts.reads, counts.hits), (100, 100, 100));
    assert_eq!((counts.refused, counts.evictions, counts.faults), (0, 0, 0));
}

#[test]
fn acknowledged_write_survives_the_crash_of_all_owners_but_one() {
    let config = Config::new(3, Some(3)).expect("valid");
    let mut world = World::new(7, config, NetworkFaults::NONE, 100_000);
    world.call(1_000, 0, put(b"key", b"value", 1));
    world.plan(50_000, crash(0));
    world.plan(60_000, crash(1));
    world.call(200_000, 2, Operation::Get { key: b"key" });

    world.run_until(300_000);
    let counts = world.settle(|_| false).expect("no violation");
    assert_eq!((counts.hits, counts.faults), (1, 2));
}

#[test]
fn expired_entry_is_a_miss_and_touch_works_only_before_expiry() {
    let config = Config::new(3, Some(3)).expect("valid");
    let mut world = World::new(7, config, NetworkFaults::NONE, 100_000);
    world.set_clock_skews(vec![0, 3, 5]);
    let ttl = |ms| Some(Duration::from_millis(ms));
    let put = |key| Operation::Put {
        key,
        value: b"value",
        timestamp: 1,
        ttl: ttl(100),
    };
    let touch = |key, ttl| Operation::Touch { key, ttl };

    world.call(0, 0, put(b"ends"));
    world.call(0, 0, put(b"is touched"));
    world.call(50_000, 1, touch(b"is touched", ttl(200)));
    world.call(80_000, 2, Operation::Get { key: b"ends" });
    world.call(110_000, 1, Operation::Get { key: b"ends" });
    world.call(110_000, 1, touch(b"ends", None));
    world.call(120_000, 0, Operation::Get { key: b"ends" });
    world.call(220_000, 0, Operation::Get { key: b"is touched" });
    world.call(260_000, 0, Operation::Get { key: b"is touched" });

    world.run_until(500_000);
    let counts = world.settle(|_| false).expect("no violation");
    assert_eq!((counts.reads, counts.hits, counts.writes), (7, 3, 2));
    assert_eq!((counts.expired, counts.evictions), (6, 0), "every replica of both keys");
}

#[test]
fn save_and_restore_during_membership_changes_lose_nothing_and_overwrite_nothing_newer() {
    let names: Vec<Vec<u8>> = (0..50).map(|number| format!("key {number}").into_bytes()).collect();
    let config = Config::new(3, Some(1))
        .expect("valid")
        .node_bytes(1 << 18)
        .expect("valid");

    for events in [0, 1, 7, 40] {
        let mut world = World::new(7, config.clone(), NetworkFaults::NONE, 20_000);
        world.expect_no_failure();
        for number in 0..400_u64 {
            let key = &names[number as usize * 7 % names.len()];
            world.call(number * 1_000, 0, put(key, b"value", number));
            world.call(number * 1_000 + 500, 1, Operation::Get { key });
        }

        for round in 0..3 {
            let at_us = 60_000 + round * 100_000;
            world.plan(at_us, Fault::Save { events });
            world.plan(at_us + 1_000, Fault::Join { bytes: 1 << 18 });
            world.plan(at_us + 40_000, Fault::Restore { events });
            world.plan(at_us + 41_000, Fault::Leave { node: round as u8 });
            world.plan(at_us + 80_000, Fault::Dismiss { node: round as u8 });
        }

        world.run_until(400_000);
        let counts = world.settle(|_| false).expect("no violation");
        assert_eq!((counts.writes, counts.reads, counts.late_keys), (400, 400, 0));
        assert!(counts.hits >= 350, "{counts:?}");
        world.check_gossip_goes_idle().expect("no violation");
    }
}

#[test]
fn invariants_hold_with_many_keys_while_one_node_crashes_and_one_joins() {
    let names: Vec<Vec<u8>> = (0..3_000).map(|number| format!("key {number}").into_bytes()).collect();
    let config = Config::new(3, Some(2))
        .expect("valid")
        .node_bytes(1 << 20)
        .expect("valid");
    let mut world = World::new(7, config, NetworkFaults::NONE, 50_000);
    world
        .preload(names.iter().map(|name| (&name[..], &b"value"[..], 1)))
        .expect("no violation");

    for number in 0..100_u64 {
        let key = &names[number as usize * 31 % names.len()];
        world.call(number * 5_000, 0, put(key, b"newer", 1 + number % 3));
    }

    world.plan(50_000, crash(1));
    world.plan(100_000, Fault::Recover { node: 1 });
    world.plan(200_000, Fault::Save { events: 10 });
    world.plan(300_000, Fault::Join { bytes: 1 << 20 });
    world.plan(400_000, Fault::Restore { events: 10 });

    world.run_until(500_000);
    let counts = world.settle(|_| false).expect("no violation");
    assert_eq!((counts.writes, counts.evictions), (3_100, 0));
    world.check_gossip_goes_idle().expect("no violation");
}
