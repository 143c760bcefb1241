//! The retries and replays of a journal, when other calls come before them or between their round trips.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use super::calls::{add, get, neighbour, new_put, put, try_put};
use super::connections::{TestClient, connect, fail, retry, step};
use super::dependencies::{generation, stamp, timestamp_of};
use super::recovery::{begin_fill, codec, connect_to_fleet, key, settle, store_result};
use dcc_core::store::operations::IncrementOutcome;
use dcc_core::system::block_on::block_on;
use dcc_model::lifetime::Ttl;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;
use dcc_remote::backend::{Backend, Lookup, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::protocol::record::digest_of_sum;
use dcc_remote::protocol::request::{Request, Response};
use dcc_remote::protocol::transport::Transport;
use dcc_simulation::servers::direct::Direct;

fn two_clients(count: usize) -> (Direct, TestClient, TestClient) {
    let servers = Direct::new(count);
    let client = connect(&servers);
    let other = connect(&servers);
    settle(&client);
    settle(&other);
    (servers, client, other)
}

/// Creates the generation key of [`key`], as a computation does that has used it.
fn depend_on_key(client: &TestClient) {
    assert!(stamp(client, timestamp_of(client, key()), 0).is_some());
    block_on(client.backend.transport().sleep(10));
}

/// Fails a put of [`key`], and runs `interruption` between its retry's inspection and that retry's write.
fn interrupt_retried_put(client: &TestClient, interruption: impl FnOnce()) {
    block_on(client.backend.transport().sleep(10));
    fail(client, try_put(client, key(), "failed"));

    let mut recovery = pin!(client.recover());
    assert!(step(recovery.as_mut()));
    interruption();
    block_on(recovery);
}

/// Deletes [`key`] on the only server, whose reply is lost.
fn delete_without_reply(servers: &Direct, client: &TestClient) {
    let servers = servers.clone();
    client.backend.transport().intercept(move |server, request| {
        let Request::Put(_) = request else { return None };
        servers.servers.borrow_mut()[server].answer(request.clone(), servers.now_us());
        Some(Response::Done)
    });
    assert!(block_on(client.remove_by_clock(key(), None)).is_err());
    client.backend.transport().stop_intercepting();
}

fn increment(client: &TestClient) -> i64 {
    match block_on(client.increment(&codec(), key(), 1, Some(Ttl::Forever), None)) {
        Ok(IncrementOutcome::Sum(sum)) => sum,
        _ => panic!("the server adds to the counter"),
    }
}

#[test]
fn retry_of_a_delete_whose_reply_was_lost_spares_a_counter_created_since() {
    // After a stall, a server can run an earlier call after a later one.
    for earlier_us in [0, 100_000] {
        let (servers, client, other) = two_clients(1);
        block_on(servers.sleep(200));
        delete_without_reply(&servers, &client);

        servers.now_us.set(servers.now_us.get() - earlier_us);
        assert_eq!(increment(&other), 1);
        block_on(servers.sleep(200));
        assert_eq!(increment(&other), 2);

        settle(&client);
        settle(&other);
        assert_eq!(increment(&other), 3, "called {earlier_us} us earlier");
    }
}

#[test]
fn retry_of_an_unsent_delete_removes_an_earlier_counter_although_it_was_incremented_since() {
    let (servers, client, other) = two_clients(1);
    assert_eq!(increment(&other), 1);
    fail(&client, client.remove_by_clock(key(), None));
    block_on(servers.sleep(10));
    assert_eq!(increment(&other), 2);

    settle(&client);
    assert_eq!(get(&other, key()), None);
}

#[test]
fn retried_put_overwrites_an_older_value_that_arrives_during_the_retry() {
    let (servers, client, other) = two_clients(1);
    block_on(other.remove_by_clock(key(), None)).expect("removed");
    block_on(servers.sleep(10));
    let earlier = new_put(&other, key(), "earlier");

    interrupt_retried_put(&client, || {
        let outcome = block_on(other.write(earlier, &WriteOptions::default()));
        assert!(outcome.expect("answered").newest);
    });

    settle(&client);
    assert_eq!(get(&other, key()).as_deref(), Some("failed"));
}

#[test]
fn retried_put_replaces_a_result_that_is_stored_meanwhile() {
    let (servers, client, other) = two_clients(1);
    block_on(other.remove_by_clock(key(), None)).expect("removed");
    block_on(servers.sleep(10));
    let end_fill = begin_fill(&other);

    interrupt_retried_put(&client, || assert!(end_fill(&other)));

    settle(&client);
    assert_eq!(get(&other, key()).as_deref(), Some("failed"));
}

#[test]
fn read_that_overlaps_the_retry_of_a_clear_returns_no_cleared_value() {
    let (_, client, _) = two_clients(1);
    put(&client, key(), "old");
    fail(&client, client.clear());

    let mut read = pin!(client.read(key()));
    assert!(step(read.as_mut()));
    block_on(client.recover());

    assert!(!client.backend.shared().journal.needs_clear());
    assert!(matches!(block_on(read), Ok(Lookup::Miss(_))));
}

#[test]
fn clear_that_one_shard_has_missed_hides_its_older_values() {
    for down in 0..2 {
        let (servers, client, other) = two_clients(2);
        put(&client, key(), "old");
        servers.servers.borrow_mut()[down].is_up = false;
        assert!(block_on(client.clear()).is_err());
        servers.servers.borrow_mut()[down].is_up = true;

        block_on(other.backend.heartbeat());

        assert_eq!(get(&other, key()), None);
    }
}

#[test]
fn dependent_results_are_invalidated_when_a_fill_makes_the_retry_of_a_failed_put_unnecessary() {
    let (servers, client, other) = two_clients(1);
    store_result(&other);
    depend_on_key(&other);
    fail(&client, try_put(&client, key(), "failed"));

    block_on(servers.sleep(10));
    store_result(&client);
    settle(&client);

    assert_eq!(generation(&other), None);
}

#[test]
fn dependent_results_stay_invalid_throughout_the_retry_of_a_failed_put() {
    let (_, client, other) = two_clients(1);
    store_result(&other);
    depend_on_key(&other);
    fail(&client, try_put(&client, key(), "failed"));

    let mut recovery = pin!(client.recover());
    while step(recovery.as_mut()) {
        assert_eq!(generation(&client), None);
    }
    assert_eq!(generation(&other), None);
}

#[test]
fn retried_put_invalidates_dependent_results_although_another_key_of_its_server_is_unreachable() {
    let (_, client, other) = two_clients(2);
    store_result(&other);
    depend_on_key(&other);
    fail(&client, try_put(&client, key(), "failed"));
    fail(&client, try_put(&client, neighbour(), "failed"));

    let is_migrating = |request: &Request<'_>| matches!(request, Request::Head(name) if **name == *neighbour().bytes());
    let transport = client.backend.transport();
    transport.intercept(move |_, request| is_migrating(request).then(|| retry("TRYAGAIN")));
    block_on(client.recover());

    assert!(client.backend.shared().journal.has_work());
    assert_eq!(generation(&other), None);
}

#[test]
fn add_returns_false_while_the_same_clients_failed_put_of_the_key_awaits_its_retry() {
    let (_, client, _) = two_clients(2);
    put(&client, key(), "old");
    fail(&client, try_put(&client, key(), "failed"));

    let is_retry = |request: &Request<'_>| matches!(request, Request::Put(put) if *put.record.value == *b"failed");
    let transport = client.backend.transport();
    transport.intercept(move |_, request| is_retry(request).then(|| retry("TRYAGAIN")));

    assert_eq!(add(&client, key()), Ok(false));
    assert!(client.backend.shared().journal.has_work());
    assert_eq!(get(&client, key()).as_deref(), Some("failed"));
}

#[test]
fn late_touch_does_not_expire_a_newer_value() {
    let (servers, client, other) = two_clients(1);
    put(&other, key(), "old");
    let held_back = Rc::new(RefCell::new(None));
    let touch = Rc::clone(&held_back);
    client.backend.transport().intercept(move |_, request| {
        matches!(request, Request::Edit(..)).then(|| {
            touch.replace(Some(request.clone()));
            retry("TRYAGAIN")
        })
    });
    let _ = block_on(client.touch(key(), Ttl::For(Duration::from_secs(1))));

    put(&other, key(), "new");
    let touch = held_back.take().expect("sent");
    servers.servers.borrow_mut()[0].answer(touch, servers.now_us());

    settle(&other);
    assert_eq!(get(&other, key()).as_deref(), Some("new"));
}

/// Of two values with one timestamp, the one that expires later wins. So each pair has the winner's digest on either side.
const TIED_VALUES: [[&str; 2]; 2] = [["one", "other"], ["other", "one"]];

fn tied_put<'a>(client: &Client<impl Backend>, timestamp: Timestamp, value: &'a str, ttl_s: u64) -> Write<'a> {
    let lifetime = client.lifetime_from_now(Ttl::For(Duration::from_secs(ttl_s)));
    Write::put_expiring(key(), timestamp, Value::new(value.as_bytes()).expect("valid"), lifetime)
}

fn store_tied(client: &Client<impl Backend>, value: &str, ttl_s: u64) {
    let put = tied_put(client, Timestamp::new(30).expect("in range"), value, ttl_s);
    assert!(
        block_on(client.write(put, &WriteOptions::default()))
            .expect("answered")
            .newest
    );
}

#[test]
fn replayed_put_spares_a_value_with_the_same_timestamp_and_a_later_expiry() {
    for [loser, winner] in TIED_VALUES {
        let servers = Direct::new(2);
        let client = connect_to_fleet(&servers);
        store_tied(&client, loser, 100);
        store_tied(&connect_to_fleet(&servers), winner, 200);

        // The restart of any server makes a fleet's client replay its journal.
        servers.restart(1 - usize::from(client.backend.first_owner(key())), |_| {});
        settle(&client);

        assert_eq!(get(&client, key()).as_deref(), Some(winner));
    }
}

#[test]
fn replayed_put_replaces_a_value_with_the_same_timestamp_and_an_earlier_expiry() {
    for [loser, winner] in TIED_VALUES {
        let (servers, client, other) = two_clients(1);
        store_tied(&other, loser, 100);
        let snapshot = servers.servers.borrow()[0].memory.clone();
        store_tied(&client, winner, 200);

        servers.restart(0, |server| server.memory = snapshot);
        settle(&client);

        assert_eq!(get(&client, key()).as_deref(), Some(winner));
    }
}

#[test]
fn retried_put_spares_a_value_with_the_same_clock_timestamp_and_a_later_expiry() {
    for [loser, winner] in TIED_VALUES {
        let (_, client, other) = two_clients(1);
        let timestamp = client.backend.next_timestamp();
        let options = WriteOptions::default();
        fail(
            &client,
            client.write(tied_put(&client, timestamp, loser, 100).by_clock(true), &options),
        );
        block_on(other.write(tied_put(&other, timestamp, winner, 200).by_clock(true), &options)).expect("answered");

        settle(&client);

        assert_eq!(get(&other, key()).as_deref(), Some(winner));
    }
}

#[test]
fn put_with_the_timestamp_of_an_increment_is_rejected_and_leaves_the_counter_unchanged() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    let put = tied_put(&client, client.backend.next_timestamp(), "0", 100).by_clock(true);
    let mut sum = put;
    sum.version.digest = digest_of_sum(17);

    let outcomes = [sum, put].map(|write| block_on(client.write(write, &WriteOptions::default())));
    assert_eq!(outcomes.map(|outcome| outcome.expect("answered").newest), [true, false]);

    let held = block_on(client.header(key())).expect("answered");
    assert_eq!(held.map(|held| held.version), Some(sum.version));
}
