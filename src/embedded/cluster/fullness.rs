//! Whether the cache is full, or its data fits (rule 4). Each round and each membership change tells all nodes.
//!
//! A node finds out that the cache is full when it evicts for a write. A node that has restarted may not have evicted
//! yet, so the others tell it. Only the cluster can see that the data fits again.

use std::sync::atomic::Ordering;

use super::Cluster;
use super::view::{Member, State, View};
use crate::runtime::Runtime;

/// A node with less room may be full: an eviction frees more than it needs, and markers come and go.
const ROOM_PERMILLE_MIN: u64 = 62;

impl<R: Runtime> Cluster<R> {
    /// Tells the members of a view whether the cache is full.
    pub(super) fn share_fullness(&self, view: &View) {
        self.update_deferral(view);
        self.share_spare_evictions(view);

        let is_full = |member: Member| self.with_node(member.peer, |node| node.is_cache_full) == Ok(true);
        if !view.members().any(is_full) {
            self.room_from_outage.store(0, Ordering::Relaxed);
            return;
        }

        let fits = self.has_regained_room();
        for member in view.members() {
            // A node that has crashed learns it when it recovers.
            let _ = self.with_node(member.peer, |node| node.is_cache_full = !fits);
        }
    }

    /// Tells the members how recent the evicted spare copies were: a pull passes such gaps on (rule 19).
    fn share_spare_evictions(&self, view: &View) {
        let evicted_upto = |member: Member| self.with_node(member.peer, |node| node.spare_evicted_upto).ok();
        let latest = view.members().filter_map(evicted_upto).max().unwrap_or_default();

        for member in view.members() {
            // A node that has crashed learns it when it recovers.
            let _ = self.with_node(member.peer, |node| {
                node.spare_evicted_upto = latest.max(node.spare_evicted_upto);
            });
        }
    }

    /// Whether every node is up and has room. The room that fallbacks leave after an outage does not count: they took
    /// it by eviction, and the writes that filled the cache will fill it again.
    fn has_regained_room(&self) -> bool {
        let view = self.view();
        if view.members().any(|member| member.state != State::Live) {
            self.room_from_outage.store(u64::MAX, Ordering::Relaxed);
            return false;
        }
        if (0..view.partitions()).any(|id| view.has_live_former_owner(id)) {
            return false;
        }

        let room_of = |member: Member| self.with_node(member.peer, |node| node.room_permille()).unwrap_or(0);
        let room = view.members().map(room_of).min().unwrap_or(0);
        let from_outage = self.room_from_outage.fetch_min(room, Ordering::Relaxed);
        room.saturating_sub(from_outage) > ROOM_PERMILLE_MIN
    }
}
