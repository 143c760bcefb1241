//! Membership changes: adding and removing servers.
//!
//! ```text
//!   take the change lease on all servers  ->  store the next record on a majority  ->  release the lease
//!   add, remove  ->  a record with two rings  ->  repair moves the keys  ->  a record with only the new ring
//! ```
//!
//! Invariant: no client uses a record that loses to another one with the same number. Records are created one at a
//! time, by the client that holds the lease on every responding server and on a majority of those that stay.

use std::sync::Arc;

use super::Fleet;
use super::batch::FanOut;
use super::topology::Topology;
use crate::backend::Backend;
use crate::protocol::member::RebalanceRole;
use crate::protocol::request::{LeaseKind, Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::model::error::Error;
use dcc_core::model::ids::NodeId;
use dcc_core::model::node_set::NodeSet;

/// How often a change is tried if it gets no lease or no majority. The pause grows with each try.
const TRIES_MAX: u64 = 12;
const PAUSE_MS: u64 = 50;
/// How long a client that dies during a change blocks others. A change takes only a few round trips.
const CHANGE_LEASE_MS: u64 = 3_000;

impl<T: Transport> Fleet<T> {
    /// Adds a server. Keys are rebalanced in the background, or by [`Backend::sync`].
    ///
    /// # Errors
    /// [`Error::Invalid`] for an invalid address. [`Error::Quorum`] if too few servers stored the change; it may still
    /// take effect.
    pub async fn add_server(&self, address: &str, weight: u32) -> Result<(), Error> {
        let is_done = |topology: &Topology| {
            topology
                .members
                .iter()
                .any(|member| member.address == address && member.role != RebalanceRole::Leaves)
        };
        self.change_membership(is_done, |topology| topology.with(address, weight))
            .await
    }

    /// Removes a server, even one that is down. Keys are rebalanced in the background, or by [`Backend::sync`].
    ///
    /// # Errors
    /// [`Error::NoSuchNode`], [`Error::Invalid`] for the last server, and [`Error::Quorum`] as for
    /// [`Fleet::add_server`].
    pub async fn remove_server(&self, id: NodeId) -> Result<(), Error> {
        let Some(member_id) = self.view().topology.member_id(id) else {
            return self.view().topology.without(id).map(|_| ());
        };

        let is_done = |topology: &Topology| {
            topology
                .members
                .iter()
                .all(|member| member.member_id != member_id || member.role == RebalanceRole::Leaves)
        };
        self.change_membership(is_done, |topology| topology.without(id)).await
    }

    /// Applies a membership change under the lease, unless `is_done` finds it applied already. Retries on contention.
    pub(super) async fn change_membership(
        &self,
        is_done: impl Fn(&Topology) -> bool,
        next_topology: impl Fn(&Topology) -> Result<Topology, Error>,
    ) -> Result<(), Error> {
        let mut result = Err(Error::NoLiveNode);
        for tries in 1..=TRIES_MAX {
            self.ready().await?;
            result = self
                .try_change(|current| (!is_done(current)).then(|| next_topology(current)))
                .await;
            if !matches!(result, Err(Error::Quorum { .. } | Error::NoLiveNode)) {
                return result;
            }

            // Jitter, so that competing clients do not retry in step.
            let jitter_ms = self.transport.ticket() % PAUSE_MS;
            self.transport.sleep(tries * PAUSE_MS + jitter_ms).await;
        }
        result
    }

    /// One attempt at a change, under the lease. `next_topology` derives the next record from the newest, or returns
    /// `None`.
    async fn try_change(
        &self,
        next_topology: impl Fn(&Topology) -> Option<Result<Topology, Error>>,
    ) -> Result<(), Error> {
        let granted = self.take_change_lease(CHANGE_LEASE_MS).await;
        let result = match granted {
            Some(granted) => self.publish_next(granted, next_topology).await,
            None => Err(Error::NoLiveNode),
        };
        self.take_change_lease(0).await;
        result
    }

    async fn publish_next(
        &self,
        granted: NodeSet,
        next_topology: impl Fn(&Topology) -> Option<Result<Topology, Error>>,
    ) -> Result<(), Error> {
        // The previous lease holder may have published a record.
        self.heartbeat().await;
        let current = Arc::clone(&self.view().topology);
        if current.number == 0 {
            return Err(Error::NoLiveNode);
        }
        let Some(next) = next_topology(&current) else {
            return Ok(());
        };
        let next = next?;

        let staying = next
            .members
            .iter()
            .filter(|member| member.role == RebalanceRole::Stays)
            .map(|member| member.member_id.id);
        let required = staying.clone().count() / 2 + 1;
        let reached = staying.filter(|id| granted.contains(*id)).count();
        if reached < required {
            return Err(Error::Quorum { required, reached });
        }

        let rank = next.rank();
        let reached = self.publish(next).await;
        if reached >= required && self.view().topology.rank() == rank {
            Ok(())
        } else {
            Err(Error::Quorum { required, reached })
        }
    }

    /// Takes the change lease on every server that is up, or releases it if `ms` is 0. Returns the servers that granted
    /// it, or `None` if any refused or none responded.
    async fn take_change_lease(&self, ms: u64) -> Option<NodeSet> {
        let view = self.view();
        let mut fan_out = FanOut::default();
        for server in view.up() {
            let lease = Request::Lease {
                kind: LeaseKind::Change,
                holder: self.ticket(),
                ms,
            };
            fan_out.add(server, 0, lease);
        }

        let mut granted = NodeSet::new();
        for reply in self.execute(fan_out).await {
            match reply.response {
                Some(Response::Lease(true)) => _ = granted.insert(reply.from),
                Some(Response::Lease(false)) => return None,
                _ => {}
            }
        }
        (!granted.is_empty()).then_some(granted)
    }
}
