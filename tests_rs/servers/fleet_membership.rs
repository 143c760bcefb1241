//! Changes of a fleet's membership beside evictions and paused clients, step by step on modelled servers.

use std::rc::Rc;

use dcc_core::system::block_on::block_on;
use dcc_remote::backend::{Backend, Settings};
use dcc_remote::client::Client;
use dcc_remote::fleet::membership::topology::Topology;
use dcc_remote::protocol::member::Consent;
use dcc_remote::protocol::transport::Transport;
use dcc_remote::selection::SelectedBackend;
use dcc_simulation::servers::direct::Direct;
use dcc_simulation::servers::model::{Memory, Server};
use distributed_consistent_cache::Error;

use super::fleet::{client_of, connect, get, pair, put};

const UNACKNOWLEDGED: Error = Error::Quorum {
    required: 1,
    reached: 0,
};

/// A new client whose URL names the first `count` servers. It has repaired nothing.
pub(crate) fn new_client(servers: &Direct, count: usize, replicas: u8) -> Client<SelectedBackend<Direct>> {
    let list = Topology::first(&servers.addresses()[..count], replicas, 3_600_000).expect("valid");
    client_of(|| servers.another_client(), Settings::default(), list)
}

fn names() -> impl Iterator<Item = String> {
    (0..20).map(|number| format!("user:{number}"))
}

fn put_all(client: &Client<SelectedBackend<Direct>>, value: &str, timestamp: u64) {
    for name in names() {
        put(client, &name, value, timestamp).expect("written");
    }
}

fn assert_all_are(client: &Client<SelectedBackend<Direct>>, value: &str) {
    for name in names() {
        assert_eq!(get(client, &name).as_deref(), Ok(value), "{name}");
    }
}

fn finish_rebalance(client: &Client<SelectedBackend<Direct>>) {
    assert!(block_on(client.sync()).expect("open").complete);
}

fn evict_topologies(servers: &Direct) {
    servers.servers.borrow_mut().iter_mut().for_each(Server::evict_topology);
}

fn addresses(client: &Client<SelectedBackend<Direct>>) -> Vec<String> {
    let view = client.backend.fleet.view();
    view.topology
        .members
        .iter()
        .map(|member| member.address.clone())
        .collect()
}

#[test]
fn all_servers_are_replaced_without_waiting_for_a_rebalance() {
    for replicas in [1, 2] {
        let servers = Direct::new(2);
        let client = connect(&servers, replicas);
        put_all(&client, "old", 1);
        for (old, new) in [(0, "sim:2"), (1, "sim:3")] {
            servers.add();
            block_on(client.backend.fleet.add_server(new, 1)).expect("all are up");
            block_on(client.backend.fleet.remove_server(old)).expect("all are up");
        }
        assert_all_are(&client, "old");

        finish_rebalance(&client);
        assert_eq!(addresses(&client), ["sim:2", "sim:3"]);
        assert_all_are(&client, "old");
    }
}

#[test]
fn change_waits_for_the_lease_of_another_thread_of_its_client() {
    let servers = Direct::new(3);
    let client = Rc::new(connect(&servers, 2));
    let other_thread = Rc::clone(&client);
    servers.add();
    servers.after_round_trip(move |servers| {
        let began_us = servers.now_us();
        block_on(other_thread.backend.fleet.remove_server(0)).expect("the lease expires");
        assert!(servers.now_us() - began_us > 2_000_000);
    });

    block_on(client.backend.fleet.add_server("sim:3", 1)).expect("a majority");
    finish_rebalance(&client);
    assert_eq!(addresses(&client), ["sim:1", "sim:2", "sim:3"]);
}

#[test]
fn lost_majority_is_removed_only_by_force() {
    let servers = Direct::new(3);
    let client = connect(&servers, 3);
    put_all(&client, "kept", 1);
    for lost in [0, 1] {
        servers.servers.borrow_mut()[lost].is_up = false;
    }

    assert!(matches!(
        block_on(client.backend.fleet.remove_server(0)),
        Err(Error::Quorum { .. })
    ));
    assert_eq!(
        block_on(client.backend.fleet.remove_server_with(0, Consent::Force)),
        Ok(false)
    );
    block_on(client.backend.fleet.remove_server(1)).expect("the one that stays is up");

    finish_rebalance(&client);
    assert_eq!(addresses(&client), ["sim:2"]);
    assert_all_are(&client, "kept");
}

#[test]
fn client_with_fewer_urls_does_not_shrink_a_fleet_whose_servers_have_restarted_empty() {
    // A digest orders two first records, so several sizes are needed to see both orders.
    for count in 3..9 {
        for is_running in [true, false] {
            let servers = Direct::new(count);
            let running = connect(&servers, 2);
            for server in [0, 1] {
                servers.restart(server, |server| server.memory = Memory::default());
            }
            let short = new_client(&servers, 2, 2);

            let full = if is_running {
                running
            } else {
                new_client(&servers, count, 2)
            };
            finish_rebalance(&full);
            block_on(short.backend.heartbeat());
            assert_eq!(addresses(&full), servers.addresses());
            assert_eq!(addresses(&short), servers.addresses());
        }
    }
}

#[test]
fn slower_of_two_new_clients_adopts_the_membership_record_of_the_quicker() {
    for (quick, late) in [(1, 2), (2, 1)] {
        let servers = Direct::new(2);
        servers.after_round_trip(move |servers| drop(new_client(servers, 2, quick)));
        assert_eq!(new_client(&servers, 2, late).backend.replicas(), quick);
    }
}

#[test]
fn new_client_reads_no_removed_server_after_the_record_was_evicted() {
    let servers = Direct::new(3);
    let client = connect(&servers, 3);
    put_all(&client, "old", 1);
    block_on(client.backend.fleet.remove_server(2)).expect("a majority");
    finish_rebalance(&client);
    put_all(&client, "new", 2);

    evict_topologies(&servers);
    let late = new_client(&servers, 3, 3);
    assert_all_are(&late, "new");
    assert_eq!(late.backend.fleet.view().topology, client.backend.fleet.view().topology);
}

#[test]
fn new_client_finds_a_joined_server_after_the_record_was_evicted() {
    let servers = Direct::new(2);
    let client = connect(&servers, 1);
    servers.add();
    block_on(client.backend.fleet.add_server("sim:2", 1)).expect("a majority");
    finish_rebalance(&client);
    put_all(&client, "new", 2);

    evict_topologies(&servers);
    assert_all_are(&new_client(&servers, 2, 1), "new");
}

#[test]
fn heartbeat_restores_an_evicted_copy_of_the_record() {
    let (servers, client) = pair();
    servers.servers.borrow_mut()[0].evict_metadata();
    block_on(client.backend.heartbeat());
    block_on(client.backend.heartbeat());

    let view = client.backend.fleet.view();
    assert_eq!(view.members()[0].heartbeat.topology_copy, view.topology.rank());
}

#[test]
fn new_client_reads_no_cleared_value_if_the_membership_record_may_have_been_evicted() {
    let (servers, client) = pair();
    put(&client, "user:1", "cleared", 1).expect("written");
    servers.add();
    block_on(client.backend.fleet.add_server("sim:2", 1)).expect("a majority");
    client.backend.transport().cut_off_from.borrow_mut().push(1);
    block_on(client.clear()).expect("written");

    // The only server that the new client reaches has missed the clear, and knows nothing of the one that joined.
    evict_topologies(&servers);
    servers.servers.borrow_mut()[1].evict_metadata();
    servers.servers.borrow_mut()[0].is_up = false;
    block_on(servers.sleep(2_000));
    let late = new_client(&servers, 2, 2);
    assert!(get(&late, "user:1").is_err());

    put(&late, "user:1", "later", 2).expect("written");
    assert_eq!(get(&late, "user:1").as_deref(), Ok("later"));
}

#[test]
fn put_is_not_acknowledged_if_only_a_leaving_server_accepted_it() {
    let (servers, client) = pair();
    block_on(client.backend.fleet.remove_server(1)).expect("a majority");
    servers.servers.borrow_mut()[0].is_up = false;
    assert_eq!(put(&client, "user:1", "new", 2).err(), Some(UNACKNOWLEDGED));
}

#[test]
fn put_is_not_acknowledged_if_its_client_was_paused_while_its_owner_was_removed() {
    let servers = Direct::new(1);
    let paused = connect(&servers, 1);
    let other = connect(&servers, 1);
    servers.after_round_trip(move |servers| {
        servers.add();
        block_on(other.backend.fleet.add_server("sim:1", 1)).expect("a majority");
        finish_rebalance(&other);
        block_on(other.backend.fleet.remove_server(0)).expect("a majority");
        finish_rebalance(&other);
    });

    // The client cannot tell whether its put arrived before the pause or after it.
    assert_eq!(put(&paused, "user:1", "new", 2).err(), Some(UNACKNOWLEDGED));
    put(&paused, "user:1", "new", 2).expect("the new owner is known");
}

#[test]
fn put_is_acknowledged_after_a_pause_without_a_rebalance() {
    let (servers, client) = pair();
    servers.after_round_trip(|servers| block_on(servers.sleep(10_000)));
    assert!(put(&client, "user:1", "new", 2).expect("written").newest);
}

#[test]
fn writes_to_a_removed_and_flushed_server_are_replayed_on_the_fleet() {
    let (servers, client) = pair();
    put_all(&client, "old", 1);
    block_on(client.backend.fleet.remove_server(1)).expect("a majority");
    finish_rebalance(&client);
    servers.servers.borrow_mut()[1].memory = Memory::default();

    servers.servers.borrow_mut()[0].is_up = false;
    let late = new_client(&servers, 2, 1);
    put_all(&late, "new", 2);
    block_on(late.recover());

    servers.servers.borrow_mut()[0].is_up = true;
    block_on(late.backend.fleet.join());
    block_on(late.recover());
    assert_all_are(&client, "new");
}
