//! Convergence state: what a node tracks for a partition until its replicas agree. It is freed once they do.
//! ```text
//!   a pull is in flight  ->  its reply is valid unless a newer write was dropped meanwhile
//!   a peer reports       ->  it has seen all local writes   ->  all peers have?  ->  stable, and gaps are closed
//!   a marker is lost     ->  possibly older writes miss     ->  all peers have seen it?  ->  the loss is cleared
//!   an audit is due      ->  once with each peer
//! ```

use super::partition::{Partition, Pull, StabilityRound, Unsettled};
use crate::protocol::anti_entropy::Lost;
use crate::protocol::version_vector::{Dot, Incarnation, VersionVector};
use dcc_core::model::ids::NodeId;
use dcc_core::model::node_set::NodeSet;
use dcc_core::model::version::Timestamp;

impl Partition {
    /// The highest timestamp of a marker that had to be dropped, if any had to.
    #[inline]
    pub(super) fn lost_watermark(&self) -> Option<Timestamp> {
        self.unsettled
            .as_ref()
            .and_then(|unsettled| unsettled.lost.as_ref())
            .map(|lost| lost.lost_watermark)
    }

    /// Whether a version of this timestamp may be older than one whose marker was dropped.
    #[inline]
    pub(super) fn may_be_old(&self, timestamp: Timestamp) -> bool {
        self.lost_watermark()
            .is_some_and(|lost_watermark| timestamp <= lost_watermark)
    }

    /// A superset of the dots of the dropped markers.
    pub(super) fn lost_dots(&self) -> Option<&VersionVector> {
        let unsettled = self.unsettled.as_ref()?;
        let lost = unsettled.lost.as_ref()?;
        Some(if unsettled.lost_is_all {
            &self.vector
        } else {
            &lost.dots
        })
    }

    /// The lost markers, as a message, unless `vector` covers them all.
    pub(super) fn lost_beyond(&self, vector: &VersionVector) -> Option<Lost> {
        let dots = self.lost_dots().filter(|&dots| !vector.covers(dots))?;
        Some(Lost {
            dots: dots.clone(),
            lost_watermark: self.lost_watermark()?,
        })
    }

    /// Frees optional state: the stable vector, and the exact dots of lost markers. A stability round continues. So
    /// does a pull, but its reply is then valid only if nothing at all is dropped meanwhile.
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

    /// Frees the convergence state once it is no longer needed.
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

    /// Marks the partition as unsynced: the node may have missed writes until this membership epoch. Earlier reports
    /// from peers do not cover those writes.
    pub(super) fn unsync(&mut self, epoch: u64) {
        self.set_synced(false);
        self.since = u32::try_from(epoch).unwrap_or(u32::MAX);
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.unsynced = NodeSet::new();
            unsettled.pull = None;
        }
    }

    /// Starts a pull, replacing any pull in flight.
    pub(super) fn begin_pull(&mut self, ticket: u64) {
        let seen = self.vector.clone();
        self.unsettled().pull = Some(Box::new(Pull {
            ticket,
            seen,
            outdated: false,
        }));
    }

    /// Records that a write was dropped without a trace. If it is newer than the pull in flight, that pull is outdated.
    #[inline]
    pub(super) fn forgets(&mut self, dot: Dot) {
        if let Some(pull) = self.unsettled.as_mut().and_then(|unsettled| unsettled.pull.as_mut()) {
            pull.outdated |= !pull.seen.has(dot);
        }
    }

    /// Records the vector of a reply's first chunk: the responder sends each of those writes, or knew a newer version.
    pub(super) fn answers(&mut self, vector: &VersionVector) {
        if let Some(pull) = self.unsettled.as_mut().and_then(|unsettled| unsettled.pull.as_mut()) {
            pull.seen.join(vector);
        }
    }

    /// Whether a reply belongs to the pull in flight, and is still valid.
    pub(super) fn awaits(&self, ticket: u64) -> bool {
        let pull = self.unsettled.as_ref().and_then(|unsettled| unsettled.pull.as_ref());
        pull.is_some_and(|pull| pull.ticket == ticket && !pull.outdated)
    }

    /// Finishes a pull after its last chunk, by joining the responder's version vector.
    pub(super) fn conclude(&mut self, from: NodeId, vector: &VersionVector, synced: bool) {
        self.unsettled().pull = None;
        self.vector.join(vector);
        if synced {
            self.set_synced(true);
        } else {
            // If every holder is unsynced, the union of their writes is all that exists.
            self.unsettled().unsynced.insert(from);
            let is_all_there_is = self.peers.difference(self.unsettled().unsynced).is_empty();
            self.set_synced(self.synced || is_all_there_is);
        }
    }

    /// Schedules an audit with these peers.
    pub(super) fn schedule_audit(&mut self, peers: NodeSet, reason: u64) {
        if !peers.is_empty() {
            let unsettled = self.unsettled();
            unsettled.audits = unsettled.audits.union(peers);
            unsettled.audits_since = reason;
        }
    }

    /// The latest audit trigger, if an audit with this peer is due.
    pub(super) fn audit_due(&self, with: NodeId) -> Option<u64> {
        let unsettled = self
            .unsettled
            .as_ref()
            .filter(|unsettled| unsettled.audits.contains(with))?;
        Some(unsettled.audits_since)
    }

    /// Records an audit with this peer, which covers triggers up to `reason`, or all of them if that is `None`.
    pub(super) fn audited(&mut self, with: NodeId, reason: Option<u64>) {
        if let Some(unsettled) = &mut self.unsettled
            && reason.is_none_or(|reason| unsettled.audits_since <= reason)
        {
            unsettled.audits.remove(with);
        }
        self.shed_unsettled();
    }

    /// Discards the state kept about a peer that has started a new incarnation.
    pub(super) fn forget_peer(&mut self, node: NodeId) {
        self.end_stability_round();
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.unsynced.remove(node);
            unsettled.lost_known.remove(node);
        }
    }

    /// Whether a stability round is under way.
    pub(super) fn has_stability_round(&self) -> bool {
        self.unsettled
            .as_ref()
            .is_some_and(|unsettled| unsettled.round.is_some())
    }

    /// Shrinks a stability round by dropping the gaps in peers' current incarnations. Each peer fills those itself as
    /// soon as it is asked.
    pub(super) fn narrow_stability_round(&mut self, is_over: impl Fn(Incarnation) -> bool) {
        let peers = self.peers;
        if let Some(round) = self.unsettled.as_mut().and_then(|unsettled| unsettled.round.as_mut()) {
            round
                .vector
                .forget_gaps(|incarnation| peers.contains(incarnation.node()) && !is_over(incarnation));
        }
    }

    /// Aborts a stability round. The next report from a peer starts a new one.
    pub(super) fn end_stability_round(&mut self) {
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.round = None;
        }
        self.shed_unsettled();
    }

    /// Records that a peer has seen all of `theirs`. `is_over` says whether an incarnation has ended.
    pub(super) fn heard(&mut self, from: NodeId, theirs: &VersionVector, is_over: impl Fn(Incarnation) -> bool) {
        // Writes that the peer accepted before it saw the lost markers may be older, so they must have arrived first.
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
        let fresh = || {
            Box::new(StabilityRound {
                vector,
                counted: NodeSet::new(),
            })
        };
        let round = self.unsettled().round.get_or_insert_with(fresh);
        if theirs.covers(&round.vector) {
            round.counted.insert(from);
        }
        self.conclude_stability_round(is_over);
    }

    /// Finishes a stability round once every peer is counted: its vector becomes stable, and ended incarnations whose
    /// dots were all seen are closed.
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
        // A gap that all holders share can never be filled: its writes were lost with the nodes that had them.
        let mut seen_by_all = seen_by_all;
        let incarnations: Vec<Incarnation> = self.vector.open().collect();
        for incarnation in incarnations {
            let last = Dot {
                incarnation,
                counter: seen_by_all.last_of(incarnation),
            };
            if self.vector.down_from(last) == seen_by_all.down_from(last) {
                self.vector.see_upto(incarnation, last.counter);
                self.stable.see_upto(incarnation, last.counter);
                seen_by_all.see_upto(incarnation, last.counter);
            }
        }
        let over: Vec<Incarnation> = self.vector.open().filter(|&incarnation| is_over(incarnation)).collect();
        // Closing an incarnation also closes the earlier ones of its node.
        let up_to = |incarnation: Incarnation| {
            over.iter()
                .filter(move |other| other.node() == incarnation.node() && **other <= incarnation)
        };
        let seen_whole =
            |&&incarnation: &&Incarnation| up_to(incarnation).all(|&other| self.vector.is_same_of(other, &seen_by_all));
        let closed: Vec<Incarnation> = over.iter().filter(seen_whole).copied().collect();
        for incarnation in closed {
            self.stable.close(incarnation);
            self.vector.close(incarnation);
        }
    }

    /// Clears the record of lost markers once all peers have seen them.
    fn find_lost(&mut self) {
        let peers = self.peers;
        let unsettled = self.unsettled();
        if peers.difference(unsettled.lost_known).is_empty() {
            unsettled.lost = None;
            unsettled.lost_is_all = false;
        }
        self.shed_unsettled();
    }

    /// True when this sender is known to have seen every marker that was dropped here, or none was.
    pub(super) fn knows_lost(&self, sender: Sender<'_>) -> bool {
        match (self.lost_dots(), sender) {
            (None, _) => true,
            (Some(dots), Sender::VersionVector(vector)) => vector.covers(dots),
            (Some(_), Sender::Peer(node)) => self
                .unsettled
                .as_ref()
                .is_some_and(|unsettled| unsettled.lost_known.contains(node)),
        }
    }

    /// Remembers that a marker was dropped before every holder had seen it.
    pub(super) fn lose(&mut self, dot: Dot, timestamp: Timestamp) {
        let dots = self.vector.down_from(dot);
        self.join_lost(&Lost {
            dots,
            lost_watermark: timestamp,
        });
    }

    /// Adds markers that this node or a peer had to drop to the record of lost markers.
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

/// The evidence for what an item's sender has seen: the version vector in a reply, or the state kept about a peer.
#[derive(Clone, Copy)]
pub(super) enum Sender<'a> {
    VersionVector(&'a VersionVector),
    Peer(NodeId),
}
