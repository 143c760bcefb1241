//! Stand-ins and clients that are cut off (rules 12, 17 and 25 of `src/remote/fleet/rules.md`), on modelled servers.

use std::time::Duration;

use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Miss;
use dcc_model::config::Quorum;
use dcc_model::generation_key;
use dcc_model::key::Key;
use dcc_model::lifetime::Lifetime;
use dcc_model::value::Value;
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, Lookup, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::protocol::member::State;
use dcc_remote::protocol::request::{PutRequest, Request, ResyncTarget};
use dcc_remote::protocol::transport::Transport;
use dcc_remote::selection::SelectedBackend;
use dcc_simulation::servers::direct::Direct;
use dcc_simulation::servers::model::Memory;
use distributed_consistent_cache::Error;

use super::fills::store;
use super::fleet::{at, connect, get, interrupt_after, key, put, remove, second};
use super::fleet_decisions::codec;

type FleetClient = Client<SelectedBackend<Direct>>;

/// Four servers with "old" under "key". The reader has no journal of the writer's calls.
struct Setup {
    servers: Direct,
    writer: FleetClient,
    reader: FleetClient,
    owners: Vec<usize>,
}

impl Setup {
    fn new(replicas: u8) -> Self {
        let servers = Direct::new(4);
        let writer = connect(&servers, replicas);
        let reader = connect(&servers, replicas);
        put(&writer, "key", "old", 5).expect("written");

        let owners = owners_of(&writer, key("key"));
        Self {
            servers,
            writer,
            reader,
            owners,
        }
    }

    /// Stops or continues servers, and lets both clients notice.
    fn set_up(&self, servers: &[usize], is_up: bool) {
        for &server in servers {
            self.servers.servers.borrow_mut()[server].is_up = is_up;
        }
        block_on(self.writer.backend.heartbeat());
        block_on(self.reader.backend.heartbeat());
    }

    fn cut_writer_off(&self, servers: &[usize]) {
        self.writer.backend.transport().cut_off_from.replace(servers.to_vec());
    }

    fn holders(&self) -> Vec<usize> {
        let servers = self.servers.servers.borrow();
        let holds = |&server: &usize| servers[server].held(b"key", self.servers.now_us()).is_some();
        (0..servers.len()).filter(holds).collect()
    }

    fn stand_in(&self) -> usize {
        let mut holders = self.holders().into_iter();
        holders
            .find(|server| !self.owners.contains(server))
            .expect("a stand-in")
    }

    fn evict(&self, server: usize) {
        let now_us = self.servers.now_us();
        let server = &mut self.servers.servers.borrow_mut()[server];
        let header = server.held(b"key", now_us).expect("held").header;
        server.answer(Request::DeleteUpTo(b"key".into(), header), now_us);
    }

    /// Has the stand-in of "key" take more writes than its hints can hold.
    fn overflow_hints(&self) {
        let partition = self.writer.backend.partition_of(key("key"));
        let names = (0..).map(|number| format!("other:{number}"));
        let neighbours = names.filter(|name| self.writer.backend.partition_of(key(name)) == partition);
        let hints_max = self
            .servers
            .servers
            .borrow()
            .iter()
            .map(|server| server.hints_max)
            .min();
        for name in neighbours.take(hints_max.expect("a server") as usize + 1) {
            put(&self.writer, &name, "other", 1).expect("written");
        }
    }

    fn restart_empty(&self, server: usize) {
        self.servers.restart(server, |server| {
            server.memory = Memory::default();
            server.start(server.run);
        });
    }

    fn repair(&self) {
        (0..6).for_each(|_| second(&self.reader));
    }
}

fn owners_of(client: &FleetClient, key: Key<'_>) -> Vec<usize> {
    let owners = client.backend.owners_of(client.backend.partition_of(key));
    owners.into_iter().map(usize::from).collect()
}

fn write(client: &FleetClient, write: Write<'_>, quorum: Quorum) -> Result<bool, Error> {
    let options = WriteOptions {
        quorum: Some(quorum),
        ..WriteOptions::default()
    };
    block_on(client.write(write, &options)).map(|outcome| outcome.newest)
}

fn read(client: &FleetClient, quorum: Quorum) -> Result<Option<Vec<u8>>, Error> {
    let mut lookups = block_on(client.read_many(&[key("key")], Some(quorum))).expect("open");
    Ok(match lookups.remove(0)? {
        Lookup::Hit(record) => Some(record.value.into_owned()),
        Lookup::Miss(_) => None,
    })
}

fn new_put(name: &str) -> Write<'_> {
    Write::put(key(name), at(6), Value::new(b"new").expect("valid"))
}

#[test]
fn stand_in_takes_a_put_serves_it_and_hands_it_back() {
    for replicas in 1..4 {
        let setup = Setup::new(replicas);
        setup.set_up(&setup.owners, false);
        assert!(put(&setup.writer, "key", "new", 6).expect("written").newest);
        assert_eq!(get(&setup.reader, "key").as_deref(), Ok("new"));

        setup.set_up(&setup.owners, true);
        assert_eq!(get(&setup.reader, "key").as_deref(), Ok("new"), "before the handoff");
        setup.repair();
        assert_eq!(get(&setup.reader, "key").as_deref(), Ok("new"));

        let mut owners = setup.owners.clone();
        owners.sort_unstable();
        assert_eq!(setup.holders(), owners);
    }
}

#[test]
fn put_finds_the_last_live_server_before_any_heartbeat() {
    for last in 0..4 {
        let setup = Setup::new(1);
        for server in (0..4).filter(|&server| server != last) {
            setup.servers.servers.borrow_mut()[server].is_up = false;
        }
        assert!(put(&setup.writer, "key", "new", 6).expect("written").newest);
        assert_eq!(get(&setup.writer, "key").as_deref(), Ok("new"));
    }
}

#[test]
fn removed_value_stays_away_even_if_the_stand_in_evicts_its_tombstone() {
    for is_evicted in [false, true] {
        let setup = Setup::new(1);
        setup.set_up(&setup.owners, false);
        remove(&setup.writer, "key", 6).expect("written");
        if is_evicted {
            setup.evict(setup.stand_in());
        }

        setup.set_up(&setup.owners, true);
        assert!(get(&setup.reader, "key").is_err(), "before the handoff");
        setup.repair();
        assert!(get(&setup.reader, "key").is_err());
    }
}

#[test]
fn stand_in_serves_a_value_and_hands_it_back_although_its_hints_have_overflowed() {
    let setup = Setup::new(1);
    setup.set_up(&setup.owners, false);
    put(&setup.writer, "key", "new", 6).expect("written");
    setup.overflow_hints();
    assert_eq!(get(&setup.reader, "key").as_deref(), Ok("new"));

    setup.set_up(&setup.owners, true);
    assert_eq!(get(&setup.reader, "key").as_deref(), Ok("new"));
    setup.repair();
    assert_eq!(get(&setup.reader, "key").as_deref(), Ok("new"));
    assert_eq!(setup.holders(), setup.owners);
}

#[test]
fn add_raises_if_only_a_stand_in_has_a_value() {
    let setup = Setup::new(1);
    let codec = codec();
    let add = || {
        let added = setup
            .reader
            .put(&codec, new_put("key").only(Condition::IfAbsent), &[], None);
        block_on(added).map(|(attempt, _)| attempt.outcome.newest)
    };
    setup.set_up(&setup.owners, false);
    put(&setup.writer, "key", "new", 6).expect("written");
    assert_eq!(add(), Err(Error::NoLiveNode));

    setup.overflow_hints();
    assert_eq!(add(), Err(Error::NoLiveNode));

    setup.set_up(&setup.owners, true);
    assert_eq!(add(), Ok(false));
}

#[test]
fn removed_value_stays_away_if_a_full_stand_in_has_neither_tombstone_nor_hint() {
    let setup = Setup::new(1);
    block_on(setup.servers.sleep(1_000));
    setup.set_up(&setup.owners, false);
    remove(&setup.writer, "key", 6).expect("written");
    let stand_in = setup.stand_in();
    setup.overflow_hints();
    setup.servers.servers.borrow_mut()[stand_in].is_evicting = true;
    setup.evict(stand_in);

    setup.set_up(&setup.owners, true);
    assert_eq!(get(&setup.reader, "key"), Err(Miss::Superseded));
    setup.repair();
    assert_eq!(get(&setup.reader, "key"), Err(Miss::NeverSeen));
}

#[test]
fn untouched_value_survives_an_overflow_of_hints_while_the_stand_in_has_room() {
    let setup = Setup::new(1);
    block_on(setup.servers.sleep(1_000));
    setup.set_up(&setup.owners, false);
    setup.overflow_hints();

    setup.set_up(&setup.owners, true);
    setup.repair();
    assert_eq!(get(&setup.reader, "key").as_deref(), Ok("old"));
}

#[test]
fn record_that_a_former_owner_still_holds_is_not_served() {
    for overflows in [false, true] {
        let setup = Setup::new(1);
        let now_us = setup.servers.now_us();
        let held = setup.servers.servers.borrow()[setup.owners[0]]
            .held(b"key", now_us)
            .cloned();
        let copy = PutRequest::copy(b"key".into(), held.expect("held"), None, None);
        for server in setup.servers.servers.borrow_mut().iter_mut() {
            server.answer(Request::Put(copy.clone()), now_us);
        }
        block_on(setup.servers.sleep(2_000));
        remove(&setup.writer, "key", 6).expect("written");

        setup.set_up(&setup.owners, false);
        if overflows {
            setup.overflow_hints();
        }
        assert_eq!(get(&setup.reader, "key"), Err(Miss::ServerDown));
    }
}

#[test]
fn stand_in_does_not_serve_what_an_owner_has_replaced_before_the_handoff() {
    let setup = Setup::new(1);
    setup.set_up(&setup.owners, false);
    put(&setup.writer, "key", "new", 6).expect("written");
    setup.set_up(&setup.owners, true);
    remove(&setup.writer, "key", 7).expect("written");

    setup.set_up(&setup.owners, false);
    assert_eq!(get(&setup.reader, "key"), Err(Miss::ServerDown));
}

#[test]
fn stand_in_stops_serving_once_one_owner_has_the_key() {
    let setup = Setup::new(2);
    setup.set_up(&setup.owners, false);
    put(&setup.writer, "key", "new", 6).expect("written");
    setup.set_up(&setup.owners[..1], true);
    setup.repair();
    block_on(setup.writer.backend.heartbeat());
    remove(&setup.writer, "key", 7).expect("written");

    setup.set_up(&setup.owners, false);
    assert_eq!(get(&setup.reader, "key"), Err(Miss::ServerDown));
}

#[test]
fn writer_repeats_its_remove_if_the_stand_in_fails_too() {
    let setup = Setup::new(1);
    setup.set_up(&setup.owners, false);
    remove(&setup.writer, "key", 6).expect("written");
    assert!(!setup.writer.has_pending(), "an exit does not wait for the owner");

    setup.set_up(&[setup.stand_in()], false);
    setup.set_up(&setup.owners, true);
    block_on(setup.writer.recover());
    assert_eq!(get(&setup.reader, "key"), Err(Miss::Removed));
}

#[test]
fn strict_quorums_do_not_use_a_stand_in() {
    let setup = Setup::new(1);
    setup.set_up(&setup.owners, false);
    for quorum in [Quorum::Majority, Quorum::Count(1)] {
        let written = write(&setup.writer, new_put("key"), quorum);
        assert!(matches!(written, Err(Error::NoLiveNode)), "{written:?}");
    }

    assert!(write(&setup.writer, new_put("key"), Quorum::All).expect("written"));
    assert_eq!(read(&setup.reader, Quorum::All).expect("read"), Some(b"new".to_vec()));
    for quorum in [Quorum::Majority, Quorum::Count(1)] {
        assert_eq!(read(&setup.reader, quorum).expect("a miss"), None);
    }
}

#[test]
fn conditional_writes_computed_results_and_generation_keys_do_not_use_a_stand_in() {
    let setup = Setup::new(1);
    let tag = "dcc:tag:products";
    setup.set_up(&setup.owners, false);
    setup.set_up(&owners_of(&setup.writer, key(tag)), false);

    let writes = [
        new_put("key").only(Condition::IfAbsent),
        new_put("key").only(Condition::IfNothingSince(at(5))),
        result_of("key"),
        new_put(tag),
    ];
    for strict in writes {
        let written = write(&setup.writer, strict, Quorum::One);
        assert!(matches!(written, Err(Error::NoLiveNode)), "{written:?}");
    }
}

fn result_of(name: &str) -> Write<'_> {
    let lifetime = Lifetime::new(1 << 42, Some(Duration::from_secs(60))).marked_as_result();
    Write::put_expiring(key(name), at(6), Value::new(b"result").expect("valid"), lifetime)
}

#[test]
fn handoff_invalidates_dependents_of_a_result_that_was_removed_on_a_stand_in() {
    let setup = Setup::new(1);
    write(&setup.reader, result_of("key"), Quorum::One).expect("written");
    setup.cut_writer_off(&setup.owners);
    remove(&setup.writer, "key", 7).expect("written");

    let name = generation_key::of_key(key("key"), 0);
    let timestamp = setup.reader.backend.next_timestamp().get() + 1_000;
    let generation = Write::put(Key::stored(&name), at(timestamp), Value::new(b"").expect("valid"));
    assert!(write(&setup.reader, generation, Quorum::One).expect("written"));

    setup.repair();
    let lookup = block_on(setup.reader.read(Key::stored(&name))).expect("open");
    assert_eq!(lookup, Lookup::Miss(Miss::Removed));
}

#[test]
fn results_are_dropped_if_the_only_replica_with_an_invalidation_is_emptied() {
    for restarts in [true, false] {
        let setup = Setup::new(2);
        write(&setup.reader, result_of("key"), Quorum::All).expect("written");
        setup.repair();
        setup.cut_writer_off(&setup.owners[..1]);
        remove(&setup.writer, "key", 7).expect("written");
        block_on(setup.reader.backend.heartbeat());

        if restarts {
            setup.restart_empty(setup.owners[1]);
        } else {
            setup.servers.servers.borrow_mut()[setup.owners[1]].memory = Memory::default();
        }
        block_on(setup.reader.backend.heartbeat());

        assert!(get(&setup.reader, "key").is_err(), "restarts: {restarts}");
        setup.repair();
        assert!(get(&setup.reader, "key").is_err(), "restarts: {restarts}");
    }
}

#[test]
fn results_survive_a_rolling_restart_although_a_client_did_not_see_the_hints_delivered() {
    let setup = Setup::new(2);
    write(&setup.reader, result_of("key"), Quorum::All).expect("written");
    setup.set_up(&setup.owners[..1], false);
    let is_neighbour = |name: &String| owners_of(&setup.writer, key(name)) == setup.owners;
    let neighbour = (0..).map(|number| format!("other:{number}")).find(is_neighbour);
    put(&setup.reader, &neighbour.expect("endless"), "other", 1).expect("written");
    block_on(setup.writer.backend.heartbeat());

    setup.restart_empty(setup.owners[0]);
    setup.repair();
    setup.set_up(&setup.owners[1..], false);
    second(&setup.writer);
    setup.restart_empty(setup.owners[1]);
    (0..6).for_each(|_| second(&setup.writer));

    assert_eq!(get(&setup.writer, "key").as_deref(), Ok("result"));
}

/// Stores the generation key of a key, as a computation does that has used it. Returns its name.
fn depend_on(client: &FleetClient, used: &str) -> Vec<u8> {
    let name = generation_key::of_key(key(used), 0);
    let timestamp = client.backend.next_timestamp();
    let generation = Write::put(Key::stored(&name), timestamp, Value::new(b"").expect("valid"));
    assert!(write(client, generation, Quorum::One).expect("written"));
    block_on(client.backend.transport().sleep(1));
    name
}

fn assert_removed_by_repair(client: &FleetClient, name: &[u8]) {
    (0..6).for_each(|_| second(client));
    let lookup = block_on(client.read(Key::stored(name))).expect("open");
    assert_eq!(lookup, Lookup::Miss(Miss::Removed));
    let view = client.backend.fleet.view();
    assert!(view.members().iter().all(|member| member.state == State::Live));
}

#[test]
fn handoff_invalidates_results_that_were_computed_from_a_lagging_replica() {
    let setup = Setup::new(2);
    setup.cut_writer_off(&setup.owners[..1]);
    put(&setup.writer, "key", "new", 6).expect("written");

    let name = depend_on(&setup.reader, "key");

    assert_removed_by_repair(&setup.reader, &name);
}

/// Keys on the server of "key", whose generation keys are on others.
fn rows_apart(setup: &Setup) -> impl Iterator<Item = String> {
    (0..).map(|number| format!("row:{number}")).filter(|row| {
        let name = generation_key::of_key(key(row), 0);
        owners_of(&setup.writer, key(row)) == setup.owners
            && owners_of(&setup.writer, Key::stored(&name)) != setup.owners
    })
}

fn is_valid(client: &FleetClient, generation_key: &[u8]) -> bool {
    block_on(client.backend.heartbeat());
    matches!(block_on(client.read(Key::stored(generation_key))), Ok(Lookup::Hit(_)))
}

#[test]
fn dependents_miss_while_only_a_stand_in_has_the_remove() {
    let setup = Setup::new(1);
    let row = rows_apart(&setup).next().expect("endless");
    setup.cut_writer_off(&setup.owners);
    remove(&setup.writer, &row, 6).expect("written");

    let name = depend_on(&setup.reader, &row);

    assert!(!is_valid(&setup.reader, &name));
}

#[test]
fn generation_key_validates_results_on_a_live_replica_but_not_on_a_lagging_one() {
    let setup = Setup::new(2);
    let name = depend_on(&setup.reader, "key");
    let owners = owners_of(&setup.reader, Key::stored(&name));
    setup.cut_writer_off(&owners[1..]);
    depend_on(&setup.writer, "key");
    assert!(is_valid(&setup.reader, &name));

    setup.set_up(&owners[..1], false);

    assert!(!is_valid(&setup.reader, &name));
}

#[test]
fn resync_after_lost_hints_invalidates_only_dependents_computed_since_the_last_repair() {
    let setup = Setup::new(1);
    let rows: Vec<_> = rows_apart(&setup).take(2).collect();
    let earlier = depend_on(&setup.reader, &rows[0]);
    setup.repair();
    setup.cut_writer_off(&setup.owners);
    setup.overflow_hints();

    // A fill or an expiry leaves no trace of the write that the owner has missed.
    let later = depend_on(&setup.reader, &rows[1]);

    assert_removed_by_repair(&setup.reader, &later);
    assert!(is_valid(&setup.reader, &earlier));
}

#[test]
fn handoff_invalidates_dependents_of_a_missed_remove_although_the_key_was_refilled() {
    let setup = Setup::new(2);
    setup.cut_writer_off(&setup.owners[..1]);
    remove(&setup.writer, "key", 5).expect("written");
    write(&setup.writer, result_of("key"), Quorum::One).expect("written");
    let name = depend_on(&setup.reader, "key");

    setup.evict(setup.owners[0]);

    assert_removed_by_repair(&setup.reader, &name);
}

#[test]
fn put_invalidates_dependents_whose_generation_key_is_unreachable() {
    let setup = Setup::new(1);
    let used = rows_apart(&setup).next().expect("endless");
    let name = depend_on(&setup.reader, &used);

    setup.cut_writer_off(&owners_of(&setup.writer, Key::stored(&name)));
    put(&setup.writer, &used, "new", 6).expect("written");

    assert_removed_by_repair(&setup.reader, &name);
}

#[test]
fn lagging_servers_count_for_a_read_quorum_and_cold_ones_do_not() {
    let setup = Setup::new(3);
    let others = &setup.owners[1..];
    setup.cut_writer_off(others);
    write(&setup.writer, new_put("key"), Quorum::One).expect("written");

    block_on(setup.reader.backend.heartbeat());
    assert_eq!(setup.reader.backend.fleet.view().state(others[0] as u8), State::Behind);
    assert_eq!(
        read(&setup.reader, Quorum::Count(3)).expect("read"),
        Some(b"new".to_vec())
    );

    setup.servers.restart(others[0], |_| {});
    block_on(setup.reader.backend.heartbeat());
    read(&setup.reader, Quorum::Count(3)).expect_err("one is cold");
}

#[test]
fn client_that_is_cut_off_leaves_the_repair_to_one_that_is_not() {
    let setup = Setup::new(2);
    // The lease is on server 0, which both clients reach.
    let missed = *setup.owners.iter().max().expect("two owners");
    second(&setup.writer);
    setup.writer.backend.transport().cut_off_from.replace(vec![missed]);
    put(&setup.writer, "key", "new", 6).expect("written");

    for _ in 0..4 {
        second(&setup.writer);
        second(&setup.reader);
    }
    assert_eq!(setup.reader.backend.fleet.view().state(missed as u8), State::Live);
}

/// The unreachable replica may have the only record of a remove, which the fill's hint then hides.
#[test]
fn refill_during_an_outage_invalidates_the_dependents_of_the_older_value() {
    let setup = Setup::new(2);
    let name = depend_on(&setup.reader, "key");
    setup.cut_writer_off(&setup.owners[..1]);
    block_on(setup.writer.backend.heartbeat());

    let fill = block_on(setup.writer.begin_fills(&[key("key")]))
        .expect("open")
        .remove(0);
    assert!(store(&setup.writer, fill));

    let lookup = block_on(setup.writer.read(Key::stored(&name))).expect("open");
    assert_eq!(lookup, Lookup::Miss(Miss::Removed));
}

/// One client reads the owner's header before the other's handoff, and the stand-in's record after it.
#[test]
fn two_concurrent_handoffs_keep_the_write() {
    for round_trips in 0..6 {
        let setup = Setup::new(1);
        setup.set_up(&setup.owners, false);
        put(&setup.writer, "key", "new", 6).expect("written");
        block_on(setup.servers.sleep(4_000));
        setup.set_up(&setup.owners, true);

        let Setup {
            servers,
            writer,
            reader,
            ..
        } = setup;
        interrupt_after(&servers, round_trips, move |_| {
            _ = block_on(writer.backend.fleet.repair(false))
        });
        block_on(reader.backend.fleet.repair(false));

        block_on(reader.backend.heartbeat());
        assert_eq!(
            get(&reader, "key").as_deref(),
            Ok("new"),
            "after {round_trips} round trips"
        );
    }
}

#[test]
fn owner_that_has_lost_its_hints_is_not_taken_for_a_stand_in() {
    let setup = Setup::new(2);
    block_on(setup.servers.sleep(5_000));
    let view = setup.reader.backend.fleet.view();
    for &owner in &setup.owners {
        let server = &mut setup.servers.servers.borrow_mut()[setup.owners[0]];
        let target = ResyncTarget::Other(view.members()[owner].member_id);
        server.is_evicting = true;
        server.answer(
            Request::BeginResync(target, setup.servers.ticket(), setup.reader.backend.now_ms()),
            setup.servers.now_us(),
        );
    }

    setup.repair();

    assert_eq!(get(&setup.reader, "key").as_deref(), Ok("old"));
    assert_eq!(setup.holders().len(), 2);
}

/// A full stand-in has taken a remove and too many other writes, and has evicted the tombstone. Returns that server.
fn forget_remove(setup: &Setup) -> usize {
    block_on(setup.servers.sleep(1_000));
    setup.set_up(&setup.owners, false);
    remove(&setup.writer, "key", 6).expect("written");
    let stand_in = setup.stand_in();
    setup.servers.servers.borrow_mut()[stand_in].hints_max = 1;
    setup.overflow_hints();
    setup.servers.servers.borrow_mut()[stand_in].is_evicting = true;
    setup.evict(stand_in);
    stand_in
}

fn assert_stays_removed(setup: &Setup) {
    setup.servers.servers.borrow_mut()[setup.owners[0]].is_up = true;
    block_on(setup.reader.backend.heartbeat());
    assert!(get(&setup.reader, "key").is_err(), "before the resync");
    setup.repair();
    assert!(get(&setup.reader, "key").is_err());
    assert_eq!(
        setup.reader.backend.fleet.view().state(setup.owners[0] as u8),
        State::Live
    );
}

#[test]
fn new_client_finds_no_old_value_after_a_stand_in_has_evicted_its_metadata() {
    let setup = Setup::new(1);
    let stand_in = forget_remove(&setup);
    block_on(setup.reader.sync()).expect("open");
    setup.servers.servers.borrow_mut()[stand_in].evict_metadata();

    setup.servers.servers.borrow_mut()[setup.owners[0]].is_up = true;
    assert!(get(&connect(&setup.servers, 1), "key").is_err());
}

#[test]
fn removed_value_stays_away_if_a_stand_in_evicts_its_hints_and_metadata_during_the_outage() {
    let setup = Setup::new(1);
    let stand_in = forget_remove(&setup);
    setup.servers.servers.borrow_mut()[stand_in].evict_metadata_and_hints();
    assert_stays_removed(&setup);
}

#[test]
fn removed_value_stays_away_if_a_stand_in_evicts_its_hints_and_metadata_after_the_outage() {
    let setup = Setup::new(1);
    let stand_in = forget_remove(&setup);
    setup.set_up(&setup.owners, true);
    setup.servers.servers.borrow_mut()[stand_in].evict_metadata_and_hints();

    assert!(get(&setup.reader, "key").is_err(), "before the heartbeat");
    assert_stays_removed(&setup);
}

#[test]
fn value_from_after_the_outage_survives_the_resync_if_a_stand_in_has_evicted_its_metadata() {
    let setup = Setup::new(2);
    let stand_in = forget_remove(&setup);
    setup.servers.servers.borrow_mut()[stand_in].evict_metadata();
    setup.set_up(&setup.owners, true);

    block_on(setup.servers.sleep(100));
    put(&setup.writer, "key", "later", 7).expect("written");
    block_on(setup.servers.sleep(100));
    setup.repair();
    assert_eq!(get(&setup.reader, "key").as_deref(), Ok("later"));
}

#[test]
fn removed_value_stays_away_if_the_stand_in_has_room_again() {
    let setup = Setup::new(1);
    let stand_in = forget_remove(&setup);
    setup.servers.servers.borrow_mut()[stand_in].is_evicting = false;
    setup.servers.servers.borrow_mut()[stand_in].evictions = 1;
    assert_stays_removed(&setup);
}

/// Makes a server miss the round trip that follows the next `round_trips`.
fn miss_round_trip(servers: &Direct, server: usize, round_trips: u32) {
    servers.servers.borrow_mut()[server].is_up = round_trips > 0;
    servers.after_round_trip(move |servers| match round_trips.checked_sub(1) {
        Some(left) => miss_round_trip(servers, server, left),
        None => servers.servers.borrow_mut()[server].is_up = true,
    });
}

#[test]
fn read_misses_if_the_stand_in_does_not_say_whether_it_has_evicted() {
    let setup = Setup::new(1);
    let stand_in = forget_remove(&setup);
    setup.servers.servers.borrow_mut()[stand_in].is_evicting = false;
    setup.set_up(&setup.owners, true);

    setup.servers.fail_after(stand_in, 1);
    assert_eq!(get(&setup.reader, "key"), Err(Miss::Superseded));
}

#[test]
fn removed_value_stays_away_if_a_server_stalls_at_any_round_trip_of_the_resync() {
    for round_trips in 0..8 {
        for is_owner in [false, true] {
            let setup = Setup::new(1);
            let stand_in = forget_remove(&setup);
            setup.set_up(&setup.owners, true);
            let names: Vec<_> = setup.servers.servers.borrow()[stand_in].keys().cloned().collect();
            for name in names {
                let eviction = Request::Delete(name.into());
                setup.servers.servers.borrow_mut()[stand_in].answer(eviction, setup.servers.now_us());
            }

            let stalled = if is_owner { setup.owners[0] } else { stand_in };
            miss_round_trip(&setup.servers, stalled, round_trips);
            block_on(setup.reader.backend.fleet.repair(false));
            setup.repair();
            assert!(get(&setup.reader, "key").is_err(), "{round_trips} {is_owner}");
        }
    }
}

#[test]
fn eviction_of_metadata_costs_no_value_while_all_servers_are_up() {
    let setup = Setup::new(1);
    block_on(setup.servers.sleep(1_000));
    for server in setup.servers.servers.borrow_mut().iter_mut() {
        server.is_evicting = true;
        server.evict_metadata();
    }
    setup.repair();
    assert_eq!(get(&setup.reader, "key").as_deref(), Ok("old"));
}

#[test]
fn later_value_survives_when_a_paused_client_resumes_after_its_hints_were_delivered() {
    let setup = Setup::new(1);
    let stand_in = forget_remove(&setup);
    block_on(setup.writer.backend.heartbeat());
    assert_stays_removed(&setup);
    put(&setup.reader, "key", "later", 7).expect("written");
    setup.servers.servers.borrow_mut()[stand_in].evict_metadata();
    setup.repair();

    // Its connection to the owner is still down when it resumes.
    let transport = setup.writer.backend.transport();
    transport.cut_off_from.replace(setup.owners.clone());
    block_on(setup.writer.backend.heartbeat());
    setup.repair();
    assert_eq!(get(&setup.reader, "key").as_deref(), Ok("later"));
}
