//! Hinted handoff (rule 14): delivers the writes that a member has missed.
//!
//! Invariant: a hint is deleted only after the owner that it names has the missed write, or holds no older version of
//! the key.

use super::reconcile::Admission;
use crate::backend::RepairReport;
use crate::fleet::Fleet;
use crate::fleet::view::{View, is_up};
use crate::protocol::member::MemberId;
use crate::protocol::request::{HINTS_MAX, Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::hash::KeyHash;
use dcc_model::ids::NodeId;

impl<T: Transport> Fleet<T> {
    /// The members for which server `holder` holds hints that can be processed now.
    pub(super) fn hinted_members<'v>(&self, view: &'v View, holder: NodeId) -> impl Iterator<Item = MemberId> + 'v {
        let missed = view.member(holder).map_or(&[][..], |member| &member.heartbeat.missed);
        // A member that is not in the view has either left, or joined under a newer membership record. Hints for one
        // that has joined are skipped, or they would be deleted as if it had left.
        let is_deliverable = |member_id: &MemberId| match view.member(member_id.id) {
            Some(member) if member.member_id == *member_id => is_up(member),
            _ => member_id.since <= view.topology.number,
        };

        missed
            .iter()
            .filter(|missed| missed.keys.is_some_and(|keys| keys > 0))
            .map(|missed| missed.member_id)
            .filter(is_deliverable)
    }

    /// Hinted handoff: delivers missed writes, then deletes their hints. Hints for a server that has left are processed
    /// too, because the rebalance may have copied its outdated value to a new owner.
    pub(crate) async fn deliver_hints(&self, repaired: &mut RepairReport) {
        let view = self.view();
        for member in view.members().iter().filter(|member| is_up(member)) {
            let holder = member.member_id.id;
            if let Some(cleared) = view.cleared.filter(|_| member.heartbeat.cleared != view.cleared) {
                // Send the holder the latest clear first, or it would keep hints for cleared keys.
                self.request(holder, Request::Clear(0, cleared)).await;
            }

            for member_id in self.hinted_members(&view, holder) {
                self.deliver_hints_for(member_id, holder, &view, repaired).await;
                if view.topology.member_id(member_id.id) != Some(member_id) {
                    self.drop_hints(holder, member_id).await;
                }
            }
        }
    }

    /// Delivers the hints that the server `holder` has for one member.
    pub(super) async fn deliver_hints_for(
        &self,
        member_id: MemberId,
        holder: NodeId,
        view: &View,
        repaired: &mut RepairReport,
    ) {
        // The loop also ends if the same hints come back. A server that has lost count of its hints deletes none of
        // them, and reports that in its next heartbeat.
        let mut remaining = HINTS_MAX as usize;
        let mut previous = Vec::new();

        while remaining > 0
            && let Some(Response::Hints(hints)) = self.request(holder, Request::Hints(member_id)).await
            && hints != previous
        {
            previous.clone_from(&hints);
            let candidates = hints.iter().map(|(key, header)| (key.clone(), Some(*header))).collect();
            let reconciled = self.reconcile(candidates, Some(holder), Admission::IfRoom).await;

            // A former owner no longer needs the key.
            let needs = |key: &[u8]| {
                view.owners(KeyHash::of(key))
                    .any(|id| view.topology.member_id(id) == Some(member_id))
            };
            let mut delivered = Vec::new();
            for ((key, header), reconciled) in hints.into_iter().zip(reconciled) {
                if reconciled.up_to_date.contains(member_id.id) || !needs(&key) {
                    delivered.push((key, reconciled.newest.unwrap_or(header)));
                }
            }
            if delivered.is_empty() {
                break;
            }

            repaired.hints += delivered.len() as u64;
            remaining = remaining.saturating_sub(delivered.len());
            if self
                .request(holder, Request::DeleteHints(member_id, delivered))
                .await
                .is_none()
            {
                break;
            }
        }
    }
}
