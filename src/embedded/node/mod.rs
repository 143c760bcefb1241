//! One cache node: a bounded store that accepts a write unless it knows a newer version. The runtime calls it.
//! ```text
//!   Write, Update, Delta, Repair  --->  install  --->  memory: replace, or make room (room.rs) and insert
//!   Get                           --->  find, promote, lend
//! ```
//! Invariant: `bytes_used <= bytes_max` after every call, counting keys, slots, tables, markers and version vectors.
//! Within one incarnation, the version of a key never decreases.
//!
//! A node has no clock, thread or connection: time and membership arrive in requests. An eviction is local and sends
//! nothing; it is not a delete.

mod admission;
mod audit;
mod blocks;
mod dictionaries;
mod digest;
mod expiry;
mod holders;
mod install;
pub mod inventory;
mod memory;
mod merge;
mod order;
mod partition;
mod payload;
mod pull;
mod replicate;
mod room;
mod shared_reads;
mod slot;
mod store;
mod table;
mod tally;
mod touches;
mod unsettled;

use std::sync::Arc;

use crate::protocol::recency::UseTime;
use crate::protocol::version_vector::Incarnation;
use crate::protocol::{Peer, Reply, Request};
use dcc_core::model::dictionary::Dictionary;
use dcc_core::model::error::Error;
use dcc_core::model::ids::PartitionId;
use dcc_core::model::key::Key;
use dcc_core::model::known::{Known, Read};
use dcc_core::model::version::Timestamp;
use dcc_core::telemetry::counters::RemovalLog;
use dcc_core::telemetry::stats::NodeStats;
use dcc_core::values::lent::BorrowedValue;
use memory::Memory;
use partition::Partition;
use slot::{At, State};
use touches::TouchProgress;

pub use partition::partition_bytes;
pub use room::{entry_bytes, entry_bytes_max};
pub use tally::Tally;

/// Receives the read's result and the live value while the node is held. It must not block.
pub type Visit<'t> = &'t mut dyn FnMut(Read, BorrowedValue<'_>);

/// The value in `places` for a partition that is not held.
const NOT_HELD: u16 = u16::MAX;

/// One node.
pub struct Node {
    peer: Peer,
    bytes_max: usize,
    memory: Memory,
    /// Each partition's index in `held`.
    places: Vec<u16>,
    held: Vec<(PartitionId, Partition)>,
    /// The last dot counters of partitions that this incarnation released, so that no dot is issued twice.
    retired: Vec<(PartitionId, u64)>,
    /// The current incarnation of each known node, by node id.
    incarnations: Vec<Incarnation>,
    /// The membership epoch: the sequence number of the last membership change that this node received.
    epoch: u64,
    /// The sequence number of the latest audit trigger.
    audit_reasons: u64,
    /// The id of the latest pull.
    pulls: u64,
    /// The number of known holders, summed over all held partitions.
    holders: usize,
    /// The size limit of one entry, in bytes.
    fitting_max: u64,
    /// The clock timestamp of the last `clear` before this node started.
    cleared: Timestamp,
    /// The node's metadata exceeded its capacity, which ended this incarnation.
    is_outgrown: bool,
    /// Space that writes keep free, because the decoded values of hot entries take it outside the node.
    lent_kib: u32,
    /// The compression dictionaries that stored values may need.
    dictionaries: Vec<Dictionary>,
    /// The log of why keys were dropped. It is outside this node's memory budget.
    forgotten: Option<Arc<RemovalLog>>,
    touches: TouchProgress,
    stats: NodeStats,
}

impl Node {
    /// An empty node of `bytes_max` bytes, for a hash space of `partitions`.
    pub fn new(peer: Peer, bytes_max: u64, partitions: u16) -> Self {
        let places = vec![NOT_HELD; usize::from(partitions)];
        let fixed = size_of::<Self>() + places.capacity() * size_of::<u16>();
        // A node of more bytes than the address space has is bounded by the address space.
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let memory = Memory::new(fixed, bytes_max);
        let mut node = Self {
            peer,
            bytes_max,
            memory,
            places,
            held: Vec::new(),
            retired: Vec::new(),
            incarnations: Vec::new(),
            epoch: 0,
            audit_reasons: 0,
            pulls: 0,
            holders: 0,
            fitting_max: 0,
            cleared: Timestamp::default(),
            is_outgrown: false,
            lent_kib: 0,
            dictionaries: Vec::new(),
            forgotten: None,
            touches: TouchProgress::default(),
            stats: NodeStats::default(),
        };
        // This marks the node's own earlier incarnations as ended.
        node.meet(peer);
        node
    }

    /// Sets the log in which the node records why it drops keys.
    pub fn mark_forgotten(&mut self, forgotten: &Arc<RemovalLog>) {
        self.forgotten = Some(Arc::clone(forgotten));
    }

    /// Records a `clear` from before this node started. Clock-stamped writes that are not newer are rejected as late.
    pub const fn was_cleared(&mut self, cleared: Timestamp) {
        self.cleared = cleared;
    }

    /// This node's id and incarnation.
    #[inline]
    pub const fn peer(&self) -> Peer {
        self.peer
    }

    /// How many partitions the hash space has.
    pub fn partitions_in_all(&self) -> u16 {
        self.places.len() as u16
    }

    /// Advances the node's time before a request, in milliseconds since 1970. An earlier time is ignored.
    #[inline]
    pub fn tell_time(&mut self, now_ms: u64) {
        self.memory.tell_time(now_ms);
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

    /// The latest time passed to [`Node::tell_time`]; 0 before the first call.
    #[inline]
    pub const fn now_ms(&self) -> u64 {
        self.memory.now_ms()
    }

    /// Handles a request. Reads have their own method, [`Node::get`].
    ///
    /// # Errors
    /// [`Error::ValueTooLarge`] for a write that can never fit; [`Error::OutOfMemory`], and nothing changed.
    pub fn answer(&mut self, request: &Request<'_>) -> Result<Reply, Error> {
        let reply = self.do_and_say(request);
        if self.memory.bytes_used() > self.bytes_max {
            self.end_if_outgrown();
        }
        reply
    }

    #[inline]
    fn do_and_say(&mut self, request: &Request<'_>) -> Result<Reply, Error> {
        Ok(match request {
            Request::Write { write, force } => Reply::Written(self.write(write, *force)?),
            Request::Update {
                from,
                item,
                stable_upto,
                last_use,
                epoch,
            } => self.update((*from, *epoch), *item, *stable_upto, *last_use),
            Request::CommitNotice {
                partition,
                dot,
                seen_by,
            } => {
                self.note_commit(*partition, *dot, *seen_by);
                Reply::Done
            }
            Request::Compare {
                from,
                partitions,
                fingerprint,
                epoch,
            } => {
                let prints = self.compare((*from, *epoch), partitions, *fingerprint);
                Reply::Compared {
                    prints,
                    epoch: self.epoch,
                }
            }
            Request::Digest { partitions } => Reply::Digests {
                vectors: self.look(partitions),
                epoch: self.epoch,
            },
            Request::TakeTouches => Reply::Touches {
                batch: self.take_touches(),
                has_more: self.has_more_touches(),
            },
            Request::RestartTouches { since } => {
                self.restart_touches(*since);
                Reply::Done
            }
            Request::Touch { touches } => Reply::Evicted(self.apply_touches(touches)),
            Request::Reissue { touch } => Reply::Reissued(self.reissue(touch)),
            Request::InSync {
                with,
                partitions,
                prints,
                epoch,
            } => {
                self.in_sync((*with, *epoch), partitions, prints);
                Reply::Done
            }
            Request::Begin { partition } => Reply::Begun(self.begin_pull(*partition)),
            Request::Apply { partition, delta } => Reply::Applied(self.apply(*partition, delta)),
            Request::Brief { with, partitions } => Reply::Briefs(self.brief(*with, partitions)),
            Request::CompareBriefs { from, briefs } => Reply::BriefsCompared(self.compare_briefs(*from, briefs)),
            Request::List { partition, part } => Reply::Listed(self.list(*partition, *part)),
            Request::Audit { listing } => Reply::Older(self.audit(listing)),
            Request::Redot { partition, older } => Reply::Redotted(self.redot_older(*partition, older)),
            Request::Audited { with, done } => {
                self.audited(*with, done);
                Reply::Done
            }
            Request::Pull {
                from,
                partition,
                ticket,
                vector,
                epoch,
                after,
                chunk_bytes,
            } => {
                let mut delta = self.delta((*from, *epoch), *partition, vector, *after, *chunk_bytes)?;
                delta.ticket = *ticket;
                Reply::Delta(delta)
            }
            Request::Repair { items } => {
                self.repair(items);
                Reply::Done
            }
            Request::Reclaim => {
                self.reclaim_some();
                Reply::Done
            }
            Request::Meet { incarnations, epoch } => {
                self.epoch = *epoch;
                incarnations.iter().for_each(|&incarnation| self.meet(incarnation));
                self.keep_bound();
                Reply::Done
            }
            Request::Hold {
                partition,
                peers,
                maybe_stale,
                serves,
                is_fallback,
            } => {
                let place = self.hold(*partition, peers, *maybe_stale, *serves);
                self.held[place].1.is_fallback = *is_fallback;
                Reply::Done
            }
            Request::Learn { dictionaries } => Reply::Learned {
                kept: self.learn(dictionaries),
            },
            Request::Release { partition, vector } => Reply::Released(self.release(*partition, vector)),
        })
    }

    /// Reads a key. A live value is lent to `visit` and, with `promote`, becomes the most recently used. The caller
    /// must check for expiry, because a node has no clock.
    // Inlined into both callers: a call costs 4 % of a read.
    #[inline(always)]
    pub fn get(&mut self, key: Key<'_>, promote: bool, visit: Visit<'_>) -> Read {
        let place = self.places[usize::from(self.partition_of(key))];
        let Some((_, partition)) = self.held.get(usize::from(place)) else {
            return Read {
                known: Known::Nothing,
                synced: false,
            };
        };
        let synced = partition.has_authority();
        let Some(at) = self.memory.find(&partition.table, key) else {
            return Read {
                known: Known::Nothing,
                synced,
            };
        };
        if promote && self.memory.state(at) == State::Live {
            self.memory.promote(at);
        }
        let slot = self.memory.slot(at);
        let (version, skipped) = slot.version_and_value_offset();
        if slot.state() != State::Live {
            return Read {
                known: Known::Marker(version),
                synced,
            };
        }
        self.stats.hits += u64::from(promote);
        let read = Read {
            known: Known::Live(version),
            synced,
        };
        match slot.share(skipped) {
            Some(share) => visit(read, BorrowedValue::Shared(share)),
            None => visit(read, BorrowedValue::Now(slot.value(skipped))),
        }
        read
    }

    /// The state and version in a slot.
    #[inline]
    fn known(&self, at: At) -> Known {
        let version = self.memory.version(at);
        if self.memory.state(at) == State::Live {
            Known::Live(version)
        } else {
            Known::Marker(version)
        }
    }

    /// Updates the byte count after a partition's version vectors changed size.
    #[inline]
    fn account(&mut self, place: usize) {
        let partition = &mut self.held[place].1;
        let bytes = partition.bytes();
        if bytes != partition.accounted {
            self.memory.account(partition.accounted, bytes);
            partition.accounted = bytes;
        }
    }

    #[inline]
    fn partition_of(&self, key: Key<'_>) -> PartitionId {
        key.hash().partition(self.places.len() as u16)
    }

    #[inline]
    fn partition_at(&self, at: At) -> &Partition {
        let place = self.places[usize::from(self.memory.partition(at))];
        &self.held[usize::from(place)].1
    }

    fn place(&self, partition: PartitionId) -> Option<usize> {
        match self.places.get(usize::from(partition)) {
            Some(&place) if place != NOT_HELD => Some(usize::from(place)),
            _ => None,
        }
    }

    /// Bytes taken from the operating system for slots, keys and values.
    pub fn bytes_held(&self) -> usize {
        self.memory.bytes_held()
    }

    /// This node's counters and gauges.
    pub fn stats(&self) -> NodeStats {
        NodeStats {
            entries: self.memory.count(State::Live) as u64,
            markers: (self.memory.count(State::Removed) + self.memory.count(State::Evicted)) as u64,
            marker_bytes: self.memory.marker_bytes() as u64,
            bytes_used: (self.memory.bytes_used() + self.bytes_lent()) as u64,
            bytes_max: self.bytes_max as u64,
            key_bytes: self.memory.live_bytes()[0] as u64,
            value_bytes: self.memory.live_bytes()[1] as u64,
            vector_bytes: self.held.iter().map(|(_, partition)| partition.bytes() as u64).sum(),
            partitions: self.held.len() as u64,
            unsynced_partitions: self.held.iter().filter(|(_, partition)| !partition.is_synced()).count() as u64,
            lost_partitions: self
                .held
                .iter()
                .filter(|(_, partition)| partition.lost_watermark().is_some())
                .count() as u64,
            ..self.stats
        }
    }

    /// Panics unless all internal invariants hold. For tests, fuzzing and the simulator.
    pub fn check(&self) {
        let fixed = size_of::<Self>() + self.places.capacity() * size_of::<u16>();
        let tables = self.held.iter().map(|(id, partition)| (*id, &partition.table));
        let beside = self
            .held
            .iter()
            .map(|(_, partition)| partition.bytes() + partition.table.allocation_size())
            .sum::<usize>();
        self.memory.check(
            tables,
            fixed + beside + self.remembered_bytes() + self.dictionary_bytes(),
        );
        assert!(
            self.memory.bytes_used() <= self.bytes_max,
            "the node exceeds its capacity"
        );
        assert!(
            self.memory.marker_bytes() <= self.marker_bytes_max(),
            "markers are over their budget"
        );
        for (place, (id, partition)) in self.held.iter().enumerate() {
            assert_eq!(
                usize::from(self.places[usize::from(*id)]),
                place,
                "a partition's index is wrong"
            );
            assert_eq!(partition.accounted, partition.bytes(), "a vector grew unaccounted");
            let mut tally = Tally::NONE;
            let live = partition
                .table
                .iter()
                .filter(|&&at| self.memory.state(at) == State::Live);
            live.for_each(|&at| tally.add(partition.lengthen(self.memory.dot(at))));
            assert_eq!(partition.tally, tally, "the tally does not match the live entries");
        }
    }

    const fn remembered_bytes(&self) -> usize {
        self.retired.capacity() * size_of::<(PartitionId, u64)>()
            + self.incarnations.capacity() * size_of::<Incarnation>()
    }
}
