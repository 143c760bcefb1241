//! Membership changes: adding and removing servers. `topology.rs` has the record, `founding.rs` stores the first one, and
//! `heartbeat.rs` distributes it.
//!
//! ```text
//!   take the change lease on all servers  ->  store the next record on a majority  ->  release the lease
//!   add, remove  ->  a record with two rings  ->  repair moves the keys  ->  a record with only the new ring
//! ```
//!
//! Invariant: no client uses a record that loses to another one with the same number. Records are created one at a
//! time, by the client that holds the lease on every responding server and on a majority of those that stay. An
//! operator can force a change without that majority.

pub(super) mod discovery;
mod founding;
mod heartbeat;
mod history;
mod identity;
pub mod placement;
mod spread;
pub mod topology;

use std::sync::Arc;

use super::Fleet;
use super::batch::FanOut;
use crate::backend::{Backend, Problem, RepairReport};
use crate::protocol::member::{Consent, Member, MemberId, RebalanceRole, has_later_format};
use crate::protocol::request::{LeaseKind, Request, Response};
use crate::protocol::transport::{Transport, send_request};
use dcc_model::error::Error;
use dcc_model::escape::Escaped;
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;
use topology::Topology;

/// How often a change is tried if it gets no lease or no majority. The pause grows with each try.
pub(super) const TRIES_MAX: u64 = 12;
const PAUSE_MS: u64 = 50;
/// How long a client that dies during a change blocks others. A change takes only a few round trips.
pub(super) const CHANGE_LEASE_MS: u64 = 3_000;

const OTHER_FLEET: &str = "it holds the member list of another fleet with this prefix. If that fleet no longer uses it, \
                           delete the key <prefix>~ring on it";
const UNCHECKED: &str = "it does not answer or refuses commands, so it could not be checked and emptied";

impl<T: Transport> Fleet<T> {
    /// Adds a server. Keys are rebalanced in the background, or by [`Backend::sync`].
    ///
    /// # Errors
    /// [`Error::Invalid`] for an invalid address. [`Error::Quorum`] if too few servers stored the change; it may still
    /// take effect.
    pub async fn add_server(&self, address: &str, weight: u32) -> Result<(), Error> {
        self.add_server_with(address, weight, None, None, Consent::Majority)
            .await
    }

    /// Like [`Fleet::add_server`], for a server in this zone. It gets the id `wanted` if that is free.
    ///
    /// # Errors
    /// Those of [`Fleet::add_server`].
    pub async fn add_server_with(
        &self,
        address: &str,
        weight: u32,
        zone: Option<&str>,
        wanted: Option<NodeId>,
        consent: Consent,
    ) -> Result<(), Error> {
        let is_done = |topology: &Topology| {
            topology
                .members
                .iter()
                .any(|member| member.address == address && member.role != RebalanceRole::Leaves)
        };
        self.change_with(consent, &is_done, &|topology| {
            topology.with_id(address, weight, zone, wanted)
        })
        .await
    }

    /// Removes a server, even one that is down. Keys are rebalanced in the background, or by [`Backend::sync`].
    ///
    /// # Errors
    /// [`Error::NoSuchNode`], [`Error::Invalid`] for the last server, and [`Error::Quorum`] as for
    /// [`Fleet::add_server`].
    pub async fn remove_server(&self, id: NodeId) -> Result<(), Error> {
        self.remove_server_with(id, Consent::Majority).await.map(drop)
    }

    /// Like [`Fleet::remove_server`]. Returns true if the server was removed while it was down, so that the keys with
    /// no other replica are lost.
    ///
    /// If an earlier call began the removal and the server has failed since, the rebalance waits for it to return.
    /// Only [`Consent::Force`] then stops the wait and gives up those keys.
    ///
    /// # Errors
    /// Those of [`Fleet::remove_server`].
    pub async fn remove_server_with(&self, id: NodeId, consent: Consent) -> Result<bool, Error> {
        let before = Arc::clone(&self.view().topology);
        let Some(member_id) = before.member_id(id) else {
            return before.without(id).map(|_| false);
        };

        if before.is_joining(id) {
            // A joining server is dropped at once, without a rebalance. So deliver its hints first: it may have taken
            // writes that the other owners have missed.
            self.heartbeat().await;
            Box::pin(self.deliver_hints(&mut RepairReport::default())).await;
        }

        let last_heartbeat = || self.view().member(id).map(|member| Arc::clone(&member.heartbeat));
        let answered = last_heartbeat();
        let is_done = |topology: &Topology| topology.member_id(id) != Some(member_id) || !topology.keeps(id);
        self.change_with(consent, &is_done, &|topology| topology.without(id))
            .await?;

        let was_down = answered
            .zip(last_heartbeat())
            .is_some_and(|(first, last)| Arc::ptr_eq(&first, &last));
        let may_give_up = before.keeps(id) || consent == Consent::Force;
        Ok(may_give_up && was_down && Box::pin(self.give_up_leavers()).await)
    }

    /// Applies a membership change under the lease, unless `is_done` finds it applied already. Retries on contention.
    pub(super) async fn change_membership(
        &self,
        is_done: impl Fn(&Topology) -> bool,
        next_topology: impl Fn(&Topology) -> Result<Topology, Error>,
    ) -> Result<(), Error> {
        self.change_with(Consent::Majority, &is_done, &next_topology).await
    }

    async fn change_with(
        &self,
        consent: Consent,
        is_done: &dyn Fn(&Topology) -> bool,
        next_topology: &dyn Fn(&Topology) -> Result<Topology, Error>,
    ) -> Result<(), Error> {
        // This call needs its own lease id. With the process's, it would share the lease with the background thread,
        // which may be ending a rebalance.
        let holder = self.transport.ticket();
        let next_unless_done = |current: &Topology| (!is_done(current)).then(|| next_topology(current));

        let mut result = Err(Error::NoLiveNode);
        for tries in 1..=TRIES_MAX {
            self.ready().await?;
            result = match self.lease_everywhere(LeaseKind::Change, holder, CHANGE_LEASE_MS).await {
                Some(granted) if !granted.is_empty() => {
                    self.publish_next(holder, granted, consent, next_unless_done).await
                }
                _ => Err(Error::NoLiveNode),
            };
            self.lease_everywhere(LeaseKind::Change, holder, 0).await;

            if !matches!(result, Err(Error::Quorum { .. } | Error::NoLiveNode)) {
                return result;
            }
            self.back_off(tries).await;
        }
        result
    }

    /// Pauses before the next try, with jitter, so that competing clients do not retry in step.
    pub(crate) async fn back_off(&self, tries: u64) {
        let jitter_ms = self.transport.ticket() % PAUSE_MS;
        self.transport.sleep(tries * PAUSE_MS + jitter_ms).await;
    }

    /// One attempt at a change, under the lease. `next_topology` derives the next record from the newest, or returns
    /// `None`.
    async fn publish_next(
        &self,
        holder: u64,
        granted: NodeSet,
        consent: Consent,
        next_topology: impl Fn(&Topology) -> Option<Result<Topology, Error>>,
    ) -> Result<(), Error> {
        // The previous lease holder may have published a record.
        self.heartbeat().await;
        let view = self.view();
        let current = match (view.topology.number, consent) {
            (0, Consent::Majority) => return Err(Error::NoLiveNode),
            (0, Consent::Force) => &self.given,
            _ => &*view.topology,
        };
        let Some(next) = next_topology(current) else {
            return Ok(());
        };
        let next = next?;

        let voters = if consent == Consent::Force {
            granted
        } else {
            next.voters()
        };
        let required = voters.len() / 2 + 1;
        let reached = voters.iter().filter(|&id| granted.contains(id)).count();
        if reached < required {
            return Err(Error::Quorum { required, reached });
        }
        self.prepare_newcomers(holder, current, &next).await?;

        let rank = next.rank();
        let reached = self.publish(next).await;
        if reached >= required && self.view().topology.rank() == rank {
            Ok(())
        } else {
            Err(Error::Quorum { required, reached })
        }
    }

    /// Checks and empties the servers that `next` adds. `holder` has the lease.
    async fn prepare_newcomers(&self, holder: u64, current: &Topology, next: &Topology) -> Result<(), Error> {
        for member in next.members.iter().filter(|member| !current.lists(&member.address)) {
            // Emptying a server can outlast the lease, so the lease and the record are checked again afterwards.
            let objection = self.prepare_newcomer(member, current, next).await;
            let renewed = self.lease_everywhere(LeaseKind::Change, holder, CHANGE_LEASE_MS).await;
            self.heartbeat().await;
            if renewed.is_none() || self.view().topology.rank() > current.rank() {
                return Err(Error::NoLiveNode);
            }

            if let Some(why) = objection {
                let url = self.transport.url_of(&member.address);
                return Err(Error::Unreachable {
                    why: format!("{}: {why}; it was not added", Escaped(&url)),
                });
            }
        }
        Ok(())
    }

    /// Checks and empties one server, and begins again if it stalls. Returns why it must not join, if so.
    async fn prepare_newcomer(&self, newcomer: &Member, current: &Topology, next: &Topology) -> Option<String> {
        let id = newcomer.member_id.id;
        let ask = |request| send_request(&self.transport, id, request);

        for tries in (1..=TRIES_MAX).take_while(|_| self.view().topology.rank() <= current.rank()) {
            self.transport.set_members(&next.members);
            if let Some(Response::Topology(record)) = ask(Request::Topology).await
                && let Some(Response::Heartbeat(heartbeat)) = ask(Request::Heartbeat(Arc::default())).await
            {
                let synced_as = heartbeat.synced_member_id();
                let objection = record.and_then(|text| self.objection_to(newcomer, &text, synced_as, next));
                if objection.is_some() || self.empty_joiner(id).await {
                    return objection;
                }
            }
            self.back_off(tries).await;
        }
        Some(UNCHECKED.to_owned())
    }

    /// Why a server must not join, by its membership record and sync state: it is a member already, of this fleet or
    /// of another.
    fn objection_to(
        &self,
        newcomer: &Member,
        text: &str,
        synced_as: Option<MemberId>,
        next: &Topology,
    ) -> Option<String> {
        if has_later_format(text.as_bytes()) {
            return Some(Problem::LaterFormat.to_string());
        }

        let theirs = Topology::parse(text)?;
        if !self.shares_a_member(&theirs) {
            // The other fleet's record may list the newcomer under another address, so compare the member id too.
            let is_newcomer =
                |member: &Member| member.address == newcomer.address || Some(member.member_id) == synced_as;
            // If it joins, the higher of the two fleets' records replaces the other. That is harmless only if ours is
            // the higher, and the server has left its fleet or was alone in it.
            let has_peers = theirs.members.len() > 1 && theirs.members.iter().any(is_newcomer);
            return (has_peers || theirs.rank() > next.rank()).then(|| OTHER_FLEET.to_owned());
        }

        let synced_as = synced_as?;
        let id = synced_as.id;
        let is_member = next.member_id(id) == Some(synced_as) && next.address(id) != Some(&newcomer.address);
        (is_member && next.address(id) == theirs.address(id)).then(|| {
            format!("it is server {id} under another address. To change its address, remove it, and add it after the rebalance")
        })
    }

    /// Takes a lease on every server that is up, or releases it if `ms` is 0. Returns the servers that granted it, or
    /// `None` if any refused.
    pub(super) async fn lease_everywhere(&self, kind: LeaseKind, holder: u64, ms: u64) -> Option<NodeSet> {
        let mut fan_out = FanOut::default();
        for server in self.view().up() {
            fan_out.add(server, 0, Request::Lease { kind, holder, ms });
        }

        let mut granted = NodeSet::new();
        for reply in self.execute(fan_out).await {
            match reply.response {
                Some(Response::Lease(true)) => _ = granted.insert(reply.from),
                Some(Response::Lease(false)) => return None,
                _ => {}
            }
        }
        Some(granted)
    }
}
