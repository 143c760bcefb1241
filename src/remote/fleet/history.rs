//! What a member's heartbeat says about its data: whether it restarted or failed over, or has only evicted its metadata.

use super::Fleet;
use super::view::{MemberState, View};
use crate::backend::observation::Observation;
use crate::protocol::member::State;
use crate::protocol::request::{Heartbeat, Request, Response, Subject};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_core::model::ids::NodeId;

/// A heartbeat response, the id of its connection, and when it had arrived.
pub(super) type TimedHeartbeat = (Heartbeat, u64, u64);

/// A server, and its heartbeat response if it gave one.
pub(super) type HeartbeatReply = (NodeId, Option<TimedHeartbeat>);

impl<T: Transport> Fleet<T> {
    /// Tells the client's history about each member of `view`. Call it before the view is updated from `replies`.
    pub(super) fn observe_members(
        &self,
        view: &View,
        batches: &[ServerBatch<'_>],
        replies: &mut [HeartbeatReply],
        sent_us: u64,
    ) {
        let is_in_sync = |(member, (_, reply)): (&MemberState, &HeartbeatReply)| {
            let is_same = |(now, ..): &TimedHeartbeat| now.filled == Some((now.run, member.member_id));
            member.state == State::Live && reply.as_ref().is_some_and(is_same)
        };
        let in_sync: Vec<bool> = view.members().iter().zip(&*replies).map(is_in_sync).collect();
        let out_of_sync = in_sync.iter().filter(|&&is_in_sync| !is_in_sync).count();
        for (at, (member, batch)) in view.topology.members.iter().zip(batches).enumerate() {
            let (Some((heartbeat, link, _)), Ok(reply)) = (&mut replies[at].1, &batch.reply) else {
                self.shared.history.note_failure(&member.address);
                continue;
            };
            let mut seen = Observation {
                name: member.address.as_str().into(),
                server: batch.server,
                slots: Vec::new(),
                run: heartbeat.run,
                link: *link,
                sent_us,
                server_us: Some(heartbeat.time_us),
                replication: None,
                persistence: None,
                epoch: None,
                may_be_successor: false,
                is_covered: out_of_sync + usize::from(in_sync[at]) < usize::from(view.topology.copies),
            };
            for response in &reply.responses {
                match response {
                    Response::Replication(replication) => seen.replication = *replication,
                    Response::Persistence(persistence) => seen.persistence = *persistence,
                    Response::Epoch(epoch) => seen.epoch = Some(*epoch),
                    _ => {}
                }
            }
            if !self.shared.observe(&seen, self.transport.now_us()) {
                self.restore_evicted_sync_state(&view.members()[at], heartbeat, *link);
            }
        }
    }

    /// A full server may evict its metadata key like any other. If it held no hints, nothing is lost and no resync is needed.
    fn restore_evicted_sync_state(&self, before: &MemberState, now: &mut Heartbeat, link: u64) {
        // A flushed server has room. One that was filled again since the last heartbeat is like one that evicted everything.
        let is_evicted = now.filled.is_none() && !now.has_room && link == before.link;
        if !is_evicted
            || before.state != State::Live
            || !before.heartbeat.missed.is_empty()
            || self.shared.settings.read_only
        {
            return;
        }
        let subject = Subject::Own(now.run, before.member_id);
        let ticket = self.transport.ticket();
        let requests = vec![Request::Begin(subject, ticket), Request::End(subject, ticket)];
        self.transport
            .send_no_reply(vec![ServerBatch::new(before.member_id.id, requests)]);
        (now.filled, now.whole_since_s) = (before.heartbeat.filled, now.time_us / 1_000_000);
    }
}
