//! What a client does before it is closed or its process ends, after which nobody could repeat its invalidations.

use super::Client;
use crate::remote::backend::Backend;
use crate::remote::protocol::request::{Request, Response};
use crate::remote::protocol::transport::{ServerBatch, Transport};

/// The longest wait for servers that do not take the pending invalidations.
const DELIVERY_US: u64 = 3_000_000;

/// The longest wait for replicas. By then the other clients have seen the lag, and a failover begins a new epoch.
const CONFIRMATION_US: u64 = 2_000_000;

/// One step of either wait. `WAIT` must return within the timeout of a call.
const STEP_MS: u64 = 50;

impl<B: Backend> Client<B> {
    /// Delivers the pending invalidations, and lets replicas confirm the recent ones. Logs an error if time runs out.
    ///
    /// The time counts from `began_us`, so that the caches of one process share it.
    pub async fn deliver_pending(&self, began_us: u64) {
        let shared = self.backend.shared();
        if shared.is_closed() {
            return;
        }
        if shared.journal.has_new_work() {
            self.retry_until(began_us + DELIVERY_US).await;
        }
        // A process may end before its first background tick.
        self.update_epoch().await;
        if shared.journal.take_unconfirmed(began_us.saturating_sub(CONFIRMATION_US)) {
            self.wait_for_replicas(self.backend.now_us().min(began_us + DELIVERY_US) + CONFIRMATION_US).await;
        }
    }

    async fn retry_until(&self, until_us: u64) {
        let (backend, journal) = (&self.backend, &self.backend.shared().journal);
        while journal.has_work() {
            if backend.now_us() >= until_us {
                journal.give_up();
                return log::error!(
                    "the servers did not take {} pending invalidations in time, so old values may still be served; repeat \
                     those writes, or clear the cache",
                    journal.report().pending.max(1)
                );
            }
            backend.transport().sleep(STEP_MS).await;
            backend.heartbeat().await;
            self.recover().await;
        }
        // A new epoch is written after a heartbeat has shown that the servers lack it.
        backend.heartbeat().await;
    }

    async fn wait_for_replicas(&self, until_us: u64) {
        let (backend, history, roster) = (&self.backend, &self.backend.shared().history, self.backend.roster());
        let mut waiting: Vec<_> =
            roster.up().filter_map(|of| Some((of.id(), of.metadata?, history.replicas_of(of.id())))).collect();
        waiting.retain(|&(.., replicas)| replicas > 0);
        while !waiting.is_empty() {
            if backend.now_us() >= until_us {
                return log::error!(
                    "a replica has not confirmed the last writes of this process, so a failover to it may bring back old \
                     stored values; check the replication lag"
                );
            }
            let batches = waiting.iter().map(|&(server, number, replicas)| {
                ServerBatch::new(server, vec![Request::Mark(number), Request::Wait { replicas, ms: STEP_MS }])
            });
            let mut replies = backend.transport().execute(batches.collect()).await.into_iter();
            // Some providers refuse `WAIT`, and a server that does not answer cannot confirm anything.
            waiting.retain(|&(.., replicas)| {
                let confirmed = replies.next().and_then(|batch| batch.reply.ok()?.responses.pop());
                matches!(confirmed, Some(Response::Number(Some(confirmed))) if confirmed < replicas)
            });
        }
    }
}
