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

use super::topology::Topology;
use crate::model::hash::KeyHash;
use crate::model::ids::{NodeId, PartitionId};
use crate::remote::backend::skew::{self, ClockOffset};
use crate::remote::backend::{Roster, ServerState};
use crate::remote::protocol::member::Member;
use crate::remote::protocol::member::{MemberId, State};
use crate::remote::protocol::record::Header;
use crate::remote::protocol::request::{BatchReply, Heartbeat, Response};
use crate::ring::Ring;

/// What is known of a server.
#[derive(Clone, Debug)]
pub struct MemberState {
    /// Its seat.
    pub member_id: MemberId,
    /// What its word is worth.
    pub state: State,
    /// What it last said of itself and of others.
    pub heartbeat: Arc<Heartbeat>,
    /// On which link it said so.
    pub link: u64,
    /// When, by this process's clock.
    pub heard_us: u64,
    /// Its clock, compared with this process's.
    pub clock: ClockOffset,
    /// How far it is ahead of the fleet's.
    pub skew_us: i64,
    /// It answered when it was last asked.
    is_up: bool,
}

/// What is known of the fleet.
#[derive(Clone, Debug)]
pub struct View {
    /// Who the servers are.
    pub topology: Arc<Topology>,
    /// It is known since then, by this process's clock.
    pub since_us: u64,
    /// When all servers were last asked how they are; 0 when one of them never was.
    pub asked_us: u64,
    /// The last clear that anybody told of.
    pub cleared: Option<Header>,
    present: Arc<Ring>,
    next: Option<Arc<Ring>>,
    members: Vec<MemberState>,
}

impl View {
    /// Nothing was heard yet of these servers.
    pub fn new(topology: Topology, now_us: u64) -> Self {
        let (present, next) = topology.rings();
        let unheard = |member_id| MemberState {
            member_id,
            state: State::Unheard,
            heartbeat: Arc::default(),
            link: 0,
            heard_us: 0,
            clock: ClockOffset::default(),
            skew_us: 0,
            is_up: true,
        };
        Self {
            members: topology.members.iter().map(|member| unheard(member.member_id)).collect(),
            topology: Arc::new(topology),
            since_us: now_us,
            asked_us: 0,
            cleared: None,
            present: Arc::new(present),
            next: next.map(Arc::new),
        }
    }

    /// The same fleet by another document. What was heard of those that are in both still counts.
    #[must_use]
    pub fn with(&self, topology: Topology, now_us: u64) -> Self {
        let mut view = Self::new(topology, now_us);
        (view.asked_us, view.cleared) = (self.asked_us, self.cleared);
        // A list that a process began with may have given a server's number to another.
        let address = |topology: &Topology, member_id| {
            topology.members.iter().find(|member| member.member_id == member_id).map(|member| member.address.clone())
        };
        for member in &mut view.members {
            let member_id = member.member_id;
            let is_same = address(&self.topology, member_id) == address(&view.topology, member_id);
            match self.members.iter().find(|known| known.member_id == member_id && is_same) {
                Some(known) => *member = known.clone(),
                // Who was never asked may know what all others do not.
                None => view.asked_us = 0,
            }
        }
        view.weigh();
        view
    }

    /// Who owns a key: those who have it, in the order in which they are asked, and then those to whom it is being handed.
    pub fn owners(&self, hash: KeyHash) -> impl Iterator<Item = NodeId> + '_ {
        self.owners_of(hash.partition(self.topology.partitions))
    }

    /// Those of them who have it. The others are being given it, and their word on it is not that of a live one yet.
    pub fn present_owners(&self, hash: KeyHash) -> impl Iterator<Item = NodeId> + '_ {
        owners_on(&self.present, hash.partition(self.topology.partitions)).iter().copied()
    }

    /// The same of all keys of a partition.
    pub fn owners_of(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        let present = owners_on(&self.present, partition);
        let next = self.next.as_deref().map_or(&[][..], |next| owners_on(next, partition));
        present.iter().chain(next.iter().filter(|node| !present.contains(node))).copied()
    }

    /// All servers.
    pub fn members(&self) -> &[MemberState] {
        &self.members
    }

    /// One of them.
    pub fn member(&self, id: NodeId) -> Option<&MemberState> {
        self.members.iter().find(|member| member.member_id.id == id)
    }

    /// What the word of a server is worth. Nobody is asked who is in no document.
    pub fn state(&self, id: NodeId) -> State {
        self.member(id).map_or(State::Down, |member| member.state)
    }

    /// Who decides whether a condition holds, of these: all clients are to find the same one. So it is who has been whole for the
    /// longest time, and not who became so a moment ago, which others have yet to hear.
    pub fn decider(&self, owners: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        let since_s = |id| self.member(id).map_or(u64::MAX, |member| member.heartbeat.whole_since_s);
        owners.filter(|&id| self.state(id) > State::Down).max_by_key(|&id| (self.state(id), Reverse(since_s(id)), id))
    }

    /// The same of an answer that came by this link.
    pub fn state_on(&self, id: NodeId, link: u64) -> State {
        match self.member(id) {
            Some(member) if member.link == link => member.state,
            Some(member) => member.state.min(State::Unheard),
            None => State::Down,
        }
    }

    /// Whether what a server has may be older than removes that nobody remembers any more.
    pub fn may_be_old(&self, id: NodeId) -> bool {
        self.state(id) <= State::Cold || self.missed(id).any(|(_, keys)| keys.is_none())
    }

    /// The members and their state, in the form that all backends report.
    pub(super) fn roster(&self) -> Roster {
        let server = |(member, known): (&Member, &MemberState)| ServerState {
            member: member.clone(),
            state: known.state,
            run: known.heartbeat.run,
            memory: known.heartbeat.memory.clone(),
            missed: self.missed(member.member_id.id).try_fold(0, |most: u64, (_, keys)| Some(most.max(keys?))),
            skew_us: known.skew_us,
        };
        Roster {
            epoch: self.topology.number,
            replicas: self.topology.copies,
            partitions: self.topology.partitions,
            tombstone_ms: self.topology.remember_ms,
            servers: self.topology.members.iter().zip(&self.members).map(server).collect(),
        }
    }

    /// Who says that a server missed something, and how many keys; `None` when it is not known which.
    pub fn missed(&self, id: NodeId) -> impl Iterator<Item = (NodeId, Option<u64>)> + '_ {
        let member_id = self.member(id).map(|member| member.member_id);
        self.members.iter().flat_map(move |by| {
            let of = by
                .heartbeat
                .missed
                .iter()
                .filter(move |missed| Some(missed.member_id) == member_id && missed.keys != Some(0));
            of.map(|missed| (by.member_id.id, missed.keys))
        })
    }

    /// Whether this message is news: its sender is on another link than was thought, or did not answer.
    pub fn is_news(&self, id: NodeId, heard: Option<&BatchReply>) -> bool {
        self.member(id).is_some_and(|member| match heard {
            Some(heard) => heard.link != member.link && member.state > State::Unheard,
            None => member.is_up,
        })
    }

    /// A server did not answer, or answered on another link than before.
    #[must_use]
    pub fn doubting(&self, id: NodeId, answered: bool) -> Self {
        let mut view = self.clone();
        if let Some(member) = view.members.iter_mut().find(|member| member.member_id.id == id) {
            (member.is_up, member.link) = (answered, 0);
        }
        view.weigh();
        view
    }

    /// A server said how it is. `sent_us` and what it took are by this process's clock.
    pub fn hear(&mut self, id: NodeId, heartbeat: Heartbeat, sent_us: u64, link: u64, took_us: u64) {
        let Some(member) = self.members.iter_mut().find(|member| member.member_id.id == id) else { return };
        // An answer that was overtaken by a later one says nothing new.
        if sent_us < member.heard_us {
            return;
        }
        member.clock.update(heartbeat.time_us, sent_us, took_us);
        (member.heard_us, member.link, member.is_up) = (sent_us, link, true);
        let cleared = heartbeat.cleared;
        member.heartbeat = Arc::new(heartbeat);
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
    pub(super) fn after_clear(&self, answer: Response) -> Response {
        match answer {
            Response::Record(Some(record)) if self.is_cleared(&record.header) => Response::Record(None),
            Response::Head(Some(header)) if self.is_cleared(&header) => Response::Head(None),
            answer => answer,
        }
    }

    /// Finds what the word of each is worth, after something was heard.
    pub fn weigh(&mut self) {
        let states: Vec<State> = self.members.iter().map(|member| self.weighed(member)).collect();
        let ahead_us = self.ahead_us();
        for (member, state) in self.members.iter_mut().zip(states) {
            member.state = state;
            member.skew_us = member.clock.skew_us(ahead_us);
        }
    }

    fn weighed(&self, member: &MemberState) -> State {
        if !member.is_up {
            State::Down
        } else if member.link == 0 {
            State::Unheard
        } else if member.heartbeat.filled != Some((member.heartbeat.run, member.member_id)) {
            State::Cold
        } else if self.missed(member.member_id.id).next().is_some() {
            State::Behind
        } else {
            State::Live
        }
    }

    /// How far the servers' clocks are ahead of this process's: the middle one, so that one that is wrong moves nothing.
    pub fn ahead_us(&self) -> i64 {
        skew::common_offset_us(self.members.iter().map(|member| member.clock))
    }

    /// Whether a server's clock is so far behind the others that it would take right stamps for wrong ones.
    pub(super) fn is_slow(&self, id: NodeId) -> bool {
        self.member(id).is_some_and(|member| skew::is_slow(member.skew_us))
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
        let topology = |addresses: &[&str]| {
            let addresses: Vec<String> = addresses.iter().map(|&address| address.to_owned()).collect();
            Topology::first(&addresses, 1, 1000).expect("two servers")
        };
        let mut view = View::new(topology(&["valkey://a", "valkey://c"]), 0);
        for id in [0, 1] {
            view.hear(id, Heartbeat { run: 7, ..Heartbeat::default() }, 1, 1, 1);
        }
        let view = view.with(topology(&["valkey://a", "valkey://b", "valkey://c"]), 2);
        let runs: Vec<u64> = view.members().iter().map(|member| member.heartbeat.run).collect();
        assert_eq!(runs, [7, 0, 0]);
    }
}
