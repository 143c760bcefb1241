//! One round of a client's background work. A thread of `Servers` runs it, and so does the simulator.

use super::Client;
use crate::backend::{Backend, HEARTBEAT_MS, ServerState};
use crate::protocol::member::State;
use crate::protocol::transport::Transport;

const LOG_TARGET: &str = "distributed_consistent_cache::remote::client::tick";

impl<B: Backend> Client<B> {
    /// Sends a heartbeat, repeats invalidations, renews leases and repairs replicas. `last_repair_us` starts as `None`.
    ///
    /// `listen` follows the servers' invalidations once their states are known. `report` runs before the repair changes
    /// those states.
    pub async fn tick(&self, last_repair_us: &mut Option<u64>, listen: impl FnOnce(), report: impl FnOnce()) {
        let backend = &self.backend;
        let shared = self.backend.shared();

        self.upkeep(listen).await;

        let is_fleet = !backend.decides_on_server();
        let now_us = backend.now_us();
        let is_in_sync = |server: &ServerState| {
            server.state == State::Live && !shared.history.is_suspect(server.id(), None, None, now_us)
        };
        let were_all_in_sync = backend.roster().servers.iter().all(is_in_sync);
        // A server that has just come back may lack the latest clear.
        let is_recovering = !is_fleet && shared.history.has_suspects(now_us);
        report();

        // Ticks come a little less than a second after each other's end.
        let repair_pause_us = HEARTBEAT_MS * 1000 / 2;
        let is_due = last_repair_us.is_none_or(|at_us| now_us >= at_us + repair_pause_us);
        if is_recovering || is_due || !shared.activity.skips_checks() {
            backend.repair_tick().await;
            self.measure_near().await;
            *last_repair_us = Some(backend.now_us());
        }
        if is_fleet && !were_all_in_sync {
            // Start using a repaired server now, not a second later.
            backend.heartbeat().await;
        }
    }

    /// The part of a tick that cannot wait for a long repair: the heartbeat, retries and renewals.
    pub async fn upkeep(&self, listen: impl FnOnce()) {
        let backend = &self.backend;
        let shared = self.backend.shared();

        self.review_activity();
        shared.take_heartbeat_request();
        if !shared.activity.is_idle() {
            backend.ping_listeners();
        }
        self.contact_servers().await;
        self.review_near();
        listen();
        self.renew_fills().await;
        self.renew_holds().await;
        self.send_touches().await;

        if !backend.roster().covers_every_key(|server| server.state == State::Down) {
            // Other clients wait only briefly for this one to replay its invalidations.
            shared.request_heartbeat();
        }
    }

    /// Sends a heartbeat, and acts on the losses that it shows. A new client begins with this.
    pub async fn contact_servers(&self) {
        self.backend.heartbeat().await;
        self.recover().await;
    }

    /// Decides whether the client is idle.
    fn review_activity(&self) {
        let shared = self.backend.shared();
        if self
            .near()
            .is_some_and(|near| shared.activity.note_served(near.served()))
        {
            self.backend.note_call();
        }
        shared
            .activity
            .review(self.backend.now_us(), shared.settings.idle_after);
    }

    /// Lets the near cache drop the keys that do not pay, or try them again.
    fn review_near(&self) {
        let Some(near) = self.near() else { return };
        let now_us = self.backend.now_us();

        if near.review(now_us, || self.backend.transport().ticket()) {
            // The listeners hand over with a `PING`.
            self.backend.note_call();
            match near.scope_report(now_us) {
                Some(scope) => log::info!(target: LOG_TARGET, "{}", scope.reason()),
                None => log::info!(target: LOG_TARGET, "The near cache tries all keys again."),
            }
        }
    }
}
