//! LRU eviction, and the markers that it leaves. Used by the write path, and whenever metadata grows.
//! ```text
//!   a new entry does not fit  ->  free expired entries and excess markers, then evict in LRU order, then drop markers
//!                                      |
//!                           stable?  no trace  :  a marker stays  ->  too many: drop stable ones; others use free space
//! ```
//! Invariant: an evicted entry leaves a marker if an older version may still arrive. If the marker must be dropped too,
//! the node records the loss.

use super::membership::has_ended;
use super::memory::PAGE_BYTES;
use super::partition::{Partition, PartitionIndex};
use super::payload::Payload;
use super::slot::{SLOT_BYTES, SlotId, State, WRITTEN_STEP};
use super::{Node, expiry};
use crate::protocol::Peer;
use crate::protocol::recency::{UseTime, WriteTime};
use crate::protocol::version_vector::{Dot, Incarnation, VersionVector};
use dcc_core::telemetry::counters::RemovalReason;
use dcc_model::error::{self, Error};
use dcc_model::hash::KeyHash;
use dcc_model::internal_key::is_lock;
use dcc_model::key::Key;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;

/// Markers may take an eighth of a node's memory. Unstable ones may also take what is free.
const MARKER_SHARE_DIVISOR: usize = 8;

/// When metadata takes more than a quarter of a node's memory, entries are evicted to keep one stability round.
const LARGE_METADATA_DIVISOR: usize = 4;

/// Bytes reserved per partition, up to a sixteenth of the node, for the metadata of replicas that have not converged.
/// With this reserve, that metadata evicts nothing.
const RESERVE_BYTES: usize = 112;

/// How many markers are searched for a stable one before an unstable one is dropped.
const MARKER_SEARCH_MAX: usize = 64;

/// How many unstable markers of each kind one trim passes over. So at most about one in this many excess markers is
/// stable.
const TRIM_SKIPS_MAX: usize = 16;

/// The most expired entries, or markers of one kind, that are freed at once: a tenth of a millisecond of work.
const RECLAIMED_MAX: usize = 1024;

/// The bytes that an entry takes in a node: a 48-byte slot, and one allocation for key and value, rounded up to 16.
/// Excludes its share of the hash table (6 to 12 bytes). A TTL adds 8 bytes, which count as part of the value, and 36
/// bytes in the expiry index.
pub const fn entry_bytes(key_bytes: usize, value_bytes: usize) -> u64 {
    (SLOT_BYTES + Payload::bytes_for(key_bytes + value_bytes)) as u64
}

/// The size limit of one entry in a node of `bytes_max`: the space left when everything else is evicted.
pub const fn entry_bytes_max(bytes_max: u64) -> u64 {
    (bytes_max - bytes_max / 8).saturating_sub(2 * PAGE_BYTES as u64)
}

impl Node {
    /// Rejects a write that can never fit, before anything is evicted for it.
    #[inline]
    pub(super) fn check_fits(&self, write: &Write<'_>) -> Result<(), Error> {
        let expires = write.version.lifetime.expires();
        let expiry_bytes = if expires { expiry::bytes_for(1) as u64 } else { 0 };
        let bytes = entry_bytes(write.key.bytes().len(), write.value_bytes()) + expiry_bytes;

        if bytes > self.entry_bytes_limit {
            let key = Some(error::quote_key(write.key.bytes()));
            return Err(Error::ValueTooLarge {
                key,
                bytes,
                bytes_max: self.entry_bytes_limit,
            });
        }
        Ok(())
    }

    /// Recomputes the size limit of one entry after partitions, holders or dictionaries changed. It budgets for the
    /// metadata that the node may need, not for what it has now, so an entry that fits in a fresh node fits in an old
    /// one.
    pub(super) fn update_entry_limit(&mut self) {
        let fixed_bytes =
            size_of::<Self>() + self.partition_indexes.capacity() * size_of::<u16>() + size_of_val(&*self.incarnations);

        // Per partition: a table, which shrinks with its entries. Per holder: one current and two ended incarnations in
        // the seen vector, and one in the stable vector.
        let bytes_per_partition = size_of::<Partition>() + super::table::TABLE_BYTES_MIN + VersionVector::EXTRAS_BYTES;
        let vector_bytes = self.partitions.len() * bytes_per_partition + 48 * self.holder_count;

        let metadata_bytes = fixed_bytes + self.dictionary_bytes() + vector_bytes + PAGE_BYTES;
        let available = self.soft_limit_bytes().saturating_sub(metadata_bytes) as u64;
        self.entry_bytes_limit = entry_bytes_max(self.bytes_max as u64).min(available);
    }

    /// Ends this incarnation, as a crash would, if its metadata exceeds the capacity even after everything else has
    /// been freed.
    #[cold]
    pub(super) fn crash_if_overflowed(&mut self) {
        self.enforce_capacity();
        if self.memory.bytes_used() <= self.bytes_max {
            return;
        }

        let absent = Peer {
            node: self.peer.node,
            incarnation: Incarnation(u64::MAX),
        };
        let partitions = self.partition_count();
        let stats = self.stats;
        let removal_log = self.removal_log.take();

        *self = Self::new(absent, self.bytes_max as u64, partitions);
        self.stats = stats;
        self.removal_log = removal_log;
        self.has_overflowed = true;
    }

    /// Whether the node's metadata exceeded its capacity. Such a node is empty, and receives no messages until it is
    /// restarted.
    #[inline]
    pub const fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// Whether `bytes` more, plus any table growth for a new entry, fit below `bytes_max` without eviction.
    #[inline]
    pub(super) fn fits_below(&self, bytes_max: usize, index: PartitionIndex, bytes: usize, expires: bool) -> bool {
        let growth = self.memory.growth_bytes(&self.partitions[index].table, expires);
        self.memory.bytes_used() + bytes + growth <= bytes_max
    }

    /// Whether a write may evict an entry whose last use is `time` or later.
    #[inline]
    pub fn may_evict_from(&self, write: &Write<'_>, time: UseTime) -> bool {
        let Some(index) = self.index_of(self.partition_of(write.key)) else {
            return false;
        };
        let growth = self
            .memory
            .growth_bytes(&self.partitions[index].table, write.version.lifetime.expires());
        let bytes = Payload::bytes_for(write.key.bytes().len() + write.value_bytes()) + growth;

        let missing_bytes = (self.memory.bytes_used() + bytes).saturating_sub(self.bytes_for_entries());
        let mut missing_bytes = missing_bytes.max(usize::from(self.is_at_entry_limit()));
        let mut victim = self.memory.oldest(State::Live);

        while let Some(slot_id) = victim.filter(|_| missing_bytes > 0) {
            if self.memory.last_use(slot_id) >= time {
                return true;
            }
            if !is_lock(self.memory.key(slot_id)) {
                missing_bytes = missing_bytes.saturating_sub(self.memory.slot(slot_id).payload_bytes());
            }
            victim = self.memory.next_newer(slot_id);
        }
        false
    }

    /// Whether the node has as many live entries as it may have.
    #[inline]
    pub(super) const fn is_at_entry_limit(&self) -> bool {
        self.memory.count(State::Live) >= self.entries_max.get() as usize
    }

    /// Frees an expired entry or else evicts, if one more would exceed the entry limit.
    #[inline]
    pub(super) fn make_room_in_count(&mut self) -> bool {
        while self.is_at_entry_limit() && !self.reclaim_first() {
            let Some(slot_id) = self.next_victim() else {
                return false;
            };
            self.evict_for_write(slot_id);
        }
        true
    }

    /// Frees expired entries, then evicts in LRU order, until `bytes` fit. When no entry is left, it drops markers.
    pub(super) fn make_room(&mut self, index: PartitionIndex, bytes: usize, expires: bool) -> bool {
        while !self.fits_below(self.bytes_for_entries(), index, bytes, expires) {
            if self.free_spare() {
                continue;
            }
            match self.next_victim() {
                Some(slot_id) => self.evict_for_write(slot_id),
                // An entry that fits in the node reclaims the lent space.
                None if self.lent_kib > 0 => self.lent_kib = 0,
                None if self.drop_marker() => {}
                // An entry within the size limit fits once the state kept about peers is freed.
                None if bytes as u64 <= self.entry_bytes_limit && self.shed_peer_state() => {}
                None => return false,
            }
        }
        true
    }

    /// Frees all replication state except the version vectors of seen dots. False when nothing was freed.
    fn shed_peer_state(&mut self) -> bool {
        let before = self.memory.bytes_used();
        for index in 0..self.partitions.len() {
            self.partitions[index].abort_stability_round();
            self.partitions[index].shed_optional_state();
            self.account(index);
        }
        self.memory.bytes_used() < before
    }

    /// Evicts the oldest entry for a client's write, which shows that the cache is full. Until then, spare copies go.
    #[inline]
    fn evict_for_write(&mut self, oldest: SlotId) {
        if self.is_cache_full || !self.free_spare_copy() {
            self.is_cache_full = true;
            self.evict(oldest);
        }
    }

    /// Evicts an entry.
    pub(super) fn evict(&mut self, slot_id: SlotId) {
        self.stats.evictions += 1;
        self.stats.evicted_bytes += self.memory.bytes_of(slot_id) as u64;
        self.evict_value(slot_id);
    }

    /// Frees the entry that expired first, if any. Like an eviction, this leaves a ghost, so that no older version
    /// takes its place.
    #[inline]
    pub(super) fn reclaim_first(&mut self) -> bool {
        let Some(slot_id) = self.memory.first_expired(self.now_ms()) else {
            return false;
        };
        self.stats.expired += 1;
        self.evict_value(slot_id);
        true
    }

    /// Frees expired entries, at most `RECLAIMED_MAX`, so that other callers do not wait long.
    pub(super) fn reclaim_batch(&mut self) {
        for _ in 0..RECLAIMED_MAX {
            if !self.reclaim_first() {
                return;
            }
        }
    }

    /// Drops an entry's value. A stable entry needs no marker, because no replica can bring back an older version.
    pub(super) fn evict_value(&mut self, slot_id: SlotId) {
        let was_tallied = self.is_tallied(slot_id);
        let index = self.index_of_slot(slot_id);
        let partition = &mut self.partitions[index];
        let dot = partition.decode_dot(self.memory.dot(slot_id));

        if partition.is_stable(dot) {
            self.drop_stable(slot_id);
        } else if self.memory.replace_with_ghost(slot_id) {
            if was_tallied {
                partition.tally.remove(dot);
            }
            self.log_reason(slot_id, KeyHash::of(self.memory.key(slot_id)), State::Live);
            self.trim_markers();
        } else {
            self.drop_unstable(slot_id);
        }
    }

    /// Drops a key as an eviction would, and returns whether it had a value. Only for a node without peers.
    pub fn discard(&mut self, key: Key<'_>) -> bool {
        let Some(slot_id) = self.find(key) else { return false };

        let was_live = self.memory.state(slot_id) == State::Live;
        self.drop_stable(slot_id);
        was_live
    }

    /// Frees something that goes before any live entry: an expired entry, a marker above the budget, or the gain of a
    /// deferred compression.
    #[inline]
    pub(super) fn free_spare(&mut self) -> bool {
        self.reclaim_first() || (self.has_excess_markers() && self.drop_marker()) || self.sweep_slot().is_some()
    }

    #[inline]
    const fn has_excess_markers(&self) -> bool {
        self.memory.marker_bytes() > self.bytes_max / MARKER_SHARE_DIVISOR
    }

    /// Drops stable markers while there are too many. Unstable ones stay until their space is needed, because losing
    /// one makes every earlier value with a lower timestamp suspect (rule 7).
    #[inline]
    pub(super) fn trim_markers(&mut self) {
        if self.has_excess_markers() {
            self.trim_markers_in(State::Evicted);
            self.trim_markers_in(State::Removed);
        }
    }

    fn trim_markers_in(&mut self, state: State) {
        let mut skips_left = TRIM_SKIPS_MAX.min(self.memory.count(state));

        for _ in 0..RECLAIMED_MAX {
            match self.memory.oldest(state).filter(|_| self.has_excess_markers()) {
                Some(slot_id) if self.is_slot_stable(slot_id) => self.drop_stable(slot_id),
                // Otherwise it would shield the stable markers behind it.
                Some(slot_id) if skips_left > 0 => {
                    self.memory.make_newest(slot_id, state);
                    skips_left -= 1;
                }
                _ => return,
            }
        }
    }

    /// Drops the oldest stable marker. If there is none, drops the oldest marker and records the loss.
    pub(super) fn drop_marker(&mut self) -> bool {
        let stable = [State::Evicted, State::Removed]
            .into_iter()
            .find_map(|state| self.oldest_stable(state));
        if let Some(slot_id) = stable {
            self.drop_stable(slot_id);
            return true;
        }

        let oldest = self
            .memory
            .oldest(State::Evicted)
            .or_else(|| self.memory.oldest(State::Removed));
        let Some(slot_id) = oldest else { return false };
        self.drop_unstable(slot_id);
        true
    }

    /// Drops an entry or marker that not every replica has seen, and records the loss.
    pub(super) fn drop_unstable(&mut self, slot_id: SlotId) {
        let index = self.index_of_slot(slot_id);
        let dot = self.partitions[index].decode_dot(self.memory.dot(slot_id));
        let timestamp = self.memory.version(slot_id).timestamp;
        self.record_lost(index, dot, timestamp, self.memory.written(slot_id));

        self.drop_slot(slot_id);
    }

    /// Records the loss of a write's marker (rule 6).
    pub(super) fn record_lost(&mut self, index: PartitionIndex, dot: Dot, timestamp: Timestamp, written: WriteTime) {
        let written = self.latest_time_of(written);
        self.partitions[index].record_lost(dot, timestamp, written);
        self.stats.markers_lost += 1;
        self.account(index);
    }

    /// Undoes a slot's rounding of a write time, but stays before a client's next write.
    pub(super) fn latest_time_of(&self, written: WriteTime) -> UseTime {
        UseTime(written.time().0 | (WRITTEN_STEP - 1)).min(self.use_clock().max(written.time()))
    }

    pub(super) fn oldest_stable(&self, state: State) -> Option<SlotId> {
        let mut candidates = self.memory.oldest_first(state).take(MARKER_SEARCH_MAX);
        candidates.find(|&slot_id| self.is_slot_stable(slot_id))
    }

    /// Drops an entry or marker that every replica has seen. The reply to a pull in flight may be older than it.
    pub(super) fn drop_stable(&mut self, slot_id: SlotId) {
        let index = self.index_of_slot(slot_id);
        let partition = &mut self.partitions[index];
        partition.record_dropped(partition.decode_dot(self.memory.dot(slot_id)));
        self.drop_slot(slot_id);
    }

    /// Drops a key without a trace, and logs why, so that a later miss can be explained.
    #[inline]
    fn drop_slot(&mut self, slot_id: SlotId) {
        let hash = KeyHash::of(self.memory.key(slot_id));
        self.log_reason(slot_id, hash, self.memory.state(slot_id));
        self.remove(slot_id, hash);
    }

    /// Logs why a slot that was in this state loses its contents. A ghost keeps the reason for which it became one.
    #[inline]
    fn log_reason(&self, slot_id: SlotId, hash: KeyHash, state: State) {
        if let Some(removal_log) = &self.removal_log {
            let reason = match state {
                State::Removed => RemovalReason::Removed,
                _ if self.memory.version(slot_id).lifetime.is_expired(self.now_ms()) => RemovalReason::Expired,
                State::Evicted if removal_log.reason(hash) == Some(RemovalReason::Dropped) => return,
                _ => RemovalReason::Evicted,
            };
            removal_log.record(hash, reason);
        }
    }

    /// Logs that a value is dropped because it may be stale (rules 5 and 7).
    pub(super) fn log_dropped(&self, key: Key<'_>) {
        if let Some(removal_log) = &self.removal_log {
            removal_log.record(key.hash(), RemovalReason::Dropped);
        }
    }

    /// Restores the memory bound after version vectors grew beyond the reserve. Frees, in this order: stability rounds,
    /// expired entries, excess markers, entries, other markers, and the state kept about peers. With much metadata, one stability round
    /// is kept: it closes ended incarnations, and without it the shortage would last. If the node is still too large,
    /// this incarnation ends after its reply.
    #[inline(always)]
    pub(super) fn enforce_capacity(&mut self) {
        if self.memory.bytes_used() > self.bytes_max {
            self.shrink_to_capacity();
        }
    }

    #[cold]
    fn shrink_to_capacity(&mut self) {
        // Go from last to first, so that the first round can finish and make room for the others.
        let has_large_metadata = self.memory.metadata_bytes() > self.bytes_max / LARGE_METADATA_DIVISOR;
        let kept_round = self
            .partitions
            .iter()
            .position(|partition| has_large_metadata && partition.has_stability_round());

        for index in (0..self.partitions.len()).rev() {
            if self.memory.bytes_used() <= self.bytes_max {
                return;
            }

            let partition = &mut self.partitions[index];
            if kept_round == Some(index) {
                partition.narrow_stability_round(|incarnation| has_ended(&self.incarnations, incarnation));
            } else {
                partition.abort_stability_round();
            }
            partition.stable.drop_gaps(|_| true);
            self.account(index);
        }

        while self.memory.bytes_used() > self.bytes_max {
            if !self.free_spare() && !self.evict_for_metadata() && !self.drop_marker() {
                break;
            }
        }

        // Only version vectors are left, and incarnation indexes that no slot refers to. The vector of seen dots is
        // never freed.
        for index in 0..self.partitions.len() {
            if self.memory.bytes_used() <= self.bytes_max {
                return;
            }

            let partition = &mut self.partitions[index];
            partition.shed_optional_state();
            if partition.table.is_empty() {
                partition.clear_incarnations();
            }
            self.account(index);
        }
    }

    /// The limit for entries. The rest of the capacity is the reserve.
    #[inline]
    pub(super) const fn soft_limit_bytes(&self) -> usize {
        let wanted = RESERVE_BYTES * self.partitions.len();
        let reserve_max = self.bytes_max / 16;
        let reserve = if wanted < reserve_max { wanted } else { reserve_max };
        self.bytes_max - reserve
    }

    /// [`Node::soft_limit_bytes`] without the space that is lent.
    #[inline]
    pub(super) const fn bytes_for_entries(&self) -> usize {
        self.soft_limit_bytes() - self.lent_kib as usize * 1024
    }

    /// Lends this many bytes, at most an eighth of the node, and returns how many of them are free now. It evicts
    /// nothing, so that a read never costs an entry: later writes free the rest.
    pub fn lend(&mut self, bytes: usize) -> usize {
        let kib = bytes.min(self.bytes_max / 8).div_ceil(1024);
        self.lent_kib = u32::try_from(kib).unwrap_or(u32::MAX);
        self.bytes_lent()
    }

    /// The bytes that are neither used nor lent.
    pub const fn free_bytes(&self) -> usize {
        self.bytes_for_entries().saturating_sub(self.memory.bytes_used())
    }

    /// The lent bytes that no entry takes.
    pub(super) fn bytes_lent(&self) -> usize {
        let free_bytes = self.soft_limit_bytes().saturating_sub(self.memory.bytes_used());
        free_bytes.min(self.lent_kib as usize * 1024)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::version_vector::{Dot, Incarnation, VersionVector};
    use crate::storage::replicate::Sender;

    #[test]
    fn one_stability_round_is_kept_under_memory_pressure_so_metadata_can_shrink() {
        let [own, other] = [0, 1].map(|node| Peer {
            node,
            incarnation: Incarnation::new(1, node),
        });
        let mut node = Node::new(own, 16 * 1024, 2);
        let mut with_one_round = 0;
        for id in 0..2 {
            node.hold(id, &[other], false, true);
            node.partitions[usize::from(id)].vector.see_upto(other.incarnation, 1);
            node.account(id.into());
        }

        for index in 0..2 {
            with_one_round = node.memory.bytes_used();
            node.record_peer_vector(index, Sender::new(other, 0), &VersionVector::new());
        }
        let rounds = |node: &Node| [0, 1].map(|index| node.partitions[index].has_stability_round());
        assert_eq!(rounds(&node), [true, true]);

        // Give the first partition something else to free: stable dots above a gap.
        for counter in 1..20 {
            node.partitions[0].stable.see(Dot {
                incarnation: other.incarnation,
                counter: 2 * counter,
            });
        }
        node.account(0);

        node.bytes_max = with_one_round + 64;
        node.enforce_capacity();
        assert_eq!(rounds(&node), [true, false]);
        assert!(node.memory.bytes_used() <= node.bytes_max);
    }
}
