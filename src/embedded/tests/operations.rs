//! `add`, `increment`, `swap` and the other conditional operations on nodes.

use std::time::Duration;

use dcc_core::store::operations::{AddOptions, AddOutcome, Guard, IncrementOutcome, Operations};
use dcc_core::store::{Store, compare};
use dcc_core::system::block_on::block_on;
use dcc_core::values::{ValueCodec, counter};
use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_model::config::Config;
use dcc_model::key::Key;
use dcc_model::lifetime::{RemainingTtl, Ttl};
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};

use crate::single_node::{at, key};

const MINUTE: Duration = Duration::from_secs(60);

/// Five nodes with three replicas, and the calls on one key.
struct Nodes {
    cluster: Cluster<Embedded>,
    codec: ValueCodec,
    key: Key<'static>,
}

fn value(bytes: &[u8]) -> Value<'_> {
    Value::new(bytes).expect("small")
}

impl Nodes {
    fn new() -> Self {
        let config = Config::new(5, Some(3)).and_then(|config| config.gossip_interval(None));
        let config = config.expect("valid");
        Self {
            codec: ValueCodec::new(&config),
            cluster: Cluster::new(config, Embedded::default()),
            key: key("key"),
        }
    }

    fn with(bytes: &[u8], timestamp: u64) -> Self {
        let nodes = Self::new();
        nodes.write(Write::put(nodes.key, at(timestamp), value(bytes)));
        nodes
    }

    fn write(&self, write: Write<'_>) {
        assert!(Store::write(&self.cluster, write, None).expect("written").newest);
    }

    fn get(&self) -> Option<(Vec<u8>, Timestamp)> {
        let mut bytes = Vec::new();
        let found = Store::read(&self.cluster, self.key, true, None, &mut |_, value| {
            bytes = value.keep().value().bytes().to_vec();
        });
        found.expect("read").map(|timestamp| (bytes, timestamp))
    }

    fn bytes(&self) -> Option<Vec<u8>> {
        self.get().map(|(bytes, _)| bytes)
    }

    fn ttl(&self) -> RemainingTtl {
        block_on(Operations::ttl(&self.cluster, self.key)).expect("read")
    }

    fn add(&self, bytes: &[u8], options: AddOptions) -> AddOutcome {
        block_on(self.cluster.add(&self.codec, self.key, value(bytes), options)).expect("decided")
    }

    fn increment(&self, amount: i64, creates: Option<Ttl>) -> IncrementOutcome {
        block_on(self.cluster.increment(&self.codec, self.key, amount, creates, None)).expect("decided")
    }

    fn swap(&self, bytes: &[u8], seen: u64) -> bool {
        let only = Condition::IfNothingSince(at(seen));
        let (by_clock, timestamp) = compare::put_timestamp(only, || Store::now(&self.cluster));
        let put = Write::put(self.key, timestamp, value(bytes))
            .only(only)
            .by_clock(by_clock);

        let (attempt, _) = block_on(self.cluster.swap(&self.codec, put, None)).expect("decided");
        attempt.outcome.newest
    }

    fn remove_if(&self, seen: u64) -> bool {
        let remove = self
            .cluster
            .remove_if(self.key, Condition::IfNothingSince(at(seen)), None);
        block_on(remove).expect("decided").newest
    }
}

#[test]
fn add_stores_only_the_first_value_and_returns_it_to_a_caller_that_reads() {
    let nodes = Nodes::new();
    assert!(nodes.add(b"first", AddOptions::default()).is_stored());

    let unread = nodes.add(b"second", AddOptions::default());
    assert!(matches!(unread, AddOutcome::Present(None)), "{unread:?}");

    let reads = AddOptions {
        reads: true,
        ..AddOptions::default()
    };
    let AddOutcome::Present(Some((found, _))) = nodes.add(b"third", reads) else {
        panic!("the value was not returned");
    };
    assert_eq!(found.value().bytes(), b"first");
}

#[test]
fn add_succeeds_after_a_remove() {
    let nodes = Nodes::with(b"old", 1);
    nodes.write(Write::remove(nodes.key, at(2)));

    assert!(nodes.add(b"new", AddOptions::default()).is_stored());
    assert_eq!(nodes.bytes(), Some(b"new".to_vec()));
}

#[test]
fn add_after_a_miss_leaves_a_value_that_was_stored_meanwhile() {
    let nodes = Nodes::new();
    let after_miss = AddOptions {
        guard: Guard::Miss(Store::now(&nodes.cluster)),
        ..AddOptions::default()
    };
    assert!(nodes.add(b"other", AddOptions::default()).is_stored());

    assert!(!nodes.add(b"late", after_miss).is_stored());
    assert_eq!(nodes.bytes(), Some(b"other".to_vec()));
}

#[test]
fn one_of_many_concurrent_adds_wins() {
    for _ in 0..50 {
        let nodes = Nodes::new();
        let winners: Vec<_> = std::thread::scope(|scope| {
            let nodes = &nodes;
            let add =
                |name: u8| scope.spawn(move || nodes.add(&[name], AddOptions::default()).is_stored().then_some(name));
            let threads: Vec<_> = (0..8).map(add).collect();
            threads
                .into_iter()
                .filter_map(|thread| thread.join().expect("no panic"))
                .collect()
        });

        assert_eq!(winners.len(), 1);
        assert_eq!(nodes.bytes(), Some(winners));
    }
}

#[test]
fn increment_creates_a_counter_only_if_asked_and_keeps_its_ttl() {
    let nodes = Nodes::new();
    assert_eq!(nodes.increment(1, None), IncrementOutcome::Missing);
    assert_eq!(nodes.get(), None);

    assert_eq!(nodes.increment(5, Some(Ttl::For(MINUTE))), IncrementOutcome::Sum(5));
    assert_eq!(nodes.increment(-7, Some(Ttl::Forever)), IncrementOutcome::Sum(-2));
    assert!(matches!(nodes.ttl(), RemainingTtl::ExpiresIn(left) if left <= MINUTE));
}

/// Snapshots of earlier releases hold their counters in these forms.
#[test]
fn increment_reads_every_pickle_of_an_integer_and_gives_a_row_its_next_version() {
    let pickles: [(&[u8], i64); 4] = [
        (b"\x80\x05K\x07.", 7),
        (b"\x80\x05M\x00\x01.", 256),
        (b"\x80\x05J\xff\xff\xff\xff.", -1),
        (b"\x80\x05\x8a\x05\x00\x00\x00\x00\x01.", 1 << 32),
    ];

    for (pickle, number) in pickles {
        let nodes = Nodes::with(pickle, 3);
        assert_eq!(nodes.increment(1, None), IncrementOutcome::Sum(number + 1));
        assert_eq!(nodes.get(), Some((counter::pickle_of(number + 1), at(4))));
    }
}

#[test]
fn increment_changes_nothing_if_the_value_is_no_integer_or_the_sum_overflows() {
    for pickle in [b"\x80\x05\x88.".to_vec(), counter::pickle_of(i64::MAX)] {
        let nodes = Nodes::with(&pickle, 1);
        assert_eq!(nodes.increment(1, Some(Ttl::Forever)), IncrementOutcome::Undecided);
        assert_eq!(nodes.get(), Some((pickle, at(1))));
    }
}

#[test]
fn concurrent_increments_return_each_sum_once() {
    let nodes = Nodes::new();
    let next_sum = || loop {
        if let IncrementOutcome::Sum(sum) = nodes.increment(1, Some(Ttl::Forever)) {
            return sum;
        }
    };

    let mut sums: Vec<_> = std::thread::scope(|scope| {
        let count = |_| scope.spawn(|| Vec::from_iter((0..200).map(|_| next_sum())));
        let threads: Vec<_> = (0..4).map(count).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("no panic"))
            .collect()
    });

    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=800));
}

#[test]
fn swap_replaces_only_the_version_that_was_read() {
    let nodes = Nodes::with(b"read", 5);

    assert!(nodes.swap(b"first", 5));
    assert!(!nodes.swap(b"second", 5));
    assert_eq!(nodes.get(), Some((b"first".to_vec(), at(6))));
}

#[test]
fn swap_fails_after_a_remove() {
    let nodes = Nodes::with(b"read", 5);
    nodes.write(Write::remove(nodes.key, at(5)));

    assert!(!nodes.swap(b"late", 5));
    assert_eq!(nodes.get(), None);
}

#[test]
fn swap_sees_a_newer_value_after_the_first_replica_has_crashed() {
    let nodes = Nodes::with(b"read", 5);
    nodes.write(Write::put(nodes.key, at(9), value(b"newer")));
    let first = nodes.cluster.owners(nodes.key).expect("open")[0];
    nodes.cluster.fail_node(first.into(), true).expect("failed");

    assert!(!nodes.swap(b"late", 5));
    assert_eq!(nodes.get(), Some((b"newer".to_vec(), at(9))));
}

#[test]
fn conditional_remove_leaves_a_newer_value() {
    let nodes = Nodes::with(b"newer", 6);

    assert!(!nodes.remove_if(5));
    assert_eq!(nodes.bytes(), Some(b"newer".to_vec()));
    assert!(nodes.remove_if(6));
    assert_eq!(nodes.get(), None);
}

#[test]
fn touch_gives_its_ttl_only_to_the_expected_value() {
    let nodes = Nodes::with(b"value", 6);
    let touch = |expected| {
        let touch = Operations::touch(&nodes.cluster, nodes.key, Ttl::For(MINUTE), Some(at(expected)));
        block_on(touch).expect("decided")
    };

    assert!(!touch(5));
    assert!(matches!(nodes.ttl(), RemainingTtl::NoExpiry));
    assert!(touch(6));
    assert!(matches!(nodes.ttl(), RemainingTtl::ExpiresIn(_)));
}
