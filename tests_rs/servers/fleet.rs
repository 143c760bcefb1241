//! Fleet guarantees, step by step on modelled servers. The fault-injection runs are in `simulation::servers::fleet`.

use std::time::Duration;

use dcc_core::store::RejectReason;
use dcc_core::store::guarded_set::{Deletion, Verdict, put_after_misses};
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Miss;
use dcc_core::values::ValueCodec;
use dcc_model::config::{Config, Quorum};
use dcc_model::key::Key;
use dcc_model::lifetime::RemainingTtl;
use dcc_model::lifetime::Ttl;
use dcc_model::value::{Form, Value};
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, Lookup, Settings, WriteKind, WriteOptions, WriteOutcome};
use dcc_remote::client::Client;
use dcc_remote::fleet::membership::topology::Topology;
use dcc_remote::protocol::member::State;
use dcc_remote::protocol::record::{Header, Record};
use dcc_remote::protocol::request::{PutRequest, Request, Response};
use dcc_remote::protocol::transport::Transport;
use dcc_remote::selection::SelectedBackend;
use dcc_simulation::quality::{Budget, Quality};
use dcc_simulation::servers::direct::Direct;
use dcc_simulation::servers::model::Memory;
use dcc_simulation::servers::{Workload, clients, fleet};
use distributed_consistent_cache::Error;

const HOUR_MS: u64 = 3_600_000;

pub(crate) fn client_of<T: Transport>(
    transport: impl Fn() -> T,
    settings: Settings,
    list: Topology,
) -> Client<SelectedBackend<T>> {
    let client = clients::of_fleet(transport, settings, list);
    block_on(client.contact_servers());
    client
}

pub(crate) fn connect(servers: &Direct, copies: u8) -> Client<SelectedBackend<Direct>> {
    let list = Topology::first(&servers.addresses(), copies, HOUR_MS).expect("valid");
    let client = client_of(|| servers.another_client(), Settings::default(), list);
    block_on(client.sync()).expect("open");
    client
}

/// Two servers that each own every key, and a client.
pub(crate) fn pair() -> (Direct, Client<SelectedBackend<Direct>>) {
    let servers = Direct::new(2);
    let client = connect(&servers, 2);
    (servers, client)
}

pub(crate) fn key(name: &str) -> Key<'_> {
    Key::new(name.as_bytes()).expect("valid")
}

pub(crate) fn at(timestamp: u64) -> Timestamp {
    Timestamp::new(timestamp).expect("valid")
}

pub(crate) fn put(
    client: &Client<SelectedBackend<Direct>>,
    name: &str,
    value: &str,
    timestamp: u64,
) -> Result<WriteOutcome, Error> {
    let value = Value::new(value.as_bytes()).expect("valid");
    block_on(client.write(Write::put(key(name), at(timestamp), value), &WriteOptions::default()))
}

pub(crate) fn remove(
    client: &Client<SelectedBackend<Direct>>,
    name: &str,
    timestamp: u64,
) -> Result<WriteOutcome, Error> {
    block_on(client.write(Write::remove(key(name), at(timestamp)), &WriteOptions::default()))
}

/// The value, or the reason for the miss.
pub(crate) fn get(client: &Client<SelectedBackend<Direct>>, name: &str) -> Result<String, Miss> {
    match block_on(client.read(key(name))).expect("open") {
        Lookup::Hit(record) => Ok(String::from_utf8(record.value.into_owned()).expect("text")),
        Lookup::Miss(why) => Err(why),
    }
}

/// Advances time by one second, and runs the client's heartbeats and repair.
pub(crate) fn second(client: &Client<SelectedBackend<Direct>>) {
    block_on(client.backend.transport().sleep(1_000));
    block_on(client.backend.heartbeat());
    block_on(client.backend.repair_tick());
    block_on(client.backend.heartbeat());
}

#[test]
fn newest_timestamp_wins_and_removes_leave_tombstones() {
    let (servers, client) = pair();
    assert!(put(&client, "user:1", "new", 5).expect("written").newest);
    assert!(!put(&client, "user:1", "old", 4).expect("written").newest);
    assert_eq!(get(&client, "user:1").as_deref(), Ok("new"));
    assert!(remove(&client, "user:1", 6).expect("written").was_live);
    // A late put from another client, which read the database before the remove.
    assert!(!put(&connect(&servers, 2), "user:1", "old", 5).expect("written").newest);
    assert_eq!(get(&client, "user:1"), Err(Miss::Removed));
}

#[test]
fn delete_wins_over_a_concurrent_swap_but_loses_to_a_concurrent_put() {
    for is_swap in [true, false] {
        let (_, client) = pair();
        let write =
            |write: Write<'_>| block_on(client.write(write.by_clock(true), &WriteOptions::default())).expect("written");
        let new_put = || {
            Write::put(
                key("session"),
                client.backend.next_timestamp(),
                Value::new(b"valid").expect("valid"),
            )
        };
        let seen = write(new_put()).version.timestamp;
        block_on(client.backend.transport().sleep(10));

        let delete = Write::remove(key("session"), client.backend.next_timestamp());
        let condition = if is_swap {
            Condition::IfNothingSince(seen)
        } else {
            Condition::Always
        };
        assert!(write(new_put().only(condition)).newest);

        assert_eq!(write(delete).newest, is_swap);
        assert_eq!(get(&client, "session").is_err(), is_swap);
    }
}

#[test]
fn lagging_server_is_not_read_until_it_has_caught_up() {
    let (servers, client) = pair();
    for down in 0..2 {
        put(&client, "user:1", "old", 1 + 10 * down as u64).expect("written");
        servers.servers.borrow_mut()[down].is_up = false;
        assert_eq!(
            put(&client, "user:1", "new", 2 + 10 * down as u64)
                .expect("written")
                .reached,
            1
        );
        servers.servers.borrow_mut()[down].is_up = true;
        let other = client_of(
            || servers.another_client(),
            Settings::default(),
            (*client.backend.fleet.view().topology).clone(),
        );
        assert_eq!(other.backend.fleet.view().state(down as u8), State::Behind);
        assert_eq!(
            [get(&client, "user:1"), get(&other, "user:1")],
            [Ok("new".to_owned()), Ok("new".to_owned())]
        );
        second(&client);
        assert_eq!(client.backend.fleet.view().state(down as u8), State::Live);
        let copies = block_on(client.inspect(key("user:1"))).expect("open");
        assert!(
            copies.iter().all(|copy| copy.content == copies[0].content),
            "{copies:?}"
        );
    }
}

#[test]
fn read_finds_the_newest_value_although_the_hint_for_the_replica_that_missed_it_was_evicted() {
    for down in 0..2 {
        let (servers, client) = pair();
        put(&client, "user:1", "old", 1).expect("written");
        servers.servers.borrow_mut()[down].is_up = false;
        put(&client, "user:1", "new", 2).expect("written");
        servers.servers.borrow_mut()[down].is_up = true;
        servers.servers.borrow_mut()[1 - down].evict_metadata_and_hints();
        let other = client_of(
            || servers.another_client(),
            Settings::default(),
            (*client.backend.fleet.view().topology).clone(),
        );
        assert_eq!(
            [down, 1 - down].map(|id| other.backend.fleet.view().state(id as u8)),
            [State::Live, State::Cold]
        );
        assert_eq!(get(&other, "user:1").as_deref(), Ok("new"));
        second(&client);
        block_on(other.backend.heartbeat());
        assert_eq!([0, 1].map(|id| other.backend.fleet.view().state(id)), [State::Live; 2]);
    }
}

#[test]
fn put_that_no_server_accepts_fails_and_leaves_no_hint() {
    let (servers, client) = pair();
    servers
        .servers
        .borrow_mut()
        .iter_mut()
        .for_each(|server| server.is_up = false);
    assert!(put(&client, "user:1", "lost", 1).is_err());
    assert_eq!(get(&client, "user:1"), Err(Miss::ServerDown));
    servers
        .servers
        .borrow_mut()
        .iter_mut()
        .for_each(|server| server.is_up = true);
    second(&client);
    assert!(
        client
            .backend
            .fleet
            .view()
            .members()
            .iter()
            .all(|server| server.state == State::Live)
    );
    assert_eq!(get(&client, "user:1"), Err(Miss::NeverSeen));
}

#[test]
fn restarted_server_is_resynced_if_empty_and_not_trusted_if_stale() {
    let (servers, client) = pair();
    put(&client, "a", "old", 1).expect("written");
    put(&client, "b", "kept", 1).expect("written");
    for restarted in 0..2 {
        let old = servers.servers.borrow()[restarted].memory.clone();
        put(&client, "a", "new", 2).expect("written");
        remove(&client, "b", 2).expect("written");
        servers.restart(restarted, |server| server.memory = old);
        // Even the first reply after the restart is not trusted.
        assert_eq!(
            (get(&client, "a").as_deref(), get(&client, "b")),
            (Ok("new"), Err(Miss::Removed))
        );
        servers.restart(restarted, |server| server.memory = Memory::default());
        assert_eq!(get(&client, "a").as_deref(), Ok("new"));
        second(&client);
        assert_eq!(client.backend.fleet.view().state(restarted as u8), State::Live);
        assert_eq!(
            servers.servers.borrow()[restarted].keys().count(),
            2,
            "a value and a tombstone"
        );
    }
}

#[test]
fn removed_key_does_not_return_with_stale_data_after_its_tombstone_expires() {
    // Either the server was down during the remove and has a hint, or it was up and only its restored data is stale.
    for missed_it in [true, false] {
        let (servers, client) = pair();
        put(&client, "user:1", "old", 1).expect("written");
        let old = servers.servers.borrow()[0].memory.clone();
        servers.servers.borrow_mut()[0].is_up = !missed_it;
        remove(&client, "user:1", 2).expect("written");
        // It stays down for longer than the tombstone TTL.
        servers.servers.borrow_mut()[0].is_up = false;
        block_on(client.backend.transport().sleep(HOUR_MS + 1_000));
        second(&client);
        servers.restart(0, |server| server.memory = old);
        second(&client);
        second(&client);
        assert_eq!(get(&client, "user:1"), Err(Miss::NeverSeen));
        assert!(
            servers.servers.borrow().iter().all(|server| server.keys().count() == 0),
            "no server has the key"
        );
    }
}

/// The version that a server holds for "key" after these requests and a sweep.
fn left_after(requests: Vec<Request<'static>>) -> Option<Version> {
    let servers = Direct::new(1);
    let server = &mut servers.servers.borrow_mut()[0];
    let sweep = Request::Sweep(vec![b"key".to_vec()]);
    requests
        .into_iter()
        .chain([sweep])
        .for_each(|ask| drop(server.answer(ask, 1_000_000)));
    match server.answer(Request::Head(b"key".into()), 1_000_000) {
        Response::Head(header) => header.map(|header| header.version),
        other => panic!("{other:?}"),
    }
}

#[test]
fn clear_separates_writes_before_it_from_writes_after_it() {
    let header = |timestamp, written_ms| Header::new(Version::put(at(timestamp), 7), written_ms, Form::Raw);
    let put_after = |cleared, timestamp, written_ms| {
        Request::Put(PutRequest::copy(
            b"key".into(),
            Record::without_value(header(timestamp, written_ms)),
            None,
            cleared,
        ))
    };
    let put = |timestamp, written_ms| put_after(None, timestamp, written_ms);
    let clear = |written_ms| Request::Clear(0, Header::clear(at(0), written_ms));
    let forget = |timestamp, written_ms| Request::DeleteUpTo(b"key".into(), header(timestamp, written_ms));
    assert_eq!(
        left_after(vec![put(9, 10), clear(20), put(1, 21), forget(9, 10)]),
        Some(header(1, 0).version)
    );
    assert_eq!(left_after(vec![put(9, 10), clear(20), put(1, 21), forget(9, 22)]), None);
    // The server missed the clear, and learns of it from the first write made after it.
    let later = || put_after(Some(Header::clear(at(0), 20)), 1, 21);
    assert_eq!(left_after(vec![later(), put(2, 10)]), Some(header(1, 0).version));
    assert_eq!(left_after(vec![put(2, 10), later()]), Some(header(1, 0).version));
    // No write carried the clear: the result is a miss, never the cleared value.
    assert_eq!(left_after(vec![put(1, 21), put(2, 10), clear(20)]), None);
    assert_eq!(left_after(vec![put(2, 10), clear(20)]), None);
}

#[test]
fn all_clients_choose_the_same_server_to_decide_conditional_writes() {
    let (servers, client) = pair();
    let other = connect(&servers, 2);
    for restarted in [0, 1] {
        block_on(client.backend.transport().sleep(2_000));
        servers.restart(restarted, |server| server.memory = Memory::default());
        block_on(other.backend.heartbeat());
        second(&client);
        assert_eq!(client.backend.fleet.view().state(restarted as u8), State::Live);
        // Only one client knows that the server is in sync again.
        assert_eq!(other.backend.fleet.view().state(restarted as u8), State::Cold);
        let deciders = [&client, &other].map(|client| client.backend.fleet.view().coordinator([0, 1].into_iter()));
        assert_eq!(deciders, [Some(1 - restarted as u8); 2]);
    }
}

#[test]
fn server_is_resynced_again_if_emptied_again_or_down_during_its_resync() {
    let (servers, client) = pair();
    put(&client, "user:1", "Ada", 1).expect("written");
    for _ in 0..3 {
        servers.servers.borrow_mut()[0].memory = Memory::default();
        second(&client);
        second(&client);
        assert_eq!(client.backend.fleet.view().state(0), State::Live);
    }
    servers.restart(0, |server| server.memory = Memory::default());
    block_on(client.backend.heartbeat());
    servers.fail_after(0, 3);
    block_on(client.backend.repair_tick());
    assert_ne!(
        client.backend.fleet.view().state(0),
        State::Live,
        "it went down during the resync"
    );
    servers.servers.borrow_mut()[0].is_up = true;
    second(&client);
    second(&client);
    assert_eq!(client.backend.fleet.view().state(0), State::Live);
}

#[test]
fn lagging_server_catches_up_even_if_another_server_lost_its_hint_count() {
    let (servers, client) = pair();
    servers.servers.borrow_mut()[0].is_up = false;
    put(&client, "user:1", "Ada", 1).expect("written");
    servers.servers.borrow_mut()[0].is_up = true;
    block_on(client.backend.heartbeat());
    servers.servers.borrow_mut()[1].evict_metadata();
    block_on(client.backend.repair_tick());
    second(&client);
    second(&client);
    assert_eq!([0, 1].map(|id| client.backend.fleet.view().state(id)), [State::Live; 2]);
}

#[test]
fn repair_keeps_the_older_record_while_the_server_with_the_newer_one_is_unreachable() {
    for messages in 0..10 {
        let (servers, client) = pair();
        put(&client, "user:1", "old", 1).expect("written");
        servers.servers.borrow_mut()[0].is_up = false;
        put(&client, "user:1", "new", 2).expect("written");
        servers.servers.borrow_mut()[0].is_up = true;
        servers.fail_after(1, messages);
        second(&client);
        assert_eq!(
            servers.servers.borrow()[0].keys().count(),
            1,
            "the other went down after {messages} messages"
        );
    }
}

#[test]
fn keys_are_rebalanced_when_servers_join_and_leave() {
    let servers = Direct::new(2);
    let client = connect(&servers, 1);
    let other = connect(&servers, 1);
    let names: Vec<String> = (0..40).map(|number| format!("user:{number}")).collect();
    assert!(
        names
            .iter()
            .all(|name| put(&client, name, name, 1).expect("written").newest)
    );
    servers.add();
    block_on(client.backend.fleet.add_server("sim:2", 1)).expect("a majority");
    block_on(client.backend.fleet.remove_server(0)).expect("a majority");
    // The other client reads before it learns of the change, and again afterwards.
    assert!(names.iter().all(|name| get(&other, name).as_ref() == Ok(name)));
    assert!(block_on(client.sync()).expect("open").complete);
    second(&other);
    for client in [&client, &other] {
        assert!(names.iter().all(|name| get(client, name).as_ref() == Ok(name)));
        let members: Vec<u8> = client
            .backend
            .fleet
            .view()
            .topology
            .members
            .iter()
            .map(|member| member.member_id.id)
            .collect();
        assert_eq!(members, [1, 2]);
    }
}

#[test]
fn only_one_of_two_adds_wins_and_touch_changes_the_expiry() {
    let (servers, client) = pair();
    let other = connect(&servers, 2);
    let add = |client: &Client<SelectedBackend<Direct>>, value: &str| {
        let write = Write::put(
            key("lock"),
            client.backend.next_timestamp(),
            Value::new(value.as_bytes()).expect("valid"),
        );
        block_on(client.write(write.only(Condition::IfAbsent).by_clock(true), &WriteOptions::default()))
            .expect("written")
            .newest
    };
    assert_eq!((add(&client, "mine"), add(&other, "theirs")), (true, false));
    assert_eq!(get(&other, "lock").as_deref(), Ok("mine"));
    let soon = Ttl::For(Duration::from_millis(500));
    assert_eq!(block_on(client.touch(key("lock"), soon)), Ok(true));
    assert_eq!(get(&other, "lock").as_deref(), Ok("mine"));
    block_on(client.backend.transport().sleep(600));
    assert_eq!(get(&other, "lock"), Err(Miss::Expired));
    assert!(add(&other, "theirs"));
}

#[test]
fn forked_child_requests_leases_under_its_own_id() {
    let (_, client) = pair();
    assert!(put(&client, "key", "value", 1).expect("written").newest);
    let compares = || {
        let before = client.backend.shared().counts.report(Default::default()).compared;
        block_on(client.backend.transport().sleep(1_000));
        block_on(client.backend.repair_tick());
        client.backend.shared().counts.report(Default::default()).compared > before
    };
    assert!(compares() && compares());
    client.backend.in_child();
    assert!(!compares(), "the parent holds the lease");
}

#[test]
fn fill_lease_has_one_holder_and_the_others_see_its_value() {
    let (servers, client) = pair();
    let other = connect(&servers, 2);
    let lease = |of: &Client<SelectedBackend<Direct>>, holder, ms| {
        block_on(of.lease_fill(key("row"), holder, ms)).expect("open")
    };
    assert_eq!(
        (lease(&client, 1, 500), lease(&other, 2, 500)),
        ((true, RemainingTtl::Missing), (false, RemainingTtl::Missing))
    );
    assert!(put(&client, "row", "value", 1).expect("written").newest);
    assert_eq!(lease(&client, 1, 0), (true, RemainingTtl::NoExpiry));
    assert_eq!(lease(&other, 2, 500), (true, RemainingTtl::NoExpiry));
    assert!(!lease(&client, 1, 500).0);
    // The lease holder died.
    block_on(client.backend.transport().sleep(600));
    assert!(lease(&client, 1, 500).0);
}

#[test]
fn keys_lists_all_and_clear_deletes_all_and_later_puts_succeed() {
    let (_, client) = pair();
    assert!((1..=9).all(|number| {
        put(&client, &format!("user:{number}"), "value", number)
            .expect("written")
            .newest
    }));
    let mut found = 0;
    block_on(client.keys(async |live| {
        found += live.len();
        Ok(())
    }))
    .expect("open");
    assert_eq!((found, block_on(client.clear())), (9, Ok(())));
    assert_eq!(get(&client, "user:9"), Err(Miss::NeverSeen));
    assert!(
        put(&client, "user:9", "again", 1).expect("written").newest,
        "any timestamp is accepted"
    );
    assert_eq!(get(&client, "user:9").as_deref(), Ok("again"));
    assert_eq!(
        (block_on(client.clear()), get(&client, "user:9")),
        (Ok(()), Err(Miss::NeverSeen)),
        "within the same millisecond"
    );
    client.backend.shared().close();
    assert_eq!(put(&client, "user:9", "late", 11), Err(Error::Closed));
}

#[test]
fn clear_reaches_a_server_that_was_down_and_a_client_that_missed_it() {
    for down in 0..2 {
        let (servers, client) = pair();
        let other = connect(&servers, 2);
        put(&client, "user:1", "old", 7).expect("written");
        servers.servers.borrow_mut()[down].is_up = false;
        // Without the wait for its date, so that the next put is dated before that.
        block_on(client.backend.clear(0)).expect("one is up");
        servers.servers.borrow_mut()[down].is_up = true;
        // Neither this client nor one of the servers knows of the clear. Its put must survive anyway.
        assert!(put(&other, "user:2", "new", 3).expect("written").newest);
        assert_eq!(get(&other, "user:1"), Err(Miss::NeverSeen));
        second(&client);
        // Each server alone now knows of the clear.
        for gone in 0..2 {
            servers.servers.borrow_mut()[gone].is_up = false;
            assert!(get(&connect(&servers, 2), "user:1").is_err());
            servers.servers.borrow_mut()[gone].is_up = true;
        }
        for client in [&client, &other, &connect(&servers, 2)] {
            assert_eq!(
                (get(client, "user:1"), get(client, "user:2").as_deref()),
                (Err(Miss::NeverSeen), Ok("new"))
            );
        }
        block_on(other.sync()).expect("open");
        assert_eq!(get(&other, "user:1"), Err(Miss::NeverSeen));
        let mut keys = Vec::new();
        let list = block_on(client.keys(async |live| {
            keys.extend(live.iter().map(|(key, _)| key.bytes().to_vec()));
            Ok(())
        }));
        assert_eq!((list, keys), (Ok(()), vec![b"user:2".to_vec()]));
    }
}

#[test]
fn clock_timestamp_from_before_a_clear_is_rejected_but_a_write_without_one_succeeds() {
    let (servers, client) = pair();
    let other = connect(&servers, 2);
    let before = client.backend.next_timestamp();
    block_on(client.clear()).expect("written");
    for client in [&client, &other] {
        assert!(
            !put(client, "report", "made of what was there before", before.get())
                .expect("answered")
                .newest
        );
        assert!(matches!(
            block_on(client.why_refused(key("now"), before)),
            RejectReason::ByClockAhead
        ));
        assert!(put(client, "now", "value", client.backend.next_timestamp().get()).is_ok());
        assert_eq!(get(client, "now").as_deref(), Ok("value"), "only its timestamp was old");
    }
    assert_eq!(get(&client, "report"), Err(Miss::NeverSeen));
    // Restored entries are copies of earlier writes, so their timestamps may predate the clear.
    let write = Write::put(key("restored"), before, Value::new(b"value").expect("valid"));
    assert!(
        block_on(client.write(write, &WriteOptions::of(WriteKind::Restore)))
            .expect("written")
            .newest
    );
    assert_eq!(get(&other, "restored").as_deref(), Ok("value"));
}

#[test]
fn server_that_missed_a_clear_accepts_and_keeps_a_later_write_with_a_lower_timestamp() {
    for down in 0..2 {
        let (servers, client) = pair();
        put(&client, "user:1", "cleared", 7).expect("written");
        let Ok(Lookup::Hit(cleared)) = block_on(client.read(key("user:1"))) else {
            panic!("it was put")
        };
        let before = servers.servers.borrow()[down].memory.clone();
        block_on(client.clear()).expect("written");
        servers.servers.borrow_mut()[down].memory = before;
        assert_eq!(put(&client, "user:1", "new", 3).expect("written").reached, 2);
        // A late repair arrives from a process that does not know of the clear.
        let late = Request::Put(PutRequest::copy(b"user:1".into(), cleared, None, None));
        servers.servers.borrow_mut()[down].answer(late, client.backend.transport().now_us());
        block_on(client.sync()).expect("open");
        assert_eq!(get(&client, "user:1").as_deref(), Ok("new"));
    }
}

#[test]
fn clock_timestamp_is_rejected_only_if_it_is_ahead_of_the_clocks_of_all_owners() {
    let (servers, client) = pair();
    let set = |server: usize, ahead_us| servers.servers.borrow_mut()[server].ahead_us = ahead_us;
    let write = |client: &Client<SelectedBackend<Direct>>, name: &str, only| {
        let write = Write::put(
            key(name),
            client.backend.next_timestamp(),
            Value::new(b"Ada").expect("valid"),
        );
        block_on(client.write(write.only(only).by_clock(true), &WriteOptions::default())).map(|outcome| outcome.reached)
    };
    (0..2).for_each(|server| set(server, 60_000_000));
    second(&client);
    // The clocks are set back, and no heartbeat has shown it yet.
    set(0, 0);
    assert_eq!(
        write(&client, "user:1", Condition::Always),
        Ok(2),
        "if one accepts it, both store it"
    );
    set(1, 0);
    assert!(matches!(
        write(&client, "user:2", Condition::Always),
        Err(Error::Server { .. })
    ));
    assert!(matches!(
        block_on(client.remove_by_clock(key("user:2"), None)),
        Err(Error::Server { .. })
    ));
    assert_eq!(
        put(&client, "user:3", "of the user", client.backend.next_timestamp().get())
            .expect("written")
            .reached,
        2
    );

    // One of three servers is known to have a slow clock, and it decides the condition.
    let servers = Direct::new(3);
    servers.servers.borrow_mut()[1..]
        .iter_mut()
        .for_each(|server| server.ahead_us = 60_000_000);
    assert_eq!(write(&connect(&servers, 3), "user:1", Condition::IfAbsent), Ok(3));
}

#[test]
fn write_stamped_before_the_clock_went_back_is_not_sent_and_must_be_retried() {
    let (servers, client) = pair();
    let wrong = at(client.backend.next_timestamp().get() + HOUR_MS * 1000);
    let write = Write::put(key("user:1"), wrong, Value::new(b"Ada").expect("valid")).by_clock(true);
    assert!(
        !block_on(client.write(write, &WriteOptions::default()))
            .expect("not a server error")
            .newest
    );
    assert_eq!(
        block_on(client.why_refused(write.key, wrong)),
        RejectReason::ByClockAhead
    );
    assert!(
        servers
            .servers
            .borrow()
            .iter()
            .all(|server| server.keys().next().is_none())
    );
}

#[test]
fn clear_is_not_acknowledged_if_only_a_leaving_server_accepted_it() {
    let (servers, client) = pair();
    block_on(client.backend.fleet.remove_server(1)).expect("a majority");
    servers.servers.borrow_mut()[0].is_up = false;
    assert_eq!(
        block_on(client.clear()),
        Err(Error::Quorum {
            required: 1,
            reached: 0
        })
    );
}

#[test]
fn touch_does_not_revive_a_cleared_entry_and_its_memory_is_freed() {
    let (servers, client) = pair();
    put(&client, "user:1", "old", 7).expect("written");
    let record = block_on(client.header(key("user:1"))).expect("open").expect("found");
    block_on(client.clear()).expect("written");
    let options = WriteOptions {
        since_ms: vec![record.written_ms],
        ..WriteOptions::of(WriteKind::Rewrite)
    };
    let write = Write::put(key("user:1"), at(7), Value::new(b"old").expect("valid"));
    assert!(!block_on(client.write(write, &options)).expect("answered").newest);
    assert_eq!(get(&client, "user:1"), Err(Miss::NeverSeen));
    (0..6).for_each(|_| second(&client));
    assert!(
        servers
            .servers
            .borrow()
            .iter()
            .all(|server| server.keys().next().is_none())
    );
}

#[test]
fn remove_without_a_timestamp_does_not_block_a_later_put_with_the_next_user_timestamp() {
    let (_, client) = pair();
    put(&client, "user:1", "version 7", 7).expect("written");
    assert!(
        block_on(client.remove_by_clock(key("user:1"), None))
            .expect("written")
            .newest
    );
    assert_eq!(get(&client, "user:1"), Err(Miss::Removed));
    assert!(put(&client, "user:1", "version 8", 8).expect("written").newest);
}

#[test]
fn reads_and_removes_honour_the_quorum_and_all_means_all_reachable() {
    let (servers, client) = pair();
    put(&client, "user:1", "Ada", 7).expect("written");
    servers.servers.borrow_mut()[0].is_up = false;
    let too_few = Error::Quorum {
        required: 2,
        reached: 1,
    };
    let read = |quorum| {
        block_on(client.read_many(&[key("user:1")], Some(quorum)))
            .expect("open")
            .remove(0)
    };
    assert_eq!(read(Quorum::Count(2)), Err(too_few.clone()));
    assert!(matches!(read(Quorum::All), Ok(Lookup::Hit(_))));
    let remove = |quorum| block_on(client.remove_by_clock(key("user:1"), Some(quorum))).map(|outcome| outcome.newest);
    assert_eq!([Quorum::Count(2), Quorum::All].map(remove), [Err(too_few), Ok(true)]);
}

/// More of the fixed sample. Each once found a fault, but any new message changes a run, so none guards its fix.
const FURTHER_SEEDS: [u64; 39] = [
    2_691,
    3_026,
    3_383,
    9_107,
    15_065,
    22_009,
    46_528,
    91_727,
    100_132,
    101_279,
    101_285,
    102_549,
    102_739,
    102_948,
    147_396,
    202_243,
    206_850,
    308_341,
    308_688,
    516_302,
    1_005_824,
    1_059_738,
    3_209_794,
    3_450_970,
    3_677_090,
    3_702_761,
    6_018_010,
    7_004_381,
    15_042_874,
    20_060_612,
    30_026_680,
    30_109_038,
    70_034_955,
    70_045_542,
    80_019_485,
    90_052_926,
    104_062_498,
    104_066_864,
    // A read asks a replica that stays, while three servers with three replicas shrink to two.
    47_000_003_362,
];

#[test]
#[ignore = "slow"]
fn seeds_violate_no_invariant_and_are_deterministic() {
    let mut quality = Quality::default();
    for seed in (0..300).chain(FURTHER_SEEDS) {
        let counts = fleet::run(seed, Workload::Full).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        quality.add(seed, &counts.quality);
        if seed % 50 == 0 {
            assert_eq!(fleet::run(seed, Workload::Full), Ok(counts), "seed {seed} diverged");
        }
    }
    assert_eq!(quality.budgets().iter().find_map(Budget::violation), None);
}

/// Runs `interruption` when the servers have answered this many more round trips, and then one.
pub(crate) fn interrupt_after(servers: &Direct, round_trips: u32, interruption: impl FnOnce(&Direct) + 'static) {
    servers.after_round_trip(move |servers| match round_trips.checked_sub(1) {
        Some(left) => interrupt_after(servers, left, interruption),
        None => interruption(servers),
    });
}

/// A set takes effect twice, among many calls without a result. An unbounded search for an order needs over 20 GB.
#[test]
#[ignore = "slow"]
fn oracle_finishes_a_history_whose_orders_are_too_many_to_search() {
    assert_eq!(fleet::run(10_504_039_026, Workload::Full).err(), None);
}

#[test]
fn add_takes_a_released_lock_although_delete_records_have_exhausted_their_budget() {
    let servers = Direct::new(1);
    servers.servers.borrow_mut()[0].full_bytes = Some(64 << 10);
    let holder = connect(&servers, 1);
    let waiter = connect(&servers, 1);
    let missed = waiter.backend.next_timestamp();
    block_on(servers.sleep(10));

    // Delete records and tombstones have separate budgets. These records exhaust theirs.
    for number in 0..20 {
        block_on(holder.record_deletes(&[key(&format!("row:{number}"))], &[Deletion::Invalidation])).expect("open");
    }
    block_on(holder.record_deletes(&[key("lock")], &[Deletion::Release])).expect("open");
    block_on(holder.remove_by_clock(key("lock"), None)).expect("removed");

    assert_add_takes_the_lock(&waiter, missed);
}

/// A fleet dates a release's tombstone after its delete record.
#[test]
fn add_takes_a_lock_that_was_being_released_when_its_caller_missed_the_key() {
    let servers = Direct::new(1);
    let holder = connect(&servers, 1);
    let waiter = connect(&servers, 1);

    block_on(holder.record_deletes(&[key("lock")], &[Deletion::Release])).expect("open");
    block_on(servers.sleep(1));
    let missed = waiter.backend.next_timestamp();
    block_on(servers.sleep(1));
    block_on(holder.remove_by_clock(key("lock"), None)).expect("removed");

    assert_add_takes_the_lock(&waiter, missed);
}

fn assert_add_takes_the_lock(waiter: &Client<SelectedBackend<Direct>>, missed: Timestamp) {
    assert_eq!(get(waiter, "lock"), Err(Miss::Removed));

    let add = Write::put(key("lock"), missed, Value::new(b"token").expect("valid"));
    let add = add.only(Condition::IfAbsent).by_clock(true);
    let codec = ValueCodec::new(&Config::new(1, None).expect("valid"));
    assert_ne!(
        block_on(put_after_misses(waiter, &codec, &[add])).expect("answered"),
        [Verdict::Lost]
    );
    assert_eq!(get(waiter, "lock").as_deref(), Ok("token"));
}

/// Another client restores the record with its next heartbeat.
#[test]
fn read_after_a_pause_waits_for_others_to_restore_an_evicted_clear_record() {
    let (servers, client) = pair();
    put(&client, "key", "old", 5).expect("written");
    let paused = connect(&servers, 2);
    block_on(client.clear()).expect("written");
    block_on(servers.sleep(3_000));
    for server in servers.servers.borrow_mut().iter_mut() {
        server.evict_metadata();
    }

    let resumed_us = servers.now_us();
    let _ = get(&paused, "key");

    assert!(servers.now_us() >= resumed_us + 1_000_000, "no wait");
}
