//! ```text
//!   ring document  ->  who owns a key, in which order            present ring: 4 0   next ring: 4 6
//!   beats          ->  live | behind | cold | down                             asked and told: 4 0 6
//! ```
//! What this process knows of the fleet at a moment: who owns what, and whose word counts. It never changes: what is heard
//! makes another.
//!
//! Promise: a server counts as live only if it has answered, has all that it should by its own word, missed nothing by the
//! word of all others that were heard, and is still on the link by which it said so.

use std::cmp::Reverse;
use std::sync::Arc;

use super::ask::{AHEAD_MAX_MS, Answer, Beat, Heard};
use super::document::{Document, Seat};
use super::record::Header;
use crate::model::error::Error;
use crate::model::hash::KeyHash;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::node_set::NodeSet;
use crate::ring::Ring;

/// What takes no longer tells the time well enough.
const PROMPT_US: u64 = 1_000;

/// What a server's word is worth.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// It did not answer when it was last asked.
    Down,
    /// It has yet to say how it is, on this link.
    Unheard,
    /// Its memory was lost, or may be older than it was: a miss there says nothing, and what it has may be old.
    Cold,
    /// It missed writes, which others took.
    Behind,
    /// It has all that it should.
    Live,
}

impl State {
    /// Its name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Down => "down",
            Self::Unheard => "unheard",
            Self::Cold => "cold",
            Self::Behind => "behind",
            Self::Live => "live",
        }
    }
}

/// What is known of a server.
#[derive(Clone, Debug)]
pub struct Standing {
    /// Its seat.
    pub seat: Seat,
    /// What its word is worth.
    pub state: State,
    /// What it last said of itself and of others.
    pub beat: Arc<Beat>,
    /// On which link it said so.
    pub link: u64,
    /// When, by this process's clock.
    pub heard_us: u64,
    /// How far its clock is ahead of this process's.
    pub ahead_us: i64,
    /// How far it is ahead of the fleet's.
    pub skew_us: i64,
    /// How long a message took there and back.
    pub round_trip_us: u64,
    /// It answered when it was last asked.
    is_up: bool,
}

/// What is known of the fleet.
#[derive(Clone, Debug)]
pub struct View {
    /// Who the servers are.
    pub document: Arc<Document>,
    /// It is known since then, by this process's clock.
    pub since_us: u64,
    /// When all servers were last asked how they are; 0 when one of them never was.
    pub asked_us: u64,
    /// The last clear that anybody told of.
    pub cleared: Option<Header>,
    present: Arc<Ring>,
    next: Option<Arc<Ring>>,
    standings: Vec<Standing>,
}

impl View {
    /// Nothing was heard yet of these servers.
    pub fn new(document: Document, now_us: u64) -> Self {
        let (present, next) = document.rings();
        let unheard = |seat| Standing {
            seat,
            state: State::Unheard,
            beat: Arc::default(),
            link: 0,
            heard_us: 0,
            ahead_us: 0,
            skew_us: 0,
            round_trip_us: 0,
            is_up: true,
        };
        Self {
            standings: document.members.iter().map(|member| unheard(member.seat)).collect(),
            document: Arc::new(document),
            since_us: now_us,
            asked_us: 0,
            cleared: None,
            present: Arc::new(present),
            next: next.map(Arc::new),
        }
    }

    /// The same fleet by another document. What was heard of those that are in both still counts.
    #[must_use]
    pub fn with(&self, document: Document, now_us: u64) -> Self {
        let mut view = Self::new(document, now_us);
        (view.asked_us, view.cleared) = (self.asked_us, self.cleared);
        // A list that a process began with may have given a server's number to another.
        let address = |document: &Document, seat| {
            document.members.iter().find(|member| member.seat == seat).map(|member| member.address.clone())
        };
        for standing in &mut view.standings {
            let seat = standing.seat;
            let is_same = address(&self.document, seat) == address(&view.document, seat);
            match self.standings.iter().find(|known| known.seat == seat && is_same) {
                Some(known) => *standing = known.clone(),
                // Who was never asked may know what all others do not.
                None => view.asked_us = 0,
            }
        }
        view.weigh();
        view
    }

    /// Who owns a key: those who have it, in the order in which they are asked, and then those to whom it is being handed.
    pub fn owners(&self, hash: KeyHash) -> impl Iterator<Item = NodeId> + '_ {
        self.owners_of(hash.partition(self.document.partitions))
    }

    /// Those of them who have it. The others are being given it, and their word on it is not that of a live one yet.
    pub fn present_owners(&self, hash: KeyHash) -> impl Iterator<Item = NodeId> + '_ {
        owners_on(&self.present, hash.partition(self.document.partitions)).iter().copied()
    }

    /// The same of all keys of a partition.
    pub fn owners_of(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        let present = owners_on(&self.present, partition);
        let next = self.next.as_deref().map_or(&[][..], |next| owners_on(next, partition));
        present.iter().chain(next.iter().filter(|node| !present.contains(node))).copied()
    }

    /// All servers.
    pub fn standings(&self) -> &[Standing] {
        &self.standings
    }

    /// One of them.
    pub fn standing(&self, id: NodeId) -> Option<&Standing> {
        self.standings.iter().find(|standing| standing.seat.id == id)
    }

    /// What the word of a server is worth. Nobody is asked who is in no document.
    pub fn state(&self, id: NodeId) -> State {
        self.standing(id).map_or(State::Down, |standing| standing.state)
    }

    /// Who decides whether a condition holds, of these: all clients are to find the same one. So it is who has been whole for the
    /// longest time, and not who became so a moment ago, which others have yet to hear.
    pub fn decider(&self, owners: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        let since_s = |id| self.standing(id).map_or(u64::MAX, |standing| standing.beat.whole_since_s);
        owners.filter(|&id| self.state(id) > State::Down).max_by_key(|&id| (self.state(id), Reverse(since_s(id)), id))
    }

    /// The same of an answer that came by this link.
    pub fn state_on(&self, id: NodeId, link: u64) -> State {
        match self.standing(id) {
            Some(standing) if standing.link == link => standing.state,
            Some(standing) => standing.state.min(State::Unheard),
            None => State::Down,
        }
    }

    /// Whether what a server has may be older than removes that nobody remembers any more.
    pub fn may_be_old(&self, id: NodeId) -> bool {
        self.state(id) <= State::Cold || self.missed(id).any(|(_, keys)| keys.is_none())
    }

    /// Whether each key is on one of these servers at least; else an error about another, which says why.
    pub(super) fn check_whole(&self, walked: NodeSet, why: &str) -> Result<(), Error> {
        let mut missing = self.standings.iter().filter(|of| !walked.contains(of.seat.id)).map(|of| of.seat.id);
        let (first, more) = (missing.next(), missing.count());
        match first {
            Some(server) if more + 1 >= usize::from(self.document.copies) => {
                Err(Error::Server { server, why: why.to_owned() })
            }
            _ => Ok(()),
        }
    }

    /// Who says that a server missed something, and how many keys; `None` when it is not known which.
    pub fn missed(&self, id: NodeId) -> impl Iterator<Item = (NodeId, Option<u64>)> + '_ {
        let seat = self.standing(id).map(|standing| standing.seat);
        self.standings.iter().flat_map(move |by| {
            let of = by.beat.missed.iter().filter(move |missed| Some(missed.seat) == seat && missed.keys != Some(0));
            of.map(|missed| (by.seat.id, missed.keys))
        })
    }

    /// Whether this message is news: its sender is on another link than was thought, or did not answer.
    pub fn is_news(&self, id: NodeId, heard: Option<&Heard>) -> bool {
        self.standing(id).is_some_and(|standing| match heard {
            Some(heard) => heard.link != standing.link && standing.state > State::Unheard,
            None => standing.is_up,
        })
    }

    /// A server did not answer, or answered on another link than before.
    #[must_use]
    pub fn doubting(&self, id: NodeId, answered: bool) -> Self {
        let mut view = self.clone();
        if let Some(standing) = view.standings.iter_mut().find(|standing| standing.seat.id == id) {
            (standing.is_up, standing.link) = (answered, 0);
        }
        view.weigh();
        view
    }

    /// A server said how it is. `sent_us` and what it took are by this process's clock.
    pub fn hear(&mut self, id: NodeId, beat: Beat, sent_us: u64, link: u64, took_us: u64) {
        let Some(standing) = self.standings.iter_mut().find(|standing| standing.seat.id == id) else { return };
        // An answer that was overtaken by a later one says nothing new.
        if sent_us < standing.heard_us {
            return;
        }
        // An answer that took long, perhaps because another server was waited for, says little of the time.
        let usual_us = standing.round_trip_us.max(PROMPT_US);
        if standing.heard_us == 0 || took_us <= 4 * usual_us {
            standing.ahead_us = beat.time_us.cast_signed().wrapping_sub((sent_us + took_us / 2).cast_signed());
        }
        standing.round_trip_us =
            if standing.heard_us == 0 { took_us } else { (3 * standing.round_trip_us + took_us) / 4 };
        (standing.heard_us, standing.link, standing.is_up) = (sent_us, link, true);
        let cleared = beat.cleared;
        standing.beat = Arc::new(beat);
        cleared.inspect(|&cleared| self.was_cleared(cleared));
    }

    /// Somebody tells of this clear.
    pub fn was_cleared(&mut self, cleared: Header) {
        if self.cleared.is_none_or(|known| !known.clears(&cleared)) {
            self.cleared = Some(cleared);
        }
    }

    /// Whether what has this header was cleared.
    pub fn is_cleared(&self, header: &Header) -> bool {
        self.cleared.is_some_and(|cleared| cleared.clears(header))
    }

    /// What a server answers, without what was cleared.
    pub(super) fn after_clear(&self, answer: Answer) -> Answer {
        match answer {
            Answer::Record(Some(record)) if self.is_cleared(&record.header) => Answer::Record(None),
            Answer::Head(Some(header)) if self.is_cleared(&header) => Answer::Head(None),
            answer => answer,
        }
    }

    /// Finds what the word of each is worth, after something was heard.
    pub fn weigh(&mut self) {
        let states: Vec<State> = self.standings.iter().map(|standing| self.weighed(standing)).collect();
        let ahead_us = self.ahead_us();
        for (standing, state) in self.standings.iter_mut().zip(states) {
            standing.state = state;
            standing.skew_us = if standing.heard_us == 0 { 0 } else { standing.ahead_us.saturating_sub(ahead_us) };
        }
    }

    fn weighed(&self, standing: &Standing) -> State {
        if !standing.is_up {
            State::Down
        } else if standing.link == 0 {
            State::Unheard
        } else if standing.beat.filled != Some((standing.beat.run, standing.seat)) {
            State::Cold
        } else if self.missed(standing.seat.id).next().is_some() {
            State::Behind
        } else {
            State::Live
        }
    }

    /// How far the servers' clocks are ahead of this process's: the middle one, so that one that is wrong moves nothing.
    pub fn ahead_us(&self) -> i64 {
        let heard = self.standings.iter().filter(|standing| standing.heard_us > 0);
        let mut ahead: Vec<i64> = heard.map(|standing| standing.ahead_us).collect();
        ahead.sort_unstable();
        let [low, high] = [ahead.len().saturating_sub(1), ahead.len()].map(|end| *ahead.get(end / 2).unwrap_or(&0));
        // Of two in the middle that are far apart, this process's own clock says which is right.
        let is_low_wrong = low.abs_diff(high) > AHEAD_MAX_MS * 1000 && high.unsigned_abs() < low.unsigned_abs();
        if is_low_wrong { high } else { low }
    }

    /// Whether a server's clock is so far behind the others that it would take right stamps for wrong ones.
    pub(super) fn is_slow(&self, id: NodeId) -> bool {
        self.standing(id).is_some_and(|standing| standing.skew_us < -(AHEAD_MAX_MS * 1000 / 2).cast_signed())
    }
}

/// Who owns a partition by one ring.
fn owners_on(ring: &Ring, partition: PartitionId) -> &[NodeId] {
    &ring.preference_list(partition)[..usize::from(ring.replicas()).min(ring.members().len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_heard_of_a_server_is_not_taken_for_anothers_word() {
        let document = |addresses: &[&str]| {
            let addresses: Vec<String> = addresses.iter().map(|&address| address.to_owned()).collect();
            Document::first(&addresses, 1, 1000).expect("two servers")
        };
        let mut view = View::new(document(&["valkey://a", "valkey://c"]), 0);
        for id in [0, 1] {
            view.hear(id, Beat { run: 7, ..Beat::default() }, 1, 1, 1);
        }
        let view = view.with(document(&["valkey://a", "valkey://b", "valkey://c"]), 2);
        let runs: Vec<u64> = view.standings().iter().map(|standing| standing.beat.run).collect();
        assert_eq!(runs, [7, 0, 0]);
    }
}
