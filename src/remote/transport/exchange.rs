//! One batch on its way to a server and back. Usually that is one pipeline and one round trip.
//!
//! Requests are sent again when that is safe: after `NOSCRIPT` or `CROSSSLOT`, when a native command has not decided, or when
//! the connection was lost and they may be repeated.
//!
//! A bulk read is cut into pipelines by the expected size of the replies. If the server still closes the connection,
//! as it does at its output-buffer limit, the rest is read in smaller pipelines, so that entries do not turn into misses.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use smallvec::SmallVec;

use super::decode::{Decoder, is_optional};
use super::denials::Denials;
use super::encode::{Carried, Encoder};
use super::in_flight::{InFlight, Missing};
use super::peers::Peer;
use super::plan::{Encoding, Plan, Step};
use super::{RespTransport, run_of};
use crate::protocol::record::HEADER_BYTES;
use crate::protocol::request::{Request, Response};
use crate::protocol::script::texts;
use crate::protocol::transport::{BatchReply, ServerBatch, TransportError};
use dcc_resp::codec::{Commands, Reply};
use dcc_resp::wire::{ConnectionError, EventLoop, STEP_BYTES, Server, ServerError, ServerErrorKind, ServerInfo};

thread_local! {
    /// This thread's encoding buffer, kept for its capacity. Calls from inside C's `exit` find it destroyed.
    static COMMANDS: Cell<Commands> = Cell::default();
}

/// How often requests are repeated after losing their connection.
const LOST_MAX: u32 = 3;

/// The bytes of values that one pipeline asks for, at first and at the least.
pub(super) const REPLY_BUDGET: usize = 8 << 20;
const REPLY_BUDGET_MIN: usize = 256 << 10;

/// The requests of a batch that were sent together.
struct Pipeline {
    peer: Arc<Peer>,
    server: Arc<Server>,
    in_flight: InFlight,
    /// For each command, the part of `Exchange::sent` that it carries. Empty for `SCRIPT LOAD` and `ASKING`.
    commands: Carried,
    /// The first command asks whether the server enforces slots.
    checks_slots: bool,
}

/// The progress of one batch.
pub(super) struct Exchange {
    began: Instant,
    responses: Vec<Option<Response>>,
    /// The indexes of the requests in the current pipeline.
    sent: SmallVec<[usize; 2]>,
    pipeline: Result<Pipeline, TransportError>,
    /// The most requests in the next pipeline.
    window: usize,
    /// How often a pipeline failed for its size. After the second time, the window stays at 1.
    overflows: u32,
    lost: u32,
    /// Some requests may have been applied by an earlier pipeline that got no reply.
    is_repeat: bool,
    /// A proxy has put a key and its lease into different slots, as it may if the key has several braces.
    omits_leases: bool,
    plan: Plan,
    /// An earlier pipeline has answered a write.
    has_written: bool,
}

/// What the replies of one pipeline call for.
#[derive(Default)]
struct Findings {
    refused: Option<ServerError>,
    lacks_script: bool,
    /// A request has got another encoding.
    is_replanned: bool,
    largest_value: usize,
}

impl Findings {
    #[inline]
    fn note(&mut self, response: Option<&Response>, peer: &Peer) {
        match response {
            Some(Response::Record(Some(record))) => {
                self.largest_value = self.largest_value.max(HEADER_BYTES + record.value.len());
            }
            Some(Response::Time(time_us)) => peer.learned.note_time(*time_us),
            _ => {}
        }
    }
}

impl Exchange {
    /// Sends the batch, or its first part.
    pub(super) fn start(transport: &RespTransport, batch: &ServerBatch<'_>, deadline: Instant) -> Self {
        let mut exchange = Self {
            began: Instant::now(),
            responses: vec![None; batch.requests.len()],
            sent: SmallVec::new(),
            pipeline: Err(TransportError::Down),
            window: usize::MAX,
            overflows: 0,
            lost: 0,
            is_repeat: false,
            omits_leases: false,
            plan: Plan::default(),
            has_written: false,
        };
        if Plan::is_needed(&batch.requests)
            && !batch.is_asking
            && let Some(peer) = transport.peers.get(batch.server)
        {
            exchange.plan = Plan::new(
                &batch.requests,
                &peer.learned,
                || peer.main.facts(),
                |key| transport.staging_ticket(key),
            );
        }
        if is_bulk_read(batch) {
            exchange.window = transport.reads_within_budget(transport.value_bytes.load(Ordering::Relaxed));
        }
        match exchange.answer_denied(transport, batch) {
            Ok(()) => exchange.send(transport, batch, false, deadline),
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
            let may_wait = batch.requests.iter().any(asks_cluster) && EventLoop::present().is_none();
            may_wait.then(|| peer.main.ensure_connected().ok())?
        };
        let Some(info) = peer.main.facts().or_else(connect) else {
            return Ok(());
        };
        for (index, request) in batch.requests.iter().enumerate() {
            // The handshake has found out whether CONFIG GET works.
            if matches!(request, Request::ClientLimit) && info.value_bytes_max.is_none() {
                self.responses[index] = Some(Response::Number(None));
            }
            if info.denies_cluster_info && asks_cluster(request) {
                self.responses[index] = Some(Response::Done);
            }
            let Some(error) = peer.denials.standing(request) else {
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

    /// Sends the next requests that have no response, after the scripts if `loads_scripts`.
    fn send(&mut self, transport: &RespTransport, batch: &ServerBatch<'_>, loads_scripts: bool, deadline: Instant) {
        self.sent.clear();
        for (at, response) in self.responses.iter().enumerate() {
            let is_due = response.is_none() && !matches!(self.plan.encoding(at), Encoding::Deferred { .. });
            if is_due && self.sent.len() < self.window {
                self.sent.push(at);
            }
        }
        self.pipeline = self.start_pipeline(transport, batch, loads_scripts, deadline);
    }

    fn start_pipeline(
        &self,
        transport: &RespTransport,
        batch: &ServerBatch<'_>,
        loads_scripts: bool,
        deadline: Instant,
    ) -> Result<Pipeline, TransportError> {
        let peer = transport
            .peers
            .get(batch.server)
            .filter(|_| !transport.is_cut_off.load(Ordering::Relaxed));
        let peer = peer.ok_or(TransportError::Down)?;
        let (scripts, deadline) = match transport.scripts.get() {
            Some(scripts) => (&scripts[..], deadline),
            None if peer.is_sentinel => (&[][..], deadline),
            // A task does not wait for the first connection. The background heartbeat makes it.
            None if EventLoop::present().is_some() => return Err(TransportError::Down),
            None => {
                let info = peer.main.ensure_connected().map_err(error_of)?;
                (
                    &transport.scripts.get_or_init(|| info.scripts.clone())[..],
                    Instant::now() + transport.timeout,
                )
            }
        };
        let server = peer.connection(batch.requests.iter().any(Request::is_write));
        let mut bytes = COMMANDS.try_with(Cell::take).unwrap_or_default();
        let mut commands = Carried::with_capacity(self.sent.len());
        let checks_slots = transport.check_slots(&batch.requests, &peer, &mut bytes);
        if checks_slots {
            commands.push(0..0);
        }
        for text in loads_scripts.then(texts).into_iter().flatten() {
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
            plan: &self.plan,
            into: &mut bytes,
        };
        encoder.encode(batch, &self.sent, &mut commands);
        // The time that it took to copy a large value is not the server's.
        let deadline = if bytes.bytes().len() > STEP_BYTES {
            Instant::now() + transport.timeout
        } else {
            deadline
        };
        let in_flight = InFlight::send(&server, &bytes, deadline, transport.timeout);
        bytes.clear();
        let _ = COMMANDS.try_with(|buffer| buffer.set(bytes));
        Ok(Pipeline {
            peer,
            server,
            in_flight: in_flight.map_err(error_of)?,
            commands,
            checks_slots,
        })
    }

    /// Receives all responses, and sends whatever is still missing.
    pub(super) async fn finish(
        &mut self,
        transport: &RespTransport,
        batch: &ServerBatch<'_>,
        mut deadline: Instant,
    ) -> Result<BatchReply, TransportError> {
        let mut link = 0;
        loop {
            let missing_before = self.missing();
            let mut loads_scripts = false;
            let mut is_replanned = false;
            match self.receive(transport, batch, deadline).await {
                Ok((info, findings)) => {
                    // A server process has one identity, whichever connection carried the requests.
                    let main = || {
                        transport
                            .peers
                            .get(batch.server)?
                            .main
                            .facts()
                            .filter(|of| of.run_id == info.run_id)
                    };
                    let is_mixed =
                        batch.requests.iter().any(Request::is_write) && batch.requests.iter().any(Request::reads_value);
                    let info = is_mixed.then(main).flatten().unwrap_or(info);
                    link = (run_of(&info) ^ (info.connection_id.cast_unsigned() << 1)) | 1;
                    loads_scripts = findings.lacks_script;
                    is_replanned = findings.is_replanned;
                    if self.missing() > 0 {
                        self.keep_order(&batch.requests);
                    }
                    // Bounds the tries if a server keeps answering NOSCRIPT or CROSSSLOT.
                    self.lost += u32::from(self.missing() == missing_before && !is_replanned);
                    if is_bulk_read(batch) {
                        transport.value_bytes.store(findings.largest_value, Ordering::Relaxed);
                    }
                    if self.overflows < 2 {
                        self.window = self
                            .window
                            .saturating_mul(2)
                            .min(transport.reads_within_budget(findings.largest_value));
                    }
                }
                Err(failure) => self.recover(transport, batch, failure)?,
            }
            if self.missing() == 0 {
                let took_us = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
                // Unlike `flatten`, this reuses the allocation.
                let responses = std::mem::take(&mut self.responses)
                    .into_iter()
                    .map_while(std::convert::identity)
                    .collect();
                return Ok(BatchReply {
                    link,
                    took_us,
                    responses,
                });
            }
            if self.lost > LOST_MAX {
                return Err(TransportError::Silent);
            }
            if self.missing() < missing_before || self.window == 1 || is_replanned || loads_scripts {
                deadline = Instant::now() + transport.timeout;
            }
            self.send(transport, batch, loads_scripts, deadline);
        }
    }

    /// Prepares another pipeline. The reads and the deletions of markers that follow a write must follow it there too.
    fn keep_order(&mut self, requests: &[Request<'_>]) {
        let mut follows_write = false;
        for (request, response) in requests.iter().zip(&mut self.responses) {
            if follows_write
                && matches!(
                    request,
                    Request::Read(_) | Request::Head(_) | Request::ReadMarker(_) | Request::Delete(_)
                )
            {
                *response = None;
            }
            follows_write |=
                response.is_none() && matches!(request, Request::Put(_) | Request::Edit(..) | Request::Guard(..));
            self.has_written |= response.is_some() && request.is_write();
        }
    }

    fn missing(&self) -> usize {
        self.responses.iter().filter(|response| response.is_none()).count()
    }

    /// Waits for the replies of the current pipeline and stores their responses.
    async fn receive(
        &mut self,
        transport: &RespTransport,
        batch: &ServerBatch<'_>,
        deadline: Instant,
    ) -> Result<(Arc<ServerInfo>, Findings), Failure> {
        let pipeline = std::mem::replace(&mut self.pipeline, Err(TransportError::Down));
        let Pipeline {
            peer,
            server,
            in_flight,
            commands,
            checks_slots,
        } = pipeline.map_err(Failure::Final)?;
        let until = in_flight.until(deadline);
        let mut findings = Findings::default();
        let sent = &self.sent;
        let responses = &mut self.responses;
        let omits_leases = &mut self.omits_leases;
        let plan = &mut self.plan;
        let read = |index: usize, reply: Reply<'_>, info: &ServerInfo| {
            if checks_slots && index == 0 {
                transport.note_slot_check(reply, &peer, info);
            }
            let Some(carried) = commands.get(index).filter(|range| !range.is_empty()) else {
                return;
            };
            let request = &batch.requests[sent[carried.start]];
            if !plan.is_usual()
                && let Request::Put(put) = request
            {
                let step = Step {
                    put,
                    index: sent[carried.start],
                    reply,
                    is_last: commands.get(index + 1) != Some(carried),
                };
                if plan.read(&step, &peer.learned, responses) {
                    return;
                }
            }
            if let Reply::Error(error) = reply {
                peer.denials.record_if_denied(request, error, is_optional(request));
            }
            let decoder = Decoder {
                transport,
                from: &peer.main,
                info,
            };
            match decoder.decode(&batch.requests, &sent[carried.clone()], reply, responses) {
                Err(error) if error.kind == ServerErrorKind::NoScript => findings.lacks_script = true,
                Err(error) if error.said.contains("CROSSSLOT") && transport.peers.deployment.is_some() => {
                    transport.note_cross_slot(info);
                    *omits_leases |= matches!(request, Request::Edit(..));
                }
                Err(error) => {
                    // A script may also report a missing permission in its result.
                    if error.kind == ServerErrorKind::NoPermission {
                        peer.denials.record(request, error.said.as_bytes(), false);
                    }
                    findings.refused = Some(error);
                }
                Ok(()) => {
                    for &index in &sent[carried.clone()] {
                        findings.note(responses[index].as_ref(), &peer);
                    }
                }
            }
        };
        let received = in_flight.receive(&server, deadline, read).await;
        if let Err(missing) = &received {
            self.plan.note_failure(&missing.why, &peer.learned);
        }
        let info = received.map_err(|missing| Failure::of(missing, until))?;
        findings.is_replanned = !self.plan.is_usual()
            && self.plan.advance(
                &batch.requests,
                &peer.learned,
                |key| transport.staging_ticket(key),
                &mut self.responses,
            );
        match findings.refused.take().map(Arc::new) {
            Some(error) => {
                peer.main.refuse(Arc::clone(&error));
                Err(Failure::Final(TransportError::Refused(error)))
            }
            None => Ok((info, findings)),
        }
    }

    /// Prepares the next try after a failed pipeline, or returns the batch's error.
    fn recover(
        &mut self,
        transport: &RespTransport,
        batch: &ServerBatch<'_>,
        failure: Failure,
    ) -> Result<(), TransportError> {
        match failure {
            Failure::Final(TransportError::Refused(error)) if error.kind == ServerErrorKind::TooLarge => {
                // Sent one by one, only the request that is too large fails.
                match self.sent[..] {
                    [only] => self.responses[only] = Some(Response::Failed(error)),
                    _ => (self.window, self.overflows, self.is_repeat) = (1, self.overflows + 1, true),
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
            Failure::Lost { has_left: false } if self.lost == LOST_MAX && !self.is_repeat && !self.has_written => {
                return Err(TransportError::Down);
            }
            Failure::Lost { has_left: false } => self.lost += 1,
            Failure::Lost { has_left: true } if !batch.requests.iter().all(Request::may_be_repeated) => {
                return Err(TransportError::Silent);
            }
            Failure::Lost { has_left: true } if is_bulk_read(batch) && self.sent.len() > 1 => {
                let budget = transport.reply_budget.load(Ordering::Relaxed);
                transport
                    .reply_budget
                    .store((budget / 4).max(REPLY_BUDGET_MIN), Ordering::Relaxed);
                (self.window, self.overflows) = (1, self.overflows + 1);
            }
            Failure::Lost { has_left: true } => (self.lost, self.is_repeat) = (self.lost + 1, true),
        }
        Ok(())
    }
}

/// Why a pipeline got no replies, or not all.
enum Failure {
    /// The connection ended in time to try again. `has_left` says whether the server may have received any of it.
    Lost {
        has_left: bool,
    },
    Final(TransportError),
}

impl Failure {
    /// `until` is the deadline for another try.
    fn of(Missing { why, has_left }: Missing, until: Option<Instant>) -> Self {
        match why {
            ConnectionError::Lost(_) if until.is_none_or(|until| Instant::now() < until) => Self::Lost { has_left },
            why => Self::Final(error_of(if has_left { why } else { why.before_sending() })),
        }
    }
}

impl RespTransport {
    /// How many values of this size fit into the reply budget. At least one.
    fn reads_within_budget(&self, value_bytes: usize) -> usize {
        (self.reply_budget.load(Ordering::Relaxed) / value_bytes.max(1)).max(1)
    }
}

fn is_bulk_read(batch: &ServerBatch<'_>) -> bool {
    matches!(batch.requests[..], [Request::Read(_), _, ..])
}

fn error_of(why: ConnectionError) -> TransportError {
    match why {
        ConnectionError::Down(_) => TransportError::Down,
        ConnectionError::Refused(error) => TransportError::Refused(error),
        ConnectionError::Timeout | ConnectionError::Lost(_) => TransportError::Silent,
    }
}
