//! ```text
//!   a user's write  ->  newer than what is known?  ->  a dot  --+
//!   an update, a pull's answer, a repair  (replicate.rs)  ------+-->  install: replace, or make room and insert
//! ```
//! How an entry or a marker gets into a node's memory, and out of it.
//!
//! Promise: there is this one way in. It first has all the memory that it needs, and only then changes anything.

use super::payload::{Parts, Payload};
use super::room::Room;
use super::slot::{At, Entry, State};
use super::{Node, entry_bytes};
use crate::embedded::protocol::Written;
use crate::embedded::protocol::item::{Held, Item};
use crate::embedded::protocol::recency::RecencyHint;
use crate::embedded::protocol::version_vector::{Dot, Incarnation, VersionVector};
use crate::model::error::{Error, Need};
use crate::model::hybrid_clock::was_of_clock;
use crate::model::ids::PartitionId;
use crate::model::key::Key;
use crate::model::known::Known;
use crate::model::lifetime::LIFETIME_BYTES;
use crate::model::version::Version;
use crate::model::write::{Condition, Write};

impl Node {
    /// Accepts a write under a new dot, unless something as new is known.
    pub(super) fn write(&mut self, write: &Write<'_>, force: bool) -> Result<Written, Error> {
        let partition_id = self.partition_of(write.key);
        let place = usize::from(self.places[usize::from(partition_id)]);
        let Some((_, partition)) = self.held.get(place) else { return Ok(Written::NotHeld) };
        // What was lost here may have been newer: somebody else may know.
        let may_be_old = partition.may_be_old(write.version.timestamp);
        if (!partition.has_authority() || may_be_old) && !force {
            return Ok(Written::Unsynced);
        }
        let timestamp = write.version.timestamp;
        if timestamp <= self.cleared && was_of_clock(timestamp) && write.only != Condition::Copy {
            return Ok(Written::Superseded);
        }
        let at = self.memory.find(&partition.table, write.key);
        let mut before = Known::Nothing;
        if let Some(at) = at {
            let known = self.memory.version(at);
            before = if self.memory.state(at) == State::Live { Known::Live(known) } else { Known::Marker(known) };
            if write.only.is_condition() && !write.only.holds(write.version, before.at(self.now_ms())) {
                return Ok(Written::Superseded);
            }
            if known > write.version {
                let may_supersede = write.version.may_supersede(known);
                return Ok(if may_supersede { Written::Contested(known) } else { Written::Superseded });
            }
            // The same write again changes nothing, but one whose value was evicted brings it back.
            if known == write.version && self.memory.state(at) != State::Evicted {
                let partition = &self.held[place].1;
                let stable_upto = partition.stable_upto(self.peer.incarnation);
                return Ok(Written::Same {
                    dot: partition.lengthen(self.memory.dot(at)),
                    stable_upto,
                    epoch: self.epoch,
                });
            }
        }
        self.check_fits(write)?;
        let item = write.item(Dot { incarnation: self.peer.incarnation, counter: 0 });
        // Nobody needs an expired value, and nothing is evicted for it. But an older value must not stay in its place.
        let held = if item.version.lifetime.is_expired(self.now_ms()) { Held::Evicted } else { item.held };
        // All memory is had before anything is changed.
        if !self.reserve(place, at, item.key, item.version, held) {
            let bytes = entry_bytes(item.key.bytes().len(), write.value_bytes());
            return Err(Error::OutOfMemory { what: Need::Entry, bytes });
        }
        if may_be_old {
            self.fall_due(place);
        }
        let incarnation = self.peer.incarnation;
        let partition = &mut self.held[place].1;
        let dot = next_dot(incarnation, &partition.vector, &self.retired, partition_id);
        partition.vector.see(dot);
        let stable_upto = partition.stable_upto(incarnation);
        let recency = std::mem::replace(&mut partition.recency, RecencyHint::NONE);
        if !self.install(place, at, item.key, item.version, dot, held, (Room::ByEvicting, true)) {
            self.mark(place, Item { dot, ..item }, Room::ByEvicting);
        }
        self.keep_bound();
        Ok(Written::Accepted { dot, stable_upto, before, recency, epoch: self.epoch })
    }

    /// The one place where entries and markers are made. `at` is where the key is now, at an older version;
    /// `is_reserved` when [`Node::reserve`] was asked for it just now.
    #[expect(clippy::too_many_arguments, reason = "one write: where, what, and how hard to try")]
    pub(super) fn install(
        &mut self,
        place: usize,
        at: Option<At>,
        key: Key<'_>,
        version: Version,
        dot: Dot,
        held: Held<'_>,
        (room, is_reserved): (Room, bool),
    ) -> bool {
        let (partition_id, partition) = &mut self.held[place];
        let (partition_id, is_stable) = (*partition_id, partition.is_stable(dot));
        let (name, dot) = (dot, partition.shorten(dot));
        let lifetime_bytes = if version.lifetime.is_none() { 0 } else { LIFETIME_BYTES };
        let value_bytes = if let Held::Live(value) = held { value.bytes().len() } else { 0 };
        let bytes = Payload::bytes_for(key.bytes().len() + lifetime_bytes + value_bytes);
        let expires = version.lifetime.expires() && matches!(held, Held::Live(_));
        let entry = Entry { key, version, dot, held };
        self.account(place);
        let has_memory = is_reserved || self.reserve(place, at, key, version, held);
        if let Some(at) = at {
            if has_memory && self.fits_at(at, bytes, expires) {
                self.tally_gone(place, at);
                self.memory.replace(at, partition_id, entry);
                self.memory.unreserve();
                self.tally_come(place, name, held);
                self.trim_markers();
                return true;
            }
            // What is here is older: it goes in any case.
            self.remove(at);
        }
        // What was to be written over another is to be inserted, now that it is gone.
        if !self.memory.has_reserved() && !self.reserve(place, None, key, version, held) {
            return false;
        }
        let fits = match room {
            Room::ByEvicting => self.make_room(place, bytes, expires),
            // A marker may take of the reserve, but not all of it.
            Room::Free if !matches!(held, Held::Live(_)) => {
                self.fits_below(self.bytes_max.midpoint(self.bytes_soft()), place, bytes, expires)
            }
            // Free space is left for the markers of what finds no room. What is stable will need none.
            Room::Free => loop {
                let kept = if is_stable { 0 } else { self.marker_bytes_max() - self.memory.marker_bytes() };
                let fits = self.fits_below(self.bytes_for_entries(), place, bytes + kept, expires);
                if fits || !self.reclaim_first() {
                    break fits;
                }
            },
        };
        let is_in = fits && self.memory.insert(&mut self.held[place].1.table, partition_id, entry, room == Room::Free);
        self.memory.unreserve();
        if is_in {
            self.tally_come(place, name, held);
            debug_assert!(self.memory.bytes_used() <= self.bytes_max, "more bytes are used than the node has");
            self.trim_markers();
        }
        is_in
    }

    /// Whether this many bytes fit in place of what is in a slot.
    #[inline]
    pub(super) fn fits_at(&self, at: At, bytes: usize, expires: bool) -> bool {
        let old_bytes = self.memory.slot(at).payload_bytes();
        self.memory.bytes_used() + bytes + self.memory.expiry_growth_bytes(expires)
            <= self.bytes_for_entries() + old_bytes
    }

    /// Reserves the memory that an entry or marker needs. False when there is none, and then nothing changed.
    #[inline(always)]
    pub(super) fn reserve(
        &mut self,
        place: usize,
        at: Option<At>,
        key: Key<'_>,
        version: Version,
        held: Held<'_>,
    ) -> bool {
        let lifetime = if version.lifetime.is_none() { None } else { Some(version.lifetime.to_bytes()) };
        let value = if let Held::Live(value) = held { value.bytes() } else { &[] };
        let parts = Parts { key: key.bytes(), lifetime, value };
        let expires = version.lifetime.expires() && matches!(held, Held::Live(_));
        let at = at.filter(|&at| self.fits_at(at, Payload::bytes_for(parts.len()), expires));
        self.memory.reserve(&self.held[place].1.table, at, &parts)
    }

    /// An entry or marker was made.
    #[inline(always)]
    pub(super) fn tally_come(&mut self, place: usize, dot: Dot, held: Held<'_>) {
        if matches!(held, Held::Live(_)) {
            self.held[place].1.tally.add(dot);
        }
    }

    /// What is in a slot of a partition goes, or gets another dot.
    // Into its callers: a call takes as long as what it does.
    #[inline(always)]
    pub(super) fn tally_gone(&mut self, place: usize, at: At) {
        if self.memory.state(at) == State::Live {
            let partition = &mut self.held[place].1;
            partition.tally.remove(partition.lengthen(self.memory.dot(at)));
        }
    }

    /// Takes an entry or marker out of memory.
    pub(super) fn remove(&mut self, at: At) {
        let place = usize::from(self.places[usize::from(self.memory.partition(at))]);
        self.tally_gone(place, at);
        self.memory.remove(&mut self.held[place].1.table, at);
        let (places, held) = (&self.places, &mut self.held);
        self.memory.close_gap(at, |partition| &mut held[usize::from(places[usize::from(partition)])].1.table);
    }
}

/// The dot of the next write that this incarnation accepts in a partition. It was never given before, also not when the
/// partition was held before.
pub(super) fn next_dot(
    incarnation: Incarnation,
    vector: &VersionVector,
    retired: &[(PartitionId, u64)],
    id: PartitionId,
) -> Dot {
    let retired = retired.iter().find(|(retired, _)| *retired == id).map_or(0, |&(_, last)| last);
    Dot { incarnation, counter: 1 + vector.last_of(incarnation).max(retired) }
}
