//! Connects a fleet's servers and oracle to the shared network and workload.

use std::cell::RefCell;

use super::fault::Fault;
use super::nodes::{Nodes, server_at};
use super::oracle::Oracle;
use crate::Violation;
use crate::servers::call::{Change, GENERATION_KEY, PendingChange, Span};
use crate::servers::model::Server;
use crate::servers::network::{Message, Network, ServerSet, SimulatedTransport, TIMEOUT_US};
use crate::servers::process::{CallObserver, ChangeResult, Process, ReadResult};
use dcc_core::model::hash::KeyHash;
use dcc_core::model::key::Key;
use dcc_core::model::version::Version;
use dcc_remote::fleet::Fleet;
use dcc_remote::protocol::request::Response;
use dcc_remote::protocol::transport::TransportError;

impl ServerSet for Nodes {
    type Fault = Fault;
    /// In a cell, because the oracle looks at the network that holds it.
    type Oracle = RefCell<Oracle>;

    fn count(&self) -> usize {
        self.all.len()
    }

    fn server(&self, node: usize) -> &Server {
        &self.all[node]
    }

    fn server_mut(&mut self, node: usize) -> &mut Server {
        &mut self.all[node]
    }

    fn resolve(&self, address: &str) -> Option<usize> {
        server_at(address)
    }

    fn execute(network: &mut Network<Self>, message: Message) -> Result<Vec<Response>, TransportError> {
        let now_us = network.events.now_us();
        if now_us > message.sent_us + TIMEOUT_US {
            network.oracle.get_mut().record_late_arrival(&message.requests, now_us);
        }

        let clock_us = network.clock_us();
        let server = &mut network.nodes.all[message.connection.node];
        let answer = |request| server.answer(request, clock_us);
        Ok(message.requests.into_iter().map(answer).collect())
    }

    fn violation(oracle: &Self::Oracle) -> Option<Violation> {
        oracle.borrow().violation.clone()
    }
}

/// The servers that own a key, as a client sees it.
pub(super) fn owners(process: &Process<Nodes>, key: &[u8]) -> Vec<usize> {
    let view = process.backend().view();
    view.owners(KeyHash::of(key))
        .filter_map(|id| server_at(view.topology.address(id)?))
        .collect()
}

impl CallObserver for Nodes {
    type Backend = Fleet<SimulatedTransport<Self>>;

    fn begin_change(process: &Process<Self>, started: &PendingChange) {
        let network = process.network.borrow();
        network.oracle.borrow_mut().begin_change(&network, started);
    }

    fn end_computation(process: &Process<Self>, started: &PendingChange) {
        let Some(key) = &started.key else { return };
        let network = process.network.borrow();
        let mut oracle = network.oracle.borrow_mut();
        oracle.end_computation(&network, started, key, &owners(process, key));
    }

    fn end_change(process: &Process<Self>, started: &PendingChange, ended: &ChangeResult) {
        let network = process.network.borrow();
        let mut oracle = network.oracle.borrow_mut();

        match (&started.key, &ended.result, ended.version) {
            (None, Ok(_), _) => oracle.acknowledge_clear(&network, started.began_us),
            (Some(key), Ok(true), Some(version)) if started.change == Change::Fill => {
                oracle.acknowledge(&network, key, &owners(process, key), None, version, None);
            }
            (Some(key), Ok(true), Some(version)) => {
                let owners = owners(process, key);
                let has_reached_all = usize::from(ended.reached) >= owners.len();
                let began_us = has_reached_all.then_some(started.began_us);
                oracle.acknowledge(&network, key, &owners, Some(&started.value), version, began_us);
            }
            (Some(key), Err(_), Some(version)) if started.change == Change::Remove || key == GENERATION_KEY => {
                oracle.record_failure(key, version)
            }
            (Some(key), Err(_), Some(version)) if started.change == Change::Put => {
                oracle.record_failed_put(&network, key, version)
            }
            _ => {}
        }
    }

    fn check_read(process: &Process<Self>, span: Span, key: Key<'_>, seen: &ReadResult) {
        let ReadResult::Hit { version, value } = seen else {
            return;
        };

        let owners = owners(process, key.bytes());
        let network = process.network.borrow();
        let mut oracle = network.oracle.borrow_mut();
        oracle.check_hit(&network, span, key.bytes(), &owners, *version, value);
    }

    fn version_after_refills(network: &Network<Self>, key: &[u8], version: Version) -> Version {
        network.oracle.borrow().version_after_refills(key, version)
    }

    fn is_undisturbed(network: &Network<Self>) -> bool {
        let oracle = network.oracle.borrow();
        network.counts.faults == 0 && network.last_loss_us.is_none() && oracle.membership_changed_us == 0
    }
}
