//! A simulated fleet: clients and servers under fault injection, on one thread and in virtual time. A client dies by
//! having its tasks dropped, so it can stop between any two messages.
//! ```text
//!   clients: real Fleets, each with its tasks     heartbeat | repair | put, get, remove, touch, add | change members
//!   faults:  servers crash, lose data, evict, are slow, full or partitioned      clients die, freeze, have wrong clocks
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use super::calls::{run_clear, run_fill, run_read, run_write};
use super::happening::{Comeback, Fault, Happening, Operation};
use super::hearing::PAUSE_US;
use super::network::{Client, Event, Line, Network, members};
use super::oracle::Oracle;
use super::server::{Memory, Server};
use crate::model::key::Key;
use crate::model::lifetime::{Lifetime, Ttl};
use crate::model::value::Value;
use crate::model::version::Timestamp;
use crate::model::write::{Condition, Write};
use crate::near;
use crate::remote::backend::{Backend, HEARTBEAT_MS, Lookup, Settings, Shared};
use crate::remote::client;
use crate::remote::fleet::Fleet;
use crate::remote::fleet::topology::Topology;
use crate::simulation::oracle::Violation;
use crate::simulation::tasks::Tasks;
use crate::simulation::world::Counts;

/// Clients and servers.
pub struct World {
    pub(super) network: Rc<RefCell<Network>>,
    pub(super) oracle: Rc<RefCell<Oracle>>,
    counts: Rc<RefCell<Counts>>,
    pub(super) clients: Rc<RefCell<BTreeMap<usize, Client>>>,
    tasks: Tasks,
    list: Topology,
    values: u64,
}

fn address(server: usize) -> String {
    format!("sim:{server}")
}

impl World {
    /// A world with `servers` new servers, and clients that list all of them. `clients` has each client's clock skew.
    pub fn new(seed: u64, servers: usize, copies: u8, clients: &[i64], hints_max: u64) -> Result<Self, crate::Error> {
        let addresses: Vec<String> = (0..servers).map(address).collect();
        // Few partitions, so that rings are quick to build.
        let list = Topology { partitions: 8, ..Topology::first(&addresses, copies, 3_600_000)? };
        let mut network = Network::new(seed);
        for _ in 0..servers {
            network.servers.push(server(&mut network.events.chance, hints_max));
        }
        let mut world = Self {
            network: Rc::new(RefCell::new(network)),
            oracle: Rc::default(),
            counts: Rc::default(),
            clients: Rc::default(),
            tasks: Tasks::default(),
            list,
            values: 0,
        };
        for (client, ahead_us) in clients.iter().enumerate() {
            world.connect(client, *ahead_us);
            world.plan(PAUSE_US, Happening::Listen(client));
        }
        Ok(world)
    }

    /// Starts the event log.
    pub fn tell_a_story(&self) {
        self.oracle.borrow_mut().story = Some(Vec::new());
    }

    /// Takes the event log.
    pub fn story(&self) -> Vec<String> {
        self.oracle.borrow_mut().story.take().unwrap_or_default()
    }

    /// Loses `permille` of the messages. Of those, `late_permille` arrive after all, after their timeout.
    pub fn lose_messages(&self, permille: u64, late_permille: u64) {
        self.oracle.borrow_mut().is_lossy = permille > 0;
        let mut network = self.network.borrow_mut();
        (network.lost_permille, network.late_permille) = (permille, late_permille);
    }

    /// Schedules an event at this virtual time.
    pub fn plan(&self, at_us: u64, happening: Happening) {
        let mut network = self.network.borrow_mut();
        let after_us = at_us.saturating_sub(network.events.now_us());
        network.events.after(after_us, Event::Happen(happening));
    }

    /// Runs until `until_us`, or until an invariant is violated.
    pub fn run_until(&mut self, until_us: u64) {
        while self.oracle.borrow().violation.is_none() {
            let mut network = self.network.borrow_mut();
            if network.events.next_us().is_none_or(|next_us| next_us > until_us) {
                return;
            }
            let Some(event) = network.events.next_event() else { return };
            let now_us = network.events.now_us();
            let mut counts = self.counts.borrow_mut();
            counts.events += 1;
            counts.trace = (counts.trace ^ now_us).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(23);
            drop(counts);
            let happening = match event {
                Event::Happen(happening) => Some(happening),
                other => {
                    network.arrive(other);
                    None
                }
            };
            drop(network);
            match happening {
                Some(Happening::Wake { task }) => self.poll(task),
                Some(Happening::Call(client, operation)) => self.call(client, operation),
                Some(Happening::Fault(fault)) => self.apply(&fault),
                Some(Happening::Listen(client)) => match self.frozen_for_us(client) {
                    0 => self.listen(client),
                    left_us => {
                        self.network.borrow_mut().events.after(left_us, Event::Happen(Happening::Listen(client)))
                    }
                },
                // Messages for a frozen client wait until it resumes.
                Some(Happening::Hear(pair, number, said)) => match self.frozen_for_us(pair.0) {
                    0 => self.hear(pair, number, &said),
                    left_us => {
                        let again = Event::Happen(Happening::Hear(pair, number, said));
                        self.network.borrow_mut().events.after(left_us, again);
                    }
                },
                None => {}
            }
            self.network.borrow_mut().tell_changes();
            let woken = std::mem::take(&mut self.network.borrow_mut().woken);
            woken.into_iter().for_each(|task| self.poll(task));
        }
    }

    /// Virtual time, in microseconds since the start.
    pub fn now_us(&self) -> u64 {
        self.network.borrow().events.now_us()
    }

    /// Reads these keys through a client, and returns the value and timestamp of each hit.
    pub fn values(&mut self, keys: &BTreeSet<String>) -> BTreeMap<String, (Vec<u8>, u64)> {
        let found = Rc::new(RefCell::new(BTreeMap::new()));
        let fleet = self.clients.borrow().values().next().cloned();
        for name in keys.clone() {
            let (Some(fleet), found) = (fleet.clone(), Rc::clone(&found)) else { continue };
            self.spawn(usize::MAX, async move {
                let Ok(key) = Key::new(name.as_bytes()) else { return };
                if let Ok(Lookup::Hit(record)) = fleet.read(key).await {
                    let timestamp = record.header.version.timestamp.get();
                    let value = Value::stored(&record.value, record.header.form).whole().into_owned();
                    found.borrow_mut().insert(name.clone(), (value, timestamp));
                }
            });
        }
        self.run_until(self.now_us() + 2_000_000);
        found.take()
    }

    pub(super) fn spawn(&mut self, client: usize, run: impl Future<Output = ()> + 'static) {
        let place = self.tasks.insert(client, run);
        self.poll(place);
    }

    fn frozen_for_us(&self, client: usize) -> u64 {
        self.tasks.frozen_for_us(client, self.now_us())
    }

    fn poll(&mut self, place: usize) {
        let Some(client) = self.tasks.client_of(place) else { return };
        let left_us = self.frozen_for_us(client);
        let mut network = self.network.borrow_mut();
        if left_us > 0 {
            return network.events.after(left_us, Event::Happen(Happening::Wake { task: place }));
        }
        network.running = place;
        drop(network);
        self.tasks.poll(place);
    }

    /// Starts a client: it connects, and then runs heartbeats and repair until it dies.
    fn connect(&mut self, client: usize, ahead_us: i64) {
        let line = Line::new(client, &self.network, ahead_us);
        let (list, clients) = (self.list.clone(), Rc::clone(&self.clients));
        // Every second client has a near cache.
        let near = near::Settings { bytes: 64 << 10, ..near::Settings::default() };
        let settings = Settings { near: Some(near).filter(|_| client.is_multiple_of(2)), ..Settings::default() };
        self.spawn(client, async move {
            let fleet = Rc::new(client::Client::new(Fleet::connect(line, Shared::new(settings), list).await));
            clients.borrow_mut().insert(client, Rc::clone(&fleet));
            loop {
                crate::remote::protocol::transport::Transport::sleep(fleet.backend.transport(), HEARTBEAT_MS).await;
                fleet.backend.heartbeat().await;
                fleet.recover().await;
                fleet.renew_fills().await;
            }
        });
        let clients = Rc::clone(&self.clients);
        let line = Line::new(client, &self.network, 0);
        self.spawn(client, async move {
            loop {
                crate::remote::protocol::transport::Transport::sleep(&line, HEARTBEAT_MS).await;
                let fleet = clients.borrow().get(&client).cloned();
                if let Some(fleet) = fleet {
                    fleet.backend.repair_tick().await;
                }
            }
        });
    }
}

fn server(chance: &mut crate::embedded::runtime::simulated::Chance, hints_max: u64) -> Server {
    let mut server = Server { hints_max, ..Server::default() };
    server.start(chance.bits() | 1);
    server
}

impl World {
    fn call(&mut self, client: usize, operation: Operation) {
        let Some(fleet) = self.clients.borrow().get(&client).cloned() else { return };
        let (network, oracle, counts) = (Rc::clone(&self.network), Rc::clone(&self.oracle), Rc::clone(&self.counts));
        self.values += 1;
        let value = self.values.to_be_bytes().to_vec();
        let joins = self.network.borrow().servers.len();
        if matches!(operation, Operation::Add) {
            let mut network = self.network.borrow_mut();
            let Server { hints_max, ahead_us, .. } = network.servers[0];
            let joining = server(&mut network.events.chance, hints_max);
            network.servers.push(Server { ahead_us, ..joining });
        }
        self.spawn(client, async move {
            let stamp =
                |timestamp: Option<u64>| timestamp.and_then(Timestamp::new).unwrap_or_else(|| fleet.backend.stamp());
            let (name, write, only, by_clock) = match operation {
                Operation::Get { keys } => return run_read(&fleet, client, &keys, &network, &oracle, &counts).await,
                Operation::Touch { key, ttl_ms } => {
                    let ttl = ttl_ms.map_or(Ttl::Forever, |ms| Ttl::For(Duration::from_millis(ms)));
                    if let Ok(key) = Key::new(&key) {
                        // Later reads check its effect.
                        let _ = fleet.touch(key, ttl).await;
                    }
                    return;
                }
                Operation::Fill { key, compute_ms } => {
                    return run_fill(&fleet, client, (&key, value), compute_ms, &network, &oracle).await;
                }
                Operation::Clear => return run_clear(&fleet, client, &network, &oracle).await,
                Operation::Add => {
                    let _ = fleet.backend.add_server(&address(joins), 1).await;
                    return oracle.borrow_mut().changed_us = network.borrow().events.now_us();
                }
                Operation::Leave { .. } | Operation::Dismiss(_) => {
                    let members = members(&fleet.backend.view().topology);
                    let leaving = match operation {
                        Operation::Leave { place } => members.get(usize::from(place) % members.len()),
                        Operation::Dismiss(server) => members.iter().find(|(_, place)| *place == server),
                        _ => None,
                    };
                    if let Some(&(id, _)) = leaving {
                        let _ = fleet.backend.remove_server(id).await;
                    }
                    return oracle.borrow_mut().changed_us = network.borrow().events.now_us();
                }
                Operation::Remove { key, timestamp } => {
                    (key, (stamp(timestamp), None, Lifetime::NONE), Condition::Always, timestamp.is_none())
                }
                Operation::Put { key, value: own, timestamp, ttl_ms, if_absent } => {
                    let lifetime = Lifetime::new(fleet.backend.now_ms(), ttl_ms.map(Duration::from_millis));
                    (
                        key,
                        (stamp(timestamp), Some(own.unwrap_or(value)), lifetime),
                        if if_absent { Condition::IfAbsent } else { Condition::Always },
                        timestamp.is_none(),
                    )
                }
            };
            let Ok(key) = Key::new(&name) else { return };
            let write = match &write {
                (timestamp, None, _) => Write::remove(key, *timestamp),
                (timestamp, Some(value), lifetime) => {
                    oracle.borrow_mut().begin(&name, value);
                    let Ok(value) = Value::new(value) else { return };
                    Write::put_expiring(key, *timestamp, value, *lifetime)
                }
            };
            run_write(&fleet, client, write.only(only).by_clock(by_clock), &network, &oracle, &counts).await;
        });
    }

    fn apply(&mut self, fault: &Fault) {
        let mut network = self.network.borrow_mut();
        // The server has not joined yet.
        if fault.server().is_some_and(|server| server >= network.servers.len()) {
            return;
        }
        let (now_us, mut oracle) = (network.events.now_us(), self.oracle.borrow_mut());
        oracle.tell(now_us, || format!("{fault:?}"));
        self.counts.borrow_mut().faults += 1;
        let clients = self.clients.borrow().len().max(8);
        let mut disturb = |server: usize| (0..clients).for_each(|client| oracle.disturb((client, server), now_us));
        match *fault {
            Fault::Stop(server) => network.servers[server].is_up = false,
            Fault::Start(server, comeback) => {
                disturb(server);
                let run = network.events.chance.bits() | 1;
                let server_ = &mut network.servers[server];
                if server_.is_up {
                    return;
                }
                match comeback {
                    Comeback::Whole => return server_.start(run),
                    Comeback::Old => server_.memory = server_.saved.clone(),
                    Comeback::Empty => server_.memory = Memory::default(),
                }
                server_.start(run);
                oracle.lose(server, now_us);
            }
            Fault::Save(server) => network.servers[server].saved = network.servers[server].memory.clone(),
            Fault::Evict(server, times) => {
                for _ in 0..times {
                    let mut chance = network.events.chance.clone();
                    network.servers[server].evict(&mut chance);
                    network.events.chance = chance;
                    self.counts.borrow_mut().evictions += 1;
                }
            }
            Fault::Flush(server) => {
                disturb(server);
                oracle.emptied_us = Some(now_us);
                network.servers[server].memory = Memory::default();
                network.servers[server].changed.0 = true;
                oracle.lose(server, now_us);
            }
            Fault::Full(server, is_full) => network.servers[server].is_full = is_full,
            Fault::Evicting(server, is_evicting) => {
                network.servers[server].is_evicting = is_evicting;
                oracle.evicting_us.insert(server, if is_evicting { u64::MAX } else { now_us });
            }
            Fault::Slow(server, us) => {
                disturb(server);
                network.slow_us.insert(server, us);
            }
            Fault::Cut(client, server, is_cut) => {
                oracle.disturb((client, server), now_us);
                let _ =
                    if is_cut { network.cut.insert((client, server)) } else { network.cut.remove(&(client, server)) };
            }
            Fault::Die(client) => {
                drop((network, oracle));
                self.update_list();
                self.tasks.cancel(client);
                self.clients.borrow_mut().remove(&client);
                self.network.borrow_mut().forget_client(client);
                self.connect(client, 0);
            }
            Fault::Freeze(client, us) => self.tasks.freeze(client, now_us + us),
        }
    }

    /// A client whose URLs name no member is refused. So once all listed servers have left, new clients get the members' URLs.
    fn update_list(&mut self) {
        let views: Vec<_> = self.clients.borrow().values().map(|client| client.backend.view()).collect();
        let Some(view) = views.iter().max_by_key(|view| view.topology.rank()) else { return };
        let addresses: Vec<_> = view.topology.members.iter().map(|member| member.address.clone()).collect();
        if self.list.members.iter().all(|listed| !addresses.contains(&listed.address))
            && let Ok(list) = Topology::first(&addresses, 1, self.list.remember_ms)
        {
            self.list = Topology { partitions: self.list.partitions, ..list };
        }
    }

    /// The counts so far, or the violation.
    pub(super) fn result(&self) -> Result<Counts, Violation> {
        match &self.oracle.borrow().violation {
            Some(violation) => Err(violation.clone()),
            None => {
                let network = self.network.borrow();
                let node_us = network.events.now_us() * network.servers.len() as u64;
                Ok(Counts { node_us, ..*self.counts.borrow() })
            }
        }
    }
}
