//! ```text
//!   partition 17:  keys    -> slots      what is here
//!                  tally                 how many of them are live, and which
//!                  vector                what was ever seen
//!                  stable                what every holder has seen
//!                  peers                 who holds it too
//!                  round                 which of them have seen what was seen here at some moment
//!                  pull                  the question whose answer is awaited
//!                  lost                  markers that had to be dropped before they were stable
//! ```
//! What a node knows of one partition beside its entries. A write is *stable* (causally stable) once every node that
//! holds the partition has seen it.

use super::slot::ShortDot;
use super::store::Table;
use super::table::TABLE_BYTES_LEAST;
use super::tally::Tally;
use crate::embedded::protocol::anti_entropy::Lost;
use crate::embedded::protocol::recency::RecencyHint;
use crate::embedded::protocol::version_vector::{Dot, Incarnation, VersionVector};
use crate::model::ids::PartitionId;
use crate::model::node_set::NodeSet;

/// What a partition takes of a node beside its entries, if its version vector takes this many bytes: there is one of
/// what was seen, one of what is stable, and one in a stability round.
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
    /// What this node has is complete, as far as anybody could tell it.
    pub(super) synced: bool,
    /// This node is told of every write: it owns the partition, or serves it on until the owners have pulled.
    pub(super) serves: bool,
    /// Markers were lost here since all last knew the same: a marker that is here may be older than one that was lost.
    pub(super) maybe_stale: bool,
    /// Part of an answer to a pull was applied: what is here may not be noted as seen.
    pub(super) is_partial: bool,
    /// The change of the membership with which this node came to hold it or to own it again, of the first four billion.
    pub(super) since: u32,
    /// What was read here lately, until others are told.
    pub(super) recency: RecencyHint,
    /// Every other node that holds this partition.
    pub(super) peers: NodeSet,
    /// What is there only while nodes do not agree.
    pub(super) unsettled: Option<Box<Unsettled>>,
    /// The incarnations that dots in slots belong to, by the number they have there.
    pub(super) names: Vec<Incarnation>,
    /// Bytes counted for this partition so far.
    pub(super) accounted: usize,
}

/// What is there while something is not stable, not synced, awaited or lost.
#[derive(Default)]
pub(super) struct Unsettled {
    /// Peers that have said that they are not synced either.
    pub(super) unsynced: NodeSet,
    pub(super) round: Option<Box<StabilityRound>>,
    pub(super) pull: Option<Box<Pull>>,
    pub(super) lost: Option<Box<Lost>>,
    /// The dots of what was lost are not kept: all that was seen counts as lost.
    pub(super) lost_is_all: bool,
    /// Peers that are known to have seen what was lost.
    pub(super) lost_known: NodeSet,
    /// Peers with which this partition is to be audited, and the last reason for it.
    pub(super) audits: NodeSet,
    pub(super) audits_since: u64,
}

/// Finds out who has seen all that was seen here at one moment; then it is stable. A peer is counted when each of the
/// two has seen what the other had seen: from then on nothing can come from it that is older than what was forgotten
/// here.
pub(super) struct StabilityRound {
    pub(super) vector: VersionVector,
    pub(super) counted: NodeSet,
}

/// A pull on its way. Its answer is true for the moment when it was sent. A write that arrived after the question and
/// was forgotten before the answer may be newer than what the answer has of that key, and nothing here would show it.
pub(super) struct Pull {
    pub(super) ticket: u64,
    /// What was seen when it was asked.
    pub(super) seen: VersionVector,
    /// A write that came later was forgotten: the answer is not to be believed.
    pub(super) outdated: bool,
}

// What each partition takes of its node is counted: two words more are twenty entries fewer in the smallest nodes.
const _: () = assert!(size_of::<(PartitionId, Partition)>() == 200);

impl Partition {
    pub(super) fn new(synced: bool, since: u64) -> Self {
        Self {
            table: Table::new(),
            tally: Tally::NONE,
            vector: VersionVector::new(),
            stable: VersionVector::new(),
            synced,
            serves: true,
            maybe_stale: false,
            is_partial: false,
            since: since.try_into().unwrap_or(u32::MAX),
            recency: RecencyHint::NONE,
            peers: NodeSet::new(),
            unsettled: None,
            names: Vec::new(),
            accounted: 0,
        }
    }

    /// What this takes beside its entries and their table.
    pub(super) fn bytes(&self) -> usize {
        let unsettled = self.unsettled.as_ref().map_or(0, |unsettled| {
            size_of::<Unsettled>()
                + unsettled.round.as_ref().map_or(0, |round| size_of::<StabilityRound>() + round.vector.heap_bytes())
                + unsettled.pull.as_ref().map_or(0, |pull| size_of::<Pull>() + pull.seen.heap_bytes())
                + unsettled.lost.as_ref().map_or(0, |lost| size_of::<Lost>() + lost.dots.heap_bytes())
        });
        size_of::<(PartitionId, Self)>()
            + self.vector.heap_bytes()
            + self.stable.heap_bytes()
            + self.names.capacity() * size_of::<Incarnation>()
            + unsettled
    }

    /// What this node has is complete, as far as anybody could tell it.
    pub(super) const fn is_synced(&self) -> bool {
        self.synced
    }

    /// Says whether it is.
    pub(super) const fn set_synced(&mut self, synced: bool) {
        self.synced = synced;
    }

    /// Whether this node is told of every write.
    pub(super) const fn set_serves(&mut self, serves: bool) {
        self.serves = serves;
    }

    /// It is complete, and this node is told of every write: it speaks with authority.
    #[inline]
    pub(super) const fn has_authority(&self) -> bool {
        self.synced && self.serves
    }

    /// A dot as a slot keeps it: the number of its incarnation here, and its counter.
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
        Dot { incarnation, counter: dot.0 & ((1 << COUNTER_BITS) - 1) }
    }

    /// How many incarnations have a number here.
    pub(super) const fn names_len(&self) -> usize {
        self.names.len()
    }

    /// Forgets the numbers of incarnations. `shorten` gives new ones to those that slots still name.
    pub(super) fn forget_names(&mut self) -> Vec<Incarnation> {
        std::mem::take(&mut self.names)
    }

    /// Every holder has seen this dot, or there is no other. While this node is not synced it has not seen what they have
    /// seen before it, and must forget nothing.
    #[inline]
    pub(super) fn is_stable(&self, dot: Dot) -> bool {
        self.peers.is_empty() || (self.synced && self.stable.has(dot))
    }

    /// The change of the membership with which this node came to hold it.
    #[inline]
    pub(super) const fn since(&self) -> u64 {
        self.since as u64
    }

    /// See [`Self::maybe_stale`].
    pub(super) const fn is_maybe_stale(&self) -> bool {
        self.maybe_stale
    }

    /// This incarnation accepted something that a peer may not have seen.
    pub(super) fn has_unseen(&self, incarnation: Incarnation) -> bool {
        !self.peers.is_empty() && self.stable.upto_of(incarnation) < self.vector.last_of(incarnation)
    }

    #[inline]
    pub(super) const fn peers(&self) -> NodeSet {
        self.peers
    }

    /// All that was seen from others than this incarnation is stable: whoever has seen what this incarnation accepted
    /// has seen all that this node has.
    #[inline]
    pub(super) fn is_stable_but_for(&self, incarnation: Incarnation) -> bool {
        self.vector.is_of(incarnation, &self.stable)
    }

    /// Who holds this partition beside this node. With other peers, or other memory of theirs, a stability round starts
    /// over. True when that is a reason to audit.
    pub(super) fn set_peers(&mut self, peers: NodeSet) -> bool {
        let is_changed = peers != self.peers;
        if is_changed {
            self.peers = peers;
            if let Some(unsettled) = &mut self.unsettled {
                unsettled.audits = unsettled.audits.difference(unsettled.audits.difference(peers));
            }
            self.end_stability_round();
        }
        self.set_synced(self.synced || peers.is_empty());
        is_changed && !self.vector.is_empty() && !peers.is_empty()
    }

    /// The last write of this incarnation of which it can say that all peers have seen it, and everything before it. 0
    /// while it has seen something from others that not all have: that may be older than this incarnation's writes, and
    /// on its way to a peer that would forget them because of this number.
    #[inline]
    pub(super) fn stable_upto(&self, incarnation: Incarnation) -> u64 {
        if self.is_stable_but_for(incarnation) { self.stable.upto_of(incarnation) } else { 0 }
    }
}
