//! Lets the holder of a lock read what the previous holder wrote (rule 12).
//!
//! X writes under a lock while replica A stalls, so B stores a hint. Y takes the lock next. It has not noticed the
//! stall, and would read the old value from A. So the first read after a lock also asks every server for hints that the
//! view lacks.
//!
//! Four writes use the same check: an `add` with one replica, whose key a stand-in may have deleted; a put that was
//! overtaken (`write/overtaken.rs`); a contended swap (`write/decisions.rs`); and a `touch` that rewrites its value.
//!
//! Invariant: between a lock and that check, no value is returned from the servers or from the near cache.

use std::sync::Arc;

use crate::backend::Backend;
use crate::fleet::Fleet;
use crate::fleet::batch::{FanOut, ReplicaReply};
use crate::fleet::membership::topology::Topology;
use crate::fleet::view::View;
use crate::protocol::member::{MemberId, State};
use crate::protocol::request::{Lag, Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::key::Key;
use dcc_model::node_set::NodeSet;

/// The index of a check's requests in the round trip of a read.
pub(crate) const CHECK_INDEX: usize = usize::MAX;

/// Asks whether a view is outdated.
pub(crate) struct ViewCheck {
    /// The number of the latest lock that this check follows. `None` if it is for a write.
    lock: Option<u64>,
    asked: NodeSet,
    /// The members that may have missed writes.
    member_ids: Arc<[MemberId]>,
    is_answered: bool,
    is_outdated: bool,
}

impl ViewCheck {
    /// Asks these servers whether one of the `subjects` has missed writes, or the membership has changed.
    pub(crate) fn of(subjects: NodeSet, asked: NodeSet, view: &View) -> Self {
        Self {
            lock: None,
            asked,
            member_ids: subjects.iter().filter_map(|id| view.topology.member_id(id)).collect(),
            is_answered: false,
            is_outdated: false,
        }
    }

    pub(crate) fn after_lock(lock: u64, view: &View) -> Self {
        let up = view.up().collect();
        Self {
            lock: Some(lock),
            ..Self::of(up, up, view)
        }
    }

    pub(in crate::fleet) fn queue_requests(&self, fan_out: &mut FanOut<'_>) {
        for server in self.asked {
            fan_out.add(server, CHECK_INDEX, Request::Lags(Arc::clone(&self.member_ids)));
            // Under a later membership record, another server may have stood in.
            if self.lock.is_none() {
                fan_out.add(server, CHECK_INDEX, Request::Topology);
            }
        }
    }

    pub(crate) const fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    pub(in crate::fleet) fn on_reply(&mut self, reply: &ReplicaReply, view: &View) {
        if let Some(Response::Topology(Some(text))) = &reply.response {
            self.is_outdated |= Topology::parse(text).is_some_and(|held| held.number > view.topology.number);
        }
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
    /// The check for the read before an `add` of these keys, if they need one.
    pub(crate) fn check_before_add(&self, keys: &[Key<'_>], view: &View) -> Option<ViewCheck> {
        let mut asked: NodeSet = keys.iter().flat_map(|&key| self.unseen_stand_ins(key, view)).collect();
        let mut owners: NodeSet = keys.iter().filter_map(|key| view.sole_owner(key.hash())).collect();
        // The rebalance may have ended unnoticed. A former owner then keeps a value that others have since deleted, and
        // that would fail the `add`. So the owners are asked for their membership record too.
        if view.topology.is_rebalancing() {
            let present = keys.iter().flat_map(|key| view.present_owners(key.hash()));
            owners = owners.union(present.filter(|&id| view.state(id) > State::Down).collect());
            asked = asked.union(owners);
        }
        (!asked.is_empty()).then(|| ViewCheck::of(owners, asked, view))
    }

    /// Refreshes the view if any server shows that it is outdated.
    pub(crate) async fn check_view(&self) {
        let view = self.view();
        let mut check = ViewCheck::of(view.up().collect(), view.up().collect(), &view);
        let mut fan_out = FanOut::default();
        check.queue_requests(&mut fan_out);
        for reply in self.execute(fan_out).await {
            check.on_reply(&reply, &view);
        }
        self.finish_check(check).await;
    }

    /// Ends a check. Returns whether the read that it went along with must be repeated.
    pub(crate) async fn finish_check(&self, check: ViewCheck) -> bool {
        if check.is_outdated {
            Box::pin(self.heartbeat()).await;
            // Earlier reads may have cached the old values of the lagging server.
            self.shared.flush_near();
        }

        if let Some(lock) = check.lock.filter(|_| check.is_answered) {
            self.shared.freshness.note_checked(lock);
            self.confirm_last_clear();
        }
        check.is_outdated
    }
}
