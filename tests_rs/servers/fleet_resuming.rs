//! A resync or a rebalance continues where it stopped, step by step on modelled servers.

use std::cell::Cell;
use std::rc::Rc;

use dcc_core::system::block_on::block_on;
use dcc_remote::backend::{Backend, RepairReport};
use dcc_remote::client::Client;
use dcc_remote::protocol::member::State;
use dcc_remote::protocol::request::Request;
use dcc_remote::protocol::transport::Transport;
use dcc_remote::selection::SelectedBackend;
use dcc_simulation::servers::direct::Direct;
use dcc_simulation::servers::model::Memory;

use super::fleet::{connect, interrupt_after, key, put};
use super::fleet_membership::new_client;

const KEYS: u64 = 120;

/// A scan of all keys takes over twice as many.
const MIDWAY_ROUND_TRIPS: u32 = 70;

/// Enough for the search for nested caches on two servers and a few pages, but not for a whole scan.
const TURN_ROUND_TRIPS: u32 = 110;

fn names() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("user:{number}"))
}

/// Three servers that each own every key, and two clients.
struct Fleet {
    servers: Direct,
    first: Client<SelectedBackend<Direct>>,
    second: Client<SelectedBackend<Direct>>,
}

impl Fleet {
    fn new() -> Self {
        let servers = Direct::new(3);
        let first = connect(&servers, 3);
        for name in names() {
            put(&first, &name, "value", 1).expect("written");
        }
        block_on(servers.sleep(5_000));

        let second = new_client(&servers, 3, 3);
        Self { servers, first, second }
    }

    fn with_empty_server() -> Self {
        let fleet = Self::new();
        fleet.servers.restart(0, |server| server.memory = Memory::default());
        fleet
    }

    /// Lets the first client repair until it loses all servers, as if it had died.
    fn stop_after(&self, round_trips: u32) -> RepairReport {
        let cut_off_from = Rc::clone(&self.first.backend.transport().cut_off_from);
        interrupt_after(&self.servers, round_trips, move |_| {
            cut_off_from.borrow_mut().extend(0..4)
        });
        repair(&self.first)
    }

    /// The scan of this server then cannot make up for keys that an earlier part has left out.
    fn evict_all(&self, server: usize) {
        let server = &mut self.servers.servers.borrow_mut()[server];
        server.is_evicting = true;
        for name in names() {
            server.answer(Request::Delete(name.into_bytes().into()), self.servers.now_us());
        }
    }

    fn keys_on(&self, server: usize) -> u64 {
        self.servers.servers.borrow()[server].keys().count() as u64
    }

    fn is_live(&self) -> bool {
        block_on(self.second.backend.heartbeat());
        let view = self.second.backend.fleet.view();
        view.members().iter().all(|member| member.state == State::Live)
    }
}

fn repair(client: &Client<SelectedBackend<Direct>>) -> RepairReport {
    block_on(client.backend.heartbeat());
    block_on(client.backend.heartbeat());
    block_on(client.backend.fleet.repair(false))
}

#[test]
fn another_client_finishes_a_resync_that_stops_after_any_round_trip() {
    for round_trips in 0..3 * MIDWAY_ROUND_TRIPS {
        let fleet = Fleet::with_empty_server();
        fleet.stop_after(round_trips);
        fleet.servers.after_round_trip(|_| {});

        repair(&fleet.second);
        assert!(fleet.is_live(), "{round_trips}");
        assert_eq!(fleet.keys_on(0), KEYS, "{round_trips}");
    }
}

#[test]
fn clients_that_each_stop_early_finish_a_resync_together() {
    let fleet = Fleet::with_empty_server();
    for _ in 0..8 {
        fleet.stop_after(TURN_ROUND_TRIPS);
        fleet.first.backend.transport().cut_off_from.borrow_mut().clear();
    }
    fleet.servers.after_round_trip(|_| {});

    assert!(fleet.is_live());
    assert_eq!(fleet.keys_on(0), KEYS);
}

#[test]
fn clients_that_each_stop_early_finish_a_rebalance_together() {
    let fleet = Fleet::new();
    fleet.servers.add();
    block_on(fleet.first.backend.fleet.add_server("sim:3", 1)).expect("a majority");

    for _ in 0..8 {
        fleet.stop_after(TURN_ROUND_TRIPS);
        fleet.first.backend.transport().cut_off_from.borrow_mut().clear();
    }

    let view = fleet.first.backend.fleet.view();
    let is_joiner_key = |name: &String| view.owners(key(name).hash()).any(|id| id == 3);
    assert!(!view.topology.is_rebalancing());
    assert_eq!(fleet.keys_on(3), names().filter(is_joiner_key).count() as u64);
}

#[test]
fn resync_starts_over_if_its_server_restarts_from_a_snapshot_taken_earlier_in_that_resync() {
    let fleet = Fleet::with_empty_server();
    let saved = Rc::new(Cell::new(None));
    let saving = Rc::clone(&saved);
    let cut_off_from = Rc::clone(&fleet.first.backend.transport().cut_off_from);
    interrupt_after(&fleet.servers, 10, move |servers| {
        saving.set(Some(servers.servers.borrow()[0].memory.clone()));
        interrupt_after(servers, 2 * MIDWAY_ROUND_TRIPS, move |_| {
            cut_off_from.borrow_mut().extend(0..3)
        });
    });
    fleet.evict_all(2);
    assert!(!repair(&fleet.first).complete);

    fleet
        .servers
        .restart(0, |server| server.memory = saved.take().expect("saved"));
    repair(&fleet.second);
    assert!(fleet.is_live());
    assert_eq!(fleet.keys_on(0), KEYS);
}

#[test]
fn resync_waits_for_a_stall_at_any_round_trip_and_compares_each_key_once() {
    for round_trips in (5..2 * MIDWAY_ROUND_TRIPS).step_by(3) {
        for stalled in 0..3 {
            let fleet = Fleet::with_empty_server();
            fleet.servers.has_stalls.set(true);
            interrupt_after(&fleet.servers, round_trips, move |servers| {
                servers.servers.borrow_mut()[stalled].is_up = false;
                interrupt_after(servers, 8, move |servers| {
                    servers.servers.borrow_mut()[stalled].is_up = true
                });
            });

            let repaired = repair(&fleet.first);
            assert_eq!(
                (repaired.complete, repaired.keys),
                (true, KEYS),
                "{round_trips}, {stalled}"
            );
            assert_eq!(fleet.keys_on(0), KEYS);
        }
    }
}

#[test]
fn continued_resync_copies_the_keys_that_it_skipped_while_a_server_was_down() {
    for (dead, round_trips) in [0, 1]
        .into_iter()
        .flat_map(|dead| (10..2 * MIDWAY_ROUND_TRIPS).step_by(10).map(move |trips| (dead, trips)))
    {
        let fleet = Fleet::with_empty_server();
        fleet.evict_all(2);
        interrupt_after(&fleet.servers, round_trips, move |servers| {
            servers.servers.borrow_mut()[dead].is_up = false
        });
        assert!(!repair(&fleet.first).complete);

        fleet.servers.servers.borrow_mut()[dead].is_up = true;
        repair(&fleet.second);
        assert!(fleet.is_live());
        assert_eq!(fleet.keys_on(0), KEYS, "server {dead} after {round_trips} round trips");
    }
}

#[test]
fn continued_rebalance_begins_again_if_its_receiver_restarts_at_any_round_trip() {
    for round_trips in 0..20 {
        let servers = Direct::new(2);
        let first = connect(&servers, 1);
        for name in names() {
            put(&first, &name, "value", 1).expect("written");
        }
        let second = new_client(&servers, 2, 1);
        let fleet = Fleet { servers, first, second };
        let leaving = fleet.keys_on(0);

        block_on(fleet.first.backend.fleet.remove_server(0)).expect("a majority");
        fleet.stop_after(MIDWAY_ROUND_TRIPS / 2);
        assert!((KEYS - leaving + 1..KEYS).contains(&fleet.keys_on(1)));

        // Its background thread notices the restart at once.
        let successor = Rc::new(new_client(&fleet.servers, 2, 1));
        let noticing = Rc::clone(&successor);
        interrupt_after(&fleet.servers, round_trips, move |servers| {
            servers.restart(1, |server| server.memory = Memory::default());
            block_on(noticing.backend.heartbeat());
        });
        for _ in 0..3 {
            repair(&successor);
        }

        assert!(!successor.backend.fleet.view().topology.is_rebalancing());
        assert_eq!(fleet.keys_on(1), leaving, "{round_trips}");
    }
}
