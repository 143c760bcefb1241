//! Placement in a process: new caches of N and N + 1 nodes agree on nearly all owners, and the same nodes give the same
//! lists. The figures are exact shares of the hash space, not samples of keys.

use dcc_model::node_set::NodeSet;
use dcc_model::ring::{Ring, Slicing, partition_count};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// No cache has more partitions, so each of these parts of the hash space has one list.
const PARTS: usize = 1024;

/// The ring of a cache that was created with `created` nodes, and has these members now.
fn ring_of(created: u8, replicas: u8, node_bytes: u64, members: impl Iterator<Item = u8>) -> Ring {
    let slicing = Slicing {
        partitions: partition_count(created, replicas, node_bytes),
        replicas,
        node_bytes,
    };
    let members: Vec<_> = members.map(|node| (node, node_bytes)).collect();

    let ring = Ring::nested(slicing, &members);
    ring.check();
    ring
}

/// The preference list of each part of the hash space.
fn lists(ring: &Ring) -> impl Iterator<Item = &[u8]> {
    (0..PARTS).map(|part| ring.preference_list((part * usize::from(ring.partitions()) / PARTS) as u16))
}

/// The most that one node has of the first `count` places on the lists, divided by the mean.
fn fullest_over_mean(ring: &Ring, count: usize) -> f64 {
    let mut loads = [0_u32; 100];
    for &node in lists(ring).flat_map(|list| &list[..count]) {
        loads[usize::from(node)] += 1;
    }
    f64::from(loads.into_iter().max().unwrap_or(0)) * ring.members().len() as f64 / (PARTS * count) as f64
}

/// The mean of `change` over all keys' owners, in shares of the larger ring's new node among `places` places.
fn shares_moved(before: &Ring, after: &Ring, places: usize, change: impl Fn(&[u8], &[u8]) -> usize) -> f64 {
    let pairs = lists(before).zip(lists(after));
    let changed: usize = pairs.map(|(old, new)| change(&old[..places], &new[..places])).sum();
    (changed * after.members().len()) as f64 / (PARTS * places) as f64
}

fn new_owners(old: &[u8], new: &[u8]) -> usize {
    new.iter().filter(|node| !old.contains(node)).count()
}

/// The rings of new caches with every number of nodes.
fn new_rings(replicas: u8, node_bytes: u64) -> Vec<Ring> {
    (replicas..=100)
        .map(|nodes| ring_of(nodes, replicas, node_bytes, 0..nodes))
        .collect()
}

#[test]
fn one_more_node_moves_at_most_twice_its_share_and_loads_are_even() {
    for replicas in [1, 2, 3, 5, 10] {
        let places = usize::from(replicas);
        // The shares moved of replicas, of primaries and of ordered owners; the loads of replicas and of primaries.
        let mut worst = [0.0_f64; 5];

        for pair in new_rings(replicas, MIB).windows(2) {
            let [before, after] = pair else { unreachable!() };
            let figures = [
                shares_moved(before, after, places, new_owners),
                shares_moved(before, after, 1, new_owners),
                shares_moved(before, after, places, |old, new| usize::from(old != new)),
                fullest_over_mean(after, places),
                fullest_over_mean(after, 1),
            ];
            for (worst, figure) in worst.iter_mut().zip(figures) {
                *worst = worst.max(figure);
            }
        }

        println!("{replicas} replicas: {worst:.2?}");
        let is_within = worst
            .iter()
            .zip([2.0, 2.0, 2.0, 1.35, 1.35])
            .all(|(&worst, bound)| worst <= bound);
        assert!(is_within, "{replicas} replicas: {worst:?}");
    }
}

#[test]
fn replicas_of_small_nodes_move_as_little_and_are_as_even() {
    for (replicas, node_bytes) in [
        (1, 16 * KIB),
        (3, 16 * KIB),
        (1, 64 * KIB),
        (2, 64 * KIB),
        (3, 128 * KIB),
    ] {
        let places = usize::from(replicas);
        for pair in new_rings(replicas, node_bytes).windows(2) {
            let [before, after] = pair else { unreachable!() };
            let moved = shares_moved(before, after, places, new_owners);
            let fullest = fullest_over_mean(after, places);

            let nodes = after.members().len();
            assert!(
                moved <= 2.0 && fullest <= 1.35,
                "{nodes} nodes of {node_bytes} bytes, {replicas} replicas: moved {moved}, fullest {fullest}"
            );
        }
    }
}

#[test]
fn same_nodes_give_the_same_lists_after_growing_to_twice_the_size_or_shrinking() {
    for replicas in [1, 3] {
        for (created, now) in [
            (3, 12),
            (6, 12),
            (7, 16),
            (9, 32),
            (17, 64),
            (33, 100),
            (100, 5),
            (20, 13),
        ] {
            let changed = ring_of(created, replicas, MIB, 0..now);
            let new = ring_of(now, replicas, MIB, 0..now);
            assert!(
                lists(&changed).eq(lists(&new)),
                "{created} to {now} nodes, {replicas} replicas"
            );
        }

        let [grown, shrunk] = [4, 50].map(|created| ring_of(created, replicas, MIB, [0, 2, 3, 7].into_iter()));
        assert!(lists(&grown).eq(lists(&shrunk)), "with gaps, {replicas} replicas");
    }
}

#[test]
fn removing_any_node_moves_at_most_twice_its_share() {
    for replicas in [1, 3] {
        for nodes in [4, 5, 8, 12, 13, 17] {
            let before = ring_of(nodes, replicas, MIB, 0..nodes);
            for removed in 0..nodes {
                let members = (0..nodes)
                    .collect::<NodeSet>()
                    .difference([removed].into_iter().collect());
                let after = ring_of(nodes, replicas, MIB, members.iter());

                let moved = shares_moved(&after, &before, replicas.into(), new_owners);
                let fullest = fullest_over_mean(&after, replicas.into());
                assert!(
                    moved <= 2.0 && fullest <= 1.35,
                    "{nodes} nodes without {removed}, {replicas} replicas: moved {moved}, fullest {fullest}"
                );
            }
        }
    }
}

#[test]
fn partition_count_is_high_enough_for_balance_and_low_enough_to_fit() {
    for (nodes, replicas, node_bytes, partitions) in [
        (1, 1, MIB, 64),
        (6, 3, MIB, 64),
        (10, 3, MIB, 256),
        (100, 3, MIB, 1024),
        (100, 20, MIB, 512),
        (100, 100, MIB, 16),
        (5, 3, 64 * KIB, 16),
        (1, 1, 16 * KIB, 4),
        (100, 100, 16 * KIB, 1),
        (100, 1, u64::MAX, 1024),
    ] {
        let count = partition_count(nodes, replicas, node_bytes);
        assert_eq!(count, partitions, "{nodes} x {replicas} x {node_bytes}");
    }
}

#[test]
fn version_vectors_take_at_most_three_percent_of_a_mebibyte_or_an_eighth_with_many_replicas() {
    for nodes in 1..=100_u8 {
        for replicas in 1..=nodes {
            let partitions = u64::from(partition_count(nodes, replicas, MIB));
            let vectors = partitions * u64::from(replicas) / u64::from(nodes);
            let full = vectors * (150 + 48 * u64::from(replicas).saturating_sub(3));
            assert!(
                vectors * 150 <= 31_457 && full <= 131_072,
                "{nodes} nodes, {replicas} replicas"
            );
        }
    }
}
