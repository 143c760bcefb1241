//! Replica placement on the ring: replicas are spread evenly, few move when a node joins or leaves, and the placement
//! is the same in every release.
//!
//! The tests cover 1 to 100 nodes with 1, 2, 3, 5 or all replicas. They measure the balance, the movement after a
//! membership change, and the load after a failure.
//!
//! Loads are counted in partitions. These are the rings of a fleet; `nested_placement.rs` tests those of a process.

use dcc_model::hash::KeyHash;
use dcc_model::node_set::NodeSet;
use dcc_model::ring::Ring;

const MIB: u64 = 1 << 20;

/// The load of the fullest node divided by the mean: 18 partitions for a mean of 16.
const FULLEST_MAX: f64 = 1.125;

/// The share of replicas that move when one of N nodes joins or leaves, times N. The minimum possible is 1.
const MOVED_MAX: f64 = 1.13;

/// The replicas and primaries of the fullest node divided by the mean, while one of five or more nodes is down.
const FULLEST_WHILE_ONE_IS_DOWN_MAX: (f64, f64) = (1.30, 1.36);

/// 1, 2, 3, 5 and N replicas, where there are enough nodes.
fn replicas_of(nodes: u8) -> impl Iterator<Item = u8> {
    [1, 2, 3, 5]
        .into_iter()
        .filter(move |&replicas| replicas < nodes)
        .chain([nodes])
}

/// 16 partitions for each node and at least 64 in all, but one for each node if there are many replicas.
fn partitions_for(nodes: u8, replicas: u8) -> u16 {
    let nodes = u16::from(nodes);
    let per_node = if replicas > 12 {
        1
    } else {
        64_u16.div_ceil(nodes).max(16)
    };
    nodes * per_node
}

fn ids(nodes: u8) -> NodeSet {
    (0..nodes).collect()
}

fn without(nodes: u8, absent: u8) -> NodeSet {
    ids(nodes).difference([absent].into_iter().collect())
}

fn ring(partitions: u16, replicas: u8, members: NodeSet) -> Ring {
    let members: Vec<_> = members.iter().map(|node| (node, MIB)).collect();
    weighted(partitions, replicas, &members)
}

fn weighted(partitions: u16, replicas: u8, members: &[(u8, u64)]) -> Ring {
    let ring = Ring::new(partitions, replicas, members);
    assert_eq!((ring.partitions(), ring.replicas()), (partitions, replicas));
    ring.check();
    ring
}

/// How many partitions each node owns, and of how many it is the primary.
fn loads(ring: &Ring, live: NodeSet) -> ([u32; 100], [u32; 100]) {
    let mut replica_loads = [0; 100];
    let mut primaries = [0; 100];
    for partition in 0..ring.partitions() {
        for (rank, node) in ring.owners(partition, live).enumerate() {
            replica_loads[usize::from(node)] += 1;
            primaries[usize::from(node)] += u32::from(rank == 0);
        }
    }
    (replica_loads, primaries)
}

fn fullest_over_mean(loads: &[u32; 100], nodes: usize) -> f64 {
    let fullest = loads.iter().copied().max().unwrap_or_default();
    f64::from(fullest) * nodes as f64 / f64::from(loads.iter().sum::<u32>())
}

/// The fullest node holds at most 9/8 of the mean, or the mean rounded up where that is more.
fn check_balance(ring: &Ring) {
    let nodes = ring.members().len();
    let (replica_loads, primaries) = loads(ring, ring.members());
    for (kind, loads) in [("copies", replica_loads), ("primaries", primaries)] {
        let mean = f64::from(loads.iter().sum::<u32>()) / nodes as f64;
        let fullest = f64::from(loads.iter().copied().max().unwrap_or_default());
        assert!(
            fullest <= (FULLEST_MAX * mean).max(mean.ceil()),
            "{kind}: {nodes} nodes, {} replicas, mean {mean}, fullest {fullest}",
            ring.replicas()
        );
    }
}

/// The share of (partition, node) pairs that are new, times `nodes`.
fn moved(before: &Ring, after: &Ring, nodes: u8) -> f64 {
    let owners = |ring: &Ring, partition| ring.owners(partition, ring.members()).collect::<NodeSet>();
    assert_eq!(
        (before.partitions(), before.replicas()),
        (after.partitions(), after.replicas())
    );

    let gained: usize = (0..before.partitions())
        .map(|partition| owners(after, partition).difference(owners(before, partition)).len())
        .sum();
    gained as f64 * f64::from(nodes) / (f64::from(before.partitions()) * f64::from(before.replicas()))
}

/// Removes one node, and checks the movement and the balance.
fn check_removal(before: &Ring, nodes: u8, removed: u8) {
    let after = ring(before.partitions(), before.replicas(), without(nodes, removed));
    let moved = moved(before, &after, nodes);
    assert!(
        moved <= MOVED_MAX,
        "{nodes} nodes, {} replicas, without {removed}: moved {moved} / N",
        before.replicas()
    );
    check_balance(&after);
}

#[test]
fn no_node_holds_much_more_than_its_share() {
    for nodes in 2..=100 {
        for replicas in replicas_of(nodes) {
            let ring = ring(partitions_for(nodes, replicas), replicas, ids(nodes));
            check_balance(&ring);
            let (replica_loads, primaries) = loads(&ring, ring.members());
            assert!(fullest_over_mean(&primaries, usize::from(nodes)) <= FULLEST_MAX);
            // Consecutively numbered nodes hold exactly the same number of replicas.
            assert_eq!(
                fullest_over_mean(&replica_loads, usize::from(nodes)),
                1.0,
                "{nodes} nodes, {replicas} replicas"
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn adding_or_removing_a_node_moves_little_more_than_its_own_replicas() {
    for nodes in 2..=100 {
        for replicas in replicas_of(nodes) {
            let before = ring(partitions_for(nodes, replicas), replicas, ids(nodes));
            if nodes < 100 {
                let after = ring(before.partitions(), replicas, ids(nodes + 1));
                let moved = moved(&before, &after, nodes);
                assert!(
                    moved <= 1.0,
                    "{nodes} nodes, {replicas} replicas, one more: moved {moved} / N"
                );
                check_balance(&after);
            }

            // Every node of a small ring, and one varying node of a large one. The ignored test below tries all.
            let one = nodes % 7 * (nodes / 7);
            for removed in if nodes <= 8 { 0..nodes } else { one..one + 1 } {
                check_removal(&before, nodes, removed);
            }
        }
    }
}

#[test]
#[ignore = "slow: 25,000 rings take minutes"]
fn removing_any_node_moves_little_more_than_its_own_replicas() {
    for nodes in 2..=100 {
        for replicas in replicas_of(nodes) {
            let before = ring(partitions_for(nodes, replicas), replicas, ids(nodes));
            (0..nodes).for_each(|removed| check_removal(&before, nodes, removed));
        }
    }
}

#[test]
fn cache_that_grows_from_three_nodes_to_ten_stays_balanced() {
    for replicas in [1, 2, 3] {
        let partitions = partitions_for(3, replicas);
        for nodes in 3..=10 {
            let ring = ring(partitions, replicas, ids(nodes));
            let (replica_loads, primaries) = loads(&ring, ring.members());
            let even = |total: u16| u32::from(total.div_ceil(u16::from(nodes)));
            assert_eq!(
                replica_loads.iter().copied().max(),
                Some(even(partitions * u16::from(replicas))),
                "{nodes} nodes"
            );
            assert!(
                primaries.iter().all(|&first| first <= even(partitions) + 1),
                "{nodes} nodes"
            );
        }
    }
}

#[test]
fn every_node_owns_everything_if_there_are_fewer_nodes_than_replicas() {
    let before = ring(80, 5, ids(5));
    for removed in 0..5 {
        let after = ring(80, 5, without(5, removed));
        assert_eq!(moved(&before, &after, 5), 0.0);
        assert!((0..80).all(|partition| after.owners(partition, after.members()).count() == 4));
    }
    assert_eq!(ring(64, 3, ids(1)).preference_list(63), [0]);
}

/// Repeatedly removes one node and adds another, until the original numbering is gone.
#[test]
fn gaps_in_node_ids_add_some_movement_but_keep_the_balance() {
    let check = |nodes: u8, below: u8, replicas: u8, moved_mean_max: f64| {
        let partitions = partitions_for(nodes, replicas);
        let mut members = ids(nodes);
        let mut before = ring(partitions, replicas, members);
        let mut rng_state = 1u64;
        let mut sum = 0.0;
        let mut pick = |from: NodeSet| {
            rng_state = rng_state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            from.iter()
                .nth((rng_state >> 33) as usize % from.len())
                .unwrap_or_default()
        };

        for _ in 0..40 {
            members.remove(pick(members));
            members.insert(pick(ids(below).difference(members)));
            let after = ring(partitions, replicas, members);
            check_balance(&after);
            sum += moved(&before, &after, nodes);
            before = after;
        }

        // One node left and one joined, so the minimum possible is 2.
        assert!(
            sum / 40.0 <= moved_mean_max,
            "{nodes} of {below} ids, {replicas} replicas: moved {} / N",
            sum / 40.0
        );
    };

    check(5, 6, 3, 2.2);
    check(10, 12, 3, 2.2);
    check(30, 36, 3, 2.2);
    check(10, 12, 1, 2.5);
    check(10, 100, 3, 2.6);
    check(10, 100, 1, 3.0);
}

#[test]
fn owners_are_distinct_and_as_many_as_possible() {
    for (nodes, replicas) in [(1, 1), (2, 2), (3, 2), (5, 3), (7, 7)] {
        let ring = ring(partitions_for(nodes, replicas), replicas, ids(nodes));
        for down in 0..1u8 << nodes {
            let live: NodeSet = ids(nodes).iter().filter(|&node| down >> node & 1 == 0).collect();
            for partition in 0..ring.partitions() {
                let owners: Vec<_> = ring.owners(partition, live).collect();
                let distinct: NodeSet = owners.iter().copied().collect();
                assert_eq!(
                    (owners.len(), distinct.len()),
                    (usize::from(replicas).min(live.len()), owners.len())
                );
                assert!(distinct.difference(live).is_empty());
            }
        }
    }
}

#[test]
fn node_failure_moves_nothing_between_healthy_nodes() {
    let ring = ring(partitions_for(9, 3), 3, ids(9));
    for down in 0..1u16 << 9 {
        let live: NodeSet = ids(9).iter().filter(|&node| down >> node & 1 == 0).collect();
        for failing in live {
            let left = live.difference([failing].into_iter().collect());
            for partition in 0..ring.partitions() {
                let mut before: Vec<_> = ring.owners(partition, live).collect();
                before.retain(|&node| node != failing);
                let after: Vec<_> = ring.owners(partition, left).collect();
                assert!(
                    after.starts_with(&before),
                    "partition {partition} of {live:?} without {failing}"
                );
            }
        }
    }
}

#[test]
fn load_of_a_failed_node_is_spread_over_many_nodes() {
    for nodes in 5..=100 {
        for replicas in replicas_of(nodes).filter(|&replicas| replicas <= 5 && replicas < nodes) {
            let ring = ring(partitions_for(nodes, replicas), replicas, ids(nodes));
            for failed in 0..nodes {
                let (replica_loads, primaries) = loads(&ring, without(nodes, failed));
                let others = usize::from(nodes) - 1;
                let fullest = (
                    fullest_over_mean(&replica_loads, others),
                    fullest_over_mean(&primaries, others),
                );
                let (copies_max, primaries_max) = FULLEST_WHILE_ONE_IS_DOWN_MAX;
                assert!(
                    fullest.0 <= copies_max && fullest.1 <= primaries_max,
                    "{nodes} nodes, {replicas} replicas, {failed} down: {fullest:?}"
                );
            }
        }
    }
}

#[test]
fn node_with_twice_the_weight_holds_about_twice_as_much() {
    let check = |weights: &[u64], replicas: u8| {
        let members: Vec<_> = (0..).zip(weights.iter().copied()).collect();
        let partitions = partitions_for(weights.len() as u8, replicas);
        let ring = weighted(partitions, replicas, &members);
        let (replica_loads, primaries) = loads(&ring, ring.members());
        let total: f64 = weights.iter().map(|&weight| weight as f64).sum();

        for (kind, loads) in [("copies", replica_loads), ("primaries", primaries)] {
            let all = f64::from(loads.iter().sum::<u32>());
            for (&(node, weight), load) in members.iter().zip(loads) {
                let share = all * weight as f64 / total;
                let error = (f64::from(load) - share).abs();
                assert!(
                    error <= (0.15 * share).max(1.0),
                    "{weights:?}, {replicas} replicas: node {node} has {load} {kind}, its share is {share}"
                );
            }
        }
    };

    for replicas in [1, 2, 3, 5] {
        check(&[1, 1, 1, 1, 2, 1, 1, 1, 1, 1], replicas);
        check(&[1, 2, 1, 2, 1, 2, 1, 2, 1, 2], replicas);
        check(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10], replicas);
        check(&[10, 10, 10, 10, 1, 10, 10, 10, 10, 10], replicas);
        check(&[&[2 * MIB][..], &[MIB; 99]].concat(), replicas);
    }
    check(&[u64::MAX; 20], 3);
}

#[test]
fn node_heavier_than_all_others_together_holds_one_replica_of_everything() {
    let ring = weighted(80, 2, &[(0, 1), (1, 1), (2, 1), (3, 1), (4, 100)]);
    let (replica_loads, primaries) = loads(&ring, ring.members());
    assert_eq!(replica_loads[..5], [20, 20, 20, 20, 80]);
    assert!(primaries[4] >= 68, "{}", primaries[4]);
}

#[test]
fn the_order_of_the_members_does_not_matter() {
    let mut members = [(3, 5 * MIB), (0, MIB), (7, 2 * MIB), (99, MIB), (4, MIB), (12, 3 * MIB)];
    let first = weighted(96, 3, &members);
    for turn in 1..members.len() {
        members.swap(0, turn);
        assert_eq!(weighted(96, 3, &members), first);
    }
}

#[test]
fn only_the_proportion_of_the_weights_matters() {
    assert_eq!(
        weighted(80, 3, &[(0, 1), (1, 2), (2, 1), (3, 1)]),
        weighted(80, 3, &[(0, 7), (1, 14), (2, 7), (3, 7)])
    );
}

#[test]
fn invalid_ring_arguments_panic() {
    let panics = |partitions: u16, replicas: u8, members: &[(u8, u64)]| {
        let members = members.to_vec();
        assert!(std::panic::catch_unwind(move || Ring::new(partitions, replicas, &members)).is_err());
    };
    panics(80, 3, &[]);
    panics(80, 3, &[(1, 1), (1, 1)]);
    panics(80, 3, &[(100, 1)]);
    panics(80, 3, &[(1, 0)]);
    panics(0, 3, &[(1, 1)]);
    panics(80, 0, &[(1, 1)]);
}

/// The hash decides where data is stored, in every release and on every machine. These numbers must never change.
#[test]
fn key_hashes_are_stable_across_releases() {
    let check = |key: &str, hash: u64| assert_eq!(KeyHash::of(key.as_bytes()), KeyHash(hash), "{key:?}");
    check("", 0x0edc_4d47_c626_a3b4);
    check("a", 0x7c61_3201_2071_1c88);
    check("user:1", 0x7095_f6db_9820_7f16);
    check("0123456789abcdef", 0x6bdb_f44a_44ef_d2b9);
    check("grüße, 世界 🦀", 0x00a7_be56_18d8_edb9);
    check("user:2", 0x3fa6_a45e_d722_aca8);
    check("session:9f8e", 0xfc71_5237_3e83_3fd1);
    check("the quick brown fox", 0x5a67_c9be_74a0_c988);
}

/// 80 partitions, 5 nodes, 3 replicas. The first owner is the primary.
#[test]
fn key_owners_are_stable_across_releases() {
    let ring = ring(partitions_for(5, 3), 3, ids(5));
    let check = |key: &str, partition: u16, owners: [u8; 3], fallbacks: [u8; 2]| {
        assert_eq!(
            KeyHash::of(key.as_bytes()).partition(ring.partitions()),
            partition,
            "{key:?}"
        );
        assert_eq!(
            ring.preference_list(partition),
            [&owners[..], &fallbacks[..]].concat(),
            "{key:?}"
        );
        assert_eq!(ring.owners(partition, ids(5)).collect::<Vec<_>>(), owners, "{key:?}");
    };

    check("", 4, [2, 3, 4], [1, 0]);
    check("a", 38, [0, 2, 3], [1, 4]);
    check("user:1", 35, [0, 2, 4], [1, 3]);
    check("0123456789abcdef", 33, [0, 4, 2], [1, 3]);
    check("grüße, 世界 🦀", 0, [4, 1, 2], [0, 3]);
    check("user:2", 19, [0, 3, 4], [2, 1]);
    check("session:9f8e", 78, [3, 4, 2], [0, 1]);
    check("the quick brown fox", 28, [1, 0, 2], [4, 3]);
}

/// Hashes the whole placement of a few rings, so that any change to a placement changes a number.
#[test]
fn placement_is_stable_across_releases() {
    let check = |ring: Ring, expected: u64| {
        let lists: Vec<u8> = (0..ring.partitions())
            .flat_map(|partition| ring.preference_list(partition).to_vec())
            .collect();
        assert_eq!(
            KeyHash::of(&lists),
            KeyHash(expected),
            "{:?}, {} replicas",
            ring.members(),
            ring.replicas()
        );
    };

    check(ring(64, 1, ids(1)), 0x27c4_2304_8f7d_cddc);
    check(ring(80, 3, ids(5)), 0x5907_c94d_3f63_750d);
    check(ring(80, 3, without(5, 2)), 0xb332_af42_08de_d4a8);
    check(ring(1600, 1, without(100, 7)), 0x8615_a94f_b3dc_6b71);
    check(ring(1600, 3, ids(100)), 0xb928_22f9_3029_0042);
    check(
        weighted(96, 2, &[(0, 1), (1, 2), (4, 3), (9, 5)]),
        0xf562_64ee_e78a_8a5e,
    );
}
