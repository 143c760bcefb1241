//! Replica state is a semilattice: any order and duplication of the same messages gives the same state, and joining
//! version vectors is commutative, associative and idempotent.

use std::collections::BTreeSet;
use std::time::Duration;

use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::lifetime::Lifetime;
use dcc_model::value::Value;
use dcc_model::version::{Timestamp, Version};
use dcc_node::protocol::item::{Content, Item};
use dcc_node::protocol::recency::WriteTime;
use dcc_node::protocol::version_vector::{Dot, Incarnation, VersionVector};
use dcc_node::protocol::{Peer, Request};
use dcc_node::storage::Node;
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
        let set_a: BTreeSet<_> = a.iter().collect();
        let set_b: BTreeSet<_> = b.iter().collect();
        let vector_a = vector(&a);
        let vector_b = vector(&b);

        prop_assert!(a.iter().chain(&b).all(|dot| vector_a.contains(*dot) == set_a.contains(dot)));
        prop_assert_eq!(vector_a.covers(&vector_b), set_a.is_superset(&set_b));
        prop_assert_eq!(vector_a == vector_b, set_a == set_b);
        prop_assert_eq!(vector_a.fingerprint() == vector_b.fingerprint(), set_a == set_b);

        let both: Vec<Dot> = a.iter().chain(&b).copied().collect();
        prop_assert_eq!(join(&vector_a, &vector_b).fingerprint(), vector(&both).fingerprint());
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
    node.handle(&Request::Hold {
        partition: 0,
        peers: &[peer_of(1), peer_of(2)],
        maybe_stale: false,
        serves: true,
    })
    .expect("held");
    node
}

/// One write of a peer.
#[derive(Clone, Copy, Debug)]
struct Update {
    peer: u8,
    key: u8,
    timestamp: u64,
    /// The value with its expiry; `None` for a remove.
    value: Option<(u8, Lifetime)>,
}

fn updates() -> impl Strategy<Value = Vec<Update>> {
    let values = prop::option::of((0..2u8, lifetimes()));
    let update = (0..2u8, 0..4u8, 0..4u64, values).prop_map(|(peer, key, timestamp, value)| Update {
        peer,
        key,
        timestamp,
        value,
    });
    prop::collection::vec(update, 1..30)
}

/// No TTL, a short or long TTL, or a TTL that shortens a longer one.
fn lifetimes() -> impl Strategy<Value = Lifetime> {
    let expiring_in = |seconds| Lifetime::new(0, Some(Duration::from_secs(seconds)));
    let shortened = move |seconds| Lifetime::after(expiring_in(seconds), expiring_in(9)).expect("shortened once");
    prop_oneof![
        Just(Lifetime::NONE),
        (1..4u64).prop_map(expiring_in),
        (1..4u64).prop_map(shortened)
    ]
}

fn dot_of(number: usize, update: &Update) -> Dot {
    Dot {
        incarnation: peer_of(1 + update.peer).incarnation,
        counter: number as u64 + 1,
    }
}

fn deliver(node: &mut Node, number: usize, update: &Update) {
    let Update {
        peer,
        key,
        timestamp,
        value,
    } = *update;
    let from = peer_of(1 + peer);
    let name = [key];
    let bytes = [value.map_or(0, |(byte, _)| byte)];
    let lifetime = value.map_or(Lifetime::NONE, |(_, lifetime)| lifetime);
    let value = value.map(|_| Value::new(&bytes).expect("valid"));
    let timestamp = Timestamp::new(timestamp).expect("valid");
    let version = value.map_or(Version::remove(timestamp), |value| {
        Version::put(timestamp, value.digest()).with_expiry(lifetime)
    });

    let dot = dot_of(number, update);
    let content = value.map_or(Content::Removed, Content::Live);
    let item = Item {
        key: Key::new(&name).expect("valid"),
        version,
        dot,
        written: WriteTime::MIN,
        content,
    };

    node.handle(&Request::Update {
        from,
        item,
        stable_upto: 0,
        last_use: None,
        view_number: 0,
    })
    .expect("answered");
}

fn state(node: &Node) -> Vec<(Vec<u8>, Known)> {
    let mut all = Vec::new();
    node.keys(0, |key, known, _| all.push((key.to_vec(), known)));
    all.sort_by(|(key, _), (other, _)| key.cmp(other));
    all
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_order_and_duplication_of_updates_gives_the_same_state(
        updates in updates(),
        order in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
    ) {
        let mut in_order = node();
        let mut shuffled = node();

        for (number, update) in updates.iter().enumerate() {
            deliver(&mut in_order, number, update);
        }

        // Deliver some in random order, with duplicates; then all in reverse.
        for number in order.iter().map(|index| index.index(updates.len())).chain((0..updates.len()).rev()) {
            deliver(&mut shuffled, number, &updates[number]);
        }

        in_order.check();
        shuffled.check();
        prop_assert_eq!(state(&in_order), state(&shuffled));

        // Each node has seen every write. Its only other dots are its own, given to writes that peers may have dropped.
        let dots = updates.iter().enumerate().map(|(number, update)| dot_of(number, update));
        let all = vector(&dots.collect::<Vec<_>>());

        for node in [&in_order, &shuffled] {
            let (seen, _) = node.vector(0).expect("held");
            prop_assert!(seen.covers(&all) && seen.is_covered_except(peer_of(0).incarnation, &all));
        }
    }
}
