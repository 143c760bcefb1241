//! Replica reconciliation: brings every replica of a key up to the newest version that any of them holds. Used by
//! hinted handoff, by refilling a restarted server, by rebalancing and by the anti-entropy scrub.
//!
//! ```text
//!   Head        the owners, and the server where the key was found: which version is the newest?
//!               `sources.rs` leaves out the records that do not count
//!   Read        one server that has it
//!   Put         owners that have an older version, a leftover or none; they rank it for eviction as its source does
//!   Discard     a leftover that no value replaces; and a server that has the key but does not own it
//! ```
//!
//! Invariant: safe with concurrent writes, because each write and delete is conditional on the version. A copy also
//! carries a deadline and the mandate of its source, the server that it was read from. So a server refuses it if
//! another replica has since replaced the source as the decider, or if it arrives so late that a newer write may have
//! been stored and have expired. A value that the decider lacks replaces only the record that was read on its server.

mod dependents;
mod parts;
mod sources;
mod tombstones;
mod usage;

use std::borrow::Cow;
use std::sync::atomic::Ordering;

use super::standing::is_recent;
use crate::backend::writes::RETRIES_MAX;
use crate::backend::{Backend, Fetch};
use crate::fleet::Fleet;
use crate::fleet::batch::{FanOut, ReplicaReply, newest};
use crate::fleet::decisions::mandates::{TimeLimit, copy_limit};
use crate::fleet::stand_ins::StandInReport;
use crate::fleet::view::View;
use crate::protocol::eviction::UsageMetric;
use crate::protocol::member::State;
use crate::protocol::record::{Header, Record};
use crate::protocol::request::{Memory, PutRequest, PutResult, Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::hash::KeyHash;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::node_set::NodeSet;

/// The most keys in one batch.
const BATCH_KEYS_MAX: usize = 1_000;

/// A longer value counts as just used after a copy. Setting its usage would block the server for milliseconds.
const RANKED_BYTES_MAX: usize = 1 << 20;

/// Which missing records are copied to a server that must evict others for them. A record that replaces a leftover is
/// always copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Tombstones, missed writes, and records that move to a new owner.
    IfRoom,
    /// Like `IfRoom`, but a tombstone is not copied merely because an owner has no record.
    Scrub,
    /// Like `IfRoom`, plus the records of a resync, if the server evicts its least used keys. Each copy keeps its idle
    /// time or access count, or the copies arrive oldest first. So an unused key does not displace a popular one.
    Ranked,
    /// Like `IfRoom`, plus the records that a live server has. Used after a conditional write has failed, perhaps
    /// because a replica had evicted the record, and when a decision is too old to be copied directly.
    Condition,
    /// All records, because the application has just read these keys. Only servers that are in sync take part.
    InUse,
    /// Only tombstones and missed writes. The records are old, and would displace more recent ones.
    Idle,
}

/// A key whose replicas may differ, and the header of a known write to it, if any.
pub(super) type Candidate = (Vec<u8>, Option<Header>);

/// The result of reconciling one key.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReconcileOutcome {
    /// The newest write that any server or hint reported.
    pub(crate) newest: Option<Header>,
    /// Servers that now have that write, or at least hold no older version.
    pub(crate) up_to_date: NodeSet,
    /// Owners for which this could not be confirmed.
    pub(crate) lacking: NodeSet,
    /// Owners that answered, and refused the record.
    pub(crate) refusing: NodeSet,
    /// A server has refused a step's mandate, so another try may succeed.
    is_outdated: bool,
}

/// The state of one key's reconciliation.
struct Reconciliation {
    key: Vec<u8>,
    owners: NodeSet,
    /// The owners on the present ring.
    present: NodeSet,
    headers: Vec<(NodeId, Option<Header>)>,
    /// The servers that were in sync when they sent their header.
    live: NodeSet,
    /// The servers that were lagging then: they had missed writes, but had lost no data.
    lagging: NodeSet,
    /// The record on `found_on`, if that is no owner.
    stray: Option<Header>,
    /// The owners' records that `standing.rs` has judged to be leftovers, and that a copy is to replace. `headers`
    /// leaves them out.
    leftovers: Vec<(NodeId, Header)>,
    /// The newest header that a server holds or a hint names.
    newest: Option<Header>,
    /// A write that an owner has missed. The key is then copied even to a server that is nearly full.
    missed: Option<Header>,
    /// The server that had the key, or a hint for it.
    found_on: Option<NodeId>,
    admission: Admission,
    /// What the stand-ins that have lost their hints know about the key.
    stand_ins: StandInReport,
    /// The newest value may have been invalidated by a write that has since expired or been evicted.
    is_superseded: bool,
    record: Option<Record<'static>>,
    /// The size of the record that is to be copied, if a server has reported it.
    bytes: Option<u64>,
    /// The server from which `record` was read.
    read_from: Option<NodeId>,
    /// The record's place in the eviction order, on the holder that ranks it highest.
    usage: Option<(UsageMetric, u64)>,
    result: ReconcileOutcome,
}

impl Reconciliation {
    /// Whether a reply counts. With [`Admission::InUse`], only a live server's does: one that has just restarted may
    /// have a value whose tombstone the others have evicted.
    fn trusts(&self, reply: &ReplicaReply) -> bool {
        self.admission != Admission::InUse || reply.state == State::Live
    }

    fn on_head_reply(&mut self, reply: &ReplicaReply) {
        match reply.response {
            Some(Response::Head(header)) if self.trusts(reply) => {
                if !self.owners.contains(reply.from) {
                    self.stray = header;
                }
                match reply.state {
                    State::Live => _ = self.live.insert(reply.from),
                    State::Behind => _ = self.lagging.insert(reply.from),
                    _ => {}
                }
                self.headers
                    .push((reply.from, header.filter(|header| !header.is_placeholder())));
            }
            // On this server, the key holds data that is not a record of this cache, such as another program's. Repair
            // leaves that data alone, and does not count the server as a replica.
            Some(Response::ForeignData) => {}
            _ => _ = self.result.lacking.insert(reply.from),
        }
    }

    fn find_newest(&mut self) {
        self.newest = self
            .headers
            .iter()
            .filter_map(|&(_, held)| held)
            .fold(self.missed, newest);
    }

    /// Leaves all replicas as they are, because it is unknown what they should hold.
    fn abandon(&mut self) {
        self.leftovers.clear();
        for (id, _) in self.headers.drain(..) {
            self.result.lacking.insert(id);
        }
    }

    fn leftover_on(&self, server: NodeId) -> Option<Header> {
        self.leftovers
            .iter()
            .find(|&&(id, _)| id == server)
            .map(|&(_, held)| held)
    }

    /// The servers that have the newest version.
    fn holders(&self) -> impl Iterator<Item = NodeId> + '_ {
        let version = self.newest.map(|newest| newest.version);
        self.headers
            .iter()
            .filter(move |(_, held)| held.map(|held| held.version) == version)
            .map(|&(id, _)| id)
    }

    /// Whether it is known what the owners should hold: the newest record, or none if that was evicted. That stays
    /// unknown while `found_on`, the server that had the key, does not respond.
    fn is_settled(&self) -> bool {
        let has_answered =
            |id| self.result.up_to_date.contains(id) || self.headers.iter().any(|&(server, _)| server == id);
        self.record.is_some() || self.found_on.map_or(self.result.lacking.is_empty(), has_answered)
    }

    /// Whether a server that holds `held` is to be sent the newest record.
    fn wants_copy(&self, id: NodeId, held: Option<Header>, newest: Header, view: &View) -> bool {
        // A missing record may have been evicted, so it is not pushed back into a server that is nearly full. Eviction
        // is not the cause if the owner missed the write, if a rebalance is running, or if only a stand-in has it.
        let is_moved = view.topology.is_rebalancing() || !self.holders().any(|id| self.owners.contains(id));
        let has_room = view.member(id).is_some_and(|member| member.heartbeat.has_room);
        // A full server that does not evict refuses the record, and so stays out of sync. If it counted as in sync
        // without the record, it would accept an older write, and readers would trust that.
        let must_have = view.may_be_stale(id) && !view.is_evicting(id);

        let makes_room = view.memory(id).is_some_and(Memory::evicts_least_used);
        let may_displace = match self.admission {
            Admission::IfRoom | Admission::Scrub => is_moved,
            Admission::Ranked => is_moved || makes_room && view.may_be_stale(id),
            Admission::Condition => is_moved || self.holders().any(|holder| self.live.contains(holder)),
            Admission::InUse => view.is_evicting(id),
            Admission::Idle => is_moved && !makes_room,
        };

        let replaces = self.leftover_on(id).is_some();
        let may_add = self.missed.is_some() || may_displace || newest.is_remove() || has_room || must_have || replaces;
        self.owners.contains(id) && held.map_or(may_add, |held| held.version < newest.version)
    }

    /// The server from which to read the newest value, if a replica is to be sent it.
    fn source(&self, view: &View, now_ms: u64) -> Option<NodeId> {
        let newest = self.newest.filter(|newest| !newest.is_remove())?;
        let is_wanted = self
            .headers
            .iter()
            .any(|&(id, held)| self.wants_copy(id, held, newest, view))
            && newest.server_ttl_ms(now_ms, view.topology.tombstone_ms) != Some(0)
            && !self.is_superseded;

        is_wanted.then(|| self.best_holder(view, now_ms))?
    }

    /// The holder under whose mandate the newest record is copied. For a recent record, that is the decider. Suppose
    /// that A decided it, C has a copy, and B has since taken over as the decider. B must refuse A's late decision. It
    /// refuses A's mandate, but would accept C's.
    ///
    /// For an older record, a live holder is preferred, because a lagging one may hold a refused decision by the time
    /// it is read.
    fn best_holder(&self, view: &View, now_ms: u64) -> Option<NodeId> {
        let may_be_in_flight = self.newest.is_some_and(|newest| is_recent(newest, now_ms));
        let decider = view.coordinator(self.present.iter()).filter(|_| may_be_in_flight);
        self.holders()
            .min_by_key(|&id| (Some(id) != decider, !self.live.contains(id)))
    }

    /// Queues a put or a delete for each server that needs one, and marks the others as done.
    fn queue_repairs(&mut self, index: usize, view: &View, now_ms: u64, limit: TimeLimit, fan_out: &mut FanOut<'_>) {
        let Some(newest) = self.newest else {
            let answered = self.headers.iter().map(|&(id, _)| id).collect();
            self.result.up_to_date = self.result.up_to_date.union(answered);
            return;
        };

        let server_ttl_ms = newest.server_ttl_ms(now_ms, view.topology.tombstone_ms);
        let is_deleted = self.is_superseded;
        let is_settled = self.is_settled();
        let record = self.record.take().filter(|_| server_ttl_ms != Some(0) && !is_deleted);
        let source = self.read_from.or_else(|| self.best_holder(view, now_ms));
        // The caller has seen this write on a server, but no hint confirms it. If it is gone now, it may have been a
        // decision that was undone, so older records must stay.
        let may_be_undone = self.missed.is_some() && self.found_on.is_none() && server_ttl_ms != Some(0);
        // X's refused `add` is on A, and the decider B has no record. B may grant Y's `add`, with a lower timestamp,
        // before the copy arrives.
        let decider = view.coordinator(self.present.iter());
        let may_be_refused = !newest.is_remove() && self.holders().all(|id| Some(id) != decider);

        for &(id, held) in &self.headers {
            // A server without a record may have the placeholder of a fill, which the missed write must cancel.
            let is_older = held.map_or(self.missed.is_some(), |held| held.version < newest.version);
            let is_newest = held.is_some_and(|held| held.version >= newest.version);
            let key: Cow<'_, [u8]> = Cow::Owned(self.key.clone());
            let leftover = self.leftover_on(id);

            match &record {
                _ if is_deleted && held.is_some() => fan_out.add(id, index, Request::DeleteUpTo(key, newest)),
                Some(record) if self.wants_copy(id, held, newest, view) => {
                    let limit = Some(limit.for_bytes(record.value.len()));
                    let mandate = view.mandate_of(source.unwrap_or(id));
                    let copy = PutRequest {
                        mandate: mandate.map(|mandate| view.limited(mandate, id, limit)),
                        leftover,
                        seen: (may_be_refused && leftover.is_none()).then(|| Box::new(held.unwrap_or(record.header))),
                        ..PutRequest::copy(key, record.clone(), server_ttl_ms, view.cleared)
                    };
                    fan_out.add(id, index, Request::Put(copy));
                }
                _ if leftover.is_some() || !is_settled && !is_newest => _ = self.result.lacking.insert(id),
                _ if is_older && may_be_undone => _ = self.result.lacking.insert(id),
                // Delete only the older versions: a concurrent handoff may have moved the newest record here since the
                // headers were read.
                _ if is_older => fan_out.add(id, index, Request::DeleteUpTo(key, just_before(newest))),
                _ if is_newest || held.is_none() => _ = self.result.up_to_date.insert(id),
                _ => {}
            }
        }
    }

    fn on_repair_reply(&mut self, reply: &ReplicaReply) {
        let has_leftover = self.leftover_on(reply.from).is_some();
        match reply.response {
            Some(Response::Put(PutResult::Cleared(_))) if has_leftover => self.on_failure(reply),
            // A server that rejects the copy because of a later clear is up to date too: it needs no record.
            Some(Response::Put(PutResult::Before(_) | PutResult::Cleared(_)) | Response::Done) => {
                self.result.up_to_date.insert(reply.from);
            }
            Some(Response::Put(PutResult::NoRoom) | Response::Failed(_)) => _ = self.result.refusing.insert(reply.from),
            _ => self.on_failure(reply),
        }
    }

    fn on_failure(&mut self, reply: &ReplicaReply) {
        self.result.lacking.insert(reply.from);
        self.result.is_outdated |= matches!(reply.response, Some(Response::Outdated));
    }
}

/// The header with which a delete removes everything older than a put, and spares the put itself.
fn just_before(mut header: Header) -> Header {
    if !header.is_remove() {
        header.version.digest = header.version.digest.saturating_sub(1);
    }
    header
}

impl<T: Transport> Fleet<T> {
    /// Reconciles keys and returns one result for each. `found_on` is the server whose scan or hints named them.
    pub(crate) async fn reconcile(
        &self,
        mut candidates: Vec<Candidate>,
        found_on: Option<NodeId>,
        admission: Admission,
    ) -> Vec<ReconcileOutcome> {
        let mut items = Vec::with_capacity(candidates.len());
        while !candidates.is_empty() {
            let later = candidates.split_off(candidates.len().min(BATCH_KEYS_MAX));
            items.extend(self.reconcile_batch(candidates, found_on, admission).await);
            candidates = later;
        }
        items
    }

    /// Reconciles one batch, and starts again with the keys for which a server has refused a mandate.
    async fn reconcile_batch(
        &self,
        mut candidates: Vec<Candidate>,
        found_on: Option<NodeId>,
        admission: Admission,
    ) -> Vec<ReconcileOutcome> {
        let mut outcomes = vec![ReconcileOutcome::default(); candidates.len()];
        let mut indexes: Vec<_> = (0..candidates.len()).collect();

        for tries in 0..RETRIES_MAX {
            let items = self.try_to_reconcile(candidates, found_on, admission, tries).await;
            candidates = Vec::new();
            for (index, item) in std::mem::take(&mut indexes).into_iter().zip(items) {
                outcomes[index] = ReconcileOutcome {
                    newest: item.newest,
                    ..item.result
                };
                if item.result.is_outdated {
                    indexes.push(index);
                    candidates.push((item.key, item.missed));
                }
            }
            if candidates.is_empty() {
                break;
            }

            // The copies may have been too many to arrive in time.
            self.values_per_copy.store(1, Ordering::Relaxed);
            Box::pin(self.heartbeat()).await;
        }
        outcomes
    }

    /// Compares and repairs the replicas of these keys once. `tries` is how often that was refused before.
    async fn try_to_reconcile(
        &self,
        candidates: Vec<Candidate>,
        found_on: Option<NodeId>,
        admission: Admission,
        tries: u32,
    ) -> Vec<Reconciliation> {
        let view = self.view();
        let mut items = Vec::with_capacity(candidates.len());
        for (key, known) in candidates {
            let hash = KeyHash::of(&key);
            let known = known.filter(|known| !view.is_cleared(known));
            items.push(Reconciliation {
                key,
                owners: view.owners(hash).collect(),
                present: view.present_owners(hash).collect(),
                headers: Vec::new(),
                live: NodeSet::new(),
                lagging: NodeSet::new(),
                stray: None,
                leftovers: Vec::new(),
                newest: None,
                missed: known,
                found_on,
                admission,
                stand_ins: StandInReport::default(),
                is_superseded: false,
                record: None,
                bytes: None,
                read_from: None,
                usage: None,
                result: ReconcileOutcome::default(),
            });
        }

        self.add_stand_in_reports(&mut items, &view).await;
        let all = (0..items.len()).collect();
        self.read_headers(&mut items, all, &view).await;
        Box::pin(self.judge_records(&mut items, &view)).await;

        // Headers are small, but the values are copied in parts.
        Box::pin(self.read_sizes(&mut items, &view)).await;
        let mut rest = &mut items[..];
        while !rest.is_empty() {
            let end = self.next_part(rest, &view);
            let (part, later) = rest.split_at_mut(end);
            self.copy(part, &view, tries).await;
            rest = later;
        }

        Box::pin(self.invalidate_dependents(&items, &view)).await;
        if let Some(found_on) = found_on {
            self.delete_strays(&mut items, found_on, &view).await;
        }
        items
    }

    /// Reads the headers of the keys with these indexes, from their owners and from the server where they were found.
    async fn read_headers(&self, items: &mut [Reconciliation], indexes: Vec<usize>, view: &View) {
        let mut fan_out = FanOut::new(true);
        for &index in &indexes {
            let item = &mut items[index];
            item.headers.clear();
            item.live = NodeSet::new();
            item.lagging = NodeSet::new();

            for id in item.owners.union(item.found_on.into_iter().collect()) {
                if view.state(id) == State::Down {
                    item.result.lacking.insert(id);
                } else {
                    fan_out.add(id, index, Request::Head(Cow::Owned(item.key.clone())));
                }
            }
        }

        for mut reply in self.execute(fan_out).await {
            // If writes need a majority, ignore the answer of an owner that has had no heartbeat on this connection.
            // Its state is unknown, so it cannot be a witness against a record that only a minority has. If its answer
            // counted, repair would copy that record to it, although the write may never have been acknowledged.
            reply
                .response
                .take_if(|_| view.has_majorities() && reply.state <= State::Unheard);
            items[reply.index].on_head_reply(&reply);
        }
        for index in indexes {
            items[index].find_newest();
        }
    }

    /// Asks the stand-ins that have lost their hints about each key.
    async fn add_stand_in_reports(&self, items: &mut [Reconciliation], view: &View) {
        let up: NodeSet = view.up().collect();
        let keys = items.iter().map(|item| Key::stored(&item.key));
        let mut asked: Vec<_> = keys
            .map(|key| (key, view.stand_ins_without_hints(key.hash())))
            .collect();
        if asked.iter().all(|(_, stand_ins)| stand_ins.is_empty()) {
            return;
        }

        for (_, stand_ins) in &mut asked {
            *stand_ins = stand_ins.iter().filter(|&id| up.contains(id)).collect();
        }
        let reports = self.ask_stand_ins(&asked, Fetch::Header, true, view).await;

        // A stand-in that has not answered counts as `lacking`, so that the resync cannot end without it.
        let current = self.view();
        let answered: NodeSet = current.up().filter(|&id| up.contains(id)).collect();
        for (item, report) in items.iter_mut().zip(reports) {
            item.stand_ins = report;
            item.result.lacking = view
                .stand_ins_without_hints(KeyHash::of(&item.key))
                .difference(answered);
        }
    }

    /// Reads the records that replicas lack, and repairs those replicas.
    async fn copy(&self, items: &mut [Reconciliation], view: &View, tries: u32) {
        let limit = copy_limit(self.now_us()).after(tries);
        self.fetch(items, view).await;

        let now_ms = self.now_ms();
        let mut fan_out = FanOut::new(true);
        for (index, item) in items.iter_mut().enumerate() {
            item.queue_repairs(index, view, now_ms, limit, &mut fan_out);
        }

        let replies = self.execute(fan_out).await;
        let replicas = replies.chunk_by(|one, other| (one.from, one.index) == (other.from, other.index));
        self.shared.counts.add_repairs(items.len(), replicas.count());
        for reply in &replies {
            items[reply.index].on_repair_reply(reply);
        }

        self.rank_copies(items, &replies, view).await;
    }

    /// Reads the newest record of each key that is to be sent to a server. A tombstone is rebuilt from its header.
    async fn fetch(&self, items: &mut [Reconciliation], view: &View) {
        let now_ms = self.now_ms();
        let mut fan_out = FanOut::new(true);
        for (index, item) in items.iter_mut().enumerate() {
            let Some(newest) = item.newest else { continue };
            if item.is_needless_tombstone(now_ms) {
                item.abandon();
            } else if newest.is_remove() {
                item.record = Some(item.rebuilt_tombstone(newest, now_ms));
            } else if let Some(holder) = item.source(view, now_ms) {
                fan_out.add(holder, index, Request::Read(Cow::Owned(item.key.clone())));
            }
        }

        // Queue the usage requests after all reads, so that the reads are adjacent and can share one command.
        for (index, item) in items.iter().enumerate() {
            if item.source(view, now_ms).is_none() {
                continue;
            }
            for holder in item.holders() {
                if let Some(metric) = view.usage_metric(holder).filter(|_| view.has_no_touch(holder)) {
                    let request = Request::Usage(metric, Cow::Owned(item.key.clone()));
                    fan_out.add(holder, items.len() + index, request);
                }
            }
        }

        let replies = self.execute(fan_out).await.into_iter();
        let (reads, usages): (Vec<_>, Vec<_>) = replies.partition(|reply| reply.index < items.len());
        for reply in usages {
            if let Some(Response::Number(usage)) = reply.response {
                items[reply.index - items.len()].on_usage_reply(view.usage_metric(reply.from), usage);
            }
        }

        for reply in reads {
            let item = &mut items[reply.index];
            let is_trusted = item.trusts(&reply);
            match reply.response.filter(|_| is_trusted) {
                // The key may have been overwritten since its header was read.
                Some(Response::Record(Some(record))) if !record.header.is_placeholder() => {
                    item.newest = newest(item.newest, record.header);
                    item.usage = item.usage.filter(|_| record.value.len() <= RANKED_BYTES_MAX);
                    item.record = Some(record);
                    item.read_from = Some(reply.from);
                }
                // It was evicted, so older versions are deleted too.
                Some(Response::Record(_)) => {}
                // The holder did not respond.
                _ => item.abandon(),
            }
        }
    }
}
