//! A transport to modelled servers with no network, in which time passes only on request. For step-by-step tests.
//! ```text
//!   a backend  --execute-->  modelled servers, immediately  -->  responses
//! ```

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::ready;
use std::rc::Rc;

use super::model::Server;
use super::network::EPOCH_US;
use dcc_model::ids::NodeId;
use dcc_remote::protocol::member::Member;
use dcc_remote::protocol::request::{Request, Response};
use dcc_remote::protocol::transport::{BatchReply, ServerBatch, Transport, TransportError};

type Interruption = Box<dyn FnOnce(&Direct)>;

/// Servers that answer at once, at the addresses `sim:0`, `sim:1` and so on.
#[derive(Clone, Default)]
pub struct Direct {
    /// The servers.
    pub servers: Rc<RefCell<Vec<Server>>>,
    /// The time, in microseconds since the start.
    pub now_us: Rc<Cell<u64>>,
    /// The servers that this client cannot reach.
    pub cut_off_from: Rc<RefCell<Vec<usize>>>,
    /// How often this client has replaced all its connections.
    pub reconnections: Rc<Cell<u64>>,
    /// This client's links fail after so many more requests, even within a message.
    pub requests_left: Rc<Cell<Option<usize>>>,
    /// Clients take an unreachable server for stalled, not for dead.
    pub has_stalls: Rc<Cell<bool>>,
    last_ticket: Rc<Cell<u64>>,
    /// The server that will go down, and after how many more messages.
    failing: Rc<Cell<Option<(usize, u64)>>>,
    interruption: Rc<Cell<Option<Interruption>>>,
    members: Rc<RefCell<BTreeMap<NodeId, usize>>>,
}

impl Direct {
    /// Starts `servers` servers.
    pub fn new(servers: usize) -> Self {
        let direct = Self::default();
        for _ in 0..servers {
            direct.add();
        }
        direct
    }

    /// Adds a server.
    pub fn add(&self) {
        let run = self.ticket();
        self.servers.borrow_mut().push(Server {
            run,
            is_up: true,
            hints_max: 100,
            ..Server::default()
        });
    }

    /// The same servers, seen by another client.
    #[must_use]
    pub fn another_client(&self) -> Self {
        Self {
            members: Rc::default(),
            cut_off_from: Rc::default(),
            requests_left: Rc::default(),
            reconnections: Rc::default(),
            ..self.clone()
        }
    }

    /// The addresses of all servers.
    pub fn addresses(&self) -> Vec<String> {
        (0..self.servers.borrow().len())
            .map(|server| format!("sim:{server}"))
            .collect()
    }

    /// Restarts a server: it gets a new run id, and its connections are lost.
    pub fn restart(&self, server: usize, prepare: impl FnOnce(&mut Server)) {
        let run = self.ticket();
        let server = &mut self.servers.borrow_mut()[server];
        server.run = run;
        server.is_up = true;
        prepare(server);
    }

    /// Makes a server go down after it has answered `messages` more messages.
    pub fn fail_after(&self, server: usize, messages: u64) {
        self.failing.set(Some((server, messages)));
    }

    /// Runs `interruption` when the servers have answered the next round trip, before its client continues.
    pub fn after_round_trip(&self, interruption: impl FnOnce(&Self) + 'static) {
        self.interruption.set(Some(Box::new(interruption)));
    }

    fn answer(&self, batch: &ServerBatch<'_>) -> Result<BatchReply, TransportError> {
        let index = *self.members.borrow().get(&batch.server).ok_or(TransportError::Down)?;
        if self.cut_off_from.borrow().contains(&index) {
            return Err(TransportError::Down);
        }
        let mut servers = self.servers.borrow_mut();

        if let Some((failing, messages)) = self.failing.get().filter(|(failing, _)| *failing == index) {
            self.failing.set(messages.checked_sub(1).map(|left| (failing, left)));
            servers[index].is_up = messages > 0;
        }

        let server = servers
            .get_mut(index)
            .filter(|server| server.is_up)
            .ok_or(TransportError::Down)?;

        let now_us = EPOCH_US + self.now_us.get();
        let left = self.requests_left.get();
        self.requests_left
            .set(left.map(|left| left.saturating_sub(batch.requests.len())));
        let responses: Vec<_> = batch
            .requests
            .iter()
            .take(left.unwrap_or(usize::MAX))
            .cloned()
            .map(|request| match request {
                Request::Memory => Response::Memory(None),
                other => server.answer(other.into_owned(), now_us),
            })
            .collect();
        if responses.len() < batch.requests.len() {
            return Err(TransportError::Silent);
        }
        Ok(BatchReply {
            link: server.run.wrapping_add(self.reconnections.get()),
            took_us: 0,
            responses,
        })
    }
}

impl Transport for Direct {
    fn execute<'a>(&'a self, mut batches: Vec<ServerBatch<'a>>) -> impl Future<Output = Vec<ServerBatch<'a>>> {
        for batch in &mut batches {
            batch.reply = self.answer(batch);
        }
        if let Some(interruption) = self.interruption.take() {
            interruption(self);
        }
        ready(batches)
    }

    fn send_no_reply(&self, batches: Vec<ServerBatch<'_>>) {
        // The responses are discarded.
        for batch in batches.iter() {
            drop(self.answer(batch));
        }
    }

    fn set_members(&self, members: &[Member]) {
        let index = |member: &Member| Some((member.member_id.id, member.address.strip_prefix("sim:")?.parse().ok()?));
        *self.members.borrow_mut() = members.iter().filter_map(index).collect();
    }

    fn may_resume(&self, _: NodeId) -> bool {
        self.has_stalls.get()
    }

    fn sleep(&self, ms: u64) -> impl Future<Output = ()> {
        self.now_us.set(self.now_us.get() + ms * 1000);
        ready(())
    }

    fn now_us(&self) -> u64 {
        EPOCH_US + self.now_us.get()
    }

    fn ticket(&self) -> u64 {
        self.last_ticket.set(self.last_ticket.get() + 1);
        self.last_ticket.get()
    }
}
