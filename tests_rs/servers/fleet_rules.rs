//! Rules of `src/remote/fleet/rules.md` that few seeds exercise. Each has its own test, on modelled servers.

use std::sync::mpsc;
use std::time::Duration;

use dcc_core::system::block_on::block_on;
use dcc_model::lifetime::RemainingTtl;
use dcc_model::lifetime::{Lifetime, Ttl};
use dcc_model::value::{Form, Value};
use dcc_model::version::Version;
use dcc_model::write::Write;
use dcc_remote::backend::{Backend, Settings, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::near;
use dcc_remote::protocol::member::State;
use dcc_remote::protocol::record::{Header, Record};
use dcc_remote::protocol::request::{LeaseKind, PutRequest, Request};
use dcc_remote::protocol::transport::Transport;
use dcc_remote::selection::SelectedBackend;
use dcc_simulation::servers::Call;
use dcc_simulation::servers::direct::Direct;
use dcc_simulation::servers::fleet::{Fault, RestartData, Scenario};
use dcc_simulation::servers::model::Memory;
use distributed_consistent_cache::Error;

use super::fleet::{at, client_of, connect, get, key, pair, put, second};

/// Two fresh pairs with "old" under "key", one for each choice of the server that the test disturbs.
fn either() -> impl Iterator<Item = (Direct, Client<SelectedBackend<Direct>>, usize)> {
    (0..2).map(|server| {
        let (servers, client) = pair();
        put(&client, "key", "old", 5).expect("written");
        (servers, client, server)
    })
}

fn while_down<T>(servers: &Direct, server: usize, run: impl FnOnce() -> T) -> T {
    servers.servers.borrow_mut()[server].is_up = false;
    let result = run();
    servers.servers.borrow_mut()[server].is_up = true;
    result
}

/// Sends a request directly to a server, bypassing all clients.
fn tell(servers: &Direct, server: usize, ask: Request<'static>) {
    servers.servers.borrow_mut()[server].answer(ask, servers.now_us());
}

fn held(servers: &Direct, server: usize) -> Option<Header> {
    servers.servers.borrow()[server]
        .held(b"key", servers.now_us())
        .map(|record| record.header)
}

fn evict(servers: &Direct, server: usize) {
    tell(
        servers,
        server,
        Request::DeleteUpTo(b"key".into(), held(servers, server).expect("the key exists")),
    );
}

#[test]
fn heartbeat_delivers_a_missed_clear_to_a_server() {
    for (servers, client, down) in either() {
        while_down(&servers, down, || block_on(client.clear())).expect("one is up");
        block_on(client.backend.heartbeat());
        assert!(servers.servers.borrow()[down].cleared.is_some());
    }
}

#[test]
fn hint_of_a_remove_from_before_a_clear_does_not_hide_a_later_put() {
    for (servers, client, down) in either() {
        while_down(&servers, down, || {
            block_on(client.write(Write::remove(key("key"), at(9)), &WriteOptions::default()))
        })
        .expect("one is up");
        block_on(client.backend.heartbeat());
        block_on(client.clear()).expect("written");
        put(&client, "key", "new", 1).expect("written");
        evict(&servers, down);
        block_on(client.backend.fleet.repair(false));
        assert_eq!(
            [0, 1].map(|server| held(&servers, server).map(|held| held.version.timestamp)),
            [Some(at(1)); 2]
        );
    }
}

#[test]
fn touch_does_not_revive_a_cleared_value_if_its_client_has_not_yet_learned_of_the_clear() {
    for (servers, client, cleared) in either() {
        evict(&servers, cleared);
        tell(
            &servers,
            cleared,
            Request::Clear(0, Header::clear(at(0), client.backend.now_ms() + 1)),
        );
        block_on(servers.sleep(10));
        block_on(client.touch(key("key"), Ttl::For(Duration::from_secs(60)))).expect("open");
        second(&client);
        assert!(get(&client, "key").is_err());
    }
}

#[test]
fn just_expired_value_rejects_an_older_put() {
    let (servers, client) = pair();
    let lifetime = Lifetime::new(client.backend.now_ms(), Some(Duration::from_millis(100)));
    let write = Write::put_expiring(key("key"), at(5), Value::new(b"new").expect("valid"), lifetime);
    block_on(client.write(write, &WriteOptions::default())).expect("written");
    block_on(servers.sleep(500));
    assert!(!put(&client, "key", "old", 4).expect("answered").newest);
}

#[test]
fn put_that_reaches_no_server_says_that_nothing_was_written() {
    let (servers, client) = pair();
    // No heartbeat has shown the outage yet.
    let result = while_down(&servers, 0, || {
        while_down(&servers, 1, || put(&client, "key", "new", 5))
    });
    assert!(matches!(result, Err(Error::NoLiveNode)), "{result:?}");
}

/// Sends a write that `down` does not answer, while the other server evicts it. Returns the evicted header.
fn write_with_eviction(
    servers: &Direct,
    client: &Client<SelectedBackend<Direct>>,
    down: usize,
    write: Write<'_>,
) -> Header {
    let (sender, evicted) = mpsc::channel();
    servers.after_round_trip(move |servers| {
        sender.send(held(servers, 1 - down).expect("stored")).expect("open");
        evict(servers, 1 - down);
        block_on(servers.sleep(250));
    });

    while_down(servers, down, || {
        block_on(client.write(write, &WriteOptions::default()))
    })
    .expect("one is up");
    evicted.try_recv().expect("a round trip")
}

#[test]
fn hint_for_a_silent_replica_does_not_restore_an_evicted_value() {
    for (servers, client, down) in either() {
        let write = Write::put(key("key"), at(6), Value::new(b"new").expect("valid"));
        write_with_eviction(&servers, &client, down, write);
        assert_eq!(held(&servers, 1 - down), None);

        second(&client);
        assert_eq!(held(&servers, down), None, "the hint deletes the old value");
    }
}

#[test]
fn tombstone_gets_a_new_write_time_when_it_is_sent_again_with_a_hint() {
    for (servers, client, down) in either() {
        let first = write_with_eviction(&servers, &client, down, Write::remove(key("key"), at(6)));

        let repeated = held(&servers, 1 - down).expect("stored again");
        assert_eq!(repeated.version, first.version);
        assert_ne!(repeated, first);
    }
}

#[test]
fn tombstone_gets_a_new_write_time_when_it_is_retried_just_after_a_clear() {
    let servers = Direct::new(1);
    let client = connect(&servers, 1);
    // Without the wait for its date, until which all writes share one write time.
    block_on(client.backend.clear(0)).expect("written");
    block_on(client.write(Write::remove(key("key"), at(6)), &WriteOptions::default())).expect("written");
    let first = held(&servers, 0).expect("stored");

    evict(&servers, 0);
    client.invalidate_later(key("key"), at(6), false, false);
    block_on(servers.sleep(10));
    block_on(client.recover());

    let repeated = held(&servers, 0).expect("stored again");
    assert_eq!(repeated.version, first.version);
    assert_ne!(repeated, first);

    block_on(client.clear()).expect("written");
    assert!(
        put(&client, "key", "new", 1).expect("written").newest,
        "the next clear covers it"
    );
}

#[test]
fn minority_of_servers_cannot_change_the_membership() {
    let servers = Direct::new(3);
    let client = connect(&servers, 2);
    servers.add();
    let added = while_down(&servers, 1, || {
        while_down(&servers, 2, || block_on(client.backend.fleet.add_server("sim:3", 1)))
    });
    assert!(
        matches!(
            added,
            Err(Error::Quorum {
                required: 2,
                reached: 1
            })
        ),
        "{added:?}"
    );
    second(&client);
    assert_eq!(client.backend.fleet.view().topology.members.len(), 3);
}

#[test]
fn membership_does_not_change_while_another_client_holds_the_lease_on_one_server() {
    let servers = Direct::new(3);
    let client = connect(&servers, 2);
    tell(
        &servers,
        1,
        Request::Lease {
            kind: LeaseKind::Change,
            holder: u64::MAX,
            ms: 60_000,
        },
    );
    assert!(block_on(client.backend.fleet.remove_server(0)).is_err());
    servers.add();
    assert!(block_on(client.backend.fleet.add_server("sim:3", 1)).is_err());
    block_on(servers.sleep(60_000));
    assert_eq!(block_on(client.backend.fleet.add_server("sim:3", 1)), Ok(()));
}

#[test]
fn idle_client_contacts_newly_joined_servers_before_it_reads() {
    let servers = Direct::new(1);
    let client = connect(&servers, 1);
    let sleeper = connect(&servers, 1);
    servers.add();
    block_on(client.backend.fleet.add_server("sim:1", 1)).expect("a majority");
    assert!(block_on(client.sync()).expect("open").complete);
    assert!(get(&sleeper, "key").is_err());
    assert_eq!(sleeper.backend.fleet.view().state(1), State::Live);
}

#[test]
fn idle_client_learns_which_server_is_lagging_before_it_reads() {
    for (servers, client, down) in either() {
        let sleeper = connect(&servers, 2);
        while_down(&servers, down, || put(&client, "key", "new", 6)).expect("one is up");
        block_on(servers.sleep(2_000));
        assert_eq!(get(&sleeper, "key").as_deref(), Ok("new"));
    }
}

#[test]
fn server_restarted_with_stale_data_is_not_trusted_before_or_after_a_heartbeat() {
    for (servers, client, restarted) in either() {
        let old = servers.servers.borrow()[restarted].memory.clone();
        put(&client, "key", "new", 6).expect("written");
        servers.restart(restarted, |server| server.memory = old);
        assert_eq!(get(&client, "key").as_deref(), Ok("new"));
        block_on(client.backend.heartbeat());
        assert_eq!(get(&client, "key").as_deref(), Ok("new"));
        evict(&servers, 1 - restarted);
        assert!(
            get(&client, "key").is_err(),
            "a miss, not the value of the server that needs resync"
        );
    }
}

#[test]
fn hint_is_kept_until_its_server_has_the_write() {
    for messages in 0..6 {
        for (servers, client, down) in either() {
            while_down(&servers, down, || put(&client, "key", "new", 6)).expect("one is up");
            block_on(client.backend.heartbeat());
            servers.fail_after(down, messages);
            block_on(client.backend.fleet.repair(false));
            servers.fail_after(down, u64::MAX);
            block_on(client.backend.heartbeat());
            assert_eq!(
                get(&client, "key").as_deref(),
                Ok("new"),
                "it went down after {messages} messages"
            );
        }
    }
}

#[test]
fn server_stays_cold_while_it_cannot_be_compared_with_another() {
    for (servers, client, emptied) in either() {
        servers.restart(emptied, |server| server.memory = Memory::default());
        while_down(&servers, 1 - emptied, || second(&client));
        assert_eq!(client.backend.fleet.view().state(emptied as u8), State::Cold);
    }
}

#[test]
fn older_replica_is_deleted_if_the_write_it_missed_was_evicted() {
    for (servers, client, down) in either() {
        while_down(&servers, down, || put(&client, "key", "new", 6)).expect("one is up");
        evict(&servers, 1 - down);
        second(&client);
        assert_eq!(held(&servers, down), None);
    }
}

#[test]
fn new_ring_takes_effect_only_after_rebalancing_and_once_all_clients_know_it() {
    let servers = Direct::new(1);
    let client = connect(&servers, 1);
    let other = connect(&servers, 1);
    let names: Vec<String> = (0..40).map(|number| format!("user:{number}")).collect();
    assert!(names.iter().all(|name| put(&client, name, "old", 1).is_ok()));
    servers.add();
    block_on(client.backend.fleet.add_server("sim:1", 1)).expect("a majority");
    servers.servers.borrow_mut()[1].is_full = true;
    second(&client);
    assert!(
        client.backend.fleet.view().topology.is_rebalancing(),
        "the new server has stored nothing"
    );
    servers.servers.borrow_mut()[1].is_full = false;
    assert!(block_on(client.sync()).expect("open").complete);
    assert!(names.iter().all(|name| put(&other, name, "new", 2).is_ok()));
    assert!(names.iter().all(|name| get(&client, name).as_deref() == Ok("new")));
}

#[test]
fn reply_on_an_old_connection_is_not_trusted_after_a_newer_heartbeat() {
    let (servers, client) = pair();
    let link = || servers.servers.borrow()[0].run;
    let earlier = link();
    servers.restart(0, |_| {});
    second(&client);
    assert_eq!(
        [earlier, link()].map(|link| client.backend.fleet.view().state_on(0, link)),
        [State::Unheard, State::Live]
    );
}

#[test]
fn near_cache_is_trusted_half_as_long_while_a_server_is_lagging() {
    let (servers, client) = pair();
    let near = Some(near::Settings {
        bytes: 1 << 20,
        ttl: None,
        staleness: Duration::from_secs(4),
    });
    let topology = (*client.backend.fleet.view().topology).clone();
    let reader = client_of(
        || servers.another_client(),
        Settings {
            near,
            ..Settings::default()
        },
        topology,
    );
    let is_trusted_for_three_seconds = || {
        block_on(reader.backend.heartbeat());
        reader.backend.trust_near(|_| Some(servers.now_us()));
        reader
            .near()
            .expect("a near cache")
            .is_trusted(servers.now_us() + 3_000_000)
    };
    assert!(is_trusted_for_three_seconds());
    while_down(&servers, 0, || put(&client, "key", "value", 1)).expect("one is up");
    assert!(!is_trusted_for_three_seconds());
}

#[test]
fn cached_miss_is_dropped_when_the_lease_finds_a_value() {
    let (servers, writer) = pair();
    let near = Some(near::Settings::default());
    let topology = (*writer.backend.fleet.view().topology).clone();
    let reader = client_of(
        || servers.another_client(),
        Settings {
            near,
            ..Settings::default()
        },
        topology,
    );
    reader.backend.trust_near(|_| Some(servers.now_us()));
    let cached = || reader.read_near(key("key"), near::Usage::Counted, true, &mut |_, _| {});
    assert!(get(&reader, "key").is_err());
    // Its invalidation has not reached the reader yet.
    put(&writer, "key", "value", 1).expect("both are up");
    assert!(matches!(cached(), near::NearLookup::Miss(_)));
    assert_eq!(
        block_on(reader.lease_fill(key("key"), 7, 1000)),
        Ok((true, RemainingTtl::NoExpiry))
    );
    assert_eq!(cached(), near::NearLookup::Unknown);
}

/// Its entries may have been read from a server that no longer owned them.
#[test]
fn near_cache_is_flushed_when_the_membership_changes() {
    let (servers, operator) = pair();
    let topology = (*operator.backend.fleet.view().topology).clone();
    let settings = Settings {
        near: Some(near::Settings::default()),
        ..Settings::default()
    };
    let reader = client_of(|| servers.another_client(), settings, topology);
    let cached_after_a_heartbeat = || {
        block_on(reader.backend.heartbeat());
        reader.backend.trust_near(|_| Some(servers.now_us()));
        reader.read_near(key("key"), near::Usage::Counted, true, &mut |_, _| {})
    };
    assert_eq!(cached_after_a_heartbeat(), near::NearLookup::Unknown);
    assert!(get(&reader, "key").is_err());
    assert!(matches!(cached_after_a_heartbeat(), near::NearLookup::Miss(_)));

    block_on(operator.backend.fleet.remove_server(1)).expect("a majority");

    assert_eq!(cached_after_a_heartbeat(), near::NearLookup::Unknown);
}

#[test]
fn full_server_stays_cold_until_it_has_stored_its_resync() {
    for (servers, client, full) in either() {
        servers.restart(full, |server| {
            (server.memory, server.is_full) = (Memory::default(), true)
        });
        second(&client);
        assert_eq!(client.backend.fleet.view().state(full as u8), State::Cold);
        servers.servers.borrow_mut()[full].is_full = false;
        second(&client);
        assert_eq!(client.backend.fleet.view().state(full as u8), State::Live);
        assert!(
            !while_down(&servers, 1 - full, || put(&client, "key", "older", 4))
                .expect("one is up")
                .newest
        );
    }
}

/// A pair of full LRU servers with "old" under "key", and the server that reads do not ask.
fn full_lru_pair() -> (Direct, Client<SelectedBackend<Direct>>, usize) {
    let (servers, client) = pair();
    put(&client, "key", "old", 5).expect("written");

    for server in servers.servers.borrow_mut().iter_mut() {
        server.is_evicting = true;
        server.reports_lru = true;
    }
    block_on(client.backend.heartbeat());

    let unread = 1 - usize::from(client.backend.first_owner(key("key")));
    (servers, client, unread)
}

#[test]
fn evicted_replica_is_restored_only_once_its_key_is_read() {
    let (servers, client, unread) = full_lru_pair();
    evict(&servers, unread);

    block_on(client.sync()).expect("open");
    assert_eq!(held(&servers, unread), None);

    get(&client, "key").expect("a hit");
    assert_eq!(held(&servers, unread), None, "the read itself asks one server");

    block_on(client.send_touches());
    assert!(held(&servers, unread).is_some());
}

#[test]
fn restoring_an_evicted_replica_does_not_copy_a_removed_value_from_a_restarted_server() {
    let (servers, client, unread) = full_lru_pair();
    let snapshot = servers.servers.borrow()[1 - unread].memory.clone();
    get(&client, "key").expect("a hit");

    block_on(client.write(Write::remove(key("key"), at(9)), &WriteOptions::default())).expect("written");
    evict(&servers, unread);
    servers.restart(1 - unread, |server| server.memory = snapshot);

    block_on(client.send_touches());
    assert_eq!(held(&servers, unread), None);
}

#[test]
fn resync_copies_records_to_a_full_server_that_reports_an_lru_policy() {
    let (servers, client, restarted) = full_lru_pair();
    servers.restart(restarted, |server| server.memory = Memory::default());

    second(&client);
    assert!(held(&servers, restarted).is_some());
}

#[test]
fn resync_copies_no_records_to_a_full_server_that_evicts_without_a_known_lru_policy() {
    for (servers, client, full) in either() {
        servers.restart(full, |server| {
            (server.memory, server.is_evicting) = (Memory::default(), true)
        });
        second(&client);
        assert_eq!(
            (client.backend.fleet.view().state(full as u8), held(&servers, full)),
            (State::Live, None)
        );
    }
}

/// The newer put's only holder restarts empty between the write and its hint. That hint then deletes the older put.
#[test]
fn simulator_reports_no_violation_if_the_hint_of_a_lost_newer_put_deletes_an_older_put() {
    let put = |timestamp| Call::Put {
        key: b"key".to_vec(),
        value: None,
        timestamp: Some(timestamp),
        ttl_ms: None,
        if_absent: false,
    };
    let mut scenario = Scenario::new(1, 2, 2, &[0, 0], 10).expect("valid");
    scenario.fault(3_300_000, Fault::Partition(0, 0, true));
    scenario.call(3_310_000, 0, put(9));
    scenario.fault(3_350_000, Fault::Stop(1));
    scenario.fault(3_360_000, Fault::Start(1, RestartData::Empty));
    scenario.call(3_600_000, 1, put(5));
    scenario.fault(3_610_000, Fault::Die(0));
    scenario.run_until(5_000_000);

    assert_eq!(scenario.settle().err(), None);
    assert!(scenario.values(&["key".to_owned()].into()).is_empty());
}

/// A failed put has reached one server late, and its retry has left a tombstone on the other.
#[test]
fn one_sync_copies_the_value_of_a_server_that_was_lagging_when_it_began() {
    for (servers, client, lagging) in either() {
        let other = 1 - lagging;
        let value = held(&servers, lagging);
        evict(&servers, other);
        let tombstone = Record {
            header: Header::new(Version::remove(at(4)), client.backend.now_ms(), Form::Raw),
            value: Vec::new().into(),
        };
        let copy = PutRequest::copy(b"key".into(), tombstone, Some(60_000), None);
        tell(&servers, other, Request::Put(copy));
        while_down(&servers, lagging, || put(&client, "missed", "value", 1)).expect("one is up");
        block_on(servers.sleep(5_000));
        block_on(client.backend.heartbeat());
        assert_eq!(client.backend.fleet.view().state(lagging as u8), State::Behind);

        assert!(block_on(client.backend.sync()).complete);
        assert_eq!([0, 1].map(|server| held(&servers, server)), [value; 2]);
    }
}
