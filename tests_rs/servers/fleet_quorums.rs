//! A call's result never rests on a record that only a minority has (rules 6, 22 and 29), on modelled servers.

use std::rc::Rc;

use dcc_core::system::block_on::block_on;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, WriteOptions};
use dcc_remote::protocol::transport::Transport;

use super::fleet::{interrupt_after, key};
use super::fleet_decisions::{codec, cut_off, held, number, set, tick};
use super::fleet_links::{KEY, assert_raises, break_links, deliver, drop_record, repair};
use super::fleet_majorities::{majorities, numbers, states, try_write};

#[test]
fn add_of_a_paused_client_is_on_a_majority_if_it_succeeds_while_its_decider_fails() {
    for round_trips in 0..8 {
        let (servers, paused, _) = majorities();
        states(&paused);

        // Server 2 grants the `add`, and the pause makes its copies too late. It then fails, so a repair may find no
        // record to copy. The other two agree with each other, but they do not have the value.
        let isolated = Rc::clone(&paused);
        servers.after_round_trip(move |servers| {
            block_on(servers.sleep(1_500));
            interrupt_after(servers, round_trips, move |_| break_links(&isolated, &[2]));
        });

        if try_write(&paused, KEY, 1, Condition::IfAbsent) == Ok(true) {
            let holders = numbers(&servers, KEY).into_iter().flatten().count();
            assert!(holders >= 2, "the link broke after {round_trips} round trips");
        }
    }
}

#[test]
fn delete_raises_if_it_loses_to_a_set_that_only_one_replica_has() {
    for unreachable in [&[1, 2][..], &[2]] {
        let (servers, deleter, setter) = majorities();
        set(&deleter, KEY, 5);
        drop_record(&servers, 2);

        // The decider has no record, so the tombstone goes to all replicas. Server 0 gets it after a later set.
        let isolated = Rc::clone(&deleter);
        servers.after_round_trip(move |_| {
            break_links(&isolated, unreachable);
            break_links(&setter, &[1, 2]);
            assert_raises(&try_write(&setter, KEY, 6, Condition::Always), "set");
        });
        tick(&deleter);

        let deleted = block_on(deleter.remove_by_clock(key(KEY), None));
        assert_raises(&deleted, &format!("without {unreachable:?}"));
        assert_eq!(numbers(&servers, KEY)[0], Some(6));
    }
}

#[test]
fn delete_that_loses_to_an_unacknowledged_increment_on_a_lagging_replica_does_not_spread_that_increment() {
    let (servers, client, _) = majorities();
    set(&client, KEY, 5);
    let mut abandoned = held(&servers, 0, KEY).expect("stored");
    cut_off(&client, &[0]);
    tick(&client);
    block_on(client.remove_by_clock(key(KEY), None)).expect("removed");
    tick(&client);
    let late = Write::remove(key(KEY), client.backend.next_timestamp());

    // A client that is cut off increments the deleted value on server 0, and raises.
    tick(&client);
    abandoned.header.version.timestamp = client.backend.next_timestamp();
    abandoned.value = codec().counter(key(KEY), 6).0.to_vec().into();
    deliver(&servers, 0, abandoned);

    cut_off(&client, &[]);
    block_on(client.write(late, &WriteOptions::default())).expect("answered");
    assert_eq!(numbers(&servers, KEY), [Some(6), None, None]);

    block_on(servers.sleep(2_000));
    repair(&client);
    assert_eq!(number(&client, KEY), None);
}
