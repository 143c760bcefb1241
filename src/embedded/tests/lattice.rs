//! Replica state is a semilattice: any order and duplication of the same messages gives the same state, and joining
//! version vectors is commutative, associative and idempotent.

use std::collections::BTreeSet;
use std::time::Duration;

use dcc_core::model::key::Key;
use dcc_core::model::known::Known;
use dcc_core::model::lifetime::Lifetime;
use dcc_core::model::value::Value;
use dcc_core::model::version::{Timestamp, Version};
use dcc_embedded::node::Node;
use dcc_embedded::protocol::item::{Held, Item};
use dcc_embedded::protocol::version_vector::{Dot, Incarnation, VersionVector};
use dcc_embedded::protocol::{Peer, Request};
use proptest::prelude::*;

fn peer_of(node: u8) -> Peer {
    Peer {
        node,
        incarnation: Incarnation::new(1 + u64::from(node), node),
    }
}

fn dots() -> impl Strategy<Value = Vec<Dot>> {
    let dot = (0..3u8, 1..12u64).prop_map(|(node, counter)| Dot {
        incarnation: peer_of(node).incarnation,
        counter,
    });
    prop::collection::vec(dot, 0..30)
}

fn vector(dots: &[Dot]) -> VersionVector {
    let mut vector = VersionVector::new();
    dots.iter().for_each(|&dot| vector.see(dot));
    vector
}

fn join(a: &VersionVector, b: &VersionVector) -> VersionVector {
    let mut joined = a.clone();
    joined.join(b);
    joined
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn version_vector_behaves_as_the_set_of_its_dots(a in dots(), b in dots()) {
        let (set_a, set_b): (BTreeSet<_>, BTreeSet<_>) = (a.iter().collect(), b.iter().collect());
let clock_a = vector(&a);
let clock_b = vector(&b);
        prop_assert!(a.iter().chain(&b).all(|dot| clock_a.has(*dot) == set_a.contains(dot)));
        prop_assert_eq!(clock_a.covers(&clock_b), set_a.is_superset(&set_b));
        prop_assert_eq!(clock_a == clock_b, set_a == set_b);
        prop_assert_eq!(clock_a.fingerprint() == clock_b.fingerprint(), set_a == set_b);
        let both: Vec<Dot> = a.iter().chain(&b).copied().collect();
        prop_assert_eq!(join(&clock_a, &clock_b).fingerprint(), vector(&both).fingerprint());
    }

    #[test]
    fn joining_is_commutative_associative_and_idempotent(a in dots(), b in dots(), c in dots(), closed in 0..3u8) {
let mut a = vector(&a);
let b = vector(&b);
let c = vector(&c);
        a.close(peer_of(closed).incarnation);
        prop_assert_eq!(join(&a, &b).fingerprint(), join(&b, &a).fingerprint());
        prop_assert_eq!(join(&join(&a, &b), &c).fingerprint(), join(&a, &join(&b, &c)).fingerprint());
        prop_assert_eq!(join(&a, &a).fingerprint(), a.fingerprint());
        prop_assert!(join(&a, &b).covers(&a) && join(&a, &b).covers(&b));
    }
}

/// A node that holds its one partition with two peers.
fn node() -> Node {
    let mut node = Node::new(peer_of(0), 1 << 20, 1);
    node.answer(&Request::Hold {
        partition: 0,
        peers: &[peer_of(1), peer_of(2)],
        maybe_stale: false,
        serves: true,
        is_fallback: false,
    })
    .expect("held");
    node
}

/// One write of a peer: the peer, the key, the timestamp, and the value with its expiry (`None` for a remove).
type Update = (u8, u8, u64, Option<(u8, Lifetime)>);

/// No TTL, a short or long TTL, or a TTL that shortens a longer one.
fn lifetimes() -> impl Strategy<Value = Lifetime> {
    let ends = |seconds| Lifetime::new(0, Some(Duration::from_secs(seconds)));
    let shortened = move |seconds| Lifetime::after(ends(seconds), ends(9)).expect("shortened once");
    prop_oneof![
        Just(Lifetime::NONE),
        (1..4u64).prop_map(ends),
        (1..4u64).prop_map(shortened)
    ]
}

fn dot_of(number: usize, &(peer, ..): &Update) -> Dot {
    Dot {
        incarnation: peer_of(1 + peer).incarnation,
        counter: number as u64 + 1,
    }
}

fn deliver(node: &mut Node, number: usize, &(peer, key, timestamp, value): &Update) {
    let from = peer_of(1 + peer);
    let name = [key];
    let bytes = [value.map_or(0, |(byte, _)| byte)];
    let lifetime = value.map_or(Lifetime::NONE, |(_, lifetime)| lifetime);
    let value = value.map(|_| Value::new(&bytes).expect("valid"));
    let timestamp = Timestamp::new(timestamp).expect("valid");
    let version = value.map_or(Version::remove(timestamp), |value| {
        Version::put(timestamp, value.digest()).with_expiry(lifetime)
    });
    let dot = dot_of(number, &(peer, key, timestamp.get(), None));
    let held = value.map_or(Held::Removed, Held::Live);
    let item = Item {
        key: Key::new(&name).expect("valid"),
        version,
        dot,
        held,
    };
    node.answer(&Request::Update {
        from,
        item,
        stable_upto: 0,
        last_use: None,
        epoch: 0,
    })
    .expect("answered");
}

fn state(node: &Node) -> Vec<(Vec<u8>, Known)> {
    let mut all = Vec::new();
    node.keys(0, |key, known, _| all.push((key.to_vec(), known)));
    all.sort_by(|a, b| a.0.cmp(&b.0));
    all
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_order_and_duplication_of_updates_gives_the_same_state(
        updates in prop::collection::vec((0..2u8, 0..4u8, 0..4u64, prop::option::of((0..2u8, lifetimes()))), 1..30),
        order in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
    ) {
let mut straight = node();
let mut shuffled = node();
        for (number, update) in updates.iter().enumerate() {
            deliver(&mut straight, number, update);
        }
        // Deliver some in random order, with duplicates; then all in reverse.
        for number in order.iter().map(|index| index.index(updates.len())).chain((0..updates.len()).rev()) {
            deliver(&mut shuffled, number, &updates[number]);
        }
        straight.check();
        shuffled.check();
        prop_assert_eq!(state(&straight), state(&shuffled));
        // Each node has seen every write. Its only other dots are its own, given to writes that peers may have dropped.
        let dots = updates.iter().enumerate().map(|(number, update)| dot_of(number, update));
        let all = vector(&dots.collect::<Vec<_>>());
        for node in [&straight, &shuffled] {
            let (seen, _) = node.vector(0).expect("held");
            prop_assert!(seen.covers(&all) && seen.is_of(peer_of(0).incarnation, &all));
        }
    }
}
