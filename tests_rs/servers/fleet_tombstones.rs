//! Which tombstones a fleet's repair copies (rules 14 and 17), on modelled servers.

use dcc_core::system::block_on::block_on;
use dcc_model::value::Form;
use dcc_model::version::Version;
use dcc_remote::backend::Backend;
use dcc_remote::protocol::record::{Header, Record};
use dcc_remote::protocol::request::{PutRequest, Request};
use dcc_remote::protocol::transport::Transport;
use dcc_simulation::servers::direct::Direct;

use super::fills::store;
use super::fleet::{at, key, put, remove, second};
use super::fleet_decisions::{DECIDER, FOLLOWER, cut_off, fleet, held};

/// Drops the record as its expiry would.
fn expire(servers: &Direct, server: usize) {
    let request = Request::Delete(b"session".to_vec().into());
    servers.servers.borrow_mut()[server].answer(request, servers.now_us());
}

fn has_tombstone(servers: &Direct, server: usize) -> bool {
    held(servers, server, "session").is_some_and(|record| record.header.is_remove())
}

#[test]
fn scrub_does_not_renew_a_tombstone_that_has_expired_on_one_replica() {
    let (servers, client, _) = fleet(2, 2);
    remove(&client, "session", 2).expect("written");
    expire(&servers, DECIDER);

    for _ in 0..10 {
        second(&client);
    }
    assert!(!has_tombstone(&servers, DECIDER));
}

#[test]
fn scrub_copies_the_tombstone_of_a_half_finished_delete_only_after_a_delay() {
    let (servers, client, _) = fleet(2, 2);
    put(&client, "session", "valid", 1).expect("written");
    for _ in 0..5 {
        second(&client);
    }

    let header = Header::new(Version::remove(at(2)), client.backend.now_ms(), Form::Raw);
    let first_round = PutRequest::copy(b"session".to_vec().into(), Record::without_value(header), None, None);
    servers.servers.borrow_mut()[DECIDER].answer(Request::Put(first_round), servers.now_us());
    for _ in 0..5 {
        block_on(client.backend.repair_tick());
    }
    assert!(!has_tombstone(&servers, FOLLOWER));

    for _ in 0..5 {
        second(&client);
    }
    assert!(has_tombstone(&servers, FOLLOWER));
}

#[test]
fn fill_that_a_remove_has_cancelled_stays_cancelled_when_a_hint_rebuilds_an_older_tombstone() {
    let (servers, client, other) = fleet(2, 2);
    cut_off(&client, &[FOLLOWER]);
    remove(&client, "session", 2).expect("written");
    let mut fills = block_on(client.begin_fills(&[key("session")])).expect("open");
    cut_off(&client, &[]);

    remove(&other, "session", 3).expect("written");
    expire(&servers, DECIDER);
    expire(&servers, FOLLOWER);
    block_on(other.sync()).expect("open");
    assert!(has_tombstone(&servers, DECIDER));

    block_on(client.backend.heartbeat());
    assert!(!store(&client, fills.remove(0)));
}

#[test]
fn cancelled_fill_stays_cancelled_when_a_resync_copies_a_lagging_replicas_older_tombstone() {
    let (servers, client, other) = fleet(2, 2);
    servers.servers.borrow_mut()[DECIDER].hints_max = 0;
    remove(&client, "session", 2).expect("written");
    let mut fills = block_on(client.begin_fills(&[key("session")])).expect("open");

    cut_off(&other, &[FOLLOWER]);
    remove(&other, "session", 3).expect("written");
    expire(&servers, DECIDER);
    cut_off(&other, &[]);
    block_on(other.sync()).expect("open");
    assert!(has_tombstone(&servers, DECIDER));

    block_on(client.backend.heartbeat());
    assert!(!store(&client, fills.remove(0)));
}

#[test]
fn tombstone_has_a_new_write_time_after_each_handoff_that_rebuilds_it() {
    let (servers, client, _) = fleet(3, 3);
    cut_off(&client, &[1, 2]);
    remove(&client, "session", 2).expect("written");

    let [first, next] = [&[2][..], &[]].map(|unreachable| {
        for server in 0..3 {
            expire(&servers, server);
        }
        cut_off(&client, unreachable);
        for _ in 0..5 {
            second(&client);
        }
        held(&servers, 0, "session").expect("rebuilt").header.written_ms
    });
    assert!(first < next);
}
