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
use super::batch::{FanOut, ReplicaReply};
use super::view::View;
use crate::model::config::Quorum;
use crate::model::error::Error;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::node_set::NodeSet;
use crate::remote::backend::{Backend, Fetch, Lookup, ReadOutcome, foreign_key};
use crate::remote::protocol::member::State;
use crate::remote::protocol::record::Record;
use crate::remote::protocol::request::{PutRequest, Request, Response, Transport};
use crate::telemetry::counters::Miss;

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
    fn next(&mut self, about: usize, view: &View, required: usize, fan_out: &mut FanOut<'k>) {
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
            fan_out.add(server, about, if self.is_head { Request::Head(key) } else { Request::Read(key) });
        }
    }

    /// What a server has.
    fn hear(&mut self, told: ReplicaReply) {
        let record = match told.answer {
            Some(Response::Record(record)) => record,
            Some(Response::Head(header)) => header.map(Record::without_value),
            Some(Response::NotOurs) => return self.foreign = Some(told.from),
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
    fn end(self, now_ms: u64, view: &View) -> Lookup {
        let counts = self.counts();
        match self.newest {
            Some(newest) if !counts => {
                Lookup::Miss(if newest.header.is_remove() { Miss::Removed } else { Miss::Superseded })
            }
            Some(newest) if newest.header.is_remove() => Lookup::Miss(Miss::Removed),
            Some(newest) if newest.header.is_over(now_ms) => Lookup::Miss(Miss::Expired),
            Some(newest) => Lookup::Hit(newest),
            None if !self.live.is_empty() => Lookup::Miss(Miss::NeverSeen),
            None => {
                let worst = self.owners.iter().map(|&id| view.state(id)).filter(|&state| state > State::Down).min();
                Lookup::Miss(match worst {
                    _ if self.others.is_empty() => Miss::ServerDown,
                    Some(State::Behind) => Miss::Behind,
                    _ => Miss::Cold,
                })
            }
        }
    }
}

impl<T: Transport> Fleet<T> {
    /// Reads keys from as many owners as the quorum requires, and repairs the replicas that it finds out of date.
    pub(super) async fn read_replicas(
        &self,
        keys: &[Key<'_>],
        fetch: Fetch,
        quorum: Option<Quorum>,
    ) -> Vec<Result<ReadOutcome, Error>> {
        let (view, is_head) = (self.view(), fetch == Fetch::Header);
        // `None` stands for all owners that can be reached.
        let quorum = quorum.unwrap_or(self.shared.settings.read_quorum).required(view.topology.copies).map(usize::from);
        let all = self.ask_owners(keys, is_head, quorum.unwrap_or(usize::MAX), &view).await;
        if !is_head {
            self.read_repair(&all, &view);
        }
        self.shared.counts.retried(all.iter().filter(|reading| reading.had_no_answer()).count() as u64);
        let now_ms = self.now_ms();
        let outcomes = all.into_iter().map(|reading| {
            let reached = reading.live.len();
            if let Some(server) = reading.foreign {
                return Err(foreign_key(server, reading.key));
            }
            if let Some(required) = quorum.filter(|&required| required > 1 && reached < required) {
                return Err(Error::Quorum { required, reached });
            }
            let lookup = reading.end(now_ms, &view);
            // A miss says something about the key only if an in-sync owner answered.
            Ok(ReadOutcome { is_cacheable: reached > 0 || matches!(lookup, Lookup::Hit(_)), lookup })
        });
        outcomes.collect()
    }

    /// The newest trusted record of each key, including tombstones.
    pub(super) async fn read_newest(&self, keys: &[Key<'_>]) -> Vec<Option<Record<'static>>> {
        self.ask_owners(keys, false, 1, &self.view()).await.into_iter().map(Reading::newest).collect()
    }

    /// Asks the owners of all these keys until enough have told.
    async fn ask_owners<'k>(&self, keys: &[Key<'k>], is_head: bool, required: usize, view: &View) -> Vec<Reading<'k>> {
        let mut all: Vec<_> = keys.iter().map(|key| Reading::new(*key, is_head, view)).collect();
        for _ in 0..2 {
            let mut fan_out = FanOut::default();
            all.iter_mut().enumerate().for_each(|(about, reading)| reading.next(about, view, required, &mut fan_out));
            if fan_out.is_empty() {
                break;
            }
            for told in self.execute(fan_out).await {
                all[told.about].hear(told);
            }
        }
        all
    }

    /// Read repair: live owners that were asked, and have nothing or something older, are given what was found.
    fn read_repair(&self, all: &[Reading<'_>], view: &View) {
        let (now_ms, mut fan_out) = (self.now_ms(), FanOut::default());
        for reading in all.iter().filter(|reading| !reading.having.is_empty()) {
            let Some(newest) = &reading.newest else { continue };
            let keep_ms = newest.header.keep_ms(now_ms, view.topology.remember_ms);
            for server in reading.live.difference(reading.holders).iter().filter(|_| keep_ms != Some(0)) {
                let key = Cow::Borrowed(reading.key.bytes());
                fan_out.add(server, 0, Request::Put(PutRequest::copy(key, newest.clone(), keep_ms, view.cleared)));
            }
        }
        self.send_no_reply(fan_out);
    }
}
