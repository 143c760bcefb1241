//! Gossip rounds: runs anti-entropy between nodes by plain calls, with no lock held between two messages. Also finishes
//! rebalancing, by releasing the partitions of former owners.
//! ```text
//!   round, sync  ->  an AntiEntropy for each node and partner  ->  converged?
//!
//!   a former owner of a partition: have all owners seen its writes?  --Release-->
//! ```

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rayon::prelude::*;

use super::Cluster;
use super::anti_entropy::AntiEntropy;
use super::scan::paced;
use super::view::View;
use crate::gossip::{self, Need};
use crate::protocol::recency::UseTime;
use crate::protocol::{Peer, Reply, Request};
use crate::runtime::{Runtime, Unreached, Wait};
use dcc_core::model::ids::{NodeId, PartitionId};
use dcc_core::store::ShouldContinue;
use dcc_core::system::workers;
use dcc_core::telemetry::events::What;
use dcc_core::telemetry::stats::SyncReport;

const LOG_TARGET: &str = "distributed_consistent_cache::embedded::cluster::rounds";

/// `sync` gives up after this many rounds: there is a network partition, or writes arrive faster than they spread.
const ROUNDS_MAX: u64 = 64;

/// After this many rounds that transfer nothing, all reachable nodes have exchanged everything. Version vectors that
/// differ only in their closed incarnations converge within a round or two.
const IDLE_ROUNDS_MAX: u64 = 4;

impl<R: Runtime> Cluster<R> {
    /// Runs one gossip round now: every live node runs anti-entropy with its partners for that round.
    pub fn gossip(&self) -> SyncReport {
        self.train_if_due();
        let started = Instant::now();
        self.flush_touches(UseTime::MAX, &mut || true);
        let mut report = self.round();
        report.converged = self.is_converged();
        report.seconds = started.elapsed().as_secs_f64();
        report
    }

    /// One gossip round, as the background thread runs it.
    pub(super) fn round(&self) -> SyncReport {
        self.mind_outgrown();
        let view = self.view();
        let round = self.next_round();
        let mut report = SyncReport {
            rounds: 1,
            ..SyncReport::default()
        };

        // Writes send most touches. These reach the replicas of a cache that is only read.
        if let Some(node) = view.live().iter().nth(round as usize % view.live().len().max(1)) {
            self.send_touch_batch(node);
        }
        for node in view.live().iter() {
            self.reclaim(view.peer(node));
            for (partner, shared) in self.partners_of(&view, node, round) {
                report.add(&self.exchange(&view, node, partner, shared, true, &mut || true));
            }
        }
        self.release_handed_over();
        self.counters().gossiped(1, 0, 0);
        report
    }

    /// A node's exchanges with its partners in this round, for the caller to drive.
    pub fn exchanges_of(&self, node: NodeId, round: u64) -> Vec<AntiEntropy> {
        let view = self.view();
        self.reclaim(view.peer(node));
        let exchange = |(partner, shared): (NodeId, &[PartitionId])| {
            AntiEntropy::new(view.peer(node), view.peer(partner), shared).with_audit()
        };
        self.partners_of(&view, node, round).into_iter().map(exchange).collect()
    }

    /// The partners of a live node in a round, and the partitions that it shares with each.
    fn partners_of<'v>(&self, view: &'v View, node: NodeId, round: u64) -> Vec<(NodeId, &'v [PartitionId])> {
        let reached = |(partner, _): &&(NodeId, Vec<PartitionId>)| !view.is_cut(node, *partner);
        let partners: Vec<_> = view.partners(node).iter().filter(reached).collect();
        let mut needs = Vec::new();
        // A node that has just failed gets no partners.
        let _ = self.runtime.visit(view.peer(node), Wait::Blocking, &mut |node| {
            let need = |partner: NodeId, shared: &[PartitionId]| {
                let unsynced = |&id: &PartitionId| node.vector(id).is_some_and(|(_, synced)| !synced);
                if shared.iter().any(unsynced) {
                    Need::Unsynced
                } else if shared.iter().any(|&id| node.has_audit_due(partner, id)) {
                    Need::Audit
                } else if shared.iter().any(|&id| node.has_unseen(id)) {
                    Need::Unseen
                } else {
                    Need::Nothing
                }
            };
            needs = partners
                .iter()
                .map(|(partner, shared)| need(*partner, shared))
                .collect();
        });
        gossip::partners(round, &needs)
            .into_iter()
            .map(|at| (partners[at].0, &partners[at].1[..]))
            .collect()
    }

    /// Runs gossip rounds, each node with all its partners, until all live owners have converged.
    pub fn sync(&self) -> SyncReport {
        self.sync_while(&mut || true)
    }

    /// A cancellable [`Cluster::sync`]. If `go_on` returns false, the writes pulled so far are kept, and the next round
    /// continues from there.
    pub fn sync_while(&self, go_on: ShouldContinue<'_>) -> SyncReport {
        self.train_if_due();
        let started = Instant::now();
        self.flush_touches(UseTime::MAX, &mut paced(go_on));

        let mut report = SyncReport::default();
        let mut idle_rounds = 0;
        loop {
            let moved = self.sync_round(go_on);
            report.rounds += 1;
            report.add(&moved);
            if !go_on() {
                report.seconds = started.elapsed().as_secs_f64();
                return report;
            }
            report.converged = self.is_converged() && !self.mind_outgrown();
            idle_rounds = if moved.items == 0 { idle_rounds + 1 } else { 0 };
            if report.converged || idle_rounds == IDLE_ROUNDS_MAX || report.rounds == ROUNDS_MAX {
                report.seconds = started.elapsed().as_secs_f64();
                log::info!(target: LOG_TARGET,
                    "sync finished after {} rounds: {} items, {} bytes, {}",
                    report.rounds,
                    report.items,
                    report.bytes,
                    if report.converged { "converged" } else { "not converged" }
                );
                let SyncReport { items, converged, .. } = report;
                self.events().tell(|| What::SyncFinished { items, converged });
                return report;
            }
        }
    }

    fn sync_round(&self, go_on: ShouldContinue<'_>) -> SyncReport {
        self.mind_outgrown();
        let view = self.view();
        let live: Vec<NodeId> = view.live().iter().collect();
        let sum = |mut sum: SyncReport, one: SyncReport| {
            sum.add(&one);
            sum
        };
        let mut moved = workers::divide_while(go_on, |is_over| {
            let of_node = |&node: &NodeId| self.pull_all(&view, node, true, &mut || !is_over.load(Ordering::Relaxed));
            live.par_iter().map(of_node).reduce(SyncReport::default, sum)
        });
        self.release_handed_over();
        self.counters().gossiped(1, 0, 0);
        moved.rounds = 1;
        moved
    }

    /// Runs anti-entropy between a node and each of its partners, until `go_on` returns false.
    pub(super) fn pull_all(&self, view: &View, node: NodeId, audits: bool, go_on: ShouldContinue<'_>) -> SyncReport {
        let mut moved = SyncReport::default();
        for (partner, shared) in view.partners(node) {
            if !go_on() {
                break;
            }
            moved.add(&self.exchange(view, node, *partner, shared, audits, go_on));
        }
        moved
    }

    /// Runs anti-entropy between a node and one partner.
    pub(super) fn exchange(
        &self,
        view: &View,
        node: NodeId,
        partner: NodeId,
        shared: &[PartitionId],
        audits: bool,
        go_on: ShouldContinue<'_>,
    ) -> SyncReport {
        if view.is_cut(node, partner) {
            return SyncReport::default();
        }
        let mut exchange = AntiEntropy::new(view.peer(node), view.peer(partner), shared);
        if audits {
            exchange = exchange.with_audit();
        }
        while let Some((to, request)) = exchange.next() {
            let reply = self.ask(to, &request);
            exchange.reply(reply);
            // Stopping is like losing the remaining messages: applied chunks stay, and are not pulled again.
            if !go_on() {
                break;
            }
        }
        let moved = exchange.moved();
        self.counters().gossiped(0, moved.items, moved.bytes);
        moved
    }

    /// Finishes rebalancing. A former owner releases a partition once every owner has seen all its writes, and stops
    /// serving it once every owner has pulled. Ownership cannot change meanwhile.
    pub fn release_handed_over(&self) {
        let holds_more = |view: &View, id| view.holders(id).iter().any(|holder| view.live().contains(holder));
        let view = self.view();
        if !(0..view.partitions()).any(|id| holds_more(&view, id)) {
            return;
        }
        let _changes = self.changes.lock();
        let view = self.view();
        let mut released = Vec::new();
        let mut pulled = Vec::new();
        for id in (0..view.partitions()).filter(|&id| holds_more(&view, id)) {
            for holder in view.holders(id).iter().filter(|&holder| view.live().contains(holder)) {
                if self.is_handed_over(&view, id, view.peer(holder)).unwrap_or(false) {
                    released.push((holder, id));
                }
            }
            if !view.serving(id).is_empty() && self.has_pulled(&view, id) {
                pulled.push(id);
            }
        }
        if !released.is_empty() || !pulled.is_empty() {
            self.publish(view.handed_over(&released, &pulled));
        }
    }

    /// Whether every owner of a partition is synced.
    fn has_pulled(&self, view: &View, id: PartitionId) -> bool {
        let is_synced = |&owner: &NodeId| {
            let mut is_synced = false;
            let looked = self.runtime.visit(view.peer(owner), Wait::Blocking, &mut |node| {
                is_synced = node.vector(id).is_some_and(|(_, synced)| synced);
            });
            looked.is_ok() && is_synced
        };
        !view.owners(id).is_empty() && view.owners(id).iter().all(is_synced)
    }

    fn is_handed_over(&self, view: &View, id: PartitionId, holder: Peer) -> Result<bool, Unreached> {
        if view.owners(id).is_empty() {
            return Ok(false);
        }
        let mut held = None;
        self.runtime.visit(holder, Wait::Blocking, &mut |node| {
            node.note_held(id);
            held = node.vector(id).map(|(vector, _)| vector.clone());
        })?;
        let Some(held) = held else { return Ok(true) };
        for &owner in view.owners(id) {
            let mut covers = false;
            self.runtime.visit(view.peer(owner), Wait::Blocking, &mut |node| {
                node.note_held(id);
                covers = node
                    .vector(id)
                    .is_some_and(|(vector, synced)| synced && vector.covers(&held));
            })?;
            if !covers || view.is_cut(owner, holder.node) {
                return Ok(false);
            }
        }
        match self.ask(
            holder,
            &Request::Release {
                partition: id,
                vector: Cow::Owned(held),
            },
        )? {
            Reply::Released(released) => Ok(released),
            _ => Ok(false),
        }
    }

    /// Whether all live owners are synced and have equal version vectors, and no rebalancing is pending.
    pub fn is_converged(&self) -> bool {
        let view = self.view();
        let seen = |owner: NodeId, id: PartitionId| {
            let mut seen = None;
            let looked = self.runtime.visit(view.peer(owner), Wait::Blocking, &mut |node| {
                node.note_held(id);
                seen = node
                    .vector(id)
                    .filter(|&(_, synced)| synced)
                    .map(|(vector, _)| vector.fingerprint());
            });
            looked.ok().and(seen)
        };
        (0..view.partitions()).all(|id| {
            let mut prints = view.owners(id).iter().map(|&owner| seen(owner, id));
            let first = prints.next().flatten();
            let handed_over = view.holders(id).iter().all(|holder| !view.live().contains(holder));
            handed_over
                && (view.owners(id).is_empty() || first.is_some())
                && prints.all(|print| print.is_some() && print == first)
        })
    }

    /// Sends a background request, waiting for the node if it is busy.
    pub(super) fn ask(&self, to: Peer, request: &Request<'_>) -> Result<Reply, Unreached> {
        self.runtime.carry(to, request, Wait::Blocking)
    }
}
