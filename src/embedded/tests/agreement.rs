//! A read that goes around the first replica gives what that replica would, or declines.

use dcc_embedded::cluster::get::ReadResult;
use dcc_embedded::cluster::{Cluster, WriteAction};
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::simulated::Rng;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::config::{Config, Quorum};
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;

const NODES: usize = 5;

fn cluster() -> Cluster<Embedded> {
    let config = Config::new(NODES, Some(3))
        .and_then(|config| config.node_bytes(64 << 10))
        .and_then(|config| config.gossip_interval(None));
    Cluster::new(config.expect("valid"), Embedded::default())
}

fn key(name: &str) -> Key<'_> {
    Key::new(name.as_bytes()).expect("valid")
}

fn at(timestamp: u64) -> Timestamp {
    Timestamp::new(timestamp).expect("small")
}

fn put(name: &str, timestamp: u64) -> Write<'_> {
    Write::put(key(name), at(timestamp), Value::new(&[7; 1500]).expect("valid"))
}

fn read_other(cluster: &Cluster<Embedded>, name: &str) -> Option<Timestamp> {
    cluster.read_other_replica(key(name), None, &mut |_, _| {})
}

fn with_key() -> Cluster<Embedded> {
    let cluster = cluster();
    cluster.write(put("key", 1), None, None).expect("written");
    cluster
}

#[test]
fn another_replica_answers_while_the_first_is_locked() {
    let cluster = with_key();
    let first = cluster.view().peer(cluster.owners(key("key")).expect("open")[0]);

    let visited = cluster.runtime().visit(first, Wait::Blocking, &mut |_| {
        let answer = cluster.read(key("key"), true, None, Wait::Never, &mut |_, _| {});
        assert_eq!(answer, ReadResult::Busy);
        assert_eq!(read_other(&cluster, "key"), Some(at(1)));
        assert_eq!(read_other(&cluster, "missing"), None);
    });
    assert!(visited.is_ok());
    assert_eq!(cluster.statistics().total.hits, 1);
}

#[test]
fn read_with_a_larger_quorum_is_declined() {
    let found = with_key().read_other_replica(key("key"), Some(Quorum::Count(2)), &mut |_, _| {});
    assert_eq!(found, None);
}

#[test]
fn reads_are_declined_from_a_weak_write_until_gossip_has_spread_it() {
    let cluster = with_key();
    cluster.write(put("key", 2), Some(Quorum::One), None).expect("written");
    assert_eq!(read_other(&cluster, "key"), None);

    assert!(cluster.sync().converged);
    cluster.gossip();
    assert_eq!(read_other(&cluster, "key"), Some(at(2)));
}

#[test]
fn reads_are_declined_while_a_write_is_unfinished() {
    let cluster = with_key();
    let mut writing = cluster.begin(put("key", 2), None, None).expect("begun");

    while let WriteAction::Send(to, request) = cluster.turn(&mut writing).expect("written") {
        let reply = cluster.runtime().send(to, &request, Wait::Blocking);
        writing.reply(to, reply).expect("accepted");
        assert_eq!(read_other(&cluster, "key"), None);
    }
    assert_eq!(read_other(&cluster, "key"), Some(at(2)));
}

#[test]
fn crash_and_recovery_leave_the_replicas_in_agreement() {
    let cluster = with_key();
    for node in 0..NODES {
        cluster.fail_node(node, true).expect("a member");
        assert_eq!(read_other(&cluster, "key"), Some(at(1)));
        cluster.recover_node(node).expect("a member");
        assert_eq!(read_other(&cluster, "key"), Some(at(1)));
    }
}

/// One write, fault or repair. Errors are expected, since nodes may be down.
fn random_step(cluster: &Cluster<Embedded>, rng: &mut Rng, name: &str, timestamp: u64) {
    let node = rng.below(NODES as u64) as usize;
    let other = rng.below(NODES as u64) as usize;

    match rng.below(100) {
        0..2 => drop(cluster.write(put(name, timestamp), Some(Quorum::One), None)),
        2..10 => drop(cluster.write(put(name, timestamp), None, Some(node as _))),
        10..16 => drop(cluster.write(Write::remove(key(name), at(timestamp)), None, None)),
        16..20 => drop(cluster.fail_node(node, rng.permille(500))),
        20..26 => drop(cluster.readmit_node(node)),
        26..32 => drop(cluster.recover_node(node)),
        32 => drop(cluster.cut(&[node], &[other])),
        33..37 => drop(cluster.heal()),
        37..43 => drop(cluster.gossip()),
        43..50 => {
            // An exchange that stops halfway.
            let is_live = cluster.view().live().contains(node as _);
            let exchanges = is_live.then(|| cluster.exchanges_of(node as _, timestamp));
            for mut exchange in exchanges.into_iter().flatten() {
                while rng.permille(950)
                    && let Some((to, request)) = exchange.next()
                {
                    let reply = cluster.runtime().send(to, &request, Wait::Blocking);
                    exchange.reply(reply);
                }
            }
        }
        50 if rng.permille(100) => drop(cluster.clear()),
        _ => drop(cluster.write(put(name, timestamp), None, None)),
    }
}

#[test]
fn another_replica_gives_the_usual_answer_under_random_faults() {
    let names: Vec<_> = (0..80).map(|number| format!("key {number}")).collect();
    let mut answered = 0;

    for seed in 0..60 {
        let cluster = cluster();
        let mut rng = Rng::new(seed);

        for step in 0..400 {
            // Some writes are late.
            let timestamp = 100 + step - rng.below(60);
            let name = &names[rng.below(names.len() as u64) as usize];
            random_step(&cluster, &mut rng, name, timestamp);

            for name in &names {
                let usual = cluster.read(key(name), false, None, Wait::Blocking, &mut |_, _| {});
                if let Some(found) = read_other(&cluster, name) {
                    assert_eq!(ReadResult::Hit(found), usual, "seed {seed}, step {step}, {name}");
                    answered += 1;
                }
            }
        }
    }
    assert!(answered > 10_000, "only {answered} reads were answered");
}
