//! A deployment's timestamps and clears while clocks are wrong, differ or step back.

use std::pin::pin;

use super::calls::{get, owner_of, put, set_clocks, try_put};
use super::connections::{TestClient, connect, fail, new_client, step};
use super::recovery::{key, settle};
use dcc_core::store::guarded_set::Deletion;
use dcc_core::system::block_on::block_on;
use dcc_model::version::Timestamp;
use dcc_remote::backend::{Backend, Lookup, Retention};
use dcc_remote::deployment::Seeds;
use dcc_remote::protocol::transport::Transport;
use dcc_simulation::servers::direct::Direct;

const MINUTE_US: i64 = 60_000_000;

/// How far a client takes the servers' clocks to be ahead.
fn estimate_us(client: &TestClient) -> i64 {
    client.backend.time_us().cast_signed() - client.backend.now_us().cast_signed()
}

/// A client that has seen a timestamp from a clock which is a second ahead. It counts up from there.
fn follower_of_a_fast_clock(servers: &Direct) -> TestClient {
    let client = connect(servers);
    let ahead = Timestamp::new(servers.now_us() + 1_000_000).expect("in range");
    assert!(client.backend.observe_timestamp(ahead));
    client
}

#[test]
fn overtaken_heartbeat_still_shows_the_servers_clock() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    set_clocks(&servers, MINUTE_US);

    let mut slow = pin!(client.backend.heartbeat());
    assert!(step(slow.as_mut()));
    block_on(servers.sleep(1));
    client.backend.transport().is_cut.set(true);
    block_on(client.backend.heartbeat());
    block_on(slow);

    assert_eq!(estimate_us(&client), MINUTE_US - 1_000);
}

#[test]
fn clock_is_set_by_a_node_without_slots_while_no_primary_answers() {
    let servers = Direct::new(3);
    set_clocks(&servers, MINUTE_US);
    for primary in &mut servers.servers.borrow_mut()[..2] {
        primary.is_up = false;
    }

    let client = new_client(&servers, Seeds::Cluster(vec!["2".into()]));
    block_on(client.backend.heartbeat());

    assert_eq!(estimate_us(&client), MINUTE_US);
}

#[test]
fn silent_shard_does_not_put_the_clock_of_a_new_client_behind() {
    let servers = Direct::new(2);
    set_clocks(&servers, MINUTE_US);
    let client = new_client(&servers, Seeds::Cluster(vec!["0".into(), "1".into()]));
    client.backend.transport().silent.set(Some(1));

    block_on(client.backend.heartbeat());

    assert_eq!(estimate_us(&client), MINUTE_US);
}

#[test]
fn put_is_dated_again_if_its_own_heartbeat_has_corrected_the_clock() {
    let servers = Direct::new(2);
    let running = connect(&servers);
    set_clocks(&servers, -MINUTE_US);
    let starting = new_client(&servers, Seeds::Cluster(vec!["0".into()]));

    for (client, value) in [(running, "first"), (starting, "second")] {
        put(&client, key(), value);
        assert_eq!(get(&client, key()).as_deref(), Some(value));
    }
}

#[test]
fn fill_is_dated_by_the_clock_that_a_heartbeat_has_corrected_meanwhile() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    let keys = [key()];
    let mut begin = pin!(client.begin_fills(&keys));
    assert!(step(begin.as_mut()));

    set_clocks(&servers, -MINUTE_US);
    block_on(client.backend.heartbeat());
    let fill = block_on(begin).expect("open").remove(0);

    assert_eq!(estimate_us(&client), -MINUTE_US);
    assert_eq!(fill.start.timestamp.get(), client.backend.time_us());
}

/// A tag is cleared only if the timestamp of its generation key changes.
#[test]
fn put_changes_the_timestamp_although_two_clients_count_up_from_the_same_one() {
    for values in [["one", "other"], ["other", "one"]] {
        let servers = Direct::new(1);

        let [first, second] = values.map(|value| {
            let client = follower_of_a_fast_clock(&servers);
            put(&client, key(), value);
            match block_on(client.read(key())) {
                Ok(Lookup::Hit(record)) => record.header.version.timestamp,
                other => panic!("{other:?}"),
            }
        });

        assert!(second > first);
    }
}

#[test]
fn clears_get_different_records_although_their_clients_count_up_from_the_same_timestamp() {
    let servers = Direct::new(1);
    let clients = [(); 2].map(|()| follower_of_a_fast_clock(&servers));

    // Both begin in the same microsecond, so each would take the other's record for its own.
    let records = clients.each_ref().map(|client| {
        servers.servers.borrow_mut()[0].evict_metadata();
        block_on(client.backend.clear(0)).expect("stored");
        client.backend.last_clear()
    });

    assert_ne!(records[0], records[1]);
}

#[test]
fn delete_that_discovers_a_clear_by_a_faster_clock_removes_the_later_value() {
    let servers = Direct::new(1);
    let unaware = connect(&servers);
    let clearer = follower_of_a_fast_clock(&servers);
    block_on(clearer.clear()).expect("stored");
    put(&clearer, key(), "later");

    block_on(unaware.delete(&[key()], &[Deletion::Invalidation], Retention::Short)).expect("answered");

    assert_eq!(get(&clearer, key()), None);
}

#[test]
fn put_after_a_repeated_remove_does_not_survive_the_next_clear() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    block_on(client.backend.clear(0)).expect("stored");
    put(&client, key(), "old");

    // Until the date of a clear, the tombstone of a retry is dated later than other writes.
    fail(&client, client.remove_by_clock(key(), None));
    block_on(client.recover());
    put(&client, key(), "new");
    block_on(client.clear()).expect("stored");

    assert_eq!(get(&connect(&servers), key()), None);
}

#[test]
fn overwrite_just_after_a_clear_does_not_miss_on_a_shard_with_a_slow_clock() {
    let servers = Direct::new(2);
    servers.servers.borrow_mut()[owner_of(key())].ahead_us = -3_000_000;
    let client = connect(&servers);
    let unaware = connect(&servers);
    settle(&client);
    settle(&unaware);
    block_on(client.clear()).expect("stored");
    put(&client, key(), "first");
    block_on(servers.sleep(10));

    let mut overwrite = pin!(try_put(&unaware, key(), "second"));
    while step(overwrite.as_mut()) {
        assert!(get(&client, key()).is_some());
    }
    assert_eq!(get(&client, key()).as_deref(), Some("second"));
}
