//! A fleet's first membership record: which client stores it, and what happens if its URL lists too few servers.
//!
//! Servers that restart empty have no record, so the first client to reach them defines the fleet again.
//!
//! Invariant: clients that start together agree on one record before they write, however they spell the addresses.

use std::sync::Arc;

use super::history::{HeartbeatReply, heartbeats};
use super::topology::Topology;
use super::{CHANGE_LEASE_MS, TRIES_MAX};
use crate::fleet::Fleet;
use crate::protocol::request::{LeaseKind, Request, Response};
use crate::protocol::transport::{ServerBatch, Transport};
use crate::recovery::journal::RepeatReason;
use dcc_core::telemetry::servers::EpochCause;

/// The result of asking for the right to store the first record.
enum Claim {
    Granted,
    /// A client with another list is storing its own.
    Contended,
    /// A server has a record by now.
    TooLate,
}

impl<T: Transport> Fleet<T> {
    /// Makes the given servers a fleet, unless another client is quicker.
    pub(super) async fn store_first_record(&self) {
        // Clients with the same list share the lease, so they do not wait for each other.
        let (_, digest) = self.given.rank();
        let holder = u64::from(digest);

        for tries in 1..=TRIES_MAX {
            let claim = self.claim_first_record(holder).await;
            if matches!(claim, Claim::Granted) && self.view().topology.number == 0 {
                self.publish(self.given.clone()).await;
            }
            self.lease_everywhere(LeaseKind::Change, holder, 0).await;

            match claim {
                Claim::Granted => return,
                Claim::TooLate => return self.shared.request_heartbeat(),
                Claim::Contended => self.back_off(tries).await,
            }
        }
    }

    async fn claim_first_record(&self, holder: u64) -> Claim {
        let lease = Request::Lease {
            kind: LeaseKind::Change,
            holder,
            ms: CHANGE_LEASE_MS,
        };
        // Ask for the lease before the record. The previous holder stores its record before it releases the lease, so
        // the next holder sees that record.
        let batch = |server| ServerBatch::new(server, vec![lease.clone(), Request::Topology]);
        let batches = self.view().up().map(batch).collect();
        let batches = self.transport.execute(batches).await;

        let mut claim = Claim::Granted;
        for reply in batches.into_iter().filter_map(|batch| batch.reply.ok()) {
            match &reply.responses[..] {
                [_, Response::Topology(Some(text))] if Topology::parse(text).is_some() => return Claim::TooLate,
                [Response::Lease(false), _] => claim = Claim::Contended,
                _ => {}
            }
        }
        claim
    }

    /// Runs when this client adopts a membership record for the first time. So far it has placed keys by its URLs,
    /// perhaps on servers that have left the fleet. So it replays its journal, unless the record places keys in the
    /// same way.
    pub(super) fn replay_misplaced_writes(&self, found: &Topology) {
        let is_as_given =
            found.members == self.given.members && found.replicas == self.given.replicas && !found.is_rebalancing();
        // A single server keeps its writes when it becomes a fleet.
        if is_as_given || self.given.members.len() == 1 {
            return;
        }

        let journal = &self.shared.journal;
        journal.replay(0, RepeatReason::Lost);
        if journal.has_dropped_since(0) {
            journal.request_epoch(EpochCause::JournalOverflow);
        }
        if journal.has_work() {
            self.shared.request_heartbeat();
        }
    }

    /// Returns `newer`, or a record that overrules it. A fleet has A, B and C. A and B restart empty, and a client that
    /// lists only those two stores a new first record. This function then returns a record that lists all three again.
    pub(super) async fn prefer_larger_fleet(&self, newer: Topology, replies: &[HeartbeatReply]) -> Topology {
        if newer.number > 1 {
            return newer;
        }
        if let Some(restored) = self.view().topology.overruling(&newer) {
            return restored;
        }

        for (server, heartbeat) in heartbeats(replies) {
            let (number, _) = heartbeat.topology;
            if number == 1
                && heartbeat.topology != newer.rank()
                && let Some(rival) = self.fetch_topology(server, Request::Topology).await
                && let Some(restored) = rival.overruling(&newer)
            {
                return restored;
            }
        }
        newer
    }

    /// Returns the addresses in this client's URLs that the fleet does not use, for a warning. Only the first call
    /// after the membership record was found returns them. If a `dccache` command has just founded the fleet on only
    /// some of these servers, the others are added first.
    pub(crate) async fn review_given_servers(&self) -> Option<Vec<String>> {
        let found = Arc::clone(&self.view().topology);
        if found.number == 0 {
            return None;
        }

        let mut unused = Arc::unwrap_or_clone(self.unused.swap(None)?);
        unused.retain(|address| !found.lists(address));
        let is_subset = !unused.is_empty() && found.members.len() + unused.len() == self.given.members.len();
        if found.number > 1 || !is_subset || !self.is_provisional().await {
            return Some(unused);
        }

        let has_changed = |current: &Topology| current.number > 1;
        let grown = self.change_membership(has_changed, |current| current.grown_to(&self.given, &unused));
        if grown.await.is_ok() {
            unused.retain(|address| !self.view().topology.lists(address));
        }
        Some(unused)
    }

    /// The number of replicas that this client has asked for.
    pub(crate) const fn given_replicas(&self) -> u8 {
        self.given.replicas
    }

    /// Marks a fleet that a `dccache` command has founded as provisional, for one tombstone TTL. In that time, a client
    /// whose URLs list more servers adds them.
    pub(crate) async fn mark_provisional(&self) {
        self.lease_everywhere(LeaseKind::Provisional, self.transport.ticket(), self.given.tombstone_ms)
            .await;
    }

    async fn is_provisional(&self) -> bool {
        self.lease_everywhere(LeaseKind::Provisional, self.ticket(), 0)
            .await
            .is_none()
    }
}
