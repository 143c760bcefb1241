//! ```text
//!   a pull is awaited  ->  its answer counts, if nothing newer was forgotten meanwhile
//!   a peer is heard    ->  it has seen all that was seen here  ->  all peers have?  ->  stable, and gaps are closed
//!   a marker is lost   ->  what may be older is a miss         ->  all peers have seen it?  ->  lost no more
//!   an audit is due    ->  with each peer once
//! ```
//! What a node notes of a partition while the nodes that hold it do not agree. Once they do, it is given back.

use super::partition::{Partition, Pull, StabilityRound, Unsettled};
use crate::embedded::protocol::anti_entropy::Lost;
use crate::embedded::protocol::version_vector::{Dot, Incarnation, VersionVector};
use crate::model::ids::NodeId;
use crate::model::node_set::NodeSet;
use crate::model::version::Timestamp;

impl Partition {
    /// The highest timestamp of a marker that had to be dropped, if any had to.
    #[inline]
    pub(super) fn lost_watermark(&self) -> Option<Timestamp> {
        self.unsettled.as_ref().and_then(|unsettled| unsettled.lost.as_ref()).map(|lost| lost.lost_watermark)
    }

    /// Whether a version of this timestamp may be older than one whose marker was dropped.
    #[inline]
    pub(super) fn may_be_old(&self, timestamp: Timestamp) -> bool {
        self.lost_watermark().is_some_and(|lost_watermark| timestamp <= lost_watermark)
    }

    /// The dots of the markers that were dropped; perhaps more.
    pub(super) fn lost_dots(&self) -> Option<&VersionVector> {
        let unsettled = self.unsettled.as_ref()?;
        let lost = unsettled.lost.as_ref()?;
        Some(if unsettled.lost_is_all { &self.vector } else { &lost.dots })
    }

    /// What had to be dropped and is not covered by this vector, as it travels.
    pub(super) fn lost_beyond(&self, vector: &VersionVector) -> Option<Lost> {
        let dots = self.lost_dots().filter(|&dots| !vector.covers(dots))?;
        Some(Lost { dots: dots.clone(), lost_watermark: self.lost_watermark()? })
    }

    /// Gives back memory that can be spared: what is known of others, and the exact dots of what was lost. A stability
    /// round goes on. So does a pull, but its answer counts only if nothing at all is forgotten meanwhile.
    pub(super) fn spare(&mut self) {
        self.stable = VersionVector::new();
        if let Some(unsettled) = &mut self.unsettled {
            if let Some(pull) = &mut unsettled.pull {
                pull.seen = VersionVector::new();
            }
            if let Some(lost) = &mut unsettled.lost {
                lost.dots = VersionVector::new();
                unsettled.lost_is_all = true;
                unsettled.lost_known = NodeSet::new();
            }
        }
        self.shed_unsettled();
    }

    pub(super) fn unsettled(&mut self) -> &mut Unsettled {
        self.unsettled.get_or_insert_default()
    }

    /// Gives back what is there only while nodes do not agree, once they do.
    pub(super) fn shed_unsettled(&mut self) {
        let is_needed = |unsettled: &Unsettled| {
            unsettled.round.is_some()
                || unsettled.pull.is_some()
                || unsettled.lost.is_some()
                || !unsettled.audits.is_empty()
        };
        if self.synced && !self.unsettled.as_deref().is_some_and(is_needed) {
            self.unsettled = None;
        }
    }

    /// Writes may have passed this node by, until this change of the membership. What peers said before it does not
    /// tell of those.
    pub(super) fn unsync(&mut self, epoch: u64) {
        self.set_synced(false);
        self.since = u32::try_from(epoch).unwrap_or(u32::MAX);
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.unsynced = NodeSet::new();
            unsettled.pull = None;
        }
    }

    /// Begins a pull, in place of one that may be on its way.
    pub(super) fn begin_pull(&mut self, ticket: u64) {
        let seen = self.vector.clone();
        self.unsettled().pull = Some(Box::new(Pull { ticket, seen, outdated: false }));
    }

    /// A write that was seen leaves no trace here any more.
    #[inline]
    pub(super) fn forgets(&mut self, dot: Dot) {
        if let Some(pull) = self.unsettled.as_mut().and_then(|unsettled| unsettled.pull.as_mut()) {
            pull.outdated |= !pull.seen.has(dot);
        }
    }

    /// The first chunk of an answer is here: what the answerer had seen then, it has told, or it knew something newer.
    pub(super) fn answers(&mut self, vector: &VersionVector) {
        if let Some(pull) = self.unsettled.as_mut().and_then(|unsettled| unsettled.pull.as_mut()) {
            pull.seen.join(vector);
        }
    }

    /// Whether an answer belongs to the pull that is awaited, and can be believed.
    pub(super) fn awaits(&self, ticket: u64) -> bool {
        let pull = self.unsettled.as_ref().and_then(|unsettled| unsettled.pull.as_ref());
        pull.is_some_and(|pull| pull.ticket == ticket && !pull.outdated)
    }

    /// The last of a pull's answers is in: what the answerer has seen, this node has seen.
    pub(super) fn conclude(&mut self, from: NodeId, vector: &VersionVector, synced: bool) {
        self.unsettled().pull = None;
        self.vector.join(vector);
        if synced {
            self.set_synced(true);
        } else {
            // When all are in that state, what they have together is all there is.
            self.unsettled().unsynced.insert(from);
            let is_all_there_is = self.peers.difference(self.unsettled().unsynced).is_empty();
            self.set_synced(self.synced || is_all_there_is);
        }
    }

    /// From now on it is to be audited with everybody who holds it.
    pub(super) fn fall_due(&mut self, reason: u64) {
        let peers = self.peers;
        if !peers.is_empty() {
            let unsettled = self.unsettled();
            unsettled.audits = unsettled.audits.union(peers);
            unsettled.audits_since = reason;
        }
    }

    /// The last reason to audit, if there is one to do so with this peer.
    pub(super) fn audit_due(&self, with: NodeId) -> Option<u64> {
        let unsettled = self.unsettled.as_ref().filter(|unsettled| unsettled.audits.contains(with))?;
        Some(unsettled.audits_since)
    }

    /// It was audited with this peer, for reasons up to this one, or for all.
    pub(super) fn audited(&mut self, with: NodeId, reason: Option<u64>) {
        if let Some(unsettled) = &mut self.unsettled
            && reason.is_none_or(|reason| unsettled.audits_since <= reason)
        {
            unsettled.audits.remove(with);
        }
        self.shed_unsettled();
    }

    /// A peer has begun a new incarnation: nothing is known of what it has seen.
    pub(super) fn forget_peer(&mut self, node: NodeId) {
        self.end_stability_round();
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.unsynced.remove(node);
            unsettled.lost_known.remove(node);
        }
    }

    /// Whether a stability round is under way.
    pub(super) fn has_stability_round(&self) -> bool {
        self.unsettled.as_ref().is_some_and(|unsettled| unsettled.round.is_some())
    }

    /// Makes a stability round smaller by the gaps of peers' own incarnations: each peer fills those itself, as soon as
    /// it is asked.
    pub(super) fn narrow_stability_round(&mut self, is_over: impl Fn(Incarnation) -> bool) {
        let peers = self.peers;
        if let Some(round) = self.unsettled.as_mut().and_then(|unsettled| unsettled.round.as_mut()) {
            round.vector.forget_gaps(|incarnation| peers.contains(incarnation.node()) && !is_over(incarnation));
        }
    }

    /// Ends a stability round without a result. The next one begins when a peer is heard.
    pub(super) fn end_stability_round(&mut self) {
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.round = None;
        }
        self.shed_unsettled();
    }

    /// A peer has seen all of `theirs`. `is_over` tells which incarnations are over.
    pub(super) fn heard(&mut self, from: NodeId, theirs: &VersionVector, is_over: impl Fn(Incarnation) -> bool) {
        // What it accepted before it saw what was lost here must have arrived: it may be older.
        if self.vector.covers(theirs) && self.lost_dots().is_some_and(|dots| theirs.covers(dots)) {
            self.unsettled().lost_known.insert(from);
            self.find_lost();
        }
        if self.stable.covers(&self.vector) && self.vector.gaps() == 0 && !self.vector.open().any(&is_over) {
            self.end_stability_round();
            return;
        }
        if !self.vector.covers(theirs) {
            return;
        }
        let vector = self.vector.clone();
        let fresh = || Box::new(StabilityRound { vector, counted: NodeSet::new() });
        let round = self.unsettled().round.get_or_insert_with(fresh);
        if theirs.covers(&round.vector) {
            round.counted.insert(from);
        }
        self.conclude_stability_round(is_over);
    }

    /// When all are counted, what they all have seen is stable, and ended incarnations of which everything was seen are
    /// closed.
    pub(super) fn conclude_stability_round(&mut self, is_over: impl Fn(Incarnation) -> bool) {
        let round = self.unsettled.as_ref().and_then(|unsettled| unsettled.round.as_ref());
        let all = round.is_some_and(|round| self.peers.difference(round.counted).is_empty());
        if !all && !self.peers.is_empty() {
            return;
        }
        let seen_by_all = round.map_or_else(|| self.vector.clone(), |round| round.vector.clone());
        self.end_stability_round();
        self.maybe_stale &= self.lost_watermark().is_some() || !seen_by_all.covers(&self.vector);
        self.stable.join(&seen_by_all);
        // A gap that all of them have was lost with those who had its writes: nobody can fill it.
        let mut seen_by_all = seen_by_all;
        let incarnations: Vec<Incarnation> = self.vector.open().collect();
        for incarnation in incarnations {
            let last = Dot { incarnation, counter: seen_by_all.last_of(incarnation) };
            if self.vector.down_from(last) == seen_by_all.down_from(last) {
                self.vector.see_upto(incarnation, last.counter);
                self.stable.see_upto(incarnation, last.counter);
                seen_by_all.see_upto(incarnation, last.counter);
            }
        }
        let over: Vec<Incarnation> = self.vector.open().filter(|&incarnation| is_over(incarnation)).collect();
        // Closing an incarnation closes those of its node before it.
        let up_to = |incarnation: Incarnation| {
            over.iter().filter(move |other| other.node() == incarnation.node() && **other <= incarnation)
        };
        let seen_whole =
            |&&incarnation: &&Incarnation| up_to(incarnation).all(|&other| self.vector.is_same_of(other, &seen_by_all));
        let closed: Vec<Incarnation> = over.iter().filter(seen_whole).copied().collect();
        for incarnation in closed {
            self.stable.close(incarnation);
            self.vector.close(incarnation);
        }
    }

    /// Once all peers have seen what was lost here, it is lost no more.
    fn find_lost(&mut self) {
        let peers = self.peers;
        let unsettled = self.unsettled();
        if peers.difference(unsettled.lost_known).is_empty() {
            (unsettled.lost, unsettled.lost_is_all) = (None, false);
        }
        self.shed_unsettled();
    }

    /// True when this sender is known to have seen every marker that was dropped here, or none was.
    pub(super) fn knows_lost(&self, sender: Sender<'_>) -> bool {
        match (self.lost_dots(), sender) {
            (None, _) => true,
            (Some(dots), Sender::VersionVector(vector)) => vector.covers(dots),
            (Some(_), Sender::Peer(node)) => {
                self.unsettled.as_ref().is_some_and(|unsettled| unsettled.lost_known.contains(node))
            }
        }
    }

    /// Remembers that a marker was dropped before every holder had seen it.
    pub(super) fn lose(&mut self, dot: Dot, timestamp: Timestamp) {
        let dots = self.vector.down_from(dot);
        self.join_lost(&Lost { dots, lost_watermark: timestamp });
    }

    /// Remembers as lost what a peer had to drop.
    pub(super) fn join_lost(&mut self, other: &Lost) {
        self.maybe_stale = true;
        let unsettled = self.unsettled();
        match &mut unsettled.lost {
            Some(lost) => {
                if !unsettled.lost_is_all {
                    lost.dots.join(&other.dots);
                }
                lost.lost_watermark = lost.lost_watermark.max(other.lost_watermark);
            }
            None => unsettled.lost = Some(Box::new(other.clone())),
        }
        unsettled.lost_known = NodeSet::new();
    }
}

/// Who vouches for an item: an answer's vector, or what is known of a peer.
#[derive(Clone, Copy)]
pub(super) enum Sender<'a> {
    VersionVector(&'a VersionVector),
    Peer(NodeId),
}
