//! ```text
//!   start --Put--> every owner that is up, at once; those that are down are named: who takes the write keeps a hint for each
//!            | taken by all that were asked: done                     | something newer is there: done, False
//!            | taken by some, others did not answer
//!            v
//!         --Put again, with the names of those--> who took it        until all that miss it have a hint
//! ```
//! Puts and removes, many at once with one message a server.
//!
//! Promise: when a write is acknowledged, each of its owners has it, or has something newer, or is named in a hint on those
//! that have it. One that nobody took leaves no hint.

use std::borrow::Cow;

use super::Fleet;
use super::batch::{FanOut, ReplicaReply};
use super::view::View;
use crate::model::error::Error;
use crate::model::ids::NodeId;
use crate::model::node_set::NodeSet;
use crate::model::write::{Condition, Write};
use crate::remote::backend::writes::{self, RETRIES_MAX};
use crate::remote::backend::{Backend, WriteOptions, WriteOutcome, foreign_key};
use crate::remote::protocol::member::{MemberId, State};
use crate::remote::protocol::record::{Header, Record};
use crate::remote::protocol::request::{PutRequest, PutResult, Request, Response, Transport};

/// Whom a write is sent to next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// One owner, which decides whether the condition holds.
    Decide,
    /// All owners that do not have it.
    Spread,
    /// Those that took it, for others missed it.
    Hint,
}

/// A write on its way.
struct Writing<'a> {
    write: Write<'a>,
    now_ms: u64,
    /// When it counts as written: after the last clear.
    written_ms: u64,
    /// There was a clear that this process had not heard of.
    is_behind: bool,
    /// A clear is newer than the timestamp that a clock gave it.
    is_late: bool,
    stage: Stage,
    taken: NodeSet,
    missed: NodeSet,
    /// Those of them that are named in hints.
    hinted: NodeSet,
    /// The newest that was there before, and what is newer than the write.
    before: Option<Header>,
    newer: Option<Header>,
    tries: u32,
    /// Somebody may have taken it without saying so.
    silent: bool,
    full: Option<NodeId>,
    /// Its clock is far behind the write's timestamp.
    ahead: Option<NodeId>,
    end: Option<Result<WriteOutcome, Error>>,
}

impl<'a> Writing<'a> {
    fn new(write: Write<'a>, now_ms: u64) -> Self {
        Self {
            write,
            now_ms,
            written_ms: now_ms,
            is_behind: false,
            is_late: false,
            stage: if write.only.is_condition() { Stage::Decide } else { Stage::Spread },
            taken: NodeSet::new(),
            missed: NodeSet::new(),
            hinted: NodeSet::new(),
            before: None,
            newer: None,
            tries: 0,
            silent: false,
            full: None,
            ahead: None,
            end: None,
        }
    }

    fn header(&self) -> Header {
        writes::header_of(&self.write, self.written_ms)
    }

    /// Asks whoever is next.
    fn next(&mut self, about: usize, view: &View, options: &WriteOptions, fan_out: &mut FanOut<'a>) {
        if self.end.is_some() {
            return;
        }
        let owners: Vec<NodeId> = view.owners(self.write.key.hash()).collect();
        let is_up = |id: &NodeId| view.state(*id) > State::Down;
        let to: Vec<NodeId> = match self.stage {
            Stage::Decide => view.decider(owners.iter().copied()).into_iter().collect(),
            Stage::Spread => owners.iter().copied().filter(|id| is_up(id) && !self.taken.contains(*id)).collect(),
            Stage::Hint => self.taken.iter().collect(),
        };
        if self.stage != Stage::Decide {
            self.missed = owners.iter().copied().filter(|id| !is_up(id)).chain(self.missed).collect();
            self.hinted = self.missed;
        }
        // Nobody is left to be told: it is over, but for hints.
        let to = match (to.is_empty(), self.taken.is_empty()) {
            (true, true) => return self.end = Some(Err(Error::NoLiveNode)),
            (true, false) if self.missed.is_empty() => return self.end = Some(Ok(self.acknowledged())),
            (true, false) => self.taken.iter().collect(),
            (false, _) => to,
        };
        self.written_ms = writes::written_ms(self.written_ms, view.cleared, options);
        let missed: Vec<MemberId> = self.hinted.iter().filter_map(|id| view.topology.member_id(id)).collect();
        let header = self.header();
        let only = match self.stage {
            Stage::Decide => self.write.only,
            _ if options.as_copy || options.since_ms.is_some() => Condition::Copy,
            _ => Condition::Always,
        };
        // What one owner took, all are to have.
        let is_checked = self.write.by_clock && self.taken.is_empty();
        for server in to {
            let put = PutRequest {
                key: Cow::Borrowed(self.write.key.bytes()),
                record: Record { header, value: Cow::Borrowed(self.write.value.map_or(&[], |value| value.bytes())) },
                keep_ms: header.keep_ms(self.now_ms, view.topology.remember_ms).map(|ms| ms.max(1)),
                only,
                by_clock: is_checked && !view.is_slow(server),
                cleared: view.cleared,
                missed: missed.clone(),
            };
            fan_out.add(server, about, Request::Put(put));
        }
    }

    /// What a server made of it.
    fn hear(&mut self, told: ReplicaReply) {
        let version = self.write.version;
        match told.answer {
            Some(Response::Put(PutResult::Before(before))) => {
                let newer = before.filter(|before| before.version > version);
                // Whether a condition holds was decided by one owner: what is newer at the others was written since.
                let is_decided = self.write.only.is_condition() && self.stage != Stage::Decide;
                if let Some(newer) = newer.filter(|_| !is_decided) {
                    self.newer = newest(self.newer, newer);
                    return;
                }
                if let Some(older) = before.filter(|before| before.version < version) {
                    self.before = newest(self.before, older);
                }
                self.taken.insert(told.from);
                self.missed.remove(told.from);
            }
            Some(Response::Put(PutResult::Unmet(held))) => self.refuse(held.is_some()),
            Some(Response::Put(PutResult::Cleared(cleared))) if self.written_ms <= cleared.written_ms => {
                self.is_behind = true
            }
            // A clock decided it before the clear.
            Some(Response::Put(PutResult::Cleared(cleared))) => {
                self.newer = newest(self.newer, cleared);
                self.is_late = true;
            }
            // It is brought the write when it has room, and is not believed until then.
            Some(Response::Put(PutResult::NoRoom)) => {
                self.taken.remove(told.from);
                self.missed.insert(told.from);
                self.full = Some(told.from);
            }
            Some(Response::NotOurs) => self.end = Some(Err(foreign_key(told.from, self.write.key))),
            Some(Response::Put(PutResult::Ahead)) => self.ahead = Some(told.from),
            _ => {
                self.silent = true;
                self.taken.remove(told.from);
                self.missed.insert(told.from);
            }
        }
    }

    /// A round is over: has it ended, or what is next?
    fn weigh(&mut self, options: &WriteOptions) {
        if self.end.is_some() {
            return;
        }
        let ahead = self.ahead.take();
        if std::mem::take(&mut self.is_behind) {
            // What follows from something that was read before the clear goes with that.
            if !writes::follows_read(&self.write, options) && self.tries < RETRIES_MAX {
                (self.tries, self.taken) = (self.tries + 1, NodeSet::new());
                return;
            }
            self.is_late = true;
            return self.refuse(false);
        }
        if let Some(newer) = self.newer.take() {
            if self.tries < RETRIES_MAX && self.outlives(newer, options) {
                (self.tries, self.taken, self.is_late) = (self.tries + 1, NodeSet::new(), false);
                self.stage = if self.stage == Stage::Decide { Stage::Decide } else { Stage::Spread };
                return;
            }
            self.newer = Some(newer);
            self.refuse(!newer.is_over(self.now_ms));
        } else if self.taken.is_empty() {
            self.end = Some(Err(self.why_not_taken(options, ahead)));
        } else if self.stage == Stage::Decide || ahead.is_some() {
            self.stage = Stage::Spread;
        } else if self.missed.difference(self.hinted).is_empty() {
            self.end = Some(Ok(self.acknowledged()));
        } else {
            self.stage = Stage::Hint;
        }
    }

    fn refuse(&mut self, was_live: bool) {
        self.end = Some(Ok(WriteOutcome { version: self.write.version, newest: false, was_live, reached: 0 }));
    }

    fn acknowledged(&self) -> WriteOutcome {
        let was_live = self.before.is_some_and(|before| !before.is_over(self.now_ms));
        WriteOutcome { version: self.write.version, newest: true, was_live, reached: self.taken.len() as u8 }
    }

    /// It was decided after what is there, which only counts as newer: then it is given a version that counts as newer still.
    fn outlives(&mut self, newer: Header, options: &WriteOptions) -> bool {
        // What one owner decided is not made to win over what others know: they may have decided since.
        if self.write.only.is_condition() && self.stage != Stage::Decide {
            return false;
        }
        writes::outrank(&mut self.write, newer, options)
    }

    fn why_not_taken(&self, options: &WriteOptions, ahead: Option<NodeId>) -> Error {
        if let Some(server) = self.full {
            return writes::no_room(server, self.write.key);
        }
        match ahead {
            Some(server) if !self.silent => writes::clock_behind(server),
            // It may be there, and nobody says so.
            _ if self.silent => {
                let required = options.quorum.and_then(|quorum| quorum.required(1)).unwrap_or(1);
                Error::Quorum { required: required.into(), reached: 0 }
            }
            _ => Error::NoLiveNode,
        }
    }
}

/// The newer of two.
pub(super) fn newest(one: Option<Header>, other: Header) -> Option<Header> {
    Some(one.filter(|one| one.version >= other.version).unwrap_or(other))
}

impl<T: Transport> Fleet<T> {
    /// Sends each write to all its owners, and leaves hints for those that miss it.
    pub(super) async fn write_replicas(
        &self,
        writes: &[Write<'_>],
        options: &WriteOptions,
    ) -> Vec<Result<WriteOutcome, Error>> {
        let now_ms = self.now_ms();
        let mut all: Vec<_> = writes.iter().map(|write| Writing::new(*write, now_ms)).collect();
        // The clock was wrong when it gave these their timestamps, and was set since: whoever asks why makes them again.
        let is_ahead = |write: &Write<'_>| write.by_clock && self.is_ahead(write.version.timestamp);
        all.iter_mut().filter(|writing| is_ahead(&writing.write)).for_each(|writing| writing.refuse(false));
        loop {
            let (view, mut fan_out) = (self.view(), FanOut::default());
            all.iter_mut().enumerate().for_each(|(about, writing)| writing.next(about, &view, options, &mut fan_out));
            if fan_out.is_empty() {
                break;
            }
            for told in self.execute(fan_out).await {
                if let Some(Response::Put(PutResult::Cleared(cleared))) = told.answer {
                    self.note_clear(cleared);
                }
                all[told.about].hear(told);
            }
            all.iter_mut().for_each(|writing| writing.weigh(options));
        }
        self.shared
            .counts
            .retried(all.iter().map(|writing| u64::from(writing.tries) + u64::from(writing.silent)).sum());
        // Where one owner took what another knows to be older, all are given what is newest.
        self.take_back(&all);
        let is_split = |writing: &&Writing<'_>| writing.newer.is_some() && !writing.taken.is_empty();
        let split = all.iter().filter(|writing| is_split(writing) && !writing.is_late);
        let split: Vec<_> = split.map(|writing| (writing.write.key.bytes().to_vec(), writing.newer)).collect();
        if !split.is_empty() {
            self.reconcile(split, None).await;
        }
        let quorum = options.quorum.unwrap_or(self.shared.settings.write_quorum);
        let required = quorum.required(self.view().topology.copies).unwrap_or(1);
        let too_few = |reached: u8| Error::Quorum { required: required.into(), reached: reached.into() };
        let ended = all.into_iter().map(|writing| match writing.end {
            Some(Ok(outcome)) if outcome.newest && outcome.reached < required => Err(too_few(outcome.reached)),
            Some(end) => end,
            None => Err(too_few(0)),
        });
        ended.collect()
    }

    /// What some took who had not heard of a clear is forgotten there.
    fn take_back(&self, all: &[Writing<'_>]) {
        let mut fan_out = FanOut::default();
        for writing in all.iter().filter(|writing| writing.is_late) {
            for server in writing.taken.iter() {
                let key = Cow::Owned(writing.write.key.bytes().to_vec());
                fan_out.add(server, 0, Request::Forget(key, writing.header()));
            }
        }
        self.send_no_reply(fan_out);
    }
}
