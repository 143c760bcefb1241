//! Turns the replies to one pipeline of an [`Exchange`] into responses, and records what they tell about the server.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use super::Exchange;
use crate::protocol::record::HEADER_BYTES;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{ServerBatch, TransportError};
use crate::transport::RespTransport;
use crate::transport::decode::{Decoder, is_optional};
use crate::transport::failure::Failure;
use crate::transport::peers::Peer;
use crate::transport::plan::PutReply;
use dcc_resp::codec::Reply;
use dcc_resp::wire::{ServerError, ServerErrorKind, ServerInfo};

/// What the replies of one pipeline call for.
#[derive(Default)]
pub(super) struct ReplySummary {
    refused: Option<ServerError>,
    pub(super) lacks_script: bool,
    /// A request has got another encoding.
    pub(super) is_replanned: bool,
    pub(super) largest_value: usize,
    pub(super) value_bytes: usize,
}

impl ReplySummary {
    #[inline]
    fn note(&mut self, response: Option<&Response>, peer: &Peer) {
        match response {
            Some(Response::Record(Some(record))) => {
                self.largest_value = self.largest_value.max(HEADER_BYTES + record.value.len());
                self.value_bytes += record.value.len();
                peer.profile.note_value(record.value.len());
            }
            Some(Response::Time(time_us)) => peer.profile.note_time(*time_us),
            Some(Response::Memory(Some(memory))) => peer.load.note_memory(memory),
            Some(Response::Heartbeat(heartbeat)) => {
                if let Some(memory) = &heartbeat.memory {
                    peer.load.note_memory(memory);
                }
            }
            _ => {}
        }
    }
}

impl Exchange {
    /// Waits for the replies of the current pipeline and stores their responses.
    pub(super) async fn receive(
        &mut self,
        transport: &RespTransport,
        batch: &ServerBatch<'_>,
        progressed_at: Instant,
    ) -> Result<(Arc<ServerInfo>, ReplySummary), Failure> {
        let pipeline = std::mem::replace(&mut self.pipeline, Err(TransportError::Down));
        let pipeline = pipeline.map_err(Failure::Final)?;
        let peer = &*pipeline.peer;
        let commands = &pipeline.commands;
        let until = pipeline.in_flight.until(progressed_at + self.retry_time(transport));

        let mut summary = ReplySummary::default();
        let read = |index: usize, reply: Reply<'_>, info: &ServerInfo| {
            if pipeline.checks_slots && index == 0 {
                transport.note_slot_check(reply, peer, info);
            }
            let Some(carried) = commands.get(index).filter(|range| !range.is_empty()) else {
                return;
            };

            let first = self.sent[carried.start];
            if !self.plan.is_usual()
                && let Request::Put(put) = &batch.requests[first]
            {
                let put_reply = PutReply {
                    put,
                    index: first,
                    reply,
                    is_last: commands.get(index + 1) != Some(carried),
                };
                if self.plan.read(&put_reply, &peer.profile, &mut self.responses) {
                    return;
                }
            }

            let decoder = Decoder {
                transport,
                from: &peer.main,
                info,
            };
            self.decode_reply(&decoder, peer, &batch.requests, carried.clone(), reply, &mut summary);
        };

        let received = pipeline.in_flight.receive(&pipeline.server, read).await;
        if let Err(error) = &received {
            self.plan.note_failure(&error.why, &peer.profile);
        }
        let info = received.map_err(|error| Failure::new(error, until))?;
        peer.follow_address(&info);
        peer.silence.note_reply(self.kind.is_write());

        summary.is_replanned = !self.plan.is_usual()
            && self.plan.advance(
                &batch.requests,
                &peer.profile,
                |key| transport.staging_ticket(key),
                &mut self.responses,
            );

        match summary.refused.take().map(Arc::new) {
            Some(error) => {
                peer.main.refuse(Arc::clone(&error));
                let is_heartbeat = |request: &Request<'_>| matches!(request, Request::Heartbeat(_));
                if info.run_id.is_none() && batch.requests.iter().any(is_heartbeat) {
                    peer.ask_run_id_again();
                }
                Err(Failure::Final(TransportError::Refused(error)))
            }
            None => Ok((info, summary)),
        }
    }

    /// Decodes the reply to one command, which has carried this part of `sent`.
    #[inline]
    fn decode_reply(
        &mut self,
        decoder: &Decoder<'_>,
        peer: &Peer,
        requests: &[Request<'_>],
        carried: Range<usize>,
        reply: Reply<'_>,
        summary: &mut ReplySummary,
    ) {
        let transport = decoder.transport;
        let indexes = &self.sent[carried];
        let request = &requests[indexes[0]];
        if let Reply::Error(error) = reply {
            peer.denials.record_if_denied(request, error, is_optional(request));
        }

        let reply = match (reply, self.read_limits.limit(indexes[0])) {
            (Reply::Bytes(bytes), Some(limit)) if bytes.len() >= limit => {
                return self.read_limits.note_truncated(indexes[0]);
            }
            // `GETRANGE` takes a missing key for an empty one.
            (Reply::Bytes(b""), Some(_)) => Reply::Null,
            _ => reply,
        };

        match decoder.decode(requests, indexes, reply, &mut self.responses) {
            Err(error) if error.kind == ServerErrorKind::NoScript => summary.lacks_script = true,
            Err(error) if error.said.contains("CROSSSLOT") && transport.peers.deployment.is_some() => {
                transport.note_cross_slot(decoder.info);
                self.omits_leases |= matches!(request, Request::Edit(..));
            }
            Err(error) => {
                // A script may also report a missing permission in its result.
                if error.kind == ServerErrorKind::NoPermission {
                    peer.denials.record(request, error.said.as_bytes(), false);
                }
                summary.refused = Some(error);
            }
            Ok(()) => {
                for &index in indexes {
                    summary.note(self.responses[index].as_ref(), peer);
                    if let Request::Read(key) = &requests[index]
                        && let Some(Response::Record(record)) = &self.responses[index]
                    {
                        let value_bytes = record.as_ref().map_or(0, |record| record.value.len());
                        transport.peers.large_keys.note(key, value_bytes);
                    }
                }
            }
        }
    }
}
