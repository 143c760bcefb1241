//! Writes of one key that its replicas get in different orders, or that only some get (rules 6, 13 and 22).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Miss;
use dcc_core::values::counter;
use dcc_model::key::Key;
use dcc_model::lifetime::Ttl;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, Lookup, WriteKind, WriteOptions};
use dcc_remote::protocol::member::State;
use dcc_remote::protocol::record::Record;
use dcc_remote::protocol::request::{PutRequest, Request};
use dcc_remote::protocol::transport::Transport;
use dcc_simulation::servers::direct::Direct;
use distributed_consistent_cache::Error;

use super::fleet::{at, interrupt_after, key, remove, second};
use super::fleet_decisions::{
    DECIDER, FOLLOWER, FleetClient, abandon_sum, add, codec, cut_off, fleet, held, incr, number, numbers, set, tick,
    write,
};
use super::fleet_majorities::{majorities, try_write};

const KEY: &str = "visits";

/// Makes a server hold this record of [`KEY`], whatever it has.
fn plant(servers: &Direct, server: usize, record: Option<Record<'static>>) {
    let name = || KEY.as_bytes().into();
    let delete = held(servers, server, KEY).map(|held| Request::DeleteUpTo(name(), held.header));
    let put = record.map(|record| Request::Put(PutRequest::copy(name(), record, None, None)));
    for request in delete.into_iter().chain(put) {
        servers.servers.borrow_mut()[server].answer(request, servers.now_us());
    }
}

/// Whether one of three servers has this number under [`KEY`].
fn is_held(servers: &Direct, number: i64) -> bool {
    let mut records = (0..3).filter_map(|server| held(servers, server, KEY));
    records.any(|record| counter::number_of(&record.value) == Some(number))
}

/// The timestamp of a call that begins now, and is sent later.
fn begin_call(client: &FleetClient) -> Timestamp {
    tick(client);
    client.backend.next_timestamp()
}

/// Sends the write of such a call once, and returns whether it was stored.
fn send(client: &FleetClient, called: Timestamp, number: i64, only: Condition) -> Result<bool, Error> {
    let (bytes, form) = codec().counter(key(KEY), number);
    let put = Write::put(key(KEY), called, Value::stored(&bytes, form));
    // An `add` has an earlier timestamp than its call only after a miss.
    let options = WriteOptions {
        follows_miss: only == Condition::IfAbsent,
        ..WriteOptions::default()
    };
    block_on(client.write(put.only(only).by_clock(true), &options)).map(|outcome| outcome.newest)
}

/// Lets [`DECIDER`] miss a write of another key, so that [`FOLLOWER`] decides. Only this client notices.
fn move_role(client: &FleetClient) {
    cut_off(client, &[DECIDER]);
    set(client, "other", 1);
    cut_off(client, &[]);
}

#[test]
fn put_that_the_decider_has_applied_is_not_repeated() {
    for (knows_decider, is_later_put_done) in [(true, true), (true, false), (false, true), (false, false)] {
        let (servers, writer, other) = fleet(2, 2);
        set(&other, KEY, 0);
        let first = held(&servers, FOLLOWER, KEY);
        move_role(&other);
        if knows_decider {
            cut_off(&writer, &[]);
        }

        // A later put has reached only the replica that no longer decides.
        let called = begin_call(&writer);
        set(&other, KEY, 200);
        let later = held(&servers, FOLLOWER, KEY);
        plant(&servers, FOLLOWER, first);
        if is_later_put_done {
            servers.after_round_trip(|servers| plant(servers, FOLLOWER, later));
        }

        let is_stored = send(&writer, called, 100, Condition::Always);
        assert_eq!(is_stored, Ok(true), "{knows_decider} {is_later_put_done}");
    }
}

#[test]
fn put_of_a_new_key_that_the_decider_has_applied_is_not_repeated() {
    for is_evicting in [false, true] {
        let (servers, writer, other) = fleet(2, 2);
        servers.servers.borrow_mut()[DECIDER].is_evicting = is_evicting;
        block_on(writer.backend.heartbeat());
        let called = begin_call(&writer);
        set(&other, KEY, 200);
        plant(&servers, DECIDER, None);
        tick(&writer);

        assert_eq!(send(&writer, called, 100, Condition::Always), Ok(true));
    }
}

#[test]
fn put_of_a_new_key_is_not_repeated_if_its_value_was_already_incremented_on_the_decider() {
    let (servers, writer, other) = fleet(2, 2);
    let called = begin_call(&writer);
    let called_us = servers.now_us.get();
    assert_eq!(send(&other, called, 100, Condition::Always), Ok(true));
    assert_eq!(incr(&other, KEY), Ok(101));

    // The same put again, as its own client sees it: the key is new on one replica, and the decider has the sum.
    plant(&servers, FOLLOWER, None);
    servers.now_us.set(called_us);
    assert_eq!(send(&writer, called, 100, Condition::Always), Ok(true));
}

/// Swaps the value of [`KEY`] that server 2 of three holds.
fn swap(servers: &Direct, client: &FleetClient, number: i64) {
    let seen = held(servers, 2, KEY).expect("stored").header.version.timestamp;
    assert!(write(client, KEY, number, Condition::IfNothingSince(seen)));
}

/// Sends the put of a new key, which is dated just after the `first` write, in the same millisecond. It reaches the
/// decider after the updates of that first value, and the other replicas before any copy.
fn put_after_updates(first: impl Fn(&FleetClient), is_incremented: bool) -> Result<bool, Error> {
    let (servers, writer, other) = majorities();
    tick(&other);
    first(&other);
    let called_us = servers.now_us.get() + 100;
    servers.now_us.set(called_us);
    let called = writer.backend.next_timestamp();

    swap(&servers, &other, 2);
    swap(&servers, &other, 3);
    if is_incremented {
        assert_eq!(incr(&other, KEY), Ok(4));
    }
    assert_eq!(held(&servers, 0, KEY), held(&servers, 2, KEY));

    plant(&servers, 0, None);
    plant(&servers, 1, None);
    servers.now_us.set(called_us);
    send(&writer, called, 100, Condition::Always)
}

#[test]
fn put_is_repeated_if_the_decider_has_swapped_a_value_that_was_added_in_the_same_millisecond() {
    let by_add = |client: &FleetClient| {
        let (bytes, form) = codec().counter(key(KEY), 1);
        let add = Write::put(key(KEY), client.backend.next_timestamp(), Value::stored(&bytes, form));
        let add = client.marked_if_add(add.only(Condition::IfAbsent).by_clock(true));
        assert!(block_on(client.write(add, &WriteOptions::default())).is_ok_and(|outcome| outcome.newest));
    };
    let by_increment = |client: &FleetClient| {
        block_on(client.increment(&codec(), key(KEY), 1, Some(Ttl::Forever), None)).expect("created");
    };

    for is_incremented in [false, true] {
        assert_eq!(put_after_updates(by_add, is_incremented), Ok(false));
        assert_eq!(put_after_updates(by_increment, is_incremented), Ok(false));
    }
}

#[test]
fn put_of_a_new_key_is_not_repeated_if_its_value_was_already_swapped_on_the_decider() {
    let (servers, writer, other) = majorities();
    let called = begin_call(&writer);
    let called_us = servers.now_us.get();
    assert_eq!(send(&other, called, 100, Condition::Always), Ok(true));
    swap(&servers, &other, 2);
    swap(&servers, &other, 3);

    // The same put again, as its own client sees it: the key is new on two replicas, and the decider has the swap.
    plant(&servers, 0, None);
    plant(&servers, 1, None);
    servers.now_us.set(called_us);
    assert_eq!(send(&writer, called, 100, Condition::Always), Ok(true));
}

#[test]
fn put_that_the_new_decider_has_rejected_after_an_add_is_not_acknowledged() {
    let (servers, unaware, noticing) = fleet(2, 2);
    set(&noticing, KEY, 0);
    cut_off(&noticing, &[DECIDER]);
    block_on(noticing.remove_by_clock(key(KEY), None)).expect("removed");
    let called = begin_call(&unaware);
    assert!(add(&noticing, KEY));
    tick(&noticing);

    servers.after_round_trip(|servers| plant(servers, DECIDER, held(servers, FOLLOWER, KEY)));
    assert_eq!(send(&unaware, called, 100, Condition::Always), Ok(false));
}

#[test]
fn delete_reports_a_value_that_the_decider_has_missed_in_an_unnoticed_stall() {
    let (_, unaware, noticing) = fleet(2, 2);
    cut_off(&noticing, &[DECIDER]);
    set(&noticing, KEY, 1);
    tick(&unaware);

    assert!(
        block_on(unaware.remove_by_clock(key(KEY), None))
            .expect("removed")
            .was_live
    );
}

#[test]
fn swap_fails_on_a_value_that_another_client_has_just_cleared() {
    let (servers, unaware, other) = fleet(2, 2);
    set(&unaware, KEY, 1);
    let seen = held(&servers, DECIDER, KEY).expect("stored").header.version.timestamp;
    block_on(other.clear()).expect("cleared");

    let put = Write::put(key(KEY), begin_call(&unaware), Value::new(b"2").expect("valid"));
    let swapped = block_on(unaware.swap(&codec(), put.only(Condition::IfNothingSince(seen)), None));
    assert!(!swapped.expect("answered").0.outcome.newest);
}

#[test]
fn retried_put_stores_its_value_and_no_tombstone_if_only_the_decider_has_a_later_one() {
    let (servers, writer, other) = fleet(2, 2);
    set(&other, KEY, 1);
    cut_off(&writer, &[0, 1]);
    assert!(send(&writer, begin_call(&writer), 100, Condition::Always).is_err());
    block_on(servers.sleep(100));
    abandon_sum(&servers, &other, KEY);

    cut_off(&writer, &[]);
    let retried = Rc::new(Cell::new(None));
    let found = Rc::clone(&retried);
    // After the inspection and the write.
    interrupt_after(&servers, 1, move |servers| found.set(numbers(servers, KEY)[FOLLOWER]));
    block_on(writer.recover());
    assert_eq!(retried.get(), Some(100));
}

#[test]
fn read_reports_a_server_down_if_only_the_joining_server_answers() {
    let (servers, client, _) = fleet(1, 1);
    servers.add();
    block_on(client.backend.fleet.add_server("sim:1", 1)).expect("a majority");
    let is_moving = |name: &String| client.backend.fleet.view().owners(key(name).hash()).count() == 2;
    let name = (0..100)
        .map(|number| format!("stock:{number}"))
        .find(is_moving)
        .expect("half of them move");
    set(&client, &name, 1);

    cut_off(&client, &[0]);
    assert!(matches!(
        block_on(client.read(key(&name))),
        Ok(Lookup::Miss(Miss::ServerDown))
    ));
}

/// Sends a put that cannot reach [`DECIDER`]. Before its hint, another client calls `prepare` and adds the key.
fn put_before_an_add(prepare: fn(&FleetClient)) -> Result<bool, Error> {
    let (servers, writer, other) = fleet(2, 2);
    block_on(other.remove_by_clock(key(KEY), None)).expect("removed");
    let called = begin_call(&writer);
    writer.backend.transport().cut_off_from.replace(vec![DECIDER]);

    servers.after_round_trip(move |_| {
        prepare(&other);
        let add = Write::put(key(KEY), begin_call(&other), Value::new(b"1").expect("valid"));
        let added = block_on(other.put(&codec(), add.only(Condition::IfAbsent).by_clock(true), &[], None));
        assert!(added.expect("answered").0.outcome.newest);
    });
    send(&writer, called, 100, Condition::Always)
}

#[test]
fn put_is_reported_as_superseded_if_the_decider_that_it_cannot_reach_grants_a_concurrent_add() {
    assert_eq!(put_before_an_add(|_| {}), Ok(false));
}

#[test]
fn put_succeeds_if_another_client_deletes_its_value_and_adds_a_new_one_during_a_failover() {
    let written = put_before_an_add(|other| {
        cut_off(other, &[DECIDER]);
        block_on(other.remove_by_clock(key(KEY), None)).expect("removed");
    });
    assert_eq!(written, Ok(true));
}

#[test]
fn put_raises_if_its_decider_dies_after_another_client_has_incremented_its_value() {
    let (servers, writer, other) = fleet(2, 2);
    let called = begin_call(&writer);
    let called_us = servers.now_us.get();
    assert_eq!(send(&other, called, 100, Condition::Always), Ok(true));
    assert_eq!(incr(&other, KEY), Ok(101));

    // The same put again, as its own client sees it: the decider accepts it, and the other replica has the sum first.
    plant(&servers, DECIDER, None);
    servers.now_us.set(called_us);
    servers.fail_after(DECIDER, 1);
    assert!(matches!(
        send(&writer, called, 100, Condition::Always),
        Err(Error::Quorum { .. })
    ));
    assert_eq!(number(&writer, KEY), Some(101));
}

#[test]
fn put_loses_to_a_delete_that_the_former_decider_has_missed() {
    let (servers, unaware, noticing) = fleet(2, 2);
    set(&noticing, KEY, 0);
    let missed_at = begin_call(&unaware);
    cut_off(&noticing, &[DECIDER]);
    tick(&noticing);
    block_on(noticing.remove_by_clock(key(KEY), None)).expect("removed");

    servers.after_round_trip(|servers| plant(servers, DECIDER, held(servers, FOLLOWER, KEY)));
    assert_eq!(send(&unaware, missed_at, 100, Condition::Always), Ok(false));
}

#[test]
fn add_after_a_miss_loses_to_a_delete_that_the_decider_has_evicted() {
    let (servers, client, other) = fleet(2, 2);
    let missed_at = begin_call(&client);
    tick(&other);
    block_on(other.remove_by_clock(key(KEY), None)).expect("removed");
    block_on(servers.sleep(50));
    plant(&servers, DECIDER, None);

    assert_eq!(send(&client, missed_at, 1, Condition::IfAbsent), Ok(false));
    assert_eq!(numbers(&servers, KEY), [None; 2]);
}

#[test]
fn put_survives_a_later_increment_that_only_the_former_decider_has_applied() {
    let (servers, writer, unaware) = fleet(2, 2);
    set(&writer, KEY, 0);
    move_role(&writer);
    let called = begin_call(&writer);
    abandon_sum(&servers, &unaware, KEY);

    assert_eq!(send(&writer, called, 100, Condition::Always), Ok(true));
    assert_eq!(number(&writer, KEY), Some(100));
    second(&writer);
    block_on(writer.sync()).expect("open");
    assert_eq!(numbers(&servers, KEY), [Some(100); 2]);
}

#[test]
fn contended_swap_succeeds_although_the_former_decider_alone_has_a_later_value() {
    let (servers, noticing, unaware) = fleet(2, 2);
    set(&noticing, KEY, 0);
    let seen = held(&servers, FOLLOWER, KEY).expect("stored").header.version.timestamp;
    assert!(!add(&unaware, KEY));

    // Only the former decider has this later value.
    let first = held(&servers, FOLLOWER, KEY);
    set(&noticing, KEY, 1);
    plant(&servers, FOLLOWER, first);
    move_role(&noticing);

    let swapped = send(&unaware, begin_call(&unaware), 2, Condition::IfNothingSince(seen));
    assert_eq!((swapped, numbers(&servers, KEY)), (Ok(true), [Some(2); 2]));
}

#[test]
fn increment_sees_a_contended_put_that_one_of_three_replicas_has_missed() {
    let (_, noticing, unaware) = fleet(3, 3);
    set(&noticing, KEY, 0);
    // After this overlap, puts go to the coordinator first.
    assert!(!add(&noticing, KEY));
    cut_off(&noticing, &[2]);
    set(&noticing, KEY, 100);

    assert_eq!(incr(&unaware, KEY), Ok(101));
}

#[test]
fn refused_decision_leaves_no_hint_that_could_bring_it_back() {
    let (servers, noticing, unaware) = fleet(3, 3);
    set(&noticing, KEY, 0);
    cut_off(&unaware, &[0]);
    cut_off(&noticing, &[2]);
    assert_eq!(incr(&noticing, KEY), Ok(1));

    let hints = Rc::new(Cell::new(None));
    let after_refusal = Rc::clone(&hints);
    servers.after_round_trip(|servers| {
        servers.after_round_trip(move |servers| {
            after_refusal.set(Some(servers.servers.borrow()[2].hints_of(KEY.as_bytes()).count()));
        });
    });
    assert_eq!(incr(&unaware, KEY), Ok(2));
    assert_eq!(hints.get(), Some(0));
}

#[test]
fn granted_lock_is_not_replaced_by_a_refused_one_with_a_later_timestamp() {
    let (servers, holder, unaware) = fleet(2, 2);
    cut_off(&holder, &[DECIDER]);
    let called = begin_call(&holder);

    // The former decider grants the lock, and its client fails before the copy.
    let cut_off_from = Rc::clone(&unaware.backend.transport().cut_off_from);
    servers.after_round_trip(move |_| drop(cut_off_from.replace(vec![0, 1])));
    assert!(send(&unaware, begin_call(&unaware), 2, Condition::IfAbsent).is_err());
    tick(&holder);
    assert_eq!(send(&holder, called, 1, Condition::IfAbsent), Ok(true));

    cut_off(&holder, &[]);
    assert!(!add(&holder, KEY));
    second(&holder);
    assert_eq!(numbers(&servers, KEY), [Some(1); 2]);
}

#[test]
fn repair_does_not_copy_a_refused_lock_to_the_new_decider_from_a_third_replica() {
    let (servers, holder, unaware) = fleet(3, 3);
    let called = begin_call(&holder);
    assert_eq!(send(&unaware, begin_call(&unaware), 2, Condition::IfAbsent), Ok(true));

    // That token has reached only its decider and server 0. Server 1 takes over, and grants the lock too.
    plant(&servers, 1, None);
    cut_off(&holder, &[2]);
    servers.after_round_trip(move |_| _ = send(&unaware, begin_call(&unaware), 3, Condition::IfAbsent));
    assert_eq!(send(&holder, called, 1, Condition::IfAbsent), Ok(true));

    let on_decider = held(&servers, 1, KEY).expect("stored");
    assert_eq!(on_decider.header.version.timestamp, called);
}

#[test]
fn add_with_a_timestamp_before_a_delete_fails_although_the_decider_has_evicted_the_tombstone() {
    let (servers, client, _) = fleet(2, 2);
    remove(&client, KEY, 20).expect("removed");
    plant(&servers, DECIDER, None);
    tick(&client);

    let add = Write::put(key(KEY), at(16), Value::new(b"old").expect("valid")).only(Condition::IfAbsent);
    let outcome = block_on(client.write(add, &WriteOptions::default()));
    assert!(!outcome.expect("answered").newest);

    let tombstone = held(&servers, FOLLOWER, KEY);
    assert_eq!(held(&servers, DECIDER, KEY), tombstone);
}

#[test]
fn client_that_missed_the_end_of_a_rebalance_reads_a_new_key_although_a_replica_is_cold() {
    let (servers, operator, late) = fleet(2, 2);
    servers.add();
    block_on(operator.backend.fleet.add_server("sim:2", 1)).expect("a majority");
    servers.restart(DECIDER, |_| {});
    block_on(servers.sleep(3_000));
    for client in [&late, &late, &operator] {
        block_on(client.backend.heartbeat());
    }
    block_on(operator.backend.fleet.repair(false));
    assert!(!operator.backend.fleet.view().topology.is_rebalancing());

    for name in (0..20).map(|number| format!("page:{number}")) {
        set(&operator, &name, 1);
        assert_eq!(number(&late, &name), Some(1));
    }
    assert!(late.backend.fleet.view().topology.is_rebalancing());
}

/// Starts a join, which the operator's next repair ends. Returns a key that moves to the new server.
fn begin_join(servers: &Direct, operator: &FleetClient, late: &FleetClient) -> String {
    let address = format!("sim:{}", servers.addresses().len());
    servers.add();
    block_on(operator.backend.fleet.add_server(&address, 1)).expect("a majority");
    block_on(servers.sleep(3_000));
    for client in [late, late, operator] {
        block_on(client.backend.heartbeat());
    }

    let view = late.backend.fleet.view();
    let is_moving = |name: &String| view.owners(key(name).hash()).count() > view.topology.replicas.into();
    (0..)
        .map(|number| format!("job:{number}"))
        .find(is_moving)
        .expect("endless")
}

#[test]
fn add_is_not_refused_by_a_value_that_a_former_replica_has_kept() {
    let (servers, operator, late) = fleet(1, 1);
    let name = &begin_join(&servers, &operator, &late);
    set(&operator, name, 1);
    block_on(operator.backend.fleet.repair(false));
    block_on(operator.remove_by_clock(key(name), None)).expect("removed");
    assert!(held(&servers, 0, name).is_some_and(|held| !held.header.is_remove()));

    late.backend.transport().cut_off_from.replace(vec![1]);
    let add = Write::put(key(name), begin_call(&late), Value::new(b"2").expect("valid"));
    let added = block_on(late.put(&codec(), add.only(Condition::IfAbsent).by_clock(true), &[], None));
    assert!(added.is_err(), "{added:?}");
}

#[test]
fn increment_raises_if_a_rebalance_ends_during_the_call_and_a_new_replica_has_missed_it() {
    let (servers, operator, late) = fleet(2, 2);
    let name = &begin_join(&servers, &operator, &late);
    set(&operator, name, 0);

    // The rebalance ends between the sum's copy and its hint.
    late.backend.transport().cut_off_from.replace(vec![2]);
    servers.after_round_trip(|servers| {
        servers.after_round_trip(move |_| _ = block_on(operator.backend.fleet.repair(false)))
    });
    assert!(matches!(incr(&late, name), Err(Error::Quorum { .. })));
}

#[test]
fn increment_raises_if_its_decider_has_left_and_the_next_one_has_missed_it() {
    let (servers, operator, late) = fleet(3, 3);
    set(&operator, KEY, 0);
    block_on(operator.backend.fleet.remove_server(2)).expect("a majority");
    block_on(servers.sleep(3_000));
    for client in [&late, &late, &operator] {
        block_on(client.backend.heartbeat());
    }

    // The rebalance ends between the sum's copy and its hint.
    late.backend.transport().cut_off_from.replace(vec![1]);
    servers.after_round_trip(|servers| {
        servers.after_round_trip(move |_| _ = block_on(operator.backend.fleet.repair(false)))
    });
    assert!(matches!(incr(&late, KEY), Err(Error::Quorum { .. })));
}

#[test]
fn removal_of_a_joining_server_keeps_the_write_that_only_it_has() {
    let (servers, operator, late) = fleet(1, 1);
    let name = &begin_join(&servers, &operator, &late);
    set(&late, name, 1);
    cut_off(&late, &[0]);
    set(&late, name, 2);

    block_on(operator.backend.fleet.remove_server(1)).expect("a majority");
    assert_eq!(number(&operator, name), Some(2));
}

#[test]
fn write_invalidates_dependents_if_only_a_new_replica_reports_that_the_generation_key_is_absent() {
    for is_put in [true, false] {
        let (servers, operator, late) = fleet(3, 1);
        block_on(operator.backend.fleet.remove_server(1)).expect("a majority");
        block_on(late.backend.heartbeat());
        let view = late.backend.fleet.view();
        let owners = |name: &[u8]| view.owners(Key::stored(name).hash()).collect::<Vec<_>>();
        let generation_key = |name: &str| late.backend.generation_key(key(name));
        let is_apart = |name: &String| owners(name.as_bytes()) == [0] && owners(&generation_key(name)) == [1, 2];
        let name = &(0..10_000)
            .map(|number| format!("row:{number}"))
            .find(is_apart)
            .expect("likely");

        cut_off(&late, &[1]);
        if is_put {
            set(&late, name, 1);
        } else {
            block_on(late.invalidate_dependents(&[key(name)]));
        }
        assert_eq!(
            servers.servers.borrow()[2].hints_of(&generation_key(name)).count(),
            1,
            "{is_put}"
        );
    }
}

#[test]
fn late_hint_for_a_server_that_has_left_is_deleted_although_its_count_was_evicted() {
    let (servers, operator, late) = fleet(2, 2);
    block_on(operator.backend.fleet.remove_server(1)).expect("a majority");
    block_on(servers.sleep(3_000));
    for client in [&late, &late, &operator] {
        block_on(client.backend.heartbeat());
    }
    block_on(operator.backend.repair_tick());
    assert!(!operator.backend.fleet.view().topology.is_rebalancing());

    let hints = || servers.servers.borrow()[0].hints_of(KEY.as_bytes()).count();
    late.backend.transport().cut_off_from.replace(vec![1]);
    set(&late, KEY, 1);
    servers.servers.borrow_mut()[0].evict_metadata();
    assert_eq!(hints(), 1);

    for _ in 0..5 {
        second(&operator);
    }
    assert_eq!((hints(), number(&operator, KEY)), (0, Some(1)));
}

#[test]
fn delete_removes_a_counter_that_was_incremented_in_a_failover_it_has_not_noticed() {
    let (servers, unaware, noticing) = fleet(2, 2);
    set(&noticing, KEY, 0);
    let called = begin_call(&unaware);
    cut_off(&noticing, &[DECIDER]);
    assert_eq!(incr(&noticing, KEY), Ok(1));

    let delete = Write::remove(key(KEY), called).by_clock(true);
    block_on(unaware.write(delete, &WriteOptions::default())).expect("answered");
    assert_eq!(numbers(&servers, KEY), [None; 2]);
}

/// Deletes [`KEY`] while `change_decider` takes the role from server 2 of three. A swap of the value by another decider
/// reaches server 0 after the first round trip, and server 1 after each of the later ones in turn.
fn assert_delete_removes_a_swap_or_raises(change_decider: fn(&Direct, &FleetClient)) {
    let mut raised = 0;
    for (round_trips, is_value_newer) in (0..8).flat_map(|round_trips| [(round_trips, false), (round_trips, true)]) {
        let (servers, deleter, other) = fleet(3, 3);
        let before_value = begin_call(&deleter);
        set(&other, KEY, 1);
        let first = held(&servers, 0, KEY).expect("stored");
        let called = if is_value_newer {
            before_value
        } else {
            begin_call(&deleter)
        };

        let if_unchanged = Condition::IfNothingSince(first.header.version.timestamp);
        assert!(write(&other, KEY, 2, if_unchanged));
        let swapped = held(&servers, 0, KEY).expect("stored");
        for server in 0..3 {
            plant(&servers, server, Some(first.clone()));
        }

        change_decider(&servers, &other);
        servers.after_round_trip(move |servers| {
            plant(servers, 0, Some(swapped.clone()));
            interrupt_after(servers, round_trips, |servers| {
                let copy = PutRequest::copy(KEY.as_bytes().into(), swapped, None, None);
                servers.servers.borrow_mut()[1].answer(Request::Put(copy), servers.now_us());
            });
        });
        let delete = Write::remove(key(KEY), called).by_clock(true);
        match block_on(deleter.write(delete, &WriteOptions::of(WriteKind::Delete))) {
            Err(Error::Quorum { .. }) => raised += 1,
            deleted => {
                assert_eq!(numbers(&servers, KEY), [None; 2], "{round_trips}: {deleted:?}");
                assert!(!is_held(&servers, 2), "{round_trips}: {deleted:?}");
            }
        }
    }
    assert!(raised > 0, "in some orders, the delete cannot be repeated");
}

#[test]
fn delete_removes_a_concurrently_swapped_value_or_raises_if_the_decider_has_changed() {
    assert_delete_removes_a_swap_or_raises(|_, other| {
        cut_off(other, &[2]);
        set(other, "other", 1);
    });
}

#[test]
fn delete_removes_a_concurrently_swapped_value_or_raises_if_the_decider_dies() {
    assert_delete_removes_a_swap_or_raises(|servers, _| {
        plant(servers, 2, None);
        servers.fail_after(2, 1);
    });
}

#[test]
fn delete_removes_a_concurrently_swapped_value_or_raises_if_the_former_decider_has_no_record() {
    assert_delete_removes_a_swap_or_raises(|servers, other| {
        cut_off(other, &[2]);
        set(other, "other", 1);
        plant(servers, 2, None);
    });
}

#[test]
fn delete_of_a_generation_key_does_not_raise_if_it_loses_to_a_concurrent_creation_of_that_key() {
    let name = "dcc:tag:prices";
    let (servers, deleter, other) = fleet(2, 2);
    let delete = Write::remove(key(name), begin_call(&deleter)).by_clock(true);
    set(&other, KEY, 1);
    let mut created = held(&servers, FOLLOWER, KEY).expect("stored");
    created.header.written_ms -= 1000;

    servers.after_round_trip(move |servers| {
        let copy = PutRequest::copy(name.as_bytes().into(), created, None, None);
        servers.servers.borrow_mut()[FOLLOWER].answer(Request::Put(copy), servers.now_us());
    });
    let deleted = block_on(deleter.write(delete, &WriteOptions::of(WriteKind::Delete)));
    assert_eq!(deleted.map(|outcome| outcome.newest), Ok(false));
}

#[test]
fn resync_does_not_spread_a_value_from_a_snapshot_if_the_newer_ones_vanish_meanwhile() {
    for round_trips in 0..20 {
        let (servers, operator, _) = fleet(3, 3);
        let [old, current, _] = [1, 2, 3].map(|number| {
            second(&operator);
            set(&operator, KEY, number);
            held(&servers, 0, KEY)
        });

        // Server 0 has loaded a snapshot. The last put is still on its way to server 2, which decides.
        plant(&servers, 2, current);
        plant(&servers, 0, old);
        servers.restart(0, |_| {});
        block_on(operator.backend.heartbeat());

        interrupt_after(&servers, round_trips, |servers| {
            (1..3).for_each(|server| plant(servers, server, None));
        });
        block_on(operator.backend.repair_tick());
        assert_ne!(numbers(&servers, KEY)[1], Some(1), "{round_trips}");

        (0..5).for_each(|_| second(&operator));
        assert_eq!(operator.backend.fleet.view().state(0), State::Live);
        assert!(!is_held(&servers, 1), "{round_trips}");
    }
}

#[test]
fn put_whose_ttl_ran_out_before_it_was_sent_still_replaces_the_old_value() {
    let (servers, slow, other) = fleet(2, 2);
    set(&other, KEY, 1);
    let lifetime = slow.lifetime_from_now(Ttl::For(Duration::from_millis(100)));
    block_on(servers.sleep(3_000));
    cut_off(&slow, &[DECIDER]);

    let put = Write::put_expiring(key(KEY), begin_call(&slow), Value::new(b"2").expect("valid"), lifetime);
    block_on(slow.write(put.by_clock(true), &WriteOptions::default())).expect("answered");
    block_on(servers.sleep(500));
    let on_follower = held(&servers, FOLLOWER, KEY).map(|held| held.header.version);
    assert_eq!(on_follower, Some(put.by_cache().version));
}

#[test]
fn swapped_value_is_cleared_if_a_clear_comes_between_its_decision_and_its_copy() {
    let (servers, swapper, other) = fleet(2, 2);
    let value = Value::new(b"1").expect("valid");
    block_on(other.write(Write::put(key(KEY), at(1), value), &WriteOptions::default())).expect("written");

    let informed = Rc::clone(&swapper);
    servers.after_round_trip(move |_| {
        block_on(other.clear()).expect("cleared");
        block_on(informed.backend.heartbeat());
    });
    let swap = Write::put(key(KEY), at(2), value).only(Condition::IfNothingSince(at(1)));
    block_on(swapper.write(swap, &WriteOptions::default())).expect("answered");
    assert!(matches!(block_on(swapper.read(key(KEY))), Ok(Lookup::Miss(_))));
}

/// Has a server forget the key's record, as it does soon after an expiry.
fn expire(servers: &Direct, server: usize) {
    let header = held(servers, server, KEY).expect("stored").header;
    let request = Request::DeleteUpTo(KEY.as_bytes().into(), header);
    servers.servers.borrow_mut()[server].answer(request, servers.now_us());
}

#[test]
fn put_raises_if_it_has_expired_and_a_repair_has_brought_the_old_value_back_before_its_hint_is_stored() {
    let mut raised = 0;
    for round_trips in 0..3 {
        let (servers, writer, repairer) = majorities();
        set(&writer, KEY, 1);
        writer.backend.transport().cut_off_from.replace(vec![1]);

        interrupt_after(&servers, round_trips, move |servers| {
            if super::fleet_majorities::numbers(servers, KEY) == [Some(2), Some(1), Some(2)] {
                [0, 2].into_iter().for_each(|server| expire(servers, server));
                block_on(repairer.sync()).expect("open");
            }
        });
        let written = try_write(&writer, KEY, 2, Condition::Always);
        assert!(matches!(written, Ok(true) | Err(Error::Quorum { .. })));
        raised += u32::from(written.is_err());

        cut_off(&writer, &[]);
        block_on(writer.recover());
        block_on(writer.sync()).expect("open");
        let left = super::fleet_majorities::numbers(&servers, KEY);
        assert!(!left.contains(&Some(1)), "{left:?} after {round_trips} round trips");
    }
    assert!(raised > 0, "in one order, the repair comes before the hint");
}

#[test]
fn touch_does_not_copy_a_value_from_a_lagging_replica_after_its_successor_has_expired() {
    for lagging in [0, 1, 2] {
        let (servers, writer, unaware) = majorities();
        set(&writer, KEY, 1);
        cut_off(&writer, &[lagging]);
        set(&writer, KEY, 2);
        let others = || (0..3).filter(|&server| server != lagging);
        others().for_each(|server| expire(&servers, server));

        let touched = block_on(unaware.touch(key(KEY), Ttl::For(Duration::from_secs(60))));
        assert_eq!(touched, Ok(false), "server {lagging} lags");
        assert!(others().all(|server| held(&servers, server, KEY).is_none()));

        cut_off(&writer, &[]);
        block_on(writer.sync()).expect("open");
        assert_eq!(number(&writer, KEY), None, "server {lagging} lags");
    }
}
