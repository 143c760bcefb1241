//! Spare copies: what a node evicts while the cache's data fits, but other nodes are down (rule 4).
//!
//! With d nodes down, R - 1 - d more may fail. So the first R - d live replicas of a partition are its *keepers*. They
//! are home nodes, and have room for it. All other copies are spare.
//! ```text
//!   a write, metadata, a keeper's repair  ->  evicts the oldest spare copy
//!   any other repair                      ->  evicts spare copies that were used before its entry
//! ```
//!
//! Invariant: a keeper's entries stay. A failure makes no new keeper, and a recovery's backfill fills the new ones.

use super::Node;
use super::partition::{Backfill, PartitionIndex, Role};
use super::payload::Payload;
use super::slot::{NONE, SlotId, State};
use crate::protocol::recency::UseTime;
use dcc_model::ids::PartitionId;
use dcc_model::internal_key::is_lock;
use dcc_model::lifetime::LIFETIME_BYTES;

/// The last entry that a search of the LRU list has passed over. To begin at the oldest entry each time would take
/// quadratic time.
#[derive(Clone, Copy)]
pub(super) struct SearchStart {
    slot_id: SlotId,
    /// The low bits of its last use, which show whether it is still in that place.
    last_use: u32,
}

impl SearchStart {
    pub(super) const OLDEST: Self = Self {
        slot_id: NONE,
        last_use: 0,
    };
}

impl Node {
    /// Sets the role of each partition that the node holds. Only a home node can become a former home.
    ///
    /// With `keepers_stay`, no keeper's copies become spare: a resize may have chosen a keeper that still lacks them.
    pub fn set_roles(&mut self, role_of: impl Fn(PartitionId) -> Role, keepers_stay: bool) {
        for partition in &mut self.partitions {
            let was_home = partition.role.is_home() || partition.role == Role::FormerHome;
            partition.role = match role_of(partition.id) {
                Role::FormerHome if !was_home => Role::Fallback,
                Role::SpareHome if keepers_stay && partition.role == Role::Keeper => Role::Keeper,
                role => role,
            };
        }
        self.spare_search = SearchStart::OLDEST;
    }

    /// Whether the node keeps a partition of a cache whose data fits, and so must hold all its entries.
    pub(super) fn is_keeper(&self, index: PartitionIndex) -> bool {
        !self.is_cache_full && self.partitions[index].role == Role::Keeper
    }

    /// Evicts a spare copy, or else drops a marker of a fallback partition. False if there is neither.
    #[cold]
    pub(super) fn free_spare_copy(&mut self) -> bool {
        if self.evict_spare_copy(UseTime::MAX) {
            return true;
        }

        // What is left are markers, and the library's own keys.
        let fallbacks = self
            .partitions
            .iter()
            .filter(|partition| partition.role == Role::Fallback);
        let mut left = fallbacks.flat_map(|partition| &partition.table);
        let Some(&slot_id) = left.find(|&&slot_id| !self.is_held_lock(slot_id)) else {
            return false;
        };

        match self.memory.state(slot_id) {
            State::Live => self.evict_until_backfill(slot_id),
            _ if self.is_slot_stable(slot_id) => self.drop_stable(slot_id),
            _ => self.drop_unstable(slot_id),
        }
        true
    }

    /// The running total of the bytes that evicting the spare copies is sure to free, in no order.
    pub(super) fn spare_bytes_so_far(&self) -> impl Iterator<Item = usize> {
        let spare = self.partitions.iter().filter(|partition| partition.role.is_spare());
        let slots = spare.flat_map(|partition| partition.table.iter().map(|&slot_id| (partition.role, slot_id)));
        let unlocked = slots.filter(|&(_, slot_id)| !self.is_held_lock(slot_id));

        unlocked.scan(0, |total, (role, slot_id)| {
            if role == Role::Fallback {
                *total += self.memory.slot(slot_id).payload_bytes();
            } else if self.memory.state(slot_id) == State::Live && !self.is_needed_by_reads(slot_id) {
                *total += self.bytes_freed_by_evicting(slot_id);
            }
            Some(*total)
        })
    }

    /// The bytes that evicting an entry is sure to free. An unstable one leaves a ghost.
    pub(super) fn bytes_freed_by_evicting(&self, slot_id: SlotId) -> usize {
        let payload_bytes = self.memory.slot(slot_id).payload_bytes();
        if self.is_slot_stable(slot_id) {
            return payload_bytes;
        }
        payload_bytes.saturating_sub(Payload::bytes_for(self.memory.key(slot_id).len() + LIFETIME_BYTES))
    }

    /// Evicts the least recently used spare copy, if it was used before this time.
    pub(super) fn evict_spare_copy(&mut self, used_before: UseTime) -> bool {
        let mut partitions = self.partitions.iter();
        if !partitions.any(|partition| partition.role.is_spare() && partition.tally.live() > 0) {
            return false;
        }

        // Repair may have put a copy before the place where the first search resumes.
        let oldest = self.next_spare_copy().or_else(|| self.next_spare_copy());
        let may_go =
            |&slot_id: &SlotId| self.memory.last_use(slot_id) < used_before && !self.is_needed_by_reads(slot_id);
        let Some(slot_id) = oldest.filter(may_go) else {
            return false;
        };

        if self.partition_of_slot(slot_id).role == Role::SpareHome {
            self.spare_evicted_upto = self.spare_evicted_upto.max(self.memory.last_use(slot_id));
        }
        self.evict_until_backfill(slot_id);
        true
    }

    /// A lock is never spare: it is idle while it is held, so a full node would not take it back.
    fn is_held_lock(&self, slot_id: SlotId) -> bool {
        self.memory.state(slot_id) == State::Live && is_lock(self.memory.key(slot_id))
    }

    /// Whether an entry is a former home's recent copy. If it went, and then its marker, reads would distrust the other
    /// copies (rule 11).
    fn is_needed_by_reads(&self, slot_id: SlotId) -> bool {
        self.partition_of_slot(slot_id).role == Role::FormerHome && self.memory.last_use(slot_id) >= self.recent_from()
    }

    /// Whether an outage has cost copies that were used later than the oldest entry here, and are no longer spare.
    pub(super) fn may_lack_recent_copies(&self) -> bool {
        let is_older = |slot_id| self.memory.last_use(slot_id) < self.spare_evicted_upto;
        let has_spare = || self.partitions.iter().any(|partition| partition.role.is_spare());
        self.memory.oldest(State::Live).is_some_and(is_older) && (self.is_cache_full || !has_spare())
    }

    /// Evicts an entry, which a backfill brings back if space returns.
    pub(super) fn evict_until_backfill(&mut self, slot_id: SlotId) {
        self.request_backfill(self.memory.partition(slot_id), Backfill::Postponed);
        self.evict(slot_id);
    }

    /// Resumes the search of the LRU list. After `None`, the next search begins at the oldest entry.
    fn next_spare_copy(&mut self) -> Option<SlotId> {
        let start = self.spare_search;
        let is_in_place = start.slot_id < self.memory.len
            && self.memory.state(start.slot_id) == State::Live
            && self.memory.last_use(start.slot_id).0 as u32 == start.last_use;
        let first = is_in_place.then_some(start.slot_id).or(self.memory.oldest(State::Live));

        let found = std::iter::successors(first, |&slot_id| self.memory.next_newer(slot_id))
            .find(|&slot_id| self.partition_of_slot(slot_id).role.is_spare() && !self.is_held_lock(slot_id));

        let passed = found.and_then(|slot_id| self.memory.next_older(slot_id));
        self.spare_search = passed.map_or(SearchStart::OLDEST, |slot_id| SearchStart {
            slot_id,
            last_use: self.memory.last_use(slot_id).0 as u32,
        });
        found
    }
}
