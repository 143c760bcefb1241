//! What a member's heartbeat says about its data: whether it restarted or failed over, or has only evicted its
//! metadata.

use crate::backend::Backend;
use crate::fleet::Fleet;
use crate::fleet::repair::SETTLED_MS;
use crate::fleet::view::{MemberState, View};
use crate::protocol::member::{MemberId, Rank, State};
use crate::protocol::request::{Heartbeat, MissedWrites, Request, Response, ResyncTarget};
use crate::protocol::transport::{ServerBatch, Transport};
use crate::recovery::observation::Observation;
use dcc_core::telemetry::servers::EpochCause;
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;

/// A heartbeat response, and how it arrived.
pub(super) struct TimedHeartbeat {
    pub(crate) heartbeat: Heartbeat,
    /// The id of its connection.
    pub(crate) link: u64,
    pub(crate) received_us: u64,
}

/// A server, and its heartbeat response if it gave one.
pub(super) type HeartbeatReply = (NodeId, Option<TimedHeartbeat>);

/// The servers that responded, and their responses.
pub(super) fn heartbeats(replies: &[HeartbeatReply]) -> impl Iterator<Item = (NodeId, &Heartbeat)> {
    replies
        .iter()
        .filter_map(|(id, reply)| Some((*id, &reply.as_ref()?.heartbeat)))
}

/// The members that are not live in `view`, or whose replies do not confirm that.
fn out_of_sync(view: &View, replies: &[HeartbeatReply]) -> impl Iterator<Item = NodeId> {
    let members = view.members().iter().zip(replies);
    members.filter_map(|(member, (_, reply))| {
        let synced_as = reply.as_ref().and_then(|reply| reply.heartbeat.synced_member_id());
        (member.state != State::Live || synced_as != Some(member.member_id)).then_some(member.member_id.id)
    })
}

/// Whether a server has restarted empty or was flushed. A server that has lost its membership record counts as flushed
/// only if it has free memory. A full one may just have evicted the record.
fn is_emptied(before: &Heartbeat, current: &Heartbeat, observation: &Observation) -> bool {
    let has_lost_record = current.known_topology() == Rank::default() && before.known_topology() != Rank::default();
    current.run != before.run && observation.is_empty() || has_lost_record && current.has_room
}

/// The members whose hints a server, the *holder*, may have evicted. The eviction also loses the time of the first
/// hint. `before` is the holder's state in `view`, and `current` is its new heartbeat. `answered` has the servers that
/// have answered this round of heartbeats.
fn forgotten_members(view: &View, before: &MemberState, current: &Heartbeat, answered: NodeSet) -> Vec<MemberId> {
    let holder = before.member_id.id;
    let is_same_run = before.heartbeat.run == current.run;
    let was_in_sync = is_same_run && before.heartbeat.synced_as.is_some();
    let has_lost_copy = current.topology != Rank::default() && current.topology_copy == Rank::default();
    let has_lost_metadata = current.synced_as.is_none() && (was_in_sync || has_lost_copy);
    let has_evicted_metadata = !current.has_room && has_lost_metadata;
    // While this client was paused or cut off, others may have delivered the hints.
    let is_recent = current.time_us.abs_diff(before.heartbeat.time_us) < SETTLED_MS * 1000;

    let is_forgotten = |member: &MemberId| {
        // The server reports lost hints, but has lost their date. Record the loss now: if the resync dated it later,
        // the values written until then would be distrusted too.
        let lost = MissedWrites {
            member_id: *member,
            keys: None,
        };
        if has_lost_metadata && is_recent && current.missed.contains(&lost) {
            return true;
        }

        let is_named = current.missed.iter().any(|missed| missed.member_id == *member)
            || current.caught_up.iter().any(|(caught_up, _)| caught_up == member);
        let had_hints = is_same_run && view.missed_on(holder, member.id).is_some();
        let was_down = view.state(member.id) == State::Down || !answered.contains(member.id);
        // Even if `before` is not recent, the hints may be undelivered if the member is silent and the holder is out of
        // sync. If the holder is in sync, its resync has reached every member, even one that this client cannot reach
        // yet.
        let may_be_pending = is_recent || current.synced_as.is_none() && !answered.contains(member.id);
        member.id != holder && !is_named && may_be_pending && (had_hints || has_evicted_metadata && was_down)
    };
    view.members()
        .iter()
        .map(|member| member.member_id)
        .filter(is_forgotten)
        .collect()
}

impl<T: Transport> Fleet<T> {
    /// If a server has evicted hints, marks them as lost, both on that server and in `replies`. Suppose that B holds
    /// hints for A, and evicts them together with its metadata key. Without the mark, A would count as in sync,
    /// although it has missed writes.
    pub(super) async fn restore_evicted_hints(&self, view: &View, replies: &mut [HeartbeatReply]) {
        if self.shared.settings.read_only || view.topology.number == 0 {
            return;
        }

        let answered = heartbeats(replies).map(|(id, _)| id).collect();
        let mut batches = Vec::new();
        for (before, (server, reply)) in view.members().iter().zip(replies) {
            let Some(TimedHeartbeat { heartbeat, .. }) = reply else {
                continue;
            };

            let mut requests = Vec::new();
            for member_id in forgotten_members(view, before, heartbeat, answered) {
                heartbeat.missed.retain(|missed| missed.member_id != member_id);
                heartbeat.missed.push(MissedWrites { member_id, keys: None });
                requests.push(Request::BeginResync(
                    ResyncTarget::Other(member_id),
                    self.transport.ticket(),
                    self.now_ms(),
                ));
            }
            if !requests.is_empty() {
                batches.push(ServerBatch::new(*server, requests));
            }
        }

        if !batches.is_empty() {
            self.transport.execute(batches).await;
        }
    }

    /// Guards against a clear that this client has never seen. Client X pauses, client Y clears the cache, and the
    /// servers lose their metadata keys with the clear record. X could then serve cleared values. So if no server that
    /// answers is still in sync, X treats its pause as an outage of the servers. During the quarantine that follows, Y
    /// can restore the record.
    pub(super) fn note_lost_clear_records(&self, view: &View, replies: &[HeartbeatReply]) {
        if heartbeats(replies).any(|(_, heartbeat)| heartbeat.synced_as.is_some()) {
            return;
        }

        for (id, _) in heartbeats(replies) {
            let had_metadata = view
                .member(id)
                .is_some_and(|before| before.heartbeat.synced_as.is_some());
            if had_metadata && let Some(address) = view.topology.address(id) {
                self.shared.history.note_failure(address);
            }
        }
    }

    /// Reports each member's heartbeat, or its silence, to the client's detection of restarts and outages. Call it
    /// before the view is updated from `replies`.
    pub(super) fn observe_members(
        &self,
        view: &View,
        batches: &[ServerBatch<'_>],
        replies: &mut [HeartbeatReply],
        sent_us: u64,
    ) {
        // No read relies on a joining server, so its being out of sync must not invalidate the computed results.
        let is_joining = |id| view.topology.is_joining(id);
        let out_of_sync: NodeSet = out_of_sync(view, replies).filter(|&id| !is_joining(id)).collect();
        let mut emptied = NodeSet::new();
        let mut has_all_writes = !view.topology.is_rebalancing();

        for (index, (member, batch)) in view.topology.members.iter().zip(batches).enumerate() {
            let (_, timed) = &mut replies[index];
            let (Some(TimedHeartbeat { heartbeat, link, .. }), Ok(reply)) = (timed, &batch.reply) else {
                // The outage is dated from the server's last answer before this heartbeat. An answer that came later
                // may be from after the outage.
                let answered_us = Some(self.transport.answered_us(batch.server)).filter(|&at_us| at_us <= sent_us);
                let history = &self.shared.history;
                history.note_failure_after(&member.address, answered_us.unwrap_or(0));
                has_all_writes = false;
                continue;
            };

            let mut failed = out_of_sync;
            failed.insert(member.member_id.id);
            let mut observation = Observation {
                name: member.address.as_str().into(),
                server: batch.server,
                slots: Vec::new(),
                run: heartbeat.run,
                link: *link,
                sent_us,
                server_us: Some(heartbeat.time_us),
                replication: None,
                persistence: None,
                metadata: Some(0),
                epoch: None,
                may_be_successor: false,
                is_new_shard: false,
                is_fleet_member: true,
                is_covered: is_joining(member.member_id.id) || view.covers_every_key(failed),
            };
            for response in &reply.responses {
                match response {
                    Response::Replication(replication) => observation.replication = *replication,
                    Response::Persistence(persistence) => observation.persistence = *persistence,
                    Response::Epoch(epoch) => observation.epoch = Some(*epoch),
                    _ => {}
                }
            }

            if !observation.is_covered && is_emptied(&view.members()[index].heartbeat, heartbeat, &observation) {
                emptied.insert(member.member_id.id);
            }
            let may_have_lost_writes = self.shared.observe(&observation, self.transport.now_us());
            if !may_have_lost_writes {
                self.restore_evicted_sync_state(&view.members()[index], heartbeat, *link);
            }
            has_all_writes &= !may_have_lost_writes
                && heartbeat.synced_member_id() == Some(member.member_id)
                && heartbeat.missed.is_empty();
        }

        if has_all_writes {
            self.shared.history.note_fleet_in_sync();
        }
        self.begin_epoch_for_lost_hints(emptied, view, replies);
    }

    /// Begins an epoch, which makes all computed results misses, if these emptied servers had hints. A hint may have
    /// been the only trace of an invalidation. That is needless if the hinted members were resynced, or an epoch began,
    /// after this client last saw the hints.
    fn begin_epoch_for_lost_hints(&self, emptied: NodeSet, view: &View, replies: &[HeartbeatReply]) {
        let has_lost_invalidation = |MemberState { heartbeat: before, .. }: &MemberState| {
            let is_resynced = |missed: &MissedWrites| {
                heartbeats(replies).any(|(_, current)| {
                    current.synced_member_id() == Some(missed.member_id)
                        && current.synced_since_s >= before.time_us / 1_000_000
                })
            };
            before.time_us > self.shared.epoch.began_us() && !before.missed.iter().all(is_resynced)
        };
        if emptied
            .iter()
            .filter_map(|id| view.member(id))
            .any(has_lost_invalidation)
        {
            self.shared.journal.request_epoch(EpochCause::Restart);
            self.shared.request_heartbeat();
        }
    }

    /// A full server may evict its metadata key like any other. If it held no hints, nothing is lost, so this marks it
    /// as in sync again without a scan.
    fn restore_evicted_sync_state(&self, before: &MemberState, current: &mut Heartbeat, link: u64) {
        // A flushed server has room, and an evicting one has none. One that was flushed and filled again between two
        // heartbeats counts as having evicted everything.
        let is_evicted = current.synced_as.is_none() && !current.has_room && link == before.link;
        if !is_evicted
            || before.state != State::Live
            || !before.heartbeat.missed.is_empty()
            || self.shared.settings.read_only
        {
            return;
        }

        let target = ResyncTarget::Own(current.run, before.member_id);
        let ticket = self.transport.ticket();
        let requests = vec![
            Request::BeginResync(target, ticket, self.now_ms()),
            Request::EndResync(target, ticket),
        ];
        self.transport
            .send_no_reply(vec![ServerBatch::new(before.member_id.id, requests)]);

        current.synced_as = before.heartbeat.synced_as;
        current.synced_since_s = current.time_us / 1_000_000;
    }
}
