//! Overlapping writes of one key. They can reach its replicas in different orders, and the coordinator's order counts,
//! because that replica also decides `add`, `incr` and compare-and-swap.
//!
//! A plain write goes to all replicas at once, so a reader can see one that the coordinator rejects. Only a second round
//! trip prevents that. A client spends it on contended keys, whose writes go to the coordinator first.
//!
//! Invariant: a write that the coordinator has accepted and then replaced is not repeated.

use super::{PendingWrite, Stage};
use crate::backend::writes::{self, RETRIES_MAX};
use crate::backend::{Backend, WriteKind, WriteOptions};
use crate::fleet::Fleet;
use crate::fleet::batch::{FanOut, ReplicaReply, newest};
use crate::fleet::reconcile::Admission;
use crate::fleet::view::View;
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::request::{PutResult, Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::model::generation_key::is_generation_key;
use dcc_core::model::ids::NodeId;
use dcc_core::model::write::{Condition, Write};
use dcc_core::values::counter::may_be_sum;

/// The replica whose order counts for a write. `None` unless a caller has made it, and several replicas are in sync.
pub(super) fn coordinator_of(write: &Write<'_>, options: &WriteOptions, view: &View) -> Option<NodeId> {
    let is_call = matches!(options.kind, WriteKind::Plain | WriteKind::Increment) && write.only != Condition::Copy;
    if !is_call || is_generation_key(write.key.bytes()) {
        return None;
    }

    let live = || {
        view.present_owners(write.key.hash())
            .filter(|&id| view.state(id) == State::Live)
    };
    live().nth(1).and_then(|_| view.coordinator(live()))
}

impl PendingWrite<'_> {
    /// The coordinator, if this is a put or a remove without a condition.
    fn coordinator_if_plain(&self, options: &WriteOptions) -> Option<NodeId> {
        let is_plain = options.kind == WriteKind::Plain && self.write.only == Condition::Always;
        self.coordinator.filter(|_| is_plain)
    }

    /// Whether it has overlapped with another write, and the result of one of them depends on their order.
    fn is_contended(&self, options: &WriteOptions) -> bool {
        let reports_previous = self.write.by_clock && (self.write.value.is_none() || self.write.only.is_conditional());
        let has_sum = options.kind == WriteKind::Increment || self.newer.is_some_and(|newer| may_be_sum(newer.version));
        self.coordinator.is_some() && self.has_overlapped && (reports_previous || has_sum)
    }

    /// Records the header with which an owner has compared the write.
    pub(super) fn on_compared(&mut self, owner: NodeId, held: Option<Header>) {
        if self.is_removing_current() {
            self.write.version = self.header().removing(held).version;
        }
        if self.stage == Stage::Decide {
            self.written_ms = self.header().swapping(held, self.write.only).written_ms;
        }

        let version = self.write.version;
        let newer = held.filter(|held| held.version > version);
        self.has_overlapped |= newer.is_some();
        self.has_empty_owner |= held.is_none();
        if let Some(newer) = newer.filter(|_| !self.is_decided()) {
            self.newer = newest(self.newer, newer);
            self.overtaken_on.insert(owner);
            return;
        }

        // An equal version is this write from an earlier round, unless the write has just taken it over.
        if let Some(older) = held.filter(|held| held.version < version || self.is_removing_current()) {
            self.has_overlapped |= self.before.is_some_and(|before| before.version != older.version);
            self.was_live_on_coordinator |= self.coordinator == Some(owner) && !older.is_miss_at(self.now_ms);
            self.before = newest(self.before, older);
        }
        self.accepted.insert(owner);
        self.missed.remove(owner);
    }

    /// Records the header that has failed the write's condition. The caller's next read must not contradict that. After
    /// a compare-and-swap that has met a value, an older one only costs another try.
    pub(super) fn on_failed_condition(&mut self, held: Option<Header>) {
        let is_final = |held: Header| writes::is_add(&self.write) || held.is_remove();
        self.needs_write_back = self.coordinator.is_some() && held.is_some_and(is_final);
        self.has_overlapped = true;
        self.is_cancelled |= self.fence.is_some();
        self.reject(held.is_some());
    }
}

impl<T: Transport> Fleet<T> {
    /// Sends the writes of contended keys to their coordinators only. If one fails, its write goes on as usual.
    pub(super) async fn lead_contended(&self, batch: &mut [PendingWrite<'_>], view: &View, options: &WriteOptions) {
        let now_us = self.now_us();
        let is_due = |pending: &PendingWrite<'_>| {
            pending.result.is_none() && self.contention.contains(pending.write.key, now_us)
        };
        let mut due: Vec<_> = (0..batch.len()).filter(|&index| is_due(&batch[index])).collect();

        while !due.is_empty() {
            let mut fan_out = FanOut::default();
            for index in due.drain(..) {
                let pending = &mut batch[index];
                if let Some(coordinator) = pending.coordinator_if_plain(options) {
                    pending.queue_round(&[coordinator], index, view, options, &mut fan_out);
                }
            }
            if fan_out.is_empty() {
                return;
            }

            for reply in Box::pin(self.execute(fan_out)).await {
                let index = reply.index;
                if self.on_lead_reply(&mut batch[index], reply, view, options) {
                    due.push(index);
                }
            }
        }
    }

    /// Records the coordinator's answer to a write that no other replica has. Returns whether to send it there again.
    fn on_lead_reply(
        &self,
        pending: &mut PendingWrite<'_>,
        reply: ReplicaReply,
        view: &View,
        options: &WriteOptions,
    ) -> bool {
        // On a new connection, the request may have been applied before.
        let link_in = |view: &View| view.member(reply.from).map(|member| member.link);
        let is_first_delivery = reply.state == State::Live && link_in(view) == link_in(&self.view());

        let newer = match reply.response {
            Some(Response::Put(PutResult::Before(held))) => held.filter(|held| held.version > pending.write.version),
            None => None,
            // The next round gets the same answer, and handles it.
            Some(_) => return false,
        };
        let Some(newer) = newer else {
            pending.on_reply(reply);
            return false;
        };
        if !is_first_delivery || pending.tries == RETRIES_MAX {
            return false;
        }

        pending.has_overlapped = true;
        pending.newer = Some(newer);
        if pending.has_lost_to_update(view, options) {
            pending.remove_on_coordinator();
        } else if pending.is_delete() && self.observe_timestamp(newer.version.timestamp) {
            // No reader has seen the delete, so it can still come after that write.
            pending.write.version.timestamp = self.next_timestamp();
            pending.newer = None;
            pending.begin_again();
        } else {
            pending.advance(options);
        }
        pending.result.is_none() && pending.stage == Stage::Replicate
    }

    /// Cancels a compare-and-swap that its coordinator has approved just after a restart, perhaps on an old value.
    pub(super) async fn cancel_if_restarted(&self, swap: &mut PendingWrite<'_>) {
        if let Some(coordinator) = swap.coordinator
            && swap.stage == Stage::Decide
            && swap.accepted.contains(coordinator)
            && self.view().state(coordinator) <= State::Cold
            && !self.is_still_coordinator(coordinator, swap.write.key).await
        {
            swap.is_cancelled = true;
            swap.reject(false);
        }
    }

    /// After the last round: records the contended keys, and confirms the writes that were overtaken.
    pub(super) async fn settle_overlaps(&self, batch: &mut [PendingWrite<'_>], options: &WriteOptions) {
        for pending in batch.iter().filter(|pending| pending.is_contended(options)) {
            self.contention.note(pending.write.key, self.now_us());
        }

        // A server can answer the first question before a write that is already waiting on another connection.
        for _ in 0..2 {
            self.confirm_overtaken(batch, options).await;
        }
    }

    /// Acknowledges the writes that were overtaken only after their coordinator had accepted them.
    async fn confirm_overtaken(&self, batch: &mut [PendingWrite<'_>], options: &WriteOptions) {
        let mut fan_out = FanOut::default();
        for (index, pending) in batch.iter().enumerate() {
            let is_overtaken =
                pending.newer.is_some() && !pending.is_cancelled && matches!(pending.result, Some(Ok(_)));
            if let Some(coordinator) = pending.coordinator_if_plain(options)
                && is_overtaken
                && pending.accepted.contains(coordinator)
                && pending.missed.difference(pending.hinted).is_empty()
            {
                fan_out.add(coordinator, index, Request::Head(pending.write.key.bytes().into()));
            }
        }
        if fan_out.is_empty() {
            return;
        }

        // If the coordinator still has the write, it may have evicted the newer one, which then came first.
        for reply in Box::pin(self.execute(fan_out)).await {
            let pending = &mut batch[reply.index];
            if let Some(Response::Head(Some(held))) = reply.response
                && held.version > pending.write.version
            {
                pending.newer = None;
                pending.accepted = pending.accepted.union(pending.overtaken_on);
                pending.result = Some(Ok(pending.acknowledged()));
            }
        }
    }

    /// Brings all replicas to the newest version, where these writes have lost to one that only some may have.
    pub(super) async fn write_back(&self, batch: &[PendingWrite<'_>]) {
        let is_split = |pending: &PendingWrite<'_>| pending.newer.is_some() && !pending.accepted.is_empty();
        let candidates: Vec<_> = batch
            .iter()
            .filter(|pending| !pending.is_cancelled && (is_split(pending) || pending.needs_write_back))
            .map(|pending| (pending.write.key.bytes().to_vec(), pending.newer))
            .collect();

        if !candidates.is_empty() {
            Box::pin(self.reconcile(candidates, None, Admission::IfRoom)).await;
        }
    }
}
