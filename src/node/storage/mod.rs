//! One cache node: a bounded store that accepts a write unless it knows a newer version. The runtime calls it.
//! ```text
//!   Write, Update, Delta, Repair  --->  install  --->  memory: replace, or make room (eviction.rs) and insert
//!   Get                           --->  find, promote, lend
//! ```
//! Invariant: `bytes_used <= bytes_max` after every call, counting keys, slots, tables, markers and version vectors.
//! Within one incarnation, the version of a key never decreases.
//!
//! A node has no clock, thread or connection: time and membership arrive in requests. An eviction is local and sends
//! nothing; it is not a delete.

mod admission;
mod allocators;
mod audit;
mod backfill;
mod blocks;
mod compression;
mod convergence;
mod dictionaries;
mod digest;
mod eviction;
mod expiry;
mod held_locks;
mod install;
pub mod inventory;
mod long_work;
mod lru;
mod membership;
mod memory;
mod merge;
mod partition;
mod payload;
mod pull;
mod replicate;
mod requests;
mod shared_reads;
mod slot;
mod spare_copies;
mod suspect_values;
mod table;
mod tally;
mod touches;

use std::num::NonZeroU32;
use std::sync::Arc;

use crate::protocol::Peer;
use crate::protocol::recency::UseTime;
use crate::protocol::version_vector::Incarnation;
use dcc_core::telemetry::counters::RemovalLog;
use dcc_core::telemetry::stats::NodeStats;
use dcc_core::values::ValueCodec;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_model::dictionary::Dictionary;
use dcc_model::ids::PartitionId;
use dcc_model::key::Key;
use dcc_model::known::{Known, Read};
use dcc_model::version::Timestamp;
use held_locks::PassedLocks;
use membership::ReleasedCounters;
use memory::Memory;
use partition::{Partition, PartitionIndex};
use slot::{SlotId, State};
use spare_copies::SearchStart;
use touches::TouchProgress;

pub use eviction::{entry_bytes, entry_bytes_max};
pub use inventory::PartitionSample;
pub use partition::{Backfill, Role, partition_bytes};
pub use tally::Tally;

/// Receives the read's result and the live value while the node is held. It must not block.
pub type Visit<'t> = &'t mut dyn FnMut(Read, BorrowedValue<'_>);

/// A [`Visit`] of a known type. It can be inlined into a read, so that the entry reaches it in registers.
pub trait Visitor: FnMut(Read, BorrowedValue<'_>) {}
impl<F: FnMut(Read, BorrowedValue<'_>) + ?Sized> Visitor for F {}

/// The value in `partition_indexes` for a partition that is not held.
const NOT_HELD: u16 = u16::MAX;

/// One node.
pub struct Node {
    peer: Peer,
    bytes_max: usize,
    /// The most live entries. Markers do not count.
    entries_max: NonZeroU32,
    memory: Memory,
    /// The index in `partitions` of each partition of the ring.
    partition_indexes: Vec<u16>,
    /// The partitions that this node holds, in no order.
    partitions: Vec<Partition>,
    /// Kept so that no dot is issued twice.
    released_counters: ReleasedCounters,
    /// The current incarnation of each known node, by node id.
    incarnations: Vec<Incarnation>,
    /// The view number of the last membership change that this node received.
    view_number: u64,
    /// The sequence number of the latest audit trigger.
    last_audit_trigger: u64,
    /// The id of the latest pull.
    last_pull_id: u64,
    /// The pulls of other nodes that are between two chunks, and the number of the latest list.
    pull_lists: Vec<pull::PullList>,
    last_pull_list: u32,
    /// The number of known holders, summed over all held partitions.
    holder_count: usize,
    /// The size limit of one entry, in bytes.
    entry_bytes_limit: u64,
    /// The clock timestamp of the last `clear` before this node started.
    last_clear: Timestamp,
    /// The node's metadata exceeded its capacity, which ended this incarnation.
    has_overflowed: bool,
    /// This node or another has had to evict, so the cache's data does not fit (rule 4).
    pub is_cache_full: bool,
    /// Where the search for a spare copy resumes.
    spare_search: SearchStart,
    /// The latest use of a spare copy that this node or another has evicted from a home partition.
    pub spare_evicted_upto: UseTime,
    passed_locks: PassedLocks,
    /// It has stored a value with stamps, which the tallies count even if a tag has invalidated it.
    has_stamps: bool,
    /// Space that writes keep free, because the decoded values of hot entries take it outside the node.
    lent_kib: u32,
    /// The compression dictionaries that stored values may need.
    dictionaries: Vec<Dictionary>,
    /// It compresses the deferred values. Only the slots below `slots_to_compress` may have one.
    codec: Option<Arc<ValueCodec>>,
    slots_to_compress: SlotId,
    /// The log of why keys were dropped. It is outside this node's memory budget.
    removal_log: Option<Arc<RemovalLog>>,
    touches: TouchProgress,
    stats: NodeStats,
}

impl Node {
    /// An empty node of `bytes_max` bytes, for a hash space of `partitions`.
    pub fn new(peer: Peer, bytes_max: u64, partitions: u16) -> Self {
        let partition_indexes = vec![NOT_HELD; usize::from(partitions)];
        let fixed_bytes = size_of::<Self>() + partition_indexes.capacity() * size_of::<u16>();
        // A node of more bytes than the address space has is bounded by the address space.
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let memory = Memory::new(fixed_bytes, bytes_max);

        let mut node = Self {
            peer,
            bytes_max,
            entries_max: NonZeroU32::MAX,
            memory,
            partition_indexes,
            partitions: Vec::new(),
            released_counters: ReleasedCounters::default(),
            incarnations: Vec::new(),
            view_number: 0,
            last_audit_trigger: 0,
            last_pull_id: 0,
            pull_lists: Vec::new(),
            last_pull_list: 0,
            holder_count: 0,
            entry_bytes_limit: 0,
            last_clear: Timestamp::default(),
            has_overflowed: false,
            is_cache_full: false,
            spare_search: SearchStart::OLDEST,
            spare_evicted_upto: UseTime::MIN,
            passed_locks: PassedLocks::default(),
            has_stamps: false,
            lent_kib: 0,
            dictionaries: Vec::new(),
            codec: None,
            slots_to_compress: 0,
            removal_log: None,
            touches: TouchProgress::default(),
            stats: NodeStats::default(),
        };

        // This marks the node's own earlier incarnations as ended.
        node.record_incarnation(peer);
        node
    }

    /// Limits the number of live entries of a node that is still empty.
    pub const fn set_entries_max(&mut self, entries_max: NonZeroU32) {
        self.entries_max = entries_max;
    }

    /// Sets the log in which the node records why it drops keys.
    pub fn set_removal_log(&mut self, removal_log: &Arc<RemovalLog>) {
        self.removal_log = Some(Arc::clone(removal_log));
    }

    /// Records a `clear` from before this node started. Clock-stamped writes that are not newer are rejected as late.
    pub const fn set_last_clear(&mut self, last_clear: Timestamp) {
        self.last_clear = last_clear;
    }

    /// This node's id and incarnation.
    #[inline]
    pub const fn peer(&self) -> Peer {
        self.peer
    }

    /// How many partitions the hash space has.
    pub fn partition_count(&self) -> u16 {
        self.partition_indexes.len() as u16
    }

    /// Advances the node's time before a request, in milliseconds since 1970. An earlier time is ignored.
    #[inline]
    pub fn set_time(&mut self, now_ms: u64) {
        self.memory.set_time(now_ms);
    }

    /// Makes the node's next uses later than `time`, the [`Node::use_clock`] of another node.
    #[inline]
    pub fn advance_use_clock(&mut self, time: UseTime) {
        self.memory.use_clock = self.memory.use_clock.max(time);
    }

    /// The time of the latest use that this node knows of.
    #[inline]
    pub const fn use_clock(&self) -> UseTime {
        self.memory.use_clock
    }

    /// The earliest last use that a read has replaced since the previous call; [`UseTime::MAX`] if there was no read.
    #[inline]
    pub const fn take_promoted_from(&mut self) -> UseTime {
        std::mem::replace(&mut self.memory.promoted_from, UseTime::MAX)
    }

    /// The latest time passed to [`Node::set_time`]; 0 before the first call.
    #[inline]
    pub const fn now_ms(&self) -> u64 {
        self.memory.now_ms()
    }

    /// Reads a key. A live value is lent to `visit` and, with `promote`, becomes the most recently used. The caller
    /// must check for expiry, because a node has no clock.
    // Inlined into its callers: a call costs 4 % of a read.
    #[inline(always)]
    pub fn get(&mut self, key: Key<'_>, promote: bool, visit: &mut (impl Visitor + ?Sized)) -> Read {
        let index = self.partition_indexes[usize::from(self.partition_of(key))];
        let Some(partition) = self.partitions.get(usize::from(index)) else {
            return Read {
                known: Known::Nothing,
                synced: false,
            };
        };

        let synced = partition.has_authority();
        let Some(slot_id) = self.memory.find(&partition.table, key) else {
            return Read {
                known: Known::Nothing,
                synced,
            };
        };

        let mut slot = self.memory.slot(slot_id);
        if slot.state() != State::Live {
            return Read {
                known: Known::Marker(slot.version()),
                synced,
            };
        }

        if promote {
            self.stats.hits += 1;
            slot = self.memory.promote(slot_id);
        }

        let (version, ttl_bytes) = slot.version_and_value_offset();
        let read = Read {
            known: Known::Live(version),
            synced,
        };
        match slot.share(ttl_bytes) {
            Some(share) => visit(read, BorrowedValue::Shared(share)),
            None => visit(read, BorrowedValue::Locked(slot.value(ttl_bytes))),
        }
        read
    }

    /// The state and version in a slot.
    #[inline]
    fn known(&self, slot_id: SlotId) -> Known {
        let version = self.memory.version(slot_id);
        if self.memory.state(slot_id) == State::Live {
            Known::Live(version)
        } else {
            Known::Marker(version)
        }
    }

    /// Updates the byte count after a partition's version vectors changed size.
    #[inline]
    fn account(&mut self, index: PartitionIndex) {
        let partition = &mut self.partitions[index];
        let bytes = partition.bytes();
        if bytes != partition.accounted_bytes {
            self.memory.account(partition.accounted_bytes, bytes);
            partition.accounted_bytes = bytes;
        }
    }

    #[inline]
    fn partition_of(&self, key: Key<'_>) -> PartitionId {
        key.hash().partition(self.partition_indexes.len() as u16)
    }

    /// The index of a slot's partition.
    #[inline]
    fn index_of_slot(&self, slot_id: SlotId) -> PartitionIndex {
        let id = self.memory.partition(slot_id);
        usize::from(self.partition_indexes[usize::from(id)])
    }

    #[inline]
    fn partition_of_slot(&self, slot_id: SlotId) -> &Partition {
        &self.partitions[self.index_of_slot(slot_id)]
    }

    /// Whether every replica has seen the write in a slot.
    #[inline]
    fn is_slot_stable(&self, slot_id: SlotId) -> bool {
        let partition = self.partition_of_slot(slot_id);
        partition.is_stable(partition.decode_dot(self.memory.dot(slot_id)))
    }

    /// The index of a partition; `None` when it is not held.
    #[inline]
    fn index_of(&self, partition: PartitionId) -> Option<PartitionIndex> {
        match self.partition_indexes.get(usize::from(partition)) {
            Some(&index) if index != NOT_HELD => Some(usize::from(index)),
            _ => None,
        }
    }

    /// Bytes taken from the operating system for slots, keys and values.
    pub fn bytes_held(&self) -> usize {
        self.memory.bytes_held()
    }

    /// This node's counters and gauges.
    pub fn stats(&self) -> NodeStats {
        let with_lost_markers = self.partitions.iter().filter_map(Partition::lost_watermark);

        NodeStats {
            entries: self.memory.count(State::Live) as u64,
            markers: (self.memory.count(State::Removed) + self.memory.count(State::Evicted)) as u64,
            marker_bytes: self.memory.marker_bytes() as u64,
            bytes_used: (self.memory.bytes_used() + self.bytes_lent()) as u64,
            bytes_max: self.bytes_max as u64,
            key_bytes: self.memory.live_bytes.key as u64,
            value_bytes: self.memory.live_bytes.value as u64,
            vector_bytes: self.partitions.iter().map(|partition| partition.bytes() as u64).sum(),
            partitions: self.partitions.len() as u64,
            unsynced_partitions: self.unsynced().count() as u64,
            lost_partitions: with_lost_markers.count() as u64,
            ..self.stats
        }
    }

    /// Panics unless all internal invariants hold. For tests, fuzzing and the simulator.
    pub fn check(&self) {
        let fixed_bytes = size_of::<Self>() + self.partition_indexes.capacity() * size_of::<u16>();
        let tables = self.partitions.iter().map(|partition| (partition.id, &partition.table));
        let bytes_with_table = |partition: &Partition| partition.bytes() + partition.table.allocation_size();
        let partition_bytes: usize = self.partitions.iter().map(bytes_with_table).sum();
        let metadata_bytes = fixed_bytes + partition_bytes + self.membership_bytes() + self.dictionary_bytes();
        self.memory.check(tables, metadata_bytes);

        assert!(
            self.memory.bytes_used() <= self.bytes_max,
            "the node exceeds its capacity"
        );
        assert!(
            self.memory.count(State::Live) <= self.entries_max.get() as usize,
            "the node exceeds its entry limit"
        );

        for (index, partition) in self.partitions.iter().enumerate() {
            assert_eq!(self.index_of(partition.id), Some(index), "a partition's index is wrong");
            assert_eq!(
                partition.accounted_bytes,
                partition.bytes(),
                "a vector grew unaccounted"
            );

            let mut tally = Tally::NONE;
            for &slot_id in &partition.table {
                if self.is_tallied(slot_id) {
                    tally.add(partition.decode_dot(self.memory.dot(slot_id)));
                }
            }
            assert_eq!(partition.tally, tally, "the tally does not match the live entries");
        }
    }

    const fn membership_bytes(&self) -> usize {
        self.released_counters.heap_bytes() + self.incarnations.capacity() * size_of::<Incarnation>()
    }
}
