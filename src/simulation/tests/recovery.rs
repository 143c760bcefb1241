//! Rules of the client that few seeds exercise, step by step on modelled servers.

use std::rc::Rc;

use dcc_core::store::fill::Computed;
use dcc_core::store::operations::IncrementOutcome;
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Miss;
use dcc_core::values::ValueCodec;
use dcc_model::config;
use dcc_model::key::Key;
use dcc_model::lifetime::{Lifetime, Ttl};
use dcc_model::value::{Form, Value};
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, Lookup, Settings, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::deployment::{Config, Seeds};
use dcc_remote::fleet::membership::topology::Topology;
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::request::Request;
use dcc_remote::protocol::transport::Transport;
use dcc_remote::selection::SelectedBackend;
use dcc_simulation::servers::clients;
use dcc_simulation::servers::direct::Direct;

const HOUR_MS: u64 = 3_600_000;

pub(super) fn key() -> Key<'static> {
    Key::new(b"key").expect("valid")
}

pub(super) fn codec() -> ValueCodec {
    ValueCodec::new(&config::Config::new(1, None).expect("valid"))
}

/// A client of the first server that has sent nothing yet.
fn new_client(servers: &Direct) -> Client<SelectedBackend<Direct>> {
    let config = Config {
        seeds: Seeds::Server("sim:0".into()),
        keyspace: Keyspace::new("shop:"),
        tombstone_ms: HOUR_MS,
        timeout_ms: 250,
    };
    clients::of_deployment(|| servers.another_client(), Settings::default(), config)
}

pub(super) fn connect(servers: &Direct) -> Client<SelectedBackend<Direct>> {
    let client = new_client(servers);
    settle(&client);
    client
}

/// A client of all servers, with one replica of each key.
pub(super) fn connect_to_fleet(servers: &Direct) -> Client<SelectedBackend<Direct>> {
    let list = Topology::first(&servers.addresses(), 1, HOUR_MS).expect("valid");
    let client = clients::of_fleet(|| servers.another_client(), Settings::default(), list);
    block_on(client.contact_servers());
    block_on(client.sync()).expect("open");
    settle(&client);
    client
}

/// Runs the client's background work for three seconds.
pub(super) fn settle(client: &Client<impl Backend>) {
    for _ in 0..3 {
        block_on(client.backend.transport().sleep(1_000));
        block_on(client.backend.heartbeat());
        block_on(client.recover());
    }
}

fn new_put<'a>(client: &Client<impl Backend>, key: Key<'a>, value: &'a [u8]) -> Write<'a> {
    Write::put(key, client.backend.next_timestamp(), Value::new(value).expect("valid")).by_clock(true)
}

pub(super) fn put(client: &Client<impl Backend>) {
    block_on(client.put(&codec(), new_put(client, key(), b"value"), &[], None)).expect("written");
}

/// Begins a fill. The returned function ends it, and tells whether its result was stored.
pub(super) fn begin_fill<B: Backend>(client: &Client<B>) -> impl FnOnce(&Client<B>) -> bool + use<B> {
    let fill = block_on(client.begin_fills(&[key()])).expect("open").remove(0);
    let computed = Computed {
        value: (b"result".to_vec(), Form::Raw),
        timestamp: fill.start.timestamp,
        lifetime: Lifetime::NONE,
        tags: Vec::new(),
    };
    move |client| block_on(client.end_fills(&codec(), vec![(fill, Some(computed))])) == Ok(vec![Ok(true)])
}

pub(super) fn store_result(client: &Client<impl Backend>) {
    let end_fill = begin_fill(client);
    assert!(end_fill(client));
}

fn stored_timestamp(servers: &Direct, key: Key<'_>) -> Timestamp {
    let server = &servers.servers.borrow()[0];
    let record = server.held(key.bytes(), servers.now_us()).expect("stored");
    record.header.version.timestamp
}

#[test]
fn clients_that_follow_the_same_clock_give_a_generation_key_different_timestamps() {
    let servers = Direct::new(1);
    let clients = [connect(&servers), connect(&servers)];
    let ahead = Timestamp::new(servers.now_us() + 1_000_000).expect("in range");

    let [first, second] = clients.map(|client| {
        assert!(client.backend.observe_timestamp(ahead));
        let name = client.backend.generation_key(key());
        let value = Value::stored(b"1", Form::Raw);
        block_on(client.read_and_add(&codec(), &[Key::stored(&name)], value, Ttl::Forever)).expect("open");

        let timestamp = stored_timestamp(&servers, Key::stored(&name));
        servers.servers.borrow_mut()[0].answer(Request::Delete(name.into()), servers.now_us());
        timestamp
    });
    assert_ne!(first, second);
}

#[test]
fn read_of_a_result_sends_nothing_to_a_restarted_server_that_does_not_hold_its_key() {
    let servers = Direct::new(2);
    let client = connect_to_fleet(&servers);
    store_result(&client);

    let other = 1 - usize::from(client.backend.first_owner(key()));
    servers.restart(other, |_| {});
    block_on(client.backend.heartbeat());

    servers.fail_after(other, 0);
    assert_eq!(block_on(client.read(key())), Ok(Lookup::Miss(Miss::Removed)));
    assert!(servers.servers.borrow()[other].is_up, "it got no message");
}

#[test]
fn retried_remove_cancels_a_running_fill_even_if_its_timestamp_is_from_before_a_clear() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    let before_clear = client.backend.next_timestamp();
    block_on(client.clear()).expect("written");

    let filler = connect(&servers);
    let end_fill = begin_fill(&filler);
    client.invalidate_later(key(), before_clear, false, false);
    settle(&client);

    assert!(!end_fill(&filler));
}

#[test]
fn retried_undated_remove_deletes_the_result_of_a_refresh_that_began_before_it_and_ends_during_the_retry() {
    let servers = Direct::new(1);
    let filler = connect(&servers);
    store_result(&filler);
    let client = connect(&servers);

    let end_refresh = begin_fill(&filler);
    client.remove_later_unless(key(), None);
    servers.after_round_trip(move |_| assert!(end_refresh(&filler)));
    block_on(client.recover());
    settle(&client);

    assert_eq!(block_on(client.read(key())), Ok(Lookup::Miss(Miss::Removed)));
}

#[test]
fn first_put_of_a_client_with_a_slow_clock_gets_its_timestamp_from_the_servers_clock() {
    let servers = Direct::new(1);
    servers.servers.borrow_mut()[0].ahead_us = 60_000_000;

    put(&new_client(&servers));

    assert!(stored_timestamp(&servers, key()).get() >= servers.now_us() + 60_000_000);
}

#[test]
fn failed_clear_hides_values_before_its_retry() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    put(&client);

    servers.servers.borrow_mut()[0].is_up = false;
    assert!(block_on(client.clear()).is_err());
    servers.servers.borrow_mut()[0].is_up = true;
    block_on(client.backend.heartbeat());

    assert_eq!(block_on(client.read(key())), Ok(Lookup::Miss(Miss::Removed)));
}

#[test]
fn failed_clear_does_not_hide_later_values() {
    let servers = Direct::new(1);
    let client = connect(&servers);

    servers.servers.borrow_mut()[0].is_up = false;
    assert!(block_on(client.clear()).is_err());
    servers.servers.borrow_mut()[0].is_up = true;
    block_on(servers.sleep(100));
    block_on(client.backend.heartbeat());
    put(&client);

    assert!(client.backend.shared().journal.needs_clear());
    assert!(matches!(block_on(client.read(key())), Ok(Lookup::Hit(_))));
}

#[test]
fn rejected_add_does_not_fail_because_of_a_concurrent_remove() {
    let servers = Direct::new(1);
    let client = Rc::new(connect(&servers));
    put(&client);
    // The client is recovering, so it inspects a key that has rejected a write.
    client.remove_later_unless(Key::new(b"other").expect("valid"), None);

    let remover = Rc::clone(&client);
    let after_inspection = move |_: &Direct| remover.remove_later_unless(key(), None);
    servers.after_round_trip(|servers| servers.after_round_trip(after_inspection));

    let add = Write::put(
        key(),
        client.backend.next_timestamp(),
        Value::new(b"added").expect("valid"),
    );
    let result = block_on(client.write(add.only(Condition::IfAbsent), &WriteOptions::default()));
    assert_eq!(result.map(|outcome| outcome.newest), Ok(false));
}

/// That heartbeat shows the server's time from before the pause. After a failover, the other client would replay its put
/// over one that was dated by that time.
#[test]
fn put_after_a_pause_in_the_first_heartbeat_is_dated_after_an_earlier_put() {
    let servers = Direct::new(1);
    servers.servers.borrow_mut()[0].ahead_us = -300_000;
    let other = connect(&servers);

    let paused = new_client(&servers);
    servers.after_round_trip(move |servers| {
        block_on(servers.sleep(900));
        put(&other);
        block_on(servers.sleep(100));
    });
    block_on(paused.backend.heartbeat());

    assert!(paused.backend.next_timestamp() > stored_timestamp(&servers, key()));
}

#[test]
fn rejected_add_does_not_fail_because_a_remove_became_pending_meanwhile() {
    let servers = Direct::new(1);
    let client = Rc::new(connect(&servers));
    put(&client);

    let remover = Rc::clone(&client);
    servers.after_round_trip(move |_| remover.remove_later_unless(key(), None));

    let add = new_put(&client, key(), b"added").only(Condition::IfAbsent);
    let result = block_on(client.write(add, &WriteOptions::default()));
    assert_eq!(result.map(|outcome| outcome.newest), Ok(false));
}

#[test]
fn retried_remove_spares_a_later_put_that_was_retried_first() {
    let servers = Direct::new(1);
    let remover = connect(&servers);
    let writer = connect(&servers);
    let other_key = Key::new(b"other").expect("valid");
    let write = |key, value| block_on(writer.write(new_put(&writer, key, value), &WriteOptions::default()));
    write(other_key, b"old").expect("written");
    write(key(), b"old").expect("written");

    remover.invalidate_later(key(), remover.backend.next_timestamp(), true, false);
    block_on(servers.sleep(100));
    servers.servers.borrow_mut()[0].is_up = false;
    assert!(write(other_key, b"new").is_err() && write(key(), b"new").is_err());
    servers.servers.borrow_mut()[0].is_up = true;
    settle(&writer);
    settle(&remover);

    assert!(matches!(block_on(writer.read(key())), Ok(Lookup::Hit(record)) if *record.value == *b"new"));
}

#[test]
fn increment_during_recovery_starts_over_if_its_counter_is_evicted() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    let increment = || block_on(client.increment(&codec(), key(), 1, Some(Ttl::Forever), None)).expect("answered");
    assert_eq!(increment(), IncrementOutcome::Sum(1));

    // While an invalidation waits for its retry, an increment is a read and a swap.
    servers.servers.borrow_mut()[0].is_up = false;
    block_on(client.remove_by_clock(Key::new(b"other").expect("valid"), None)).expect_err("the server is down");
    servers.servers.borrow_mut()[0].is_up = true;
    block_on(client.backend.heartbeat());
    assert_eq!(increment(), IncrementOutcome::Sum(2));

    // To go on from the evicted number, it would have to read records on every shard of a Cluster.
    servers.after_round_trip(|servers| {
        let server = &mut servers.servers.borrow_mut()[0];
        server.answer(Request::Delete(key().bytes().into()), servers.now_us());
    });
    assert_eq!(increment(), IncrementOutcome::Conflict);
    assert_eq!(increment(), IncrementOutcome::Sum(1));
}
