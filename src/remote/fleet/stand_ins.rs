//! Stand-ins (rule 25): while no owner of a key is reachable, the next server on its preference list takes its plain
//! puts and removes, with a hint for each owner. This is Dynamo's sloppy quorum, narrowed to that one case. `write.rs`
//! sends such writes, `read.rs` and `repair/` ask here, and hinted handoff returns the keys.
//!
//! A stand-in can also hold outdated records: a rebalance leaves them behind, and so does a handoff to only some of the
//! owners. Later writes have gone to the owners, and have not replaced them.
//!
//! Invariant: a stand-in's record counts only while every owner is known to have missed it.

use std::borrow::Cow;

use super::Fleet;
use super::batch::{FanOut, newest};
use super::view::View;
use crate::backend::{Backend, Fetch, HEARTBEAT_MS, Replica, ReplicaContent, WriteOptions};
use crate::protocol::member::State;
use crate::protocol::record::{Header, Record};
use crate::protocol::request::{HintState, Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::config::Quorum;
use dcc_model::generation_key::{is_generation_key, key_of};
use dcc_model::hash::KeyHash;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::node_set::NodeSet;
use dcc_model::value::Form;
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::{Condition, Write};

/// Concurrent writes reach a stand-in out of order. So lost hints also cover the writes that are dated up to this long
/// before the first of those hints.
const REORDERED_MS: u64 = HEARTBEAT_MS;

/// Whether a stand-in may take the place of replicas under this quorum.
pub(super) const fn is_sloppy(quorum: Quorum) -> bool {
    matches!(quorum, Quorum::One | Quorum::All)
}

/// Whether a stand-in may take this write. It cannot decide a condition, because it does not know what the owners hold.
pub(super) fn may_stand_in(write: &Write<'_>, options: &WriteOptions, quorum: Quorum) -> bool {
    let is_plain = write.only == Condition::Always && options.kind.rules().may_stand_in();
    let is_computed = write.version.lifetime.is_result() || is_generation_key(write.key.bytes());

    is_sloppy(quorum) && is_plain && (write.value.is_none() || !is_computed)
}

/// What the stand-ins of one key know about it.
#[derive(Debug, Default)]
pub(super) struct StandInReport {
    /// The newest record that counts, and its server.
    pub(super) newest: Option<(NodeId, Record<'static>)>,
    /// The newest write that a hint names. Its record may have been evicted.
    hinted: Option<Header>,
    /// A stand-in may have dropped any write from this time on, together with its hint.
    forgotten_since_ms: Option<u64>,
}

impl StandInReport {
    /// Whether a write that a stand-in took may have replaced the record with this header.
    pub(super) fn supersedes(&self, header: Header) -> bool {
        let is_outranked = self.hinted.is_some_and(|hinted| hinted.version > header.version);
        is_outranked || self.may_have_forgotten(header)
    }

    /// Whether a stand-in may have taken a later write than this header, and have lost both its record and its hint.
    pub(super) fn may_have_forgotten(&self, header: Header) -> bool {
        self.newest.is_none() && self.forgotten_since_ms > Some(header.written_ms)
    }

    fn add(&mut self, answer: Answer, key: Key<'_>, view: &View, now_ms: u64) {
        for state in &answer.hints {
            if let HintState::Missed(header) = *state
                && !view.is_cleared(&header)
            {
                self.hinted = newest(self.hinted, header);
            }
        }

        // If the hints were lost, any record here may be a write that the owners have missed, even one from before the
        // loss. So it makes their older values misses.
        if let Some(record) = answer.record.as_ref().filter(|_| answer.lost_since_ms().is_some()) {
            self.hinted = newest(self.hinted, record.header);
        }

        // Besides its hints, the stand-in may have lost the write itself, if it has evicted keys or a tombstone can
        // have expired. For a generation key that is always assumed, because a needless miss only makes results be
        // computed again.
        let validates_results = key_of(key.bytes()).is_some();
        if let Some(since_ms) = answer.lost_since_ms()
            && (validates_results || answer.has_evicted || since_ms + view.topology.tombstone_ms <= now_ms)
        {
            self.forgotten_since_ms = self.forgotten_since_ms.max(Some(since_ms));
        }

        let known = self.newest.as_ref().map(|(_, record)| record.header.version);
        if let Some(record) = answer.record
            && counts(record.header, key, &answer.hints)
            && Some(record.header.version) > known
        {
            self.newest = Some((answer.server, record));
        }
    }
}

/// Whether a stand-in's record counts, given its hints for each owner.
fn counts(header: Header, key: Key<'_>, hints: &[HintState]) -> bool {
    let is_computed = header.version.lifetime.is_result() || is_generation_key(key.bytes());
    let is_missed = hints.iter().all(|&state| has_missed(state, header));

    !header.is_placeholder() && (header.is_remove() || !is_computed) && is_missed
}

/// Whether a server's hint for an owner says that the owner has missed the server's record.
pub(super) fn has_missed(state: HintState, header: Header) -> bool {
    match state {
        HintState::Missed(hinted) => hinted.version <= header.version,
        HintState::Lost { since_ms } => since_ms <= header.written_ms + REORDERED_MS,
        HintState::Absent => false,
    }
}

/// One stand-in's answer about one key.
struct Answer {
    key_index: usize,
    server: NodeId,
    /// One for each owner on the present ring.
    hints: Vec<HintState>,
    record: Option<Record<'static>>,
    has_evicted: bool,
}

impl Answer {
    /// If the stand-in has lost its hints for every owner: the time from which all owners have missed writes.
    fn lost_since_ms(&self) -> Option<u64> {
        self.hints.iter().try_fold(0, |latest_ms: u64, state| match *state {
            HintState::Lost { since_ms } => Some(latest_ms.max(since_ms)),
            _ => None,
        })
    }
}

impl View {
    /// The servers that could stand in for a key's owners now, in the order in which writes try them. Those that receive
    /// the key from a rebalance come first, because they get every write.
    pub(super) fn stand_ins(&self, hash: KeyHash) -> impl Iterator<Item = NodeId> + '_ {
        let owners: NodeSet = self.owners(hash).collect();
        let receivers = self.owners(hash).skip(self.present_owners(hash).count());
        let others = self
            .preference_list(hash)
            .iter()
            .copied()
            .filter(move |&id| !owners.contains(id));
        receivers.chain(others).filter(|&id| self.state(id) > State::Down)
    }

    /// The next stand-in to try for a write, after those in `failed`. A leaving server is skipped, because its hints
    /// would leave the fleet with it.
    pub(super) fn next_stand_in(&self, hash: KeyHash, failed: NodeSet) -> Option<NodeId> {
        self.stand_ins(hash)
            .find(|&id| !failed.contains(id) && self.topology.keeps(id))
    }

    /// The stand-ins that report missed writes of all these owners of a key.
    pub(super) fn stand_ins_for(&self, hash: KeyHash, owners: NodeSet) -> NodeSet {
        // The usual case needs no look at the other servers.
        if owners.iter().any(|id| self.state(id) == State::Live) {
            return NodeSet::new();
        }

        let reports_all = |&server: &NodeId| owners.iter().all(|owner| self.missed_on(server, owner).is_some());
        // Any other server may have stood in, even a joining one that was a receiver of the key until the members
        // changed again.
        let is_other = |&server: &NodeId| self.present_owners(hash).all(|owner| owner != server);
        self.up().filter(is_other).filter(reports_all).collect()
    }

    /// The stand-ins that may know of a newer write than the reachable owners of a key.
    pub(super) fn stand_ins_to_read(&self, hash: KeyHash) -> NodeSet {
        let owners: NodeSet = self.present_owners(hash).collect();
        let heard: NodeSet = owners.iter().filter(|&id| self.state(id) > State::Unheard).collect();
        if !heard.is_empty() {
            return self.stand_ins_for(hash, heard);
        }

        // Also ask the stand-in that would take a write now. It may have taken one since its last heartbeat.
        let current = self.next_stand_in(hash, NodeSet::new());
        current.into_iter().chain(self.stand_ins_for(hash, owners)).collect()
    }

    /// The stand-ins that have lost their hints for all owners of a key, also those that are down.
    pub(super) fn stand_ins_without_hints(&self, hash: KeyHash) -> NodeSet {
        let owners: NodeSet = self.present_owners(hash).collect();
        if owners.iter().any(|id| self.state(id) == State::Live) {
            return NodeSet::new();
        }

        let has_lost = |server, owner| {
            self.missed_on(server, owner)
                .is_some_and(|missed| missed.keys.is_none())
        };
        let has_lost_all = |&server: &NodeId| owners.iter().all(|owner| has_lost(server, owner));
        let servers = self.members().iter().map(|member| member.member_id.id);
        servers
            .filter(|&id| !owners.contains(id))
            .filter(has_lost_all)
            .collect()
    }
}

impl<T: Transport> Fleet<T> {
    /// Deletes from the stand-ins the values that this client has overwritten since its heartbeat at `since_us`.
    /// Suppose that another client puts 1 on a stand-in. This client has not seen that hint yet, and puts 2 on the
    /// owner. Without this delete, if the 2 expired or was evicted before the handoff, the 1 would return.
    pub(super) fn delete_overwritten(&self, since_us: u64) {
        let view = self.view();
        let out_of_sync = view.members().iter().filter(|member| member.state != State::Live);
        if view.covers_every_key(out_of_sync.map(|member| member.member_id.id).collect()) {
            return;
        }

        let mut fan_out = FanOut::default();
        for (key, timestamp) in self.shared.journal.acknowledged_since(since_us, view.cleared) {
            // Delete only older versions: this client's own write may be on a stand-in too.
            let Some(earlier) = timestamp.get().checked_sub(1).and_then(Timestamp::new) else {
                continue;
            };
            let up_to = Header::new(Version::remove(earlier), self.now_ms(), Form::Raw);
            let hash = KeyHash::of(&key);
            for server in view.stand_ins_for(hash, view.present_owners(hash).collect()) {
                fan_out.add(server, 0, Request::DeleteUpTo(key.to_vec().into(), up_to));
            }
        }
        self.send_no_reply(fan_out);
    }

    /// Asks these stand-ins about each key, in one round trip. Returns a report for each key.
    pub(super) async fn ask_stand_ins(
        &self,
        asked: &[(Key<'_>, NodeSet)],
        fetch: Fetch,
        is_background: bool,
        view: &View,
    ) -> Vec<StandInReport> {
        let mut fan_out = FanOut::new(is_background);
        let mut answers = Vec::new();
        for (key_index, &(key, servers)) in asked.iter().enumerate() {
            for server in servers.iter() {
                // The hints come first, so that a concurrent write cannot make them newer than the record.
                let owners = view.present_owners(key.hash());
                for member_id in owners.filter_map(|id| view.topology.member_id(id)) {
                    let request = Request::Hint(member_id, Cow::Borrowed(key.bytes()));
                    fan_out.add(server, answers.len(), request);
                }
                fan_out.add(server, answers.len(), fetch.request(key));

                answers.push(Answer {
                    key_index,
                    server,
                    hints: Vec::new(),
                    record: None,
                    has_evicted: view.is_evicting(server),
                });
            }
        }

        for reply in self.execute(fan_out).await {
            let answer = &mut answers[reply.index];
            match reply.response {
                Some(Response::Hint(state)) => answer.hints.push(state),
                Some(Response::Record(record)) => answer.record = record,
                Some(Response::Head(header)) => answer.record = header.map(Record::without_value),
                _ => answer.hints.push(HintState::Absent),
            }
        }

        self.ask_for_evictions(&mut answers, is_background, view).await;

        let now_ms = self.now_ms();
        let current = self.view();
        let mut reports: Vec<_> = asked.iter().map(|_| StandInReport::default()).collect();
        for answer in answers {
            let (key, _) = asked[answer.key_index];
            reports[answer.key_index].add(answer, key, &current, now_ms);
        }
        reports
    }

    /// Asks the stand-ins that have lost their hints whether they have evicted keys. Free memory does not rule that
    /// out: the loss of the hints may itself have freed it.
    async fn ask_for_evictions(&self, answers: &mut [Answer], is_background: bool, view: &View) {
        // A joining server's count of evictions is from before it was emptied, so it does not apply.
        let is_in_doubt = |answer: &&Answer| {
            !answer.has_evicted && answer.lost_since_ms().is_some() && !view.topology.is_joining(answer.server)
        };
        let servers: NodeSet = answers.iter().filter(is_in_doubt).map(|answer| answer.server).collect();

        for server in servers {
            let evictions = self.request(server, Request::Evictions).await;
            // Without an answer, a read assumes evictions, and misses. A repair assumes none, so it deletes nothing,
            // and is repeated.
            let is_assumed = evictions.is_none() && !is_background;
            for answer in answers.iter_mut().filter(|answer| answer.server == server) {
                answer.has_evicted = is_assumed || matches!(evictions, Some(Response::Number(Some(1..))));
            }
        }
    }

    /// What the owners of each key hold, followed by the stand-in with the newest record, if there is one.
    pub(super) async fn inspect_replicas_and_stand_ins(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>> {
        let view = self.view();
        let stand_ins_of = |&key: &Key<'_>| view.stand_ins_to_read(key.hash());
        if keys.iter().all(|key| stand_ins_of(key).is_empty()) {
            return self.inspect_replicas(keys).await;
        }

        let asked: Vec<_> = keys.iter().map(|key| (*key, stand_ins_of(key))).collect();
        let reports = Box::pin(self.ask_stand_ins(&asked, Fetch::Header, keys.len() > 1, &view)).await;
        let mut replicas_by_key = self.inspect_replicas(keys).await;

        for (replicas, report) in replicas_by_key.iter_mut().zip(reports) {
            replicas.extend(report.newest.map(|(server, record)| Replica {
                server,
                state: view.state(server),
                content: ReplicaContent::Record(record.header),
            }));
        }
        replicas_by_key
    }
}
