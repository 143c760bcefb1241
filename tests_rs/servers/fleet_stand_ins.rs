//! With one replica, no decision undoes a write that a stand-in has acknowledged (rule 22), on modelled servers.

use std::rc::Rc;

use dcc_core::system::block_on::block_on;
use dcc_model::value::Value;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::placement::Placement;
use dcc_remote::backend::{Backend, WriteOptions};
use dcc_remote::protocol::request::Request;
use dcc_remote::protocol::transport::Transport;
use dcc_remote::recovery::journal::RepeatReason;
use dcc_simulation::servers::direct::Direct;
use distributed_consistent_cache::Error;

use super::fleet::{get, interrupt_after, key, put, second};
use super::fleet_decisions::{FleetClient, add, codec, cut_off, fleet, held, incr, number, read, set, tick, write};

/// A fleet in which "visits" is 7, a client that takes its only replica for down, and one that does not.
fn after_stall() -> (Direct, FleetClient, FleetClient) {
    let (servers, noticing, unaware) = fleet(3, 1);
    // Until a new client has recovered, its increments are swaps.
    for client in [&noticing, &unaware].repeat(2) {
        block_on(client.recover());
        second(client);
    }
    block_on(noticing.backend.heartbeat());

    set(&noticing, "visits", 7);
    cut_off(&noticing, &[noticing.backend.first_owner(key("visits")).into()]);
    (servers, noticing, unaware)
}

fn number_after_handoff(client: &FleetClient) -> Option<i64> {
    cut_off(client, &[]);
    (0..5).for_each(|_| second(client));
    number(client, "visits")
}

#[test]
fn increment_starts_from_the_value_of_a_set_that_a_stand_in_took() {
    let (_, noticing, unaware) = after_stall();
    set(&noticing, "visits", 100);

    assert_eq!(incr(&unaware, "visits"), Ok(101));
    assert_eq!(number_after_handoff(&noticing), Some(101));
}

#[test]
fn swap_fails_after_a_set_that_a_stand_in_took() {
    let (_, noticing, unaware) = after_stall();
    let seen = read(&unaware, "visits").expect("stored").header.version.timestamp;
    set(&noticing, "visits", 100);

    assert!(!write(&unaware, "visits", 8, Condition::IfNothingSince(seen)));
    assert_eq!(number_after_handoff(&noticing), Some(100));
}

#[test]
fn add_wins_after_a_delete_that_a_stand_in_took() {
    let (_, noticing, unaware) = after_stall();
    tick(&noticing);
    block_on(noticing.remove_by_clock(key("visits"), None)).expect("removed");

    tick(&unaware);
    let put = Write::put(
        key("visits"),
        unaware.backend.next_timestamp(),
        Value::new(b"1").expect("valid"),
    );
    let codec = codec();
    let added = unaware.put(&codec, put.only(Condition::IfAbsent).by_clock(true), &[], None);
    assert!(block_on(added).expect("answered").0.outcome.newest);
    assert!(!add(&unaware, "visits"));
}

#[test]
fn set_on_a_stand_in_raises_if_the_replica_has_applied_a_later_increment_to_the_old_value() {
    let (_, noticing, unaware) = after_stall();
    let called = noticing.backend.next_timestamp();
    assert_eq!(incr(&unaware, "visits"), Ok(8));

    let put = Write::put(key("visits"), called, Value::new(b"100").expect("valid"));
    let written = block_on(noticing.write(put.by_clock(true), &WriteOptions::default()));
    assert!(matches!(written, Err(Error::Quorum { .. })), "{written:?}");
}

#[test]
fn set_on_a_former_replica_raises_if_the_current_replica_has_applied_a_later_increment_to_the_old_value() {
    let (_, outdated, current) = fleet(3, 2);
    set(&current, "visits", 7);
    let one_replica = Placement {
        replicas: Some(1),
        ..Placement::default()
    };
    block_on(current.backend.fleet.change_placement(&one_replica)).expect("changed");
    while current.backend.fleet.view().topology.is_rebalancing() {
        block_on(current.backend.transport().sleep(500));
        for client in [&outdated, &current] {
            block_on(client.backend.heartbeat());
        }
        block_on(current.backend.repair_tick());
    }
    assert!(outdated.backend.fleet.view().topology.is_rebalancing());

    let replica = current.backend.first_owner(key("visits"));
    outdated.backend.transport().cut_off_from.replace(vec![replica.into()]);
    let called = outdated.backend.next_timestamp();
    assert_eq!(incr(&current, "visits"), Ok(8));

    let put = Write::put(key("visits"), called, Value::new(b"100").expect("valid"));
    let written = block_on(outdated.write(put.by_clock(true), &WriteOptions::default()));
    assert!(matches!(written, Err(Error::Quorum { .. })), "{written:?}");
}

#[test]
fn set_on_a_stand_in_succeeds_despite_later_adds_of_other_keys_on_other_servers() {
    let (_, noticing, unaware) = after_stall();
    let called = noticing.backend.next_timestamp();
    let stalled = noticing.backend.first_owner(key("visits"));

    let names = (0..).map(|number| format!("other:{number}"));
    let is_neighbour = |name: &String| {
        let has_similar_hash = key(name).hash().0 % 256 == key("visits").hash().0 % 256;
        has_similar_hash && unaware.backend.first_owner(key(name)) != stalled
    };
    for name in names.filter(is_neighbour).take(20) {
        assert!(add(&unaware, &name));
    }

    let put = Write::put(key("visits"), called, Value::new(b"100").expect("valid"));
    let written = block_on(noticing.write(put.by_clock(true), &WriteOptions::default()));
    assert!(written.expect("acknowledged").newest);
}

#[test]
fn set_on_a_stand_in_and_a_concurrent_increment_give_the_result_of_one_serial_order() {
    const SET_FIRST: (i64, Option<i64>) = (101, Some(101));
    const SET_LAST: (i64, Option<i64>) = (8, Some(100));

    let orders = [0, 1].map(|round_trips| {
        let (servers, noticing, unaware) = after_stall();
        let writer = Rc::clone(&noticing);
        interrupt_after(&servers, round_trips, move |_| set(&writer, "visits", 100));

        let sum = incr(&unaware, "visits").expect("answered");
        (sum, number_after_handoff(&noticing))
    });
    assert!(
        orders.iter().all(|order| [SET_FIRST, SET_LAST].contains(order)),
        "{orders:?}"
    );
    assert!(orders.contains(&SET_LAST), "the set has come after the announcement");
}

#[test]
fn value_on_a_stand_in_does_not_return_when_its_overwrite_is_gone() {
    let (servers, noticing, unaware) = after_stall();
    set(&noticing, "visits", 100);
    set(&unaware, "visits", 200);
    block_on(unaware.backend.heartbeat());

    let replica = usize::from(unaware.backend.first_owner(key("visits")));
    let overwrite = held(&servers, replica, "visits").expect("stored").header;
    let expiry = Request::DeleteUpTo(b"visits".into(), overwrite);
    servers.servers.borrow_mut()[replica].answer(expiry, servers.now_us());

    assert_eq!(number(&unaware, "visits"), None);
    assert_eq!(number_after_handoff(&noticing), None);
}

#[test]
fn value_on_a_stand_in_survives_an_earlier_write_to_its_replica() {
    let (_, noticing, unaware) = after_stall();
    set(&unaware, "visits", 200);
    set(&noticing, "visits", 100);

    assert_eq!(number_after_handoff(&unaware), Some(100));
}

#[test]
fn value_on_a_stand_in_survives_the_replay_of_a_cleared_put() {
    let (_, noticing, unaware) = after_stall();
    set(&unaware, "visits", 200);
    block_on(unaware.clear()).expect("cleared");
    block_on(noticing.backend.heartbeat());
    put(&noticing, "visits", "first version", 1).expect("written");

    unaware.backend.shared().journal.replay(0, RepeatReason::Emptied);
    block_on(unaware.recover());
    block_on(unaware.backend.heartbeat());
    assert_eq!(get(&noticing, "visits").as_deref(), Ok("first version"));
}

#[test]
fn delete_raises_if_it_reaches_only_a_new_replica_and_loses_to_a_concurrent_swap_there() {
    let (_, deleter, other) = fleet(2, 1);
    set(&other, "stock", 1);
    let seen = read(&other, "stock").expect("stored").header.version.timestamp;
    let replica = other.backend.first_owner(key("stock"));
    let two_replicas = Placement {
        replicas: Some(2),
        ..Placement::default()
    };
    block_on(other.backend.fleet.change_placement(&two_replicas)).expect("changed");
    cut_off(&deleter, &[replica.into()]);

    tick(&deleter);
    let delete = Write::remove(key("stock"), deleter.backend.next_timestamp()).by_clock(true);
    assert!(write(&other, "stock", 2, Condition::IfNothingSince(seen)));
    let deleted = block_on(deleter.write(delete, &WriteOptions::default()));
    assert!(matches!(deleted, Err(Error::Quorum { .. })), "{deleted:?}");
}
