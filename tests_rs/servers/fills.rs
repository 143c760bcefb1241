//! The leases and fences of a deployment's fills, step by step on a modelled server.

use dcc_core::store::fill::Computed;
use dcc_core::system::block_on::block_on;
use dcc_core::values::ValueCodec;
use dcc_model::lifetime::Lifetime;
use dcc_model::value::{Form, Value};
use dcc_model::write::Write;
use dcc_remote::backend::{Backend, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::client::fill::Fill;
use dcc_remote::protocol::request::FILL_LEASE_MS;
use dcc_remote::protocol::transport::Transport;
use dcc_simulation::servers::direct::Direct;
use distributed_consistent_cache::Config;
use distributed_consistent_cache::Error;

use super::fleet::{at, key};
use super::recovery::{TestClient, connect};

fn two_clients() -> [TestClient; 2] {
    let servers = Direct::new(1);
    [connect(&servers), connect(&servers)]
}

/// The fill that a read of the key begins, if any.
fn miss(client: &TestClient) -> Option<Fill> {
    let (found, fill) = block_on(client.get_or_begin_fill(key("key"), &[]))
        .expect("open")
        .expect("it applies");
    assert_eq!(found, None);
    fill
}

fn refresh(client: &TestClient) -> Fill {
    block_on(client.begin_fills(&[key("key")])).expect("open").remove(0)
}

/// Ends a fill, and returns whether its value was stored.
pub(crate) fn store(client: &Client<impl Backend>, fill: Fill) -> bool {
    try_store(client, fill).expect("answered")
}

pub(crate) fn try_store(client: &Client<impl Backend>, fill: Fill) -> Result<bool, Error> {
    let value = (b"computed".to_vec(), Form::Raw);
    let timestamp = fill.start.timestamp;
    let computed = Computed {
        value,
        timestamp,
        lifetime: Lifetime::NONE,
        tags: Vec::new(),
    };
    let codec = ValueCodec::new(&Config::new(1, None).expect("valid"));
    block_on(client.end_fills(&codec, vec![(fill, Some(computed))]))
        .expect("open")
        .remove(0)
}

#[test]
fn only_the_first_miss_gets_a_fill() {
    let [first, second] = two_clients();
    let fill = miss(&first).expect("the lease is free");
    assert!(miss(&second).is_none());
    assert!(store(&first, fill));
}

#[test]
fn dropped_fill_releases_its_lease_in_the_background() {
    let [first, second] = two_clients();
    drop(miss(&first));
    block_on(first.tick(&mut None, || {}, || {}));
    assert!(miss(&second).is_some());
}

#[test]
fn long_computation_keeps_its_lease() {
    let [first, second] = two_clients();
    let fill = miss(&first).expect("the lease is free");
    for _ in 0..12 {
        block_on(first.backend.transport().sleep(FILL_LEASE_MS / 10));
        block_on(first.tick(&mut None, || {}, || {}));
    }
    assert!(miss(&second).is_none());
    assert!(store(&first, fill));
}

#[test]
fn miss_that_learns_of_a_clear_can_store_its_value() {
    let [filler, other] = two_clients();
    block_on(other.clear()).expect("cleared");
    assert!(store(&filler, miss(&filler).unwrap_or_else(|| refresh(&filler))));
}

#[test]
fn refresh_replaces_a_value_from_a_faster_clock() {
    let [filler, other] = two_clients();
    let ahead = at(other.backend.time_us() + 1_000_000);
    let put = Write::put(key("key"), ahead, Value::new(b"old").expect("valid")).by_clock(true);
    assert!(
        block_on(other.write(put, &WriteOptions::default()))
            .expect("answered")
            .newest
    );
    assert!(store(&filler, refresh(&filler)));
}
