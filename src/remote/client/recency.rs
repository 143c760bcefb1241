//! Keeps the keys of hits recently used on the servers that have not seen them: see `near/recency.rs`. Reading a header
//! counts as a use. A fleet that may evict sends most of its touches itself, in `fleet/recency.rs`.

use std::borrow::Cow;

use super::Client;
use crate::backend::{Backend, Lookup, ReadOutcome, ServerState};
use crate::near::UsedKey;
use crate::protocol::member::State;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_model::error::Error;
use dcc_model::key::Key;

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
        self.send_second_touches().await;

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

    /// See `near/second_touches.rs`.
    async fn send_second_touches(&self) {
        let second_touches = &self.backend.shared().recency.second_touches;
        let roster = self.backend.roster();
        let full = || roster.up().filter(|server| is_evicting_by_lru(server));
        second_touches.set_enabled(full().next().is_some());
        if !second_touches.begin_measurement(self.backend.now_us()) {
            return;
        }

        let mut evictions = 0_u64;
        let mut key_count = 0_u64;
        let batches = full().map(|server| ServerBatch::new(server.id(), vec![Request::Evictions, Request::KeyCount]));
        for batch in self.backend.transport().execute(batches.collect()).await {
            let responses = batch.reply.map(|reply| reply.responses).unwrap_or_default();
            let [Response::Number(Some(evicted)), Response::Number(Some(held))] = responses[..] else {
                return;
            };
            evictions = evictions.saturating_add(evicted);
            key_count = key_count.saturating_add(held);
        }

        let due = second_touches.take_due(evictions, key_count).into_iter();
        let batches = self.touches_of(due.map(|name| UsedKey { name, is_served: false }).collect());
        if !batches.is_empty() {
            self.backend.transport().execute(batches).await;
        }
    }

    #[cold]
    fn take_touches(&self, count_max: usize) -> Vec<ServerBatch<'static>> {
        self.touches_of(self.backend.shared().recency.take(count_max))
    }

    fn touches_of(&self, keys: Vec<UsedKey>) -> Vec<ServerBatch<'static>> {
        let recency = &self.backend.shared().recency;
        let roster = self.backend.roster();
        let live = roster.servers.iter().filter(|server| server.state == State::Live);
        let mut batches: Vec<_> = live.map(|server| ServerBatch::new(server.id(), Vec::new())).collect();

        for used in keys {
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

fn is_evicting_by_lru(server: &ServerState) -> bool {
    server
        .memory
        .as_ref()
        .is_some_and(|memory| !memory.has_room() && memory.policy.ends_with("lru"))
}

fn may_evict_soon(server: &ServerState) -> bool {
    let Some(memory) = &server.memory else { return true };
    memory.bytes_max > 0 && memory.bytes_max.saturating_sub(memory.bytes_used) < AMPLE_FREE_BYTES
}
