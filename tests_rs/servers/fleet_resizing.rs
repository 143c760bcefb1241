//! A resize returns no old value and loses no key, step by step on modelled servers.

use std::rc::Rc;

use dcc_core::system::block_on::block_on;
use dcc_model::lifetime::Lifetime;
use dcc_model::value::Value;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::client::fill::Fill;
use dcc_remote::protocol::request::{PutRequest, Request, ResyncTarget};
use dcc_remote::protocol::transport::Transport;
use dcc_remote::selection::SelectedBackend;
use dcc_simulation::servers::direct::Direct;
use dcc_simulation::servers::model::{Memory, Server};

use super::fills::{store, try_store};
use super::fleet::{at, connect, get, interrupt_after, key, put, remove, second};
use super::fleet_membership::new_client;

const KEYS: usize = 30;

fn names() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("user:{number}"))
}

/// A fleet in which every key has the value "old".
struct Filled {
    servers: Direct,
    client: Client<SelectedBackend<Direct>>,
}

impl Filled {
    fn new(count: usize, replicas: u8) -> Self {
        let servers = Direct::new(count);
        let client = connect(&servers, replicas);
        let fleet = Self { servers, client };
        fleet.put_all("old", 1);
        fleet
    }

    /// A fleet whose keys were all removed, with the old values on every server that does not own them.
    fn with_leftovers(count: usize, replicas: u8) -> Self {
        let fleet = Self::new(count, replicas);
        fleet.copy_to_all_servers();
        fleet.remove_all_long_ago();
        fleet
    }

    fn copy_to_all_servers(&self) {
        let now_us = self.servers.now_us();
        for name in names() {
            let servers = &mut *self.servers.servers.borrow_mut();
            let record = servers.iter().find_map(|server| server.held(name.as_bytes(), now_us));
            let copy = PutRequest::copy(name.into_bytes().into(), record.expect("stored").clone(), None, None);
            for server in servers {
                server.answer(Request::Put(copy.clone()), now_us);
            }
        }
    }

    fn put_all(&self, value: &str, timestamp: u64) {
        for name in names() {
            put(&self.client, &name, value, timestamp).expect("written");
        }
    }

    fn remove_all_long_ago(&self) {
        for name in names() {
            remove(&self.client, &name, 9).expect("written");
        }
        block_on(self.servers.sleep(3_601_000));
    }

    fn begin_fills(&self) -> Vec<Fill> {
        let begin = |name: String| block_on(self.client.begin_fills(&[key(&name)])).expect("open");
        names().flat_map(begin).collect()
    }

    fn evict_all(&self, server: usize) {
        let server = &mut self.servers.servers.borrow_mut()[server];
        server.is_evicting = true;
        for name in names() {
            server.answer(Request::Delete(name.into_bytes().into()), self.servers.now_us());
        }
    }

    fn add_server(&self) {
        self.servers.add();
        let address = self.servers.addresses().pop().expect("a server");
        block_on(self.client.backend.fleet.add_server(&address, 1)).expect("a majority");
    }

    fn remove_server(&self, id: u8) {
        block_on(self.client.backend.fleet.remove_server(id)).expect("a majority");
    }

    fn set_up(&self, server: usize, is_up: bool) {
        self.servers.servers.borrow_mut()[server].is_up = is_up;
    }

    fn sync(&self) -> bool {
        block_on(self.client.sync()).expect("open").complete
    }

    fn hits(&self) -> usize {
        names().filter(|name| get(&self.client, name).is_ok()).count()
    }

    fn records_on(&self, server: usize) -> usize {
        self.servers.servers.borrow()[server].keys().count()
    }

    fn records(&self) -> usize {
        (0..self.servers.addresses().len())
            .map(|server| self.records_on(server))
            .sum()
    }

    fn hints(&self) -> usize {
        let count = |server: &Server| {
            names()
                .map(|name| server.hints_of(name.as_bytes()).count())
                .sum::<usize>()
        };
        self.servers.servers.borrow().iter().map(count).sum()
    }
}

#[test]
fn writes_that_a_joining_server_took_as_a_stand_in_are_read_after_more_servers_join() {
    let fleet = Filled::new(2, 1);
    let reader = connect(&fleet.servers, 1);
    fleet.add_server();
    fleet.set_up(0, false);
    fleet.put_all("new", 2);
    fleet.set_up(0, true);

    for _ in 0..3 {
        fleet.add_server();
    }

    block_on(reader.backend.heartbeat());
    for name in names() {
        assert_eq!(get(&reader, &name).as_deref(), Ok("new"), "{name}");
    }
}

/// The hints arrive after the rebalance has looked for them, so its scan finds values that the owner lacks.
#[test]
fn rebalance_keeps_a_value_that_a_joining_server_took_as_a_stand_in_an_hour_ago() {
    for round_trips in 0..6 {
        let fleet = Filled::new(1, 1);
        fleet.remove_all_long_ago();
        let writer = connect(&fleet.servers, 1);
        fleet.add_server();
        block_on(writer.backend.heartbeat());
        block_on(writer.backend.heartbeat());

        // The joining server stands in only for the keys that it receives.
        let backend = &fleet.client.backend;
        let is_moving = |name: &String| backend.owners_of(backend.partition_of(key(name))).contains(&1);
        let moving: Vec<_> = names().filter(is_moving).collect();
        let count = moving.len();
        assert!(count > 0);

        interrupt_after(&fleet.servers, round_trips, move |servers| {
            writer.backend.transport().cut_off_from.replace(vec![0]);
            for name in moving {
                put(&writer, &name, "new", 10).expect("written");
            }
            block_on(servers.sleep(3_601_000));
        });

        assert!(fleet.sync());
        assert_eq!(fleet.hits(), count, "after {round_trips} round trips");
    }
}

#[test]
fn repair_deletes_no_record_from_a_server_that_has_just_become_its_owner() {
    for round_trips in 0..12 {
        let fleet = Filled::new(2, 1);
        let operator = connect(&fleet.servers, 1);
        fleet.copy_to_all_servers();

        // By the old ring, the repair takes some records on server 0 for those of a former owner.
        interrupt_after(&fleet.servers, round_trips, move |_| {
            block_on(operator.backend.fleet.remove_server(1)).expect("a majority");
            assert!(block_on(operator.sync()).expect("open").complete);
        });
        block_on(fleet.client.backend.fleet.repair(true));

        block_on(fleet.client.backend.heartbeat());
        assert_eq!(fleet.client.backend.fleet.view().members().len(), 1);
        assert_eq!(fleet.hits(), KEYS, "after {round_trips} round trips");
    }
}

#[test]
fn reads_wait_for_replays_after_a_restart_once_the_fleet_has_shrunk_to_one_server() {
    let fleet = Filled::new(2, 2);
    fleet.remove_server(1);
    assert!(fleet.sync());
    let backend = &fleet.client.backend;

    fleet.servers.restart(0, |_| {});
    block_on(backend.heartbeat());
    let restarted_us = backend.now_us();

    assert_eq!(fleet.hits(), KEYS);
    assert!(backend.now_us() >= restarted_us + 1_000_000, "no wait for replays");
}

#[test]
fn fill_is_dropped_if_its_key_has_moved_meanwhile() {
    let fleet = Filled::new(2, 2);
    let fills = fleet.begin_fills();
    fleet.add_server();
    second(&fleet.client);
    assert!(!fleet.client.backend.fleet.view().topology.is_rebalancing());

    // The owner that stays still has its fence. But a repair can restore that from the former one, which writes pass by.
    let backend = &fleet.client.backend;
    let has_moved = |name: String| backend.owners_of(backend.partition_of(key(&name))).contains(&2);
    let moved: Vec<_> = names().map(has_moved).collect();
    let dropped: Vec<_> = fills.into_iter().map(|fill| !store(&fleet.client, fill)).collect();
    assert!(moved.contains(&true));
    assert_eq!(dropped, moved);
}

#[test]
fn sync_ends_a_rebalance_although_another_client_has_restarted_a_resync() {
    for round_trips in 0..12 {
        let fleet = Filled::new(2, 2);
        fleet.add_server();
        let view = fleet.client.backend.fleet.view();
        let target = ResyncTarget::Other(view.members()[1].member_id);

        interrupt_after(&fleet.servers, round_trips, move |servers| {
            servers.servers.borrow_mut()[0].answer(
                Request::BeginResync(target, servers.ticket(), servers.now_us() / 1000),
                servers.now_us(),
            );
        });

        assert!(fleet.sync(), "after {round_trips} round trips");
        assert!(!fleet.client.backend.fleet.view().topology.is_rebalancing());
    }
}

#[test]
fn sync_after_a_join_leaves_no_record_on_a_former_owner() {
    for replicas in 1..=3 {
        let fleet = Filled::new(3, replicas);
        fleet.add_server();
        assert!(fleet.sync());
        assert_eq!((fleet.hits(), fleet.records()), (KEYS, KEYS * usize::from(replicas)));
    }
}

#[test]
fn former_owners_keep_their_records_until_all_clients_know_the_ring() {
    let fleet = Filled::new(1, 1);
    fleet.add_server();
    second(&fleet.client);
    assert!(!fleet.client.backend.fleet.view().topology.is_rebalancing());

    second(&fleet.client);
    second(&fleet.client);
    assert_eq!(fleet.records_on(0), KEYS);
    second(&fleet.client);
    assert_eq!((fleet.hits(), fleet.records()), (KEYS, KEYS));
}

#[test]
fn old_values_left_on_former_owners_are_deleted_and_not_copied() {
    for replicas in 1..=3 {
        let fleet = Filled::with_leftovers(4, replicas);
        assert!(fleet.sync());
        assert_eq!((fleet.hits(), fleet.records()), (0, 0));
    }
}

#[test]
fn old_values_left_on_former_owners_do_not_refill_an_owner_that_has_lost_its_data() {
    let fleet = Filled::with_leftovers(3, 1);
    fleet.servers.restart(0, |server| server.memory = Memory::default());
    assert!(fleet.sync());
    assert_eq!(fleet.hits(), 0);
}

#[test]
fn old_values_left_on_a_former_owner_are_not_served_when_it_becomes_an_owner_again() {
    for (replicas, is_up) in [(1, true), (1, false), (2, true), (2, false)] {
        let fleet = Filled::with_leftovers(3, replicas);
        fleet.set_up(0, is_up);
        fleet.remove_server(0);
        assert!(fleet.sync());
        assert_eq!(fleet.hits(), 0, "{replicas} replicas, up: {is_up}");
    }
}

#[test]
fn next_owner_serves_new_writes_but_not_its_old_values_while_the_leaving_owner_is_down() {
    let fleet = Filled::with_leftovers(3, 1);
    fleet.remove_server(0);
    fleet.set_up(0, false);
    assert_eq!(fleet.hits(), 0);

    fleet.put_all("new", 10);
    assert_eq!(fleet.hits(), KEYS);
}

#[test]
fn server_that_rejoins_brings_no_entries_and_no_hints() {
    let fleet = Filled::new(3, 2);
    fleet.set_up(1, false);
    fleet.put_all("hinted", 2);
    fleet.set_up(1, true);
    fleet.set_up(0, false);
    fleet.remove_server(0);
    assert!(fleet.sync());
    fleet.remove_all_long_ago();

    fleet.set_up(0, true);
    block_on(fleet.client.backend.fleet.add_server("sim:0", 1)).expect("a majority");
    assert_eq!((fleet.records_on(0), fleet.hints()), (0, 0));
    assert!(fleet.sync());
    assert_eq!(fleet.hits(), 0);
}

#[test]
fn snapshot_does_not_bring_back_a_value_that_a_live_owner_has_dropped() {
    let fleet = Filled::new(2, 2);
    block_on(fleet.servers.sleep(2_000));
    for name in names() {
        let expiry = Request::Delete(name.into_bytes().into());
        fleet.servers.servers.borrow_mut()[1].answer(expiry, fleet.servers.now_us());
    }

    fleet.servers.restart(0, |_| {});
    assert!(fleet.sync());
    assert_eq!(fleet.hits(), 0);
}

#[test]
fn removed_value_from_a_snapshot_is_a_miss_although_the_live_owner_has_only_an_older_tombstone() {
    let fleet = Filled::new(2, 2);
    let snapshot = fleet.servers.servers.borrow()[0].memory.clone();
    fleet.remove_all_long_ago();
    for name in names() {
        remove(&fleet.client, &name, 0).expect("written");
    }

    fleet.servers.restart(0, |server| server.memory = snapshot);
    assert_eq!(fleet.hits(), 0);
    assert!(fleet.sync());
    assert_eq!(fleet.hits(), 0);
}

#[test]
fn replay_over_a_snapshot_does_not_bring_back_a_removed_value() {
    let fleet = Filled::new(2, 2);
    let snapshot = fleet.servers.servers.borrow()[0].memory.clone();
    fleet.put_all("replayed", 2);
    let other = Filled {
        client: connect(&fleet.servers, 2),
        servers: fleet.servers.clone(),
    };
    other.remove_all_long_ago();

    fleet.servers.restart(0, |server| server.memory = snapshot);
    block_on(fleet.client.backend.heartbeat());
    block_on(fleet.client.recover());
    assert_eq!(other.hits(), 0);
}

#[test]
fn put_is_sent_again_if_a_clear_arrives_before_it_has_stored_its_hint_for_a_dead_replica() {
    let fleet = Filled::new(2, 2);
    let other = connect(&fleet.servers, 2);
    fleet.set_up(0, false);
    fleet
        .servers
        .after_round_trip(move |_| block_on(other.clear()).expect("stored"));

    put(&fleet.client, "user:1", "new", 2).expect("one replica is up");
    assert_eq!(get(&fleet.client, "user:1").as_deref(), Ok("new"));
}

#[test]
fn rebalance_waits_for_a_leaving_server_that_has_the_only_replica() {
    let fleet = Filled::new(3, 1);
    fleet.remove_server(0);
    fleet.set_up(0, false);
    assert!(!fleet.sync());
    assert!(fleet.client.backend.fleet.view().awaited_leavers().contains(0));

    fleet.set_up(0, true);
    assert!(fleet.sync());
    assert_eq!(fleet.hits(), KEYS);
}

#[test]
fn removed_server_can_be_stopped_before_all_clients_know_that_it_has_left() {
    let fleet = Filled::new(2, 1);
    let operator = connect(&fleet.servers, 1);
    block_on(operator.backend.fleet.remove_server(0)).expect("a majority");
    block_on(fleet.servers.sleep(3_000));
    block_on(fleet.client.backend.heartbeat());

    assert!(block_on(operator.sync()).expect("open").complete);
    fleet.set_up(0, false);
    assert_eq!(fleet.hits(), KEYS);
}

#[test]
fn operator_can_finish_a_rebalance_without_a_dead_leaving_server_and_loses_only_its_keys() {
    let fleet = Filled::new(3, 1);
    fleet.remove_server(0);
    fleet.set_up(0, false);
    assert!(!fleet.sync());

    assert!(block_on(fleet.client.backend.fleet.give_up_leavers()));
    assert_eq!(fleet.client.backend.fleet.view().members().len(), 2);
    assert_eq!(fleet.hits(), KEYS - fleet.records_on(0));
}

#[test]
fn no_key_is_lost_if_the_leaving_server_fails_at_any_step_of_the_rebalance_and_returns() {
    for messages in 0..40 {
        let fleet = Filled::new(2, 1);
        fleet.remove_server(0);
        fleet.servers.fail_after(0, messages);
        fleet.sync();

        fleet.servers.fail_after(0, u64::MAX);
        assert!(fleet.sync());
        assert_eq!(fleet.hits(), KEYS, "after {messages} messages");
    }
}

/// Restarts server 1 without its data, as soon as it has a record.
fn crash_once_copied(servers: &Direct) {
    if servers.servers.borrow()[1].keys().next().is_some() {
        servers.restart(1, |server| server.memory = Memory::default());
    } else {
        servers.after_round_trip(crash_once_copied);
    }
}

#[test]
fn rebalance_begins_again_if_the_server_that_receives_the_keys_crashes() {
    let fleet = Filled::new(1, 1);
    fleet.add_server();
    fleet.servers.after_round_trip(crash_once_copied);
    fleet.sync();
    assert!(fleet.sync());
    assert_eq!(fleet.hits(), KEYS);
}

#[test]
fn add_fails_on_an_existing_key_that_has_not_yet_moved_to_its_next_owner() {
    let fleet = Filled::new(3, 1);
    fleet.remove_server(0);
    for name in names() {
        let add = Write::put(key(&name), at(2), Value::new(b"added").expect("valid")).only(Condition::IfAbsent);
        let outcome = block_on(fleet.client.write(add, &WriteOptions::default())).expect("decided");
        assert!(!outcome.newest, "{name}");
    }
}

#[test]
fn put_is_acknowledged_if_its_owner_begins_to_leave_during_the_call() {
    let fleet = Rc::new(Filled::new(2, 1));
    let owner = fleet.client.backend.first_owner(key("user:1"));
    let operator = Rc::clone(&fleet);
    fleet.servers.after_round_trip(move |_| operator.remove_server(owner));

    put(&fleet.client, "user:1", "new", 2).expect("acknowledged");
    assert!(fleet.sync());
    assert_eq!(get(&fleet.client, "user:1").as_deref(), Ok("new"));
}

#[test]
fn join_keeps_the_computed_results() {
    let fleet = Filled::new(1, 1);
    block_on(fleet.client.recover());
    let lifetime = Lifetime::new(0, None).marked_as_result();
    for name in names() {
        let result = Write::put_expiring(key(&name), at(2), Value::new(b"result").expect("valid"), lifetime);
        block_on(fleet.client.write(result, &WriteOptions::default())).expect("written");
    }

    fleet.add_server();
    assert_eq!(fleet.hits(), KEYS);
}

#[test]
fn hints_for_a_removed_server_are_deleted() {
    let fleet = Filled::new(3, 2);
    fleet.set_up(0, false);
    fleet.put_all("new", 2);
    assert!(fleet.hints() > 0);

    fleet.remove_server(0);
    assert!(fleet.sync());
    assert_eq!((fleet.hints(), fleet.hits()), (0, KEYS));
}

#[test]
fn fill_is_rejected_if_its_key_has_moved_away_and_back() {
    for begins_in_rebalance in [false, true] {
        let fleet = Filled::new(1, 1);
        if begins_in_rebalance {
            fleet.add_server();
            fleet.set_up(1, false);
        }
        let fills = fleet.begin_fills();
        if !begins_in_rebalance {
            fleet.add_server();
        }
        fleet.set_up(1, true);
        second(&fleet.client);

        // The former owner still has the fences. The removes pass it by.
        for name in names() {
            remove(&fleet.client, &name, 2).expect("written");
        }
        fleet.remove_server(1);
        for fill in fills {
            assert!(!store(&fleet.client, fill));
        }
    }
}

#[test]
fn fill_is_stored_after_a_resize_if_its_key_has_not_moved_away() {
    let fleet = Filled::new(1, 2);
    let fills = fleet.begin_fills();
    fleet.add_server();
    assert!(fleet.sync());
    for fill in fills {
        assert!(store(&fleet.client, fill));
    }
}

#[test]
fn server_that_does_not_answer_its_check_is_not_added() {
    for messages in 0..8 {
        let fleet = Filled::new(2, 2);
        fleet.remove_server(1);
        assert!(fleet.sync());

        fleet.servers.fail_after(1, messages);
        let added = block_on(fleet.client.backend.fleet.add_server("sim:1", 1));
        assert!(added.is_err_and(|error| error.to_string().contains("does not answer")));
        assert_eq!(fleet.client.backend.fleet.view().members().len(), 1);
    }
}

#[test]
fn older_value_stays_away_if_a_write_that_the_leaving_server_missed_is_evicted() {
    for (hints_max, stays_down) in [(100, false), (100, true), (1, false)] {
        let fleet = Filled::new(2, 1);
        fleet.servers.servers.borrow_mut()[1].hints_max = hints_max;
        fleet.remove_server(0);
        let writer = new_client(&fleet.servers, 2, 1);
        writer.backend.transport().cut_off_from.replace(vec![0]);
        block_on(fleet.servers.sleep(3_000));

        // The repairer has sent its heartbeat before these removes.
        block_on(fleet.client.backend.heartbeat());
        for name in names() {
            remove(&writer, &name, 2).expect("written");
        }
        fleet.evict_all(1);
        if stays_down {
            fleet.servers.after_round_trip(stop_once_left);
        }

        block_on(fleet.client.backend.fleet.repair(false));
        assert_eq!(fleet.hits(), 0, "{hints_max} hints");
        assert!(fleet.sync());
        assert_eq!(fleet.hits(), 0, "{hints_max} hints");
    }
}

/// Stops server 0 as soon as server 1 has as many records.
fn stop_once_left(servers: &Direct) {
    let records = |server: usize| servers.servers.borrow()[server].keys().count();
    if records(1) == records(0) {
        servers.fail_after(0, 1);
    } else {
        servers.after_round_trip(stop_once_left);
    }
}

#[test]
fn removed_value_is_not_copied_to_a_joining_server_after_its_tombstone_and_hint_are_evicted() {
    let fleet = Filled::new(1, 2);
    fleet.add_server();
    let writer = new_client(&fleet.servers, 1, 2);
    block_on(fleet.servers.sleep(3_000));
    fleet.put_all("recent", 2);

    writer.backend.transport().cut_off_from.replace(vec![1]);
    for name in names() {
        remove(&writer, &name, 3).expect("written");
    }
    fleet.evict_all(0);
    fleet.servers.servers.borrow_mut()[0].evict_hints();

    block_on(fleet.client.backend.fleet.repair(false));
    assert_eq!(fleet.hits(), 0);
}

#[test]
fn fill_is_not_reported_as_stored_if_only_a_joining_server_has_it() {
    let fleet = Filled::new(1, 1);
    fleet.add_server();
    block_on(fleet.client.backend.heartbeat());
    let fills = fleet.begin_fills();
    fleet.set_up(0, false);

    let results: Vec<_> = fills.into_iter().map(|fill| try_store(&fleet.client, fill)).collect();
    assert!(fleet.records_on(1) > 0 && !results.contains(&Ok(true)), "{results:?}");
}
