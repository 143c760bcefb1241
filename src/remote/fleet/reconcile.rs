//! Replica reconciliation: brings every replica of a key up to the newest version that any of them holds. Used by
//! hinted handoff, by refilling a restarted server, by rebalancing and by the anti-entropy scrub.
//!
//! ```text
//!   Head    the owners, and the server where the key was found: which version is the newest?
//!   Read    one server that has it
//!   Put     owners that have an older version or none
//!   Forget  a server that has the key but does not own it
//! ```
//!
//! Invariant: safe with concurrent writes, because each write and delete is conditional on the version.

use std::borrow::Cow;
use std::sync::atomic::Ordering;

use super::Fleet;
use super::batch::{FanOut, ReplicaReply};
use super::view::View;
use super::write::newest;
use crate::model::hash::KeyHash;
use crate::model::ids::NodeId;
use crate::model::node_set::NodeSet;
use crate::remote::backend::Backend;
use crate::remote::protocol::member::State;
use crate::remote::protocol::record::{Header, Record};
use crate::remote::protocol::request::{PutRequest, PutResult, Request, Response};
use crate::remote::protocol::transport::Transport;

/// Limits of one batch, in keys and (approximately) in value bytes. The values pass through this process, and other
/// clients of the servers wait behind them.
const BATCH_KEYS_MAX: usize = 1_000;
const BATCH_BYTES: usize = 4 << 20;

/// A key whose replicas may differ, and the header of a known write to it, if any.
pub(super) type Candidate = (Vec<u8>, Option<Header>);

/// The result of reconciling one key.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reconciled {
    /// The newest write that any server or hint reported.
    pub(super) newest: Option<Header>,
    /// Servers that now have that write, or have no older one.
    pub(super) has: NodeSet,
    /// Owners for which this could not be confirmed.
    pub(super) lacks: NodeSet,
    /// Owners that answered, and refused the record.
    pub(super) refuses: NodeSet,
}

/// The state of one key's reconciliation.
struct Reconciliation {
    key: Vec<u8>,
    owners: NodeSet,
    headers: Vec<(NodeId, Option<Header>)>,
    /// The newest header that a server holds or a hint names.
    newest: Option<Header>,
    /// An owner missed the write, so it is copied even to a server that is nearly full.
    was_missed: bool,
    /// The server that had the key, or a hint for it.
    found_on: Option<NodeId>,
    record: Option<Record<'static>>,
    done: Reconciled,
}

impl Reconciliation {
    fn on_head_reply(&mut self, reply: &ReplicaReply) {
        match reply.response {
            Some(Response::Head(header)) => {
                let header = header.filter(|header| !header.is_placeholder());
                self.headers.push((reply.from, header));
                self.newest = header.map_or(self.newest, |header| newest(self.newest, header));
            }
            // A foreign key is left alone, and does not count as a replica.
            Some(Response::NotOurs) => {}
            _ => drop(self.done.lacks.insert(reply.from)),
        }
    }

    /// The servers that have the newest version.
    fn holders(&self) -> impl Iterator<Item = NodeId> + '_ {
        let version = self.newest.map(|newest| newest.version);
        self.headers.iter().filter(move |(_, held)| held.map(|held| held.version) == version).map(|&(id, _)| id)
    }

    /// Whether it is known what the owners should hold: the newest record, or none if that was evicted. It is not known
    /// while the server that had the key does not respond.
    fn is_settled(&self) -> bool {
        let has_answered = |id: NodeId| self.headers.iter().any(|&(server, _)| server == id);
        self.record.is_some() || self.found_on.map_or(self.done.lacks.is_empty(), has_answered)
    }

    /// Whether the value may have been invalidated by a write that has since expired or been evicted: an in-sync owner has no
    /// record, and every holder may have old data. A tombstone is gone only if it was old enough, or its server evicts.
    fn is_deleted(&self, view: &View, now_ms: u64) -> bool {
        let is_old = self.newest.is_some_and(|newest| newest.written_ms + view.topology.remember_ms <= now_ms);
        // During a rebalance, a full owner also lacks the records that it has handed over.
        let may_forget = |id| is_old || !view.topology.is_moving() && view.is_evicting(id);
        let is_present_owner = |id| view.present_owners(KeyHash::of(&self.key)).any(|owner| owner == id);
        let is_trusted_miss = |&(id, held): &(NodeId, Option<Header>)| {
            held.is_none() && is_present_owner(id) && !view.may_be_old(id) && may_forget(id)
        };
        self.newest.is_some_and(|newest| !newest.is_remove())
            && !self.was_missed
            && self.headers.iter().any(is_trusted_miss)
            && self.holders().all(|id| view.may_be_old(id))
    }

    /// Whether a server that holds `held` is to be sent the newest record.
    fn wants_copy(&self, (id, held): (NodeId, Option<Header>), newest: Header, view: &View) -> bool {
        // A missing record may have been evicted, so it is not pushed back into a server that is nearly full. Eviction
        // is not the cause if the owner missed the write, if a rebalance is running, or if no holder is an owner.
        let is_moved = view.topology.is_moving() || !self.holders().any(|id| self.owners.contains(id));
        let has_room = view.member(id).is_some_and(|member| member.heartbeat.has_room);
        // A full server that does not evict refuses the record, and so stays out of sync. If it counted as in sync without the
        // record, it would accept an older write, and readers would trust that.
        let must_have = view.may_be_old(id) && !view.is_evicting(id);
        let may_add = self.was_missed || is_moved || newest.is_remove() || has_room || must_have;
        self.owners.contains(id) && held.map_or(may_add, |held| held.version < newest.version)
    }

    /// Queues a put or a delete for each server that needs one, and marks the others as done.
    fn queue_repairs(&mut self, index: usize, view: &View, now_ms: u64, fan_out: &mut FanOut<'_>) {
        let Some(newest) = self.newest else {
            self.done.has = self.headers.iter().map(|&(id, _)| id).collect();
            return;
        };
        let keep_ms = newest.keep_ms(now_ms, view.topology.remember_ms);
        let (is_deleted, is_settled) = (self.is_deleted(view, now_ms), self.is_settled());
        let record = self.record.take().filter(|_| keep_ms != Some(0) && !is_deleted);
        for &(id, held) in &self.headers {
            let is_older = held.is_some_and(|held| held.version < newest.version);
            let is_newest = held.is_some_and(|held| held.version >= newest.version);
            let key = Cow::Owned(self.key.clone());
            match &record {
                _ if is_deleted && held.is_some() => fan_out.add(id, index, Request::Forget(key, newest)),
                Some(record) if self.wants_copy((id, held), newest, view) => {
                    fan_out.add(id, index, Request::Put(PutRequest::copy(key, record.clone(), keep_ms, view.cleared)));
                }
                _ if !is_settled && !is_newest => drop(self.done.lacks.insert(id)),
                _ if is_older => fan_out.add(id, index, Request::Forget(key, newest)),
                _ if is_newest || held.is_none() => drop(self.done.has.insert(id)),
                _ => {}
            }
        }
    }

    fn on_repair_reply(&mut self, reply: &ReplicaReply) {
        match reply.response {
            // A record that was cleared is not missing.
            Some(Response::Put(PutResult::Before(_) | PutResult::Cleared(_)) | Response::Done) => {
                self.done.has.insert(reply.from);
            }
            Some(Response::Put(PutResult::NoRoom) | Response::Failed(_)) => drop(self.done.refuses.insert(reply.from)),
            _ => drop(self.done.lacks.insert(reply.from)),
        }
    }
}

impl<T: Transport> Fleet<T> {
    /// Reconciles keys and returns one result for each. `found_on` is the server whose scan or hints named them.
    pub(super) async fn reconcile(&self, mut candidates: Vec<Candidate>, found_on: Option<NodeId>) -> Vec<Reconciled> {
        let mut items = Vec::with_capacity(candidates.len());
        while !candidates.is_empty() {
            let count = self.reconcile_batch_len.load(Ordering::Relaxed);
            let later = candidates.split_off(candidates.len().min(count));
            let (reconciled, bytes) = self.reconcile_batch(candidates, found_on).await;
            let next = if bytes > BATCH_BYTES { reconciled.len() * BATCH_BYTES / bytes } else { count * 2 };
            self.reconcile_batch_len.store(next.clamp(1, BATCH_KEYS_MAX), Ordering::Relaxed);
            items.extend(reconciled);
            candidates = later;
        }
        items
    }

    /// Reconciles one batch. Also returns the number of value bytes read.
    async fn reconcile_batch(&self, candidates: Vec<Candidate>, found_on: Option<NodeId>) -> (Vec<Reconciled>, usize) {
        let view = self.view();
        let (mut items, mut fan_out) = (Vec::with_capacity(candidates.len()), FanOut::new(true));
        for (index, (key, known)) in candidates.into_iter().enumerate() {
            let owners: NodeSet = view.owners(KeyHash::of(&key)).collect();
            let mut done = Reconciled::default();
            for id in owners.into_iter().chain(found_on.filter(|id| !owners.contains(*id))) {
                if view.state(id) == State::Down {
                    done.lacks.insert(id);
                } else {
                    fan_out.add(id, index, Request::Head(Cow::Owned(key.clone())));
                }
            }
            let (headers, was_missed) = (Vec::new(), known.is_some());
            let known = known.filter(|known| !view.is_cleared(known));
            items.push(Reconciliation {
                key,
                owners,
                headers,
                newest: known,
                was_missed,
                found_on,
                record: None,
                done,
            });
        }
        self.execute(fan_out).await.iter().for_each(|reply| items[reply.index].on_head_reply(reply));
        self.fetch(&mut items, &view).await;
        let bytes = items.iter().filter_map(|item| item.record.as_ref()).map(|record| record.value.len()).sum();

        let (now_ms, mut fan_out) = (self.now_ms(), FanOut::new(true));
        items.iter_mut().enumerate().for_each(|(index, item)| item.queue_repairs(index, &view, now_ms, &mut fan_out));
        let done = self.execute(fan_out).await;
        self.shared.counts.repaired(items.len(), done.len());
        done.iter().for_each(|reply| items[reply.index].on_repair_reply(reply));
        self.delete_strays(&items, found_on, &view).await;
        (items.into_iter().map(|item| Reconciled { newest: item.newest, ..item.done }).collect(), bytes)
    }

    /// Reads the newest record of each key that is to be sent to a server. A tombstone is rebuilt from its header.
    async fn fetch(&self, items: &mut [Reconciliation], view: &View) {
        let now_ms = self.now_ms();
        let mut fan_out = FanOut::new(true);
        for (index, item) in items.iter_mut().enumerate() {
            let Some(newest) = item.newest else { continue };
            let is_wanted = item.headers.iter().any(|&replica| item.wants_copy(replica, newest, view))
                && newest.keep_ms(now_ms, view.topology.remember_ms) != Some(0)
                && !item.is_deleted(view, now_ms);
            if newest.is_remove() {
                item.record = Some(Record::without_value(newest));
            } else if let Some(holder) = item.holders().next().filter(|_| is_wanted) {
                fan_out.add(holder, index, Request::Read(Cow::Owned(item.key.clone())));
            }
        }
        for reply in self.execute(fan_out).await {
            let item = &mut items[reply.index];
            match reply.response {
                // The key may have been overwritten since its header was read.
                Some(Response::Record(Some(record))) if !record.header.is_placeholder() => {
                    item.newest = newest(item.newest, record.header);
                    item.record = Some(record);
                }
                // It was evicted, so older versions are deleted too.
                Some(Response::Record(_)) => {}
                // The holder did not respond. The state is unknown, so no replica is changed.
                _ => item.done.lacks = item.headers.drain(..).map(|(id, _)| id).chain(item.done.lacks).collect(),
            }
        }
    }

    /// Deletes keys from `found_on` if it does not own them and all their owners are up to date.
    async fn delete_strays(&self, items: &[Reconciliation], found_on: Option<NodeId>, view: &View) {
        let is_stray = |item: &&Reconciliation| {
            found_on.is_some_and(|id| !item.owners.contains(id)) && item.done.lacks.union(item.done.refuses).is_empty()
        };
        let strays: Vec<&Reconciliation> = items.iter().filter(is_stray).collect();
        let Some(found_on) = found_on.filter(|_| !strays.is_empty()) else { return };
        // The ring may just have changed and made this server an owner.
        self.heartbeat().await;
        if self.view().topology.rank() != view.topology.rank() {
            return;
        }
        let mut fan_out = FanOut::new(true);
        for item in strays {
            if let Some(newest) = item.newest {
                fan_out.add(found_on, 0, Request::Forget(Cow::Owned(item.key.clone()), newest));
            }
        }
        self.send_no_reply(fan_out);
    }
}
