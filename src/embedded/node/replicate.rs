//! Replication on a node: which items it accepts from its peers, and what it replies.
//! ```text
//!   an item arrives          its dot is in the vector  ->  ignored: seen before, perhaps evicted since
//!        |                   older than the local one  ->  dropped; the reply carries the newer version
//!        |                   the same version          ->  the local item stays
//!        v                   newer                     ->  installed, or kept as a marker
//!   Update: a client write, may evict                 Delta: repair, evicts only less recently used entries
//! ```
//! Invariant: gossip never restores an entry that was evicted here, and nothing restores a removed one. A key that may
//! have been removed is treated as removed: a miss, never a stale value.

use super::Node;
use super::admission::Admission;
use super::install::next_dot;
use super::slot::{At, State};
use super::unsettled::Sender;
use crate::protocol::item::{Held, Item, Items};
use crate::protocol::recency::UseTime;
use crate::protocol::version_vector::{Dot, VersionVector};
use crate::protocol::{Peer, Reply};
use dcc_core::model::ids::PartitionId;
use dcc_core::model::key::Key;
use dcc_core::model::known::Known;
use dcc_core::model::node_set::NodeSet;

/// With more gaps than this, commit notices are ignored; gossip closes all the gaps later. A thread that is descheduled
/// for 4 ms between a write and its commit notice lets others commit a hundred writes in its partition.
const GAPS_MAX: usize = 512;

/// The sender of a message, and its membership epoch.
pub(super) type Heard = (Peer, u64);

impl Node {
    /// Handles a write that a coordinator replicates.
    pub(super) fn update(
        &mut self,
        (from, epoch): Heard,
        item: Item<'_>,
        stable_upto: u64,
        last_use: Option<UseTime>,
    ) -> Reply {
        // An incarnation that is not a known peer has ended or is not announced yet. Its writes arrive by gossip.
        let Some(place) = self
            .place(self.partition_of(item.key))
            .filter(|&place| self.is_peer(place, from))
        else {
            return Reply::Unknown;
        };
        // The update may date from an earlier period in which this node held the partition. By now every replica may
        // have dropped the versions that superseded it.
        if epoch < self.held[place].1.since() {
            return Reply::Unknown;
        }
        self.held[place].1.stable.see_upto(from.incarnation, stable_upto);
        let admission = last_use.map_or(Admission::Write, |time| {
            Admission::of_repair(time, self.eviction_threshold(place))
        });
        let received = self.receive_update(place, from, item, admission);
        if admission != Admission::Write {
            self.memory.merge_unsorted();
        }
        self.account(place);
        self.forget_stable(2);
        self.keep_bound();
        let all_stable = self.held[place].1.is_stable_but_for(from.incarnation);
        match received {
            Received::Older => Reply::Seen {
                before: Known::Nothing,
                all_stable,
                newer: self.known_items(item.key),
            },
            Received::Taken { before } => Reply::Seen {
                before,
                all_stable,
                newer: None,
            },
        }
    }

    fn receive_update(&mut self, place: usize, from: Peer, item: Item<'_>, admission: Admission) -> Received {
        if self.held[place].1.vector.has(item.dot) {
            // A repair that arrived first and did not fit has left a ghost. The client's write itself may evict to make
            // room, so apply it. A stable ghost may have had another cause, which no longer applies: keep that one.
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
        self.receive(place, item, Via::Update(from), admission)
    }

    /// Gives a stored item a new dot of this incarnation, so that it replicates like a new write. Used when a peer
    /// sends an older version although it may have seen the newer one: that peer has dropped it, and others may have
    /// too.
    pub(super) fn redot(&mut self, place: usize, at: At) {
        let (id, partition) = &mut self.held[place];
        let dot = next_dot(self.peer.incarnation, &partition.vector, &self.retired, *id);
        partition.vector.see(dot);
        self.rename(place, at, dot);
        self.account(place);
    }

    /// Changes the dot of a slot.
    pub(super) fn rename(&mut self, place: usize, at: At, dot: Dot) {
        self.tally_gone(place, at);
        let partition = &mut self.held[place].1;
        self.memory.set_dot(at, partition.shorten(dot));
        if self.memory.state(at) == State::Live {
            partition.tally.add(dot);
        }
    }

    /// Marks one of this node's dots as stable, if `seen_by` includes every peer.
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

    /// Drops ghosts that have become stable, checking at most `looked_at` of the oldest.
    #[inline(always)]
    pub(super) fn forget_stable(&mut self, looked_at: usize) {
        for _ in 0..looked_at {
            let Some(at) = self.memory.oldest(State::Evicted) else {
                return;
            };
            let partition = self.partition_at(at);
            if !partition.is_stable(partition.lengthen(self.memory.dot(at))) {
                return;
            }
            self.forget(at);
        }
    }

    /// Installs or rejects an item whose dot is new here.
    pub(super) fn receive(&mut self, place: usize, item: Item<'_>, via: Via<'_>, admission: Admission) -> Received {
        let at = self.memory.find(&self.held[place].1.table, item.key);
        let state = at.map(|at| self.memory.state(at));
        let before = at.map_or(Known::Nothing, |at| self.known(at));
        if let Some(at) = at {
            let known = self.memory.version(at);
            let revives = state == Some(State::Evicted) && via.is_update();
            if known > item.version {
                let named = self.held[place].1.lengthen(self.memory.dot(at));
                let is_forgotten = match via {
                    // If the same coordinator accepted the local version later, it did so knowing this one.
                    Via::Update(_) => named.incarnation != item.dot.incarnation || named.counter < item.dot.counter,
                    // If the responder has not seen the local version, it will pull it.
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
        // Do not store an expired value, or evict for it.
        let is_unfit = may_be_removed || item.version.lifetime.is_expired(self.now_ms());
        let held = if is_unfit && matches!(item.held, Held::Live(_)) {
            Held::Evicted
        } else {
            item.held
        };
        // Another replica may hold the version that was lost here, and the sender may never connect to it.
        if may_be_old && matches!(held, Held::Live(_)) {
            self.fall_due(place);
        }
        self.stats.repairs += u64::from(admission != Admission::Write);
        self.install_or_mark(place, item, held, admission);
        Received::Taken { before }
    }

    /// Installs an item, or its marker if the item does not fit.
    pub(super) fn install_or_mark(&mut self, place: usize, item: Item<'_>, held: Held<'_>, admission: Admission) {
        let at = self.memory.find(&self.held[place].1.table, item.key);
        let is_stable = self.held[place].1.is_stable(item.dot);
        // A stable ghost matters only if it replaces an older version.
        if held == Held::Evicted && is_stable && at.is_none() {
            return;
        }
        if !self.install(place, at, item.key, item.version, item.dot, held, (admission, false)) {
            self.stats.refused += u64::from(matches!(held, Held::Live(_)));
            self.mark(place, Item { held, ..item }, admission);
        }
    }

    /// Stores the marker of an item that did not fit. If the marker does not fit either, records it as lost.
    pub(super) fn mark(&mut self, place: usize, item: Item<'_>, admission: Admission) {
        let at = self.memory.find(&self.held[place].1.table, item.key);
        let marker = if matches!(item.held, Held::Live(_)) {
            Held::Evicted
        } else {
            item.held
        };
        if self.held[place].1.is_stable(item.dot) && marker == Held::Evicted {
            return;
        }
        if !self.install(place, at, item.key, item.version, item.dot, marker, (admission, false)) {
            self.held[place].1.lose(item.dot, item.version.timestamp);
            self.stats.markers_lost += 1;
            self.account(place);
        }
    }

    /// Applies items from another replica that are newer than a write which this node received. They overwrite older
    /// live values at once; everything else is left to anti-entropy.
    pub(super) fn repair(&mut self, items: &Items) {
        for (item, last_use) in items.with_last_uses() {
            let Some(place) = self.place(self.partition_of(item.key)) else {
                continue;
            };
            let at = self.memory.find(&self.held[place].1.table, item.key);
            // Only an older live value proves that the item is new. A marker may postdate a dropped newer version.
            if !at.is_some_and(|at| self.memory.state(at) == State::Live && self.memory.version(at) < item.version) {
                continue;
            }
            let (id, partition) = &mut self.held[place];
            let low = partition.may_be_old(item.version.timestamp);
            // Issue a local dot: the item's own may belong to a closed incarnation, whose dots all count as seen.
            let dot = next_dot(self.peer.incarnation, &partition.vector, &self.retired, *id);
            partition.vector.see(dot);
            let item = Item { dot, ..item };
            let is_unfit = low || item.version.lifetime.is_expired(self.now_ms());
            let held = if matches!(item.held, Held::Live(_)) && is_unfit {
                Held::Evicted
            } else {
                item.held
            };
            self.stats.fixes += 1;
            self.install_or_mark(
                place,
                item,
                held,
                Admission::of_repair(last_use, self.eviction_threshold(place)),
            );
            self.memory.merge_unsorted();
            self.account(place);
        }
        self.keep_bound();
    }

    /// The key's entry or marker, as a message.
    fn known_items(&self, key: Key<'_>) -> Option<Box<Items>> {
        let place = self.place(self.partition_of(key))?;
        let at = self.memory.find(&self.held[place].1.table, key)?;
        let item = self.item_at(place, at);

        let mut items = Items::default();
        if items.try_push(item, self.memory.last_use(at)).is_err() {
            // There is no memory to copy the value. Reporting the newer version is what matters.
            let held = if item.held == Held::Removed {
                Held::Removed
            } else {
                Held::Evicted
            };
            items.push(Item { held, ..item });
        }
        Some(Box::new(items))
    }

    pub(super) fn item_at(&self, place: usize, at: u32) -> Item<'_> {
        let key = Key::stored(self.memory.key(at));
        let dot = self.held[place].1.lengthen(self.memory.dot(at));
        let version = self.memory.version(at);
        // An expired value is not sent. Its version still is, so that no older value takes its place.
        let is_expired = version.lifetime.is_expired(self.now_ms());
        let held = if is_expired {
            Held::Evicted
        } else {
            self.memory.held(at)
        };
        Item {
            key,
            version,
            dot,
            held,
        }
    }
}

/// How an item arrived.
#[derive(Clone, Copy)]
pub(super) enum Via<'a> {
    /// From the coordinator of a client write.
    Update(Peer),
    /// In the reply to a pull, with the responder's version vector.
    Delta(&'a VersionVector),
}

impl Via<'_> {
    const fn is_update(self) -> bool {
        matches!(self, Self::Update(_))
    }
}

/// The outcome of receiving an item.
pub(super) enum Received {
    /// A newer version is known.
    Older,
    /// The item was stored, or was already known.
    Taken {
        /// The key's previous state.
        before: Known,
    },
}
