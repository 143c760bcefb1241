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

use super::slot::ShortDot;
use super::store::Table;
use super::table::TABLE_BYTES_LEAST;
use super::tally::Tally;
use crate::protocol::anti_entropy::Lost;
use crate::protocol::version_vector::{Dot, Incarnation, VersionVector};
use dcc_core::model::ids::PartitionId;
use dcc_core::model::node_set::NodeSet;

/// A partition's overhead in bytes, excluding entries, given the size of one version vector. There are three vectors:
/// seen, stable, and that of a stability round.
pub const fn partition_bytes(vector_bytes: usize) -> usize {
    size_of::<(PartitionId, Partition)>() + TABLE_BYTES_LEAST + size_of::<Unsettled>() + 3 * vector_bytes
}

/// The counter's bits in a [`ShortDot`].
const COUNTER_BITS: u32 = 48;

/// One partition on one node.
pub(super) struct Partition {
    pub(super) table: Table,
    pub(super) tally: Tally,
    pub(super) vector: VersionVector,
    pub(super) stable: VersionVector,
    /// The node has pulled every missed write that a peer could supply.
    pub(super) synced: bool,
    /// The node receives every write: it owns the partition, or serves it until the new owners have pulled.
    pub(super) serves: bool,
    /// The node is not one of the partition's home nodes.
    pub(super) is_fallback: bool,
    /// Markers were lost since the replicas last converged, so a stored marker may be older than a lost one.
    pub(super) maybe_stale: bool,
    /// A pull is partly applied, so the version vector may not cover all stored items.
    pub(super) is_partial: bool,
    /// The membership epoch in which the node came to hold the partition or to own it again. Saturates at `u32::MAX`.
    pub(super) since: u32,
    /// Every other node that holds this partition.
    pub(super) peers: NodeSet,
    /// State that exists only until the replicas converge.
    pub(super) unsettled: Option<Box<Unsettled>>,
    /// The incarnations that the slots' short dots refer to, by index.
    pub(super) names: Vec<Incarnation>,
    /// Bytes counted for this partition so far.
    pub(super) accounted: usize,
}

/// State that exists only while a partition has unstable writes, is unsynced, awaits a pull or has lost markers.
#[derive(Default)]
pub(super) struct Unsettled {
    /// Peers that reported that they are not synced either.
    pub(super) unsynced: NodeSet,
    pub(super) round: Option<Box<StabilityRound>>,
    pub(super) pull: Option<Box<Pull>>,
    pub(super) lost: Option<Box<Lost>>,
    /// The dots of the lost markers were discarded, so every seen dot counts as lost.
    pub(super) lost_is_all: bool,
    /// Peers that are known to have seen the lost markers.
    pub(super) lost_known: NodeSet,
    /// The peers with which an audit is due; `audits_since` is the latest trigger.
    pub(super) audits: NodeSet,
    pub(super) audits_since: u64,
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
    pub(super) ticket: u64,
    /// The version vector at the time of the request.
    pub(super) seen: VersionVector,
    /// A later write was dropped, so the reply must be ignored.
    pub(super) outdated: bool,
}

// This size counts against the node's capacity: two more words mean twenty fewer entries in the smallest nodes.
const _: () = assert!(size_of::<(PartitionId, Partition)>() == 184);

impl Partition {
    pub(super) fn new(synced: bool, since: u64) -> Self {
        Self {
            table: Table::new(),
            tally: Tally::NONE,
            vector: VersionVector::new(),
            stable: VersionVector::new(),
            synced,
            serves: true,
            is_fallback: false,
            maybe_stale: false,
            is_partial: false,
            since: since.try_into().unwrap_or(u32::MAX),
            peers: NodeSet::new(),
            unsettled: None,
            names: Vec::new(),
            accounted: 0,
        }
    }

    /// The bytes that the partition takes, excluding its entries and their table.
    pub(super) fn bytes(&self) -> usize {
        let unsettled = self.unsettled.as_ref().map_or(0, |unsettled| {
            size_of::<Unsettled>()
                + unsettled
                    .round
                    .as_ref()
                    .map_or(0, |round| size_of::<StabilityRound>() + round.vector.heap_bytes())
                + unsettled
                    .pull
                    .as_ref()
                    .map_or(0, |pull| size_of::<Pull>() + pull.seen.heap_bytes())
                + unsettled
                    .lost
                    .as_ref()
                    .map_or(0, |lost| size_of::<Lost>() + lost.dots.heap_bytes())
        });
        size_of::<(PartitionId, Self)>()
            + self.vector.heap_bytes()
            + self.stable.heap_bytes()
            + self.names.capacity() * size_of::<Incarnation>()
            + unsettled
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

    /// Encodes a dot for a slot: the index of its incarnation in `names`, and its counter.
    #[inline]
    pub(super) fn shorten(&mut self, dot: Dot) -> ShortDot {
        let known = self.names.iter().position(|&name| name == dot.incarnation);
        let number = known.unwrap_or_else(|| {
            self.names.reserve_exact(1);
            self.names.push(dot.incarnation);
            self.names.len() - 1
        });
        ShortDot((number as u64) << COUNTER_BITS | dot.counter)
    }

    #[inline]
    pub(super) fn lengthen(&self, dot: ShortDot) -> Dot {
        let incarnation = self.names[(dot.0 >> COUNTER_BITS) as usize];
        Dot {
            incarnation,
            counter: dot.0 & ((1 << COUNTER_BITS) - 1),
        }
    }

    /// The number of incarnations in `names`.
    pub(super) const fn names_len(&self) -> usize {
        self.names.len()
    }

    /// Clears the incarnation indexes. `shorten` assigns new ones to the incarnations that slots still refer to.
    pub(super) fn forget_names(&mut self) -> Vec<Incarnation> {
        std::mem::take(&mut self.names)
    }

    /// Whether every holder has seen this dot, or there is no other holder. With peers, an unsynced node treats nothing
    /// as stable: it may lack earlier writes that they have seen, so it must keep its markers.
    #[inline]
    pub(super) fn is_stable(&self, dot: Dot) -> bool {
        self.peers.is_empty() || (self.synced && self.stable.has(dot))
    }

    /// The membership epoch in which this node came to hold the partition.
    #[inline]
    pub(super) const fn since(&self) -> u64 {
        self.since as u64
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
    pub(super) fn is_stable_but_for(&self, incarnation: Incarnation) -> bool {
        self.vector.is_of(incarnation, &self.stable)
    }

    /// Sets the other holders of this partition. A stability round restarts when the peers change, as it does when one
    /// restarts. Returns the peers with which the change calls for an audit.
    pub(super) fn set_peers(&mut self, peers: NodeSet) -> NodeSet {
        let gained = peers.difference(self.peers);
        if peers != self.peers {
            self.peers = peers;
            if let Some(unsettled) = &mut self.unsettled {
                unsettled.audits = unsettled.audits.difference(unsettled.audits.difference(peers));
            }
            self.end_stability_round();
        }
        self.set_synced(self.synced || peers.is_empty());
        if self.vector.is_empty() { NodeSet::new() } else { gained }
    }

    /// The counter up to which all peers have seen this incarnation's writes. 0 while a write of another incarnation is
    /// unstable: that write may be older, and in flight to a peer that this number would allow to drop the newer one.
    #[inline]
    pub(super) fn stable_upto(&self, incarnation: Incarnation) -> u64 {
        if self.is_stable_but_for(incarnation) {
            self.stable.upto_of(incarnation)
        } else {
            0
        }
    }
}
