//! A minority changes nothing that the majority trusts (rule 29), on modelled servers.

use std::pin::pin;
use std::rc::Rc;

use dcc_core::system::block_on::block_on;
use dcc_core::values::counter;
use dcc_model::config::Quorum;
use dcc_model::lifetime::Ttl;
use dcc_model::value::Value;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::WritePolicy;
use dcc_remote::backend::fresh::Requests;
use dcc_remote::backend::{Backend, Settings};
use dcc_remote::client::failed_calls::Progress;
use dcc_remote::client::locks::Holder;
use dcc_remote::fleet::membership::topology::Topology;
use dcc_remote::protocol::member::State;
use dcc_remote::protocol::record::{Header, Record};
use dcc_remote::protocol::request::{PutRequest, Request};
use dcc_remote::protocol::transport::Transport;
use dcc_remote::recovery::delivery::{CallKind, FailedCall};
use dcc_simulation::servers::direct::Direct;
use dcc_simulation::servers::{Workload, fleet};
use distributed_consistent_cache::Error;

use super::fleet::{at, client_of, interrupt_after, key, second};
use super::fleet_decisions::{FleetClient, add, codec, cut_off, held, incr, number, set, tick};
use super::fleet_links::repair;

/// Three replicas, and two clients that write to a majority. Server 2 decides at first.
pub(crate) fn majorities() -> (Direct, FleetClient, FleetClient) {
    majorities_of(3)
}

fn majorities_of(count: usize) -> (Direct, FleetClient, FleetClient) {
    let servers = Direct::new(count);
    let [one, other] = [(); 2].map(|()| {
        let settings = Settings {
            write_policy: WritePolicy::Chosen(Quorum::Majority),
            ..Settings::default()
        };
        let list = Topology::first(&servers.addresses(), 3, 3_600_000).expect("valid");
        let client = client_of(|| servers.another_client(), settings, list);
        block_on(client.sync()).expect("open");
        Rc::new(client)
    });
    (servers, one, other)
}

pub(crate) fn try_write(client: &FleetClient, name: &str, number: i64, only: Condition) -> Result<bool, Error> {
    tick(client);
    let (bytes, form) = codec().counter(key(name), number);
    let put = Write::put(key(name), client.backend.next_timestamp(), Value::stored(&bytes, form));
    let written = block_on(client.write(put.only(only).by_clock(true), &Default::default()));
    Ok(written?.newest)
}

pub(crate) fn numbers(servers: &Direct, name: &str) -> [Option<i64>; 3] {
    [0, 1, 2].map(|server| counter::number_of(&held(servers, server, name)?.value))
}

pub(crate) fn states(client: &FleetClient) -> Vec<State> {
    block_on(client.backend.heartbeat());
    client
        .backend
        .roster()
        .servers
        .iter()
        .map(|server| server.state)
        .collect()
}

/// Leaves a client with server 2 alone, which it has yet to notice.
fn isolate(client: &FleetClient) {
    client.backend.transport().cut_off_from.replace(vec![0, 1]);
}

/// Has servers 0 and 1 drop a key.
fn evict_on_majority(servers: &Direct, name: &'static str) {
    let header = held(servers, 0, name).expect("stored").header;
    for server in &mut servers.servers.borrow_mut()[..2] {
        server.answer(Request::DeleteUpTo(name.as_bytes().into(), header), servers.now_us());
    }
}

/// Has each of these servers miss a write of another key.
pub(crate) fn make_lag(client: &FleetClient, servers: &[usize]) {
    for &server in servers {
        cut_off(client, &[server]);
        set(client, &format!("other {server}"), 0);
    }
    cut_off(client, &[]);
}

#[test]
fn writes_raise_and_change_nothing_if_their_client_reaches_only_a_minority() {
    let (servers, minority, _) = majorities();
    set(&minority, "visits", 1);
    cut_off(&minority, &[0, 1]);

    let error = Some(Error::Quorum {
        required: 2,
        reached: 1,
    });
    assert_eq!(incr(&minority, "visits").err(), error);
    assert_eq!(try_write(&minority, "job", 1, Condition::IfAbsent).err(), error);
    assert_eq!(try_write(&minority, "visits", 7, Condition::Always).err(), error);
    assert!(block_on(minority.remove(key("visits"), None, None)).is_err());
    assert!(block_on(minority.clear()).is_err());

    assert_eq!(numbers(&servers, "visits"), [Some(1); 3]);
    assert_eq!(numbers(&servers, "job"), [None; 3]);
    assert_eq!(servers.servers.borrow()[2].cleared, None);
}

#[test]
fn reader_misses_while_it_is_cut_off_from_a_majority() {
    let (_servers, minority, majority) = majorities();
    set(&majority, "session", 1);
    cut_off(&minority, &[0]);
    assert_eq!(number(&minority, "session"), Some(1));

    cut_off(&minority, &[0, 1]);
    cut_off(&majority, &[2]);
    set(&majority, "session", 2);
    assert_eq!(number(&minority, "session"), None);

    cut_off(&minority, &[0]);
    assert_eq!(number(&minority, "session"), Some(2));
}

#[test]
fn reader_misses_if_its_own_read_finds_the_majority_silent() {
    let (_servers, minority, majority) = majorities();
    set(&majority, "session", 1);
    cut_off(&majority, &[2]);
    set(&majority, "session", 2);
    assert_eq!(states(&minority)[2], State::Behind);

    isolate(&minority);
    assert_eq!(number(&minority, "session"), None);
}

#[test]
fn old_value_of_a_lagging_replica_is_a_miss_although_the_others_answer_on_new_connections() {
    let (servers, reader, writer) = majorities();
    set(&writer, "session", 1);
    cut_off(&writer, &[2]);
    set(&writer, "session", 2);
    evict_on_majority(&servers, "session");
    assert_eq!(states(&reader)[2], State::Behind);

    reader.backend.transport().reconnections.set(1);
    assert_eq!(number(&reader, "session"), None);
}

#[test]
fn old_value_of_a_lagging_replica_is_a_miss_although_the_others_were_marked_down_during_the_read() {
    let (servers, reader, writer) = majorities();
    set(&writer, "session", 1);
    cut_off(&writer, &[2]);
    set(&writer, "session", 2);
    evict_on_majority(&servers, "session");
    assert_eq!(states(&reader)[2], State::Behind);

    let interrupted = Rc::clone(&reader);
    servers.after_round_trip(move |_| {
        cut_off(&interrupted, &[0, 1]);
        interrupted.backend.transport().cut_off_from.take();
    });
    assert_eq!(number(&reader, "session"), None);
}

#[test]
fn old_value_of_a_lagging_replica_is_a_miss_although_it_catches_up_before_the_read_ends() {
    let (servers, reader, writer) = majorities();
    set(&writer, "session", 1);
    cut_off(&writer, &[2]);
    set(&writer, "session", 2);
    evict_on_majority(&servers, "session");
    assert_eq!(states(&reader)[2], State::Behind);

    // The second round asks the lagging replica.
    let interrupted = Rc::clone(&reader);
    interrupt_after(&servers, 1, move |_| repair(&interrupted));
    assert_eq!(number(&reader, "session"), None);
    assert_eq!(numbers(&servers, "session"), [None; 3]);
}

#[test]
fn with_two_replicas_a_set_needs_one_and_a_decision_both() {
    let servers = Direct::new(2);
    let settings = Settings {
        write_policy: WritePolicy::Network,
        ..Settings::default()
    };
    let list = Topology::first(&servers.addresses(), 2, 3_600_000).expect("valid");
    let client = Rc::new(client_of(|| servers.another_client(), settings, list));
    block_on(client.sync()).expect("open");
    cut_off(&client, &[1]);

    set(&client, "visits", 1);
    assert!(matches!(incr(&client, "visits"), Err(Error::Unreachable { .. })));
    let added = try_write(&client, "job", 1, Condition::IfAbsent);
    assert_eq!(added, Err(Error::NoLiveNode));
    assert_eq!(number(&client, "visits"), Some(1));
    assert_eq!(number(&client, "job"), None);
}

#[test]
fn minority_raises_instead_of_refusing_a_lock_that_was_released() {
    let (_servers, minority, majority) = majorities();
    assert!(add(&majority, "job"));
    isolate(&minority);
    cut_off(&majority, &[2]);
    block_on(majority.remove(key("job"), None, None)).expect("removed");

    let holder = Holder::new(key("job"), Value::new(b"token").expect("valid"));
    let taken = block_on(minority.take_lock(&codec(), &holder, Ttl::Forever));
    assert!(matches!(taken, Err(Error::Quorum { .. })));
    assert!(minority.backend.shared().journal.pending(None).is_empty());
}

#[test]
fn put_that_reaches_only_a_minority_raises_leaves_no_hint_and_is_retried_later() {
    let (servers, minority, majority) = majorities();
    set(&minority, "stock", 1);
    cut_off(&minority, &[0]);
    isolate(&minority);
    try_write(&minority, "stock", 2, Condition::Always).expect_err("one of three");
    assert_eq!(states(&majority), [State::Live; 3]);

    cut_off(&minority, &[0]);
    block_on(minority.recover());
    assert_eq!(numbers(&servers, "stock"), [Some(1), Some(2), Some(2)]);
    assert_eq!(states(&majority), [State::Behind, State::Live, State::Live]);
}

#[test]
fn large_put_that_fails_for_lack_of_a_majority_leaves_the_old_value_after_recovery() {
    let (servers, minority, majority) = majorities();
    set(&majority, "stock", 1);
    cut_off(&minority, &[0, 1]);
    tick(&minority);
    let bytes = vec![0; 100_000];
    let put = Write::put(
        key("stock"),
        minority.backend.next_timestamp(),
        Value::new(&bytes).expect("valid"),
    );
    block_on(minority.write(put.by_clock(true), &Default::default())).expect_err("one of three");

    cut_off(&minority, &[]);
    block_on(minority.recover());
    assert_eq!(numbers(&servers, "stock"), [Some(1); 3]);
}

#[test]
fn replica_that_missed_an_add_is_seen_as_lagging_through_either_other_replica() {
    for unreachable in [0, 1] {
        let (_servers, reader, writer) = majorities();
        cut_off(&writer, &[2]);
        assert!(add(&writer, "job"));

        cut_off(&reader, &[unreachable]);
        assert_eq!(states(&reader)[2], State::Behind);
    }
}

#[test]
fn decision_raises_while_all_replicas_lag() {
    let (servers, client, _) = majorities();
    make_lag(&client, &[0, 1, 2]);
    assert_eq!(
        try_write(&client, "job", 1, Condition::IfAbsent),
        Err(Error::NoLiveNode)
    );
    assert_eq!(numbers(&servers, "job"), [None; 3]);

    second(&client);
    assert!(add(&client, "job"));
}

#[test]
fn add_succeeds_on_two_replicas_although_the_unreachable_third_has_hints_that_they_missed_other_keys() {
    let (servers, client, _) = majorities();
    make_lag(&client, &[0, 1]);
    cut_off(&client, &[2]);

    second(&client);
    assert_eq!(states(&client), [State::Live, State::Live, State::Down]);
    assert!(add(&client, "job"));

    servers.restart(0, |_| {});
    assert_eq!(states(&client), [State::Cold, State::Behind, State::Down]);
    assert!(add(&client, "next job"));
}

#[test]
fn add_that_reached_only_a_minority_does_not_replace_an_acknowledged_add() {
    for lagging in [&[][..], &[0], &[0, 1]] {
        let (servers, minority, majority) = majorities();
        isolate(&minority);
        cut_off(&majority, &[2]);
        assert!(add(&majority, "job"));
        try_write(&minority, "job", 2, Condition::IfAbsent).expect_err("one of three");
        assert_eq!(numbers(&servers, "job"), [Some(1), Some(1), Some(2)]);

        block_on(servers.sleep(2_000));
        make_lag(&majority, lagging);
        block_on(majority.read_many(&[key("job")], Some(Quorum::All))).expect("open");
        second(&majority);
        assert_eq!(numbers(&servers, "job"), [Some(1); 3], "{lagging:?}");
    }
}

#[test]
fn old_value_is_a_miss_if_the_majority_has_evicted_its_overwrite_and_all_replicas_lag() {
    let (servers, client, _) = majorities();
    set(&client, "offer", 1);
    cut_off(&client, &[2]);
    set(&client, "offer", 2);
    set(&client, "session", 3);
    evict_on_majority(&servers, "offer");

    make_lag(&client, &[0, 1]);
    assert_eq!([number(&client, "offer"), number(&client, "session")], [None, Some(3)]);
}

#[test]
fn overwritten_value_on_one_replica_is_a_miss_although_another_has_only_an_older_tombstone() {
    let (servers, client, _) = majorities();
    set(&client, "offer", 1);
    cut_off(&client, &[2]);
    set(&client, "offer", 2);
    evict_on_majority(&servers, "offer");

    // The retry of a failed put stores such a tombstone.
    let tombstone = Record::without_value(Header::clear(at(1), servers.now_us() / 1000));
    let retry = PutRequest::copy(b"offer".into(), tombstone, None, None);
    servers.servers.borrow_mut()[0].answer(Request::Put(retry), servers.now_us());

    make_lag(&client, &[0, 1]);
    cut_off(&client, &[1]);
    assert_eq!(numbers(&servers, "offer")[2], Some(1));
    assert_eq!(number(&client, "offer"), None);
}

#[test]
fn lost_hints_do_not_bring_back_a_value_that_the_majority_has_replaced() {
    for is_evicting in [false, true] {
        let (servers, client, _) = majorities();
        for server in servers.servers.borrow_mut().iter_mut() {
            server.hints_max = 0;
            server.is_evicting = is_evicting;
        }
        set(&client, "offer", 1);
        make_lag(&client, &[0, 1]);
        cut_off(&client, &[2]);
        set(&client, "offer", 2);
        evict_on_majority(&servers, "offer");

        block_on(servers.sleep(2_000));
        cut_off(&client, &[]);
        block_on(client.sync()).expect("open");
        assert_eq!(numbers(&servers, "offer"), [None; 3], "{is_evicting}");
    }
}

#[test]
fn clear_raises_unless_a_majority_of_every_key_has_it() {
    let (servers, client, other) = majorities_of(6);
    cut_off(&client, &[0]);
    assert!(block_on(client.clear()).is_ok());

    set(&other, "earlier", 1);
    cut_off(&client, &[0, 1, 2]);
    assert!(block_on(client.clear()).is_err());

    block_on(client.backend.heartbeat());
    assert!(client.has_pending_clear(), "a backend must go on waiting");

    // It takes effect even if its process ends now.
    cut_off(&other, &[]);
    assert_eq!(number(&other, "earlier"), None);

    // No retry may move its date past a later write.
    block_on(servers.sleep(100));
    set(&other, "later", 1);
    (0..200).for_each(|_| block_on(client.recover()));
    cut_off(&client, &[]);
    block_on(client.recover());
    assert_eq!(number(&client, "later"), Some(1));
    assert!(!client.has_pending_clear());
}

#[test]
fn retried_put_does_not_bring_back_a_key_whose_later_value_is_gone() {
    let (servers, minority, majority) = majorities();
    set(&majority, "offer", 1);
    cut_off(&minority, &[0, 1]);
    try_write(&minority, "offer", 2, Condition::Always).expect_err("one of three");
    cut_off(&majority, &[2]);
    set(&majority, "offer", 3);
    evict_on_majority(&servers, "offer");

    make_lag(&majority, &[0, 1]);
    cut_off(&minority, &[]);
    block_on(minority.recover());
    assert_eq!(numbers(&servers, "offer")[..2], [None; 2]);
}

#[test]
fn add_fails_on_a_taken_key_although_its_client_does_not_know_that_the_decider_lags() {
    let (servers, unaware, other) = majorities();
    make_lag(&unaware, &[0]);
    cut_off(&other, &[2]);
    assert!(add(&other, "job"));

    cut_off(&other, &[]);
    servers.after_round_trip(|servers| assert_eq!(numbers(servers, "job")[2], None));
    assert_eq!(try_write(&unaware, "job", 2, Condition::IfAbsent), Ok(false));
}

#[test]
fn repair_does_not_spread_an_unacknowledged_increment_while_hints_are_lost_and_a_replica_stalls() {
    let (servers, minority, majority) = majorities();
    set(&majority, "visits", 1);
    cut_off(&majority, &[2]);
    assert_eq!([(); 2].map(|()| incr(&majority, "visits")), [2, 3].map(Ok));
    isolate(&minority);
    assert!(incr(&minority, "visits").is_err());

    // Server 2 loses its hints for server 0, and server 1 falls silent.
    servers.servers.borrow_mut()[2].hints_max = 1;
    servers.has_stalls.set(true);
    cut_off(&majority, &[0]);
    (0..3).for_each(|page| set(&majority, &format!("page {page}"), 0));
    cut_off(&majority, &[1]);
    (0..3).for_each(|_| second(&majority));
    assert_eq!(numbers(&servers, "visits")[0], Some(3));

    cut_off(&majority, &[]);
    (0..8).for_each(|_| second(&majority));
    assert_eq!(numbers(&servers, "visits"), [Some(3); 3]);
}

#[test]
fn increment_of_an_old_counter_survives_repair_although_its_hints_were_lost() {
    let (servers, client, _) = majorities();
    servers.has_stalls.set(true);
    for server in servers.servers.borrow_mut().iter_mut() {
        server.hints_max = 0;
    }
    set(&client, "visits", 1);
    block_on(servers.sleep(5_000));
    cut_off(&client, &[0]);
    assert_eq!(incr(&client, "visits"), Ok(2));

    make_lag(&client, &[1]);
    cut_off(&client, &[2]);
    (0..3).for_each(|_| second(&client));
    assert_eq!(numbers(&servers, "visits")[1], Some(2));

    cut_off(&client, &[]);
    block_on(client.sync()).expect("open");
    assert_eq!(numbers(&servers, "visits"), [Some(2); 3]);
}

#[test]
fn increment_raises_if_a_replica_that_missed_it_grants_another_before_the_hint_is_stored() {
    let (servers, slow, other) = majorities();
    set(&slow, "visits", 0);
    assert_eq!(incr(&slow, "visits"), Ok(1));

    slow.backend.transport().cut_off_from.replace(vec![1]);
    // After the decision and its copy.
    interrupt_after(&servers, 1, move |_| {
        cut_off(&other, &[2]);
        assert_eq!(incr(&other, "visits"), Ok(2));
    });
    assert!(matches!(incr(&slow, "visits"), Err(Error::Quorum { .. })));
}

#[test]
fn retried_put_replaces_the_majoritys_value_if_the_partition_heals_during_the_retry() {
    let (servers, minority, majority) = majorities();
    cut_off(&minority, &[0, 1]);
    cut_off(&majority, &[2]);
    set(&majority, "visits", 1);
    assert!(try_write(&minority, "visits", 7, Condition::Always).is_err());

    // The network heals between the retry's inspection and its write.
    let healed = Rc::clone(&minority);
    servers.after_round_trip(move |_| cut_off(&healed, &[]));
    (0..2).for_each(|_| block_on(minority.recover()));
    assert_eq!(numbers(&servers, "visits"), [Some(7); 3]);
}

#[test]
fn lock_is_released_although_its_full_decider_has_evicted_it() {
    let (servers, client, _) = majorities();
    let holder = Holder::new(key("job"), Value::new(b"token").expect("valid"));
    block_on(client.take_lock(&codec(), &holder, Ttl::Forever)).expect("free");

    let eviction = Request::DeleteUpTo(b"job".into(), held(&servers, 2, "job").expect("stored").header);
    servers.servers.borrow_mut()[2].answer(eviction, servers.now_us());
    servers.servers.borrow_mut()[2].is_evicting = true;
    block_on(servers.sleep(2_000));
    cut_off(&client, &[]);

    assert_eq!(block_on(client.release_lock(&holder)), Ok(true));
    assert!(add(&client, "job"));
}

#[test]
fn lock_is_released_although_its_decider_has_lost_it_and_has_no_room() {
    let (servers, client, _) = majorities();
    let holder = Holder::new(key("job"), Value::new(b"token").expect("valid"));
    block_on(client.take_lock(&codec(), &holder, Ttl::Forever)).expect("free");

    let loss = Request::DeleteUpTo(b"job".into(), held(&servers, 2, "job").expect("stored").header);
    servers.servers.borrow_mut()[2].answer(loss, servers.now_us());
    servers.servers.borrow_mut()[2].is_full = true;
    block_on(servers.sleep(2_000));
    cut_off(&client, &[]);

    let extended = block_on(client.extend_lock(&codec(), &holder, Ttl::Forever));
    assert!(matches!(extended, Err(Error::ServerFull { .. })), "{extended:?}");

    let stranger = Holder::new(key("job"), Value::new(b"other").expect("valid"));
    assert_eq!(block_on(client.release_lock(&stranger)), Ok(false));
    assert_eq!(block_on(client.release_lock(&holder)), Ok(true));
    servers.servers.borrow_mut()[2].is_full = false;
    assert!(add(&client, "job"));
}

#[test]
fn replica_that_holds_a_refused_lock_is_marked_lagging_and_gets_the_granted_one() {
    let (servers, client, _) = majorities();
    set(&client, "template", 7);
    let mut rival = held(&servers, 0, "template").expect("stored");
    rival.header.version.timestamp = at(client.backend.time_us() + 100_000);
    rival.header.version.lifetime = rival.header.version.lifetime.marked_as_added();
    let refused = PutRequest::copy(b"job".into(), rival, None, None);
    servers.servers.borrow_mut()[0].answer(Request::Put(refused), servers.now_us());

    assert_eq!(try_write(&client, "job", 1, Condition::IfAbsent), Ok(true));
    assert_eq!(states(&client), [State::Behind, State::Live, State::Live]);
    (0..5).for_each(|_| second(&client));
    assert_eq!(numbers(&servers, "job"), [Some(1); 3]);
}

#[test]
fn failed_heartbeat_marks_no_server_as_down_if_a_later_one_was_answered() {
    let (servers, client, _) = majorities();
    isolate(&client);
    let healed = Rc::clone(&client);
    servers.after_round_trip(move |_| {
        tick(&healed);
        cut_off(&healed, &[]);
    });
    assert_eq!(states(&client), [State::Live; 3]);
}

#[test]
fn one_of_two_pops_gets_the_value_although_the_decider_has_lost_it_and_has_no_room() {
    let (servers, client, other) = majorities();
    set(&other, "ticket", 1);
    let header = held(&servers, 2, "ticket").expect("stored").header;
    servers.servers.borrow_mut()[2].answer(Request::DeleteUpTo(b"ticket".into(), header), servers.now_us());
    servers.servers.borrow_mut()[2].is_full = true;
    block_on(servers.sleep(2_000));

    let reports = [&client, &other].map(|client| {
        cut_off(client, &[]);
        let pop = Write::remove(key("ticket"), client.backend.next_timestamp());
        let pop = pop.only(Condition::IfNothingSince(header.version.timestamp));
        let outcome = block_on(client.write(pop.by_clock(true), &Default::default())).expect("answered");
        outcome.newest && outcome.was_live
    });
    assert_eq!(reports, [true, false]);
}

#[test]
fn set_that_was_not_sent_for_lack_of_a_majority_is_reported_as_not_done_despite_a_later_value() {
    let (servers, minority, majority) = majorities();
    cut_off(&minority, &[0, 1]);
    let mut call = FailedCall {
        kind: CallKind::Set,
        since_us: minority.backend.now_us(),
        may_have_arrived: true,
    };
    try_write(&minority, "stock", 1, Condition::Always).expect_err("one of three");

    block_on(servers.sleep(100));
    set(&majority, "stock", 2);
    cut_off(&minority, &[]);
    block_on(minority.recover());

    let progress = block_on(minority.progress_of(&mut call, &[key("stock")]));
    assert_eq!(progress, Ok(Some(vec![Progress::Undone])));
}

#[test]
fn put_raises_if_its_client_is_cut_off_before_it_removes_the_generation_key() {
    let (servers, writer, _) = majorities();
    let generation_key = String::from_utf8(writer.backend.generation_key(key("price"))).expect("text");
    assert!(add(&writer, &generation_key));

    let isolated = Rc::clone(&writer);
    servers.after_round_trip(move |_| isolate(&isolated));
    assert!(matches!(
        try_write(&writer, "price", 2, Condition::Always),
        Err(Error::Quorum { .. })
    ));
    assert_eq!(numbers(&servers, "price"), [Some(2); 3]);
}

#[test]
fn retried_put_does_not_restore_its_value_if_a_later_one_is_evicted_while_the_retry_waits() {
    let (servers, minority, majority) = majorities();
    set(&majority, "price", 1);
    cut_off(&minority, &[0, 1]);
    assert!(try_write(&minority, "price", 2, Condition::Always).is_err());
    cut_off(&minority, &[]);

    // While the inspection waits for server 2, a later value comes and goes.
    minority.backend.transport().cut_off_from.replace(vec![2]);
    servers.after_round_trip(move |servers| {
        set(&majority, "price", 3);
        evict_on_majority(servers, "price");
        block_on(servers.sleep(1_100));
    });
    block_on(minority.recover());
    assert_eq!(numbers(&servers, "price"), [None, None, Some(3)]);
}

#[test]
fn generation_key_is_a_miss_for_a_client_that_reaches_only_a_minority() {
    let (servers, minority, _) = majorities();
    let generation_key = String::from_utf8(minority.backend.generation_key(key("price"))).expect("text");
    assert!(add(&minority, &generation_key));

    cut_off(&minority, &[0]);
    assert_eq!(number(&minority, &generation_key), Some(1));
    cut_off(&minority, &[0, 1]);
    assert_eq!(number(&minority, &generation_key), None);

    // Nor does it if the network heals during the read.
    let healed = Rc::clone(&minority);
    servers.after_round_trip(move |_| cut_off(&healed, &[]));
    assert_eq!(number(&minority, &generation_key), None);
}

#[test]
fn read_under_a_lock_raises_if_it_reaches_only_a_minority_although_the_partition_heals_meanwhile() {
    let (servers, minority, majority) = majorities_of(3);
    set(&majority, "balance", 1);
    cut_off(&minority, &[0, 1]);
    cut_off(&majority, &[2]);
    set(&majority, "balance", 2);

    let healed = Rc::clone(&minority);
    servers.after_round_trip(move |_| cut_off(&healed, &[]));
    let mut requests = Requests::default();
    requests.locked = Some([minority.backend.shared().freshness.clone()].into());
    let read = block_on(requests.run(pin!(minority.read(key("balance")))));

    assert!(read.is_err(), "{read:?}");
}

#[test]
fn partitions_of_a_few_seeds_violate_no_invariant() {
    for seed in 60..64 {
        assert_eq!(fleet::run(seed, Workload::Full).err(), None, "seed {seed}");
    }
}

#[test]
fn late_reply_on_a_replaced_connection_does_not_fail_later_reads() {
    for seed in [59_000_004_533, 71_000_003_596] {
        assert_eq!(fleet::run(seed, Workload::Full).err(), None, "seed {seed}");
    }
}

#[test]
fn retried_conditional_remove_keeps_the_majoritys_value_if_it_had_read_an_unacknowledged_one() {
    for holders in [2..3, 0..3] {
        let (servers, releaser, other) = majorities();
        set(&other, "lock", 1);
        set(&releaser, "token", 2);
        let token = held(&servers, 0, "token").expect("stored");
        for server in &mut servers.servers.borrow_mut()[holders.clone()] {
            let copy = PutRequest::copy(b"lock".into(), token.clone(), None, None);
            server.answer(Request::Put(copy), servers.now_us());
        }

        cut_off(&releaser, &[0, 1]);
        let seen = Condition::IfNothingSince(token.header.version.timestamp);
        assert!(block_on(releaser.remove_if(key("lock"), seen, None)).is_err());
        cut_off(&releaser, &[]);
        for _ in 0..3 {
            block_on(servers.sleep(500));
            block_on(releaser.recover());
        }

        let kept = (holders.len() == 1).then_some(1);
        assert_eq!(numbers(&servers, "lock")[..2], [kept; 2]);
    }
}

#[test]
fn repair_that_is_cut_off_at_any_step_leaves_the_counter_on_every_replica() {
    for (round_trips, is_full) in (0..24).flat_map(|round_trips| [(round_trips, false), (round_trips, true)]) {
        let (servers, repairer, minority) = majorities();
        set(&repairer, "visits", 0);

        // Server 2 misses two increments. A third reaches only that server, and so is never acknowledged.
        cut_off(&repairer, &[2]);
        assert_eq!(incr(&repairer, "visits"), Ok(1));
        assert_eq!(incr(&repairer, "visits"), Ok(2));
        let mut refused = held(&servers, 0, "visits").expect("stored");
        tick(&minority);
        refused.header.version.timestamp = minority.backend.next_timestamp();
        refused.value = codec().counter(key("visits"), 3).0.to_vec().into();
        let copy = PutRequest::copy(b"visits".into(), refused, None, None);
        servers.servers.borrow_mut()[2].answer(Request::Put(copy), servers.now_us());
        servers.servers.borrow_mut()[2].is_evicting = is_full;

        block_on(servers.sleep(2_000));
        cut_off(&repairer, &[]);
        let cut_off_from = Rc::clone(&repairer.backend.transport().cut_off_from);
        interrupt_after(&servers, round_trips, move |_| drop(cut_off_from.replace(vec![2])));
        block_on(repairer.backend.repair_tick());
        assert_ne!(numbers(&servers, "visits")[2], None, "{round_trips} {is_full}");

        for _ in 0..8 {
            cut_off(&repairer, &[]);
            second(&repairer);
        }
        assert_eq!(numbers(&servers, "visits"), [Some(2); 3], "{round_trips} {is_full}");
    }
}

#[test]
fn failed_lock_release_is_retried_although_one_replica_has_another_clients_attempt() {
    let (servers, releaser, other) = majorities();
    let holder = Holder::new(key("job"), Value::new(b"token").expect("valid"));
    block_on(releaser.take_lock(&codec(), &holder, Ttl::Forever)).expect("free");

    // Only server 2 gets the release, and then another client's attempt.
    tick(&releaser);
    isolate(&releaser);
    block_on(releaser.release_lock(&holder)).expect_err("one of three");
    tick(&other);
    let mut attempt = held(&servers, 0, "job").expect("stored");
    attempt.header.version.timestamp = other.backend.next_timestamp();
    attempt.header.version.digest ^= 1;
    let copy = PutRequest::copy(b"job".into(), attempt, None, None);
    servers.servers.borrow_mut()[2].answer(Request::Put(copy), servers.now_us());
    cut_off(&releaser, &[0, 1]);
    block_on(releaser.recover());

    cut_off(&releaser, &[2]);
    for _ in 0..3 {
        block_on(servers.sleep(500));
        block_on(releaser.recover());
    }
    assert!(add(&releaser, "job"));
}

#[test]
fn lock_is_freed_if_a_cancelled_acquire_is_granted_after_its_release_and_then_raises() {
    let (servers, client, other) = majorities();
    let holder = Rc::new(Holder::new(key("job"), Value::new(b"token").expect("valid")));

    // The first round trip reads the key, and the second decides.
    let (cancelled, canceller) = (Rc::clone(&holder), Rc::clone(&client));
    interrupt_after(&servers, 1, move |servers| {
        let token = held(servers, 2, "job").expect("granted");
        canceller.release_lock_later(&cancelled);
        block_on(canceller.recover());

        // The servers end up as if the undo had met a rival's attempt, and the grant had come after that.
        for server in 0..3 {
            let undo = held(servers, server, "job").expect("undone").header;
            let copy = PutRequest::copy(b"job".into(), token.clone(), None, None);
            for request in [Request::DeleteUpTo(b"job".into(), undo), Request::Put(copy)] {
                servers.servers.borrow_mut()[server].answer(request, servers.now_us());
            }
        }
        isolate(&canceller);
    });
    block_on(client.take_lock(&codec(), &holder, Ttl::Forever)).expect_err("one of three");

    cut_off(&client, &[]);
    for _ in 0..3 {
        block_on(servers.sleep(500));
        block_on(client.recover());
    }
    assert!(add(&other, "job"));
}
