//! Connects a deployment's nodes and oracle to the shared network and workload.

use std::cell::RefCell;

use super::fault::Fault;
use super::history::{Found, Outcome};
use super::nodes::{ENDPOINT, Kind, Moment, Nodes, read_only};
use super::oracle::Oracle;
use crate::Violation;
use crate::servers::call::{Change, PendingChange, Span};
use crate::servers::clients;
use crate::servers::fresh_oracle::FreshLimits;
use crate::servers::model::Server;
use crate::servers::network::{Message, Network, ServerSet, SimulatedTransport, TIMEOUT_US};
use crate::servers::process::{CallObserver, ChangeResult, Process, ReadResult, SimulatedClient};
use crate::servers::world::{ClientPlan, Simulator, World};
use dcc_model::key::Key;
use dcc_remote::backend::{Backend, Settings};
use dcc_remote::deployment::{Config, Seeds};
use dcc_remote::protocol::request::{Request, Response};
use dcc_remote::protocol::transport::{BatchReply, TransportError};

impl ServerSet for Nodes {
    type Fault = Fault;
    type Oracle = Oracle;

    fn count(&self) -> usize {
        self.all.len()
    }

    fn server(&self, node: usize) -> &Server {
        &self.all[node].server
    }

    fn server_mut(&mut self, node: usize) -> &mut Server {
        &mut self.all[node].server
    }

    fn resolve(&self, address: &str) -> Option<usize> {
        let by_address = || self.all.iter().position(|node| *node.address == *address);
        if address == ENDPOINT {
            Some(self.endpoint)
        } else {
            self.identities.resolve(address).or_else(by_address)
        }
    }

    fn frozen_until_us(&self, node: usize) -> u64 {
        self.all[node].frozen_until_us
    }

    fn refusal(&self, node: usize) -> Option<TransportError> {
        (self.kind != Kind::Cluster && self.is_replica(node)).then(read_only)
    }

    fn execute(network: &mut Network<Self>, message: Message) -> Result<Vec<Response>, TransportError> {
        let node = message.connection.node;
        let now = Moment {
            virtual_us: network.events.now_us(),
            clock_us: network.clock_us(),
        };
        if network.nodes.identities.is_foreign(node) {
            return Ok(network.answer_as_foreign_node(node, message.requests));
        }

        let Network {
            nodes, oracle, events, ..
        } = network;
        if nodes.kind == Kind::Sentinel && nodes.is_superseded(node) {
            let epoch = if nodes.identities.may_mislead(message.client) {
                u64::MAX
            } else {
                nodes.all[node].view.epoch
            };
            oracle.reach_superseded_primary(message.client, epoch, events.now_us());
        }
        if nodes.true_view.primaries.contains(&node)
            && message
                .requests
                .iter()
                .any(|request| matches!(request, Request::ReadEpoch(_)))
        {
            oracle.reach_primary(message.client, node / 2, message.sent_us..events.now_us());
        }

        if events.now_us() >= message.sent_us + TIMEOUT_US && message.requests.iter().any(Request::is_write) {
            oracle
                .losses
                .arrive_late(message.client, message.sent_us, events.now_us());
        }

        let is_reservation = matches!(message.requests[..], [Request::Reserve(..)]);
        let answer = |request| nodes.answer(node, request, message.is_asking, now, &mut events.rng);
        let responses: Vec<_> = message.requests.into_iter().map(answer).collect::<Result<_, _>>()?;
        if is_reservation && matches!(responses[..], [Response::Number(Some(0))]) {
            oracle.refuse_budget(message.client, events.now_us());
        }
        Ok(responses)
    }

    fn observe(network: &mut Network<Self>, client: usize, reply: &BatchReply) {
        if let Some(&Response::Time(time_us)) = reply.responses.get(1) {
            let ahead_us = time_us.cast_signed() - network.clock_us().cast_signed();
            network.oracle.learn_clock(client, ahead_us, network.events.now_us());
        }

        let lacks_epoch = |response: &Response| matches!(response, Response::Epoch(epoch) if epoch.stored.is_none());
        if reply.responses.iter().any(lacks_epoch) {
            network.oracle.find_no_epoch(network.events.now_us());
        }
    }

    fn observe_round_trip(network: &mut Network<Self>, client: usize, replies: &[&BatchReply]) {
        network.observe_sentinels(client, replies);
    }

    fn observe_loss(network: &mut Network<Self>, client: usize, node: usize) {
        let shard = if network.nodes.kind == Kind::Cluster {
            node / 2
        } else {
            0
        };
        network.oracle.lose_message(client, shard, network.events.now_us());
    }

    fn violation(oracle: &Oracle) -> Option<Violation> {
        oracle.violation.clone()
    }
}

impl CallObserver for Nodes {
    fn begin_change(process: &Process<Self>, started: &PendingChange) {
        let oracle = &mut process.network.borrow_mut().oracle;
        oracle.begin_change(process.number, started);
    }

    fn end_computation(process: &Process<Self>, started: &PendingChange) {
        let span = process.span_since(started.began_us);
        let oracle = &mut process.network.borrow_mut().oracle;
        oracle.end_computation(started.number, span);
    }

    fn end_change(process: &Process<Self>, started: &PendingChange, ended: &ChangeResult) {
        let span = process.span_since(started.began_us);
        let backend = process.backend();
        let client_ms = backend.now_ms();
        let has_suspects = backend.shared().history.has_suspects(backend.now_us());

        let oracle = &mut process.network.borrow_mut().oracle;
        let outcome = match ended.result {
            _ if started.change == Change::Fill => {
                return oracle.end_fill(started.number, span.ended_us, ended.result == Ok(true));
            }
            Ok(true) => Outcome::Acknowledged,
            Ok(false) => Outcome::Rejected,
            Err(_) => Outcome::Failed,
        };
        oracle.end_change(started.number, span, outcome, client_ms, has_suspects);
    }

    fn check_read(process: &Process<Self>, span: Span, key: Key<'_>, seen: &ReadResult) {
        let backend = process.backend();
        let found = match *seen {
            ReadResult::Hit { ref value, .. } => Found::Value(value.clone()),
            ReadResult::Miss { is_near } => Found::Miss {
                is_near,
                client_ms: backend.now_ms(),
            },
            ReadResult::ServerDown if backend.shared().history.has_suspects(backend.now_us()) => Found::Quarantined,
            ReadResult::ServerDown | ReadResult::Error => Found::Failure,
        };

        let network = &mut *process.network.borrow_mut();
        network.counts.refused += u64::from(found == Found::Failure);
        network.log(|| format!("  which is {found:?}"));
        network.oracle.check_read(span, key.bytes(), &found);
        if matches!(found, Found::Value(_) | Found::Miss { .. })
            && let Some(is_excused) = network.oracle.excuses_previous_value(span, key.bytes())
        {
            network.counts.add_read_at_risk(is_excused);
        }
    }

    fn confirm_change(network: &mut Network<Self>, number: u64) {
        network.oracle.confirm_change(number, network.events.now_us());
    }

    fn check_duration(network: &mut Network<Self>, span: Span, keys: &[&[u8]]) {
        network.oracle.check_duration(span, keys);
    }

    fn allows_refills() -> bool {
        true
    }

    fn fresh_limits(network: &Network<Self>, key: &[u8]) -> FreshLimits {
        network.oracle.fresh_limits(key)
    }

    fn is_undisturbed(network: &Network<Self>) -> bool {
        network.oracle.is_undisturbed()
    }

    fn undisturbed_from_us(network: &Network<Self>, _key: &[u8]) -> u64 {
        network.oracle.undisturbed_from_us()
    }
}

impl Simulator for Nodes {
    fn new_client(
        network: &RefCell<Network<Self>>,
        plan: ClientPlan,
        transport: impl Fn() -> SimulatedTransport<Self>,
        settings: Settings,
    ) -> SimulatedClient<Self> {
        let config = config(&network.borrow().nodes, plan);
        clients::of_deployment(transport, settings, config)
    }

    fn is_listed(fault: Fault) -> bool {
        !matches!(fault, Fault::Gossip(_) | Fault::MoveKey { .. })
    }

    fn apply(world: &mut World<Self>, fault: Fault) {
        let now_us = world.now_us();
        let mut network = world.network.borrow_mut();
        network.log(|| format!("{fault:?}"));
        if let Some(for_us) = fault.duration_us() {
            let until_us = network.end_of(for_us);
            network.oracle.note_fault(now_us, until_us);
        }

        match fault {
            Fault::FreezeClient { client, for_us } => {
                let until_us = network.end_of(for_us);
                network.oracle.freeze_client(client, until_us);
                world.tasks.freeze(client, until_us);
            }
            Fault::RestartClient(client) => {
                network.oracle.restart_client(client, now_us);
                drop(network);
                world.restart_client(client);
            }
            Fault::ExitClient(client) => {
                drop(network);
                world.exit_client(client, Fault::RestartClient(client), move |network, is_delivered| {
                    network.oracle.exit_client(client, now_us, is_delivered);
                });
            }
            Fault::AgeClient(client) => {
                network.oracle.age_client(client, now_us);
                drop(network);
                world.age_client(client);
            }
            _ => network.apply(fault),
        }
    }
}

fn config(nodes: &Nodes, plan: ClientPlan) -> Config {
    let address = |node: usize| nodes.seed_address(node);
    let seeds = match nodes.kind {
        Kind::Single => Seeds::Server(ENDPOINT.into()),
        Kind::Sentinel => Seeds::Sentinel {
            service: "cache".into(),
            sentinels: (2..nodes.all.len()).map(address).collect(),
        },
        Kind::Cluster if plan.has_seed_list => Seeds::Cluster(vec![address(1), address(2)]),
        Kind::Cluster => Seeds::Server(address(0)),
    };

    Config {
        seeds,
        keyspace: nodes.keyspace.clone(),
        tombstone_ms: nodes.tombstone_ms,
        timeout_ms: TIMEOUT_US / 1000,
    }
}
