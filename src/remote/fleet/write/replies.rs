//! Records what each server has answered to a round of a write.

use super::{Order, PendingWrite, Setback, Silence, Stage};
use crate::backend::{foreign_key, writes};
use crate::fleet::batch::{ReplicaReply, newest};
use crate::fleet::view::View;
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::request::{PutResult, Response};
use dcc_model::ids::NodeId;

impl PendingWrite<'_> {
    /// Records one server's response in a round that was sent with this view.
    pub(super) fn on_reply(&mut self, reply: ReplicaReply, view: &View) {
        if self.is_removing_current() && self.decider() != Some(reply.from) {
            return self.on_inspected(&reply);
        }

        match reply.response {
            // The journal retries it, and so removes that value.
            Some(Response::Put(PutResult::Before(Some(held)))) if self.is_undone_by(held, reply.from) => {
                self.result = Some(Err(writes::unacknowledged()));
            }
            Some(Response::Put(PutResult::Before(before))) => {
                self.on_compared(reply.from, before);
                self.seen.has_live_coordinator |= self.coordinator == Some(reply.from) && reply.state == State::Live;
                if self.is_deciding() && reply.state < view.state(reply.from) {
                    self.doubt_if_restarted(reply.state, view);
                }
            }
            Some(Response::Put(PutResult::ConditionFailed(held))) => self.note(Setback::Unmet(held)),
            Some(Response::Put(PutResult::Cleared(cleared))) => {
                // The write is tried again if it is dated before the clear. So is a delete that is still with the
                // decider. That delete takes a new timestamp.
                if self.written_ms <= cleared.written_ms || self.is_removing_current() {
                    self.note(Setback::MissedClear);
                } else {
                    self.seen.newer = newest(self.seen.newer, cleared);
                    self.note(Setback::BeforeClear);
                }
            }
            Some(Response::Put(PutResult::Ahead)) => self.note(Setback::Ahead(reply.from)),
            Some(Response::Outdated) => self.note(Setback::Disputed([reply.from].into_iter().collect())),
            // A hint delivers the write when the server has room. Until then the server is not trusted.
            Some(Response::Put(PutResult::NoRoom)) => {
                self.note_missed(reply.from);
                self.rejection = Some(writes::no_room(reply.from, self.write.key));
            }
            Some(Response::Failed(error)) => {
                self.note_missed(reply.from);
                self.rejection = Some(writes::rejected(reply.from, &self.write, &error));
            }
            Some(Response::ForeignData) => self.result = Some(Err(foreign_key(reply.from, self.write.key))),
            _ => {
                let silence = if reply.is_undelivered {
                    Silence::Undelivered
                } else {
                    Silence::Unanswered
                };
                self.silence = self.silence.max(silence);
                self.note_missed(reply.from);
            }
        }
    }

    /// Whether an owner that has accepted this put holds an older value again. While the client was paused, the put has
    /// expired or was evicted, and a repair has copied the value of an owner for which no hint was stored yet.
    fn is_undone_by(&self, held: Header, server: NodeId) -> bool {
        let is_older_value = !held.is_miss_at(self.now_ms) && held.version.timestamp < self.write.version.timestamp;
        let is_plain_put = self.order == Order::Version && self.write.value.is_some();
        self.stage == Stage::Hint && self.accepted.contains(server) && is_plain_put && is_older_value
    }

    pub(super) fn note_missed(&mut self, server: NodeId) {
        self.accepted.remove(server);
        self.missed.insert(server);
    }

    pub(super) fn note(&mut self, setback: Setback) {
        self.setback = Some(match (self.setback, setback) {
            (Some(Setback::Disputed(known)), Setback::Disputed(servers)) => Setback::Disputed(known.union(servers)),
            (Some(known), _) if known.rank() > setback.rank() => known,
            _ => setback,
        });
    }
}
