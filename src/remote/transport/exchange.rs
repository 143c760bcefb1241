//! One batch on its way to a server and back. Usually that is one pipeline and one round trip.
//!
//! Requests are sent again when that is safe: after `NOSCRIPT` or `CROSSSLOT`, when a native command has not decided,
//! or when the connection was lost and they may be repeated.
//!
//! A bulk read is cut into pipelines by the expected size of the replies. If the server still closes the connection,
//! as it does at its output-buffer limit, the rest is read in smaller pipelines, so that entries do not turn into
//! misses. `read_limits.rs` bounds the replies to concurrent reads.

mod replies;
mod turns;

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::RespTransport;
use super::decode::Decoder;
use super::denials::Denials;
use super::encode::{CommandRanges, Encoder};
use super::failure::{Failure, transport_error};
use super::in_flight::InFlight;
use super::peers::{BatchKind, Peer};
use super::plan::{Encoding, Plan};
use super::read_limits::{BULK_READS_MIN, ReadLimits};
use super::read_load::REPLY_BUDGET_MIN;
use super::silence::STALL_MAX;
use crate::protocol::request::{Request, Response};
use crate::protocol::script::texts;
use crate::protocol::transport::{BatchReply, ServerBatch, Transport, TransportError};
use dcc_resp::codec::{Commands, Reply};
use dcc_resp::wire::{EventLoop, Server, ServerErrorKind};

thread_local! {
    /// This thread's encoding buffer, kept for its capacity. Calls from inside C's `exit` find it destroyed.
    static COMMANDS: Cell<Commands> = Cell::default();
}

/// How often requests are repeated after losing their connection.
const FAILED_TRIES_MAX: u32 = 3;

/// The requests of a batch that were sent together.
struct Pipeline {
    peer: Arc<Peer>,
    server: Arc<Server>,
    in_flight: InFlight,
    /// For each command, the part of `Exchange::sent` that it carries. Empty for `SCRIPT LOAD` and `ASKING`.
    commands: CommandRanges,
    /// The first command asks whether the server enforces slots.
    checks_slots: bool,
}

/// The progress of one batch.
pub(super) struct Exchange {
    pub(super) began: Instant,
    pub(super) kind: BatchKind,
    responses: Vec<Option<Response>>,
    /// The indexes of the requests in the current pipeline.
    sent: SmallVec<usize, 4>,
    pipeline: Result<Pipeline, TransportError>,
    /// The most requests in the next pipeline.
    window: usize,
    /// How often a pipeline failed for its size. After the second time, the window stays at 1.
    overflows: u32,
    failed_tries: u32,
    /// Some requests may have been applied by an earlier pipeline that got no reply.
    is_repeat: bool,
    /// A proxy has put a key and its lease into different slots, as it may if the key has several braces.
    omits_leases: bool,
    plan: Plan,
    read_limits: ReadLimits,
    /// The next pipeline begins with the scripts.
    loads_scripts: bool,
    /// An earlier pipeline has answered a write.
    has_written: bool,
}

impl Exchange {
    /// Sends the batch, or its first part.
    pub(super) fn start(transport: &RespTransport, batch: &ServerBatch<'_>) -> Self {
        let mut exchange = Self {
            began: Instant::now(),
            kind: transport.kind_of(batch),
            responses: vec![None; batch.requests.len()],
            sent: SmallVec::new(),
            pipeline: Err(TransportError::Down),
            window: usize::MAX,
            overflows: 0,
            failed_tries: 0,
            is_repeat: false,
            omits_leases: false,
            plan: Plan::default(),
            read_limits: ReadLimits::default(),
            loads_scripts: false,
            has_written: false,
        };

        if Plan::is_needed(&batch.requests)
            && !batch.is_asking
            && let Some(peer) = transport.peers.get(batch.server)
        {
            exchange.plan = Plan::new(
                &batch.requests,
                &peer.profile,
                || peer.main.facts(),
                |key| transport.staging_ticket(key),
            );
        }
        transport.peers.large_keys.note_puts(&batch.requests);
        if is_bulk_read(batch) {
            exchange.window = transport.reads_within_budget(transport.value_bytes.load(Ordering::Relaxed));
        }

        match exchange.answer_denied(transport, batch) {
            Ok(()) => exchange.send(transport, batch),
            Err(error) => exchange.pipeline = Err(error),
        }
        exchange
    }

    /// Answers the requests that the server would deny, as it did the last time.
    fn answer_denied(&mut self, transport: &RespTransport, batch: &ServerBatch<'_>) -> Result<(), TransportError> {
        if !batch.requests.iter().any(Denials::may_cover) {
            return Ok(());
        }
        let Some(peer) = transport.peers.get(batch.server).filter(|peer| !peer.main.is_down()) else {
            return Ok(());
        };

        let asks_cluster = |request: &Request<'_>| matches!(request, Request::ClusterInfo | Request::NodeName);
        let connect = || {
            let may_wait = batch.requests.iter().any(asks_cluster) && EventLoop::current().is_none();
            may_wait.then(|| peer.main.ensure_connected().ok())?
        };
        let Some(info) = peer.main.facts().or_else(connect) else {
            return Ok(());
        };

        for (index, request) in batch.requests.iter().enumerate() {
            // The handshake has found out whether CONFIG GET works.
            if matches!(request, Request::ClientLimit) && peer.main.value_bytes_max().is_none() {
                self.responses[index] = Some(Response::Number(None));
            }
            if info.denies_cluster_info && asks_cluster(request) {
                self.responses[index] = Some(Response::Done);
            }

            let Some(error) = peer.denials.cached_error(request) else {
                continue;
            };
            let decoder = Decoder {
                transport,
                from: &peer.main,
                info: &info,
            };
            if let Err(error) = decoder.decode(&batch.requests, &[index], Reply::Error(&error), &mut self.responses) {
                let error = Arc::new(error);
                peer.main.refuse(Arc::clone(&error));
                return Err(TransportError::Refused(error));
            }
        }
        Ok(())
    }

    /// Sends the next requests that have no response, unless they must wait for a turn.
    fn send(&mut self, transport: &RespTransport, batch: &ServerBatch<'_>) {
        self.read_limits.keep_order(&batch.requests, &mut self.responses);
        self.sent.clear();
        for (index, response) in self.responses.iter().enumerate() {
            let is_due = response.is_none() && !matches!(self.plan.encoding(index), Encoding::Deferred { .. });
            if is_due && self.sent.len() < self.window {
                self.sent.push(index);
            }
        }

        let peers = &transport.peers;
        let peer = peers.get(batch.server);
        if let Some(peer) = &peer {
            self.read_limits
                .plan(&peer.load, &peers.large_keys, batch, &mut self.sent);
        }
        if self.kind == BatchKind::Read && self.read_limits.has_found_large_value() && peers.deployment.is_some() {
            self.kind = BatchKind::LargeRead;
        }

        if !self.is_held_back() {
            self.pipeline = self.start_pipeline(transport, batch, peer);
        }
    }

    fn start_pipeline(
        &self,
        transport: &RespTransport,
        batch: &ServerBatch<'_>,
        peer: Option<Arc<Peer>>,
    ) -> Result<Pipeline, TransportError> {
        let peer = peer.filter(|_| !transport.is_cut_off.load(Ordering::Relaxed));
        let peer = peer.ok_or(TransportError::Down)?;

        let scripts = match transport.scripts.get() {
            Some(scripts) => &scripts[..],
            None if peer.is_sentinel => &[],
            // A task does not wait for the first connection. The background heartbeat makes it.
            None if EventLoop::current().is_some() => return Err(TransportError::Down),
            None => {
                let info = peer.main.ensure_connected().map_err(transport_error)?;
                transport.scripts.get_or_init(|| info.scripts.clone())
            }
        };

        let server = peer.connection(self.kind);
        if self.kind == BatchKind::WaitingWrite && Arc::ptr_eq(&server, &peer.main) {
            // The breaker is open. If it closed just now, another call's timeout could cost this write its reply.
            let down = server.health().down;
            return Err(down.map_or(TransportError::Down, |(_, why)| transport_error(why)));
        }

        let mut bytes = COMMANDS.try_with(Cell::take).unwrap_or_default();
        let mut commands = CommandRanges::with_capacity(self.sent.len());
        let checks_slots = transport.check_slots(&batch.requests, &peer, &mut bytes);
        if checks_slots {
            commands.push(0..0);
        }
        for text in self.loads_scripts.then(texts).into_iter().flatten() {
            bytes.command(b"SCRIPT", 2).argument(b"LOAD").argument(text.as_bytes());
            commands.push(0..0);
        }

        let encoder = Encoder {
            keyspace: &transport.keyspace,
            scripts,
            database: server.endpoint().database(),
            is_repeat: self.is_repeat,
            is_single_key: transport.enforces_slots(),
            is_proxy: transport.is_proxy.load(Ordering::Relaxed),
            omits_leases: self.omits_leases,
            is_no_touch: batch.is_background && peer.main.facts().is_some_and(|info| info.has_no_touch),
            has_large_values: peer.profile.has_large_values(),
            plan: &self.plan,
            read_limits: &self.read_limits,
            out: &mut bytes,
        };
        encoder.encode(batch, &self.sent, &mut commands);

        let in_flight = InFlight::send(&server, &bytes, transport.timeout_of(self.kind));
        bytes.clear();
        let _ = COMMANDS.try_with(|buffer| buffer.set(bytes));

        Ok(Pipeline {
            peer,
            server,
            in_flight: in_flight.map_err(transport_error)?,
            commands,
            checks_slots,
        })
    }

    /// Receives all responses, and sends whatever is still missing. Without `may_wait`, it returns `None` instead of
    /// waiting for a turn, and can be called again.
    pub(super) async fn finish(
        &mut self,
        transport: &RespTransport,
        batch: &ServerBatch<'_>,
        may_wait: bool,
    ) -> Result<Option<BatchReply>, TransportError> {
        let mut link = 0;
        let mut progressed_at = self.began;
        loop {
            if self.is_held_back() {
                if !may_wait {
                    return Ok(None);
                }
                link = Box::pin(self.wait_for_turn(transport, batch)).await.unwrap_or(link);
                if self.missing() == 0 {
                    return Ok(Some(self.take_reply(link)));
                }
                progressed_at = Instant::now();
            }

            let missing_before = self.missing();
            let mut is_replanned = false;
            self.loads_scripts = false;

            let received = self.receive(transport, batch, progressed_at).await;
            self.end_turn(received.as_ref().ok().map(|(info, _)| info));
            match received {
                Ok((info, summary)) => {
                    link = transport.peers.link_of(batch, self.kind, info);
                    self.loads_scripts = summary.lacks_script;
                    is_replanned = summary.is_replanned || self.read_limits.has_truncated();
                    if self.missing() > 0 {
                        self.keep_order(&batch.requests);
                    }

                    // Bounds the tries if a server keeps answering NOSCRIPT or CROSSSLOT.
                    self.failed_tries += u32::from(self.missing() == missing_before && !is_replanned);
                    if is_bulk_read(batch) {
                        transport.value_bytes.store(summary.largest_value, Ordering::Relaxed);
                    }
                    if self.sent.len() >= BULK_READS_MIN {
                        self.read_limits.note_bulk(summary.value_bytes / self.sent.len());
                    }
                    if self.overflows < 2 {
                        let affordable = transport.reads_within_budget(summary.largest_value);
                        self.window = self.window.saturating_mul(2).min(affordable);
                    }
                }
                Err(failure) => self.recover(transport, batch, failure)?,
            }

            if self.missing() == 0 {
                return Ok(Some(self.take_reply(link)));
            }

            if self.failed_tries > FAILED_TRIES_MAX {
                return Err(TransportError::Silent);
            }
            if self.missing() < missing_before || self.window == 1 || is_replanned || self.loads_scripts {
                progressed_at = Instant::now();
            }
            self.send(transport, batch);
        }
    }

    #[inline]
    fn take_reply(&mut self, link: u64) -> BatchReply {
        let took_us = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        // Unlike `flatten`, this reuses the allocation.
        let responses = std::mem::take(&mut self.responses)
            .into_iter()
            .map_while(std::convert::identity)
            .collect();
        BatchReply {
            link,
            took_us,
            responses,
        }
    }

    /// Prepares another pipeline. The reads and the deletions of generation keys that follow a write must follow it
    /// there too.
    fn keep_order(&mut self, requests: &[Request<'_>]) {
        let mut follows_write = false;
        for (request, response) in requests.iter().zip(&mut self.responses) {
            let must_follow = matches!(
                request,
                Request::Read(_) | Request::Head(_) | Request::ReadClearRecord(_) | Request::Delete(_)
            );
            if follows_write && must_follow {
                *response = None;
            }

            follows_write |=
                response.is_none() && matches!(request, Request::Put(_) | Request::Edit(..) | Request::Fence(..));
            self.has_written |= response.is_some() && request.is_write();
        }
    }

    fn missing(&self) -> usize {
        self.responses.iter().filter(|response| response.is_none()).count()
    }

    /// For how long after the last progress a lost connection allows another try.
    fn retry_time(&self, transport: &RespTransport) -> Duration {
        let timeout = transport.timeout_of(self.kind);
        // A busy process may notice the first loss late.
        if self.failed_tries == 0 {
            timeout.max(STALL_MAX)
        } else {
            timeout
        }
    }

    /// Prepares the next try after a failed pipeline, or returns the batch's error.
    fn recover(
        &mut self,
        transport: &RespTransport,
        batch: &ServerBatch<'_>,
        failure: Failure,
    ) -> Result<(), TransportError> {
        let has_lower_budget =
            matches!(failure, Failure::Lost { was_sent: true }) && self.read_limits.note_lost_connection();

        match failure {
            Failure::Final(TransportError::Refused(error)) if error.kind == ServerErrorKind::TooLarge => {
                // Sent one by one, only the request that is too large fails.
                match self.sent[..] {
                    [only] => self.responses[only] = Some(Response::Failed(error)),
                    _ => {
                        self.window = 1;
                        self.overflows += 1;
                        self.is_repeat = true;
                    }
                }
            }
            // An earlier try may have been applied, whatever became of this one.
            Failure::Final(_) if self.is_repeat || self.has_written => return Err(TransportError::Silent),
            Failure::Final(error) => {
                // After a password has changed, open connections go on working, and only a new one is refused.
                if let TransportError::Refused(why) = &error
                    && why.kind.is_authentication()
                    && let Some(peer) = transport.peers.get(batch.server)
                    && peer.main.is_connected()
                {
                    peer.main.remember(Arc::clone(why));
                }
                return Err(error);
            }
            Failure::Lost { was_sent: false }
                if self.failed_tries == FAILED_TRIES_MAX && !self.is_repeat && !self.has_written =>
            {
                return Err(TransportError::Down);
            }
            Failure::Lost { was_sent: false } => self.failed_tries += 1,
            Failure::Lost { was_sent: true } if !batch.requests.iter().all(Request::may_be_repeated) => {
                return Err(TransportError::Silent);
            }
            Failure::Lost { was_sent: true } if is_bulk_read(batch) && self.sent.len() > 1 => {
                let budget = transport.reply_budget.load(Ordering::Relaxed);
                let lowered = (budget / 4).max(REPLY_BUDGET_MIN);
                transport.reply_budget.store(lowered, Ordering::Relaxed);
                self.window = 1;
                self.overflows += 1;
            }
            Failure::Lost { was_sent: true } => {
                self.failed_tries += u32::from(!has_lower_budget);
                self.is_repeat = true;
                transport
                    .last_repeat_us
                    .fetch_max(transport.now_us(), Ordering::Relaxed);
            }
        }
        Ok(())
    }
}

fn is_bulk_read(batch: &ServerBatch<'_>) -> bool {
    matches!(batch.requests[..], [Request::Read(_), _, ..])
}
