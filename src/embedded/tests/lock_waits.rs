//! `lock_waits` counts the calls that wait for a node, and not the monitoring that reports it.

use std::thread;
use std::time::{Duration, Instant};

use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::config::Config;
use dcc_model::key::Key;

/// Starts `call` while the only node is locked, and returns the count of waits after it. The node stays locked until a
/// wait is counted, or for `hold_max`.
fn waits_of(call: fn(&Cluster<Embedded>), hold_max: Duration) -> u64 {
    let config = Config::new(1, None)
        .expect("valid")
        .gossip_interval(None)
        .expect("valid");
    let cluster = Cluster::new(config, Embedded::default());
    let runtime = cluster.runtime();
    let peer = cluster.view().peer(0);

    thread::scope(|scope| {
        let held = runtime.visit(peer, Wait::Blocking, &mut |_| {
            scope.spawn(|| call(&cluster));
            let began = Instant::now();
            while runtime.waits(0) == 0 && began.elapsed() < hold_max {
                thread::sleep(Duration::from_millis(1));
            }
        });
        assert!(held.is_ok());
    });
    cluster.statistics().total.lock_waits
}

#[test]
fn batch_of_reads_that_waits_is_counted() {
    let read_many = |cluster: &Cluster<Embedded>| {
        cluster.read_many(
            &[Key::new(b"key").expect("valid")],
            None,
            Wait::Blocking,
            &mut |_, _, _| {},
        );
    };
    assert_eq!(waits_of(read_many, Duration::from_secs(60)), 1);
}

#[test]
fn monitoring_that_waits_is_not_counted() {
    let hold_max = Duration::from_millis(100);
    assert_eq!(waits_of(|cluster| _ = cluster.statistics(), hold_max), 0);
    assert_eq!(waits_of(|cluster| _ = cluster.gauges(), hold_max), 0);
}
