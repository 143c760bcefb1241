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
use super::ask::{Answer, Ask, Carrier, Kept, Put};
use super::document::Seat;
use super::record::{Header, NotOurs, Record};
use super::round::{Round, Told};
use super::view::{State, View};
use crate::model::config::Quorum;
use crate::model::error::{Error, short};
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::node_set::NodeSet;
use crate::model::value::Form;
use crate::model::version::Version;
use crate::model::write::{Only, Write};
use crate::values::layout::tags_of;

/// A write that meets newer ones, which it is to win over, is made again so often.
const TRIES_MAX: u32 = 8;

/// How to write.
#[derive(Clone, Copy, Debug, Default)]
pub struct How {
    /// How many owners must have it; what the fleet was made with if nothing is said.
    pub quorum: Option<Quorum>,
    /// It was written before, elsewhere: any newer decision about its lifetime stays.
    pub as_copy: bool,
    /// It has been there since then, in milliseconds since 1970: a clear after that took it away.
    pub since_ms: Option<u64>,
}

/// How a write ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// What was written, or tried last.
    pub version: Version,
    /// The write is the newest known; false when something newer is, or the condition did not hold.
    pub newest: bool,
    /// It replaced or removed a value.
    pub was_live: bool,
    /// So many servers hold it.
    pub reached: u8,
}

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
    end: Option<Result<Outcome, Error>>,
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
        let Write { version, value, .. } = self.write;
        let header = Header::new(version, self.written_ms, value.map_or(Form::Raw, |value| value.form()));
        Header { has_tags: value.is_some_and(|value| !tags_of(value).is_empty()), ..header }
    }

    /// Asks whoever is next.
    fn next(&mut self, about: usize, view: &View, how: &How, round: &mut Round<'a>) {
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
        let after_clear_ms = view.cleared.map_or(0, |cleared| cleared.written_ms + 1);
        self.written_ms = how.since_ms.unwrap_or(self.written_ms.max(after_clear_ms));
        let missed: Vec<Seat> = self.hinted.iter().filter_map(|id| view.document.seat(id)).collect();
        let header = self.header();
        let only = match self.stage {
            Stage::Decide => self.write.only,
            _ if how.as_copy || how.since_ms.is_some() => Only::Copy,
            _ => Only::Always,
        };
        // What one owner took, all are to have.
        let is_checked = self.write.by_clock && self.taken.is_empty();
        for server in to {
            let put = Put {
                key: Cow::Borrowed(self.write.key.bytes()),
                record: Record { header, value: Cow::Borrowed(self.write.value.map_or(&[], |value| value.bytes())) },
                keep_ms: header.keep_ms(self.now_ms, view.document.remember_ms).map(|ms| ms.max(1)),
                only,
                by_clock: is_checked && !view.is_slow(server),
                cleared: view.cleared,
                missed: missed.clone(),
            };
            round.ask(server, about, Ask::Put(put));
        }
    }

    /// What a server made of it.
    fn hear(&mut self, told: Told) {
        let version = self.write.version;
        match told.answer {
            Some(Answer::Put(Kept::Before(before))) => {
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
            Some(Answer::Put(Kept::Unmet(held))) => self.refuse(held.is_some()),
            Some(Answer::Put(Kept::Cleared(cleared))) if self.written_ms <= cleared.written_ms => self.is_behind = true,
            // A clock decided it before the clear.
            Some(Answer::Put(Kept::Cleared(cleared))) => {
                self.newer = newest(self.newer, cleared);
                self.is_late = true;
            }
            // It is brought the write when it has room, and is not believed until then.
            Some(Answer::Put(Kept::NoRoom)) => {
                self.taken.remove(told.from);
                self.missed.insert(told.from);
                self.full = Some(told.from);
            }
            Some(Answer::NotOurs) => self.end = Some(Err(not_ours(told.from, self.write.key))),
            Some(Answer::Put(Kept::Ahead)) => self.ahead = Some(told.from),
            _ => {
                self.silent = true;
                self.taken.remove(told.from);
                self.missed.insert(told.from);
            }
        }
    }

    /// A round is over: has it ended, or what is next?
    fn weigh(&mut self, how: &How) {
        if self.end.is_some() {
            return;
        }
        let ahead = self.ahead.take();
        if std::mem::take(&mut self.is_behind) {
            // What follows from something that was read before the clear goes with that.
            let follows_read = how.since_ms.is_some() || self.write.only.seen().is_some();
            if !follows_read && self.tries < TRIES_MAX {
                (self.tries, self.taken) = (self.tries + 1, NodeSet::new());
                return;
            }
            self.is_late = true;
            return self.refuse(false);
        }
        if let Some(newer) = self.newer.take() {
            if self.tries < TRIES_MAX && self.outlives(newer, how) {
                (self.tries, self.taken, self.is_late) = (self.tries + 1, NodeSet::new(), false);
                self.stage = if self.stage == Stage::Decide { Stage::Decide } else { Stage::Spread };
                return;
            }
            self.newer = Some(newer);
            self.refuse(!newer.is_over(self.now_ms));
        } else if self.taken.is_empty() {
            self.end = Some(Err(self.why_not_taken(how, ahead)));
        } else if self.stage == Stage::Decide || ahead.is_some() {
            self.stage = Stage::Spread;
        } else if self.missed.difference(self.hinted).is_empty() {
            self.end = Some(Ok(self.acknowledged()));
        } else {
            self.stage = Stage::Hint;
        }
    }

    fn refuse(&mut self, was_live: bool) {
        self.end = Some(Ok(Outcome { version: self.write.version, newest: false, was_live, reached: 0 }));
    }

    fn acknowledged(&self) -> Outcome {
        let was_live = self.before.is_some_and(|before| !before.is_over(self.now_ms));
        Outcome { version: self.write.version, newest: true, was_live, reached: self.taken.len() as u8 }
    }

    /// It was decided after what is there, which only counts as newer: then it is given a version that counts as newer still.
    fn outlives(&mut self, newer: Header, how: &How) -> bool {
        let version = self.write.version;
        // What one owner decided is not made to win over what others know: they may have decided since.
        if self.write.only.is_condition() && self.stage != Stage::Decide {
            return false;
        }
        match version.lifetime.after(newer.version.lifetime) {
            Some(lifetime) if !how.as_copy && version.may_supersede(newer.version) => {
                self.write.version.lifetime = lifetime;
                self.write.version > newer.version
            }
            _ => false,
        }
    }

    fn why_not_taken(&self, how: &How, ahead: Option<NodeId>) -> Error {
        if let Some(server) = self.full {
            let why = format!(
                "it has no room for {}: set maxmemory-policy to allkeys-lru, or raise maxmemory",
                short(self.write.key.bytes())
            );
            return Error::Server { server, why };
        }
        match ahead {
            Some(server) if !self.silent => {
                let why = "its clock is more than 5 seconds behind the timestamp: set the clocks of all servers";
                Error::Server { server, why: why.to_owned() }
            }
            // It may be there, and nobody says so.
            _ if self.silent => {
                let required = how.quorum.and_then(|quorum| quorum.required(1)).unwrap_or(1);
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

/// Somebody else uses a key under our prefix.
pub(super) fn not_ours(server: NodeId, key: Key<'_>) -> Error {
    Error::Server { server, why: format!("{NotOurs}, under {}: choose another prefix", short(key.bytes())) }
}

impl<C: Carrier> Fleet<C> {
    /// Writes all these, each by itself, and says how each ended.
    ///
    /// # Errors
    /// [`Error::Closed`]. Of each write: [`Error::NoLiveNode`] when no owner can be reached, [`Error::Quorum`] when too few
    /// have it, [`Error::Server`] when one refuses it.
    pub async fn write_many(&self, writes: &[Write<'_>], how: &How) -> Result<Vec<Result<Outcome, Error>>, Error> {
        self.begin().await?;
        let now_ms = self.now_ms();
        let mut all: Vec<_> = writes.iter().map(|write| Writing::new(*write, now_ms)).collect();
        // The clock was wrong when it gave these their timestamps, and was set since: whoever asks why makes them again.
        let is_ahead = |write: &Write<'_>| write.by_clock && self.is_ahead(write.version.timestamp);
        all.iter_mut().filter(|writing| is_ahead(&writing.write)).for_each(|writing| writing.refuse(false));
        loop {
            let (view, mut round) = (self.view(), Round::default());
            all.iter_mut().enumerate().for_each(|(about, writing)| writing.next(about, &view, how, &mut round));
            if round.is_empty() {
                break;
            }
            for told in self.carry(round).await {
                if let Some(Answer::Put(Kept::Cleared(cleared))) = told.answer {
                    self.was_cleared(cleared);
                }
                all[told.about].hear(told);
            }
            all.iter_mut().for_each(|writing| writing.weigh(how));
        }
        // Whoever wrote sees it at once.
        self.near().inspect(|near| writes.iter().for_each(|write| near.forget(write.key)));
        self.counts.retried(all.iter().map(|writing| u64::from(writing.tries) + u64::from(writing.silent)).sum());
        // Where one owner took what another knows to be older, all are given what is newest.
        self.take_back(&all);
        let is_split = |writing: &&Writing<'_>| writing.newer.is_some() && !writing.taken.is_empty();
        let split = all.iter().filter(|writing| is_split(writing) && !writing.is_late);
        let split: Vec<_> = split.map(|writing| (writing.write.key.bytes().to_vec(), writing.newer)).collect();
        if !split.is_empty() {
            self.level(split, None).await;
        }
        let quorum = how.quorum.unwrap_or(self.settings.write_quorum);
        let required = quorum.required(self.view().document.copies).unwrap_or(1);
        let too_few = |reached: u8| Error::Quorum { required: required.into(), reached: reached.into() };
        let ended = all.into_iter().map(|writing| match writing.end {
            Some(Ok(outcome)) if outcome.newest && outcome.reached < required => Err(too_few(outcome.reached)),
            Some(end) => end,
            None => Err(too_few(0)),
        });
        Ok(ended.collect())
    }

    /// What some took who had not heard of a clear is forgotten there.
    fn take_back(&self, all: &[Writing<'_>]) {
        let mut round = Round::default();
        for writing in all.iter().filter(|writing| writing.is_late) {
            for server in writing.taken.iter() {
                let key = Cow::Owned(writing.write.key.bytes().to_vec());
                round.ask(server, 0, Ask::Forget(key, writing.header()));
            }
        }
        self.tell(round);
    }
}
