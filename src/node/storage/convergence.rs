//! Convergence state: what a node tracks for a partition until its replicas agree. It is freed once they do.
//! ```text
//!   a pull is in flight  ->  its reply is valid unless a newer write was dropped meanwhile
//!   a peer reports       ->  it has seen all local writes   ->  all peers have?  ->  stable, and gaps are closed
//!   a marker is lost     ->  possibly older writes miss     ->  all peers have seen it?  ->  the loss is cleared
//!   an audit is due      ->  once with each peer
//! ```

use super::partition::{Convergence, Partition, Pull, StabilityRound};
use crate::protocol::anti_entropy::LostMarkers;
use crate::protocol::recency::{UseTime, WriteTime};
use crate::protocol::version_vector::{Dot, Incarnation, VersionVector};
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;
use dcc_model::version::Timestamp;

impl Partition {
    /// The highest timestamp of a marker that had to be dropped, if any had to.
    #[inline]
    pub(super) fn lost_watermark(&self) -> Option<Timestamp> {
        Some(self.lost()?.lost_watermark)
    }

    #[inline]
    fn lost(&self) -> Option<&LostMarkers> {
        self.convergence.as_ref()?.lost.as_deref()
    }

    /// Whether a marker that was dropped may have replaced a value with this timestamp and write time (rule 5).
    #[inline]
    pub(super) fn may_be_stale(&self, timestamp: Timestamp, written: WriteTime, now: UseTime) -> bool {
        self.lost()
            .is_some_and(|lost| lost.may_replace(timestamp, written, now))
    }

    /// Whether a version of this timestamp may be older than one whose marker was dropped. That needs an audit.
    #[inline]
    pub(super) fn may_be_old(&self, timestamp: Timestamp) -> bool {
        self.lost_watermark()
            .is_some_and(|lost_watermark| timestamp <= lost_watermark)
    }

    /// A superset of the dots of the dropped markers.
    pub(super) fn lost_dots(&self) -> Option<&VersionVector> {
        let convergence = self.convergence.as_ref()?;
        let lost = convergence.lost.as_ref()?;
        Some(if convergence.all_count_as_lost {
            &self.vector
        } else {
            &lost.dots
        })
    }

    /// The lost markers, as a message, unless `vector` covers them all.
    pub(super) fn lost_beyond(&self, vector: &VersionVector) -> Option<LostMarkers> {
        let dots = self.lost_dots().filter(|&dots| !vector.covers(dots))?;
        Some(LostMarkers {
            dots: dots.clone(),
            ..*self.lost()?
        })
    }

    /// Frees optional state: the stable vector, and the exact dots of lost markers. A stability round continues. So
    /// does a pull, but its reply is then valid only if nothing at all is dropped meanwhile.
    pub(super) fn shed_optional_state(&mut self) {
        self.stable = VersionVector::new();
        if let Some(convergence) = &mut self.convergence {
            if let Some(pull) = &mut convergence.pull {
                pull.seen = VersionVector::new();
            }
            if let Some(lost) = &mut convergence.lost {
                lost.dots = VersionVector::new();
                convergence.all_count_as_lost = true;
                convergence.lost_seen_by = NodeSet::new();
            }
        }
        self.free_if_converged();
    }

    pub(super) fn convergence(&mut self) -> &mut Convergence {
        self.convergence.get_or_insert_default()
    }

    /// Frees the convergence state once it is no longer needed.
    pub(super) fn free_if_converged(&mut self) {
        let is_needed = |convergence: &Convergence| {
            convergence.round.is_some()
                || convergence.pull.is_some()
                || convergence.lost.is_some()
                || !convergence.audits.is_empty()
        };
        if self.synced && !self.convergence.as_deref().is_some_and(is_needed) {
            self.convergence = None;
        }
    }

    /// Marks the partition as unsynced: the node may have missed writes until this view. Earlier reports
    /// from peers do not cover those writes.
    pub(super) fn mark_unsynced(&mut self, view_number: u64) {
        self.set_synced(false);
        self.since_view = view_number;
        if let Some(convergence) = &mut self.convergence {
            convergence.unsynced = NodeSet::new();
            convergence.pull = None;
        }
    }

    /// Starts a pull, replacing any pull in flight.
    pub(super) fn begin_pull(&mut self, pull_id: u64) {
        let seen = self.vector.clone();
        self.convergence().pull = Some(Box::new(Pull {
            pull_id,
            seen,
            outdated: false,
        }));
    }

    #[inline]
    fn pull_mut(&mut self) -> Option<&mut Pull> {
        self.convergence.as_mut()?.pull.as_deref_mut()
    }

    /// Records that a write was dropped without a trace. If it is newer than the pull in flight, that pull is outdated.
    #[inline]
    pub(super) fn record_dropped(&mut self, dot: Dot) {
        if let Some(pull) = self.pull_mut() {
            pull.outdated |= !pull.seen.contains(dot);
        }
    }

    /// Records the vector of a reply's first chunk: the responder sends each of those writes, or knew a newer version.
    pub(super) fn record_reply_vector(&mut self, vector: &VersionVector) {
        if let Some(pull) = self.pull_mut() {
            pull.seen.join(vector);
        }
    }

    /// Whether a reply belongs to the pull in flight, and is still valid.
    pub(super) fn awaits(&self, pull_id: u64) -> bool {
        let pull = self
            .convergence
            .as_ref()
            .and_then(|convergence| convergence.pull.as_ref());
        pull.is_some_and(|pull| pull.pull_id == pull_id && !pull.outdated)
    }

    /// Finishes a pull after its last chunk, by joining the responder's version vector.
    pub(super) fn finish_pull(&mut self, from: NodeId, vector: &VersionVector, synced: bool) {
        self.convergence().pull = None;
        self.vector.join(vector);
        if synced {
            self.set_synced(true);
        } else {
            // If every holder is unsynced, the union of their writes is all that exists.
            self.convergence().unsynced.insert(from);
            let all_unsynced = self.peers.difference(self.convergence().unsynced).is_empty();
            self.set_synced(self.synced || all_unsynced);
        }
    }

    /// Schedules an audit with these peers.
    pub(super) fn schedule_audit(&mut self, peers: NodeSet, trigger: u64) {
        if !peers.is_empty() {
            let convergence = self.convergence();
            convergence.audits = convergence.audits.union(peers);
            convergence.last_audit_trigger = trigger;
        }
    }

    /// The latest audit trigger, if an audit with this peer is due.
    pub(super) fn audit_due(&self, with: NodeId) -> Option<u64> {
        let convergence = self.convergence.as_ref()?;
        convergence
            .audits
            .contains(with)
            .then_some(convergence.last_audit_trigger)
    }

    /// Records an audit with this peer, which covers triggers up to `trigger`, or all of them if that is `None`.
    pub(super) fn record_audit(&mut self, with: NodeId, trigger: Option<u64>) {
        if let Some(convergence) = &mut self.convergence
            && trigger.is_none_or(|trigger| convergence.last_audit_trigger <= trigger)
        {
            convergence.audits.remove(with);
        }
        self.free_if_converged();
    }

    /// Discards the state kept about a peer that has started a new incarnation.
    pub(super) fn reset_peer(&mut self, node: NodeId) {
        self.abort_stability_round();
        if let Some(convergence) = &mut self.convergence {
            convergence.unsynced.remove(node);
            convergence.lost_seen_by.remove(node);
        }
    }

    /// Whether a stability round is under way.
    pub(super) fn has_stability_round(&self) -> bool {
        self.convergence
            .as_ref()
            .is_some_and(|convergence| convergence.round.is_some())
    }

    /// Shrinks a stability round by dropping the gaps in peers' current incarnations. Each peer fills those itself as
    /// soon as it is asked.
    pub(super) fn narrow_stability_round(&mut self, has_ended: impl Fn(Incarnation) -> bool) {
        let peers = self.peers;
        if let Some(convergence) = &mut self.convergence
            && let Some(round) = &mut convergence.round
        {
            let is_current = |incarnation: Incarnation| peers.contains(incarnation.node()) && !has_ended(incarnation);
            round.vector.drop_gaps(is_current);
        }
    }

    /// Aborts a stability round. The next report from a peer starts a new one.
    pub(super) fn abort_stability_round(&mut self) {
        if let Some(convergence) = &mut self.convergence {
            convergence.round = None;
        }
        self.free_if_converged();
    }

    /// Records that a peer has seen all of `theirs`. `has_ended` says whether an incarnation has ended.
    pub(super) fn record_peer_vector(
        &mut self,
        from: NodeId,
        theirs: &VersionVector,
        has_ended: impl Fn(Incarnation) -> bool,
    ) {
        // Writes that the peer accepted before it saw the lost markers may be older, so they must have arrived first.
        if self.vector.covers(theirs) && self.lost_dots().is_some_and(|dots| theirs.covers(dots)) {
            self.convergence().lost_seen_by.insert(from);
            self.clear_lost_if_seen_by_all();
        }

        if self.stable.covers(&self.vector) && self.vector.gaps() == 0 && !self.vector.open().any(&has_ended) {
            self.abort_stability_round();
            return;
        }
        if !self.vector.covers(theirs) {
            return;
        }

        let vector = self.vector.clone();
        let new_round = || {
            Box::new(StabilityRound {
                vector,
                counted: NodeSet::new(),
            })
        };
        let round = self.convergence().round.get_or_insert_with(new_round);
        if theirs.covers(&round.vector) {
            round.counted.insert(from);
        }

        self.finish_stability_round(has_ended);
    }

    /// Finishes a stability round once every peer is counted: its vector becomes stable, and ended incarnations whose
    /// dots were all seen are closed.
    pub(super) fn finish_stability_round(&mut self, has_ended: impl Fn(Incarnation) -> bool) {
        let round = self
            .convergence
            .as_ref()
            .and_then(|convergence| convergence.round.as_ref());
        let all_counted = round.is_some_and(|round| self.peers.difference(round.counted).is_empty());
        if !all_counted && !self.peers.is_empty() {
            return;
        }

        let mut seen_by_all = round.map_or(&self.vector, |round| &round.vector).clone();
        self.abort_stability_round();
        self.maybe_stale &= self.lost_watermark().is_some() || !seen_by_all.covers(&self.vector);
        self.stable.join(&seen_by_all);

        self.close_shared_gaps(&mut seen_by_all);
        self.close_ended_incarnations(&seen_by_all, has_ended);
    }

    /// Closes the gaps that all holders share. They can never be filled: their writes were lost with the nodes that had
    /// them.
    fn close_shared_gaps(&mut self, seen_by_all: &mut VersionVector) {
        let incarnations: Vec<Incarnation> = self.vector.open().collect();
        for incarnation in incarnations {
            let last = Dot {
                incarnation,
                counter: seen_by_all.last_of(incarnation),
            };
            if self.vector.seen_through(last) == seen_by_all.seen_through(last) {
                self.vector.see_upto(incarnation, last.counter);
                self.stable.see_upto(incarnation, last.counter);
                seen_by_all.see_upto(incarnation, last.counter);
            }
        }
    }

    /// Closes the ended incarnations of which every holder has seen the same dots.
    fn close_ended_incarnations(&mut self, seen_by_all: &VersionVector, has_ended: impl Fn(Incarnation) -> bool) {
        let ended_incarnations: Vec<Incarnation> = self
            .vector
            .open()
            .filter(|&incarnation| has_ended(incarnation))
            .collect();

        // Closing an incarnation also closes the earlier ones of its node.
        let up_to = |incarnation: Incarnation| {
            ended_incarnations
                .iter()
                .filter(move |other| other.node() == incarnation.node() && **other <= incarnation)
        };
        let is_fully_seen =
            |&&incarnation: &&Incarnation| up_to(incarnation).all(|&other| self.vector.agrees_on(other, seen_by_all));
        let closed: Vec<Incarnation> = ended_incarnations.iter().filter(is_fully_seen).copied().collect();

        for incarnation in closed {
            self.stable.close(incarnation);
            self.vector.close(incarnation);
        }
    }

    /// Clears the record of lost markers once all peers have seen them.
    fn clear_lost_if_seen_by_all(&mut self) {
        let peers = self.peers;
        let convergence = self.convergence();
        if peers.difference(convergence.lost_seen_by).is_empty() {
            convergence.lost = None;
            convergence.all_count_as_lost = false;
        }
        self.free_if_converged();
    }

    /// True when this sender is known to have seen every marker that was dropped here, or none was.
    pub(super) fn has_seen_lost(&self, sender: SeenEvidence<'_>) -> bool {
        match (self.lost_dots(), sender) {
            (None, _) => true,
            (Some(dots), SeenEvidence::VersionVector(vector)) => vector.covers(dots),
            (Some(_), SeenEvidence::Peer(node)) => self
                .convergence
                .as_ref()
                .is_some_and(|convergence| convergence.lost_seen_by.contains(node)),
        }
    }

    /// Remembers that a marker was dropped before every holder had seen it.
    pub(super) fn record_lost(&mut self, dot: Dot, timestamp: Timestamp, written: UseTime) {
        // An unfinished pull has not recorded its dots. A peer that covers the vector must have seen the marker too.
        self.vector.see(dot);

        let dots = self.vector.seen_through(dot);
        self.join_lost(&LostMarkers {
            dots,
            lost_watermark: timestamp,
            written,
        });
    }

    /// Adds markers that this node or a peer had to drop to the record of lost markers.
    pub(super) fn join_lost(&mut self, other: &LostMarkers) {
        self.maybe_stale = true;
        let convergence = self.convergence();
        match &mut convergence.lost {
            Some(lost) => {
                if !convergence.all_count_as_lost {
                    lost.dots.join(&other.dots);
                }
                lost.lost_watermark = lost.lost_watermark.max(other.lost_watermark);
                lost.written = lost.written.max(other.written);
            }
            None => convergence.lost = Some(Box::new(other.clone())),
        }
        convergence.lost_seen_by = NodeSet::new();
    }
}

/// The evidence for what an item's sender has seen: the version vector in a reply, or the state kept about a peer.
#[derive(Clone, Copy)]
pub(super) enum SeenEvidence<'a> {
    VersionVector(&'a VersionVector),
    Peer(NodeId),
}
