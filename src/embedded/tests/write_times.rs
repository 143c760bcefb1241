//! Write times order the writes of all keys, also when threads race. So full nodes keep recent values, and meet their
//! quorums, whatever the timestamps are.

use std::sync::Barrier;
use std::thread;

use dcc_embedded::cluster::{Cluster, WriteAction};
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::simulated::Rng;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::config::{Config, Quorum};
use dcc_model::error::Error;
use dcc_model::known::Known;
use dcc_model::write::{Condition, Write};
use dcc_node::protocol::recency::WriteTime;
use dcc_node::protocol::{Reply, Request, WriteReply};

use crate::single_node::{at, key, put};

type Nodes = Cluster<Embedded>;

const VALUE: &[u8] = &[0; 150];

/// Three small nodes, each of which holds every key.
fn three_nodes(quorum: Quorum) -> Nodes {
    let config = Config::new(3, Some(3)).and_then(|config| config.node_bytes(64 << 10)?.write_quorum(quorum));
    Cluster::new(config.expect("valid"), Embedded::in_virtual_time(1))
}

/// Puts so many rows of version 1 that the nodes evict all earlier entries, and lose their unstable markers.
fn overfill(cluster: &Nodes) {
    for number in 0..3_000 {
        let name = format!("filler {number}");
        // Each node coordinates some, which no other node sees.
        let via = Some((number % 3) as u8);
        cluster
            .write(put(&name, VALUE, 1), Some(Quorum::One), via)
            .expect("written");
    }
}

fn copies(cluster: &Nodes, write: Write<'_>) -> usize {
    let view = cluster.view();
    let has_value = |&node: &u8| {
        let runtime = cluster.runtime();
        let read = runtime.read(view.peer(node), write.key, false, Wait::Blocking, &mut |_, _| {});
        read.is_ok_and(|read| read.known == Known::Live(write.version))
    };
    (0..3).filter(has_value).count()
}

/// Writes to one node only, and returns the write time.
fn write_on(cluster: &Nodes, node: u8, write: Write<'_>) -> WriteTime {
    let request = Request::Write { write, force: false };
    match cluster
        .runtime()
        .send(cluster.view().peer(node), &request, Wait::Blocking)
    {
        Ok(Reply::Written(WriteReply::Accepted { written, .. })) => written,
        other => panic!("{other:?}"),
    }
}

/// Runs a write whose thread is descheduled after its coordinator has accepted it. Returns whether it is the newest.
fn write_around(cluster: &Nodes, write: Write<'_>, meanwhile: impl FnOnce()) -> Result<bool, Error> {
    let mut meanwhile = Some(meanwhile);
    let mut writing = cluster.begin(write, None, None)?;
    loop {
        match cluster.turn(&mut writing)? {
            WriteAction::Send(to, request) => {
                writing.reply(to, cluster.runtime().send(to, &request, Wait::Blocking))?;
            }
            WriteAction::Pause(_) => {}
            WriteAction::Done(outcome) => return Ok(outcome.newest),
        }
        if let Some(meanwhile) = meanwhile.take() {
            meanwhile();
        }
    }
}

#[test]
fn later_write_has_a_later_time_although_a_slow_reader_sets_the_use_clock_back() {
    let cluster = three_nodes(Quorum::All);
    write_on(&cluster, 0, put("read", VALUE, 1));
    let barrier = Barrier::new(2);

    let earlier = thread::scope(|scope| {
        scope.spawn(|| {
            let read = cluster
                .runtime()
                .visit(cluster.view().peer(0), Wait::Blocking, &mut |node| {
                    node.get(key("read"), true, &mut |_, _| {});
                    barrier.wait();
                    barrier.wait();
                });
            read.expect("live");
        });

        barrier.wait();
        let times = (1..100).map(|timestamp| write_on(&cluster, 1, put("written", VALUE, timestamp)));
        let latest = times.max();
        barrier.wait();
        latest
    });

    assert!(Some(write_on(&cluster, 2, Write::remove(key("written"), at(100)))) > earlier);
}

#[test]
fn write_times_of_each_thread_rise_while_other_threads_read_and_write() {
    let cluster = three_nodes(Quorum::All);
    let work = |thread: u64| {
        let name = thread.to_string();
        let mut rng = Rng::new(thread);
        let mut previous = WriteTime::MIN;

        for timestamp in 1..10_000 {
            let node = rng.below(3) as u8;
            let written = write_on(&cluster, node, put(&name, VALUE, timestamp));
            assert!(written > previous, "{written:?} follows {previous:?}");
            previous = written;

            let peer = cluster.view().peer(node);
            let read = cluster
                .runtime()
                .read(peer, key(&name), true, Wait::Blocking, &mut |_, _| {});
            read.expect("live");
        }
    };

    thread::scope(|scope| {
        for thread in 0..4 {
            scope.spawn(move || work(thread));
        }
    });
}

#[test]
fn put_of_a_descheduled_thread_reaches_its_quorum() {
    let cluster = three_nodes(Quorum::Majority);
    let row = put("row", VALUE, 1);

    assert_eq!(write_around(&cluster, row, || overfill(&cluster)), Ok(true));
    assert_eq!(copies(&cluster, row), 2);
}

#[test]
fn touch_that_too_few_replicas_trust_is_a_miss() {
    let cluster = three_nodes(Quorum::Majority);
    let touch = put("row", VALUE, 1).only(Condition::Copy);

    assert_eq!(write_around(&cluster, touch, || overfill(&cluster)), Ok(false));
}

#[test]
fn repeated_put_reaches_the_replicas_that_have_evicted_its_value() {
    let cluster = three_nodes(Quorum::Count(3));
    let row = put("row", VALUE, 1);
    cluster.write(row, None, None).expect("written");
    for &node in &cluster.owners(row.key).expect("open")[1..] {
        let peer = cluster.view().peer(node);
        let evicted = cluster
            .runtime()
            .visit(peer, Wait::Blocking, &mut |node| assert!(node.discard(row.key)));
        evicted.expect("live");
    }

    assert!(cluster.write(row, None, None).expect("written").newest);
    assert_eq!(copies(&cluster, row), 3);
}

#[test]
fn threads_that_overfill_nodes_with_row_versions_meet_their_quorum_and_keep_recent_rows() {
    let cluster = three_nodes(Quorum::Majority);
    let barrier = Barrier::new(4);
    let row_name = |thread: u64, number: u64| format!("row {thread} {number}");
    let load = |thread, numbers: std::ops::Range<u64>| {
        let is_written = |&number: &u64| {
            let outcome = cluster.write(put(&row_name(thread, number), VALUE, 1 + number % 5), None, None);
            outcome.is_ok_and(|outcome| outcome.newest)
        };
        numbers.filter(|number| !is_written(number)).count()
    };

    thread::scope(|scope| {
        for thread in 0..4 {
            let barrier = &barrier;
            let load = &load;
            scope.spawn(move || {
                let failed = load(thread, 0..5_000);
                barrier.wait();
                assert_eq!(failed + load(thread, 5_000..5_010), 0);
            });
        }
    });

    assert!((0..64).any(|_| cluster.gossip().converged));
    for (thread, number) in (0..4).flat_map(|thread| (5_000..5_010).map(move |number| (thread, number))) {
        let name = row_name(thread, number);
        assert_eq!(copies(&cluster, put(&name, VALUE, 1 + number % 5)), 3, "{name}");
    }
}
