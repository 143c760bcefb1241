//! ```text
//!   start --Read--> the first owner that is live, and beside it those of which nobody knows what they have
//!            | it has a value or a tombstone: the newest that was heard counts
//!            | it has nothing, or did not answer
//!            v
//!         --Read--> all others that are up, at once
//!            v
//!         the newest of all, if a live owner has any; what only others have counts when no live owner answered
//! ```
//! Reads, many at once with one message a server.
//!
//! Promise: what comes back is not older than what any live owner that was asked has, nor than a tombstone of anybody. In
//! doubt it is a miss. An owner that lacks what was found is given it, and nobody waits for that.

use std::borrow::Cow;

use super::Fleet;
use super::ask::{Answer, Ask, Carrier, Put};
use super::record::Record;
use super::round::{Round, Told};
use super::view::{State, View};
use super::write::not_ours;
use crate::model::config::Quorum;
use crate::model::error::Error;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::node_set::NodeSet;
use crate::model::value::Value;
use crate::telemetry::counters::Miss;

/// How a read ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// The newest record, which has a value.
    Value(Record<'static>),
    /// There is no value, or nobody can tell.
    Nothing(Miss),
}

/// A read on its way.
struct Reading<'k> {
    key: Key<'k>,
    /// The value is not required.
    is_head: bool,
    owners: Vec<NodeId>,
    /// Those that have had it for a while: to the others it is being handed.
    present: NodeSet,
    asked: NodeSet,
    /// Live owners that answered, and those of them that have a record.
    live: NodeSet,
    having: NodeSet,
    /// Others that answered.
    others: NodeSet,
    newest: Option<Record<'static>>,
    /// Those that have it.
    holders: NodeSet,
    foreign: Option<NodeId>,
}

impl<'k> Reading<'k> {
    fn new(key: Key<'k>, is_head: bool, view: &View) -> Self {
        Self {
            key,
            is_head,
            owners: view.owners(key.hash()).collect(),
            present: view.present_owners(key.hash()).collect(),
            asked: NodeSet::new(),
            live: NodeSet::new(),
            having: NodeSet::new(),
            others: NodeSet::new(),
            newest: None,
            holders: NodeSet::new(),
            foreign: None,
        }
    }

    /// Whether live owners have told enough.
    fn has_enough(&self, required: usize) -> bool {
        self.live.len() >= required && !self.having.is_empty()
    }

    /// Whether a server that was asked did not answer: others were asked.
    fn had_no_answer(&self) -> bool {
        self.asked.len() > self.live.len() + self.others.len() && self.foreign.is_none()
    }

    /// Asks whoever is next.
    fn next(&mut self, about: usize, view: &View, required: usize, round: &mut Round<'k>) {
        let is_first = self.asked.is_empty();
        if !is_first && self.has_enough(required) || self.foreign.is_some() {
            return;
        }
        let state = |id: &NodeId| view.state(*id);
        let is_live = |id: &&NodeId| state(id) == State::Live && self.present.contains(**id);
        let mut live = self.owners.iter().filter(is_live).take(required).copied().peekable();
        let to: Vec<NodeId> = if is_first && live.peek().is_some() {
            // A server that lost what it knew may have known that the live one missed something.
            let unknown = |id: &&NodeId| matches!(state(id), State::Unheard | State::Cold);
            live.chain(self.owners.iter().filter(unknown).copied()).collect()
        } else {
            let is_left = |id: &&NodeId| state(id) > State::Down && !self.asked.contains(**id);
            self.owners.iter().filter(is_left).copied().collect()
        };
        for server in to {
            self.asked.insert(server);
            let key = Cow::Borrowed(self.key.bytes());
            round.ask(server, about, if self.is_head { Ask::Head(key) } else { Ask::Read(key) });
        }
    }

    /// What a server has.
    fn hear(&mut self, told: Told) {
        let record = match told.answer {
            Some(Answer::Record(record)) => record,
            Some(Answer::Head(header)) => header.map(Record::without_value),
            Some(Answer::NotOurs) => return self.foreign = Some(told.from),
            _ => return,
        };
        let is_live = told.state == State::Live && self.present.contains(told.from);
        let heard = if is_live { &mut self.live } else { &mut self.others };
        heard.insert(told.from);
        let Some(record) = record else { return };
        if is_live {
            self.having.insert(told.from);
        }
        let known = self.newest.as_ref().map(|newest| newest.header.version);
        if Some(record.header.version) > known {
            self.holders = NodeSet::new();
            self.newest = Some(record);
        } else if Some(record.header.version) < known {
            return;
        }
        self.holders.insert(told.from);
    }

    /// Whether what was found is an answer: in doubt only a tombstone is.
    fn counts(&self) -> bool {
        self.live.is_empty() || !self.having.is_empty()
    }

    /// What was found, if it counts.
    fn newest(self) -> Option<Record<'static>> {
        let counts = self.counts();
        self.newest.filter(|newest| counts || newest.header.is_remove())
    }

    /// The answer, when nobody is left to ask.
    fn end(self, now_ms: u64, view: &View) -> Found {
        let counts = self.counts();
        match self.newest {
            Some(newest) if !counts => {
                Found::Nothing(if newest.header.is_remove() { Miss::Removed } else { Miss::Superseded })
            }
            Some(newest) if newest.header.is_remove() => Found::Nothing(Miss::Removed),
            Some(newest) if newest.header.is_over(now_ms) => Found::Nothing(Miss::Expired),
            Some(newest) => Found::Value(newest),
            None if !self.live.is_empty() => Found::Nothing(Miss::NeverSeen),
            None => {
                let worst = self.owners.iter().map(|&id| view.state(id)).filter(|&state| state > State::Down).min();
                Found::Nothing(match worst {
                    _ if self.others.is_empty() => Miss::ServerDown,
                    Some(State::Behind) => Miss::Behind,
                    _ => Miss::Cold,
                })
            }
        }
    }
}

impl<C: Carrier> Fleet<C> {
    /// Reads all these keys.
    ///
    /// # Errors
    /// [`Error::Closed`]. Of each key: [`Error::Quorum`] when more than one owner is to answer and fewer do,
    /// [`Error::Server`] when somebody else uses the key.
    pub async fn read_many(&self, keys: &[Key<'_>]) -> Result<Vec<Result<Found, Error>>, Error> {
        self.read_by(keys, None).await
    }

    /// The same with another quorum than the fleet's own.
    ///
    /// # Errors
    /// Those of [`Fleet::read_many`].
    pub async fn read_by(&self, keys: &[Key<'_>], quorum: Option<Quorum>) -> Result<Vec<Result<Found, Error>>, Error> {
        self.read_all(keys, false, quorum).await
    }

    /// The same, with or without the values.
    pub(super) async fn read_all(
        &self,
        keys: &[Key<'_>],
        is_head: bool,
        quorum: Option<Quorum>,
    ) -> Result<Vec<Result<Found, Error>>, Error> {
        self.begin().await?;
        let near = self.near().filter(|_| !is_head);
        let begun: Vec<_> = near.iter().flat_map(|near| keys.iter().map(|key| near.begin(*key))).collect();
        let view = self.view();
        // Nothing when all are to be asked: those that can be reached.
        let quorum = quorum.unwrap_or(self.settings.read_quorum).required(view.document.copies).map(usize::from);
        let all = self.ask_owners(keys, is_head, quorum.unwrap_or(usize::MAX), &view).await;
        if !is_head {
            self.mend(&all, &view);
        }
        self.counts.retried(all.iter().filter(|reading| reading.had_no_answer()).count() as u64);
        let ended = all.into_iter().enumerate().map(|(at, reading)| {
            let (reached, key) = (reading.live.len(), reading.key);
            if let Some(server) = reading.foreign {
                return Err(not_ours(server, key));
            }
            if let Some(required) = quorum.filter(|&required| required > 1 && reached < required) {
                return Err(Error::Quorum { required, reached });
            }
            let (now_ms, is_told) = (self.now_ms(), !reading.live.is_empty());
            let found = reading.end(now_ms, &view);
            if let (Some(near), Some(&begun)) = (near, begun.get(at)) {
                match &found {
                    Found::Value(Record { header, value }) => {
                        near.keep(begun, key, header.version, Value::stored(value, header.form), now_ms);
                    }
                    Found::Nothing(why) if is_told => near.keep_miss(begun, key, *why, now_ms),
                    // Nobody who knows was asked.
                    Found::Nothing(_) => {}
                }
            }
            Ok(found)
        });
        Ok(ended.collect())
    }

    /// The newest record of each key, tombstones included; nothing where there is none that counts.
    pub(super) async fn newest_of(&self, keys: &[Key<'_>]) -> Result<Vec<Option<Record<'static>>>, Error> {
        self.begin().await?;
        let all = self.ask_owners(keys, false, 1, &self.view()).await;
        Ok(all.into_iter().map(Reading::newest).collect())
    }

    /// Asks the owners of all these keys until enough have told.
    async fn ask_owners<'k>(&self, keys: &[Key<'k>], is_head: bool, required: usize, view: &View) -> Vec<Reading<'k>> {
        let mut all: Vec<_> = keys.iter().map(|key| Reading::new(*key, is_head, view)).collect();
        for _ in 0..2 {
            let mut round = Round::default();
            all.iter_mut().enumerate().for_each(|(about, reading)| reading.next(about, view, required, &mut round));
            if round.is_empty() {
                break;
            }
            for told in self.carry(round).await {
                all[told.about].hear(told);
            }
        }
        all
    }

    /// Read repair: live owners that were asked, and have nothing or something older, are given what was found.
    fn mend(&self, all: &[Reading<'_>], view: &View) {
        let (now_ms, mut round) = (self.now_ms(), Round::default());
        for reading in all.iter().filter(|reading| !reading.having.is_empty()) {
            let Some(newest) = &reading.newest else { continue };
            let keep_ms = newest.header.keep_ms(now_ms, view.document.remember_ms);
            for server in reading.live.difference(reading.holders).iter().filter(|_| keep_ms != Some(0)) {
                let key = Cow::Borrowed(reading.key.bytes());
                round.ask(server, 0, Ask::Put(Put::copy(key, newest.clone(), keep_ms, view.cleared)));
            }
        }
        self.tell(round);
    }
}
