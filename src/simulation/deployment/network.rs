//! The simulated transport: connections, delays, losses and timeouts between the clients and the modelled nodes.
//!
//! A connection stays with the node that it first reached, until a timeout, a restart or a `reconnect` ends it. Batches may
//! overtake each other, as they do on the separate connections of threads and event loops.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use super::event::{Connection, Event, Message, Reply};
use super::nodes::{Kind, Nodes, read_only};
use super::oracle::Oracle;
use super::tracking::Listeners;
use crate::embedded::runtime::simulated::Simulated;
use crate::model::ids::NodeId;
use crate::remote::client;
use crate::remote::deployment::Deployment;
use crate::remote::protocol::member::Member;
use crate::remote::protocol::request::{Request, Response};
use crate::remote::protocol::transport::{BatchReply, ServerBatch, Transport, TransportError};
use crate::simulation::Counts;
use crate::simulation::fleet::network::{EPOCH_US, TIMEOUT_US};

pub(super) type Client = client::Client<Deployment<SimulatedTransport>>;

/// The batches that one task waits for: the link of each, and its reply once there is one.
struct RoundTrip {
    client: usize,
    task: usize,
    batches: Vec<(u64, Option<Reply>)>,
}

/// Everything outside the clients.
pub(super) struct Network {
    pub(super) events: Simulated<Event>,
    pub(super) nodes: Nodes,
    pub(super) oracle: Oracle,
    pub(super) listeners: Listeners,
    pub(super) counts: Counts,
    pub(super) faults_end_us: u64,
    pub(super) lost_permille: u64,
    /// The client, or `None` for all; the node that it cannot reach; and until when.
    pub(super) partitions: Vec<(Option<usize>, usize, u64)>,
    /// The task that is being polled.
    pub(super) running: usize,
    pub(super) log: Option<Vec<String>>,
    connections: BTreeMap<(usize, Arc<str>), Connection>,
    round_trips: BTreeMap<u64, RoundTrip>,
    last_number: u64,
}

impl Network {
    pub(super) fn new(events: Simulated<Event>, nodes: Nodes, oracle: Oracle, faults_end_us: u64) -> Self {
        Self {
            events,
            nodes,
            oracle,
            listeners: Listeners::default(),
            counts: Counts::default(),
            faults_end_us,
            lost_permille: 0,
            partitions: Vec::new(),
            running: 0,
            log: None,
            connections: BTreeMap::new(),
            round_trips: BTreeMap::new(),
            last_number: 0,
        }
    }

    /// Adds a line to the log, if one is kept.
    pub(super) fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(log) = &mut self.log {
            log.push(format!("{:.6} {}", self.events.now_us() as f64 / 1e6, line()));
        }
    }

    /// A number that was not returned before.
    pub(super) const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// How long a message between a client and a node takes. `None` if it is lost.
    pub(super) fn delay_us(&mut self, client: usize, node: usize) -> Option<u64> {
        let (now_us, chance) = (self.events.now_us(), &mut self.events.chance);
        let is_cut = |&(of, to, until_us): &(Option<usize>, usize, u64)| {
            of.is_none_or(|of| of == client) && to == node && now_us < until_us
        };
        if self.partitions.iter().any(is_cut) {
            return None;
        }
        if now_us < self.faults_end_us && chance.permille(self.lost_permille) {
            return chance.permille(300).then(|| chance.below(4 * TIMEOUT_US));
        }
        let (slow_us, until_us) = self.nodes.all[node].slow;
        Some(50 + chance.below(2_000) + if now_us < until_us { slow_us } else { 0 })
    }

    /// The client's connection to an address, which is opened if there is none.
    fn connect(&mut self, client: usize, address: &Arc<str>) -> Result<Connection, TransportError> {
        let key = (client, Arc::clone(address));
        if let Some(&open) = self.connections.get(&key) {
            let server = &self.nodes.all[open.node].server;
            if server.is_up && server.run == open.run {
                return Ok(open);
            }
        }
        let node = self.nodes.resolve(address).filter(|&node| self.nodes.all[node].server.is_up);
        let node = node.ok_or(TransportError::Down)?;
        if self.nodes.kind != Kind::Cluster && self.nodes.is_replica(node) {
            return Err(read_only());
        }
        let connection = Connection { link: self.next_number(), node, run: self.nodes.all[node].server.run };
        self.connections.insert(key, connection);
        Ok(connection)
    }

    /// Closes all connections of a client that exits.
    pub(super) fn disconnect(&mut self, client: usize) {
        self.connections.retain(|(of, _), _| *of != client);
        self.round_trips.retain(|_, round_trip| round_trip.client != client);
        self.listeners.stop_all(client);
    }

    /// A batch reaches its node, which answers unless it is down or frozen.
    pub(super) fn arrive(&mut self, message: Box<Message>) {
        let (now_us, Connection { link, node, run }) = (self.events.now_us(), message.connection);
        let target = &self.nodes.all[node];
        if !target.server.is_up || target.server.run != run {
            return;
        }
        if now_us < target.frozen_until_us {
            return self.events.after(target.frozen_until_us - now_us, Event::Arrive(message));
        }
        let Message { client, sent_us, reply_to, requests, is_asking, .. } = *message;
        self.note(|| format!("  client {client} -> node {node}: {requests:?}"));
        if self.nodes.kind == Kind::Sentinel && self.nodes.is_superseded(node) {
            self.oracle.reach_superseded_primary(client, self.nodes.all[node].view.epoch, now_us);
        }
        let time = (now_us, EPOCH_US + now_us);
        let answer = |request| self.nodes.answer(node, (request, is_asking), time, &mut self.events.chance);
        let responses: Result<Vec<_>, _> = requests.into_iter().map(answer).collect();
        self.note(|| format!("  client {client} <- node {node}: {responses:?}"));
        let Some(delay_us) = self.delay_us(client, node) else { return };
        let reply = responses.map(|responses| BatchReply { link, took_us: now_us + delay_us - sent_us, responses });
        self.events.after(delay_us, Event::Reply(reply_to.0, reply_to.1, reply));
    }

    /// Stores a reply. Returns the waiting task if that was its last one.
    pub(super) fn receive(&mut self, number: u64, index: usize, reply: Reply) -> Option<usize> {
        let round_trip = self.round_trips.get_mut(&number)?;
        let (link, slot) = &mut round_trip.batches[index];
        if reply.is_err() {
            self.connections.retain(|_, connection| connection.link != *link);
        }
        slot.get_or_insert(reply);
        round_trip.batches.iter().all(|(_, reply)| reply.is_some()).then_some(round_trip.task)
    }

    /// Fails the batches that have no reply yet. Returns the waiting task, if there is one.
    pub(super) fn time_out(&mut self, number: u64) -> Option<usize> {
        let batches = self.round_trips.get(&number)?.batches.iter().enumerate();
        let missing: Vec<_> = batches.filter(|(_, (_, reply))| reply.is_none()).map(|(index, _)| index).collect();
        missing.into_iter().fold(None, |_, index| self.receive(number, index, Err(TransportError::Silent)))
    }

    /// The replies of a round trip, once it has all of them.
    fn take_replies(&mut self, number: u64) -> Option<impl Iterator<Item = Reply> + use<>> {
        self.round_trips.get(&number).filter(|of| of.batches.iter().all(|(_, reply)| reply.is_some()))?;
        let RoundTrip { client, batches, .. } = self.round_trips.remove(&number)?;
        for reply in batches.iter().filter_map(|(_, reply)| reply.as_ref()?.as_ref().ok()) {
            if let Some(&Response::PrimaryEpoch(epoch)) = reply.responses.first() {
                self.oracle.learn_epoch(client, epoch);
            }
            if let Some(&Response::Time(time_us)) = reply.responses.get(1) {
                self.oracle
                    .learn_clock(client, time_us.cast_signed() - (EPOCH_US + self.events.now_us()).cast_signed());
            }
        }
        Some(batches.into_iter().filter_map(|(_, reply)| reply))
    }
}

/// One client's transport.
pub(super) struct SimulatedTransport {
    client: usize,
    network: Rc<RefCell<Network>>,
    /// How far the client's clock is ahead.
    ahead_us: u64,
    addresses: RefCell<BTreeMap<NodeId, Arc<str>>>,
}

impl SimulatedTransport {
    pub(super) fn new(client: usize, network: &Rc<RefCell<Network>>, ahead_us: u64) -> Self {
        Self { client, network: Rc::clone(network), ahead_us, addresses: RefCell::default() }
    }

    /// Sends the batches, and returns the number of their round trip.
    fn send(&self, batches: &[ServerBatch<'_>]) -> u64 {
        let (network, client) = (&mut *self.network.borrow_mut(), self.client);
        let (number, sent_us, addresses) = (network.next_number(), network.events.now_us(), self.addresses.borrow());
        let send = |(index, batch): (usize, &ServerBatch<'_>)| {
            let address = addresses.get(&batch.server).ok_or(TransportError::Down);
            let connection = match address.and_then(|address| network.connect(client, address)) {
                Ok(connection) => connection,
                Err(error) => return (0, Some(Err(error))),
            };
            if let Some(delay_us) = network.delay_us(client, connection.node) {
                let requests = batch.requests.iter().cloned().map(Request::into_owned).collect();
                let (reply_to, is_asking) = ((number, index), batch.is_asking);
                let message = Message { client, connection, sent_us, reply_to, requests, is_asking };
                network.events.after(delay_us, Event::Arrive(Box::new(message)));
            }
            (connection.link, None)
        };
        let batches = batches.iter().enumerate().map(send).collect();
        network.round_trips.insert(number, RoundTrip { client, task: network.running, batches });
        network.events.after(TIMEOUT_US, Event::Timeout(number));
        number
    }

    /// Waits for `us` microseconds, or until a poll finds that `is_interrupted`.
    pub(super) async fn wait(&self, us: u64, is_interrupted: impl Fn() -> bool) {
        let until_us = self.now_us() + us;
        let task = self.network.borrow().running;
        self.network.borrow_mut().events.after(us, Event::Wake(task));
        poll_fn(|_| if self.now_us() >= until_us || is_interrupted() { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

impl Transport for SimulatedTransport {
    async fn execute<'a>(&'a self, mut batches: Vec<ServerBatch<'a>>) -> Vec<ServerBatch<'a>> {
        let number = self.send(&batches);
        let replies = poll_fn(|_| self.network.borrow_mut().take_replies(number).map_or(Poll::Pending, Poll::Ready));
        let replies = replies.await;
        batches.iter_mut().zip(replies).for_each(|(batch, reply)| batch.reply = reply);
        batches
    }

    fn send_no_reply(&self, batches: Vec<ServerBatch<'_>>) {
        let number = self.send(&batches);
        self.network.borrow_mut().round_trips.remove(&number);
    }

    fn set_members(&self, members: &[Member]) {
        let is_kept = |address: &str| members.iter().any(|member| member.address == address);
        self.network.borrow_mut().connections.retain(|(client, address), _| *client != self.client || is_kept(address));
        *self.addresses.borrow_mut() = members.iter().map(|of| (of.member_id.id, of.address.as_str().into())).collect();
    }

    fn reconnect(&self, server: NodeId) {
        if let Some(address) = self.addresses.borrow().get(&server) {
            self.network.borrow_mut().connections.remove(&(self.client, Arc::clone(address)));
        }
    }

    fn sleep(&self, ms: u64) -> impl Future<Output = ()> {
        self.wait(ms * 1000, || false)
    }

    fn now_us(&self) -> u64 {
        EPOCH_US + self.network.borrow().events.now_us() + self.ahead_us
    }

    fn ticket(&self) -> u64 {
        self.network.borrow_mut().events.chance.bits() | 1
    }
}
