//! The simulated network between clients and servers, in virtual time: the transport of the real fleet code.
//! ```text
//!   a client's Fleet  --execute-->  messages, each delayed or lost independently  -->  servers
//!                     <--all responses, or the timeout--
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::mem;
use std::rc::Rc;
use std::task::Poll;

use super::happening::Happening;
use super::hearing::{Hearings, Pair};
use super::server::Server;
use crate::embedded::runtime::simulated::{Simulated, Weather};
use crate::model::ids::NodeId;
use crate::remote::client;
use crate::remote::fleet::Fleet;
use crate::remote::fleet::topology::Topology;
use crate::remote::protocol::member::Member;
use crate::remote::protocol::request::{Request, Response};
use crate::remote::protocol::transport::{BatchReply, ServerBatch, Transport, TransportError};

/// A client's timeout for a message.
pub const TIMEOUT_US: u64 = 250_000;

/// The time at the start of a run, in microseconds since 1970.
pub const EPOCH_US: u64 = 1_800_000_000_000_000;

/// An event in the queue.
pub enum Event {
    /// A message arrives at a server.
    Arrive(Message),
    /// A reply arrives, for this call and this batch index.
    Response(u64, usize, BatchReply),
    /// This call's missing replies time out.
    Timeout(u64),
    /// Any other event.
    Happen(Happening),
}

/// A message in flight to a server.
pub struct Message {
    pair: Pair,
    /// The run id of the server process that its connection leads to.
    run: u64,
    link: u64,
    sent_us: u64,
    /// The call and batch index that wait for the reply, if any.
    call: Option<(u64, usize)>,
    requests: Vec<Request<'static>>,
}

/// A task that waits for replies.
struct Call {
    task: usize,
    pairs: Vec<Pair>,
    responses: Vec<Option<Result<BatchReply, TransportError>>>,
}

/// The servers, and the network between them and the clients.
pub struct Network {
    /// Events in virtual time.
    pub events: Simulated<Event>,
    /// Every server of the run, including former members.
    pub servers: Vec<Server>,
    /// The partitioned pairs of client and server.
    pub cut: BTreeSet<Pair>,
    /// The extra delay of each slow server's messages.
    pub slow_us: BTreeMap<usize, u64>,
    /// The share of messages that are lost, per thousand.
    pub lost_permille: u64,
    /// The share of those that arrive after all, long after their timeout.
    pub late_permille: u64,
    /// The connection of each pair: its number, and the run id of its server.
    links: BTreeMap<Pair, (u64, u64)>,
    /// The invalidation connections.
    pub(super) hearings: Hearings,
    calls: BTreeMap<u64, Call>,
    last: u64,
    /// The running task.
    pub running: usize,
    /// The tasks that are ready to run.
    pub woken: Vec<usize>,
}

impl Network {
    /// A network without servers.
    pub fn new(seed: u64) -> Self {
        Self {
            events: Simulated::new(seed, Weather::FINE),
            servers: Vec::new(),
            cut: BTreeSet::new(),
            slow_us: BTreeMap::new(),
            lost_permille: 0,
            late_permille: 0,
            links: BTreeMap::new(),
            hearings: Hearings::default(),
            calls: BTreeMap::new(),
            last: 0,
            running: 0,
            woken: Vec::new(),
        }
    }

    /// The true time.
    pub fn now_us(&self) -> u64 {
        EPOCH_US + self.events.now_us()
    }

    fn delay_us(&mut self, server: usize) -> u64 {
        50 + self.events.chance.below(2_000) + self.slow_us.get(&server).copied().unwrap_or(0)
    }

    /// Sends a message. Returns an error if it fails immediately.
    fn send(
        &mut self,
        pair: Pair,
        call: Option<(u64, usize)>,
        requests: Vec<Request<'static>>,
    ) -> Option<TransportError> {
        let Some(server) = self.servers.get(pair.1) else { return Some(TransportError::Down) };
        let (run, is_cut) = (server.run, self.cut.contains(&pair));
        if !server.is_up && !is_cut {
            return Some(TransportError::Down);
        }
        let last = self.last + 1;
        let (link, to) = self.links.entry(pair).or_insert((last, run));
        if *to != run {
            // The server restarted, so this is a new connection.
            (*link, *to) = (last, run);
        }
        self.last = last;
        let link = *link;
        let mut delay = self.delay_us(pair.1);
        if is_cut || self.events.chance.permille(self.lost_permille) {
            if !self.events.chance.permille(self.late_permille) {
                return None;
            }
            delay += self.events.chance.below(8 * TIMEOUT_US);
        }
        let sent_us = self.now_us();
        self.events.after(delay, Event::Arrive(Message { pair, run, link, sent_us, call, requests }));
        None
    }

    /// Sends each message to its server, and records the waiting task.
    fn call(&mut self, client: usize, messages: Vec<(usize, Vec<Request<'static>>)>, waits: bool) -> u64 {
        let call = self.last + 1;
        self.last = call;
        let pairs = messages.iter().map(|(server, _)| (client, *server)).collect();
        let send = |(place, (server, requests))| {
            self.send((client, server), waits.then_some((call, place)), requests).map(Err)
        };
        let responses = messages.into_iter().enumerate().map(send).collect();
        if waits {
            self.calls.insert(call, Call { task: self.running, pairs, responses });
            self.events.after(TIMEOUT_US, Event::Timeout(call));
        }
        call
    }

    /// Handles a network event.
    pub fn arrive(&mut self, event: Event) {
        match event {
            Event::Arrive(Message { pair, run, link, sent_us, call, requests }) => {
                let now_us = self.now_us();
                let server = &mut self.servers[pair.1];
                if server.run != run || !server.is_up {
                    return;
                }
                let responses: Vec<Response> = requests.into_iter().map(|ask| server.answer(ask, now_us)).collect();
                let delay = self.delay_us(pair.1);
                let is_lost = self.cut.contains(&pair) || self.events.chance.permille(self.lost_permille);
                if let Some((call, place)) = call.filter(|_| !is_lost) {
                    let took_us = now_us + delay - sent_us;
                    self.events.after(delay, Event::Response(call, place, BatchReply { link, took_us, responses }));
                }
            }
            Event::Response(call, place, heard) => {
                if let Some(call) = self.calls.get_mut(&call) {
                    call.responses[place] = Some(Ok(heard));
                    self.woken.push(call.task);
                }
            }
            Event::Timeout(call) => {
                let Some(call) = self.calls.get_mut(&call) else { return };
                for (answer, pair) in call.responses.iter_mut().zip(&call.pairs) {
                    if answer.is_none() {
                        *answer = Some(Err(TransportError::Silent));
                        // Close the connection: its late replies are discarded.
                        self.links.remove(pair);
                    }
                }
                self.woken.push(call.task);
            }
            Event::Happen(_) => {}
        }
    }

    fn take(&mut self, call: u64) -> Option<Vec<Result<BatchReply, TransportError>>> {
        if self.calls.get(&call)?.responses.iter().any(Option::is_none) {
            return None;
        }
        Some(self.calls.remove(&call)?.responses.into_iter().flatten().collect())
    }
}

/// The transport of one client.
pub struct Line {
    /// The client's index.
    pub client: usize,
    /// The shared network.
    pub network: Rc<RefCell<Network>>,
    /// How far its clock is ahead, in microseconds.
    pub ahead_us: i64,
    /// The index in the network of each member id that the client knows.
    members: RefCell<BTreeMap<u8, usize>>,
}

impl Line {
    /// The transport of a client whose clock is `ahead_us` ahead.
    pub fn new(client: usize, network: &Rc<RefCell<Network>>, ahead_us: i64) -> Self {
        Self { client, network: Rc::clone(network), ahead_us, members: RefCell::default() }
    }
}

impl Line {
    /// The requests of each batch, with the index of its server in the network.
    fn messages(&self, batches: &[ServerBatch<'_>]) -> Vec<(usize, Vec<Request<'static>>)> {
        let members = self.members.borrow();
        let to = |batch: &ServerBatch<'_>| members.get(&batch.server).copied().unwrap_or(usize::MAX);
        let requests = |batch: &ServerBatch<'_>| batch.requests.iter().cloned().map(Request::into_owned).collect();
        batches.iter().map(|batch| (to(batch), requests(batch))).collect()
    }
}

impl Transport for Line {
    fn execute<'a>(&'a self, mut batches: Vec<ServerBatch<'a>>) -> impl Future<Output = Vec<ServerBatch<'a>>> {
        let mut call = None;
        poll_fn(move |_| {
            let mut network = self.network.borrow_mut();
            let call = *call.get_or_insert_with(|| network.call(self.client, self.messages(&batches), true));
            let Some(responses) = network.take(call) else { return Poll::Pending };
            for (batch, heard) in batches.iter_mut().zip(responses) {
                batch.reply = heard;
            }
            Poll::Ready(mem::take(&mut batches))
        })
    }

    fn send_no_reply(&self, batches: Vec<ServerBatch<'_>>) {
        self.network.borrow_mut().call(self.client, self.messages(&batches), false);
    }

    fn set_members(&self, members: &[Member]) {
        let place = |member: &Member| Some((member.member_id.id, member.address.strip_prefix("sim:")?.parse().ok()?));
        *self.members.borrow_mut() = members.iter().filter_map(place).collect();
    }

    fn sleep(&self, ms: u64) -> impl Future<Output = ()> {
        let mut until_us = None;
        poll_fn(move |_| {
            let mut network = self.network.borrow_mut();
            let now_us = network.events.now_us();
            let until_us = *until_us.get_or_insert_with(|| {
                let task = network.running;
                network.events.after(ms * 1000, Event::Happen(Happening::Wake { task }));
                now_us + ms * 1000
            });
            if now_us >= until_us { Poll::Ready(()) } else { Poll::Pending }
        })
    }

    fn now_us(&self) -> u64 {
        self.network.borrow().now_us().saturating_add_signed(self.ahead_us)
    }

    fn ticket(&self) -> u64 {
        self.network.borrow_mut().events.chance.bits() | 1
    }
}

/// One client.
pub(super) type Client = Rc<client::Client<Fleet<Line>>>;

/// The members in a membership record, each with the index of its server in the network.
pub(super) fn members(topology: &Topology) -> Vec<(NodeId, usize)> {
    let place = |address: &str| address.strip_prefix("sim:").and_then(|place| place.parse().ok()).unwrap_or(0);
    topology.members.iter().map(|member| (member.member_id.id, place(&member.address))).collect()
}
