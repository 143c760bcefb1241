//! A client's connections to a modelled server or cluster, for tests that choose each step and each fault.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use dcc_core::system::block_on::block_on;
use dcc_remote::backend::{Backend, Settings};
use dcc_remote::client::Client;
use dcc_remote::deployment::{Config, Seeds};
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::member::Member;
use dcc_remote::protocol::request::{Hello, Request, Response, SlotReport};
use dcc_remote::protocol::slot::SLOTS;
use dcc_remote::protocol::transport::{BatchReply, ServerBatch, Transport};
use dcc_remote::selection::SelectedBackend;
use dcc_resp::wire::ServerError;
use dcc_simulation::servers::clients;
use dcc_simulation::servers::direct::Direct;

const TIMEOUT_MS: u64 = 250;

pub(super) type TestClient = Client<SelectedBackend<Connections>>;

type Interceptor = Box<dyn Fn(usize, &Request<'static>) -> Option<Response>>;

/// A server's address is its number. Several servers are a cluster. A reply arrives at the second poll.
pub(super) struct Connections {
    servers: Direct,
    /// The owners of the lower and the upper half of the slots.
    pub(super) owners: Cell<[usize; 2]>,
    /// This client reaches no server.
    pub(super) is_cut: Cell<bool>,
    /// A round trip waits for this server until its timeout.
    pub(super) silent: Cell<Option<usize>>,
    interceptor: RefCell<Option<Interceptor>>,
    members: RefCell<Vec<Member>>,
}

impl Connections {
    /// Shows each request and its server to `interceptor`. If that returns a response, the server does not get the request.
    pub(super) fn intercept(&self, interceptor: impl Fn(usize, &Request<'static>) -> Option<Response> + 'static) {
        self.interceptor.replace(Some(Box::new(interceptor)));
    }

    pub(super) fn stop_intercepting(&self) {
        self.interceptor.take();
    }

    fn number_of(&self, batch: &ServerBatch<'_>) -> Option<usize> {
        let members = self.members.borrow();
        let member = members.iter().find(|member| member.member_id.id == batch.server)?;
        member.address.parse().ok()
    }

    fn deliver(&self, batch: &ServerBatch<'_>) -> Option<BatchReply> {
        let number = self.number_of(batch)?;
        let is_up = self.servers.servers.borrow()[number].is_up;
        if !is_up || self.is_cut.get() || self.silent.get() == Some(number) {
            return None;
        }

        let link = self.servers.servers.borrow()[number].run;
        let requests = batch.requests.iter().cloned().map(Request::into_owned);
        Some(BatchReply {
            link,
            took_us: 0,
            responses: requests.map(|request| self.answer(number, request)).collect(),
        })
    }

    fn answer(&self, number: usize, request: Request<'static>) -> Response {
        let interceptor = self.interceptor.borrow();
        if let Some(response) = interceptor.as_ref().and_then(|intercept| intercept(number, &request)) {
            return response;
        }

        let mut servers = self.servers.servers.borrow_mut();
        match request {
            Request::Hello => Response::Hello(Hello {
                is_cluster: servers.len() > 1,
                is_primary: true,
                run: servers[number].run,
            }),
            Request::Memory => Response::Memory(None),
            Request::ClusterInfo | Request::NodeName => Response::Done,
            Request::Slots => {
                let [lower, upper] = self.owners.get().map(|owner| owner.to_string().as_str().into());
                Response::Slots(Box::new(SlotReport {
                    ranges: vec![(0, SLOTS / 2 - 1, lower), (SLOTS / 2, SLOTS - 1, upper)],
                    replicas: Vec::new(),
                }))
            }
            other => servers[number].answer(other, self.now_us()),
        }
    }
}

impl Transport for Connections {
    fn execute<'a>(&'a self, mut batches: Vec<ServerBatch<'a>>) -> impl Future<Output = Vec<ServerBatch<'a>>> {
        for batch in &mut batches {
            if let Some(reply) = self.deliver(batch) {
                batch.reply = Ok(reply);
            }
        }
        let is_silent = |batch| self.silent.get().is_some() && self.number_of(batch) == self.silent.get();
        if batches.iter().any(is_silent) {
            block_on(self.servers.sleep(TIMEOUT_MS));
        }

        let mut polls = [Poll::Pending, Poll::Ready(batches)].into_iter();
        poll_fn(move |_| polls.next().expect("not polled after it is ready"))
    }

    fn send_no_reply(&self, batches: Vec<ServerBatch<'_>>) {
        for batch in &batches {
            self.deliver(batch);
        }
    }

    fn set_members(&self, members: &[Member]) {
        self.members.replace(members.to_vec());
    }

    fn sleep(&self, ms: u64) -> impl Future<Output = ()> {
        self.servers.sleep(ms)
    }

    fn now_us(&self) -> u64 {
        self.servers.now_us()
    }

    fn ticket(&self) -> u64 {
        self.servers.ticket()
    }
}

pub(super) fn keyspace() -> Keyspace {
    Keyspace::new("shop:")
}

/// A client that has sent nothing yet.
pub(super) fn new_client(servers: &Direct, seeds: Seeds) -> TestClient {
    let transport = || Connections {
        servers: servers.clone(),
        owners: Cell::new([0, 1]),
        is_cut: Cell::default(),
        silent: Cell::default(),
        interceptor: RefCell::default(),
        members: RefCell::default(),
    };
    let config = Config {
        seeds,
        keyspace: keyspace(),
        tombstone_ms: 3_600_000,
        timeout_ms: TIMEOUT_MS,
    };
    clients::of_deployment(transport, Settings::default(), config)
}

/// A client whose URL names the first server, after its first heartbeat.
pub(super) fn connect(servers: &Direct) -> TestClient {
    let client = new_client(servers, Seeds::Server("0".into()));
    block_on(client.backend.heartbeat());
    client
}

/// A temporary error of a cluster, such as `TRYAGAIN`.
pub(super) fn retry(error: &str) -> Response {
    Response::Retry(ServerError::of(error.as_bytes()).into())
}

/// Runs a call until its next round trip has reached the servers. Returns false if it has ended instead.
pub(super) fn step(call: Pin<&mut impl Future>) -> bool {
    call.poll(&mut Context::from_waker(Waker::noop())).is_pending()
}

/// Runs a call that fails because its client reaches no server, and then a heartbeat that reaches them again.
pub(super) fn fail<T, E>(client: &TestClient, call: impl Future<Output = Result<T, E>>) {
    client.backend.transport().is_cut.set(true);
    assert!(block_on(call).is_err());
    client.backend.transport().is_cut.set(false);
    block_on(client.backend.heartbeat());
}
