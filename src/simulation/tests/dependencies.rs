//! Generation keys of inner results, when their creation or a clear reaches the servers late.

use std::time::Duration;

use super::recovery::{codec, connect, connect_to_fleet, key, put, settle, store_result};
use dcc_core::system::block_on::block_on;
use dcc_model::key::Key;
use dcc_model::lifetime::Ttl;
use dcc_model::value::{Form, Value};
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, Lookup, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::client::dependencies::NewGenerationKey;
use dcc_remote::protocol::transport::Transport;
use dcc_simulation::servers::direct::Direct;

pub(super) fn timestamp_of(client: &Client<impl Backend>, key: Key<'_>) -> Option<Timestamp> {
    match block_on(client.read(key)).expect("open") {
        Lookup::Hit(record) => Some(record.header.version.timestamp),
        _ => None,
    }
}

pub(super) fn generation(client: &Client<impl Backend>) -> Option<Timestamp> {
    timestamp_of(client, Key::stored(&client.backend.generation_key(key())))
}

/// The stamp for a computation that has read the value `seen` at most `age_ms` ago.
pub(super) fn stamp(client: &Client<impl Backend>, seen: Option<Timestamp>, age_ms: u64) -> Option<Timestamp> {
    let new = NewGenerationKey {
        value: (b"1".to_vec(), Form::Raw),
        ttl: Ttl::Forever,
    };
    let age = Duration::from_millis(age_ms);
    let stamps = block_on(client.ensure_generation_keys(&codec(), &[(key(), seen)], age, &new));
    stamps.expect("open").remove(0).map(|(_, timestamp)| timestamp)
}

/// Sends the add of the generation key with an earlier timestamp. Returns whether it was stored.
fn add_late(client: &Client<impl Backend>, timestamp: Timestamp) -> bool {
    let name = client.backend.generation_key(key());
    let add = Write::put(Key::stored(&name), timestamp, Value::new(b"1").expect("valid"));
    let add = add.only(Condition::IfAbsent).by_clock(true);
    let outcome = block_on(client.write(add, &WriteOptions::default()));
    outcome.expect("answered").newest
}

fn sleep(servers: &Direct, ms: u64) {
    block_on(servers.sleep(ms));
}

fn check_retried_clear<B: Backend<Transport = Direct>>(clearer: &Client<B>, reader: &Client<B>, delay_ms: u64) {
    let servers = clearer.backend.transport();
    store_result(reader);
    servers.cut_off_from.replace(vec![0, 1]);
    assert!(block_on(clearer.clear()).is_err());

    for _ in 0..delay_ms / 100 {
        sleep(servers, 100);
        block_on(reader.backend.heartbeat());
    }
    assert!(stamp(reader, timestamp_of(reader, key()), 0).is_some());

    servers.cut_off_from.take();
    settle(clearer);
    settle(reader);
    assert_eq!(timestamp_of(reader, key()), None);
    assert_eq!(generation(reader), None, "{delay_ms} ms");
}

#[test]
fn late_clear_invalidates_the_results_that_have_used_a_cleared_value() {
    for delay_ms in [200, 20_000] {
        let servers = Direct::new(1);
        check_retried_clear(&connect(&servers), &connect(&servers), delay_ms);

        let fleet = Direct::new(2);
        check_retried_clear(&connect_to_fleet(&fleet), &connect_to_fleet(&fleet), delay_ms);
    }
}

#[test]
fn generation_key_that_arrives_after_an_invalidation_does_not_vouch_for_the_old_value() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    let sent = client.backend.next_timestamp();

    sleep(&servers, 100);
    store_result(&client);
    let seen = timestamp_of(&client, key());
    put(&client);
    assert!(add_late(&client, sent));

    assert_eq!(stamp(&client, seen, 0), None);
    settle(&client);
    settle(&client);
    assert_eq!(stamp(&client, seen, 6_000), None);
}

#[test]
fn generation_key_is_refused_after_its_deadline() {
    fn check(servers: &Direct, client: &Client<impl Backend>) {
        let sent = client.backend.next_timestamp();
        sleep(servers, 1_100);
        block_on(client.backend.heartbeat());
        assert!(!add_late(client, sent));
        assert_eq!(generation(client), None);
    }

    let server = Direct::new(1);
    let fleet = Direct::new(2);
    check(&server, &connect(&server));
    check(&fleet, &connect_to_fleet(&fleet));
}

#[test]
fn settled_generation_key_accepts_a_value_that_was_refreshed_after_its_use() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    let created = stamp(&client, None, 0).expect("created");
    sleep(&servers, 10);
    store_result(&client);
    settle(&client);
    settle(&client);

    let seen = timestamp_of(&client, key());
    store_result(&client);

    assert_eq!(stamp(&client, seen, 100), Some(created));
}
