//! Backfill: how a replica with free space gets the entries that it counts as seen, but does not hold (rule 19).
//! ```text
//!   replica  backfill_request  its version vector, its free space, and the dots of its live entries
//!   peer     offer             its other live entries that fit, the most recently used first
//!   replica  backfill          stores them
//! ```
//! A pull cannot deliver these entries. For example, a full fallback refuses a value and still counts its dot as seen.
//! A node that pulls from the fallback joins that version vector, so no other replica sends it the value.
//!
//! A backfill takes free space, with two exceptions. A keeper evicts spare copies. And if the data has outgrown the
//! cache during an outage, nodes evict older entries for the spare copies that were given up.
//!
//! Invariant: a backfill takes entries only from a peer that has seen every write that the replica has seen, so it
//! brings back no removed or overwritten value.

use std::cmp::Reverse;

use super::Node;
use super::admission::Admission;
use super::eviction::entry_bytes;
use super::partition::{Backfill, PartitionIndex};
use super::payload::Payload;
use super::slot::{SlotId, State};
use crate::protocol::item::Items;
use crate::protocol::recency::UseTime;
use crate::protocol::version_vector::{Dot, VersionVector};
use dcc_model::ids::PartitionId;
use dcc_model::known::Known;
use dcc_model::lifetime::LIFETIME_BYTES;

/// A node with less than this part of its capacity free is full. Otherwise each `sync` would scan a full cache.
const ROOM_DIVISOR: usize = 1024;

/// What a replica has, and how much more it can take.
pub struct BackfillRequest {
    vector: VersionVector,
    /// The dots of its live entries, sorted.
    held: Vec<Dot>,
    free_bytes: u64,
}

/// A peer's entries that a replica lacks.
pub struct Offer {
    /// The entries.
    pub items: Items,
    vector: VersionVector,
    /// `Postponed` if an entry was left out for lack of space.
    state: Backfill,
}

impl Node {
    /// The partitions to backfill now: those in the state `upto`, or a more urgent one. They count as done until
    /// [`Node::request_backfill`] says otherwise.
    pub fn take_backfills(&mut self, upto: Backfill) -> Vec<PartitionId> {
        let mut taken = Vec::new();
        for partition in &mut self.partitions {
            if partition.backfill <= upto && partition.has_authority() {
                partition.backfill = Backfill::Done;
                taken.push(partition.id);
            }
        }
        taken
    }

    /// Records that a partition may lack entries.
    pub fn request_backfill(&mut self, id: PartitionId, backfill: Backfill) {
        if let Some(index) = self.index_of(id) {
            self.partitions[index].backfill = backfill.min(self.partitions[index].backfill);
        }
    }

    /// The request for a peer's offer. `None` if the node is full, or does not hold the partition.
    pub fn backfill_request(&self, id: PartitionId) -> Option<BackfillRequest> {
        let has_room = self.free_bytes() >= self.bytes_max / ROOM_DIVISOR && !self.is_at_entry_limit();
        let index = self.index_of(id)?;
        let free_bytes = if self.is_keeper(index) || self.may_lack_recent_copies() {
            self.bytes_max
        } else {
            has_room.then(|| self.free_bytes())?
        };
        let mut held: Vec<Dot> = self.live_dots(index).map(|(_, dot)| dot).collect();
        held.sort_unstable();

        Some(BackfillRequest {
            vector: self.partitions[index].vector.clone(),
            held,
            free_bytes: free_bytes as u64,
        })
    }

    /// The live entries that the requester has seen and lacks. `None` if this node must pull from it first.
    pub fn offer(&self, id: PartitionId, request: &BackfillRequest) -> Option<Offer> {
        let index = self.index_of(id)?;
        let vector = &self.partitions[index].vector;
        let mut offer = vector.covers(&request.vector).then(|| Offer {
            items: Items::default(),
            vector: vector.clone(),
            state: Backfill::Done,
        })?;

        let is_lacking =
            |&(_, dot): &(SlotId, Dot)| request.vector.contains(dot) && request.held.binary_search(&dot).is_err();
        let mut lacking: Vec<_> = self.live_dots(index).filter(is_lacking).collect();
        lacking.sort_unstable_by_key(|&(slot_id, dot)| (Reverse(self.memory.last_use(slot_id)), dot));

        let mut free_bytes = request.free_bytes;
        for (slot_id, _) in lacking {
            let item = self.item_at(index, slot_id);
            let bytes = entry_bytes(item.key.bytes().len(), item.content.value_bytes().len());
            if bytes <= free_bytes && offer.items.try_push(item, self.memory.last_use(slot_id)).is_ok() {
                free_bytes -= bytes;
            } else {
                offer.state = Backfill::Postponed;
            }
        }
        Some(offer)
    }

    /// Stores the offered entries that fit. Returns how many it stored, and whether more may be lacking.
    pub fn backfill(&mut self, id: PartitionId, offer: &Offer) -> (u64, Backfill) {
        // A write that arrived after the offer may be a remove, whose marker is gone already.
        let is_current = |&index: &PartitionIndex| offer.vector.covers(&self.partitions[index].vector);
        let Some(index) = self.index_of(id).filter(is_current) else {
            return (0, Backfill::Due);
        };

        let mut stored = 0;
        let mut state = offer.state;
        let threshold = self.eviction_threshold(index);
        for (item, last_use) in offer.items.with_last_uses() {
            let slot_id = self.memory.find(&self.partitions[index].table, item.key);
            // The version here can be older: a former replica may have offered its outdated value first.
            let is_outdated = slot_id.is_some_and(|slot_id| self.memory.version(slot_id) < item.version);
            let is_lacking =
                is_outdated || slot_id.is_none_or(|slot_id| self.known(slot_id) == Known::Marker(item.version));
            if !is_lacking || !item.content.is_live() || item.version.lifetime.is_expired(self.now_ms()) {
                continue;
            }

            // If the newer of two versions does not fit, an audit delivers it (rule 12).
            if is_outdated || self.partitions[index].may_be_old(item.version.timestamp) {
                self.schedule_full_audit(index);
            }

            // Check first: an install that does not fit would drop the key's ghost, and other markers.
            let bytes = Payload::bytes_for(item.key.bytes().len() + LIFETIME_BYTES + item.content.value_bytes().len());
            let expires = item.version.lifetime.expires();
            let evicts_before = if last_use >= threshold { last_use } else { UseTime::MIN };
            if !self.make_room_for_backfill(index, bytes, expires, evicts_before) {
                state = Backfill::Postponed;
                continue;
            }
            self.install_or_leave_marker(index, item, item.content, Admission::FreeSpace(last_use));
            stored += 1;
        }

        self.stats.repairs += stored;
        self.memory.merge_unsorted();
        self.account(index);
        self.enforce_capacity();
        (stored, state)
    }

    fn make_room_for_backfill(
        &mut self,
        index: PartitionIndex,
        bytes: usize,
        expires: bool,
        evicts_before: UseTime,
    ) -> bool {
        // Decide once: an eviction may change the answer, and must still lead to the entry.
        let evicts_older = self.may_lack_recent_copies();

        while self.is_at_entry_limit() || !self.fits_below(self.bytes_for_repair(index), index, bytes, expires) {
            if !evicts_older && !self.is_keeper(index) {
                return false;
            }
            if self.reclaim_first() || self.sweep_slot().is_some() {
                continue;
            }

            // An eviction that does not lead to the entry would only cost a copy.
            let limit = self.bytes_for_repair(index);
            let is_enough = |freed_bytes| self.fits_below(limit + freed_bytes, index, bytes, expires);
            let has_freed = if evicts_older {
                self.older_bytes_so_far(evicts_before).any(is_enough) && self.evict_for_repair(index, evicts_before)
            } else {
                self.spare_bytes_so_far().any(is_enough) && self.free_spare_copy()
            };
            if !has_freed {
                return false;
            }
        }
        true
    }

    /// The running total of the bytes that evicting the entries used before this time is sure to free, in LRU order.
    fn older_bytes_so_far(&self, used_before: UseTime) -> impl Iterator<Item = usize> {
        let is_older = move |&slot_id: &SlotId| self.memory.last_use(slot_id) < used_before;
        let older = self.memory.oldest_first(State::Live).take_while(is_older);

        older.scan(0, |total, slot_id| {
            *total += self.bytes_freed_by_evicting(slot_id);
            Some(*total)
        })
    }

    fn live_dots(&self, index: PartitionIndex) -> impl Iterator<Item = (SlotId, Dot)> + '_ {
        let partition = &self.partitions[index];
        let is_live = |&&slot_id: &&SlotId| self.memory.state(slot_id) == State::Live;
        let with_dot = |&slot_id: &SlotId| (slot_id, partition.decode_dot(self.memory.dot(slot_id)));
        partition.table.iter().filter(is_live).map(with_dot)
    }
}
