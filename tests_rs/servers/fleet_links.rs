//! Calls that overlap while single links fail and heal (rules 6, 13, 22 and 29), on modelled servers.

use std::cell::Cell;
use std::rc::Rc;

use dcc_core::system::block_on::block_on;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, WriteOptions};
use dcc_remote::client::fill::Fill;
use dcc_remote::protocol::member::State;
use dcc_remote::protocol::record::Record;
use dcc_remote::protocol::request::{PutRequest, Request};
use dcc_remote::protocol::transport::Transport;
use dcc_simulation::servers::direct::Direct;
use distributed_consistent_cache::Error;

use super::fills::try_store;
use super::fleet::{at, interrupt_after, key, second};
use super::fleet_decisions::{FleetClient, add, codec, cut_off, fleet, held, incr, number, read, set, tick};
use super::fleet_majorities::{majorities, make_lag, numbers, states, try_write};

pub(crate) const KEY: &str = "visits";

/// Makes exactly these servers unreachable for a client. Unlike with `cut_off`, the client has not noticed yet.
pub(crate) fn break_links(client: &FleetClient, servers: &[usize]) {
    client.backend.transport().cut_off_from.replace(servers.to_vec());
}

/// Has a server drop its record of [`KEY`], as after an expiry or an eviction.
pub(crate) fn drop_record(servers: &Direct, server: usize) {
    let header = held(servers, server, KEY).expect("stored").header;
    let delete = Request::DeleteUpTo(KEY.as_bytes().into(), header);
    servers.servers.borrow_mut()[server].answer(delete, servers.now_us());
}

/// Delivers a copy of a record of [`KEY`] to a server.
pub(crate) fn deliver(servers: &Direct, server: usize, record: Record<'static>) {
    let copy = PutRequest::copy(KEY.as_bytes().into(), record, None, None);
    servers.servers.borrow_mut()[server].answer(Request::Put(copy), servers.now_us());
}

/// Heals a client's links, and has it bring all servers in sync.
pub(crate) fn repair(client: &FleetClient) {
    tick(client);
    cut_off(client, &[]);
    block_on(client.sync()).expect("open");
    assert!(states(client).iter().all(|&state| state == State::Live));
}

fn begin_fill(client: &FleetClient) -> Fill {
    tick(client);
    block_on(client.begin_fills(&[key(KEY)])).expect("open").remove(0)
}

pub(crate) fn assert_raises<T: std::fmt::Debug>(result: &Result<T, Error>, case: &str) {
    assert!(matches!(result, Err(Error::Quorum { .. })), "{case}: {result:?}");
}

#[test]
fn decision_raises_if_a_replica_that_missed_it_has_granted_a_rival_call_and_is_live_again() {
    for case in ["increment", "add", "swap"] {
        let (servers, slow, other) = majorities();
        let mut condition = Condition::IfAbsent;
        if case != "add" {
            set(&slow, KEY, 0);
            assert_eq!(incr(&slow, KEY), Ok(1));
            condition = Condition::IfNothingSince(read(&slow, KEY).expect("stored").header.version.timestamp);
        }
        let decide = move |client: &FleetClient| match case {
            "increment" => incr(client, KEY).map(|sum| sum == 2),
            _ => try_write(client, KEY, 2, condition),
        };

        // `slow` decides on server 2, and its copy reaches only server 0. Meanwhile `other` makes the same call on
        // server 1, and wins. The role then moves on to server 0. If `slow` succeeded too, there would be two winners.
        break_links(&slow, &[1]);
        let healed = Rc::clone(&slow);
        interrupt_after(&servers, 1, move |_| {
            cut_off(&other, &[2]);
            assert_eq!(decide(&other), Ok(true));
            make_lag(&other, &[1]);
            repair(&other);
            assert!(add(&other, "job"));
            break_links(&healed, &[]);
        });
        assert_raises(&decide(&slow), case);
    }
}

#[test]
fn decision_raises_if_its_decider_has_lost_the_role_and_regained_it() {
    let (servers, slow, other) = majorities();
    set(&slow, KEY, 0);

    servers.after_round_trip(move |_| {
        for server in [2, 1, 0] {
            make_lag(&other, &[server]);
            repair(&other);
        }
    });
    assert_raises(&incr(&slow, KEY), "increment");
}

#[test]
fn increment_is_not_repeated_if_the_next_decider_may_have_built_on_it() {
    let (servers, slow, other) = majorities();
    set(&slow, KEY, 0);

    // Server 1 takes the sum of `slow`, but its reply is lost. It then becomes the decider, and `other` adds to that
    // sum. If `slow` repeated its increment, two calls would count to 3.
    servers.after_round_trip(move |servers| {
        deliver(servers, 1, held(servers, 2, KEY).expect("a sum"));
        cut_off(&other, &[2]);
        assert_eq!(incr(&other, KEY), Ok(2));
    });
    assert_raises(&incr(&slow, KEY), "increment");
    assert_eq!(numbers(&servers, KEY), [Some(2); 3]);
}

#[test]
fn increment_is_repeated_if_the_next_decider_has_only_an_older_record() {
    let (servers, slow, other) = majorities();
    set(&slow, KEY, 0);

    servers.after_round_trip(move |_| make_lag(&other, &[2]));
    assert_eq!(incr(&slow, KEY), Ok(1));
    assert_eq!(numbers(&servers, KEY), [Some(1); 3]);
}

#[test]
fn add_is_copied_to_evicting_replicas_although_its_client_pauses_after_the_decision() {
    let (servers, paused, other) = majorities();
    for server in servers.servers.borrow_mut().iter_mut() {
        server.is_evicting = true;
    }
    states(&paused);

    // Server 2 grants the `add`, and the pause makes its copies too late. If only server 2 had the value, the others
    // would grant the key again in a partition.
    servers.after_round_trip(|servers| block_on(servers.sleep(1_500)));
    assert_eq!(try_write(&paused, KEY, 1, Condition::IfAbsent), Ok(true));

    cut_off(&other, &[2]);
    assert_eq!(try_write(&other, KEY, 2, Condition::IfAbsent), Ok(false));
}

/// Sets [`KEY`] while its client cannot reach server 2, the decider. Before that call stores its hints, server 2 grants
/// another client's `add`, and that client runs `afterwards`. The `add` replaces the set's value, so the set must
/// raise.
fn set_beside_an_add(has_noticed: bool, afterwards: fn(&FleetClient)) -> Result<bool, Error> {
    let (servers, setter, adder) = majorities();
    set(&adder, KEY, 0);
    block_on(adder.remove_by_clock(key(KEY), None)).expect("removed");
    break_links(&setter, &[2]);
    if has_noticed {
        cut_off(&setter, &[2]);
    }

    servers.after_round_trip(move |_| {
        tick(&adder);
        let (bytes, form) = codec().counter(key(KEY), 1);
        let put = Write::put(key(KEY), adder.backend.next_timestamp(), Value::stored(&bytes, form));
        let add = put.only(Condition::IfAbsent).by_clock(true);
        let added = block_on(adder.put(&codec(), add, &[], None));
        assert!(added.expect("answered").0.outcome.newest);
        afterwards(&adder);
    });
    try_write(&setter, KEY, 100, Condition::Always)
}

#[test]
fn set_raises_if_the_decider_that_missed_it_grants_an_add_and_then_loses_the_role() {
    let written = set_beside_an_add(false, |adder| {
        cut_off(adder, &[2]);
        assert!(add(adder, "other"));
    });
    assert_raises(&written, "set");
}

#[test]
fn set_raises_if_a_replica_that_its_client_takes_for_down_grants_an_add() {
    assert_raises(&set_beside_an_add(true, |_| {}), "set");
}

/// Swaps the value of [`KEY`] after 100 ms. Unless the cache dates it, the swap has no add mark, like an older
/// release's.
fn swap_later(client: &FleetClient, by_clock: bool) {
    let seen = read(client, KEY).expect("added").header.version.timestamp;
    block_on(client.backend.transport().sleep(100));

    let (bytes, form) = codec().counter(key(KEY), 2);
    let put = Write::put(key(KEY), client.backend.next_timestamp(), Value::stored(&bytes, form));
    let swap = put.only(Condition::IfNothingSince(seen)).by_clock(by_clock);
    assert!(block_on(client.write(swap, &Default::default())).is_ok_and(|outcome| outcome.newest));
}

#[test]
fn set_raises_if_the_decider_that_missed_it_grants_an_add_whose_value_is_then_swapped() {
    for has_noticed in [false, true] {
        let written = set_beside_an_add(has_noticed, |adder| swap_later(adder, false));
        assert_raises(&written, &format!("noticed: {has_noticed}"));
    }
}

#[test]
fn set_fails_beside_a_swap_with_the_add_mark_as_it_does_beside_the_add() {
    for has_noticed in [false, true] {
        let written = set_beside_an_add(has_noticed, |adder| swap_later(adder, true));
        assert_ne!(written, Ok(true));
        assert_eq!(written, set_beside_an_add(has_noticed, |_| {}));
    }
}

#[test]
fn fill_is_rejected_unless_a_majority_of_replicas_confirm_its_fence() {
    // The servers that `slow` cannot reach when its computation begins, and when it ends.
    for (at_start, at_end) in [(&[0, 1][..], &[][..]), (&[0], &[1])] {
        let (servers, slow, other) = majorities();
        cut_off(&slow, at_start);
        let fill = begin_fill(&slow);

        // A set misses server 2, and then expires. So only the fence on server 2 holds, and the result is stale.
        cut_off(&other, &[2]);
        set(&other, KEY, 1);
        (0..2).for_each(|server| drop_record(&servers, server));

        cut_off(&slow, &[]);
        break_links(&slow, at_end);
        assert_eq!(try_store(&slow, fill), Ok(false), "{at_start:?}");
        assert_eq!(held(&servers, 0, KEY), None, "{at_start:?}");
        assert!(held(&servers, 2, KEY).is_none_or(|held| held.header.is_placeholder()));
    }
}

#[test]
fn fill_with_a_majority_of_fences_reaches_the_replica_that_has_returned() {
    let (servers, client, _) = majorities();
    cut_off(&client, &[0]);
    let fill = begin_fill(&client);

    cut_off(&client, &[]);
    assert_eq!(try_store(&client, fill), Ok(true));
    assert_eq!(held(&servers, 0, KEY), held(&servers, 2, KEY));
}

#[test]
fn handoff_of_an_expired_write_cancels_the_fill_of_a_cut_off_client() {
    let (servers, slow, other) = fleet(2, 2);
    cut_off(&slow, &[0]);
    let fill = begin_fill(&slow);
    cut_off(&other, &[1]);
    set(&other, KEY, 1);
    drop_record(&servers, 0);

    repair(&other);
    cut_off(&slow, &[]);
    assert_eq!(try_store(&slow, fill), Ok(false));
}

#[test]
fn set_is_sent_again_to_replicas_where_it_lost_to_a_concurrent_fill_that_was_then_undone() {
    for has_next_fill in [false, true] {
        let (servers, setter, filler) = majorities();
        let called = setter.backend.next_timestamp();
        assert_eq!(try_store(&filler, begin_fill(&filler)), Ok(true));

        // The set arrives before the result on server 2, and after it on the others. Server 2 rejects the result, so it
        // is deleted from the others. Unless the set is sent there again, it has one replica of three, and raises.
        drop_record(&servers, 2);
        servers.after_round_trip(move |servers| {
            (0..2).for_each(|server| drop_record(servers, server));
            if has_next_fill {
                drop(begin_fill(&filler));
            }
        });

        let (bytes, form) = codec().counter(key(KEY), 100);
        let put = Write::put(key(KEY), called, Value::stored(&bytes, form)).by_clock(true);
        let written = block_on(setter.write(put, &WriteOptions::default()));
        assert_eq!(written.map(|outcome| outcome.newest), Ok(true), "{has_next_fill}");
        assert_eq!(numbers(&servers, KEY), [Some(100); 3]);
        assert_eq!(states(&setter), [State::Live; 3]);
    }
}

/// Runs `call` with links that fail after each number of requests in turn. Server 2 must always keep a counter.
fn assert_no_failure_leaves_a_replica_empty(prepare: fn(&FleetClient, &FleetClient), call: fn(&FleetClient)) {
    for requests in 0.. {
        let (servers, client, other) = majorities();
        set(&client, KEY, 5);
        prepare(&client, &other);

        let requests_left = &client.backend.transport().requests_left;
        requests_left.set(Some(requests));
        call(&client);
        assert_ne!(numbers(&servers, KEY)[2], None, "after {requests} requests");

        if requests_left.get() != Some(0) {
            return assert_eq!(numbers(&servers, KEY), [Some(7); 3]);
        }
    }
}

#[test]
fn link_that_fails_within_an_undo_leaves_no_replica_without_its_counter() {
    assert_no_failure_leaves_a_replica_empty(
        |_, other| {
            cut_off(other, &[2]);
            assert_eq!(incr(other, KEY), Ok(6));
        },
        |unaware| {
            tick(unaware);
            drop(block_on(unaware.increment(&codec(), key(KEY), 1, None, None)));
        },
    );
}

#[test]
fn link_that_fails_within_a_repair_leaves_no_replica_without_its_counter() {
    assert_no_failure_leaves_a_replica_empty(
        |repairer, minority| {
            cut_off(repairer, &[2]);
            assert_eq!([(); 2].map(|()| incr(repairer, KEY)), [6, 7].map(Ok));
            break_links(minority, &[0, 1]);
            assert_raises(&incr(minority, KEY), "the minority's increment");
            block_on(repairer.backend.transport().sleep(2_000));
            cut_off(repairer, &[]);
        },
        |repairer| block_on(repairer.backend.repair_tick()),
    );
}

#[test]
fn replaced_value_stays_gone_if_both_sides_of_a_partition_lose_their_hints() {
    // Server 0 keeps the old value. Server 1 takes the new one, which expires, and loses its hint for server 0. Whether
    // or not server 0 loses its hints too, repair must not copy the old value back.
    for hints_max in [0, 100] {
        let (servers, left, right) = fleet(2, 2);
        servers.servers.borrow_mut()[0].hints_max = hints_max;
        servers.servers.borrow_mut()[1].hints_max = 0;
        set(&left, KEY, 1);
        set(&left, "untouched", 2);
        block_on(servers.sleep(3_000));

        cut_off(&left, &[1]);
        cut_off(&right, &[0]);
        set(&left, "left", 3);
        set(&right, "right", 4);
        set(&right, KEY, 5);
        drop_record(&servers, 1);

        block_on(servers.sleep(3_000));
        cut_off(&right, &[]);
        block_on(right.sync()).expect("open");
        let found = [KEY, "untouched", "left", "right"].map(|name| number(&right, name));
        assert_eq!(found, [None, Some(2), Some(3), Some(4)], "{hints_max}");
    }
}

#[test]
fn repair_keeps_a_value_that_a_lagging_majority_holds() {
    for is_evicting in [false, true] {
        let (servers, client, _) = majorities();
        for server in servers.servers.borrow_mut().iter_mut() {
            server.hints_max = 0;
            server.is_evicting = is_evicting;
        }
        set(&client, KEY, 1);
        drop_record(&servers, 0);

        block_on(servers.sleep(3_000));
        make_lag(&client, &[1, 2]);
        repair(&client);
        assert_eq!(number(&client, KEY), Some(1), "{is_evicting}");
    }
}

#[test]
fn abandoned_sum_of_a_cold_replica_does_not_replace_the_counter() {
    // After a quick restart, server 2 has missed no increment, so no hint shows that its counter is old.
    for (is_read, has_hints) in [(true, true), (false, true), (true, false), (false, false)] {
        let (servers, client, _) = majorities();
        set(&client, KEY, 0);
        cut_off(&client, if has_hints { &[2] } else { &[] });
        assert_eq!([(); 3].map(|()| incr(&client, KEY)), [1, 2, 3].map(Ok));
        block_on(servers.sleep(60_000));
        states(&client);

        // Server 2 restarts with the old counter. A client increments that, and dies.
        let mut abandoned = held(&servers, 0, KEY).expect("stored");
        tick(&client);
        abandoned.header.version.timestamp = client.backend.next_timestamp();
        abandoned.value = codec().counter(key(KEY), 1).0.to_vec().into();
        servers.restart(2, |_| {});
        deliver(&servers, 2, abandoned);

        block_on(servers.sleep(2_000));
        cut_off(&client, &[]);
        if is_read {
            read(&client, KEY);
        }
        repair(&client);
        assert_eq!(
            numbers(&servers, KEY),
            [Some(3); 3],
            "read: {is_read}, hints: {has_hints}"
        );
    }
}

/// Makes or repeats an `add` with this timestamp of the client's clock, and returns whether it was granted.
fn add_at(client: &FleetClient, number: i64, timestamp: Timestamp) -> bool {
    let (bytes, form) = codec().counter(key(KEY), number);
    let mut add = Write::put(key(KEY), timestamp, Value::stored(&bytes, form)).only(Condition::IfAbsentAgain);
    add.version.lifetime = add.version.lifetime.marked_as_added();

    let written = block_on(client.write(add.by_clock(true), &WriteOptions::default()));
    written.expect("answered").newest
}

/// Returns the record of a client's `add`, and leaves it on no server.
fn record_of_add(servers: &Direct, client: &FleetClient, number: i64) -> Record<'static> {
    tick(client);
    assert!(add_at(client, number, client.backend.next_timestamp()));
    let record = held(servers, 2, KEY).expect("stored");
    (0..3).for_each(|server| drop_record(servers, server));
    record
}

/// Leaves a refused `add` on one replica. A rival's older one reaches the other two after each round trip of `repair`,
/// and its call ends one round trip later.
fn assert_granted_add_survives(repair: fn(&FleetClient)) {
    let mut outcomes = Vec::new();
    for round_trips in 0..8 {
        for holder in [0, 1] {
            let (servers, repairing, rival) = majorities();
            let mut late = record_of_add(&servers, &rival, 1);
            deliver(&servers, holder, record_of_add(&servers, &repairing, 10));
            block_on(servers.sleep(1_100));

            let is_granted = Rc::new(Cell::new(false));
            let outcome = Rc::clone(&is_granted);
            let listening = Rc::clone(&repairing);
            interrupt_after(&servers, round_trips, move |servers| {
                if held(servers, 2, KEY).is_some() {
                    return;
                }

                outcome.set(true);
                late.header.written_ms = servers.now_us() / 1000;
                let timestamp = late.header.version.timestamp;
                deliver(servers, 2, late.clone());
                deliver(servers, 1 - holder, late);
                servers.after_round_trip(move |_| {
                    assert!(add_at(&rival, 1, timestamp), "after {round_trips} round trips");
                    block_on(listening.backend.heartbeat());
                });
            });
            repair(&repairing);
            block_on(repairing.backend.fleet.repair(true));
            second(&repairing);

            let expected = Some(if is_granted.get() { 1 } else { 10 });
            assert_eq!(numbers(&servers, KEY), [expected; 3], "after {round_trips} round trips");
            outcomes.push(is_granted.get());
        }
    }
    assert!(outcomes.contains(&true) && outcomes.contains(&false), "{outcomes:?}");
}

#[test]
fn repair_does_not_copy_a_refused_add_over_one_that_is_granted_meanwhile() {
    assert_granted_add_survives(|_| {});
}

#[test]
fn read_does_not_copy_a_refused_add_over_one_that_is_granted_meanwhile() {
    assert_granted_add_survives(|client| drop(read(client, KEY)));
}

#[test]
fn refused_sum_on_a_live_former_decider_does_not_replace_an_acknowledged_one() {
    let (servers, client, other) = majorities();
    set(&client, KEY, 0);
    assert_eq!(incr(&client, KEY), Ok(1));
    let mut refused = held(&servers, 2, KEY).expect("stored");

    // `other` moves the role to server 1, and leaves no hint. So all servers stay live, and server 2 is not told.
    cut_off(&other, &[2]);
    let failing = Rc::clone(&other);
    servers.after_round_trip(move |_| break_links(&failing, &[0, 1, 2]));
    assert!(incr(&other, KEY).is_err());
    assert_eq!(numbers(&servers, KEY), [Some(1), Some(2), Some(1)]);
    assert_eq!(states(&client), [State::Live; 3]);

    // A third client still decides on server 2, between the next sum and its copy.
    servers.after_round_trip(move |servers| {
        let sum = held(servers, 1, KEY).expect("stored").header.version.timestamp;
        refused.header.version.timestamp = at(sum.get() + 100);
        deliver(servers, 2, refused);
    });
    assert_eq!(incr(&client, KEY), Ok(3));

    repair(&client);
    assert_eq!(numbers(&servers, KEY), [Some(3); 3]);
}
