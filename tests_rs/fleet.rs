//! One cache over many servers: what is promised, step by step, on modelled servers. Bad days are in `simulation::fleet`.

use std::time::Duration;

use distributed_consistent_cache::Error;
use distributed_consistent_cache::model::config::Quorum;
use distributed_consistent_cache::model::key::Key;
use distributed_consistent_cache::model::lifetime::Lifetime;
use distributed_consistent_cache::model::value::{Form, Value};
use distributed_consistent_cache::model::version::{Timestamp, Version};
use distributed_consistent_cache::model::write::{Condition, Write};
use distributed_consistent_cache::remote::backend::{Backend, Lookup, Settings, Shared, WriteOptions, WriteOutcome};
use distributed_consistent_cache::remote::client::Client;
use distributed_consistent_cache::remote::fleet::Fleet;
use distributed_consistent_cache::remote::fleet::topology::Topology;
use distributed_consistent_cache::remote::protocol::member::State;
use distributed_consistent_cache::remote::protocol::record::{Header, Record};
use distributed_consistent_cache::remote::protocol::request::{PutRequest, Request, Response};
use distributed_consistent_cache::remote::protocol::transport::Transport;
use distributed_consistent_cache::simulation::fleet;
use distributed_consistent_cache::simulation::fleet::direct::Direct;
use distributed_consistent_cache::simulation::fleet::server::Memory;
use distributed_consistent_cache::store::RejectReason;
use distributed_consistent_cache::system::block_on::block_on;
use distributed_consistent_cache::telemetry::counters::Miss;

const HOUR_MS: u64 = 3_600_000;

pub(crate) fn client_of<T: Transport>(transport: T, settings: Settings, list: Topology) -> Client<Fleet<T>> {
    Client { backend: block_on(Fleet::connect(transport, Shared::new(settings), list)) }
}

pub(crate) fn connect(servers: &Direct, copies: u8) -> Client<Fleet<Direct>> {
    let list = Topology::first(&servers.addresses(), copies, HOUR_MS).expect("valid");
    let client = client_of(servers.another(), Settings::default(), list);
    block_on(client.sync()).expect("open");
    client
}

/// Two servers that both own everything, and a client.
pub(crate) fn pair() -> (Direct, Client<Fleet<Direct>>) {
    let servers = Direct::new(2);
    let client = connect(&servers, 2);
    (servers, client)
}

pub(crate) fn key(name: &str) -> Key<'_> {
    Key::new(name.as_bytes()).expect("short")
}

pub(crate) fn at(timestamp: u64) -> Timestamp {
    Timestamp::new(timestamp).expect("small")
}

pub(crate) fn put(
    client: &Client<Fleet<Direct>>,
    name: &str,
    value: &str,
    timestamp: u64,
) -> Result<WriteOutcome, Error> {
    let value = Value::new(value.as_bytes()).expect("short");
    block_on(client.write(Write::put(key(name), at(timestamp), value), &WriteOptions::default()))
}

fn remove(client: &Client<Fleet<Direct>>, name: &str, timestamp: u64) -> Result<WriteOutcome, Error> {
    block_on(client.write(Write::remove(key(name), at(timestamp)), &WriteOptions::default()))
}

/// The value, or why there is none.
pub(crate) fn get(client: &Client<Fleet<Direct>>, name: &str) -> Result<String, Miss> {
    match block_on(client.read(key(name))).expect("open") {
        Lookup::Hit(record) => Ok(String::from_utf8(record.value.into_owned()).expect("text")),
        Lookup::Miss(why) => Err(why),
    }
}

/// A second passes, and the client does what it does in the background.
pub(crate) fn second(client: &Client<Fleet<Direct>>) {
    block_on(client.backend.transport().sleep(1_000));
    block_on(client.backend.heartbeat());
    block_on(client.backend.repair_tick());
    block_on(client.backend.heartbeat());
}

#[test]
fn the_newest_timestamp_wins_and_removes_are_remembered() {
    let (servers, client) = pair();
    assert!(put(&client, "user:1", "new", 5).expect("taken").newest);
    assert!(!put(&client, "user:1", "old", 4).expect("taken").newest);
    assert_eq!(get(&client, "user:1").as_deref(), Ok("new"));
    assert!(remove(&client, "user:1", 6).expect("taken").was_live);
    // Somebody who read the database before the remove comes late, by another client.
    assert!(!put(&connect(&servers, 2), "user:1", "old", 5).expect("taken").newest);
    assert_eq!(get(&client, "user:1"), Err(Miss::Removed));
}

#[test]
fn a_server_that_missed_writes_is_not_asked_until_it_has_them() {
    let (servers, client) = pair();
    for down in 0..2 {
        put(&client, "user:1", "old", 1 + 10 * down as u64).expect("taken");
        servers.servers.borrow_mut()[down].is_up = false;
        assert_eq!(put(&client, "user:1", "new", 2 + 10 * down as u64).expect("taken").reached, 1);
        servers.servers.borrow_mut()[down].is_up = true;
        let other = client_of(servers.another(), Settings::default(), (*client.backend.view().topology).clone());
        assert_eq!(other.backend.view().state(down as u8), State::Behind);
        assert_eq!([get(&client, "user:1"), get(&other, "user:1")], [Ok("new".to_owned()), Ok("new".to_owned())]);
        second(&client);
        assert_eq!(client.backend.view().state(down as u8), State::Live);
        let copies = block_on(client.inspect(key("user:1"))).expect("open");
        assert!(copies.iter().all(|copy| copy.held == copies[0].held), "{copies:?}");
    }
}

#[test]
fn a_server_that_forgot_what_another_missed_is_asked_beside_it() {
    for down in 0..2 {
        let (servers, client) = pair();
        put(&client, "user:1", "old", 1).expect("taken");
        servers.servers.borrow_mut()[down].is_up = false;
        put(&client, "user:1", "new", 2).expect("taken");
        servers.servers.borrow_mut()[down].is_up = true;
        servers.servers.borrow_mut()[1 - down].forget_others();
        let other = client_of(servers.another(), Settings::default(), (*client.backend.view().topology).clone());
        assert_eq!([down, 1 - down].map(|id| other.backend.view().state(id as u8)), [State::Live, State::Cold]);
        assert_eq!(get(&other, "user:1").as_deref(), Ok("new"));
        second(&client);
        block_on(other.backend.heartbeat());
        assert_eq!([0, 1].map(|id| other.backend.view().state(id)), [State::Live; 2]);
    }
}

#[test]
fn what_nobody_took_leaves_no_hint_and_raises() {
    let (servers, client) = pair();
    servers.servers.borrow_mut().iter_mut().for_each(|server| server.is_up = false);
    assert!(put(&client, "user:1", "lost", 1).is_err());
    assert_eq!(get(&client, "user:1"), Err(Miss::ServerDown));
    servers.servers.borrow_mut().iter_mut().for_each(|server| server.is_up = true);
    second(&client);
    assert!(client.backend.view().members().iter().all(|server| server.state == State::Live));
    assert_eq!(get(&client, "user:1"), Err(Miss::NeverSeen));
}

#[test]
fn a_server_that_restarts_empty_is_filled_and_one_that_comes_back_old_is_not_believed() {
    let (servers, client) = pair();
    put(&client, "a", "old", 1).expect("taken");
    put(&client, "b", "kept", 1).expect("taken");
    for restarted in 0..2 {
        let old = servers.servers.borrow()[restarted].memory.clone();
        put(&client, "a", "new", 2).expect("taken");
        remove(&client, "b", 2).expect("taken");
        servers.restart(restarted, |server| server.memory = old);
        // Not even the first answer after the restart counts.
        assert_eq!((get(&client, "a").as_deref(), get(&client, "b")), (Ok("new"), Err(Miss::Removed)));
        servers.restart(restarted, |server| server.memory = Memory::default());
        assert_eq!(get(&client, "a").as_deref(), Ok("new"));
        second(&client);
        assert_eq!(client.backend.view().state(restarted as u8), State::Live);
        assert_eq!(servers.servers.borrow()[restarted].keys().count(), 2, "a value and a tombstone");
    }
}

#[test]
fn what_was_removed_and_forgotten_does_not_come_back_with_old_memory() {
    // It was down when the key was removed, and there is a hint; or it was not, and only its memory is old.
    for missed_it in [true, false] {
        let (servers, client) = pair();
        put(&client, "user:1", "old", 1).expect("taken");
        let old = servers.servers.borrow()[0].memory.clone();
        servers.servers.borrow_mut()[0].is_up = !missed_it;
        remove(&client, "user:1", 2).expect("taken");
        // It is away for longer than removes are remembered.
        servers.servers.borrow_mut()[0].is_up = false;
        block_on(client.backend.transport().sleep(HOUR_MS + 1_000));
        second(&client);
        servers.restart(0, |server| server.memory = old);
        second(&client);
        second(&client);
        assert_eq!(get(&client, "user:1"), Err(Miss::NeverSeen));
        assert!(servers.servers.borrow().iter().all(|server| server.keys().count() == 0), "nobody has it");
    }
}

/// What a server has of a key after these asks.
fn left_after(requests: Vec<Request<'static>>) -> Option<Version> {
    let servers = Direct::new(1);
    let server = &mut servers.servers.borrow_mut()[0];
    let sweep = Request::Sweep(vec![b"key".to_vec()]);
    requests.into_iter().chain([sweep]).for_each(|ask| drop(server.answer(ask, 1_000_000)));
    match server.answer(Request::Head(b"key".into()), 1_000_000) {
        Response::Head(header) => header.map(|header| header.version),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_clear_parts_what_was_known_before_it_from_what_was_written_since() {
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
    let forget = |timestamp, written_ms| Request::Forget(b"key".into(), header(timestamp, written_ms));
    assert_eq!(left_after(vec![put(9, 10), clear(20), put(1, 21), forget(9, 10)]), Some(header(1, 0).version));
    assert_eq!(left_after(vec![put(9, 10), clear(20), put(1, 21), forget(9, 22)]), None);
    // The server missed the clear, and hears of it with the first write that was made after it.
    let later = || put_after(Some(Header::clear(at(0), 20)), 1, 21);
    assert_eq!(left_after(vec![later(), put(2, 10)]), Some(header(1, 0).version));
    assert_eq!(left_after(vec![put(2, 10), later()]), Some(header(1, 0).version));
    // Nobody told it: a miss, and never what was cleared.
    assert_eq!(left_after(vec![put(1, 21), put(2, 10), clear(20)]), None);
    assert_eq!(left_after(vec![put(2, 10), clear(20)]), None);
}

#[test]
fn all_clients_have_conditions_decided_by_one_server() {
    let (servers, client) = pair();
    let other = connect(&servers, 2);
    for restarted in [0, 1] {
        block_on(client.backend.transport().sleep(2_000));
        servers.restart(restarted, |server| server.memory = Memory::default());
        block_on(other.backend.heartbeat());
        second(&client);
        assert_eq!(client.backend.view().state(restarted as u8), State::Live);
        // Only one of them has heard that it is whole again.
        assert_eq!(other.backend.view().state(restarted as u8), State::Cold);
        let deciders = [&client, &other].map(|client| client.backend.view().decider([0, 1].into_iter()));
        assert_eq!(deciders, [Some(1 - restarted as u8); 2]);
    }
}

#[test]
fn a_server_that_is_emptied_again_or_was_away_while_it_was_filled_is_filled_again() {
    let (servers, client) = pair();
    put(&client, "user:1", "Ada", 1).expect("taken");
    for _ in 0..3 {
        servers.servers.borrow_mut()[0].memory = Memory::default();
        second(&client);
        second(&client);
        assert_eq!(client.backend.view().state(0), State::Live);
    }
    servers.restart(0, |server| server.memory = Memory::default());
    block_on(client.backend.heartbeat());
    servers.leave_after(0, 3);
    block_on(client.backend.repair_tick());
    assert_ne!(client.backend.view().state(0), State::Live, "it has gone in the middle of it");
    servers.servers.borrow_mut()[0].is_up = true;
    second(&client);
    second(&client);
    assert_eq!(client.backend.view().state(0), State::Live);
}

#[test]
fn what_a_server_missed_is_brought_though_another_lost_count_of_it() {
    let (servers, client) = pair();
    servers.servers.borrow_mut()[0].is_up = false;
    put(&client, "user:1", "Ada", 1).expect("taken");
    servers.servers.borrow_mut()[0].is_up = true;
    block_on(client.backend.heartbeat());
    servers.servers.borrow_mut()[1].lose_count();
    block_on(client.backend.repair_tick());
    second(&client);
    second(&client);
    assert_eq!([0, 1].map(|id| client.backend.view().state(id)), [State::Live; 2]);
}

#[test]
fn an_older_copy_stays_while_who_has_the_newer_one_does_not_answer() {
    for messages in 0..10 {
        let (servers, client) = pair();
        put(&client, "user:1", "old", 1).expect("taken");
        servers.servers.borrow_mut()[0].is_up = false;
        put(&client, "user:1", "new", 2).expect("taken");
        servers.servers.borrow_mut()[0].is_up = true;
        servers.leave_after(1, messages);
        second(&client);
        assert_eq!(servers.servers.borrow()[0].keys().count(), 1, "the other left after {messages} messages");
    }
}

#[test]
fn keys_are_handed_over_when_servers_join_and_leave() {
    let servers = Direct::new(2);
    let (client, other) = (connect(&servers, 1), connect(&servers, 1));
    let names: Vec<String> = (0..40).map(|number| format!("user:{number}")).collect();
    assert!(names.iter().all(|name| put(&client, name, name, 1).expect("taken").newest));
    servers.add();
    block_on(client.backend.add_server("sim:2", 1)).expect("most agree");
    block_on(client.backend.remove_server(0)).expect("most agree");
    // The other has not heard of it, and then it has.
    assert!(names.iter().all(|name| get(&other, name).as_ref() == Ok(name)));
    assert!(block_on(client.sync()).expect("open").complete);
    second(&other);
    for client in [&client, &other] {
        assert!(names.iter().all(|name| get(client, name).as_ref() == Ok(name)));
        let members: Vec<u8> =
            client.backend.view().topology.members.iter().map(|member| member.member_id.id).collect();
        assert_eq!(members, [1, 2]);
    }
}

#[test]
fn only_one_of_two_adds_wins_and_a_touch_changes_the_end() {
    let (servers, client) = pair();
    let other = connect(&servers, 2);
    let add = |client: &Client<Fleet<Direct>>, value: &str| {
        let write = Write::put(key("lock"), client.backend.stamp(), Value::new(value.as_bytes()).expect("short"));
        block_on(client.write(write.only(Condition::IfAbsent).by_clock(true), &WriteOptions::default()))
            .expect("taken")
            .newest
    };
    assert_eq!((add(&client, "mine"), add(&other, "theirs")), (true, false));
    assert_eq!(get(&other, "lock").as_deref(), Ok("mine"));
    let soon = Lifetime::new(client.backend.now_ms(), Some(Duration::from_millis(500)));
    assert_eq!(block_on(client.touch(key("lock"), soon)), Ok(true));
    assert_eq!(get(&other, "lock").as_deref(), Ok("mine"));
    block_on(client.backend.transport().sleep(600));
    assert_eq!(get(&other, "lock"), Err(Miss::Expired));
    assert!(add(&other, "theirs"));
}

#[test]
fn a_forked_child_wants_a_lease_under_a_name_of_its_own() {
    let (_, client) = pair();
    assert!(put(&client, "key", "value", 1).expect("taken").newest);
    let compares = || {
        let before = client.backend.shared().counts.report(Default::default()).compared;
        block_on(client.backend.transport().sleep(1_000));
        block_on(client.backend.repair_tick());
        client.backend.shared().counts.report(Default::default()).compared > before
    };
    assert!(compares() && compares());
    client.backend.in_child();
    assert!(!compares(), "the parent has it");
}

#[test]
fn one_process_computes_what_many_miss_and_what_it_put_is_seen() {
    let (servers, client) = pair();
    let other = connect(&servers, 2);
    let lease = |of: &Client<Fleet<Direct>>, holder, ms| block_on(of.lease_fill(key("row"), holder, ms)).expect("open");
    assert_eq!((lease(&client, 1, 500), lease(&other, 2, 500)), ((true, None), (false, None)));
    assert!(put(&client, "row", "value", 1).expect("taken").newest);
    assert_eq!(lease(&client, 1, 0), (true, Some(None)));
    assert_eq!(lease(&other, 2, 500), (true, Some(None)));
    assert!(!lease(&client, 1, 500).0);
    // Who had it died.
    block_on(client.backend.transport().sleep(600));
    assert!(lease(&client, 1, 500).0);
}

#[test]
fn all_keys_are_found_and_cleared_and_what_is_put_afterwards_counts() {
    let (_, client) = pair();
    assert!((1..=9).all(|number| put(&client, &format!("user:{number}"), "value", number).expect("taken").newest));
    let mut found = 0;
    block_on(client.keys(async |live| {
        found += live.len();
        Ok(())
    }))
    .expect("open");
    assert_eq!((found, block_on(client.clear())), (9, Ok(())));
    assert_eq!(get(&client, "user:9"), Err(Miss::NeverSeen));
    assert!(put(&client, "user:9", "again", 1).expect("taken").newest, "whatever its timestamp");
    assert_eq!(get(&client, "user:9").as_deref(), Ok("again"));
    assert_eq!(
        (block_on(client.clear()), get(&client, "user:9")),
        (Ok(()), Err(Miss::NeverSeen)),
        "at the same moment"
    );
    client.backend.shared().close();
    assert_eq!(put(&client, "user:9", "late", 11), Err(Error::Closed));
}

#[test]
fn a_clear_is_heard_of_by_a_server_that_was_down_and_by_a_client_that_was_not_told() {
    for down in 0..2 {
        let (servers, client) = pair();
        let other = connect(&servers, 2);
        put(&client, "user:1", "old", 7).expect("taken");
        servers.servers.borrow_mut()[down].is_up = false;
        block_on(client.clear()).expect("one is up");
        servers.servers.borrow_mut()[down].is_up = true;
        // It has not heard of the clear, and neither has one of the servers: what it puts is there all the same.
        assert!(put(&other, "user:2", "new", 3).expect("taken").newest);
        assert_eq!(get(&other, "user:1"), Err(Miss::NeverSeen));
        second(&client);
        // Each of them knows of it by itself.
        for gone in 0..2 {
            servers.servers.borrow_mut()[gone].is_up = false;
            assert!(get(&connect(&servers, 2), "user:1").is_err());
            servers.servers.borrow_mut()[gone].is_up = true;
        }
        for client in [&client, &other, &connect(&servers, 2)] {
            assert_eq!((get(client, "user:1"), get(client, "user:2").as_deref()), (Err(Miss::NeverSeen), Ok("new")));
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
fn what_a_clock_decided_before_a_clear_is_late_and_a_write_without_a_timestamp_is_not() {
    let (servers, client) = pair();
    let (other, before) = (connect(&servers, 2), client.backend.stamp());
    block_on(client.clear()).expect("taken");
    for client in [&client, &other] {
        assert!(!put(client, "report", "made of what was there before", before.get()).expect("answered").newest);
        assert!(matches!(block_on(client.why_refused(key("now"), before, true)), RejectReason::ByClockAhead(_)));
        assert!(put(client, "now", "value", client.backend.stamp().get()).is_ok());
        assert_eq!(get(client, "now").as_deref(), Ok("value"), "its stamp was old, not the write");
    }
    assert_eq!(get(&client, "report"), Err(Miss::NeverSeen));
    // A snapshot is a copy: what is in it was written when it was.
    let write = Write::put(key("restored"), before, Value::new(b"value").expect("short"));
    assert!(
        block_on(client.write(write, &WriteOptions { as_copy: true, ..WriteOptions::default() }))
            .expect("taken")
            .newest
    );
    assert_eq!(get(&other, "restored").as_deref(), Ok("value"));
}

#[test]
fn a_server_that_missed_a_clear_takes_a_lower_timestamp_after_it_and_keeps_that() {
    for down in 0..2 {
        let (servers, client) = pair();
        put(&client, "user:1", "cleared", 7).expect("taken");
        let Ok(Lookup::Hit(cleared)) = block_on(client.read(key("user:1"))) else { panic!("it was put") };
        let before = servers.servers.borrow()[down].memory.clone();
        block_on(client.clear()).expect("taken");
        servers.servers.borrow_mut()[down].memory = before;
        assert_eq!(put(&client, "user:1", "new", 3).expect("taken").reached, 2);
        // The repair of a process that has not heard of the clear arrives late.
        let late = Request::Put(PutRequest::copy(b"user:1".into(), cleared, None, None));
        servers.servers.borrow_mut()[down].answer(late, client.backend.transport().now_us());
        block_on(client.sync()).expect("open");
        assert_eq!(get(&client, "user:1").as_deref(), Ok("new"));
    }
}

#[test]
fn a_stamp_that_is_ahead_of_all_owners_is_refused_and_one_slow_clock_refuses_nothing() {
    let (servers, client) = pair();
    let set = |server: usize, ahead_us| servers.servers.borrow_mut()[server].ahead_us = ahead_us;
    let write = |client: &Client<Fleet<Direct>>, name: &str, only| {
        let write = Write::put(key(name), client.backend.stamp(), Value::new(b"Ada").expect("short"));
        block_on(client.write(write.only(only).by_clock(true), &WriteOptions::default())).map(|outcome| outcome.reached)
    };
    (0..2).for_each(|server| set(server, 60_000_000));
    second(&client);
    // Clocks are set back, and no beat has told of it yet.
    set(0, 0);
    assert_eq!(write(&client, "user:1", Condition::Always), Ok(2), "what one took, both have at once");
    set(1, 0);
    assert!(matches!(write(&client, "user:2", Condition::Always), Err(Error::Server { .. })));
    assert!(matches!(block_on(client.remove_by_clock(key("user:2"), None)), Err(Error::Server { .. })));
    assert_eq!(put(&client, "user:3", "of the user", client.backend.stamp().get()).expect("taken").reached, 2);

    // One of three is known to be slow, and decides.
    let servers = Direct::new(3);
    servers.servers.borrow_mut()[1..].iter_mut().for_each(|server| server.ahead_us = 60_000_000);
    assert_eq!(write(&connect(&servers, 3), "user:1", Condition::IfAbsent), Ok(3));
}

#[test]
fn what_a_clock_stamped_before_it_was_set_back_is_sent_nowhere_and_is_to_be_made_again() {
    let (servers, client) = pair();
    let wrong = at(client.backend.stamp().get() + HOUR_MS * 1000);
    let write = Write::put(key("user:1"), wrong, Value::new(b"Ada").expect("short")).by_clock(true);
    assert!(!block_on(client.write(write, &WriteOptions::default())).expect("no server is to blame").newest);
    assert_eq!(block_on(client.why_refused(write.key, wrong, true)), RejectReason::ByClockAhead(Duration::ZERO));
    assert!(servers.servers.borrow().iter().all(|server| server.keys().next().is_none()));
}

#[test]
fn a_clear_that_only_a_server_took_that_leaves_is_not_acknowledged() {
    let (servers, client) = pair();
    block_on(client.backend.remove_server(1)).expect("both agree");
    servers.servers.borrow_mut()[0].is_up = false;
    assert_eq!(block_on(client.clear()), Err(Error::Quorum { required: 1, reached: 0 }));
}

#[test]
fn a_touch_does_not_bring_back_what_was_cleared_and_the_memory_is_given_back() {
    let (servers, client) = pair();
    put(&client, "user:1", "old", 7).expect("taken");
    let record = block_on(client.header(key("user:1"))).expect("open").expect("there");
    block_on(client.clear()).expect("taken");
    let options = WriteOptions { since_ms: Some(record.written_ms), ..WriteOptions::default() };
    let write = Write::put(key("user:1"), at(7), Value::new(b"old").expect("short"));
    assert!(!block_on(client.write(write, &options)).expect("answered").newest);
    assert_eq!(get(&client, "user:1"), Err(Miss::NeverSeen));
    (0..6).for_each(|_| second(&client));
    assert!(servers.servers.borrow().iter().all(|server| server.keys().next().is_none()));
}

#[test]
fn a_remove_by_the_clock_shuts_out_no_later_version_of_the_users() {
    let (_, client) = pair();
    put(&client, "user:1", "version 7", 7).expect("taken");
    assert!(block_on(client.remove_by_clock(key("user:1"), None)).expect("taken").newest);
    assert_eq!(get(&client, "user:1"), Err(Miss::Removed));
    assert!(put(&client, "user:1", "version 8", 8).expect("taken").newest);
}

#[test]
fn a_quorum_is_asked_for_by_every_verb_and_all_are_those_that_can_be_reached() {
    let (servers, client) = pair();
    put(&client, "user:1", "Ada", 7).expect("taken");
    servers.servers.borrow_mut()[0].is_up = false;
    let too_few = Error::Quorum { required: 2, reached: 1 };
    let read = |quorum| block_on(client.read_many(&[key("user:1")], Some(quorum))).expect("open").remove(0);
    assert_eq!(read(Quorum::Count(2)), Err(too_few.clone()));
    assert!(matches!(read(Quorum::All), Ok(Lookup::Hit(_))));
    let remove = |quorum| block_on(client.remove_by_clock(key("user:1"), Some(quorum))).map(|outcome| outcome.newest);
    assert_eq!([Quorum::Count(2), Quorum::All].map(remove), [Err(too_few), Ok(true)]);
}

/// Days on which something was lost once: ring documents that were made at once, the only copy of a key that moves, a turn that
/// nobody got, what a server had that leaves and was back just in time, and what one has that became an owner a moment ago;
/// what was near of a server that went down after it had missed a write, a repair that nobody tried again though it had
/// become possible, and reads by an older document beside a beat that had heard of a newer one; a write that took the place of
/// another after a clear that neither its client nor the server had heard of, and a read just after the client had heard of
/// servers that knew of a clear; what was known from before a clear took away what was written since;
/// the word of a server that keys were only being handed to; what was near of one that owned it no more.
const ONCE_BROKEN: [u64; 20] = [
    46_528, 2_691, 3_026, 91_727, 147_396, 30_109_038, 20_060_612, 30_026_680, 9_107, 15_065, 22_009, 516_302,
    1_005_824, 1_059_738, 3_450_970, 3_702_761, 3_209_794, 6_018_010, 7_004_381, 15_042_874,
];

#[test]
fn bad_days_break_no_promise_and_are_the_same_when_they_are_run_again() {
    for seed in (0..300).chain(ONCE_BROKEN) {
        match fleet::run(seed) {
            Ok(counts) if seed % 50 == 0 => assert_eq!(fleet::run(seed), Ok(counts), "seed {seed} is another day"),
            Ok(_) => {}
            Err(violation) => panic!("seed {seed}: {violation}"),
        }
    }
}
