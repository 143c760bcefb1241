//! Admission: which entries a repaired item may evict (rule 4).
//!
//! On a home node, repair evicts whatever was used before the item. So a recovering node ends with the most recently
//! used entries, in whichever order they arrive.
//!
//! A fallback is more careful, because what it evicts may be the last copy, and the failed node may be back soon. It
//! evicts only for the more recently used half of its entries, and only if the cache is full. So a failure costs a full
//! cache some of its oldest entries, and costs nothing to a cache whose data fits.

use super::Node;
use super::partition::{Backfill, PartitionIndex};
use super::slot::{SLOT_BYTES, SlotId, State};
use crate::protocol::recency::UseTime;

/// The number of slots from which the median last use is estimated, to within 3 % of the entries.
const MEDIAN_SAMPLE_LEN: usize = 256;

/// How many of the oldest entries are searched for a fallback copy: some microseconds of work.
const SPARE_SEARCH_MAX: usize = 1024;

/// The snapshot of a full node leaves less than this part free when it is loaded: the space of ghosts and metadata.
const NEARLY_FULL_DIVISOR: usize = 16;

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
    /// The admission of a repaired item. `threshold` is the partition's [`Node::eviction_threshold`].
    pub(super) fn of_repair(last_use: UseTime, threshold: UseTime) -> Self {
        if last_use >= threshold {
            Self::Repair(last_use)
        } else {
            Self::FreeSpace(last_use)
        }
    }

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
    /// The earliest last use for which repair may evict in a partition.
    pub(super) fn eviction_threshold(&self, index: PartitionIndex) -> UseTime {
        if !self.partitions[index].is_fallback {
            return UseTime::MIN;
        }
        if !self.is_cache_full {
            return UseTime::MAX;
        }

        let sample = self.memory.sample_by_use(MEDIAN_SAMPLE_LEN);
        sample
            .get(sample.len() / 2)
            .map_or(UseTime::MIN, |&(last_use, _)| last_use)
    }

    /// Whether the node has next to no room left, in bytes or in entries, beyond one entry of `bytes`.
    pub fn is_nearly_full(&self, bytes: usize) -> bool {
        let entries_max = self.entries_max.get() as usize;
        self.free_bytes() <= bytes + self.bytes_max / NEARLY_FULL_DIVISOR
            || self.memory.count(State::Live) >= entries_max - entries_max / NEARLY_FULL_DIVISOR
    }

    /// Evicts an entry for a repaired item. A backfill brings it back if space returns. The eviction shows that the
    /// cache is full, unless a fallback partition takes the space.
    pub(super) fn evict_for_repair(&mut self, slot_id: SlotId) {
        self.is_cache_full = self.is_cache_full || !self.partitions.iter().any(|partition| partition.is_fallback);
        self.request_backfill(self.memory.partition(slot_id), Backfill::Postponed);
        self.evict(slot_id);
    }

    /// Evicts an entry for metadata. False if there is none. If the cache's data fits, a fallback copy goes first:
    /// otherwise all replicas would give up the same oldest entries when they take over a failed node's partitions.
    pub(super) fn evict_for_metadata(&mut self) -> bool {
        let is_victim = |&slot_id: &SlotId| self.is_cache_full || self.partition_of_slot(slot_id).is_fallback;
        let victim = self
            .memory
            .oldest_first(State::Live)
            .take(SPARE_SEARCH_MAX)
            .find(is_victim);
        let Some(slot_id) = victim.or_else(|| self.memory.oldest(State::Live)) else {
            return false;
        };

        self.stats.evictions_for_clocks += 1;
        self.request_backfill(self.memory.partition(slot_id), Backfill::Postponed);
        self.evict(slot_id);
        true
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

        if !self.make_room_in_count(evicts_before) {
            return false;
        }
        while !self.fits_below(self.bytes_for_entries(), index, bytes, expires) {
            if !self.free_spare() && !self.evict_oldest(evicts_before) {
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
            match (self.memory.oldest(State::Live), admission) {
                (Some(slot_id), Admission::Repair(_)) => self.evict_for_repair(slot_id),
                _ => return false,
            }
        }
        true
    }
}
