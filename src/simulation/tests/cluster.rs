//! Quarantines, epochs and clears on a cluster whose nodes restart, redirect or refuse requests.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;

use super::calls::{add, get, neighbour, owner_of, put};
use super::connections::{TestClient, connect, new_client, retry, step};
use super::recovery::{key, settle, store_result};
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Miss;
use dcc_remote::backend::{Backend, Lookup, ServerState};
use dcc_remote::deployment::Seeds;
use dcc_remote::protocol::durability::{Persistence, Promotion, Replication};
use dcc_remote::protocol::member::State;
use dcc_remote::protocol::request::{Request, Response};
use dcc_simulation::servers::direct::Direct;

/// A cluster of the first two servers with a result under [`key`], and its client.
fn with_result(count: usize) -> (Direct, TestClient) {
    let servers = Direct::new(count);
    let client = connect(&servers);
    settle(&client);
    store_result(&client);
    settle(&client);
    (servers, client)
}

/// Answers a client's reads of the metadata keys with this error, through three seconds of heartbeats.
fn refuse_metadata(client: &TestClient, error: &'static str) {
    let transport = client.backend.transport();
    transport.intercept(move |_, request| {
        matches!(request, Request::ReadClearState(_) | Request::ReadEpoch(_)).then(|| retry(error))
    });
    settle(client);
    transport.stop_intercepting();
}

#[test]
fn first_read_after_a_long_clusterdown_starts_the_quarantine() {
    let (_, client) = with_result(2);
    refuse_metadata(&client, "CLUSTERDOWN");

    assert_eq!(get(&client, key()), None);

    settle(&client);
    assert_eq!(get(&client, key()).as_deref(), Some("result"));
}

#[test]
fn migrating_metadata_key_starts_no_quarantine() {
    let (_, client) = with_result(2);
    refuse_metadata(&client, "TRYAGAIN");

    assert_eq!(get(&client, key()).as_deref(), Some("result"));
}

#[test]
fn half_migrated_slot_does_not_mark_its_primary_as_down() {
    let (_, client) = with_result(2);
    put(&client, neighbour(), "value");
    let is_migrating = |request: &Request<'_>| matches!(request, Request::Read(name) if **name == *key().bytes());
    let transport = client.backend.transport();
    transport.intercept(move |_, request| is_migrating(request).then(|| retry("TRYAGAIN")));

    assert_eq!(get(&client, key()), None);
    assert_eq!(get(&client, neighbour()).as_deref(), Some("value"));
}

#[test]
fn client_learns_of_a_clear_while_clear_records_migrate() {
    for is_new in [false, true] {
        let servers = Direct::new(3);
        let clearer = connect(&servers);
        let running = connect(&servers);
        put(&clearer, key(), "old");
        block_on(clearer.clear()).expect("stored");

        // The third server has imported the clear record of the key's primary.
        let memory = servers.servers.borrow()[owner_of(key())].memory.clone();
        servers.servers.borrow_mut()[2].memory = memory;
        let reader = if is_new {
            new_client(&servers, Seeds::Server("0".into()))
        } else {
            running
        };
        reader.backend.transport().intercept(|server, request| {
            let reads_record = matches!(request, Request::ReadClearState(_) | Request::ReadClearRecord(_));
            (reads_record && server < 2).then(|| Response::Ask("2".into()))
        });
        block_on(reader.backend.heartbeat());

        assert_eq!(get(&reader, key()), None);
        assert_eq!(reader.backend.last_clear(), clearer.backend.last_clear());
    }
}

#[test]
fn undecided_epoch_of_one_shard_fails_no_read_and_no_add_on_another() {
    let (servers, _) = with_result(2);
    servers.restart(1 - owner_of(key()), |_| {});

    let client = connect(&servers);

    assert!(client.backend.shared().history.has_suspects(client.backend.now_us()));
    assert_eq!(add(&client, key()), Ok(false));
    // The result may be from before the next epoch, so a read drops it.
    assert_eq!(block_on(client.read(key())), Ok(Lookup::Miss(Miss::Removed)));
    assert_eq!(add(&client, key()), Ok(true));
}

#[test]
fn result_is_read_again_if_its_batch_has_waited_for_a_quarantine() {
    let (servers, client) = with_result(2);
    put(&client, neighbour(), "value");
    settle(&client);
    // With its append-only file, the restart begins no epoch.
    let log = Persistence::AppendOnly { is_rewritten: false };
    servers.restart(owner_of(key()), |server| server.persistence = Some(log));
    block_on(client.backend.heartbeat());
    block_on(client.recover());
    assert_eq!(get(&client, key()), None, "a result alone causes no wait");

    let found = block_on(client.read_many(&[key(), neighbour()], None)).expect("open");

    assert!(
        matches!(found[..], [Ok(Lookup::Hit(_)), Ok(Lookup::Hit(_))]),
        "{found:?}"
    );
}

/// That address may lead to another cluster. Its server can get the number of one whose epoch is outdated.
#[test]
fn epoch_is_not_written_to_an_address_before_its_first_heartbeat() {
    for round_trips in 0..6 {
        let (servers, client) = with_result(4);
        let transport = client.backend.transport();
        servers.restart(0, |_| {});
        block_on(client.backend.heartbeat());
        transport.owners.set([2, 1]);
        block_on(client.backend.heartbeat());

        let received = Rc::new(RefCell::new(Vec::new()));
        let log = Rc::clone(&received);
        transport.intercept(move |server, request| {
            log.borrow_mut().extend((server == 3).then(|| request.clone()));
            None
        });
        transport.owners.set([2, 3]);

        let mut heartbeat = pin!(client.backend.heartbeat());
        let _ = (0..round_trips).all(|_| step(heartbeat.as_mut()));
        let is_heard = |server: &ServerState| server.member.address == "3" && server.state > State::Unheard;
        let has_answered = client.backend.roster().servers.iter().any(is_heard);
        block_on(client.recover());

        let has_epoch = received
            .borrow()
            .iter()
            .any(|request| matches!(request, Request::SetEpoch(..)));
        assert!(has_answered || !has_epoch, "after {round_trips} round trips");
    }
}

#[test]
fn unreachable_target_of_a_redirect_does_not_delay_an_epoch() {
    let (servers, client) = with_result(3);
    let other_shard = 1 - owner_of(key());
    let primary = Replication {
        id: 1,
        offset: 100,
        ..Replication::default()
    };
    servers.servers.borrow_mut()[other_shard].replication = Some(primary);
    settle(&client);

    servers.servers.borrow_mut()[2].is_up = false;
    let transport = client.backend.transport();
    transport.intercept(|_, request| matches!(request, Request::Read(_)).then(|| Response::Ask("2".into())));
    assert_eq!(get(&client, neighbour()), None);
    transport.stop_intercepting();

    // The other shard fails over to a replica that has lagged.
    let promoted_from = Some(Promotion {
        primary_id: primary.id,
        first_missing_offset: 1,
    });
    let successor = Replication {
        id: 2,
        promoted_from,
        ..Replication::default()
    };
    servers.restart(other_shard, |server| server.replication = Some(successor));
    settle(&client);

    assert_eq!(client.backend.roster().servers.len(), 3);
    assert_eq!(get(&connect(&servers), key()), None);
}
