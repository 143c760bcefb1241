//! Concurrency tests with shuttle: calls from several threads, interleaved message by message in thousands of orders.
//! Nothing deadlocks, reads return acknowledged writes, and in the end every owner holds them. A conditional write
//! that succeeds has taken effect once, and one that fails has changed nothing.
//! ```text
//!   one thread    fail, recover, add, remove, gossip ----+
//!   two threads   put, remove, get  ---------------------+---> [ lock ] node 0   [ lock ] node 1   [ lock ] node 2
//!                                                              shuttle may switch threads at each lock
//! ```
//! Only one thread changes the membership or gossips. The cluster's membership lock is a real lock, and shuttle runs
//! all its threads on one OS thread, so a second thread that waited for it would block them all. For the same reason
//! `sync` is not called: its workers are real threads.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dcc_core::store::operations::{AddOptions, IncrementOutcome, Operations};
use dcc_core::store::{Store, compare};
use dcc_core::system::block_on::block_on;
use dcc_core::system::lock;
use dcc_core::values::ValueCodec;
use dcc_embedded::cluster::get::ReadResult;
use dcc_embedded::cluster::{Cluster, Progress};
use dcc_embedded::runtime::{ReadError, Runtime, SendError, Wait};
use dcc_model::config::{Config, Quorum};
use dcc_model::error::Error;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::known::{Known, Read};
use dcc_model::lifetime::{RemainingTtl, Ttl};
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};
use dcc_node::protocol::version_vector::Incarnation;
use dcc_node::protocol::{Peer, Reply, Request};
use dcc_node::storage::{Node, Visitor};
use shuttle::scheduler::RandomScheduler;
use shuttle::sync::{Mutex, MutexGuard, TryLockError};

/// No scenario has more nodes.
const NODES_MAX: usize = 4;

/// A lightly optimised build with all assertions may need more than shuttle's 32 KiB.
const STACK_BYTES: usize = 1 << 19;

/// The limit on gossip rounds until convergence.
const ROUNDS_MAX: u32 = 32;

shuttle::thread_local! {
    /// How often this thread yields after each read, so that whole calls of another fit in there.
    static STALL: Cell<u32> = Cell::new(0);
}

/// Nodes behind shuttle's locks.
struct Interleaved {
    cells: [Mutex<Option<Node>>; NODES_MAX],
    incarnations: AtomicU64,
}

impl Interleaved {
    fn new() -> Self {
        Self {
            cells: std::array::from_fn(|_| Mutex::new(None)),
            incarnations: AtomicU64::new(0),
        }
    }

    fn lock(&self, to: Peer, wait: Wait) -> Result<MutexGuard<'_, Option<Node>>, ReadError> {
        let cell = &self.cells[usize::from(to.node)];
        let guard = match wait {
            Wait::Briefly | Wait::Blocking => cell.lock().expect("no thread panicked"),
            Wait::Never => match cell.try_lock() {
                Ok(guard) => guard,
                Err(TryLockError::WouldBlock) => return Err(ReadError::Busy),
                Err(TryLockError::Poisoned(_)) => panic!("a thread panicked"),
            },
        };

        let is_addressed = guard.as_ref().is_some_and(|node| node.peer() == to);
        if is_addressed { Ok(guard) } else { Err(ReadError::Down) }
    }
}

fn node_of<'g>(guard: &'g mut MutexGuard<'_, Option<Node>>) -> &'g mut Node {
    guard.as_mut().expect("the node is running")
}

impl Runtime for Interleaved {
    fn send(&self, to: Peer, request: &Request<'_>, wait: Wait) -> Result<Reply, SendError> {
        let mut guard = self.lock(to, wait)?;
        let node = node_of(&mut guard);
        let reply = node.handle(request).map_err(SendError::Refused);
        node.check();
        reply
    }

    fn read(
        &self,
        to: Peer,
        key: Key<'_>,
        promote: bool,
        wait: Wait,
        visit: &mut (impl Visitor + ?Sized),
    ) -> Result<Read, ReadError> {
        let read = node_of(&mut self.lock(to, wait)?).get(key, promote, visit);
        (0..STALL.with(Cell::get)).for_each(|_| shuttle::thread::yield_now());
        Ok(read)
    }

    fn visit(&self, to: Peer, wait: Wait, visit: &mut dyn FnMut(&mut Node)) -> Result<(), ReadError> {
        visit(node_of(&mut self.lock(to, wait)?));
        Ok(())
    }

    fn wait_for_lock<'l>(&self, lock: &'l lock::Mutex<()>) -> lock::MutexGuard<'l, ()> {
        loop {
            match lock.try_lock() {
                Some(guard) => return guard,
                None => shuttle::thread::yield_now(),
            }
        }
    }

    // No entry expires here.
    fn now_ms(&self) -> u64 {
        1
    }

    fn set_time(&self, _: u64) {}

    fn start(&self, node: NodeId, bytes_max: u64, partitions: u16) -> Incarnation {
        let incarnation = Incarnation::new(self.incarnations.fetch_add(1, Ordering::Relaxed) + 1, node);
        let fresh = Node::new(Peer { node, incarnation }, bytes_max, partitions);
        *self.cells[usize::from(node)].lock().expect("no thread panicked") = Some(fresh);
        incarnation
    }

    fn stop(&self, node: NodeId) -> Option<Node> {
        self.cells[usize::from(node)].lock().expect("no thread panicked").take()
    }
}

type Nodes = Cluster<Interleaved>;

fn put(cluster: &Nodes, key: &str, timestamp: u64, bytes: usize) -> bool {
    write(cluster, key, timestamp, Some(&vec![timestamp as u8; bytes]))
}

fn remove(cluster: &Nodes, key: &str, timestamp: u64) -> bool {
    write(cluster, key, timestamp, None)
}

fn write(cluster: &Nodes, key: &str, timestamp: u64, value: Option<&[u8]>) -> bool {
    let key = Key::new(key.as_bytes()).expect("valid");
    let timestamp = Timestamp::new(timestamp).expect("valid");
    let write = match value {
        Some(value) => Write::put(key, timestamp, Value::new(value).expect("valid")),
        None => Write::remove(key, timestamp),
    };
    cluster.write(write, None, None).expect("an owner is live").newest
}

/// The timestamp that a read returns; 0 for a miss.
fn get(cluster: &Nodes, key: &str) -> u64 {
    let key = Key::new(key.as_bytes()).expect("valid");
    match cluster.read(key, true, None, Wait::Blocking, &mut |_, _| {}) {
        ReadResult::Hit(timestamp) => timestamp.get(),
        ReadResult::Miss => 0,
        other => panic!("{other:?}"),
    }
}

/// Writes a key with each timestamp, and checks that the next read is not older than an acknowledged write.
fn writer(cluster: &Nodes, key: &str, timestamps: impl IntoIterator<Item = u64>) {
    for timestamp in timestamps {
        // A superseded put does not guarantee that the newer write is readable yet.
        let is_newest = put(cluster, key, timestamp, 100);
        let found = get(cluster, key);
        assert!(
            !is_newest || found >= timestamp,
            "{key}@{timestamp} was acknowledged, and a read gave {found}"
        );
    }
}

/// Recovers all nodes and gossips until they converge. Then checks each key's timestamp on each owner; 0 means absent.
fn settle_and_check(cluster: &Nodes, expected: &[(&str, u64)]) {
    for (member, _) in cluster.nodes() {
        cluster.recover_node(member.peer.node.into()).expect("it is a member");
    }

    let rounds = (1..=ROUNDS_MAX).find(|_| cluster.gossip().converged);
    assert!(rounds.is_some(), "not converged after {ROUNDS_MAX} rounds");
    for &(key, timestamp) in expected {
        assert_eq!(
            get(cluster, key),
            timestamp,
            "{key} is not the newest acknowledged write"
        );

        let key = Key::new(key.as_bytes()).expect("valid");
        for owner in cluster.owners(key).expect("open") {
            let peer = cluster.view().peer(owner);
            let read = cluster.runtime().read(peer, key, false, Wait::Blocking, &mut |_, _| {});
            let live = match read.map(|read| read.known) {
                Ok(Known::Live(version)) => version.timestamp.get(),
                _ => 0,
            };
            assert_eq!(
                live, timestamp,
                "owner {owner} does not hold the newest acknowledged write"
            );
        }
    }

    for (member, stats) in cluster.nodes() {
        assert!(
            stats.bytes_used <= stats.bytes_max,
            "node {}: {stats:?}",
            member.peer.node
        );
    }
}

/// Runs `threads` in `orders` seeded schedules, on three nodes with two replicas. `then` checks the final state.
fn interleave(seed: u64, orders: usize, threads: &[fn(&Nodes)], then: fn(&Nodes)) {
    let mut config = shuttle::Config::new();
    config.stack_size = STACK_BYTES;
    let threads = threads.to_vec();
    let scheduler = RandomScheduler::new_from_seed(seed, orders);

    shuttle::Runner::new(scheduler, config).run(move || {
        let config = Config::new(3, Some(2)).and_then(|config| config.node_bytes(16 * 1024));
        let cluster = Arc::new(Cluster::new(config.expect("valid"), Interleaved::new()));
        put(&cluster, "old", 1, 100);
        let run = |thread: &fn(&Nodes)| {
            let cluster = Arc::clone(&cluster);
            let thread = *thread;
            shuttle::thread::spawn(move || thread(&cluster))
        };
        let running: Vec<_> = threads.iter().map(run).collect();
        for thread in running {
            thread.join().expect("no thread panicked");
        }
        then(&cluster);
    });
}

/// The final timestamps after both writers have run.
const WRITTEN: [(&str, u64); 3] = [("old", 1), ("a", 6), ("b", 5)];

fn writes_a_and_b(cluster: &Nodes) {
    writer(cluster, "a", [1, 3, 5]);
    writer(cluster, "b", [2]);
}

fn writes_b_and_a(cluster: &Nodes) {
    writer(cluster, "b", [1, 5]);
    writer(cluster, "a", [2, 6]);
}

#[test]
fn crash_and_recovery_lose_no_acknowledged_write() {
    let changes = |cluster: &Nodes| {
        let node = cluster.owners(Key::new(b"a").expect("valid")).expect("open")[0];
        cluster.fail_node(node.into(), true).expect("a member");
        cluster.recover_node(node.into()).expect("a member");
        cluster.gossip();
    };
    interleave(1, 500, &[writes_a_and_b, writes_b_and_a, changes], |cluster| {
        settle_and_check(cluster, &WRITTEN)
    });
}

#[test]
fn isolated_node_catches_up_with_acknowledged_writes() {
    let changes = |cluster: &Nodes| {
        let node = cluster.owners(Key::new(b"a").expect("valid")).expect("open")[0];
        cluster.fail_node(node.into(), false).expect("a member");
        cluster.gossip();
        cluster.recover_node(node.into()).expect("a member");
    };
    interleave(2, 500, &[writes_a_and_b, writes_b_and_a, changes], |cluster| {
        settle_and_check(cluster, &WRITTEN)
    });
}

#[test]
fn joining_and_leaving_nodes_lose_no_acknowledged_write() {
    let changes = |cluster: &Nodes| {
        let node = cluster.add_node(None).expect("room for one more");
        cluster.remove_node(usize::from(node) - 1).expect("a member");
    };
    interleave(3, 300, &[writes_a_and_b, writes_b_and_a, changes], |cluster| {
        settle_and_check(cluster, &WRITTEN)
    });
}

#[test]
fn newer_remove_wins_in_every_interleaving() {
    let removes = |cluster: &Nodes| {
        put(cluster, "a", 1, 100);
        remove(cluster, "a", 7);
        assert_eq!(get(cluster, "a"), 0, "a removed value was read");
    };

    let puts = |cluster: &Nodes| {
        put(cluster, "a", 6, 100);
        put(cluster, "b", 2, 100);
        put(cluster, "a", 5, 100);
    };

    let changes = |cluster: &Nodes| {
        cluster.fail_node(0, true).expect("a member");
        cluster.gossip();
        cluster.recover_node(0).expect("a member");
    };

    interleave(4, 500, &[removes, puts, changes], |cluster| {
        settle_and_check(cluster, &[("a", 0), ("b", 2)])
    });
}

/// Writes every second one of eight large keys twice. Together they exceed the nodes' capacity.
fn large(cluster: &Nodes, first: usize) {
    for number in (first..8).step_by(2) {
        put(cluster, &format!("large {number}"), 1, 4000);
        put(cluster, &format!("large {number}"), 2, 4000);
    }
}

#[test]
fn eviction_during_writes_and_gossip_respects_capacity_and_revives_no_older_value() {
    // Each key has one writer, with rising timestamps: an older write is accepted once all owners evicted a newer one.
    let even = |cluster: &Nodes| large(cluster, 0);
    let odd = |cluster: &Nodes| large(cluster, 1);
    let changes = |cluster: &Nodes| {
        cluster.gossip();
        cluster.gossip();
    };

    interleave(5, 300, &[even, odd, changes], |cluster| {
        settle_and_check(cluster, &[]);
        for number in 0..8 {
            let found = get(cluster, &format!("large {number}"));
            assert!(
                found == 0 || found == 2,
                "large {number}@{found} is older than what was acknowledged"
            );
        }
    });
}

#[test]
fn non_blocking_write_resumes_where_it_stopped() {
    let busy = |cluster: &Nodes| {
        let write = Write::put(
            Key::new(b"a").expect("valid"),
            Timestamp::new(6).expect("valid"),
            Value::new(b"value").expect("valid"),
        );
        let mut writing = cluster.begin(write, None, None).expect("it fits");
        let done: Result<_, Error> = loop {
            match cluster.advance(&mut writing, Wait::Never) {
                Ok(Progress::Busy) => shuttle::thread::yield_now(),
                Ok(Progress::Done(outcome)) => break Ok(outcome),
                Err(error) => break Err(error),
            }
        };
        assert!(done.is_ok_and(|outcome| outcome.newest));
    };

    let writes = |cluster: &Nodes| {
        for timestamp in 1..5 {
            put(cluster, "a", timestamp, 100);
        }
    };

    let changes = |cluster: &Nodes| {
        cluster.fail_node(1, true).expect("a member");
        cluster.recover_node(1).expect("a member");
    };

    interleave(6, 500, &[busy, writes, changes], |cluster| {
        settle_and_check(cluster, &[("old", 1), ("a", 6)])
    });
}

/// The key of the conditional calls.
fn contended() -> Key<'static> {
    Key::new(b"contended").expect("valid")
}

fn codec(cluster: &Nodes) -> ValueCodec {
    ValueCodec::new(cluster.config())
}

fn decider(cluster: &Nodes) -> usize {
    cluster.owners(contended()).expect("open")[0].into()
}

/// Each way in which another node comes to decide a key's conditional writes.
const DECIDER_CHANGES: [fn(&Nodes); 3] = [
    |cluster| restart_decider(cluster, true),
    |cluster| restart_decider(cluster, false),
    |cluster| {
        cluster.remove_node(decider(cluster)).expect("a member");
        cluster.add_node(None).expect("room for one more");
    },
];

fn restart_decider(cluster: &Nodes, lose_memory: bool) {
    let node = decider(cluster);
    cluster.fail_node(node, lose_memory).expect("a member");
    cluster.recover_node(node).expect("a member");
}

/// Runs `threads` beside each of the changes.
fn interleave_with_decider_changes(threads: &[fn(&Nodes)], then: fn(&Nodes)) {
    for (seed, change) in (10..).zip(DECIDER_CHANGES) {
        interleave(seed, 200, &[threads, &[change]].concat(), then);
    }
}

/// How many calls of one thread succeed.
const CALLS: i64 = 6;

fn increment(cluster: &Nodes, amount: i64, quorum: Option<Quorum>) -> i64 {
    let codec = codec(cluster);
    loop {
        let call = cluster.increment(&codec, contended(), amount, Some(Ttl::Forever), quorum);
        if let IncrementOutcome::Sum(sum) = block_on(call).expect("no doubt") {
            return sum;
        }
    }
}

fn count(cluster: &Nodes) {
    (0..CALLS).for_each(|_| _ = increment(cluster, 1, None));
}

/// The one byte of the contended key, and its timestamp, by a read of all replicas.
fn read_byte(cluster: &Nodes) -> Option<(u8, Timestamp)> {
    let mut byte = 0;
    let found = Store::read(cluster, contended(), false, Some(Quorum::All), &mut |_, value| {
        byte = value.keep().value().bytes()[0];
    });
    found.expect("a replica is reachable").map(|seen| (byte, seen))
}

fn add_byte(cluster: &Nodes, byte: u8) -> bool {
    let (codec, bytes) = (codec(cluster), [byte]);
    let value = Value::new(&bytes).expect("valid");
    let added = block_on(cluster.add(&codec, contended(), value, AddOptions::default()));
    added.expect("no doubt").is_stored()
}

fn swap_byte(cluster: &Nodes, byte: u8, seen: Timestamp) -> bool {
    let only = Condition::IfNothingSince(seen);
    let (by_clock, timestamp) = compare::put_timestamp(only, || cluster.now());
    let bytes = [byte];
    let put = Write::put(contended(), timestamp, Value::new(&bytes).expect("valid"));
    let written = block_on(cluster.swap(&codec(cluster), put.only(only).by_clock(by_clock), None));
    written.expect("no doubt").0.outcome.newest
}

fn remove_if(cluster: &Nodes, only: Condition) -> bool {
    let outcome = block_on(cluster.remove_if(contended(), only, None)).expect("no doubt");
    outcome.newest && outcome.was_live
}

#[test]
fn increments_count_once_while_the_decider_changes() {
    interleave_with_decider_changes(&[count, count, count], |cluster| {
        assert_eq!(increment(cluster, 0, None), 3 * CALLS);
    });
}

#[test]
fn increments_with_a_quorum_of_one_count_once_while_the_decider_changes() {
    let count = |cluster: &Nodes| (0..CALLS).for_each(|_| _ = increment(cluster, 1, Some(Quorum::One)));
    interleave_with_decider_changes(&[count, count], |cluster| {
        assert_eq!(increment(cluster, 0, None), 2 * CALLS);
    });
}

#[test]
fn swaps_report_whether_they_wrote_while_the_decider_changes() {
    let count_by_swaps = |cluster: &Nodes| {
        let attempt = || match read_byte(cluster) {
            Some((byte, seen)) => swap_byte(cluster, byte + 1, seen),
            None => add_byte(cluster, 1),
        };
        (0..CALLS).for_each(|_| while !attempt() {});
    };
    interleave_with_decider_changes(&[count_by_swaps, count_by_swaps, count_by_swaps], |cluster| {
        assert_eq!(read_byte(cluster).map(|(byte, _)| i64::from(byte)), Some(3 * CALLS));
    });
}

/// Takes the contended key as a lock, extends it and releases it.
fn hold<const TOKEN: u8>(cluster: &Nodes) {
    let own_timestamp = || {
        let (token, seen) = read_byte(cluster).expect("the lock is held");
        assert_eq!(token, TOKEN, "the lock has two holders");
        seen
    };

    for _ in 0..CALLS {
        if add_byte(cluster, TOKEN) {
            assert!(swap_byte(cluster, TOKEN, own_timestamp()));
            assert!(remove_if(cluster, Condition::IfNothingSince(own_timestamp())));
        }
    }
}

#[test]
fn lock_has_one_holder_while_the_decider_changes() {
    interleave_with_decider_changes(&[hold::<1>, hold::<2>, hold::<3>], |cluster| {
        assert_eq!(read_byte(cluster), None, "an add that failed has stored its token");
    });
}

#[test]
fn add_does_not_lose_to_pops_of_the_missing_key() {
    let pops = |cluster: &Nodes| (0..CALLS).for_each(|_| assert!(!remove_if(cluster, Condition::IfAbsent)));
    let add = |cluster: &Nodes| assert!(add_byte(cluster, 1));
    interleave_with_decider_changes(&[pops, pops, add], |cluster| assert!(read_byte(cluster).is_some()));
}

#[test]
fn increments_keep_the_ttl_of_a_concurrent_touch() {
    let touch = |cluster: &Nodes| {
        increment(cluster, 0, None);
        assert_eq!(cluster.touch(contended(), Ttl::For(Duration::from_secs(60))), Ok(true));
    };
    interleave_with_decider_changes(&[count, count, touch], |cluster| {
        let ttl = cluster.remaining_ttl(contended());
        assert!(matches!(ttl, Ok(RemainingTtl::ExpiresIn(_))), "{ttl:?}");
        assert_eq!(increment(cluster, 0, None), 2 * CALLS);
    });
}

#[test]
fn touch_does_not_put_a_cleared_value_over_a_lower_version() {
    let reload = |cluster: &Nodes| {
        for version in [5, 1] {
            cluster.clear().expect("open");
            let timestamp = Timestamp::new(version).expect("small");
            let put = Write::put(contended(), timestamp, Value::new(b"row").expect("valid"));
            cluster.write(put, None, None).expect("written");
        }
    };
    let touches = |cluster: &Nodes| {
        STALL.with(|stall| stall.set(40));
        for _ in 0..CALLS {
            _ = cluster.touch(contended(), Ttl::For(Duration::from_secs(60)));
        }
    };
    interleave(20, 500, &[reload, touches], |cluster| {
        assert_eq!(read_byte(cluster).map(|(_, timestamp)| timestamp.get()), Some(1));
    });
}

#[test]
fn read_of_all_replicas_answers_while_a_node_fails() {
    let reads = |cluster: &Nodes| {
        add_byte(cluster, 1);
        (0..2 * CALLS).for_each(|_| assert!(read_byte(cluster).is_some()));
    };
    interleave_with_decider_changes(&[reads], |_| {});
}
