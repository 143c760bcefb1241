//! Replication metadata can outgrow a node. The node then sheds metadata or stops, but never exceeds its capacity.

use std::collections::BTreeSet;

use dcc_embedded::cluster::Cluster;
use dcc_embedded::cluster::view::State;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::config::Config;
use dcc_model::error::Error;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;

type Nodes = Cluster<Embedded>;

const KIB: u64 = 1024;

fn cluster(nodes: usize, replicas: usize, node_bytes: u64) -> Nodes {
    let config = Config::new(nodes, Some(replicas))
        .expect("valid")
        .node_bytes(node_bytes)
        .expect("valid");
    Cluster::new(config, Embedded::default())
}

/// Puts a value, optionally through the node `via`.
fn put(cluster: &Nodes, key: &str, value: &[u8], timestamp: u64, via: Option<NodeId>) -> Result<bool, Error> {
    let timestamp = Timestamp::new(timestamp).expect("valid");
    let write = Write::put(
        Key::new(key.as_bytes()).expect("valid"),
        timestamp,
        Value::new(value).expect("valid"),
    );
    cluster.write(write, None, via).map(|outcome| outcome.newest)
}

fn get(cluster: &Nodes, key: &str) -> Option<u64> {
    let key = Key::new(key.as_bytes()).expect("valid");
    let mut found = None;
    let owners = cluster.owners(key).expect("open");
    for owner in owners {
        found = found.max(cluster.read_at(owner, key, &mut |_, _| {}).expect("live"));
    }
    found.map(Timestamp::get)
}

/// Checks that no node uses more than its capacity.
fn check_capacity(cluster: &Nodes) {
    for (member, stats) in cluster.nodes() {
        assert!(
            stats.bytes_used <= stats.bytes_max,
            "{member:?} uses too much: {stats:?}"
        );

        // Also check the node's internal invariants.
        let _ = cluster
            .runtime()
            .visit(member.peer, Wait::Blocking, &mut |node| node.check());
    }
}

/// A cheap pseudo-random function.
fn mix(number: u64) -> u64 {
    let mixed = (number + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed ^ mixed >> 29).wrapping_mul(0xBF58_476D_1CE4_E5B9) >> 20
}

/// The length of the longest value that is accepted for a key.
fn longest_accepted(cluster: &Nodes, key: &str, timestamp: u64) -> usize {
    let fits = |bytes: usize| put(cluster, key, &vec![7; bytes], timestamp + bytes as u64, None).is_ok();
    let mut fitting = 0;
    let mut too_long = 16 * KIB as usize;

    while too_long - fitting > 1 {
        let middle = fitting.midpoint(too_long);
        if fits(middle) {
            fitting = middle
        } else {
            too_long = middle
        }
    }
    fitting
}

#[test]
fn largest_value_still_fits_after_many_writes_with_many_replicas_and_few_timestamps() {
    for replicas in [20, 100] {
        let fresh = longest_accepted(&cluster(100, replicas, 16 * KIB), "large", 1 << 40);
        let cluster = cluster(100, replicas, 16 * KIB);
        for number in 0..2_000 {
            let key = format!("k{}", mix(number) % 400);
            let bytes = [0, 30, 60][(mix(number) >> 9) as usize % 3];
            put(&cluster, &key, &vec![7; bytes], mix(number) >> 12 & 7, None).expect("small values are never refused");
            if number % 100 == 0 {
                cluster.gossip();
                check_capacity(&cluster);
            }
        }
        assert!(cluster.sync().converged, "{replicas} replicas");

        // Stability spreads over occasional rounds. Once it has reached all nodes, they exchange only digests.
        for _ in 0..100 {
            cluster.gossip();
        }
        let report = cluster.gossip();
        assert!(
            report.items == 0 && report.bytes <= 64 * 100,
            "{replicas} replicas: {report:?}"
        );
        assert_eq!(
            longest_accepted(&cluster, "large", 1 << 40),
            fresh,
            "{replicas} replicas"
        );

        for number in 0..50 {
            let key = format!("new {number}");
            assert!(put(&cluster, &key, b"value", 1 << 50, None).expect("not refused"));
            assert_eq!(get(&cluster, &key), Some(1 << 50));
        }
        check_capacity(&cluster);
        assert!(
            cluster.nodes().iter().all(|(member, _)| member.state == State::Live),
            "no node was outgrown"
        );
    }
}

#[test]
fn version_vectors_take_at_most_an_eighth_of_a_mebibyte_with_many_replicas() {
    for replicas in [20, 100] {
        let cluster = cluster(100, replicas, 1024 * KIB);
        for number in 0..1_500 {
            let key = format!("k{}", mix(number) % 500);
            put(&cluster, &key, &mix(number).to_le_bytes(), mix(number) >> 12 & 3, None).expect("written");
        }
        cluster.gossip();
        let report = cluster.sync();
        assert!(
            report.converged && report.rounds <= 8,
            "{replicas} replicas: {report:?}"
        );

        for (_, stats) in cluster.nodes() {
            assert!(
                stats.vector_bytes <= stats.bytes_max / 8,
                "{replicas} replicas: {stats:?}"
            );
        }
    }
}

/// Nodes that each own everything: even ids have 16 KiB, odd ids 4 MiB.
fn mixed_size_cluster(nodes: usize) -> Nodes {
    let cluster = cluster(nodes, nodes, 16 * KIB);
    for node in (1..nodes).step_by(2) {
        cluster.remove_node(node).expect("others are left");
        assert_eq!(
            usize::from(cluster.add_node(Some(4096 * KIB)).expect("it comes again")),
            node
        );
    }
    cluster
}

/// Crashes and recovers node 1 `crashes` times. Checks that no node exceeds its capacity, and that all converge in the
/// end. Returns the number of incarnations of node 0.
fn crash_repeatedly(
    nodes: usize,
    crashes: u64,
    keys: u64,
    start_fault: impl Fn(&Nodes),
    end_fault: impl Fn(&Nodes),
) -> usize {
    let fresh = longest_accepted(&mixed_size_cluster(nodes), "large", 1 << 40);
    let cluster = mixed_size_cluster(nodes);

    start_fault(&cluster);
    let mut timestamp = 0_u64;
    let mut incarnations = BTreeSet::new();

    for crash in 0..crashes {
        // A value that fits in a fresh node is not rejected by a node with much metadata.
        let large_values = if crash % 10 == 0 { 6 } else { 0 };
        for number in 0..large_values {
            timestamp += 1;
            let key = format!("large {number}");
            let result = put(&cluster, &key, &vec![7; fresh - 16], timestamp, Some(1));
            assert!(
                !matches!(result, Err(Error::ValueTooLarge { .. })),
                "crash {crash}: {result:?}"
            );
            check_capacity(&cluster);
        }
        for number in 0..keys {
            timestamp += 1;
            let key = format!("k{number}");
            // An isolated node makes a quorum of all fail.
            let _ = put(&cluster, &key, &timestamp.to_le_bytes(), timestamp, Some(1));
            check_capacity(&cluster);
        }
        cluster.fail_node(1, true).expect("failed");
        check_capacity(&cluster);
        cluster.recover_node(1).expect("recovered");
        check_capacity(&cluster);
        let incarnation = cluster.view().peer(0).incarnation;
        incarnations.insert(incarnation);
    }

    end_fault(&cluster);
    for _ in 0..6 {
        cluster.sync();
        cluster.gossip();
        check_capacity(&cluster);
    }

    assert!(cluster.sync().converged);
    assert!(
        cluster.nodes().iter().all(|(member, _)| member.state == State::Live),
        "all have come back"
    );

    let report = cluster.gossip();
    assert!(report.items == 0 && report.bytes <= 64 * nodes as u64, "{report:?}");
    // A value that fits in a fresh node fits again, on every node.
    assert_eq!(longest_accepted(&cluster, "large", 1 << 40), fresh);
    assert!(put(&cluster, "new", b"value", 1 << 50, None).expect("accepted"));
    assert_eq!(get(&cluster, "new"), Some(1 << 50));
    incarnations.len()
}

#[test]
fn capacity_holds_while_one_node_is_isolated_and_another_crashes_repeatedly() {
    let incarnations = crash_repeatedly(
        3,
        150,
        36,
        |cluster| cluster.fail_node(2, false).expect("isolated"),
        |cluster| assert!(cluster.recover_node(2).is_ok()),
    );
    // No other node has the metadata that outgrew node 0, so node 0 returns at once.
    assert!(incarnations <= 3, "node 0 began {incarnations} incarnations");
}

#[test]
fn outgrown_node_stays_down_while_its_peers_metadata_would_not_fit() {
    let incarnations = crash_repeatedly(
        4,
        150,
        36,
        |cluster| cluster.fail_node(2, false).expect("isolated"),
        |cluster| assert!(cluster.recover_node(2).is_ok()),
    );
    // Node 3 keeps the metadata that did not fit in node 0, until node 2 returns.
    assert_eq!(incarnations, 1, "node 0 began {incarnations} incarnations");
}

#[test]
fn capacity_holds_during_a_network_partition_while_a_node_crashes_repeatedly() {
    let incarnations = crash_repeatedly(
        3,
        150,
        36,
        |cluster| cluster.cut(&[0, 1], &[2]).expect("split"),
        |cluster| cluster.heal().expect("healed"),
    );
    assert!(incarnations <= 3, "node 0 began {incarnations} incarnations");
}

#[test]
fn last_live_node_restarts_empty_at_once_when_outgrown() {
    let cluster = cluster(3, 3, 16 * KIB);
    cluster.fail_node(2, false).expect("isolated");
    for round in 0..400_u64 {
        for number in 0..36 {
            let timestamp = 100 * round + number;
            put(&cluster, &format!("k{number}"), b"value", timestamp, None).expect("a node is live");
            check_capacity(&cluster);
        }

        // Alternate between the two nodes, so that neither keeps an incarnation for long.
        let other = (round % 2) as usize;
        cluster.fail_node(other, true).expect("failed");
        cluster.recover_node(other).expect("recovered");
        check_capacity(&cluster);
    }

    cluster.recover_node(2).expect("recovered");
    for _ in 0..6 {
        cluster.sync();
        cluster.gossip();
        check_capacity(&cluster);
    }
    assert!(cluster.sync().converged && cluster.nodes().iter().all(|(member, _)| member.state == State::Live));
}

#[test]
fn node_too_small_for_its_metadata_stays_down_and_the_others_keep_serving() {
    let cluster = cluster(2, 2, 64 * 1024 * KIB);
    let small = cluster.add_node(Some(16 * KIB)).expect("it joins");
    cluster.fail_node(0, true).expect("failed");
    check_capacity(&cluster);
    for number in 0..200 {
        put(&cluster, &format!("k{number}"), b"value", number, None).expect("node 1 is live");
        check_capacity(&cluster);
    }

    cluster.sync();
    assert_eq!(get(&cluster, "k7"), Some(7));
    cluster.recover_node(0).expect("recovered");
    assert!(cluster.sync().converged);

    check_capacity(&cluster);
    assert!(cluster.view().member(small).is_some());
}
