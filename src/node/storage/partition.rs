//! A node's replication state for one partition.
//! ```text
//!   partition 17:  keys    -> slots      the stored entries and markers
//!                  tally                 count and checksum of the live entries
//!                  vector                every dot seen
//!                  stable                the dots that every holder has seen
//!                  peers                 the other holders
//!                  round                 the peers that have seen a snapshot of the vector
//!                  pull                  the pull in flight
//!                  lost                  markers that had to be dropped before they were stable
//! ```
//! A write is *stable* (causally stable) once every node that holds the partition has seen it.

use super::allocators::Table;
use super::slot::ShortDot;
use super::table::TABLE_BYTES_MIN;
use super::tally::Tally;
use crate::protocol::anti_entropy::LostMarkers;
use crate::protocol::version_vector::{Dot, Incarnation, VersionVector};
use dcc_model::ids::PartitionId;
use dcc_model::node_set::NodeSet;

/// A partition's overhead in bytes, excluding entries, given the size of one version vector. There are three vectors:
/// seen, stable, and that of a stability round.
pub const fn partition_bytes(vector_bytes: usize) -> usize {
    size_of::<Partition>() + TABLE_BYTES_MIN + size_of::<Convergence>() + 3 * vector_bytes
}

/// The counter's bits in a [`ShortDot`].
const COUNTER_BITS: u32 = 23;

/// Marks the high bits of a counter in [`Partition::origins`].
const HIGH_BITS_FLAG: u64 = 1 << 63;

/// A partition's position among those that its node holds. Unlike its id, it changes when another one is released.
pub(super) type PartitionIndex = usize;

/// Whether a replica may lack entries that its peers hold (rule 19). The most urgent state is the lowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Backfill {
    /// It may. The next gossip round backfills it.
    Due,
    /// The last backfill lacked space or a peer. `sync` and membership changes try again.
    Postponed,
    /// It lacks only what it has evicted for clients' writes.
    Done,
}

/// Why a node holds a partition. While the cache's data fits, this decides which entries go first (rule 4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A home node whose copy must outlast the failures that the cache can still tolerate.
    Keeper,
    /// Any other home node. There is one for each node that is down, and is not a home of the partition.
    SpareHome,
    /// A home node until a resize, which still serves. Reads rely on its recent copies, and on its markers.
    FormerHome,
    /// Not a home node: a fallback, or any other former owner.
    Fallback,
    /// The first fallback of a partition whose home nodes are all down.
    LastResort,
}

impl Role {
    pub(super) const fn is_home(self) -> bool {
        matches!(self, Self::Keeper | Self::SpareHome)
    }

    pub(super) const fn is_spare(self) -> bool {
        matches!(self, Self::SpareHome | Self::FormerHome | Self::Fallback)
    }
}

/// One partition on one node.
pub(super) struct Partition {
    pub(super) id: PartitionId,
    pub(super) table: Table,
    pub(super) tally: Tally,
    pub(super) vector: VersionVector,
    pub(super) stable: VersionVector,
    /// The node has pulled every missed write that a peer could supply.
    pub(super) synced: bool,
    /// The node receives every write: it owns the partition, or serves it until the new owners have pulled.
    pub(super) serves: bool,
    pub(super) role: Role,
    /// Markers were lost since the replicas last converged, so a stored marker may be older than a lost one.
    pub(super) maybe_stale: bool,
    /// A pull is partly applied, so the version vector may not cover all stored items.
    pub(super) is_partial: bool,
    /// Whether the node may lack entries that it has seen and that a peer holds.
    pub(super) backfill: Backfill,
    /// The view in which the node came to hold the partition or to own it again.
    pub(super) since_view: u64,
    /// Every other node that holds this partition.
    pub(super) peers: NodeSet,
    /// State that exists only until the replicas converge.
    pub(super) convergence: Option<Box<Convergence>>,
    /// What the slots' short dots refer to, by index. An *origin* is the part of a dot that many slots share: its
    /// incarnation, followed by the high bits of its counter unless those are 0.
    origins: Vec<u64>,
    /// Bytes counted for this partition so far.
    pub(super) accounted_bytes: usize,
}

/// State that exists only while a partition has unstable writes, is unsynced, awaits a pull or has lost markers.
#[derive(Default)]
pub(super) struct Convergence {
    /// Peers that reported that they are not synced either.
    pub(super) unsynced: NodeSet,
    pub(super) round: Option<Box<StabilityRound>>,
    pub(super) pull: Option<Box<Pull>>,
    pub(super) lost: Option<Box<LostMarkers>>,
    /// The dots of the lost markers were discarded, so every seen dot counts as lost.
    pub(super) all_count_as_lost: bool,
    /// Peers that are known to have seen the lost markers.
    pub(super) lost_seen_by: NodeSet,
    /// The peers with which an audit is due; `last_audit_trigger` is the latest trigger.
    pub(super) audits: NodeSet,
    pub(super) last_audit_trigger: u64,
}

impl Convergence {
    fn bytes(&self) -> usize {
        let mut bytes = size_of::<Self>();
        if let Some(round) = &self.round {
            bytes += size_of::<StabilityRound>() + round.vector.heap_bytes();
        }
        if let Some(pull) = &self.pull {
            bytes += size_of::<Pull>() + pull.seen.heap_bytes();
        }
        if let Some(lost) = &self.lost {
            bytes += size_of::<LostMarkers>() + lost.dots.heap_bytes();
        }
        bytes
    }
}

/// Tracks which peers have seen a snapshot of the version vector; once all have, the snapshot is stable. A peer counts
/// when each of the two nodes has seen the other's writes. From then on it cannot send anything older than an entry
/// that this node has dropped.
pub(super) struct StabilityRound {
    pub(super) vector: VersionVector,
    pub(super) counted: NodeSet,
}

/// A pull in flight. Its reply is valid as of the time it was sent. A write that arrives after the request and is
/// dropped before the reply may be newer than the reply's version of that key, and would leave no trace.
pub(super) struct Pull {
    pub(super) pull_id: u64,
    /// The version vector at the time of the request.
    pub(super) seen: VersionVector,
    /// A later write was dropped, so the reply must be ignored.
    pub(super) outdated: bool,
}

// This size counts against the node's capacity: two more words mean twenty fewer entries in the smallest nodes.
const _: () = assert!(size_of::<Partition>() == 184);

impl Partition {
    pub(super) fn new(id: PartitionId, synced: bool, since_view: u64) -> Self {
        Self {
            id,
            table: Table::new(),
            tally: Tally::NONE,
            vector: VersionVector::new(),
            stable: VersionVector::new(),
            synced,
            serves: true,
            role: Role::Keeper,
            maybe_stale: false,
            is_partial: false,
            backfill: Backfill::Done,
            since_view,
            peers: NodeSet::new(),
            convergence: None,
            origins: Vec::new(),
            accounted_bytes: 0,
        }
    }

    /// The bytes that the partition takes, excluding its entries and their table.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>()
            + self.vector.heap_bytes()
            + self.stable.heap_bytes()
            + self.origins.capacity() * size_of::<u64>()
            + self.convergence.as_deref().map_or(0, Convergence::bytes)
    }

    /// Whether the node has pulled every missed write that a peer could supply.
    pub(super) const fn is_synced(&self) -> bool {
        self.synced
    }

    /// Marks the partition as synced or unsynced.
    pub(super) const fn set_synced(&mut self, synced: bool) {
        self.synced = synced;
    }

    /// Sets whether this node receives every write.
    pub(super) const fn set_serves(&mut self, serves: bool) {
        self.serves = serves;
    }

    /// Whether the node is authoritative: it is synced and receives every write.
    #[inline]
    pub(super) const fn has_authority(&self) -> bool {
        self.synced && self.serves
    }

    /// The index of a dot's origin, if it has one.
    #[inline]
    fn find_origin(&self, dot: Dot) -> Option<usize> {
        match dot.counter >> COUNTER_BITS {
            0 => self.origins.iter().position(|&word| word == dot.incarnation.0),
            high => {
                let origin = [dot.incarnation.0, HIGH_BITS_FLAG | high];
                Some(self.origins.windows(2).rposition(|words| words == origin)? + 1)
            }
        }
    }

    /// Whether a dot needs a new origin because its counter has outgrown a slot's bits.
    #[inline]
    pub(super) fn is_rollover(&self, dot: Dot) -> bool {
        dot.counter >> COUNTER_BITS != 0 && self.find_origin(dot).is_none()
    }

    /// Encodes a dot for a slot: the index of its origin, and the low bits of its counter.
    #[inline]
    pub(super) fn encode_dot(&mut self, dot: Dot) -> ShortDot {
        let index = self.find_origin(dot).unwrap_or_else(|| {
            let high = dot.counter >> COUNTER_BITS;
            let words = &[dot.incarnation.0, HIGH_BITS_FLAG | high][..=usize::from(high != 0)];
            self.origins.reserve_exact(words.len());
            self.origins.extend(words);
            self.origins.len() - 1
        });
        ShortDot((index as u64) << COUNTER_BITS | (dot.counter % (1 << COUNTER_BITS)))
    }

    #[inline]
    pub(super) fn decode_dot(&self, dot: ShortDot) -> Dot {
        let index = (dot.0 >> COUNTER_BITS) as usize;
        let (incarnation, high) = match self.origins[index] {
            word if word & HIGH_BITS_FLAG == 0 => (word, 0),
            word => (self.origins[index - 1], word ^ HIGH_BITS_FLAG),
        };
        Dot {
            incarnation: Incarnation(incarnation),
            counter: high << COUNTER_BITS | (dot.0 % (1 << COUNTER_BITS)),
        }
    }

    /// The number of origins without high bits. Each incarnation has at most one.
    pub(super) fn incarnation_count(&self) -> usize {
        self.origins.len() - 2 * self.rollover_count()
    }

    /// The number of origins with high bits.
    pub(super) fn rollover_count(&self) -> usize {
        self.origins.iter().filter(|&word| word & HIGH_BITS_FLAG != 0).count()
    }

    /// Clears the origins. `encode_dot` assigns new indexes to those that slots still refer to.
    pub(super) fn clear_incarnations(&mut self) {
        self.origins = Vec::new();
    }

    /// Whether every holder has seen this dot, or there is no other holder. With peers, an unsynced node treats nothing
    /// as stable: it may lack earlier writes that they have seen, so it must keep its markers.
    #[inline]
    pub(super) fn is_stable(&self, dot: Dot) -> bool {
        self.peers.is_empty() || (self.synced && self.stable.contains(dot))
    }

    /// The view in which this node came to hold the partition.
    #[inline]
    pub(super) const fn since_view(&self) -> u64 {
        self.since_view
    }

    /// See [`Self::maybe_stale`].
    pub(super) const fn is_maybe_stale(&self) -> bool {
        self.maybe_stale
    }

    /// Whether this incarnation accepted a write that a peer may not have seen.
    pub(super) fn has_unseen(&self, incarnation: Incarnation) -> bool {
        !self.peers.is_empty() && self.stable.upto_of(incarnation) < self.vector.last_of(incarnation)
    }

    #[inline]
    pub(super) const fn peers(&self) -> NodeSet {
        self.peers
    }

    /// Whether all dots of other incarnations are stable. If so, a peer that has seen this incarnation's writes has
    /// seen everything that this node has.
    #[inline]
    pub(super) fn is_stable_except(&self, incarnation: Incarnation) -> bool {
        self.vector.is_covered_except(incarnation, &self.stable)
    }

    /// Sets the other holders of this partition. A stability round restarts when the peers change, as it does when one
    /// restarts. Returns the peers with which the change calls for an audit.
    pub(super) fn set_peers(&mut self, peers: NodeSet) -> NodeSet {
        let gained = peers.difference(self.peers);
        if peers != self.peers {
            self.peers = peers;
            if let Some(convergence) = &mut self.convergence {
                let departed = convergence.audits.difference(peers);
                convergence.audits = convergence.audits.difference(departed);
            }
            self.abort_stability_round();
        }

        self.set_synced(self.synced || peers.is_empty());
        if self.vector.is_empty() { NodeSet::new() } else { gained }
    }

    /// The counter up to which all peers have seen this incarnation's writes. 0 while a write of another incarnation is
    /// unstable: that write may be older, and in flight to a peer that this number would allow to drop the newer one.
    #[inline]
    pub(super) fn stable_upto(&self, incarnation: Incarnation) -> u64 {
        if self.is_stable_except(incarnation) {
            self.stable.upto_of(incarnation)
        } else {
            0
        }
    }
}
