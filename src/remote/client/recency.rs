//! Keeps the keys of hits recently used on the servers that have not seen them: see `near/recency.rs`. Reading a header
//! counts as a use. A fleet that may evict sends most of its touches itself, in `fleet/recency.rs`.

use std::borrow::Cow;

use super::Client;
use crate::backend::{Backend, Lookup, ReadOutcome, ServerState};
use crate::protocol::member::State;
use crate::protocol::request::Request;
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;

/// A call sends at most this many touches ahead of its own request. They delay it by about a microsecond each.
const KEYS_PER_CALL: usize = 200;

/// A server with this much free memory does not evict soon.
const AMPLE_FREE_BYTES: u64 = 1 << 30;

impl<B: Backend> Client<B> {
    /// Whether any hit can need a touch.
    #[inline]
    fn tracks_hits(&self) -> bool {
        self.near().is_some() || self.backend.shared().recency.covers_replicas()
    }

    /// Records the hits of a read from the servers.
    #[inline]
    pub(super) fn note_server_hits(&self, keys: &[Key<'_>], outcomes: &[Result<ReadOutcome, Error>]) {
        if !self.tracks_hits() {
            return;
        }

        let now_us = self.backend.now_us();
        for (&key, outcome) in keys.iter().zip(outcomes) {
            if outcome.as_ref().is_ok_and(|read| matches!(read.lookup, Lookup::Hit(_))) {
                self.backend.shared().recency.note_server_hit(key, now_us);
            }
        }
    }

    /// Sends due touches without waiting for replies. A busy process may fill a small server between two heartbeats.
    #[inline]
    pub(super) fn send_due_touches(&self) {
        if self.tracks_hits() && self.backend.shared().recency.is_due(self.backend.now_us()) {
            self.backend.transport().send_no_reply(self.take_touches(KEYS_PER_CALL));
        }
    }

    /// Sends the queued touches, and adapts their rate to the servers' memory. Call it after each heartbeat, or more
    /// often.
    pub async fn send_touches(&self) {
        let recency = &self.backend.shared().recency;
        if recency.covers_replicas() {
            return self.backend.refresh_replicas().await;
        }

        recency.set_short_periods(self.backend.roster().servers.iter().any(may_evict_soon));
        let batches = self.take_touches(usize::MAX);
        if !batches.is_empty() {
            self.backend.transport().execute(batches).await;
        }
    }

    #[cold]
    fn take_touches(&self, count_max: usize) -> Vec<ServerBatch<'static>> {
        let recency = &self.backend.shared().recency;
        let roster = self.backend.roster();
        let live = roster.servers.iter().filter(|server| server.state == State::Live);
        let mut batches: Vec<_> = live.map(|server| ServerBatch::new(server.id(), Vec::new())).collect();

        for used in recency.take(count_max) {
            let partition = self.backend.partition_of(Key::stored(&used.name));
            let mut owners = self.backend.owners_of(partition);
            owners.retain(|&owner| batches.iter().any(|batch| batch.server == owner));
            if !recency.covers_replicas() {
                owners.truncate(1);
            }

            let unaware = owners.get(usize::from(used.is_served)..).unwrap_or_default();
            for batch in batches.iter_mut().filter(|batch| unaware.contains(&batch.server)) {
                batch.requests.push(Request::Head(Cow::Owned(used.name.to_vec())));
            }
        }

        batches.retain(|batch| !batch.requests.is_empty());
        batches
    }
}

fn may_evict_soon(server: &ServerState) -> bool {
    let Some(memory) = &server.memory else { return true };
    memory.bytes_max > 0 && memory.bytes_max.saturating_sub(memory.bytes_used) < AMPLE_FREE_BYTES
}
