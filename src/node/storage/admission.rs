//! Admission: which entries a repaired item may evict (rule 4).
//!
//! On a home node, repair evicts whatever was used before the item. So a recovering node ends with the most recently
//! used entries, in whichever order they arrive.
//!
//! A fallback is more careful, because what it evicts may be the last copy, and the failed node may be back soon. It
//! evicts only for the more recently used half of its entries. So a failure costs a full cache some of its oldest
//! entries. A cache whose data fits gives up only spare copies (`spare_copies.rs`), and loses no entry.

use super::Node;
use super::partition::{PartitionIndex, Role};
use super::slot::{SLOT_BYTES, State};
use crate::protocol::item::Item;
use crate::protocol::recency::UseTime;
use dcc_model::internal_key::is_lock;

/// The number of slots from which the median last use is estimated, to within 3 % of the entries.
const MEDIAN_SAMPLE_LEN: usize = 256;

/// The spare copies in this last part of a node's span of uses are recent. With a quarter, they leave a fallback no room
/// for the newest entries of a failed node.
const RECENT_DIVISOR: u64 = 8;

/// Where an item goes in the LRU list, and whether it may evict.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    /// A client write is the most recent use.
    Write,
    /// A repaired item keeps this last use, and may evict entries that were used before it.
    Repair(UseTime),
    /// A repaired item keeps this last use, and takes only free space.
    FreeSpace(UseTime),
}

impl Admission {
    /// The last use of a repaired item.
    #[inline]
    pub(super) const fn last_use(self) -> Option<UseTime> {
        match self {
            Self::Write => None,
            Self::Repair(last_use) | Self::FreeSpace(last_use) => Some(last_use),
        }
    }
}

impl Node {
    /// The admission of a repaired item. `threshold` is the partition's [`Node::eviction_threshold`].
    pub(super) fn repair_admission(&self, item: Item<'_>, last_use: UseTime, threshold: UseTime) -> Admission {
        if item.content.is_live() && is_lock(item.key.bytes()) {
            // A lock is in use for as long as it is held.
            Admission::Repair(last_use.max(self.use_clock()).next())
        } else if last_use >= threshold {
            Admission::Repair(last_use)
        } else {
            Admission::FreeSpace(last_use)
        }
    }

    /// The earliest last use for which repair may evict in a partition.
    pub(super) fn eviction_threshold(&self, index: PartitionIndex) -> UseTime {
        if self.partitions[index].role.is_home() {
            return UseTime::MIN;
        }

        let sample = self.memory.sample_by_use(MEDIAN_SAMPLE_LEN);
        sample
            .get(sample.len() / 2)
            .map_or(UseTime::MIN, |&(last_use, _)| last_use)
    }

    /// The free part of the node in permille, by bytes or by entries, whichever is less.
    pub fn room_permille(&self) -> u64 {
        let entries_max = u64::from(self.entries_max.get());
        let free_entries = entries_max.saturating_sub(self.memory.count(State::Live) as u64);
        let by_bytes = self.free_bytes() as u64 * 1000 / self.bytes_max as u64;
        by_bytes.min(free_entries * 1000 / entries_max)
    }

    /// The earliest last use of a recent spare copy.
    pub(super) fn recent_from(&self) -> UseTime {
        let oldest = self.memory.oldest(State::Live);
        let earliest = oldest.map_or(UseTime::MIN, |slot_id| self.memory.last_use(slot_id));
        let now = self.use_clock().0;
        UseTime(now - now.saturating_sub(earliest.0) / RECENT_DIVISOR)
    }

    /// Frees something for a repaired item of a partition. Except for spare copies that give way to a keeper's entry,
    /// it must have been used before this time. False if there is nothing.
    pub(super) fn evict_for_repair(&mut self, index: PartitionIndex, used_before: UseTime) -> bool {
        if !self.is_cache_full {
            if self.partitions[index].role != Role::Keeper {
                // A recent spare copy stays, because its write may count it towards the quorum.
                return self.evict_spare_copy(used_before.min(self.recent_from()));
            }
            if used_before > UseTime::MIN && self.free_spare_copy() {
                return true;
            }
        }

        let oldest = self.next_victim();
        let Some(slot_id) = oldest.filter(|&slot_id| self.memory.last_use(slot_id) < used_before) else {
            return false;
        };
        self.evict_until_backfill(slot_id);
        true
    }

    /// Evicts an entry for metadata. False if there is none. If the cache's data fits, a spare copy goes first:
    /// otherwise all replicas would give up the same oldest entries when they take over a failed node's partitions.
    pub(super) fn evict_for_metadata(&mut self) -> bool {
        // The latest use may be a write that counts this copy towards its quorum.
        if self.is_cache_full || !self.evict_spare_copy(self.use_clock()) {
            let Some(slot_id) = self.next_victim() else {
                return false;
            };
            self.evict_until_backfill(slot_id);
        }
        self.stats.evictions_for_clocks += 1;
        true
    }

    /// The limit for a partition's repaired entries. A keeper may use the reserve: after a restart it has more
    /// metadata than when its entries were written.
    pub(super) fn bytes_for_repair(&self, index: PartitionIndex) -> usize {
        let reserve = self.bytes_max - self.soft_limit_bytes();
        self.bytes_for_entries() + if self.is_keeper(index) { reserve } else { 0 }
    }

    /// Makes room for a repaired entry. Expired entries go first.
    pub(super) fn make_room_for_repair(
        &mut self,
        index: PartitionIndex,
        bytes: usize,
        expires: bool,
        admission: Admission,
    ) -> bool {
        let can_ever_fit = (SLOT_BYTES + bytes) as u64 <= self.entry_bytes_limit;
        let evicts_before = match admission {
            Admission::Repair(last_use) if can_ever_fit => last_use,
            _ => UseTime::MIN,
        };

        while self.is_at_entry_limit() {
            if !self.reclaim_first() && !self.evict_for_repair(index, evicts_before) {
                return false;
            }
        }
        while !self.fits_below(self.bytes_for_repair(index), index, bytes, expires) {
            if !self.free_spare() && !self.evict_for_repair(index, evicts_before) {
                return false;
            }
        }
        true
    }

    /// Makes room for a repaired marker. It may use half of the reserve. Beyond that it evicts, as its write would
    /// have.
    pub(super) fn make_room_for_marker(&mut self, index: PartitionIndex, bytes: usize, admission: Admission) -> bool {
        while !self.fits_below(self.bytes_max.midpoint(self.soft_limit_bytes()), index, bytes, false) {
            if self.free_spare() {
                continue;
            }
            // The least recently used entry may have come with the same batch.
            self.memory.merge_unsorted();
            if !matches!(admission, Admission::Repair(_)) || !self.evict_for_repair(index, UseTime::MAX) {
                return false;
            }
        }
        true
    }
}
