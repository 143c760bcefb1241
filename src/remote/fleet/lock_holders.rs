//! Lets the holder of a lock read what the previous holder wrote (rule 12).
//!
//! That write may have passed by a replica which stalled too briefly for this client to notice. Its hints were stored
//! before the lock was released. So the first read after a lock also asks every server for hints that the view lacks.
//!
//! Invariant: between a lock and that check, no value is returned from the servers or from the near cache.

use std::sync::Arc;

use super::Fleet;
use super::batch::{FanOut, ReplicaReply};
use super::view::View;
use crate::backend::Backend;
use crate::protocol::member::MemberId;
use crate::protocol::request::{Lag, Request, Response};
use crate::protocol::transport::Transport;

/// The index of a check's requests in the round trip of a read.
pub(super) const CHECK_INDEX: usize = usize::MAX;

/// Asks whether a view is outdated.
pub(super) struct ViewCheck {
    /// The number of the latest lock that this check follows.
    lock: u64,
    member_ids: Arc<[MemberId]>,
    is_answered: bool,
    is_outdated: bool,
}

impl ViewCheck {
    pub(super) fn new(lock: u64, view: &View) -> Self {
        Self {
            lock,
            member_ids: view.up().filter_map(|id| view.topology.member_id(id)).collect(),
            is_answered: false,
            is_outdated: false,
        }
    }

    pub(super) fn queue_requests(&self, fan_out: &mut FanOut<'_>) {
        for member_id in self.member_ids.iter() {
            fan_out.add(member_id.id, CHECK_INDEX, Request::Lags(Arc::clone(&self.member_ids)));
        }
    }

    pub(super) fn on_reply(&mut self, reply: &ReplicaReply, view: &View) {
        let Some(Response::Lags(lags)) = &reply.response else {
            return;
        };

        // A server that has caught up since the last heartbeat may have answered this read just before that.
        let is_news = |(member_id, lag): (&MemberId, &Lag)| {
            let since_ms = view.member(member_id.id).map_or(0, |member| member.since_ms);
            lag.caught_up_ms > since_ms || lag.has_missed && view.missed_on(reply.from, member_id.id).is_none()
        };
        self.is_answered = true;
        self.is_outdated |= self.member_ids.iter().zip(lags).any(is_news);
    }
}

impl<T: Transport> Fleet<T> {
    /// Ends a check. Returns whether the read that it went along with must be repeated.
    pub(super) async fn finish_check(&self, check: ViewCheck) -> bool {
        if check.is_outdated {
            Box::pin(self.heartbeat()).await;
            // Earlier reads may have cached the old values of the lagging server.
            self.shared.flush_near();
        }

        if check.is_answered {
            self.shared.freshness.note_checked(check.lock);
            self.confirm_last_clear();
        }
        check.is_outdated
    }
}
