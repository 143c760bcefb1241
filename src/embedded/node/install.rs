//! The write path of a node: inserts, overwrites and removes entries and markers.
//! ```text
//!   a client write  ->  newer than the known one?  ->  a dot  --+
//!   an update, a delta, a repair  (replicate.rs)  --------------+-->  install: overwrite, or make room and insert
//! ```
//! Invariant: every write goes through `install`, which allocates all the memory that it needs before any change.

use super::admission::Admission;
use super::payload::{Parts, Payload};
use super::slot::{At, Entry, SLOT_BYTES, State};
use super::{Node, entry_bytes};
use crate::protocol::Written;
use crate::protocol::item::{Held, Item};
use crate::protocol::version_vector::{Dot, Incarnation, VersionVector};
use dcc_core::model::error::{Error, Need};
use dcc_core::model::hybrid_clock::was_of_clock;
use dcc_core::model::ids::PartitionId;
use dcc_core::model::key::Key;
use dcc_core::model::known::Known;
use dcc_core::model::lifetime::LIFETIME_BYTES;
use dcc_core::model::version::Version;
use dcc_core::model::write::{Condition, Write};

impl Node {
    /// Accepts a write under a new dot, unless an equal or newer version is known.
    pub(super) fn write(&mut self, write: &Write<'_>, force: bool) -> Result<Written, Error> {
        let partition_id = self.partition_of(write.key);
        let place = usize::from(self.places[usize::from(partition_id)]);
        let Some((_, partition)) = self.held.get(place) else {
            return Ok(Written::NotHeld);
        };
        // A marker lost here may have been newer, and another replica may still know that version.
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
            before = if self.memory.state(at) == State::Live {
                Known::Live(known)
            } else {
                Known::Marker(known)
            };
            if write.only.is_condition() && !write.only.holds(write.version, before.at(self.now_ms())) {
                return Ok(Written::Superseded);
            }
            if known > write.version {
                let may_supersede = write.version.may_supersede(known);
                return Ok(if may_supersede {
                    Written::Contested(known)
                } else {
                    Written::Superseded
                });
            }
            // Repeating a write is a no-op, unless its value was evicted: then the value is restored.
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
        let item = Item::of_write(
            write,
            Dot {
                incarnation: self.peer.incarnation,
                counter: 0,
            },
        );
        // Do not store an expired value or evict for it. It must still replace an older value, so store a ghost.
        let held = if item.version.lifetime.is_expired(self.now_ms()) {
            Held::Evicted
        } else {
            item.held
        };
        // Allocate everything before the first change.
        if !self.reserve(place, at, item.key, item.version, held) {
            let bytes = entry_bytes(item.key.bytes().len(), write.value_bytes());
            return Err(Error::OutOfMemory {
                what: Need::Entry,
                bytes,
            });
        }
        if may_be_old {
            self.fall_due(place);
        }
        let incarnation = self.peer.incarnation;
        let partition = &mut self.held[place].1;
        let dot = next_dot(incarnation, &partition.vector, &self.retired, partition_id);
        partition.vector.see(dot);
        let stable_upto = partition.stable_upto(incarnation);
        if !self.install(place, at, item.key, item.version, dot, held, (Admission::Write, true)) {
            self.mark(place, Item { dot, ..item }, Admission::Write);
        }
        self.keep_bound();
        Ok(Written::Accepted {
            dot,
            stable_upto,
            before,
            touches_due: self.are_touches_due(),
            epoch: self.epoch,
        })
    }

    /// The only function that creates entries and markers. `at` is the key's slot, if it holds an older version.
    /// `is_reserved` says that the caller has just called [`Node::reserve`] for this write.
    #[expect(clippy::too_many_arguments, reason = "one write: where, what, and how hard to try")]
    pub(super) fn install(
        &mut self,
        place: usize,
        at: Option<At>,
        key: Key<'_>,
        version: Version,
        dot: Dot,
        held: Held<'_>,
        (admission, is_reserved): (Admission, bool),
    ) -> bool {
        let (partition_id, partition) = &mut self.held[place];
        let partition_id = *partition_id;
        let name = dot;
        let dot = partition.shorten(dot);
        let lifetime_bytes = if version.lifetime.is_none() { 0 } else { LIFETIME_BYTES };
        let value_bytes = if let Held::Live(value) = held {
            value.bytes().len()
        } else {
            0
        };
        let bytes = Payload::bytes_for(key.bytes().len() + lifetime_bytes + value_bytes);
        let expires = version.lifetime.expires() && matches!(held, Held::Live(_));
        // An older version may have been read here since.
        let last_use = admission
            .last_use()
            .map(|time| at.map_or(time, |at| time.max(self.memory.last_use(at))));
        let entry = Entry {
            key,
            version,
            dot,
            held,
            last_use,
        };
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
            // The stored version is older, so it is removed even if the new one does not fit.
            self.remove(at);
        }
        // The old entry is gone, so the overwrite becomes an insert and needs its own reservation.
        if !self.memory.has_reserved() && !self.reserve(place, None, key, version, held) {
            return false;
        }
        let fits = match (admission, held) {
            (Admission::Write, _) => self.make_room(place, bytes, expires),
            (_, Held::Live(_)) => self.make_room_for_repair(place, bytes, expires, admission),
            _ => self.make_room_for_marker(place, bytes, admission),
        };
        let is_in = fits && self.memory.insert(&mut self.held[place].1.table, partition_id, entry);
        self.memory.unreserve();
        if is_in {
            self.touches.inserted_bytes = self.touches.inserted_bytes.saturating_add(SLOT_BYTES + bytes);
            self.tally_come(place, name, held);
            debug_assert!(
                self.memory.bytes_used() <= self.bytes_max,
                "the node exceeds its capacity"
            );
            self.trim_markers();
        }
        is_in
    }

    /// Whether a payload of this many bytes fits in place of the slot's current one.
    #[inline]
    pub(super) fn fits_at(&self, at: At, bytes: usize, expires: bool) -> bool {
        let old_bytes = self.memory.slot(at).payload_bytes();
        self.memory.bytes_used() + bytes + self.memory.expiry_growth_bytes(expires)
            <= self.bytes_for_entries() + old_bytes
    }

    /// Reserves memory for an entry or marker. Returns false, and changes nothing, if the allocation fails.
    #[inline(always)]
    pub(super) fn reserve(
        &mut self,
        place: usize,
        at: Option<At>,
        key: Key<'_>,
        version: Version,
        held: Held<'_>,
    ) -> bool {
        let lifetime = if version.lifetime.is_none() {
            None
        } else {
            Some(version.lifetime.to_bytes())
        };
        let value = if let Held::Live(value) = held {
            value.bytes()
        } else {
            &[]
        };
        let parts = Parts {
            key: key.bytes(),
            lifetime,
            value,
        };
        let expires = version.lifetime.expires() && matches!(held, Held::Live(_));
        let at = at.filter(|&at| self.fits_at(at, Payload::bytes_for(parts.len()), expires));
        self.memory.reserve(&self.held[place].1.table, at, &parts)
    }

    /// Adds a new item to the partition's tally, if it is live.
    #[inline(always)]
    pub(super) fn tally_come(&mut self, place: usize, dot: Dot, held: Held<'_>) {
        if matches!(held, Held::Live(_)) {
            self.held[place].1.tally.add(dot);
        }
    }

    /// Subtracts a slot from the partition's tally before it is removed or gets another dot.
    // Always inlined: a call would cost as much as the body.
    #[inline(always)]
    pub(super) fn tally_gone(&mut self, place: usize, at: At) {
        if self.memory.state(at) == State::Live {
            let partition = &mut self.held[place].1;
            partition.tally.remove(partition.lengthen(self.memory.dot(at)));
        }
    }

    /// Removes an entry or marker from memory.
    pub(super) fn remove(&mut self, at: At) {
        let place = usize::from(self.places[usize::from(self.memory.partition(at))]);
        self.tally_gone(place, at);
        self.memory.remove(&mut self.held[place].1.table, at);
        let places = &self.places;
        let held = &mut self.held;
        self.memory.close_gap(at, |partition| {
            &mut held[usize::from(places[usize::from(partition)])].1.table
        });
    }
}

/// The dot for this incarnation's next write in a partition. It is unique even if the node has released the partition
/// and holds it again.
pub(super) fn next_dot(
    incarnation: Incarnation,
    vector: &VersionVector,
    retired: &[(PartitionId, u64)],
    id: PartitionId,
) -> Dot {
    let retired = retired
        .iter()
        .find(|(retired, _)| *retired == id)
        .map_or(0, |&(_, last)| last);
    Dot {
        incarnation,
        counter: 1 + vector.last_of(incarnation).max(retired),
    }
}
