//! The event loop of one run: delivers events in virtual time and polls the clients' tasks, on one thread.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::calls::Process;
use super::event::{Event, Fault};
use super::listeners;
use super::network::{Client, Network, SimulatedTransport};
use super::nodes::{ENDPOINT, Kind, Nodes};
use super::oracle::Oracle;
use super::plan::{ClientPlan, Plan, RECOVERY_US};
use crate::embedded::runtime::simulated::{Simulated, Weather};
use crate::near;
use crate::remote::backend::{Settings, Shared};
use crate::remote::deployment::{Config, Deployment, Seeds};
use crate::simulation::fleet::network::TIMEOUT_US;
use crate::simulation::tasks::Tasks;
use crate::simulation::{Counts, Violation};

/// The clients and everything around them.
pub(super) struct World {
    network: Rc<RefCell<Network>>,
    plans: Vec<ClientPlan>,
    keys: Rc<[Vec<u8>]>,
    /// Each client, and the number of its background task.
    processes: Vec<(Rc<Process>, usize)>,
    tasks: Tasks,
}

impl World {
    pub(super) fn new(seed: u64, keeps_log: bool) -> Self {
        let plan = Plan::new(seed);
        let (oracle, mut events) = (Oracle::new(&plan), Simulated::new(seed, Weather::FINE));
        let Plan { nodes, clients: plans, keys, events: planned, faults_end_us, lost_permille } = plan;
        let faults = planned.iter().filter(|(_, event)| matches!(event, Event::Fault(_))).count();
        planned.into_iter().for_each(|(at_us, event)| events.after(at_us, event));
        let kind = nodes.kind;
        let mut network = Network::new(events, nodes, oracle, faults_end_us);
        (network.lost_permille, network.counts.faults) = (lost_permille, faults as u64);
        network.log = keeps_log.then(Vec::new);
        network.note(|| format!("{kind:?}, {plans:?}, loss {lost_permille} in 1000, faults until {faults_end_us} us"));
        let clocks: Vec<_> = network.nodes.all.iter().map(|node| node.server.ahead_us).collect();
        network.note(|| format!("the nodes' clocks are ahead by {clocks:?} us"));
        let network = Rc::new(RefCell::new(network));
        let mut world = Self { network, plans, keys: keys.into(), processes: Vec::new(), tasks: Tasks::default() };
        for number in 0..world.plans.len() {
            let process = world.start_client(number);
            world.processes.push(process);
        }
        world
    }

    /// Runs until the last calls have had time to end, or until an invariant is violated. Also returns the log.
    pub(super) fn run(mut self) -> (Result<Counts, Violation>, Vec<String>) {
        let end_us = self.network.borrow().faults_end_us + RECOVERY_US + 2 * TIMEOUT_US;
        while let Some(event) = self.next_event(end_us) {
            self.handle(event);
            self.network.borrow_mut().send_invalidations();
        }
        let mut network = self.network.borrow_mut();
        if self.tasks.unfinished() > self.processes.len() {
            network.oracle.violate("D6", end_us, "a call has not returned".to_owned());
        }
        let counts = Counts { node_us: end_us * network.nodes.all.len() as u64, ..network.counts };
        (network.oracle.violation.take().map_or(Ok(counts), Err), network.log.take().unwrap_or_default())
    }

    fn next_event(&self, end_us: u64) -> Option<Event> {
        let network = &mut *self.network.borrow_mut();
        let at_us = network.events.next_us().filter(|&at_us| at_us <= end_us && network.oracle.violation.is_none())?;
        network.counts.events += 1;
        network.counts.trace = (network.counts.trace ^ at_us).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(23);
        network.events.next_event()
    }

    fn handle(&mut self, event: Event) {
        if let Event::Call(client, _) | Event::Ping(client, _) | Event::Push(client, ..) = event
            && let left_us @ 1.. = self.frozen_for_us(client)
        {
            return self.network.borrow_mut().events.after(left_us, event);
        }
        let mut woken = None;
        match event {
            Event::Arrive(message) => self.network.borrow_mut().arrive(message),
            Event::Reply(number, index, reply) => woken = self.network.borrow_mut().receive(number, index, reply),
            Event::Timeout(number) => woken = self.network.borrow_mut().time_out(number),
            Event::Wake(task) => woken = Some(task),
            // An application makes no call before `connect` has returned.
            Event::Call(client, _) if !self.network.borrow().oracle.is_connected(client) => {}
            Event::Call(client, call) => {
                woken = Some(self.tasks.insert(client, Rc::clone(&self.processes[client].0).run_call(call)));
            }
            Event::Ping(client, listener) => listeners::ping(&self.network, client, self.client(client), listener),
            Event::Push(client, stream, message) => {
                listeners::receive(&self.network, client, self.client(client), stream, &message);
            }
            Event::Fault(fault) => self.apply(fault),
        }
        if let Some(task) = woken {
            self.poll(task);
        }
    }

    fn client(&self, number: usize) -> &Client {
        &self.processes[number].0.client
    }

    fn frozen_for_us(&self, client: usize) -> u64 {
        self.tasks.frozen_for_us(client, self.network.borrow().events.now_us())
    }

    /// Polls a task, and then its client's background task.
    fn poll(&mut self, task: usize) {
        let Some(client) = self.tasks.client_of(task) else { return };
        if let left_us @ 1.. = self.frozen_for_us(client) {
            return self.network.borrow_mut().events.after(left_us, Event::Wake(task));
        }
        for task in [task, self.processes[client].1] {
            self.network.borrow_mut().running = task;
            self.tasks.poll(task);
        }
    }

    fn apply(&mut self, fault: Fault) {
        let mut network = self.network.borrow_mut();
        network.note(|| format!("{fault:?}"));
        match fault {
            Fault::FreezeClient { client, for_us } => {
                let until_us = network.end_of(for_us);
                network.oracle.freeze_client(client, until_us);
                self.tasks.freeze(client, until_us);
            }
            Fault::RestartClient(client) => {
                let now_us = network.events.now_us();
                network.disconnect(client);
                network.oracle.restart_client(client, now_us);
                drop(network);
                self.tasks.cancel(client);
                self.processes[client] = self.start_client(client);
            }
            _ => network.apply(fault),
        }
    }

    /// Creates a client and schedules its background task.
    fn start_client(&mut self, number: usize) -> (Rc<Process>, usize) {
        let plan = self.plans[number];
        let near = |ms| near::Settings { bytes: 16 << 10, ttl: None, staleness: Duration::from_millis(ms) };
        let shared = Shared::new(Settings { near: plan.near_staleness_ms.map(near), ..Settings::default() });
        let config = config(&self.network.borrow().nodes, plan);
        let backend = Deployment::new(SimulatedTransport::new(number, &self.network, plan.ahead_us), shared, config);
        let (network, keys) = (Rc::clone(&self.network), Rc::clone(&self.keys));
        let process = Rc::new(Process { number, client: Client::new(backend), network, keys });
        let task = self.tasks.insert(number, Rc::clone(&process).run_background());
        self.network.borrow_mut().events.after(0, Event::Wake(task));
        (process, task)
    }
}

fn config(nodes: &Nodes, plan: ClientPlan) -> Config {
    let address = |node: usize| Arc::clone(&nodes.all[node].address);
    let seeds = match nodes.kind {
        Kind::Single => Seeds::Server(ENDPOINT.into()),
        Kind::Sentinel => {
            Seeds::Sentinel { service: "cache".into(), sentinels: (2..nodes.all.len()).map(address).collect() }
        }
        Kind::Cluster if plan.has_seed_list => Seeds::Cluster(vec![address(1), address(2)]),
        Kind::Cluster => Seeds::Server(address(0)),
    };
    Config { seeds, keyspace: nodes.keyspace.clone(), tombstone_ms: 3_600_000, timeout_ms: TIMEOUT_US / 1000 }
}
