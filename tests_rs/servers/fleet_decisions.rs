//! One replica decides each key, and no repair deletes a current value (rules 6, 13 and 22), on modelled servers.

use std::rc::Rc;
use std::time::Duration;

use dcc_core::store::operations::IncrementOutcome;
use dcc_core::store::operations::{AddOptions, Guard};
use dcc_core::system::block_on::block_on;
use dcc_core::values::{ValueCodec, counter, tags};
use dcc_model::lifetime::{Lifetime, Ttl};
use dcc_model::value::{Form, Value};
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, Lookup, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::client::locks::Holder;
use dcc_remote::protocol::member::State;
use dcc_remote::protocol::record::Record;
use dcc_remote::protocol::request::{PutRequest, Request};
use dcc_remote::protocol::transport::Transport;
use dcc_remote::recovery::delivery::{CallKind, FailedCall, Settlement};
use dcc_remote::selection::SelectedBackend;
use dcc_simulation::servers::direct::Direct;
use dcc_simulation::servers::model::Memory;
use distributed_consistent_cache::{Config, Error};

use super::fleet::{at, connect, get, interrupt_after, key, put, remove, second};

pub(crate) type FleetClient = Rc<Client<SelectedBackend<Direct>>>;

/// Of two replicas that came in sync together, the one with the higher id decides.
pub(crate) const DECIDER: usize = 1;
pub(crate) const FOLLOWER: usize = 0;

/// A fleet and two clients.
pub(crate) fn fleet(count: usize, replicas: u8) -> (Direct, FleetClient, FleetClient) {
    let servers = Direct::new(count);
    let [one, other] = [(); 2].map(|()| Rc::new(connect(&servers, replicas)));
    (servers, one, other)
}

pub(crate) fn codec() -> ValueCodec {
    ValueCodec::new(&Config::new(1, None).expect("valid"))
}

pub(crate) fn tick(client: &FleetClient) {
    block_on(client.backend.transport().sleep(2));
}

/// Makes these servers, and no others, unreachable for a client, and lets it notice.
pub(crate) fn cut_off(client: &FleetClient, servers: &[usize]) {
    client.backend.transport().cut_off_from.replace(servers.to_vec());
    block_on(client.backend.heartbeat());
}

/// Writes a counter with this number, and returns whether it was stored.
pub(crate) fn write(client: &FleetClient, name: &str, number: i64, only: Condition) -> bool {
    tick(client);
    let (bytes, form) = codec().counter(key(name), number);
    let put = Write::put(key(name), client.backend.next_timestamp(), Value::stored(&bytes, form));
    let options = WriteOptions {
        needs_record: only.seen().is_some(),
        ..WriteOptions::default()
    };
    let written = block_on(client.write(put.only(only).by_clock(true), &options));
    written.expect("answered").newest
}

pub(crate) fn set(client: &FleetClient, name: &str, number: i64) {
    assert!(write(client, name, number, Condition::Always));
}

pub(crate) fn add(client: &FleetClient, name: &str) -> bool {
    write(client, name, 1, Condition::IfAbsent)
}

pub(crate) fn incr(client: &FleetClient, name: &str) -> Result<i64, Error> {
    for _ in 0..5 {
        tick(client);
        match block_on(client.increment(&codec(), key(name), 1, None, None))? {
            IncrementOutcome::Sum(sum) => return Ok(sum),
            outcome => assert_eq!(outcome, IncrementOutcome::Conflict),
        }
    }
    panic!("every increment of {name} has met a conflict")
}

pub(crate) fn read(client: &FleetClient, name: &str) -> Option<Record<'static>> {
    match block_on(client.read(key(name))).expect("answered") {
        Lookup::Hit(record) => Some(record),
        Lookup::Miss(_) => None,
    }
}

pub(crate) fn number(client: &FleetClient, name: &str) -> Option<i64> {
    counter::number_of(&read(client, name)?.value)
}

pub(crate) fn held(servers: &Direct, server: usize, name: &str) -> Option<Record<'static>> {
    let all = servers.servers.borrow();
    all[server].held(name.as_bytes(), servers.now_us()).cloned()
}

pub(crate) fn numbers(servers: &Direct, name: &str) -> [Option<i64>; 2] {
    [0, 1].map(|server| counter::number_of(&held(servers, server, name)?.value))
}

/// Has a client increment a counter on the server that it takes for the decider, and fail before it copies the sum.
pub(crate) fn abandon_sum(servers: &Direct, client: &FleetClient, name: &str) {
    let cut_off_from = Rc::clone(&client.backend.transport().cut_off_from);
    servers.after_round_trip(move |_| drop(cut_off_from.replace(vec![0, 1])));
    assert!(matches!(incr(client, name), Err(Error::Quorum { .. })));
}

#[test]
fn stall_that_only_one_client_notices_loses_no_increment_and_gives_a_lock_one_holder() {
    for is_lock in [false, true] {
        let (servers, noticing, unaware) = fleet(2, 2);
        set(&noticing, "visits", 0);
        cut_off(&noticing, &[DECIDER]);

        if is_lock {
            assert!(add(&noticing, "lock"));
            assert!(!add(&unaware, "lock"));
            assert_eq!(held(&servers, DECIDER, "lock"), held(&servers, FOLLOWER, "lock"));
        } else {
            let sums = [&noticing, &noticing, &unaware, &noticing].map(|client| incr(client, "visits"));
            assert_eq!(sums, [1, 2, 3, 4].map(Ok));
        }
    }
}

#[test]
fn increment_by_the_former_decider_is_not_lost_while_the_new_one_has_no_hint_yet() {
    let (servers, noticing, unaware) = fleet(2, 2);
    set(&noticing, "visits", 0);
    cut_off(&noticing, &[DECIDER]);
    let seen = read(&noticing, "visits").expect("stored").header.version.timestamp;

    servers.after_round_trip(move |_| assert_eq!(incr(&unaware, "visits"), Ok(2)));
    assert!(write(&noticing, "visits", 1, Condition::IfNothingSince(seen)));
    assert_eq!(number(&noticing, "visits"), Some(2));
}

#[test]
fn add_wins_after_a_release_that_the_former_decider_has_missed() {
    let (_, noticing, unaware) = fleet(2, 2);
    assert!(add(&noticing, "lock"));
    cut_off(&noticing, &[DECIDER]);
    block_on(noticing.remove_by_clock(key("lock"), None)).expect("removed");

    assert!(add(&unaware, "lock"));
    assert!(!add(&noticing, "lock"));
}

#[test]
fn client_that_missed_the_end_of_a_rebalance_reads_and_increments_current_values() {
    for replicas in [1, 2] {
        let (servers, operator, late) = fleet(2, replicas);
        let names: Vec<_> = (0..20).map(|number| format!("visits:{number}")).collect();
        names.iter().for_each(|name| set(&operator, name, 0));

        servers.add();
        block_on(operator.backend.fleet.add_server("sim:2", 1)).expect("a majority");
        block_on(servers.sleep(3_000));
        for client in [&late, &late, &operator] {
            block_on(client.backend.heartbeat());
        }
        block_on(operator.backend.fleet.repair(false));
        assert!(
            late.backend.fleet.view().topology.is_rebalancing()
                && !operator.backend.fleet.view().topology.is_rebalancing()
        );

        for name in &names {
            assert_eq!(incr(&operator, name), Ok(1));
            assert_eq!(number(&late, name), Some(1));
        }
        for name in &names {
            assert_eq!([&late, &operator].map(|client| incr(client, name)), [Ok(2), Ok(3)]);
        }
    }
}

#[test]
fn abandoned_decision_of_the_former_decider_does_not_replace_acknowledged_ones() {
    let (servers, noticing, unaware) = fleet(2, 2);
    set(&noticing, "visits", 0);
    cut_off(&noticing, &[DECIDER]);
    assert_eq!([(); 3].map(|()| incr(&noticing, "visits")), [1, 2, 3].map(Ok));
    abandon_sum(&servers, &unaware, "visits");

    // A swap must not build on it either.
    let abandoned = held(&servers, DECIDER, "visits").expect("a sum").header.version;
    assert!(!write(
        &noticing,
        "visits",
        2,
        Condition::IfNothingSince(abandoned.timestamp)
    ));

    cut_off(&noticing, &[]);
    second(&noticing);
    assert_eq!(numbers(&servers, "visits"), [Some(3); 2]);
}

#[test]
fn refused_increment_is_not_undone_if_it_holds_the_last_copy_of_the_counter() {
    let (servers, noticing, unaware) = fleet(2, 2);
    set(&noticing, "visits", 7);
    let header = held(&servers, FOLLOWER, "visits").expect("stored").header;
    servers.servers.borrow_mut()[FOLLOWER].answer(Request::DeleteUpTo(b"visits"[..].into(), header), servers.now_us());
    cut_off(&noticing, &[DECIDER]);
    set(&noticing, "other", 1);

    assert!(matches!(incr(&unaware, "visits"), Err(Error::Quorum { .. })));
    block_on(servers.sleep(2_000));
    block_on(unaware.sync()).expect("open");
    assert_eq!(number(&unaware, "visits"), Some(8));
}

#[test]
fn refused_decision_is_not_repeated_after_a_repair_may_have_copied_it() {
    let (servers, noticing, unaware) = fleet(2, 2);
    set(&noticing, "visits", 0);
    cut_off(&noticing, &[DECIDER]);
    set(&noticing, "other", 1);

    servers.after_round_trip(|servers| block_on(servers.sleep(1_100)));
    assert!(matches!(incr(&unaware, "visits"), Err(Error::Quorum { .. })));
}

#[test]
fn refused_add_succeeds_on_its_retry_although_the_repair_after_its_undo_is_slow() {
    let (servers, noticing, unaware) = fleet(2, 2);
    cut_off(&noticing, &[DECIDER]);
    set(&noticing, "other", 1);

    // After the decision, its copy, a heartbeat, the new decider's record, the undo and the repair's first read.
    interrupt_after(&servers, 5, |servers| {
        assert_eq!(numbers(servers, "lock"), [None; 2]);
        block_on(servers.sleep(1_100));
    });
    assert!(add(&unaware, "lock"));
    assert_eq!(numbers(&servers, "lock"), [Some(1); 2]);
}

#[test]
fn refused_add_is_repeated_although_its_first_try_has_waited_through_a_stall() {
    let (servers, noticing, waiting) = fleet(3, 3);
    cut_off(&noticing, &[1, 2]);
    set(&noticing, "other", 1);

    // Server 2 does not get the first try. Server 1 grants the second, and server 0 refuses its copy.
    waiting.backend.transport().cut_off_from.replace(vec![2]);
    servers.after_round_trip(|servers| block_on(servers.sleep(1_100)));
    assert!(add(&waiting, "lock"));
    assert!(!add(&noticing, "lock"));
}

#[test]
fn guarded_add_keeps_the_write_time_of_its_first_try() {
    let (servers, client, _) = fleet(2, 2);
    let called_ms = client.backend.now_ms();
    let options = AddOptions {
        guard: Guard::Miss(client.backend.next_timestamp()),
        ..AddOptions::default()
    };

    // The decider fails after the read of the headers. The retry of a clear in this stall would have the time of its call.
    let cut_off_from = Rc::clone(&client.backend.transport().cut_off_from);
    servers.after_round_trip(move |servers| {
        cut_off_from.replace(vec![DECIDER]);
        servers.after_round_trip(|servers| block_on(servers.sleep(1_100)));
    });
    block_on(client.add(&codec(), key("page"), Value::stored(b"old", Form::Raw), options)).expect("answered");

    assert!(client.backend.now_ms() > called_ms + 1_000);
    assert!(read(&client, "page").expect("added").header.written_ms < called_ms + 100);
}

#[test]
fn lock_that_has_waited_through_a_stall_starts_with_its_whole_ttl() {
    for stall_ms in [900, 2_500] {
        let (servers, client, _) = fleet(2, 2);
        let holder = Holder::new(key("lock"), Value::stored(b"token", Form::Raw));

        interrupt_after(&servers, 1, move |servers| block_on(servers.sleep(stall_ms)));
        let taken = block_on(client.take_lock(&codec(), &holder, Ttl::For(Duration::from_secs(2))));
        assert!(taken.expect("answered").0.outcome.newest);

        block_on(servers.sleep(1_900));
        assert_eq!(block_on(client.release_lock(&holder)), Ok(true), "{stall_ms}");
    }
}

#[test]
fn add_raises_instead_of_failing_if_another_client_has_incremented_its_value() {
    let (servers, noticing, unaware) = fleet(2, 2);
    let counting = Rc::new(connect(&servers, 2));
    cut_off(&noticing, &[DECIDER]);
    set(&noticing, "other", 1);

    servers.after_round_trip(move |servers| abandon_sum(servers, &counting, "visits"));
    let (bytes, form) = codec().counter(key("visits"), 1);
    let put = Write::put(
        key("visits"),
        unaware.backend.next_timestamp(),
        Value::stored(&bytes, form),
    );
    let added = block_on(unaware.write(put.only(Condition::IfAbsent).by_clock(true), &WriteOptions::default()));
    assert!(matches!(added, Err(Error::Quorum { .. })), "{added:?}");
}

/// Once an undo has removed the value 10 from the former decider, copies it to the new one as a repair would. `then`
/// gets its timestamp.
fn bring_back(servers: &Direct, mut decision: Option<Record<'static>>, then: impl FnOnce(Timestamp) + 'static) {
    servers.after_round_trip(move |servers| {
        if numbers(servers, "visits")[DECIDER] == Some(10) {
            decision = held(servers, DECIDER, "visits");
        } else if let Some(decision) = decision {
            let timestamp = decision.header.version.timestamp;
            let copy = PutRequest::copy(b"visits".into(), decision, None, None);
            servers.servers.borrow_mut()[FOLLOWER].answer(Request::Put(copy), servers.now_us());
            return then(timestamp);
        }
        bring_back(servers, decision, then);
    });
}

#[test]
fn undone_increment_of_a_new_counter_counts_once_although_a_repair_brings_it_back() {
    let (servers, noticing, unaware) = fleet(2, 2);
    servers.servers.borrow_mut()[FOLLOWER].hints_max = 0;
    cut_off(&noticing, &[DECIDER]);
    assert!(add(&noticing, "other"));

    bring_back(&servers, None, |_| {});
    let sum = block_on(unaware.increment(&codec(), key("visits"), 10, Some(Ttl::Forever), None));
    assert!(matches!(sum, Err(Error::Quorum { .. })), "{sum:?}");
    assert_eq!(number(&unaware, "visits"), Some(10));
}

#[test]
fn undone_swap_raises_instead_of_returning_false_if_another_client_has_already_swapped_its_value() {
    let (servers, noticing, unaware) = fleet(2, 2);
    set(&noticing, "visits", 0);
    let seen = read(&unaware, "visits").expect("stored").header.version.timestamp;
    cut_off(&noticing, &[DECIDER]);
    assert!(add(&noticing, "other"));

    bring_back(&servers, None, move |copied| {
        assert!(write(&noticing, "visits", 11, Condition::IfNothingSince(copied)));
    });
    tick(&unaware);
    let (bytes, form) = codec().counter(key("visits"), 10);
    let timestamp = unaware.backend.next_timestamp();
    let put = Write::put(key("visits"), timestamp, Value::stored(&bytes, form));
    let swap = put.only(Condition::IfNothingSince(seen)).by_clock(true);
    let swapped = block_on(unaware.write(swap, &WriteOptions::default()));

    assert_eq!(numbers(&servers, "visits")[FOLLOWER], Some(11));
    assert!(matches!(swapped, Err(Error::Quorum { .. })), "{swapped:?}");
}

#[test]
fn increment_of_a_frozen_client_is_not_stored_after_a_later_removes_tombstone_has_expired() {
    let (servers, frozen, other) = fleet(2, 2);
    set(&other, "visits", 0);

    let writer = Rc::clone(&other);
    servers.after_round_trip(move |servers| {
        block_on(writer.remove_by_clock(key("visits"), None)).expect("removed");
        block_on(servers.sleep(3_601_000));
    });
    let sum = incr(&frozen, "visits");
    assert!(matches!(sum, Ok(1) | Err(Error::Quorum { .. })), "{sum:?}");
    assert_eq!(numbers(&servers, "visits"), [None; 2]);
}

#[test]
fn increment_of_a_slow_client_reaches_both_replicas() {
    let (servers, slow, _) = fleet(2, 2);
    set(&slow, "visits", 0);

    servers.after_round_trip(|servers| block_on(servers.sleep(1_200)));
    assert_eq!(incr(&slow, "visits"), Ok(1));
    assert_eq!(numbers(&servers, "visits"), [Some(1); 2]);
}

#[test]
fn touch_does_not_spread_an_abandoned_decision() {
    for round in 0..4 {
        let (servers, noticing, unaware) = fleet(2, 2);
        let toucher = connect(&servers, 2);
        let name = &format!("visits:{round}");
        set(&noticing, name, 0);
        cut_off(&noticing, &[DECIDER]);
        assert_eq!([(); 2].map(|()| incr(&noticing, name)), [1, 2].map(Ok));
        abandon_sum(&servers, &unaware, name);

        assert_eq!(
            block_on(toucher.touch(key(name), Ttl::For(Duration::from_secs(60)))),
            Ok(true)
        );
        assert_eq!(number(&noticing, name), Some(2));
    }
}

/// Touches a value that no call removes, with `interruption` after each round trip in turn. The touch must raise at
/// least once, and never report a miss.
fn assert_touch_succeeds_or_raises(prepare: fn(&Direct, &FleetClient), interruption: fn(&Direct, &FleetClient)) {
    let mut raised = 0;
    for round_trips in 0..7 {
        let (servers, toucher, other) = fleet(2, 2);
        set(&other, "visits", 7);
        prepare(&servers, &toucher);

        interrupt_after(&servers, round_trips, move |servers| interruption(servers, &other));
        match block_on(toucher.touch(key("visits"), Ttl::For(Duration::from_secs(60)))) {
            Err(Error::Quorum { .. }) => raised += 1,
            Err(Error::NoLiveNode) => {}
            touched => assert_eq!(touched, Ok(true), "after {round_trips} round trips"),
        }
    }
    assert!(raised > 0, "in some orders, no decider can take the touch");
}

#[test]
fn touch_reports_no_miss_if_a_restarted_server_takes_over_from_another() {
    assert_touch_succeeds_or_raises(
        |servers, toucher| {
            servers.restart(FOLLOWER, |_| {});
            servers.restart(DECIDER, |_| {});
            cut_off(toucher, &[]);
        },
        |_, other| {
            cut_off(other, &[DECIDER]);
            add(other, "lock");
        },
    );
}

#[test]
fn touch_reports_no_miss_if_it_loses_to_a_put_and_the_decider_then_dies() {
    assert_touch_succeeds_or_raises(
        |_, toucher| cut_off(toucher, &[FOLLOWER]),
        |servers, other| {
            set(other, "visits", 8);
            servers.fail_after(DECIDER, 1);
        },
    );
}

/// Gives "visits" a new value with a tag.
fn set_tagged(client: &FleetClient) {
    const TAG: &str = "dcc:tag:counters";
    if read(client, TAG).is_none() {
        set(client, TAG, 1);
    }
    let generation = read(client, TAG).expect("stored").header.version.timestamp;
    let tags = tags::write([(TAG.as_bytes(), generation)]);

    tick(client);
    let value = Value::new(b"1").expect("valid");
    let put = Write::put(key("visits"), client.backend.next_timestamp(), value).by_clock(true);
    block_on(client.put(&codec(), put, &tags, None)).expect("written");
}

#[test]
fn touch_reports_no_miss_if_it_loses_to_a_tagged_put_and_the_decider_dies_before_its_last_read() {
    assert_touch_succeeds_or_raises(
        |_, toucher| cut_off(toucher, &[FOLLOWER]),
        |servers, other| {
            set_tagged(other);
            servers.fail_after(DECIDER, 2);
        },
    );
}

#[test]
fn touch_of_a_tagged_value_reports_no_miss_if_its_request_expires() {
    assert_touch_succeeds_or_raises(
        |_, toucher| {
            set_tagged(toucher);
            cut_off(toucher, &[FOLLOWER]);
        },
        |servers, _| block_on(servers.sleep(1_500)),
    );
}

/// Has `other` extend and shorten the TTL of "visits" after each round trip.
fn keep_touching(servers: &Direct, other: FleetClient) {
    servers.after_round_trip(move |servers| {
        for seconds in [90, 80, 70] {
            let touched = block_on(other.touch(key("visits"), Ttl::For(Duration::from_secs(seconds))));
            assert_eq!(touched, Ok(true));
        }
        keep_touching(servers, other);
    });
}

#[test]
fn touch_succeeds_if_it_loses_to_another_touch_of_a_tagged_value() {
    let (servers, toucher, other) = fleet(2, 2);
    set_tagged(&other);

    keep_touching(&servers, other);
    let touched = block_on(toucher.touch(key("visits"), Ttl::For(Duration::from_secs(60))));
    assert_eq!(touched, Ok(true));
}

#[test]
fn touch_succeeds_if_it_loses_to_the_put_of_a_tagged_value() {
    for round_trips in 0..5 {
        let (servers, toucher, other) = fleet(2, 2);
        set(&other, "visits", 7);
        cut_off(&toucher, &[FOLLOWER]);

        interrupt_after(&servers, round_trips, move |_| set_tagged(&other));
        let touched = block_on(toucher.touch(key("visits"), Ttl::For(Duration::from_secs(60))));
        assert_eq!(touched, Ok(true), "after {round_trips} round trips");
    }
}

#[test]
fn counter_is_kept_if_a_put_loses_to_an_increment_that_is_then_undone() {
    let (servers, writer, counting) = fleet(2, 2);
    set(&writer, "visits", 0);
    tick(&writer);
    let called = writer.backend.next_timestamp();
    abandon_sum(&servers, &counting, "visits");

    // The sum is replaced with the other replica's record before the put repairs the key.
    servers.after_round_trip(|servers| {
        let sum = held(servers, DECIDER, "visits").expect("a sum");
        let record = held(servers, FOLLOWER, "visits").expect("the put");
        let discard = Request::DeleteUpTo(b"visits"[..].into(), sum.header);
        let copy = Request::Put(PutRequest::copy(b"visits"[..].into(), record, None, None));
        for request in [discard, copy] {
            servers.servers.borrow_mut()[DECIDER].answer(request, servers.now_us());
        }
    });
    let (bytes, form) = codec().counter(key("visits"), 100);
    let put = Write::put(key("visits"), called, Value::stored(&bytes, form));
    let outcome = block_on(writer.write(put, &WriteOptions::default()));

    assert!(!outcome.expect("answered").newest);
    assert_eq!(numbers(&servers, "visits"), [Some(100); 2]);
}

#[test]
fn holder_of_a_lock_reads_a_write_that_a_replica_has_missed() {
    for stalled in [DECIDER, FOLLOWER] {
        let (_, noticing, unaware) = fleet(2, 2);
        set(&noticing, "stock", 1);
        cut_off(&noticing, &[stalled]);
        set(&noticing, "stock", 2);

        unaware.backend.shared().freshness.note_lock();
        assert_eq!(number(&unaware, "stock"), Some(2));
    }
}

#[test]
fn put_does_not_overwrite_an_increment_of_its_value_made_before_the_put_stores_its_hint() {
    let (servers, writer, other) = fleet(2, 2);
    set(&writer, "visits", 0);
    cut_off(&other, &[DECIDER]);
    writer.backend.transport().cut_off_from.replace(vec![DECIDER]);

    servers.after_round_trip(move |_| assert_eq!(incr(&other, "visits"), Ok(101)));
    set(&writer, "visits", 100);
    assert_eq!(number(&writer, "visits"), Some(101));
}

#[test]
fn put_is_stored_although_a_later_write_overtakes_it_and_a_third_replica_is_silent() {
    const COORDINATOR: usize = 2;
    let (servers, writer, other) = fleet(3, 3);
    let called = writer.backend.next_timestamp();
    set(&other, "visits", 101);

    // The later write reaches the coordinator after the put, and the other replicas before it.
    let later = held(&servers, COORDINATOR, "visits").expect("stored");
    let forget = Request::DeleteUpTo(b"visits"[..].into(), later.header);
    servers.servers.borrow_mut()[COORDINATOR].answer(forget, servers.now_us());
    servers.after_round_trip(|servers| {
        let copy = PutRequest::copy(b"visits"[..].into(), later, None, None);
        servers.servers.borrow_mut()[COORDINATOR].answer(Request::Put(copy), servers.now_us());
    });
    writer.backend.transport().cut_off_from.replace(vec![0]);

    let put = Write::put(key("visits"), called, Value::new(b"100").expect("valid"));
    let outcome = block_on(writer.write(put.by_clock(true), &WriteOptions::default()));
    assert!(outcome.expect("answered").newest, "a retry would undo the later write");
    assert_eq!(number(&writer, "visits"), Some(101));
}

#[test]
fn put_that_only_the_former_decider_has_applied_is_not_acknowledged() {
    let (servers, noticing, unaware) = fleet(2, 2);
    set(&noticing, "visits", 0);
    tick(&noticing);
    let called = unaware.backend.next_timestamp();
    cut_off(&noticing, &[DECIDER]);
    assert_eq!(incr(&noticing, "visits"), Ok(1));

    // The former decider has a newer record by the time that it is asked again.
    servers.after_round_trip(|servers| {
        let sum = held(servers, FOLLOWER, "visits").expect("a sum");
        let copy = PutRequest::copy(b"visits"[..].into(), sum, None, None);
        servers.servers.borrow_mut()[DECIDER].answer(Request::Put(copy), servers.now_us());
    });
    let put = Write::put(key("visits"), called, Value::new(b"100").expect("valid"));
    let outcome = block_on(unaware.write(put.by_clock(true), &WriteOptions::default()));
    assert!(!outcome.expect("answered").newest);
}

#[test]
fn delete_never_loses_to_a_replace() {
    for is_numbered in [false, true] {
        let (servers, deleter, replacer) = fleet(2, 2);
        let next = move |client: &FleetClient, version| {
            if is_numbered {
                version
            } else {
                client.backend.next_timestamp().get() + version * 10
            }
        };
        put(&deleter, "session", "old", next(&deleter, 1)).expect("written");
        let seen = read(&deleter, "session").expect("stored").header.version.timestamp;

        // No time passes, so the write times do not tell the replace from a later put.
        servers.after_round_trip(move |_| {
            let timestamp = at(next(&replacer, 2));
            let replace = Write::put(key("session"), timestamp, Value::new(b"new").expect("valid"));
            block_on(replacer.write(replace.only(Condition::IfNothingSince(seen)), &WriteOptions::default()))
                .expect("answered");
        });
        assert!(
            block_on(deleter.remove_by_clock(key("session"), None))
                .expect("answered")
                .was_live
        );
        assert!(read(&deleter, "session").is_none());
    }
}

#[test]
fn repair_by_a_frozen_client_restores_no_removed_value_after_its_tombstone_has_expired() {
    for round_trips in 0..12 {
        let (servers, frozen, other) = fleet(2, 2);
        put(&other, "price", "old", 1).expect("written");
        servers.restart(FOLLOWER, |server| server.memory = Memory::default());
        block_on(frozen.backend.heartbeat());

        let writer = Rc::clone(&other);
        interrupt_after(&servers, round_trips, move |servers| {
            block_on(writer.sync()).expect("open");
            remove(&writer, "price", 2).expect("removed");
            block_on(servers.sleep(3_601_000));
        });
        block_on(frozen.backend.fleet.repair(false));

        block_on(other.sync()).expect("open");
        assert!(get(&other, "price").is_err(), "after {round_trips} round trips");
    }
}

#[test]
fn touch_of_a_frozen_client_does_not_land_after_a_later_write_has_expired() {
    for round_trips in 0..4 {
        let (servers, frozen, other) = fleet(2, 2);
        put(&other, "price", "old", 1).expect("written");
        // A replica that is not live makes the touch write the whole value.
        servers.restart(FOLLOWER, |server| server.memory = Memory::default());
        block_on(frozen.backend.heartbeat());

        let writer = Rc::clone(&other);
        interrupt_after(&servers, round_trips, move |servers| {
            block_on(writer.sync()).expect("open");
            remove(&writer, "price", 2).expect("removed");
            block_on(servers.sleep(3_601_000));
        });
        let touched = block_on(frozen.touch(key("price"), Ttl::For(Duration::from_secs(86_400))));
        assert!(matches!(touched, Ok(_) | Err(Error::Quorum { .. })));

        block_on(other.sync()).expect("open");
        assert!(get(&other, "price").is_err(), "after {round_trips} round trips");
    }
}

#[test]
fn increment_or_add_takes_effect_once_if_the_decider_changes_after_all_replicas_have_restarted() {
    for is_lock in [false, true] {
        let (servers, noticing, unaware) = fleet(2, 2);
        set(&noticing, "visits", 7);
        for (server, run) in servers.servers.borrow_mut().iter_mut().zip([101, 103]) {
            server.start(run);
        }
        cut_off(&unaware, &[]);
        cut_off(&noticing, &[DECIDER]);

        // The role moves between the decision and its copy.
        assert!(add(&noticing, "other"));
        if is_lock {
            assert!(add(&unaware, "lock"));
            assert!(!add(&noticing, "lock"));
        } else {
            assert_eq!(incr(&unaware, "visits"), Ok(8));
            assert_eq!(numbers(&servers, "visits"), [Some(8); 2]);
        }
    }
}

#[test]
fn failed_set_is_not_sent_again_after_its_retry_was_stored_and_incremented() {
    let (_, client, other) = fleet(1, 1);
    set(&client, "visits", 1);
    cut_off(&client, &[0]);
    tick(&client);

    let call = FailedCall {
        kind: CallKind::Set,
        since_us: client.backend.now_us(),
        may_have_arrived: false,
    };
    let (bytes, form) = codec().counter(key("visits"), 7);
    let put = Write::put(
        key("visits"),
        client.backend.next_timestamp(),
        Value::stored(&bytes, form),
    );
    let written = block_on(client.write(put.by_clock(true), &WriteOptions::default()));
    assert!(matches!(written, Err(Error::NoLiveNode)));

    cut_off(&client, &[]);
    second(&client);
    block_on(client.recover());
    assert_eq!(incr(&other, "visits"), Ok(8));
    assert_eq!(
        block_on(client.are_settled(&[key("visits")], call)),
        Ok(vec![Settlement::Settled])
    );
}

#[test]
fn failed_set_is_not_sent_again_when_a_later_set_of_its_process_fails_too() {
    let (_, client, other) = fleet(1, 1);
    let call = FailedCall {
        kind: CallKind::Set,
        since_us: client.backend.now_us(),
        may_have_arrived: true,
    };
    set(&client, "visits", 7);
    assert_eq!(incr(&other, "visits"), Ok(8));

    cut_off(&client, &[0]);
    tick(&client);
    let later = Write::put(
        key("visits"),
        client.backend.next_timestamp(),
        Value::new(b"0").expect("valid"),
    );
    assert!(block_on(client.write(later.by_clock(true), &WriteOptions::default())).is_err());
    cut_off(&client, &[]);

    let is_settled = || block_on(client.are_settled(&[key("visits")], call));
    assert_eq!(is_settled(), Err(Error::NoLiveNode));
    block_on(client.recover());
    assert_eq!(is_settled(), Ok(vec![Settlement::Settled]));
}

#[test]
fn failed_set_is_not_sent_again_after_its_process_has_retried_a_later_delete() {
    for increments in 0..2 {
        let (_, client, other) = fleet(1, 1);
        set(&client, "visits", 1);
        cut_off(&client, &[0]);
        tick(&client);

        let call = FailedCall {
            kind: CallKind::Set,
            since_us: client.backend.now_us(),
            may_have_arrived: true,
        };
        let put = Write::put(
            key("visits"),
            client.backend.next_timestamp(),
            Value::new(b"7").expect("valid"),
        );
        assert!(block_on(client.write(put.by_clock(true), &WriteOptions::default())).is_err());
        tick(&client);
        assert!(block_on(client.remove_by_clock(key("visits"), None)).is_err());
        // The delete's tombstone then takes the timestamp of the sum.
        for _ in 0..increments {
            assert_eq!(incr(&other, "visits"), Ok(2));
        }

        cut_off(&client, &[]);
        second(&client);
        block_on(client.recover());
        assert_eq!(read(&client, "visits"), None);
        // The put has lost to the delete, which its next retry finds out.
        block_on(client.recover());
        assert_eq!(
            block_on(client.are_settled(&[key("visits")], call)),
            Ok(vec![Settlement::Settled])
        );
    }
}

#[test]
fn old_value_does_not_return_if_its_overwrite_expires_on_a_stand_in_that_lost_its_hints() {
    let (servers, client, _) = fleet(2, 1);
    set(&client, "price", 1);
    let owner = usize::from(held(&servers, 1, "price").is_some());
    cut_off(&client, &[owner]);

    for number in 0..400 {
        set(&client, &format!("page:{number}"), 0);
    }
    let lifetime = Lifetime::new(client.backend.now_ms(), Some(Duration::from_millis(50)));
    let value = Value::new(b"2").expect("valid");
    let brief = Write::put_expiring(key("price"), client.backend.next_timestamp(), value, lifetime);
    block_on(client.write(brief.by_clock(true), &WriteOptions::default())).expect("written");
    (0..3).for_each(|_| second(&client));

    cut_off(&client, &[]);
    block_on(client.backend.fleet.repair(false));
    (0..5).for_each(|_| second(&client));
    assert_eq!(
        held(&servers, owner, "price").and_then(|held| counter::number_of(&held.value)),
        None
    );
    assert_eq!(read(&client, "price"), None);
}

#[test]
fn old_value_does_not_return_if_its_overwrite_expires_on_a_joining_server_that_lost_its_hints() {
    let (servers, client, _) = fleet(1, 1);
    servers.add();
    block_on(client.backend.fleet.add_server("sim:1", 1)).expect("a majority");
    let is_moving = |name: &String| client.backend.fleet.view().owners(key(name).hash()).count() == 2;
    let name = &(0..)
        .map(|number| format!("price:{number}"))
        .find(is_moving)
        .expect("endless");
    set(&client, name, 1);
    tick(&client);

    // The write itself finds out that the replica is unreachable.
    client.backend.transport().cut_off_from.replace(vec![0]);
    let lifetime = Lifetime::new(client.backend.now_ms(), Some(Duration::from_millis(50)));
    let value = Value::new(b"2").expect("valid");
    let brief = Write::put_expiring(key(name), client.backend.next_timestamp(), value, lifetime);
    block_on(client.write(brief.by_clock(true), &WriteOptions::default())).expect("written");
    for page in (0..).map(|number| format!("page:{number}")).filter(is_moving).take(200) {
        set(&client, &page, 0);
    }
    block_on(servers.sleep(2_000));

    cut_off(&client, &[]);
    (0..8).for_each(|_| second(&client));
    assert_eq!(read(&client, name), None);
}

#[test]
fn server_keeps_its_values_if_the_hints_of_generation_keys_overflow() {
    let (servers, client, _) = fleet(2, 1);
    let names_on = |server, prefix: &str, count| {
        let names = (0..).map(|number| format!("{prefix}:{number}"));
        let owned = names.filter(|name| client.backend.first_owner(key(name)) == server);
        owned.take(count).collect::<Vec<_>>()
    };
    let sessions = names_on(0, "session", 5);
    sessions.iter().for_each(|name| set(&client, name, 1));
    servers.servers.borrow_mut()[1].is_evicting = true;
    block_on(servers.sleep(2_000));

    cut_off(&client, &[0]);
    set(&client, &sessions[0], 2);
    names_on(1, "page", 300).iter().for_each(|name| set(&client, name, 1));

    cut_off(&client, &[]);
    assert_eq!(client.backend.fleet.view().missed(0).collect::<Vec<_>>(), [(1, None)]);
    for expected in [State::Behind, State::Live] {
        assert_eq!(client.backend.fleet.view().state(0), expected);
        let found: Vec<_> = sessions.iter().map(|name| number(&client, name)).collect();
        assert_eq!(found, [2, 1, 1, 1, 1].map(Some));
        second(&client);
    }
}

#[test]
fn swap_that_a_killed_client_has_left_on_the_decider_blocks_no_later_swap() {
    let (servers, killed, survivor) = fleet(3, 3);
    for cart in 0..12 {
        let name = format!("cart:{cart}");
        let seen = |client| Condition::IfNothingSince(read(client, &name).expect("stored").header.version.timestamp);
        set(&survivor, &name, 1);

        tick(&killed);
        cut_off(&killed, &[]);
        let value = Value::new(b"milk").expect("valid");
        let swap = Write::put(key(&name), killed.backend.next_timestamp(), value).only(seen(&killed));
        let cut_off_from = Rc::clone(&killed.backend.transport().cut_off_from);
        servers.after_round_trip(move |_| drop(cut_off_from.replace(vec![0, 1, 2])));
        let _ = block_on(killed.write(swap, &WriteOptions::default()));
        let has_swap = |&server: &usize| held(&servers, server, &name).is_some_and(|record| *record.value == *b"milk");
        assert_eq!((0..3).filter(has_swap).count(), 1);

        assert!((0..2).any(|_| write(&survivor, &name, 2, seen(&survivor))), "{name}");
    }
}

/// Its caller would store the value again.
#[test]
fn add_reports_success_although_a_concurrent_delete_removes_its_value_before_it_is_copied() {
    let (servers, adder, deleter) = fleet(3, 3);
    let value = Value::new(b"unused").expect("valid");
    let put = Write::put(key("voucher"), adder.backend.next_timestamp(), value);
    block_on(servers.sleep(200));

    // The delete was called 100 ms ago, and arrives between the decision and its copies.
    servers.after_round_trip(move |servers| {
        let now_us = servers.now_us.replace(servers.now_us.get() - 100_000);
        let removed = block_on(deleter.remove_by_clock(key("voucher"), None));
        assert!(removed.expect("answered").was_live);
        servers.now_us.set(now_us);
    });
    let added = block_on(adder.write(put.only(Condition::IfAbsent).by_clock(true), &WriteOptions::default()));

    assert!(added.expect("answered").newest);
    assert!(read(&adder, "voucher").is_none());
}
