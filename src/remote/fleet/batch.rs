//! Request batching: groups the requests for many keys into one message per server, and sends all messages
//! concurrently.
//!
//! ```text
//!   key 1 on servers 4, 0  ┐      message to 4: key 1          ┐      (4, key 1, response)
//!   key 2 on servers 0, 6  ┘  ->  message to 0: key 1, key 2   ┘  ->  (0, key 1, response), (0, key 2, response) ..
//!                                 message to 6: key 2
//! ```

use super::Fleet;
use crate::backend::Backend;
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{ServerBatch, Transport, TransportError};
use dcc_model::ids::NodeId;

/// The requests of one round trip, grouped by server.
#[derive(Default)]
pub(super) struct FanOut<'a> {
    batches: Vec<ServerBatch<'a>>,
    /// The caller's index for each request of each batch.
    indexes: Vec<Vec<usize>>,
    is_background: bool,
}

/// One server's response to one request.
pub(super) struct ReplicaReply {
    pub(super) from: NodeId,
    /// The index that was passed to [`FanOut::add`].
    pub(super) index: usize,
    /// The server's state on the connection that carried the response, but no better than when the request was sent.
    pub(super) state: State,
    /// `None` if the server did not respond.
    pub(super) response: Option<Response>,
    /// The server was unreachable or refused the whole batch, so the request had no effect.
    pub(super) is_undelivered: bool,
}

/// Merges the headers of replies: returns the one with the higher version.
pub(super) fn newest(one: Option<Header>, other: Header) -> Option<Header> {
    Some(one.filter(|one| one.version >= other.version).unwrap_or(other))
}

impl<'a> FanOut<'a> {
    /// An empty fan-out. With `is_background`, its requests do not count as use of their keys.
    pub(super) fn new(is_background: bool) -> Self {
        Self {
            is_background,
            ..Self::default()
        }
    }

    /// Queues a request. `index` comes back in its [`ReplicaReply`].
    pub(super) fn add(&mut self, server: NodeId, index: usize, request: Request<'a>) {
        let position = self.batches.iter().position(|batch| batch.server == server);
        if let Some(position) = position {
            self.batches[position].requests.push(request);
            self.indexes[position].push(index);
        } else {
            self.batches.push(ServerBatch {
                is_background: self.is_background,
                ..ServerBatch::new(server, vec![request])
            });
            self.indexes.push(vec![index]);
        }
    }

    /// Whether no request is queued.
    pub(super) const fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }
}

impl<T: Transport> Fleet<T> {
    /// Sends all batches and returns one reply per request. Marks servers that did not respond as down.
    pub(super) async fn execute<'a>(&'a self, fan_out: FanOut<'a>) -> Vec<ReplicaReply> {
        let FanOut { batches, indexes, .. } = fan_out;
        let sent_us = self.transport.now_us();
        let view_when_sent = self.view();
        let batches = if self.shared.freshness.needs_clear_record() {
            Box::pin(self.execute_and_read_clear(batches)).await
        } else {
            self.transport.execute(batches).await
        };

        self.latencies.note(&batches);

        let mut replies = Vec::with_capacity(batches.len());
        for (batch, indexes) in batches.into_iter().zip(indexes) {
            let from = batch.server;
            let is_undelivered = matches!(batch.reply, Err(TransportError::Down | TransportError::Refused(_)));
            // If a response is missing, the others cannot be matched to their requests.
            let reply = batch
                .reply
                .ok()
                .filter(|reply| reply.responses.len() == batch.requests.len());
            self.note_reply(from, reply.as_ref(), sent_us);

            let view = self.view();
            // The server may have responded first, and caught up while the round waited for another one.
            let at_best = view_when_sent.state(from).max(State::Unheard);
            let state = reply
                .as_ref()
                .map_or(State::Down, |reply| view.state_on(from, reply.link).min(at_best));
            let responses = reply.map(|reply| reply.responses).unwrap_or_default();
            let mut responses = responses.into_iter().map(|response| view.after_clear(response));
            replies.extend(indexes.into_iter().map(|index| ReplicaReply {
                from,
                index,
                state,
                response: responses.next(),
                is_undelivered,
            }));
        }
        replies
    }

    /// Executes the batches of a call that must see the latest `clear()`. Each ends with a read of its server's clear
    /// record.
    async fn execute_and_read_clear<'a>(&'a self, mut batches: Vec<ServerBatch<'a>>) -> Vec<ServerBatch<'a>> {
        for batch in &mut batches {
            batch.requests.push(Request::ReadClearRecord(0));
        }
        let batches = self.transport.execute(batches).await;

        let mut has_read = false;
        for reply in batches.iter().filter_map(|batch| batch.reply.as_ref().ok()) {
            let Some(Response::ClearState(state)) = reply.responses.last() else {
                continue;
            };
            if let Some(cleared) = state.cleared.filter(|cleared| !self.view().is_cleared(cleared)) {
                self.note_clear(cleared);
            }
            has_read = true;
        }

        // Once the latest clear is confirmed, the caller may use the near cache. A caller that has just taken a lock
        // must first pass the check in `lock_holders.rs`.
        if has_read && self.shared.freshness.unchecked_lock().is_none() {
            self.confirm_last_clear();
        }
        batches
    }

    /// Sends one request to one server. Returns `None` if it does not respond.
    pub(super) async fn request(&self, id: NodeId, request: Request<'_>) -> Option<Response> {
        let batch = ServerBatch::new(id, vec![request]);
        let sent_us = self.transport.now_us();
        let reply = self.transport.execute(vec![batch]).await.pop()?.reply.ok();
        self.note_reply(id, reply.as_ref(), sent_us);
        reply?.responses.into_iter().next()
    }

    /// Sends all batches without waiting for responses.
    pub(super) fn send_no_reply(&self, fan_out: FanOut<'_>) {
        if !fan_out.is_empty() {
            self.transport.send_no_reply(fan_out.batches);
        }
    }
}
