//! ```text
//!   keys  --Head--> their owners, and who else may have them      which version is the newest?
//!         --Read--> one that has it
//!         --Put---> owners that have something older or nothing
//!         --Forget-> who has it and is no owner
//! ```
//! Makes the owners of some keys hold the same: the newest that any of them knows. All repair is made of this: filling a
//! cold server, bringing what one missed, handing over, and looking for differences that nobody knows of.
//!
//! Promise: whatever else writes meanwhile, nothing newer is lost, for every step is put if newer, or forget if not newer.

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
use crate::remote::protocol::request::{PutRequest, PutResult, Request, Response, Transport};

/// So many keys are leveled at once at most, and so many that their values have about so many bytes: what is brought passes
/// through this process, and whoever else uses the servers waits for it.
const KEYS_MAX: usize = 1_000;
const BYTES_AT_ONCE: usize = 4 << 20;

/// A key whose owners may differ, and a write of it that there was, if one is known.
pub(super) type Doubt = (Vec<u8>, Option<Header>);

/// What became of a key.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reconciled {
    /// The newest write that anybody knew.
    pub(super) newest: Option<Header>,
    /// Who has that now, or has forgotten all that was older.
    pub(super) has: NodeSet,
    /// Owners of which that is not known.
    pub(super) lacks: NodeSet,
}

/// What is found out of one key.
struct Reconciliation {
    key: Vec<u8>,
    owners: NodeSet,
    heard: Vec<(NodeId, Option<Header>)>,
    /// The newest that anybody has, or is said to have had.
    newest: Option<Header>,
    /// The write was missed by somebody: it is brought even where there is hardly any room.
    was_missed: bool,
    /// Who had the key, or says who missed it.
    found_on: Option<NodeId>,
    record: Option<Record<'static>>,
    done: Reconciled,
}

impl Reconciliation {
    fn hear_head(&mut self, told: &ReplicaReply) {
        match told.answer {
            Some(Response::Head(header)) => {
                self.heard.push((told.from, header));
                self.newest = header.map_or(self.newest, |header| newest(self.newest, header));
            }
            // What is not ours stays as it is, and is nobody's copy.
            Some(Response::NotOurs) => {}
            _ => drop(self.done.lacks.insert(told.from)),
        }
    }

    /// Who has the newest.
    fn holders(&self) -> impl Iterator<Item = NodeId> + '_ {
        let version = self.newest.map(|newest| newest.version);
        self.heard.iter().filter(move |(_, held)| held.map(|held| held.version) == version).map(|&(id, _)| id)
    }

    /// Whether it is known what the owners are to have: the newest, or nothing if that was evicted. It is not while who had it
    /// does not answer.
    fn is_settled(&self) -> bool {
        let has_answered = |id: NodeId| self.heard.iter().any(|&(heard, _)| heard == id);
        self.record.is_some() || self.found_on.map_or(self.done.lacks.is_empty(), has_answered)
    }

    /// Whether what only some have is what a remove took away, which nobody remembers any more: a live owner knows nothing,
    /// all that have it may have old memory, and a tombstone of that time would be forgotten.
    fn is_forgotten(&self, view: &View, now_ms: u64) -> bool {
        let is_old = self.newest.is_some_and(|newest| newest.written_ms + view.topology.remember_ms <= now_ms);
        let is_denied =
            |&(id, held): &(NodeId, Option<Header>)| held.is_none() && self.owners.contains(id) && !view.may_be_old(id);
        is_old && !self.was_missed && self.heard.iter().any(is_denied) && self.holders().all(|id| view.may_be_old(id))
    }

    /// What each is to be told. Who has the newest, or needs nothing, is done.
    fn next(&mut self, about: usize, view: &View, now_ms: u64, fan_out: &mut FanOut<'_>) {
        let Some(newest) = self.newest else {
            self.done.has = self.heard.iter().map(|&(id, _)| id).collect();
            return;
        };
        let keep_ms = newest.keep_ms(now_ms, view.topology.remember_ms);
        let (is_forgotten, is_settled) = (self.is_forgotten(view, now_ms), self.is_settled());
        // What an owner lacks may have been evicted there, and is not pushed back in where there is hardly any room. It was not
        // if the owner missed the write, or if keys move and none of those who have it owns it for long.
        let is_moved = view.topology.is_moving() || !self.holders().any(|id| self.owners.contains(id));
        let must = self.was_missed || is_moved || newest.is_remove();
        let record = self.record.take().filter(|_| keep_ms != Some(0) && !is_forgotten);
        for &(id, held) in &self.heard {
            let is_owner = self.owners.contains(id);
            let is_older = held.is_some_and(|held| held.version < newest.version);
            let is_newest = held.is_some_and(|held| held.version >= newest.version);
            let has_room = || must || view.member(id).is_some_and(|of| of.heartbeat.has_room);
            let key = Cow::Owned(self.key.clone());
            match &record {
                _ if is_forgotten && held.is_some() => fan_out.add(id, about, Request::Forget(key, newest)),
                Some(record) if is_owner && (is_older || held.is_none() && has_room()) => {
                    fan_out.add(id, about, Request::Put(PutRequest::copy(key, record.clone(), keep_ms, view.cleared)));
                }
                _ if !is_settled && !is_newest => drop(self.done.lacks.insert(id)),
                _ if is_older => fan_out.add(id, about, Request::Forget(key, newest)),
                _ if is_newest || held.is_none() => drop(self.done.has.insert(id)),
                _ => {}
            }
        }
    }

    fn hear_done(&mut self, told: &ReplicaReply) {
        match told.answer {
            // What was cleared nobody lacks.
            Some(Response::Put(PutResult::Before(_) | PutResult::Cleared(_)) | Response::Done) => {
                self.done.has.insert(told.from);
            }
            _ => drop(self.done.lacks.insert(told.from)),
        }
    }
}

impl<T: Transport> Fleet<T> {
    /// Levels these keys, which were found on this server, or are in its hints, if on one. One answer for each.
    pub(super) async fn reconcile(&self, mut doubts: Vec<Doubt>, found_on: Option<NodeId>) -> Vec<Reconciled> {
        let mut all = Vec::with_capacity(doubts.len());
        while !doubts.is_empty() {
            let count = self.reconcile_batch_len.load(Ordering::Relaxed);
            let later = doubts.split_off(doubts.len().min(count));
            let (reconciled, bytes) = self.reconcile_batch(doubts, found_on).await;
            let next = if bytes > BYTES_AT_ONCE { reconciled.len() * BYTES_AT_ONCE / bytes } else { count * 2 };
            self.reconcile_batch_len.store(next.clamp(1, KEYS_MAX), Ordering::Relaxed);
            all.extend(reconciled);
            doubts = later;
        }
        all
    }

    /// The same at once, and how many bytes were read for it.
    async fn reconcile_batch(&self, doubts: Vec<Doubt>, found_on: Option<NodeId>) -> (Vec<Reconciled>, usize) {
        let view = self.view();
        let (mut all, mut fan_out) = (Vec::with_capacity(doubts.len()), FanOut::default());
        for (about, (key, known)) in doubts.into_iter().enumerate() {
            let owners: NodeSet = view.owners(KeyHash::of(&key)).collect();
            let mut done = Reconciled::default();
            for id in owners.into_iter().chain(found_on.filter(|id| !owners.contains(*id))) {
                if view.state(id) == State::Down {
                    done.lacks.insert(id);
                } else {
                    fan_out.add(id, about, Request::Head(Cow::Owned(key.clone())));
                }
            }
            let (heard, was_missed) = (Vec::new(), known.is_some());
            let known = known.filter(|known| !view.is_cleared(known));
            all.push(Reconciliation { key, owners, heard, newest: known, was_missed, found_on, record: None, done });
        }
        self.execute(fan_out).await.iter().for_each(|told| all[told.about].hear_head(told));
        self.fetch(&mut all).await;
        let bytes = all.iter().filter_map(|item| item.record.as_ref()).map(|record| record.value.len()).sum();

        let (now_ms, mut fan_out) = (self.now_ms(), FanOut::default());
        all.iter_mut().enumerate().for_each(|(about, item)| item.next(about, &view, now_ms, &mut fan_out));
        let done = self.execute(fan_out).await;
        self.shared.counts.repaired(all.len(), done.len());
        done.iter().for_each(|told| all[told.about].hear_done(told));
        self.clear_strays(&all, found_on, &view).await;
        (all.into_iter().map(|item| Reconciled { newest: item.newest, ..item.done }).collect(), bytes)
    }

    /// Reads the newest record where somebody needs it. A tombstone follows from its header.
    async fn fetch(&self, all: &mut [Reconciliation]) {
        let mut fan_out = FanOut::default();
        for (about, item) in all.iter_mut().enumerate() {
            let Some(newest) = item.newest else { continue };
            let needs = |&(_, held): &(NodeId, Option<Header>)| held.is_none_or(|held| held.version < newest.version);
            if newest.is_remove() {
                item.record = Some(Record::without_value(newest));
            } else if let Some(holder) = item.holders().next().filter(|_| item.heard.iter().any(needs)) {
                fan_out.add(holder, about, Request::Read(Cow::Owned(item.key.clone())));
            }
        }
        for told in self.execute(fan_out).await {
            let item = &mut all[told.about];
            match told.answer {
                // It may be newer by now.
                Some(Response::Record(Some(record))) => {
                    item.newest = newest(item.newest, record.header);
                    item.record = Some(record);
                }
                // It was evicted, and what is older goes as well.
                Some(Response::Record(None)) => {}
                // Who has it is gone: nothing can be said, and nothing is touched.
                _ => item.done.lacks = item.heard.drain(..).map(|(id, _)| id).chain(item.done.lacks).collect(),
            }
        }
    }

    /// What all owners have need not be where it was found, if that is no owner.
    async fn clear_strays(&self, all: &[Reconciliation], found_on: Option<NodeId>, view: &View) {
        let is_stray =
            |item: &&Reconciliation| found_on.is_some_and(|id| !item.owners.contains(id)) && item.done.lacks.is_empty();
        let strays: Vec<&Reconciliation> = all.iter().filter(is_stray).collect();
        let Some(found_on) = found_on.filter(|_| !strays.is_empty()) else { return };
        // The ring may have changed a moment ago, and it is an owner now.
        self.heartbeat().await;
        if self.view().topology.rank() != view.topology.rank() {
            return;
        }
        let mut fan_out = FanOut::default();
        for item in strays {
            if let Some(newest) = item.newest {
                fan_out.add(found_on, 0, Request::Forget(Cow::Owned(item.key.clone()), newest));
            }
        }
        self.send_no_reply(fan_out);
    }
}
