//! Runs the backfills of `node/storage/backfill.rs` between replicas (rule 19). Used after each gossip round, and after
//! the pulls of a membership change.

use super::Cluster;
use super::view::View;
use crate::runtime::{ReadError, Runtime};
use dcc_core::store::ShouldContinue;
use dcc_core::telemetry::stats::SyncReport;
use dcc_model::ids::{NodeId, PartitionId};
use dcc_node::protocol::Peer;
use dcc_node::storage::Backfill;

impl<R: Runtime> Cluster<R> {
    /// Runs the backfills of [`Cluster::sync`] alone, for the simulator. Returns how many entries were stored.
    pub fn backfill_all(&self) -> u64 {
        self.backfill(Backfill::Postponed, &mut || true).items
    }

    /// Backfills the replicas in the state `upto`, or a more urgent one.
    pub(super) fn backfill(&self, upto: Backfill, should_continue: ShouldContinue<'_>) -> SyncReport {
        let view = self.view();
        let mut report = SyncReport::default();

        for replica in view.live().iter().map(|node| view.peer(node)) {
            let partitions = self.with_node(replica, |node| node.take_backfills(upto));
            for id in partitions.unwrap_or_default() {
                let mut state = Backfill::Done;
                let is_peer = |&holder: &NodeId| holder != replica.node && view.is_owner(id, replica.node);
                for holder in view.all_holders(id).iter().filter(is_peer) {
                    let result = should_continue().then(|| self.backfill_from(&view, replica, holder, id, &mut report));
                    state = state.min(result.and_then(Result::ok).unwrap_or(Backfill::Due));
                }
                // A node that has just failed needs no backfill.
                let _ = self.with_node(replica, |node| node.request_backfill(id, state));
            }
        }

        self.counters().count_gossip(0, report.items, report.bytes);
        report
    }

    fn backfill_from(
        &self,
        view: &View,
        replica: Peer,
        holder: NodeId,
        id: PartitionId,
        report: &mut SyncReport,
    ) -> Result<Backfill, ReadError> {
        if !view.live().contains(holder) || view.is_cut(replica.node, holder) {
            return Ok(Backfill::Postponed);
        }
        let Some(request) = self.with_node(replica, |node| node.backfill_request(id))? else {
            return Ok(Backfill::Postponed);
        };
        let Some(offer) = self.with_node(view.peer(holder), |node| node.offer(id, &request))? else {
            return Ok(Backfill::Postponed);
        };

        let (stored, state) = self.with_node(replica, |node| node.backfill(id, &offer))?;
        report.items += stored;
        report.bytes += offer.items.message_bytes() as u64;
        Ok(state)
    }
}
