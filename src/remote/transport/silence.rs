//! Tells a stall from an outage, for the framework backends: how long a server has left requests unanswered. A server that
//! was reachable and now refuses connections counts as silent, because it is probably restarting.
//!
//! The time belongs to the server. Calls and heartbeats all feed it, so a call that begins late waits only for the
//! rest. Writes are timed apart, because a server that pauses them still answers heartbeats.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::protocol::edit::Change;
use crate::protocol::request::Request;
use dcc_model::generation_key::is_generation_key;
use dcc_resp::wire::{ConnectionError, ServerErrorKind};

/// A server that is silent for longer has an outage. It covers a fork for a snapshot, a slow command and a restart.
pub(super) const STALL_MAX: Duration = Duration::from_secs(5);

/// Timeouts that are further apart than this belong to different stalls. Heartbeats come every second.
const GAP_MAX_US: u64 = 3_000_000;

/// Whether it is worth waiting for a server. Of several servers, the greatest decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// No request has timed out lately.
    Answering,
    /// It has been silent for too long, or refuses connections and was never reached.
    Outage,
    /// It answers heartbeats, but a stall has just ended or holds up writes. A failed call may succeed soon.
    Resuming,
    /// It does not answer, and has not been silent for long.
    Stalled,
}

/// One run of timeouts. Times are by this process's clock.
#[derive(Default)]
struct Timeouts {
    /// When the first unanswered request was sent, or 0 after a reply.
    since_us: AtomicU64,
    /// When the last one failed.
    last_us: AtomicU64,
}

impl Timeouts {
    fn add(&self, sent_us: u64, now_us: u64) {
        if self.duration(sent_us).is_none() {
            self.since_us.store(sent_us, Ordering::Relaxed);
        } else {
            self.since_us.fetch_min(sent_us, Ordering::Relaxed);
        }
        self.last_us.fetch_max(now_us, Ordering::Relaxed);
    }

    /// Ends the run, and returns whether there was one. Usually it writes nothing.
    #[inline]
    fn end(&self) -> bool {
        self.since_us.load(Ordering::Relaxed) != 0 && self.since_us.swap(0, Ordering::Relaxed) != 0
    }

    fn is_recent(&self, now_us: u64) -> bool {
        now_us < self.last_us.load(Ordering::Relaxed) + GAP_MAX_US
    }

    /// How long the run has lasted, unless it has ended.
    fn duration(&self, now_us: u64) -> Option<Duration> {
        let since_us = self.since_us.load(Ordering::Relaxed);
        (since_us != 0 && self.is_recent(now_us)).then(|| Duration::from_micros(now_us.saturating_sub(since_us)))
    }
}

/// The unanswered requests of one server. Takes no lock.
#[derive(Default)]
pub(super) struct Silence {
    reads: Timeouts,
    writes: Timeouts,
    answered_us: AtomicU64,
}

impl Silence {
    /// Records a request that has timed out, or was not sent because another one had.
    pub(super) fn note_timeout(&self, is_write: bool, sent_us: u64, now_us: u64) {
        let timeouts = if is_write { &self.writes } else { &self.reads };
        timeouts.add(sent_us, now_us);
    }

    /// Records a reply.
    #[inline]
    pub(super) fn note_reply(&self, is_write: bool) {
        if is_write || self.reads.end() {
            self.writes.end();
        }
    }

    /// Records a reply that is no error.
    #[inline]
    pub(super) fn note_answer(&self, now_us: u64) {
        self.answered_us.store(now_us, Ordering::Relaxed);
    }

    /// The time of the last [`Silence::note_answer`], or 0.
    pub(super) fn answered_us(&self) -> u64 {
        self.answered_us.load(Ordering::Relaxed)
    }

    /// Whether the last read or heartbeat has timed out.
    #[inline]
    pub(super) fn has_begun(&self) -> bool {
        self.reads.since_us.load(Ordering::Relaxed) != 0
    }

    /// For how long reads or writes have gone unanswered, if they do.
    pub(super) fn duration(&self, now_us: u64) -> Option<Duration> {
        self.reads.duration(now_us).max(self.writes.duration(now_us))
    }

    /// What the timeouts say about the server.
    pub(super) fn availability(&self, now_us: u64) -> Availability {
        if self.duration(now_us) >= Some(STALL_MAX) {
            Availability::Outage
        } else if self.reads.duration(now_us).is_some() {
            Availability::Stalled
        } else if self.reads.is_recent(now_us) || self.writes.is_recent(now_us) {
            Availability::Resuming
        } else {
            Availability::Answering
        }
    }
}

/// Whether a server that fails in this way may answer again within seconds. `was_reached`: it has had a connection.
pub(super) fn may_be_stall(why: &ConnectionError, was_reached: bool) -> bool {
    match why {
        ConnectionError::Refused(error) => error.kind == ServerErrorKind::Loading,
        _ => why.is_timeout() || was_reached,
    }
}

/// Whether this is an `add`, an increment, a swap or a delete of a stored value. A second try would take the effect of
/// the first for another caller's, so only the reply to the first has the result.
pub(super) fn needs_first_reply(request: &Request<'_>) -> bool {
    match request {
        Request::Edit(_, edit) => matches!(edit.change, Change::Increment { .. }),
        Request::Overwrite(..) => true,
        Request::Put(put) => {
            let header = put.record.header;
            let is_stored_value = !header.is_remove() && put.fence.is_none() && !header.version.lifetime.is_result();
            // A fleet's delete goes on to the other replicas, which have its result too.
            let is_only_delete = put.removes_current && !put.uses_metadata;
            (is_only_delete || put.only.is_conditional() && is_stored_value) && !is_generation_key(&put.key)
        }
        _ => false,
    }
}
