//! The transport's part in a stall: it times each server's silence, and lets some writes wait for their reply.
//!
//! A call that has timed out is retried. That cannot give the result of an `add` or an increment, which the server
//! applies when it resumes. So those wait for the reply, as on plain Redis.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::RespTransport;
use super::peers::BatchKind;
use super::silence::{Availability, STALL_MAX, may_be_stall, needs_first_reply};
use crate::protocol::request::Request;
use crate::protocol::transport::{ServerBatch, Transport, TransportError};
use dcc_model::ids::NodeId;

impl RespTransport {
    /// From now on, a write that cannot be repeated waits for its reply through a stall, if `call_waits` says so
    /// during its call.
    pub(crate) fn wait_for_first_replies(&self, call_waits: fn() -> bool) {
        _ = self.waits_for_first_replies.set(call_waits);
    }

    /// Whether the last read or heartbeat of any server has timed out. Takes no lock.
    pub(crate) fn has_silent_server(&self) -> bool {
        self.peers.all().values().any(|peer| peer.silence.has_begun())
    }

    /// Whether it is worth waiting for any of the chosen servers.
    pub(crate) fn availability(&self, is_chosen: impl Fn(NodeId) -> bool) -> Availability {
        if self.is_cut_off.load(Ordering::Relaxed) {
            return Availability::Outage;
        }

        let now_us = self.now_us();
        let peers = self.peers.all();
        let chosen = peers.iter().filter(|&(&id, _)| is_chosen(id));
        chosen
            .map(|(_, peer)| peer.availability(now_us))
            .max()
            .unwrap_or(Availability::Outage)
    }

    /// For how long a server has not answered, if it does not.
    pub(crate) fn unanswered_for(&self, server: NodeId) -> Option<Duration> {
        if self.is_cut_off.load(Ordering::Relaxed) {
            return Some(Duration::MAX);
        }
        self.peers.get(server)?.unanswered_for(self.now_us())
    }

    /// The longest [`RespTransport::unanswered_for`] of all servers and Sentinels.
    pub(crate) fn longest_unanswered(&self) -> Option<Duration> {
        self.peers.all().keys().filter_map(|&id| self.unanswered_for(id)).max()
    }

    #[inline]
    pub(super) fn kind_of(&self, batch: &ServerBatch<'_>) -> BatchKind {
        if !batch.requests.iter().any(Request::is_write) {
            let is_large = self.peers.deployment.is_some() && self.peers.large_keys.is_any_read(&batch.requests);
            return if is_large {
                BatchKind::LargeRead
            } else {
                BatchKind::Read
            };
        }

        let has_outage = || {
            let peer = self.peers.get(batch.server);
            peer.is_none_or(|peer| peer.silence.availability(self.now_us()) == Availability::Outage)
        };
        let may_wait = self.waits_for_first_replies.get().is_some_and(|waits| waits());
        if may_wait && batch.requests.iter().any(needs_first_reply) && !has_outage() {
            BatchKind::WaitingWrite
        } else {
            BatchKind::Write
        }
    }

    /// How long a server may leave such a batch unanswered.
    #[inline]
    pub(super) fn timeout_of(&self, kind: BatchKind) -> Duration {
        match kind {
            BatchKind::WaitingWrite => self.timeout.max(STALL_MAX),
            BatchKind::Read | BatchKind::LargeRead | BatchKind::Write => self.timeout,
        }
    }

    /// Records a batch that has succeeded.
    #[inline]
    pub(super) fn note_answer(&self, server: NodeId) {
        if let Some(peer) = self.peers.all().get(&server) {
            peer.silence.note_answer(self.now_us());
        }
    }

    /// Records a batch that has failed after this time, if the server's silence or restart is the cause.
    #[cold]
    pub(super) fn note_failure(&self, batch: &ServerBatch<'_>, kind: BatchKind, waited: Duration) {
        let Some(peer) = self.peers.get(batch.server) else {
            return;
        };
        let was_reached = peer.main.health().connections > 0;
        let is_unanswered = match peer.connection(kind).health().down {
            Some((_, why)) => may_be_stall(&why, was_reached),
            // In a restart, a write's own connection is refused. If another call then finds the main one closed, both
            // are replaced, and the new ones have not failed yet.
            None if was_reached && matches!(batch.reply, Err(TransportError::Down)) => {
                !self.is_cut_off.load(Ordering::Relaxed)
            }
            // The breaker is closed if the server has resumed just now.
            None => waited >= self.timeout && !matches!(batch.reply, Err(TransportError::Refused(_))),
        };

        if is_unanswered {
            let now_us = self.now_us();
            let sent_us = now_us.saturating_sub(u64::try_from(waited.as_micros()).unwrap_or(u64::MAX));
            peer.silence.note_timeout(kind.is_write(), sent_us, now_us);
        }
    }
}
