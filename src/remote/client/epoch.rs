//! Begins epochs, and stores them on the servers. See `backend/epoch.rs`.

use super::Client;
use crate::backend::Backend;
use crate::backend::epoch::Outdated;
use crate::protocol::durability::{Persistence, StoredEpoch};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_core::model::ids::NodeId;
use dcc_core::model::key::Key;

const LOG_TARGET: &str = "distributed_consistent_cache::remote::client::epoch";

const LOST: &str = "invalidations may have been lost, so all computed results are now misses; stored values stay";

impl<B: Backend> Client<B> {
    /// Makes the decisions that are due by `due_us`, and brings the stored epochs up to date, for the chosen servers.
    pub(super) async fn update_epoch(&self, due_us: u64, is_chosen: impl Fn(NodeId) -> bool) {
        let backend = &self.backend;
        let shared = self.backend.shared();
        let mut due = shared.epoch.outdated();
        due.retain(|&server, of| is_chosen(server) && of.decide_at_us.is_none_or(|at_us| at_us <= due_us));
        let mut is_lost = self.is_epoch_due();
        if is_lost {
            log::warn!(target: LOG_TARGET, "{LOST}");
        }
        for (&server, of) in &due {
            is_lost = is_lost || self.has_lost(server, of).await;
        }
        if is_lost {
            shared.advance_epoch(backend.time_us() + shared.clock.spread_us());
            shared.journal.epoch_began();
            // The other servers are outdated from the next heartbeat on.
            shared.request_heartbeat();
        }
        if due.is_empty() {
            return;
        }
        let roster = backend.roster();
        let began_us = shared.epoch.began_us();
        let batches = roster
            .confirmed()
            .filter(|_| !shared.settings.read_only)
            .filter_map(|server| {
                let stored = StoredEpoch {
                    history_id: due.get(&server.id())?.history_id,
                    began_us,
                };
                let is_quarantined = shared.history.is_suspect(server.id(), None, None, backend.now_us());
                let quarantined_us = if is_quarantined {
                    backend.time_us() + shared.clock.spread_us()
                } else {
                    0
                };
                Some(ServerBatch::new(
                    server.id(),
                    vec![Request::SetEpoch(server.metadata?, stored, quarantined_us)],
                ))
            });
        // A server that pauses writes must not hold up the heartbeats.
        backend.transport().send_no_reply(batches.collect());
        due.iter()
            .for_each(|(&server, of)| shared.epoch.settled(server, of.history_id));
    }

    /// Makes a decision that is due now, in a call that would otherwise have to doubt every result. A decision may ask its
    /// server, so the call makes only those for the owners of its keys.
    #[inline]
    pub(super) async fn decide_epoch(&self, keys: &[Key<'_>]) {
        let backend = &self.backend;
        if backend.shared().epoch.is_undecided() {
            let is_owner = |id| {
                keys.iter()
                    .any(|&key| backend.owners_of(backend.partition_of(key)).contains(&id))
            };
            Box::pin(self.update_epoch(backend.now_us(), is_owner)).await;
        }
    }

    /// Whether an outdated server may lack invalidations.
    async fn has_lost(&self, server: NodeId, outdated: &Outdated) -> bool {
        if outdated.decide_at_us.is_none() {
            let evictions = if outdated.may_be_evicted {
                self.request(server, Request::Evictions).await
            } else {
                None
            };
            return matches!(evictions, Some(Response::Number(Some(1..))));
        }
        let persistence = if outdated.may_have_log {
            self.request(server, Request::Persistence).await
        } else {
            None
        };
        let has_log = matches!(persistence, Some(Response::Persistence(Some(Persistence::AppendOnly))));
        if !has_log {
            log::warn!(target: LOG_TARGET, "{LOST}");
        }
        !has_log
    }

    /// A requested epoch waits until every key has a reachable server. During an outage, each overflow of the journal would
    /// otherwise begin another on the shards that are up.
    pub(super) fn is_epoch_due(&self) -> bool {
        self.backend.shared().journal.needs_epoch() && {
            let roster = self.backend.roster();
            roster.servers.len() - roster.confirmed().count() < usize::from(roster.replicas)
        }
    }

    /// Keeps the watermark moving on servers that report nothing else about their history.
    pub(super) fn advance_watermarks(&self) {
        let shared = self.backend.shared();
        let roster = self.backend.roster();
        let idle = roster
            .confirmed()
            .filter(|of| !shared.settings.read_only && shared.history.take_idle_watermark(of.id()));
        let batches: Vec<_> = idle
            .filter_map(|of| Some(ServerBatch::new(of.id(), vec![Request::Mark(of.metadata?)])))
            .collect();
        if !batches.is_empty() {
            self.backend.transport().send_no_reply(batches);
        }
    }
}
