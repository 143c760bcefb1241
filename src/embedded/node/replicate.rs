//! ```text
//!   an item arrives          its dot is in the vector  ->  ignored: seen before, perhaps evicted since
//!        |                   older than what is known  ->  dropped, and answered with what is newer
//!        |                   the same version          ->  what is here stays
//!        v                   newer                     ->  installed, or kept as a marker
//!   Update: a user's write, may evict                 Delta: repair, takes free space only
//! ```
//! How a node takes part in replication: what it accepts from others, and what it tells them.
//!
//! Promise: what was evicted here does not come back by repair, what was removed does not come back at all, and when it
//! is not known whether something was removed, it is treated as if it had been: a miss, never a stale value.

use super::Node;
use super::install::next_dot;
use super::room::Room;
use super::slot::{At, State};
use super::unsettled::Sender;
use crate::embedded::protocol::item::{Held, Item, Items};
use crate::embedded::protocol::recency::RecencyHint;
use crate::embedded::protocol::version_vector::{Dot, VersionVector};
use crate::embedded::protocol::{Peer, Reply};
use crate::model::ids::PartitionId;
use crate::model::key::Key;
use crate::model::known::Known;
use crate::model::node_set::NodeSet;

/// With more gaps than this, a commit notice is not noted: gossip will tell, and close them all. When a thread is
/// stopped for a time slice of 4 ms between a write and its commit notice, others commit a hundred writes of its
/// partition.
const GAPS_MAX: usize = 512;

/// Who said something, and which change of the membership was the last it knew of.
pub(super) type Heard = (Peer, u64);

impl Node {
    /// A coordinator passes a write on.
    pub(super) fn update(&mut self, (from, epoch): Heard, item: Item<'_>, stable_upto: u64) -> Reply {
        // An incarnation that this node does not know as a peer's is over, or not yet introduced: its writes come by
        // gossip.
        let Some(place) = self.place(self.partition_of(item.key)).filter(|&place| self.is_peer(place, from)) else {
            return Reply::Unknown;
        };
        // It may be from an earlier time when this node held the partition: by now all may have forgotten what was
        // newer then.
        if epoch < self.held[place].1.since() {
            return Reply::Unknown;
        }
        self.held[place].1.stable.see_upto(from.incarnation, stable_upto);
        let received = self.receive_update(place, from, item);
        self.account(place);
        self.forget_stable(2);
        self.keep_bound();
        let all_stable = self.held[place].1.is_stable_but_for(from.incarnation);
        match received {
            Received::Older => Reply::Seen { before: Known::Nothing, all_stable, newer: self.known_items(item.key) },
            Received::Taken { before } => Reply::Seen { before, all_stable, newer: None },
        }
    }

    fn receive_update(&mut self, place: usize, from: Peer, item: Item<'_>) -> Received {
        if self.held[place].1.vector.has(item.dot) {
            // A repair that was quicker, and found no room, has left a ghost. The user's write itself may evict to have
            // room for its value. If all have seen the ghost, it may be there for another reason, which is over: then
            // it stays.
            let partition = &self.held[place].1;
            let is_marked = !partition.is_maybe_stale()
                && !partition.is_stable(item.dot)
                && self.memory.find(&self.held[place].1.table, item.key).is_some_and(|at| {
                    self.memory.state(at) == State::Evicted && partition.lengthen(self.memory.dot(at)) == item.dot
                });
            if !is_marked {
                return Received::Taken { before: Known::Nothing };
            }
        }
        self.held[place].1.vector.see(item.dot);
        self.receive(place, item, Via::Update(from))
    }

    /// A peer sent an older version than what is known here, though it may have seen the newer one: so it has forgotten
    /// that, and others may have, too. What is known here gets a new dot of this incarnation, and spreads like a new
    /// write.
    pub(super) fn redot(&mut self, place: usize, at: At) {
        let (id, partition) = &mut self.held[place];
        let dot = next_dot(self.peer.incarnation, &partition.vector, &self.retired, *id);
        partition.vector.see(dot);
        self.rename(place, at, dot);
        self.account(place);
    }

    /// Gives what is in a slot another dot.
    pub(super) fn rename(&mut self, place: usize, at: At, dot: Dot) {
        self.tally_gone(place, at);
        let partition = &mut self.held[place].1;
        self.memory.set_dot(at, partition.shorten(dot));
        if self.memory.state(at) == State::Live {
            partition.tally.add(dot);
        }
    }

    /// What was read here lately, to be told to a partner. Told once: what is read often comes up again.
    pub(super) fn recency(&mut self, partitions: &[PartitionId]) -> Vec<(PartitionId, RecencyHint)> {
        let take = |&id: &PartitionId| {
            let place = self.place(id)?;
            let recency = std::mem::replace(&mut self.held[place].1.recency, RecencyHint::NONE);
            (!recency.is_empty()).then_some((id, recency))
        };
        partitions.iter().filter_map(take).collect()
    }

    /// Keys were read at a partner: they are used here too, so that this copy keeps what is read when it takes over.
    #[inline(always)]
    pub(super) fn promote(&mut self, partition: PartitionId, recency: &RecencyHint) {
        let Some(place) = self.place(partition).filter(|_| !recency.is_empty()) else { return };
        for half in recency.iter() {
            let at = self.memory.find_half(&self.held[place].1.table, half);
            if let Some(at) = at.filter(|&at| self.memory.state(at) == State::Live) {
                self.memory.promote(at);
            }
        }
    }

    /// Every peer has seen a dot of mine, if `seen_by` names all of them.
    pub(super) fn note_commit(&mut self, partition: PartitionId, dot: Dot, seen_by: NodeSet) {
        let Some(place) = self.place(partition) else { return };
        let partition = &mut self.held[place].1;
        if partition.peers().difference(seen_by).is_empty() && partition.stable.gaps() < GAPS_MAX {
            partition.stable.see(dot);
            self.account(place);
            self.forget_stable(2);
            self.keep_bound();
        }
    }

    /// Forgets ghosts that have become stable, looking at this many of the oldest.
    #[inline(always)]
    pub(super) fn forget_stable(&mut self, looked_at: usize) {
        for _ in 0..looked_at {
            let Some(at) = self.memory.oldest(State::Evicted) else { return };
            let partition = self.partition_at(at);
            if !partition.is_stable(partition.lengthen(self.memory.dot(at))) {
                return;
            }
            self.forget(at);
        }
    }

    /// Decides what becomes of an item whose dot is new here.
    pub(super) fn receive(&mut self, place: usize, item: Item<'_>, via: Via<'_>) -> Received {
        let at = self.memory.find(&self.held[place].1.table, item.key);
        let state = at.map(|at| self.memory.state(at));
        let before = at.map_or(Known::Nothing, |at| self.known(at));
        if let Some(at) = at {
            let known = self.memory.version(at);
            let revives = state == Some(State::Evicted) && via.is_update();
            if known > item.version {
                let named = self.held[place].1.lengthen(self.memory.dot(at));
                let is_forgotten = match via {
                    // What its coordinator accepted later, it accepted knowing this version.
                    Via::Update(_) => named.incarnation != item.dot.incarnation || named.counter < item.dot.counter,
                    // If the answerer has not seen it, it will pull it.
                    Via::Delta(vector) => vector.has(named),
                };
                if is_forgotten {
                    self.redot(place, at);
                }
                return Received::Older;
            }
            if known == item.version && !revives {
                // A second dot of the same write: a peer that has not seen this dot may hold something older.
                self.rename(place, at, item.dot);
                self.tidy_names(place);
                self.account(place);
                return Received::Taken { before: Known::Nothing };
            }
        }
        let was_live = state == Some(State::Live);
        let partition = &self.held[place].1;
        let sender = match via {
            Via::Update(from) => Sender::Peer(from.node),
            Via::Delta(vector) => Sender::VersionVector(vector),
        };
        let may_be_old = partition.may_be_old(item.version.timestamp);
        let may_be_removed = !was_live && may_be_old && !partition.knows_lost(sender);
        // Nobody needs an expired value, and nothing is evicted for it.
        let is_unfit = may_be_removed || item.version.lifetime.is_expired(self.now_ms());
        let held = if is_unfit && matches!(item.held, Held::Live(_)) { Held::Evicted } else { item.held };
        // Another owner may hold what was lost here. The sender may stay away, and never find that out.
        if may_be_old && matches!(held, Held::Live(_)) {
            self.fall_due(place);
        }
        self.stats.repairs += u64::from(matches!(via, Via::Delta(_)));
        self.install_or_mark(place, item, held, via.room());
        Received::Taken { before }
    }

    /// Installs an item; if there is no room, a marker of it.
    pub(super) fn install_or_mark(&mut self, place: usize, item: Item<'_>, held: Held<'_>, room: Room) {
        let at = self.memory.find(&self.held[place].1.table, item.key);
        let is_stable = self.held[place].1.is_stable(item.dot);
        // A stable ghost that arrives is news only if something older is here.
        if held == Held::Evicted && is_stable && at.is_none() {
            return;
        }
        if !self.install(place, at, item.key, item.version, item.dot, held, (room, false)) {
            self.stats.refused += u64::from(matches!(held, Held::Live(_)));
            self.mark(place, Item { held, ..item }, room);
        }
    }

    /// Keeps a marker of an item that found no room; if there is none for that either, remembers that it is lost.
    pub(super) fn mark(&mut self, place: usize, item: Item<'_>, room: Room) {
        let at = self.memory.find(&self.held[place].1.table, item.key);
        let marker = if matches!(item.held, Held::Live(_)) { Held::Evicted } else { item.held };
        if self.held[place].1.is_stable(item.dot) && marker == Held::Evicted {
            return;
        }
        if !self.install(place, at, item.key, item.version, item.dot, marker, (room, false)) {
            self.held[place].1.lose(item.dot, item.version.timestamp);
            self.stats.markers_lost += 1;
            self.account(place);
        }
    }

    /// Another owner knew these items, which are newer than what this node was sent. They replace older values at
    /// once; all else is left to anti-entropy.
    pub(super) fn repair(&mut self, items: &Items) {
        for item in items.iter() {
            let Some(place) = self.place(self.partition_of(item.key)) else { continue };
            let at = self.memory.find(&self.held[place].1.table, item.key);
            // Only a value tells that this is news. A marker may have come after a newer version was forgotten.
            if !at.is_some_and(|at| self.memory.state(at) == State::Live && self.memory.version(at) < item.version) {
                continue;
            }
            let (id, partition) = &mut self.held[place];
            let low = partition.may_be_old(item.version.timestamp);
            // It gets a dot of this incarnation: the one it came with may be of an ended incarnation that counts as
            // seen whole.
            let dot = next_dot(self.peer.incarnation, &partition.vector, &self.retired, *id);
            partition.vector.see(dot);
            let item = Item { dot, ..item };
            let is_unfit = low || item.version.lifetime.is_expired(self.now_ms());
            let held = if matches!(item.held, Held::Live(_)) && is_unfit { Held::Evicted } else { item.held };
            self.stats.fixes += 1;
            self.install_or_mark(place, item, held, Room::Free);
            self.account(place);
        }
        self.keep_bound();
    }

    /// What is known of a key, as a message.
    fn known_items(&self, key: Key<'_>) -> Option<Box<Items>> {
        let item = self.known_item(key)?;
        let mut items = Items::default();
        if items.try_push(item).is_err() {
            // There is no memory for the value. What matters is to say that it is newer.
            let held = if item.held == Held::Removed { Held::Removed } else { Held::Evicted };
            items.push(Item { held, ..item });
        }
        Some(Box::new(items))
    }

    fn known_item(&self, key: Key<'_>) -> Option<Item<'_>> {
        let place = self.place(self.partition_of(key))?;
        let at = self.memory.find(&self.held[place].1.table, key)?;
        Some(self.item_at(place, at))
    }

    pub(super) fn item_at(&self, place: usize, at: u32) -> Item<'_> {
        let key = Key::stored(self.memory.key(at));
        let dot = self.held[place].1.lengthen(self.memory.dot(at));
        let version = self.memory.version(at);
        // An expired value stays here. But all must hear of its version, so that nothing older takes its place.
        let is_expired = version.lifetime.is_expired(self.now_ms());
        let held = if is_expired { Held::Evicted } else { self.memory.held(at) };
        Item { key, version, dot, held }
    }
}

/// How an item came.
#[derive(Clone, Copy)]
pub(super) enum Via<'a> {
    /// From the coordinator of a user's write.
    Update(Peer),
    /// In the answer to a pull, with the answerer's vector.
    Delta(&'a VersionVector),
}

impl Via<'_> {
    const fn is_update(self) -> bool {
        matches!(self, Self::Update(_))
    }

    const fn room(self) -> Room {
        if self.is_update() { Room::ByEvicting } else { Room::Free }
    }
}

/// What became of an item.
pub(super) enum Received {
    /// Something newer is known.
    Older,
    /// It is in memory, or known already.
    Taken {
        /// What was known before.
        before: Known,
    },
}
