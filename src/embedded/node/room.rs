//! LRU eviction, and the markers that it leaves. Used by the write path, and whenever metadata grows.
//! ```text
//!   a new entry does not fit  ->  free expired entries, then evict in LRU order, then drop markers
//!                                      |
//!                           stable?  no trace  :  a marker stays  ->  too many: drop stable ones, then the oldest
//! ```
//! Invariant: an evicted entry leaves a marker if an older version may still arrive. If the marker must be dropped too,
//! the node records the loss.

use super::holders::is_over;
use super::memory::PAGE_BYTES;
use super::partition::Partition;
use super::payload::Payload;
use super::slot::{At, SLOT_BYTES, State};
use super::{Node, expiry};
use crate::protocol::Peer;
use crate::protocol::version_vector::{Incarnation, VersionVector};
use dcc_core::model::error::{self, Error};
use dcc_core::model::hash::KeyHash;
use dcc_core::model::ids::PartitionId;
use dcc_core::model::key::Key;
use dcc_core::model::write::Write;
use dcc_core::telemetry::counters::RemovalReason;

/// Markers may take an eighth of a node's memory.
const MARKER_PART: usize = 8;

/// When metadata takes more than a quarter of a node's memory, entries are evicted to keep one stability round.
const MUCH_PART: usize = 4;

/// Bytes reserved per partition, up to a sixteenth of the node, for the metadata of replicas that have not converged.
/// With this reserve, that metadata evicts nothing.
const RESERVE_BYTES: usize = 112;

/// How many markers are searched for a stable one before an unstable one is dropped.
const MARKERS_LOOKED_AT: usize = 64;

/// The most expired entries freed in one gossip round: a tenth of a millisecond of work.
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
        if bytes > self.fitting_max {
            let key = Some(error::short(write.key.bytes()));
            return Err(Error::ValueTooLarge {
                key,
                bytes,
                bytes_max: self.fitting_max,
            });
        }
        Ok(())
    }

    /// Recomputes the size limit of one entry after partitions, holders or dictionaries changed. It budgets for the
    /// metadata that the node may need, not for what it has now, so an entry that fits in a fresh node fits in an old
    /// one.
    pub(super) fn weigh_anew(&mut self) {
        let fixed = size_of::<Self>() + self.places.capacity() * size_of::<u16>() + size_of_val(&*self.incarnations);
        // Per partition: a table, which shrinks with its entries. Per holder: one current and two ended incarnations in
        // the seen vector, and one in the stable vector.
        let of_partition =
            size_of::<(PartitionId, Partition)>() + super::table::TABLE_BYTES_LEAST + VersionVector::REST_BYTES;
        let vectors = self.held.len() * of_partition + 48 * self.holders;
        let beside = fixed + self.dictionary_bytes() + vectors + PAGE_BYTES;
        self.fitting_max = entry_bytes_max(self.bytes_max as u64).min(self.bytes_soft().saturating_sub(beside) as u64);
    }

    /// Ends this incarnation, as a crash would, if its metadata exceeds the capacity even after everything else has
    /// been freed.
    #[cold]
    pub(super) fn end_if_outgrown(&mut self) {
        self.keep_bound();
        if self.memory.bytes_used() <= self.bytes_max {
            return;
        }
        let absent = Peer {
            node: self.peer.node,
            incarnation: Incarnation(u64::MAX),
        };
        let partitions = self.partitions_in_all();
        let stats = self.stats;
        let forgotten = self.forgotten.take();
        *self = Self::new(absent, self.bytes_max as u64, partitions);
        self.stats = stats;
        self.forgotten = forgotten;
        self.is_outgrown = true;
    }

    /// Whether the node's metadata exceeded its capacity. Such a node is empty, and receives no messages until it is
    /// restarted.
    #[inline]
    pub const fn is_outgrown(&self) -> bool {
        self.is_outgrown
    }

    /// Whether `bytes` more, plus any table growth for a new entry, fit below `bytes_max` without eviction.
    #[inline]
    pub(super) fn fits_below(&self, bytes_max: usize, place: usize, bytes: usize, expires: bool) -> bool {
        let growth = self.memory.growth_bytes(&self.held[place].1.table, expires);
        self.memory.bytes_used() + bytes + growth <= bytes_max
    }

    /// Frees expired entries, then evicts in LRU order, until `bytes` fit. When no entry is left, it drops markers.
    pub(super) fn make_room(&mut self, place: usize, bytes: usize, expires: bool) -> bool {
        while !self.fits_below(self.bytes_for_entries(), place, bytes, expires) {
            if self.reclaim_first() {
                continue;
            }
            match self.memory.oldest(State::Live) {
                Some(at) => self.evict(at),
                // An entry that fits in the node reclaims the lent space.
                None if self.lent_kib > 0 => self.lent_kib = 0,
                None if self.drop_marker() => {}
                // An entry within the size limit fits once the state kept about peers is freed.
                None if bytes as u64 <= self.fitting_max && self.spare_notes() => {}
                None => return false,
            }
        }
        true
    }

    /// Frees all replication state except the version vectors of seen dots. False when nothing was freed.
    fn spare_notes(&mut self) -> bool {
        let before = self.memory.bytes_used();
        for place in 0..self.held.len() {
            self.held[place].1.end_stability_round();
            self.held[place].1.spare();
            self.account(place);
        }
        self.memory.bytes_used() < before
    }

    /// Evicts an entry.
    pub(super) fn evict(&mut self, at: At) {
        self.stats.evictions += 1;
        self.stats.evicted_bytes += self.memory.bytes_of(at) as u64;
        self.let_fall(at);
    }

    /// Frees the entry that expired first, if any. Like an eviction, this leaves a ghost, so that no older version
    /// takes its place.
    #[inline]
    pub(super) fn reclaim_first(&mut self) -> bool {
        let Some(at) = self.memory.first_ended(self.now_ms()) else {
            return false;
        };
        self.stats.expired += 1;
        self.let_fall(at);
        true
    }

    /// Frees expired entries, at most `RECLAIMED_MAX`, so that other callers do not wait long.
    pub(super) fn reclaim_some(&mut self) {
        for _ in 0..RECLAIMED_MAX {
            if !self.reclaim_first() {
                return;
            }
        }
    }

    /// Drops an entry's value. A stable entry needs no marker, because no replica can bring back an older version.
    pub(super) fn let_fall(&mut self, at: At) {
        let place = usize::from(self.places[usize::from(self.memory.partition(at))]);
        let partition = &mut self.held[place].1;
        let dot = partition.lengthen(self.memory.dot(at));
        if partition.is_stable(dot) {
            self.forget(at);
        } else if self.memory.forget_value(at) {
            partition.tally.remove(dot);
            self.trim_markers();
        } else {
            self.lose(at);
        }
    }

    /// Drops a key as an eviction would, and returns whether it had a value. Only for a node without peers.
    pub fn let_go(&mut self, key: Key<'_>) -> bool {
        let place = self.places[usize::from(self.partition_of(key))];
        let found = self
            .held
            .get(usize::from(place))
            .and_then(|(_, partition)| self.memory.find(&partition.table, key));
        let Some(at) = found else { return false };
        let was_live = self.memory.state(at) == State::Live;
        self.forget(at);
        was_live
    }

    /// Keeps markers within their memory budget.
    pub(super) fn trim_markers(&mut self) {
        while self.memory.marker_bytes() > self.marker_bytes_max() && self.drop_marker() {}
    }

    /// Drops the oldest stable marker. If there is none, drops the oldest marker and records the loss.
    pub(super) fn drop_marker(&mut self) -> bool {
        let stable = [State::Evicted, State::Removed]
            .into_iter()
            .find_map(|state| self.oldest_stable(state));
        if let Some(at) = stable {
            self.forget(at);
            return true;
        }
        let oldest = self
            .memory
            .oldest(State::Evicted)
            .or_else(|| self.memory.oldest(State::Removed));
        let Some(at) = oldest else { return false };
        self.lose(at);
        true
    }

    /// Drops an entry or marker that not every replica has seen, and records the loss.
    fn lose(&mut self, at: At) {
        let short = self.memory.dot(at);
        let timestamp = self.memory.version(at).timestamp;
        let place = usize::from(self.places[usize::from(self.memory.partition(at))]);
        let partition = &mut self.held[place].1;
        partition.lose(partition.lengthen(short), timestamp);
        self.stats.markers_lost += 1;
        self.account(place);
        self.mark_gone(at);
        self.remove(at);
    }

    pub(super) fn oldest_stable(&self, state: State) -> Option<At> {
        let oldest_first = std::iter::successors(self.memory.oldest(state), |&at| self.memory.next_newer(at));
        oldest_first.take(MARKERS_LOOKED_AT).find(|&at| {
            let partition = self.partition_at(at);
            partition.is_stable(partition.lengthen(self.memory.dot(at)))
        })
    }

    /// Drops an entry or marker that every replica has seen. The reply to a pull in flight may be older than it.
    pub(super) fn forget(&mut self, at: At) {
        let place = usize::from(self.places[usize::from(self.memory.partition(at))]);
        let partition = &mut self.held[place].1;
        partition.forgets(partition.lengthen(self.memory.dot(at)));
        self.mark_gone(at);
        self.remove(at);
    }

    /// Logs why a key is about to be dropped without a trace, so that a later miss can be explained.
    #[inline]
    pub(super) fn mark_gone(&self, at: At) {
        if let Some(forgotten) = &self.forgotten {
            let gone = match self.memory.state(at) {
                State::Removed => RemovalReason::Removed,
                _ if self.memory.version(at).lifetime.is_expired(self.now_ms()) => RemovalReason::Expired,
                _ => RemovalReason::Evicted,
            };
            forgotten.note(KeyHash::of(self.memory.key(at)), gone);
        }
    }

    /// Restores the memory bound after version vectors grew beyond the reserve. Frees, in this order: stability rounds,
    /// expired entries, other entries, markers, and the state kept about peers. With much metadata, one stability round
    /// is kept: it closes ended incarnations, and without it the shortage would last. If the node is still too large,
    /// this incarnation ends after its reply.
    #[inline(always)]
    pub(super) fn keep_bound(&mut self) {
        if self.memory.bytes_used() > self.bytes_max {
            self.give_way();
        }
    }

    #[cold]
    fn give_way(&mut self) {
        // Go from last to first, so that the first round can finish and make room for the others.
        let knows_much = self.memory.bytes_beside_entries() > self.bytes_max / MUCH_PART;
        let kept = self
            .held
            .iter()
            .position(|(_, partition)| knows_much && partition.has_stability_round());
        for place in (0..self.held.len()).rev() {
            if self.memory.bytes_used() <= self.bytes_max {
                return;
            }
            let partition = &mut self.held[place].1;
            if kept == Some(place) {
                partition.narrow_stability_round(|incarnation| is_over(&self.incarnations, incarnation));
            } else {
                partition.end_stability_round();
            }
            partition.stable.forget_gaps(|_| true);
            self.account(place);
        }
        while self.memory.bytes_used() > self.bytes_max {
            if self.reclaim_first() {
                continue;
            }
            match self.memory.oldest(State::Live) {
                Some(at) => {
                    self.stats.evictions_for_clocks += 1;
                    self.evict(at);
                }
                None if self.drop_marker() => {}
                None => break,
            }
        }
        // Only version vectors are left, and incarnation indexes that no slot refers to. The vector of seen dots is
        // never freed.
        for place in 0..self.held.len() {
            if self.memory.bytes_used() <= self.bytes_max {
                return;
            }
            let partition = &mut self.held[place].1;
            partition.spare();
            if partition.table.is_empty() {
                partition.forget_names();
            }
            self.account(place);
        }
    }

    /// The limit for entries. The rest of the capacity is the reserve.
    #[inline]
    pub(super) const fn bytes_soft(&self) -> usize {
        let reserve = RESERVE_BYTES * self.held.len();
        self.bytes_max
            - if reserve < self.bytes_max / 16 {
                reserve
            } else {
                self.bytes_max / 16
            }
    }

    /// [`Node::bytes_soft`] without the space that is lent.
    #[inline]
    pub(super) const fn bytes_for_entries(&self) -> usize {
        self.bytes_soft() - self.lent_kib as usize * 1024
    }

    /// Lends this many bytes, at most an eighth of the node, and returns how many of them are free now. It evicts
    /// nothing, so that a read never costs an entry: later writes free the rest.
    pub fn lend(&mut self, bytes: usize) -> usize {
        self.lent_kib = u32::try_from(bytes.min(self.bytes_max / 8).div_ceil(1024)).unwrap_or(u32::MAX);
        self.bytes_lent()
    }

    /// The lent bytes that no entry takes.
    pub(super) fn bytes_lent(&self) -> usize {
        (self.lent_kib as usize * 1024).min(self.bytes_soft().saturating_sub(self.memory.bytes_used()))
    }

    pub(super) const fn marker_bytes_max(&self) -> usize {
        self.bytes_max / MARKER_PART
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Peer;
    use crate::protocol::version_vector::{Dot, Incarnation, VersionVector};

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
            node.held[usize::from(id)].1.vector.see_upto(other.incarnation, 1);
            node.account(id.into());
        }
        for place in 0..2 {
            with_one_round = node.memory.bytes_used();
            node.hear(place, (other, 0), &VersionVector::new());
        }
        let rounds = |node: &Node| [0, 1].map(|place| node.held[place].1.has_stability_round());
        assert_eq!(rounds(&node), [true, true]);
        // Give the first partition something else to free: stable dots above a gap.
        for counter in 1..20 {
            node.held[0].1.stable.see(Dot {
                incarnation: other.incarnation,
                counter: 2 * counter,
            });
        }
        node.account(0);
        node.bytes_max = with_one_round + 64;
        node.keep_bound();
        assert_eq!(rounds(&node), [true, false]);
        assert!(node.memory.bytes_used() <= node.bytes_max);
    }
}
