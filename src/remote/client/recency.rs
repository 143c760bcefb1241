//! Keeps the keys of near-cache hits recently used on their servers, by reading their headers: see `near/recency.rs`.

use std::borrow::Cow;

use super::Client;
use crate::model::key::Key;
use crate::remote::backend::Backend;
use crate::remote::protocol::member::State;
use crate::remote::protocol::request::Request;
use crate::remote::protocol::transport::{ServerBatch, Transport};

/// A call sends at most this many touches ahead of its own request. They delay it by about a microsecond each.
const KEYS_PER_CALL: usize = 200;

/// A server with this much free memory does not evict soon.
const PLENTY_BYTES: u64 = 1 << 30;

impl<B: Backend> Client<B> {
    /// Sends due touches without waiting for replies. A busy process may fill a small server between two heartbeats.
    #[inline]
    pub(super) fn send_due_touches(&self) {
        if self.near().is_some_and(|near| near.recency().is_due(self.backend.now_us())) {
            self.backend.transport().send_no_reply(self.take_touches(KEYS_PER_CALL));
        }
    }

    /// Sends all queued touches, and adapts their rate to the servers' memory. Call it after each heartbeat.
    pub async fn send_touches(&self) {
        let Some(near) = self.near() else { return };
        let memories = self.backend.roster().servers.into_iter().map(|server| server.memory);
        let mut free =
            memories.map(|memory| memory.map(|of| (of.bytes_max, of.bytes_max.saturating_sub(of.bytes_used))));
        near.recency().set_evicting(free.any(|of| of.is_none_or(|(limit, free)| limit > 0 && free < PLENTY_BYTES)));
        let batches = self.take_touches(usize::MAX);
        if !batches.is_empty() {
            self.backend.transport().execute(batches).await;
        }
    }

    #[cold]
    fn take_touches(&self, count_max: usize) -> Vec<ServerBatch<'static>> {
        let live = self.backend.roster().servers.into_iter().filter(|server| server.state == State::Live);
        let mut batches: Vec<_> = live.map(|server| ServerBatch::new(server.id(), Vec::new())).collect();
        for name in self.near().map(|near| near.recency().take(count_max)).unwrap_or_default() {
            let owner = Key::new(&name).ok().map(|key| self.backend.first_owner(key));
            if let Some(batch) = batches.iter_mut().find(|batch| Some(batch.server) == owner) {
                batch.requests.push(Request::Head(Cow::Owned(name.into())));
            }
        }
        batches.retain(|batch| !batch.requests.is_empty());
        batches
    }
}
