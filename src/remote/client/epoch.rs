//! Begins epochs, and stores them on the servers. See `backend/epoch.rs`.

use super::Client;
use crate::remote::backend::Backend;
use crate::remote::protocol::durability::{Persistence, StoredEpoch};
use crate::remote::protocol::member::State;
use crate::remote::protocol::request::{Request, Response};
use crate::remote::protocol::transport::{ServerBatch, Transport};

impl<B: Backend> Client<B> {
    /// Decides about the servers that have changed, and brings their stored epochs up to date.
    pub(super) async fn update_epoch(&self) {
        let (backend, shared) = (&self.backend, self.backend.shared());
        let mut due = shared.epoch.outdated();
        due.retain(|_, of| of.decide_at_us.is_none_or(|at_us| at_us <= backend.now_us()));
        let mut is_lost = self.is_overflow_due();
        for (&server, of) in due.iter().filter(|(_, of)| of.decide_at_us.is_some()) {
            let persistence = if of.may_have_log { self.request(server, Request::Persistence).await } else { None };
            is_lost |= !matches!(persistence, Some(Response::Persistence(Some(Persistence::AppendOnly))));
        }
        if is_lost {
            log::warn!("invalidations may have been lost, so all computed results are now misses; stored values stay");
            shared.advance_epoch(backend.time_us() + shared.clock.spread_us());
            shared.journal.epoch_began();
            // The other servers are outdated from the next heartbeat on.
            shared.request_heartbeat();
        }
        if due.is_empty() {
            return;
        }
        let (roster, began_us) = (backend.roster(), shared.epoch.began_us());
        let batches = roster.up().filter(|_| !shared.settings.read_only).filter_map(|server| {
            let stored = StoredEpoch { history_id: due.get(&server.id())?.history_id, began_us };
            Some(ServerBatch::new(server.id(), vec![Request::SetEpoch(server.metadata?, stored)]))
        });
        // A server that pauses writes must not hold up the heartbeats.
        backend.transport().send_no_reply(batches.collect());
        due.iter().for_each(|(&server, of)| shared.epoch.settled(server, of.history_id));
    }

    /// The epoch for a journal overflow waits until every key has a reachable server. During an outage, each overflow would
    /// otherwise begin another on the shards that are up.
    pub(super) fn is_overflow_due(&self) -> bool {
        self.backend.shared().journal.has_overflowed() && {
            let roster = self.backend.roster();
            roster.servers.iter().filter(|server| server.state <= State::Unheard).count() < usize::from(roster.replicas)
        }
    }
}
