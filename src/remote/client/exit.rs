//! What a client does before it is closed or its process ends, when it can no longer repeat its invalidations.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Client;
use crate::backend::{Backend, Roster, ServerState};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_model::ids::NodeId;

const LOG_TARGET: &str = "distributed_consistent_cache::remote::client::exit";

/// The longest wait for servers that do not take the pending invalidations.
const DELIVERY_US: u64 = 3_000_000;

/// The longest wait for replicas. By then the other clients have seen the lag, and a failover begins a new epoch.
const CONFIRMATION_US: u64 = 2_000_000;

/// One step of either wait. `WAIT` must return within the timeout of a call.
const STEP_MS: u64 = 50;

/// For each replication id, the offset that follows this client's last write.
type WrittenOffsets = BTreeMap<u64, u64>;

impl<B: Backend> Client<B> {
    /// Whether an invalidation is still being retried.
    pub fn has_pending(&self) -> bool {
        let shared = self.backend.shared();
        shared.journal.has_undelivered() && !shared.is_closed()
    }

    /// Waits until the background work has delivered the pending invalidations. Returns false after `timeout`.
    ///
    /// It sends nothing itself, so a silent server cannot hold it for longer.
    pub async fn wait_for_invalidations(&self, timeout: Duration) -> bool {
        let backend = &self.backend;
        let began_us = backend.now_us();

        while self.has_pending() && Duration::from_micros(backend.now_us().saturating_sub(began_us)) < timeout {
            backend.shared().request_heartbeat();
            backend.transport().sleep(STEP_MS).await;
        }
        !backend.shared().journal.has_undelivered()
    }

    /// Delivers the pending invalidations, and lets replicas confirm the others. If time runs out, it logs an error and
    /// returns false.
    ///
    /// The time counts from `began_us`, so that the caches of one process share it.
    pub async fn deliver_pending(&self, began_us: u64) -> bool {
        let shared = self.backend.shared();
        if shared.is_closed() {
            return true;
        }

        if shared.journal.has_new_work() && !self.retry_until(began_us + DELIVERY_US).await {
            return false;
        }

        if shared.recency.covers_replicas() {
            // A short-lived process would otherwise keep its keys in use on one replica only.
            self.send_touches().await;
        }

        // Processes that end before a decision is due would never make it.
        self.update_epoch(u64::MAX, |_| true).await;
        if !shared.journal.take_unconfirmed() {
            return true;
        }

        let delivered_us = self.backend.now_us().min(began_us + DELIVERY_US);
        self.confirm_until(delivered_us + CONFIRMATION_US).await
    }

    async fn retry_until(&self, until_us: u64) -> bool {
        let backend = &self.backend;
        let journal = &self.backend.shared().journal;
        while journal.has_undelivered() {
            if backend.now_us() >= until_us {
                journal.give_up();
                log::error!(target: LOG_TARGET,
                    "the servers did not acknowledge {} pending invalidations in time, so old values may still be \
                     served; repeat those writes, or clear the cache",
                    journal.report().pending.max(1)
                );
                return false;
            }
            self.wait_and_recover().await;
        }

        // A new epoch is written after a heartbeat has shown that the servers lack it.
        backend.heartbeat().await;
        true
    }

    async fn wait_and_recover(&self) {
        self.backend.transport().sleep(STEP_MS).await;
        self.backend.heartbeat().await;
        self.recover().await;
    }

    /// Waits for the replicas. A failover meanwhile is followed, and what it has lost is replayed.
    async fn confirm_until(&self, until_us: u64) -> bool {
        let backend = &self.backend;
        let shared = self.backend.shared();

        // A replica that has just left may have been promoted. The Sentinels say so within the time of this wait.
        let may_be_replaced = |server: &ServerState| {
            let alone_us = shared
                .history
                .alone_since_us(server.id())
                .filter(|_| backend.may_have_two_primaries());
            alone_us.is_some_and(|since_us| backend.now_us() < since_us + CONFIRMATION_US)
        };

        let primaries = backend.roster().confirmed().count();
        let mut written = WrittenOffsets::new();
        loop {
            if shared.journal.take_unconfirmed() {
                written.clear();
            }

            let roster = backend.roster();
            let is_confirmed = self.wait_for_replicas(&roster, &mut written).await
                && roster.confirmed().count() >= primaries
                && !shared.journal.has_undelivered();
            let is_timed_out = backend.now_us() >= until_us;

            if is_timed_out && !is_confirmed {
                log::error!(target: LOG_TARGET,
                    "a replica has not confirmed the last writes of this process, so a failover to it may bring back old \
                     values; check the replication lag"
                );
            }
            if is_timed_out || is_confirmed && !roster.up().any(may_be_replaced) {
                // Replays have been confirmed too.
                shared.journal.take_unconfirmed();
                return is_confirmed;
            }
            self.wait_and_recover().await;
        }
    }

    /// Advances each primary's watermark, and returns whether its replicas have that write, and so all earlier ones.
    async fn wait_for_replicas(&self, roster: &Roster, written: &mut WrittenOffsets) -> bool {
        let history = &self.backend.shared().history;
        let primaries: Vec<_> = roster
            .confirmed()
            .filter_map(|server| Some((server.id(), server.metadata?, history.replicas_of(server.id()))))
            .collect();
        let batches = primaries.iter().map(|&(server, metadata, replicas)| {
            let wait = (replicas > 0).then_some(Request::Wait { replicas, ms: STEP_MS });
            ServerBatch::new(
                server,
                [Request::AdvanceWatermark(metadata)].into_iter().chain(wait).collect(),
            )
        });

        let replies = self.backend.transport().execute(batches.collect()).await;
        let mut are_all_confirmed = true;
        for (&(server, _, replicas), batch) in primaries.iter().zip(replies) {
            are_all_confirmed &= match batch.reply.map(|mut reply| reply.responses.pop()) {
                _ if replicas == 0 => true,
                Ok(Some(Response::Number(Some(confirmed)))) => confirmed >= replicas,
                Ok(_) => self.has_replicated(server, replicas, written).await,
                Err(_) => false,
            };
        }
        are_all_confirmed
    }

    /// Stands in for a `WAIT` that is missing or denied, by the offsets that the replicas report once a second.
    async fn has_replicated(&self, server: NodeId, replicas: u64, written: &mut WrittenOffsets) -> bool {
        let Some(Response::Replication(Some(replication))) = self.request(server, Request::Replication).await else {
            return false;
        };

        let needed = *written.entry(replication.id).or_insert(replication.offset);
        // A server that lists its replicas without offsets cannot show a lag.
        replication.replicas >= replicas && replication.replicated_offset.is_none_or(|offset| offset >= needed)
    }
}
