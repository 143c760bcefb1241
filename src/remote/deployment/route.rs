//! Sends each request to the primary that owns its slot, with one pipeline per primary, and follows redirects.
//!
//! `MOVED` patches the slot map and is retried at once. `ASK` is retried at the named node without changing the map.
//! Temporary errors are retried with a backoff until the timeout. The whole map is refreshed in the background, never
//! by a failing call.

use std::sync::Arc;

use smallvec::SmallVec;

use super::Deployment;
use super::layout::{Layout, Primary};
use crate::backend::Backend;
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{BatchReply, ServerBatch, Transport, TransportError};
use dcc_model::ids::NodeId;

/// This many rounds follow redirects without a pause, even past the timeout. A key that is migrating needs at most
/// three.
const IMMEDIATE_ROUNDS: u32 = 5;

/// The first pause before a retry. It doubles up to [`BACKOFF_MAX_MS`].
const BACKOFF_MS: u64 = 2;
const BACKOFF_MAX_MS: u64 = 50;

/// How long the target of a redirect stays in the layout if it owns no slot.
const WANTED_US: u64 = 10_000_000;

/// For this long after a clear, every read brings the clear record along.
const CLEAR_SERIES_US: u64 = 2_000_000;

/// What a call adds to its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RouteMode {
    Plain,
    /// Each primary's clear record is read after its requests, so that the layout knows every clear that came before
    /// them.
    ReadsClear,
    /// The requests do not count as use of their keys.
    Background,
}

/// The result of one routed request.
#[derive(Clone, Debug)]
pub(super) struct RoutedReply {
    /// The primary that was asked last.
    pub(super) server: NodeId,
    /// Never a redirect or [`Response::Retry`].
    pub(super) response: Result<Response, TransportError>,
    /// The response came through `ASK`, from a node that does not own the slot yet.
    pub(super) is_migrating: bool,
    /// The primary's clear record right after the request.
    pub(super) clear: ClearRead,
}

/// The result of reading a primary's clear record along with other requests.
#[derive(Clone, Copy, Debug)]
pub(super) enum ClearRead {
    NotRead,
    NeverCleared,
    Cleared(Header),
}

const UNSENT: RoutedReply = RoutedReply {
    server: 0,
    response: Err(TransportError::Down),
    is_migrating: false,
    clear: ClearRead::NotRead,
};

/// A request that still needs a response.
struct PendingRequest<'a> {
    index: usize,
    request: Request<'a>,
    /// The target of an `ASK` redirect.
    asking: Option<NodeId>,
}

/// For each batch, the indexes of its requests.
type Indexes = SmallVec<SmallVec<usize, 4>, 1>;

/// The state of one call.
struct Routing<'a> {
    /// How many requests the caller has made. One more reply may follow theirs: that of a clear record on another
    /// primary.
    count: usize,
    replies: Vec<RoutedReply>,
    pending: Vec<PendingRequest<'a>>,
    /// The primaries that could serve no request in the last round.
    busy: Vec<NodeId>,
    /// Those that have refused only writes.
    read_only: Vec<NodeId>,
    /// A request of the last round met a slot that is half migrated. That says nothing about its primary.
    is_migrating: bool,
    /// The primaries that were read over a connection that no heartbeat has used, or since a heartbeat that failed.
    unconfirmed: Vec<(NodeId, Arc<str>)>,
    /// The cluster nodes at whose address another process may have answered. Their requests are repeated after a
    /// heartbeat.
    unidentified: Vec<NodeId>,
    /// That has happened before in this call.
    has_identified: bool,
}

impl<'a> Routing<'a> {
    fn new(requests: Vec<Request<'a>>) -> Self {
        let pending = requests.into_iter().enumerate().map(|(index, request)| PendingRequest {
            index,
            request,
            asking: None,
        });
        let pending: Vec<_> = pending.collect();

        Self {
            count: pending.len(),
            replies: vec![UNSENT; pending.len()],
            pending,
            busy: Vec::new(),
            read_only: Vec::new(),
            is_migrating: false,
            unconfirmed: Vec::new(),
            unidentified: Vec::new(),
            has_identified: false,
        }
    }

    /// The replies to the caller's requests.
    #[inline]
    fn into_replies(mut self) -> Vec<RoutedReply> {
        if self.replies.len() > self.count {
            self.replies.truncate(self.count);
            // Their own primaries may lack the latest clear, which the layout has now.
            for reply in &mut self.replies {
                reply.clear = ClearRead::NotRead;
            }
        }
        self.replies
    }
}

impl<T: Transport> Deployment<T> {
    /// Executes requests that each name one key.
    pub(super) async fn route<'a>(&'a self, requests: Vec<Request<'a>>, mode: RouteMode) -> Vec<RoutedReply> {
        let mut routing = Routing::new(requests);
        let mut deadline_us = None;
        let mut backoff_ms = BACKOFF_MS;
        let mut busy_before = Vec::new();

        for round in 1.. {
            let mut layout = self.layout.load_full();
            if !self.overdue_targets(&layout, &routing.pending).is_empty() {
                Box::pin(self.heartbeat_targets(&routing.pending)).await;
                layout = self.layout.load_full();
            }

            if round == 1 && layout.is_cluster {
                self.add_read_of_first_clear_record(&layout, &mut routing, mode);
            }
            let (batches, indexes) = self.group(&layout, &mut routing, mode);
            for (batch, indexes) in self.transport.execute(batches).await.into_iter().zip(&indexes) {
                self.take_replies(&layout, batch, indexes, &mut routing);
            }
            if routing.pending.is_empty() {
                break;
            }

            if !routing.unidentified.is_empty() {
                let unidentified = std::mem::take(&mut routing.unidentified);
                Box::pin(self.heartbeat_primaries(&unidentified)).await;
                routing.has_identified = true;
                continue;
            }

            self.shared.counts.add_retries(routing.pending.len() as u64);
            let is_migrating = std::mem::take(&mut routing.is_migrating);
            if !is_migrating && routing.busy.is_empty() && round < IMMEDIATE_ROUNDS {
                continue;
            }

            // The timeout begins with the first pause. A redirect before it may have waited for another shard.
            let now_us = self.now_us();
            let deadline_us = *deadline_us.get_or_insert(now_us + self.config.timeout_ms * 1000);
            if now_us + backoff_ms * 1000 >= deadline_us {
                // Later calls fail at once, until a heartbeat finds these primaries serving again. A single error is no
                // reason for that: the time may have gone to another shard.
                routing.busy.retain(|server| busy_before.contains(server));
                let is_read_only = |server: &&NodeId| routing.read_only.contains(server);
                let (read_only, down): (Vec<NodeId>, _) = routing.busy.iter().partition(is_read_only);
                for server in read_only {
                    self.update_primary(&layout, server, |primary| primary.refuses_writes = true);
                }
                for server in down {
                    self.mark_down(&layout, server);
                }
                break;
            }

            busy_before = std::mem::take(&mut routing.busy);
            self.transport.sleep(backoff_ms).await;
            backoff_ms = (2 * backoff_ms).min(BACKOFF_MAX_MS);
        }

        if !routing.unconfirmed.is_empty() {
            // The server may have been replaced, or an outage has ended. The client must know before it trusts these
            // replies.
            Box::pin(self.confirm(&mut routing)).await;
        }
        routing.into_replies()
    }

    fn reads_clear(&self, mode: RouteMode) -> bool {
        mode == RouteMode::ReadsClear || self.shared.freshness.needs_clear_record()
    }

    /// Also reads the metadata key 0, which every clear writes, if a target's own may lack one.
    fn add_read_of_first_clear_record(&self, layout: &Layout, routing: &mut Routing<'_>, mode: RouteMode) {
        let is_target = |id| {
            routing
                .pending
                .iter()
                .any(|pending| self.target(layout, pending) == Some(id))
        };
        let mut small = layout
            .primaries
            .iter()
            .filter(|primary| layout.may_miss_clears(primary));

        if small.any(|primary| is_target(primary.id())) && self.reads_clear(mode) {
            routing.replies.push(UNSENT);
            routing.pending.push(PendingRequest {
                index: routing.count,
                request: Request::ReadClearRecord(0),
                asking: None,
            });
        }
    }

    /// Fails the replies of unconfirmed primaries, unless a heartbeat confirms them.
    async fn confirm(&self, routing: &mut Routing<'_>) {
        let ids: Vec<_> = routing.unconfirmed.iter().map(|(id, _)| *id).collect();
        self.heartbeat_primaries(&ids).await;

        let layout = self.layout.load();
        // The heartbeat may have given the number to another primary.
        let is_replaced = |primary: &Primary| {
            routing
                .unconfirmed
                .iter()
                .any(|(id, address)| *id == primary.id() && *address != primary.address)
        };
        let is_live = |server| {
            layout
                .primary(server)
                .is_some_and(|primary| primary.state == State::Live && !is_replaced(primary))
        };

        for reply in routing.replies.iter_mut().filter(|reply| !is_live(reply.server)) {
            reply.response = Err(TransportError::Silent);
        }
    }

    fn target(&self, layout: &Layout, pending: &PendingRequest<'_>) -> Option<NodeId> {
        pending
            .asking
            .or_else(|| layout.owner(|| self.config.keyspace.slot_of_request(&pending.request)))
    }

    /// The cluster nodes that these requests need and whose last heartbeat is too old.
    fn overdue_targets(&self, layout: &Layout, pending: &[PendingRequest<'_>]) -> Vec<NodeId> {
        if !layout.is_cluster {
            return Vec::new();
        }

        let overdue = layout
            .primaries
            .iter()
            .filter(|primary| self.is_overdue(primary))
            .map(Primary::id);
        overdue
            .filter(|&id| pending.iter().any(|request| self.target(layout, request) == Some(id)))
            .collect()
    }

    /// Sends a heartbeat to each overdue target. Its answer may name a new owner, which must then be confirmed too.
    async fn heartbeat_targets(&self, pending: &[PendingRequest<'_>]) {
        let mut asked = Vec::new();
        loop {
            let layout = self.layout.load_full();
            let mut due = self.overdue_targets(&layout, pending);
            // A new primary may have got the number of a removed one, and a new metadata key must be read too.
            let identity = |id: &NodeId| layout.primary(*id).map(|primary| (primary.member_id, primary.metadata));
            due.retain(|id| !asked.contains(&identity(id)));
            if due.is_empty() || asked.len() > 2 * layout.primaries.len() {
                return;
            }

            asked.extend(due.iter().map(identity));
            self.heartbeat_primaries(&due).await;
        }
    }

    /// Moves the pending requests into batches, and returns each batch's request indexes. Requests for a primary that
    /// is down fail at once.
    fn group<'a>(
        &self,
        layout: &Layout,
        routing: &mut Routing<'a>,
        mode: RouteMode,
    ) -> (Vec<ServerBatch<'a>>, Indexes) {
        let mut batches = Vec::<ServerBatch<'a>>::new();
        let mut indexes = Indexes::new();
        // Requests are large, so growing a batch is costly. One more reads the clear record.
        let capacity = routing.pending.len().div_ceil(layout.primaries.len().max(1)) + 1;

        for pending in routing.pending.drain(..) {
            let target = self.target(layout, &pending);
            let is_asking = pending.asking.is_some();
            routing.replies[pending.index].server = target.unwrap_or_default();

            let serves = |primary: &Primary| {
                primary.state == State::Live && !(primary.refuses_writes && pending.request.is_write())
            };
            let Some(server) = target.filter(|&id| layout.primary(id).is_some_and(serves)) else {
                self.shared.request_heartbeat();
                continue;
            };

            let position = batches
                .iter()
                .position(|batch| (batch.server, batch.is_asking) == (server, is_asking));
            let position = position.unwrap_or_else(|| {
                batches.push(ServerBatch {
                    is_asking,
                    is_background: mode == RouteMode::Background,
                    ..ServerBatch::new(server, Vec::with_capacity(capacity))
                });
                indexes.push(SmallVec::with_capacity(capacity));
                batches.len() - 1
            });
            batches[position].requests.push(pending.request);
            indexes[position].push(pending.index);
        }

        let reads_clear = self.reads_clear(mode);
        for batch in batches.iter_mut().filter(|batch| !batch.is_asking) {
            let reads_clear = reads_clear || self.may_meet_another_clear(layout, &batch.requests);
            // A heartbeat that got `CLUSTERDOWN` has not read the clear record.
            let primary = layout
                .primary(batch.server)
                .filter(|primary| reads_clear || primary.clear_state.is_none());
            if let Some(metadata) = primary.and_then(|primary| primary.metadata) {
                batch.requests.push(Request::ReadClearRecord(metadata));
            }
        }
        (batches, indexes)
    }

    /// Whether these requests read values shortly after a clear. Clears come in series, and a read that does not know of
    /// the next one could return what a write has stored before it learned of that clear and was repeated.
    #[inline]
    fn may_meet_another_clear(&self, layout: &Layout, requests: &[Request<'_>]) -> bool {
        let is_recent = |cleared: Header| self.time_us().abs_diff(cleared.version.timestamp.get()) < CLEAR_SERIES_US;
        layout.cleared.is_some_and(is_recent) && requests.iter().any(Request::reads_value)
    }

    /// Whether a cluster node's reply may be from another cluster, so that it must not be used. No write has been
    /// applied then.
    fn needs_identification(&self, layout: &Layout, batch: &ServerBatch<'_>, has_identified: bool) -> bool {
        match &batch.reply {
            Ok(reply) => {
                let primary = layout.primary(batch.server);
                let is_new_link = primary.is_some_and(|primary| primary.link != reply.link);
                !has_identified && is_new_link && !batch.requests.iter().any(Request::is_write)
            }
            Err(TransportError::Refused(error)) if error.is_other_process() => {
                if has_identified {
                    // Heartbeats still reach the process that had this address before.
                    self.transport.reconnect(batch.server);
                }
                !has_identified
            }
            Err(_) => false,
        }
    }

    /// Stores a batch's responses, and makes its redirected requests pending again.
    fn take_replies<'a>(&self, layout: &Layout, batch: ServerBatch<'a>, indexes: &[usize], routing: &mut Routing<'a>) {
        if layout.is_cluster && self.needs_identification(layout, &batch, routing.has_identified) {
            routing.unidentified.push(batch.server);
            let repeat = |(&index, request)| PendingRequest {
                index,
                request,
                asking: None,
            };
            return routing.pending.extend(indexes.iter().zip(batch.requests).map(repeat));
        }

        let server = batch.server;
        let requests = batch.requests;
        let responses = match batch.reply {
            Ok(reply) => {
                if let Some(primary) = layout.primary(server)
                    && needs_confirmation(primary, &requests, &reply)
                {
                    routing.unconfirmed.push((server, Arc::clone(&primary.address)));
                }
                reply.responses
            }
            Err(error) => {
                // A server that only blocks writes is still read, so a failed write leaves the verdict to the
                // heartbeat.
                if requests.iter().any(Request::is_write) {
                    self.shared.request_heartbeat();
                } else {
                    self.mark_down(layout, server);
                }
                for &index in indexes {
                    routing.replies[index].response = Err(error.clone());
                }
                return;
            }
        };

        let clear = self.note_clears(layout, &responses, indexes.len());

        // While a primary's clear record migrates, its reads could miss a clear. The others may have new, empty clear
        // records, so follow it.
        let clear_response = responses.get(indexes.len());
        let is_redirected = matches!(clear_response, Some(Response::Ask(_) | Response::Moved(..)));
        let is_followed = is_redirected && routing.replies.len() == routing.count;
        routing.replies.extend(is_followed.then_some(UNSENT));
        let indexes = indexes.iter().copied().chain(is_followed.then_some(routing.count));

        for ((index, mut request), response) in indexes.zip(requests).zip(responses) {
            let asking = match response {
                Response::Moved(slot, address) => {
                    self.follow_redirect(server, &address, |layout, id| layout.move_slot(slot, id));
                    None
                }
                Response::Ask(address) => self.follow_redirect(server, &address, |_, _| {}),
                Response::Retry(error) if error.said.starts_with("TRYAGAIN") => {
                    routing.is_migrating |= !request.drop_second_key();
                    None
                }
                Response::Retry(error) => {
                    self.shared.request_heartbeat();
                    routing.read_only.extend(error.allows_only_reads().then_some(server));
                    routing.busy.push(server);
                    None
                }
                response => {
                    routing.replies[index] = RoutedReply {
                        server,
                        response: Ok(response),
                        is_migrating: batch.is_asking,
                        clear,
                    };
                    continue;
                }
            };
            routing.pending.push(PendingRequest { index, request, asking });
        }
        routing.busy.dedup();
    }

    /// Records the clear records among a batch's responses. Returns the one that was read after its `count` requests.
    fn note_clears(&self, layout: &Layout, responses: &[Response], count: usize) -> ClearRead {
        for response in responses {
            if let Response::ClearState(state) = response
                && let Some(cleared) = state.cleared
                && !layout.is_cleared(&cleared)
            {
                self.update(|layout| layout.note_clear(cleared));
            }
        }

        let Some(Response::ClearState(state)) = responses.get(count) else {
            return ClearRead::NotRead;
        };
        self.confirm_last_clear();
        state.cleared.map_or(ClearRead::NeverCleared, ClearRead::Cleared)
    }

    /// Adds the target of a redirect to the layout, applies `patch`, and returns the target's number.
    fn follow_redirect(&self, from: NodeId, to: &Arc<str>, patch: impl FnOnce(&mut Layout, NodeId)) -> Option<NodeId> {
        self.shared.request_heartbeat();
        let wanted_until_us = self.now_us() + WANTED_US;

        let target = self.update(|layout| {
            if !layout.is_cluster {
                return None;
            }

            let id = layout.add(to)?;
            let primary = layout.primary_mut(id)?;
            primary.wanted_until_us = wanted_until_us;
            if primary.state == State::Down {
                // The cluster says that it serves again: ask it now instead of failing the call.
                primary.asked_us = 0;
            }
            patch(layout, id);
            Some(id)
        });

        if target == Some(from) {
            // The address now stands for another node, and this connection still leads to the old one.
            self.transport.reconnect(from);
        }
        target
    }

    /// Fails calls to a primary at once, until the next heartbeat that it answers. `seen` is the layout that the failed
    /// call used.
    fn mark_down(&self, seen: &Layout, server: NodeId) {
        self.update_primary(seen, server, |primary| primary.state = State::Down);
    }

    fn update_primary(&self, seen: &Layout, server: NodeId, change: impl FnOnce(&mut Primary)) {
        let member_id = seen.primary(server).map(|primary| primary.member_id);
        self.update(|layout| {
            if let Some(primary) = layout.primary_mut(server)
                && Some(primary.member_id) == member_id
            {
                change(primary);
            }
        });
        self.shared.request_heartbeat();
    }
}

/// Whether a heartbeat must confirm a primary before this reply is used.
#[inline]
fn needs_confirmation(primary: &Primary, requests: &[Request<'_>], reply: &BatchReply) -> bool {
    let is_serving = || !matches!(reply.responses.first(), Some(Response::Retry(_)));
    let is_unconfirmed = primary.link != reply.link || primary.confirmed_us < primary.asked_us && is_serving();

    // Writes have a connection of their own.
    is_unconfirmed && (requests.iter().any(Request::reads_value) || !requests.iter().any(Request::is_write))
}
