//! Metadata overflow (rule 13): a node whose version vectors exceed its capacity crashes, and restarts once they would
//! fit. Gossip rounds, membership changes and calls that restart all check for it.

use super::Cluster;
use super::view::{Member, State};
use crate::runtime::{Runtime, Wait};
use dcc_core::system::deferred_logs::defer_logs;
use dcc_core::telemetry::events::EventKind;
use dcc_model::ids::PartitionId;
use dcc_node::protocol::Peer;
use dcc_node::storage::partition_bytes;

const LOG_TARGET: &str = "distributed_consistent_cache::embedded::cluster::membership";

impl<R: Runtime> Cluster<R> {
    /// Fails each node whose metadata exceeded its capacity. It restarts, as a new incarnation, once the metadata would
    /// fit, which happens when peers close ended incarnations or leave. True if a node failed or restarted.
    pub fn handle_metadata_overflow(&self) -> bool {
        if !self.view().members().any(|member| self.has_overflowed(&member)) {
            return false;
        }

        let _membership_guard = self.lock_membership();
        self.replace_overflowed_nodes()
    }

    /// [`Cluster::handle_metadata_overflow`] for a caller that holds `membership_lock`.
    pub(super) fn replace_overflowed_nodes(&self) -> bool {
        let _deferred = defer_logs();
        let overflowed: Vec<Member> = self
            .view()
            .members()
            .filter(|member| self.has_overflowed(member))
            .collect();
        let mut is_changed = false;

        for member in overflowed.into_iter().filter(|_| !self.is_closed()) {
            let id = member.peer.node;
            if member.state == State::Live {
                self.stop(id);
                log::warn!(target: LOG_TARGET, "node {id} dropped all its entries: its version vectors no longer fit in its capacity");
                self.events().emit(|| EventKind::NodeFailed {
                    node: id,
                    memory_lost: true,
                });
            }

            let restarted = Member {
                state: State::Live,
                is_outgrown: false,
                ..member
            };

            if self.metadata_would_fit(restarted) {
                let incarnation = self.start(id, member.bytes_max, self.view().partitions());
                self.change_member(Member {
                    peer: Peer { node: id, incarnation },
                    ..restarted
                });
            } else if member.state == State::Live {
                self.change_member(Member {
                    state: State::Failed,
                    is_outgrown: true,
                    ..member
                });
            } else {
                continue;
            }
            is_changed = true;
        }
        is_changed
    }

    fn has_overflowed(&self, member: &Member) -> bool {
        match member.state {
            State::Live => self.runtime.has_overflowed(member.peer.node),
            State::CutOff | State::Failed => member.is_outgrown,
        }
    }

    /// Whether a node's metadata would take at most three quarters of its capacity if it were live.
    fn metadata_would_fit(&self, member: Member) -> bool {
        let view = self.view();
        let node = member.peer.node;
        let next = view.with_members(|members| members[usize::from(node)] = Some(member));

        let vector_bytes = |id: PartitionId| {
            let mut largest = 0;
            let is_live_peer = |&holder: &_| holder != node && view.live().contains(holder);
            for holder in view.all_holders(id).iter().filter(is_live_peer) {
                // A node that has just failed reports nothing.
                let _ = self.runtime.visit(view.peer(holder), Wait::Blocking, &mut |holder| {
                    largest = largest.max(holder.vector(id).map_or(0, |(vector, _)| vector.heap_bytes()));
                });
            }
            largest
        };

        let owned = (0..next.partitions()).filter(|&id| next.is_owner(id, node));
        let bytes = owned.map(|id| partition_bytes(vector_bytes(id)) as u64).sum::<u64>();
        bytes <= member.bytes_max / 4 * 3
    }
}
