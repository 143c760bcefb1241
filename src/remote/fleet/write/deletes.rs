//! A delete without a timestamp (rule 6). It removes whatever the decider holds, so it cannot lose to an update of the
//! value: an increment or a compare-and-swap. The other owners then get its tombstone.
//!
//! ```text
//!   round 1   the decider removes its record, if it has one; the other owners send their headers
//!   round 2   it had one: the others get its tombstone
//!             it had none, or is silent: all get a tombstone that covers those headers
//! ```
//!
//! That tombstone can still lose. If it loses to a put, the delete counts as having come just before it. If it loses to
//! an update, the deleted value would live on, so the delete goes to the decider again. If only another replica has the
//! update, and the decider was silent or has changed, the call raises.
//!
//! Invariant: a delete that the decider has accepted is not repeated. It could release the next holder's lock.

use super::order::may_be_update;
use super::{Order, PendingWrite, Setback, Stage};
use crate::backend::writes::RETRIES_MAX;
use crate::backend::{Backend, Fetch, WriteKind, WriteOptions};
use crate::fleet::Fleet;
use crate::fleet::batch::{FanOut, ReplicaReply, newest};
use crate::fleet::view::View;
use crate::protocol::member::State;
use crate::protocol::record::{EXPIRED_GRACE_MIN_MS, Header};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::values::counter::may_be_sum;
use dcc_model::generation_key::is_generation_key;
use dcc_model::node_set::NodeSet;
use dcc_model::write::Condition;

impl<'a> PendingWrite<'a> {
    /// Whether the decider is to remove whatever it holds in this round.
    pub(super) const fn is_removing_current(&self) -> bool {
        matches!(self.order, Order::Removal | Order::RemovalIfHeld) && self.is_deciding()
    }

    /// Asks the other owners for their headers while one decides a delete. That one may have evicted the key.
    pub(super) fn queue_inspection(&self, index: usize, view: &View, fan_out: &mut FanOut<'a>) {
        if !self.is_removing_current() {
            return;
        }

        let others = view
            .owners(self.write.key.hash())
            .filter(|&id| Some(id) != self.decider());
        for server in others.filter(|&id| view.state(id) > State::Down) {
            fan_out.add(server, index, Request::Head(self.write.key.bytes().into()));
        }
    }

    pub(super) fn on_inspected(&mut self, reply: &ReplicaReply) {
        if let Some(Response::Head(Some(held))) = reply.response
            && !held.is_placeholder()
        {
            self.seen.inspected = newest(self.seen.inspected, held);
        }
    }

    /// Gives the tombstone the timestamp of this record, where [`Header::removing`] says so. Returns whether it did.
    pub(super) fn take_timestamp_of(&mut self, held: Option<Header>) -> bool {
        let version = self.header().removing(held).version;
        let is_changed = version != self.write.version;
        self.write.version = version;
        self.write.by_clock &= !is_changed;
        is_changed
    }

    /// Goes on as a plain remove of the records that were seen.
    pub(super) fn remove_by_version(&mut self) {
        let is_uncovered = |inspected: &Header| self.accepted.is_empty() || inspected.version > self.write.version;
        if self.take_timestamp_of(self.seen.inspected.filter(is_uncovered)) {
            self.accepted = NodeSet::new();
        }

        self.order = Order::Version;
        self.stage = Stage::Replicate;
        self.setback = None;
        self.mandate = None;
    }

    /// Whether this is a delete that has lost on the decider to an update of an earlier value.
    pub(super) fn has_lost_to_update(&self, view: &View, options: &WriteOptions) -> bool {
        let may_retry = self.order == Order::Version && self.stage == Stage::Replicate && self.tries < RETRIES_MAX;
        if !may_retry || !self.has_met_update(options) {
            return false;
        }

        let decider = view.decider(self.write.key.hash());
        decider.is_some_and(|id| !self.accepted.contains(id) && !self.missed.contains(id))
    }

    /// Whether this delete has lost to an update that another decider may have made from the deleted value.
    pub(super) fn may_leave_update(&self, options: &WriteOptions) -> bool {
        // A generation key is only ever replaced by a new one.
        let is_delete = self.is_undated_delete(options) && !is_generation_key(self.write.key.bytes());
        let has_missed_decider = self.has_met_update(options) && !self.is_on_coordinator();
        is_delete && self.seen.newer.is_some_and(may_be_update) && (self.seen.has_role_moved || has_missed_decider)
    }

    fn is_undated_delete(&self, options: &WriteOptions) -> bool {
        let is_undated = options.kind == WriteKind::Delete || options.kind == WriteKind::Plain && self.write.by_clock;
        is_undated && self.write.value.is_none() && self.write.only == Condition::Always
    }

    /// Whether this is an undated delete, and a server had a newer update of the value that it was to remove.
    fn has_met_update(&self, options: &WriteOptions) -> bool {
        // An update keeps the write time of the value before it.
        let is_sum = |newer: Header| may_be_sum(newer.version) && newer.written_ms <= self.written_ms;
        let is_update = |newer: Header| is_sum(newer) || !newer.is_remove() && newer.written_ms < self.written_ms;
        self.is_undated_delete(options) && self.seen.newer.is_some_and(is_update)
    }

    /// The value that this delete has removed from another owner, if it may not have reached the coordinator yet.
    fn removed_in_flight(&self) -> Option<Header> {
        let is_in_flight = |before: &Header| {
            let is_recent = before.written_ms + EXPIRED_GRACE_MIN_MS > self.now_ms;
            let was_seen = self.seen.inspected.is_some() || self.write.only.seen() == Some(before.version.timestamp);
            !before.has_version_number() && (is_recent || !was_seen && self.write.by_clock)
        };
        let has_removed = self.write.value.is_none() && self.is_acknowledged() && self.acknowledged().was_live;
        let is_elsewhere = has_removed && self.seen.has_live_coordinator && self.seen.before_on_coordinator.is_none();
        self.seen.before.filter(|before| is_elsewhere && is_in_flight(before))
    }

    /// Sends the delete again, first to the decider.
    pub(super) fn remove_on_decider(&mut self) {
        self.begin_again();
        self.order = Order::Removal;
        self.stage = Stage::Decide;
        self.setback = None;
        self.seen.newer = None;
        self.seen.inspected = None;
    }
}

impl<T: Transport> Fleet<T> {
    /// Finds the records that stand-ins hold for the keys of these deletes.
    pub(super) async fn inspect_stand_ins(&self, batch: &mut [PendingWrite<'_>], view: &View) {
        let stand_ins_of = |pending: &PendingWrite<'_>| view.stand_ins_to_read(pending.write.key.hash());
        if batch.iter().all(|pending| stand_ins_of(pending).is_empty()) {
            return;
        }

        let asked: Vec<_> = batch
            .iter()
            .map(|pending| (pending.write.key, stand_ins_of(pending)))
            .collect();
        let reports = self.ask_stand_ins(&asked, Fetch::Header, asked.len() > 1, view).await;
        for (pending, report) in batch.iter_mut().zip(reports) {
            pending.seen.inspected = report.newest.map(|(_, record)| record.header);
        }
    }

    /// Keeps these deletes from reporting a put in flight as a removed value. X's put has reached B, but not the
    /// coordinator A, when Y deletes the key. A then rejects the put, and X repeats it. Y must not report that it
    /// removed that value.
    pub(super) async fn ignore_puts_in_flight(&self, batch: &mut [PendingWrite<'_>]) {
        let mut is_checked = false;
        for delete in batch {
            let key = delete.write.key;
            let Some(put) = delete.removed_in_flight() else {
                continue;
            };

            // The put was recent when the delete began, however long that has taken.
            let age_max_ms = self.now_ms().saturating_sub(delete.now_ms) + 2 * EXPIRED_GRACE_MIN_MS;
            let since_us = self.now_us().saturating_sub(age_max_ms * 1000);
            if self.shared.journal.has_stored(key.bytes(), put.version, since_us) {
                continue;
            }

            // The coordinator may have missed a finished put, in a stall that this client has not noticed.
            if !std::mem::replace(&mut is_checked, true) {
                Box::pin(self.check_view()).await;
            }
            if let Some(Ok(outcome)) = &mut delete.result {
                outcome.was_live = self.view().decider(key.hash()) != delete.coordinator;
            }
        }
    }

    /// After the round in which the decider was asked to remove its record: chooses the next stage.
    pub(super) fn advance_removal(&self, delete: &mut PendingWrite<'_>, view: &View, options: &WriteOptions) {
        if matches!(delete.setback, Some(Setback::MissedClear)) {
            delete.write.version.timestamp = self.next_timestamp();
            delete.write.by_clock = true;
            return delete.advance(options);
        }
        if delete.has_missed_decider() {
            return delete.decide_again();
        }

        // A newer record on another server is usually a concurrent put that has yet to reach the decider, and may stay.
        // But the delete must remove it if it was written before the call, or if the decider may have missed or evicted
        // it.
        let is_live = delete.decider().is_some_and(|id| view.state(id) == State::Live);
        let is_informed = is_live && delete.seen.empty.is_empty();
        let was_missed =
            |held: Header| held.version > delete.write.version && (!is_informed || held.written_ms < delete.now_ms);

        if delete.accepted.is_empty() || delete.seen.inspected.is_some_and(was_missed) {
            delete.remove_by_version();
        } else {
            delete.advance(options);
        }
    }
}
