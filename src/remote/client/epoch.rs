//! Begins epochs, and stores them on the servers. See `recovery/epoch.rs`.

use super::Client;
use crate::backend::Backend;
use crate::protocol::durability::{Persistence, StoredEpoch};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{ServerBatch, Transport};
use crate::recovery::epoch::OutdatedServer;
use dcc_core::model::ids::NodeId;
use dcc_core::model::key::Key;

const LOG_TARGET: &str = "distributed_consistent_cache::remote::client::epoch";

const LOSS_WARNING: &str =
    "invalidations may have been lost, so all computed results are now misses; stored values stay";

impl<B: Backend> Client<B> {
    /// Makes the decisions that are due by `due_us`, and brings the stored epochs up to date, for the chosen servers.
    pub(super) async fn update_epoch(&self, due_us: u64, is_chosen: impl Fn(NodeId) -> bool) {
        let backend = &self.backend;
        let shared = self.backend.shared();
        let mut due = shared.epoch.outdated();
        due.retain(|&server, outdated| is_chosen(server) && outdated.decide_at_us.is_none_or(|at_us| at_us <= due_us));

        let mut is_lost = self.is_epoch_due();
        if is_lost {
            log::warn!(target: LOG_TARGET, "{LOSS_WARNING}");
        }
        for (&server, outdated) in &due {
            is_lost = is_lost || self.has_lost(server, outdated).await;
        }

        if is_lost {
            shared.advance_epoch(backend.time_us() + shared.clock.spread_us());
            shared.journal.note_new_epoch();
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
                let request = Request::SetEpoch(server.metadata?, stored, quarantined_us);
                Some(ServerBatch::new(server.id(), vec![request]))
            });

        // A server that pauses writes must not hold up the heartbeats.
        backend.transport().send_no_reply(batches.collect());
        for (&server, outdated) in &due {
            shared.epoch.mark_updated(server, outdated.history_id);
        }
    }

    /// Makes a decision that is due now, in a call that would otherwise have to distrust every result. A decision may
    /// ask its server, so the call makes only those for the owners of its keys.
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
    async fn has_lost(&self, server: NodeId, outdated: &OutdatedServer) -> bool {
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
            log::warn!(target: LOG_TARGET, "{LOSS_WARNING}");
        }
        !has_log
    }

    /// A requested epoch waits until every key has a reachable server. During an outage, each overflow of the journal
    /// would otherwise begin another on the shards that are up.
    pub(super) fn is_epoch_due(&self) -> bool {
        if !self.backend.shared().journal.needs_epoch() {
            return false;
        }

        let roster = self.backend.roster();
        let unconfirmed = roster.servers.len() - roster.confirmed().count();
        unconfirmed < usize::from(roster.replicas)
    }

    /// Keeps the watermark moving on servers that report nothing else about their history.
    pub(super) fn advance_watermarks(&self) {
        let shared = self.backend.shared();
        let roster = self.backend.roster();
        let idle = roster
            .confirmed()
            .filter(|server| !shared.settings.read_only && shared.history.take_idle_watermark(server.id()));
        let batches: Vec<_> = idle
            .filter_map(|server| {
                Some(ServerBatch::new(
                    server.id(),
                    vec![Request::AdvanceWatermark(server.metadata?)],
                ))
            })
            .collect();

        if !batches.is_empty() {
            self.backend.transport().send_no_reply(batches);
        }
    }
}
