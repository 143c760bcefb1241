//! The calls of the step-by-step tests on [`Connections`](super::connections::Connections).

use super::connections::{TestClient, keyspace};
use super::recovery::{codec, key};
use dcc_core::system::block_on::block_on;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, Lookup, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::protocol::slot::SLOTS;
use dcc_simulation::servers::direct::Direct;

/// The server of a key in a cluster whose slots have not moved.
pub(super) fn owner_of(key: Key<'_>) -> usize {
    usize::from(keyspace().slot(key.bytes()) >= SLOTS / 2)
}

/// Another key on the server of [`key`].
pub(super) fn neighbour() -> Key<'static> {
    let mut keys = [b"a", b"b", b"c", b"d"].into_iter().map(|name| Key::stored(name));
    keys.find(|&other| owner_of(other) == owner_of(key()))
        .expect("one on each server")
}

/// A put with the clock's timestamp.
pub(super) fn new_put<'a>(client: &TestClient, key: Key<'a>, value: &'a str) -> Write<'a> {
    let value = Value::new(value.as_bytes()).expect("valid");
    Write::put(key, client.backend.next_timestamp(), value).by_clock(true)
}

/// Returns whether the value was stored.
pub(super) async fn try_put(client: &TestClient, key: Key<'_>, value: &str) -> Result<bool, Error> {
    let (written, _) = client.put(&codec(), new_put(client, key, value), &[], None).await?;
    Ok(written.outcome.newest)
}

pub(super) fn put(client: &TestClient, key: Key<'_>, value: &str) {
    assert_eq!(block_on(try_put(client, key, value)), Ok(true));
}

/// Returns whether the value was stored.
pub(super) fn add(client: &TestClient, key: Key<'_>) -> Result<bool, Error> {
    let add = new_put(client, key, "added").only(Condition::IfAbsent);
    block_on(client.write(add, &WriteOptions::default())).map(|outcome| outcome.newest)
}

pub(super) fn get(client: &Client<impl Backend>, key: Key<'_>) -> Option<String> {
    match block_on(client.read(key)).expect("open") {
        Lookup::Hit(record) => Some(String::from_utf8_lossy(&record.value).into_owned()),
        Lookup::Miss(_) => None,
    }
}

pub(super) fn set_clocks(servers: &Direct, ahead_us: i64) {
    for server in servers.servers.borrow_mut().iter_mut() {
        server.ahead_us = ahead_us;
    }
}
