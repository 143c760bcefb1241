//! Background repair: resync, hinted handoff, rebalancing and the anti-entropy scrub.
//!
//! ```text
//!   needs resync:  BeginResync  ->  scan all servers, reconcile each key  ->  EndResync, unless it restarted
//!   lagging:       read its hints in batches  ->  reconcile  ->  delete the delivered hints
//!   rebalancing:   scan for the keys that move; `rebalance.rs` has the steps before and after
//! ```
//!
//! A lease lets one client repair at a time. Concurrent repairs are harmless.
//!
//! Invariant: a server is marked in sync only if it was compared with every server that may have had data for it, and
//! has lost nothing since. The repairing client may die at any step: the next one continues its scan.

mod eviction_order;
mod full_scan;
mod handoff;
pub(super) mod lease;
pub(super) mod rebalance;
pub(super) mod reconcile;
mod resyncs;
pub(super) mod standing;
mod sweep;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use super::Fleet;
use super::view::{MemberState, is_up};
use crate::backend::nested_caches::NestedSearches;
use crate::backend::{Backend, HEARTBEAT_AGE_MAX_MS, RepairReport};
use crate::protocol::member::State;
use crate::protocol::transport::Transport;
use dcc_model::generation_key;
use dcc_model::hash::KeyHash;
use dcc_model::node_set::NodeSet;
use full_scan::FullScan;
use lease::{LEASE_MS, situation};
use reconcile::Admission;
use resyncs::Resync;

/// After a down or full server has blocked a repair twice, the next try waits this many times as long as the repair
/// took. A change in the servers' state ends the wait.
const BACKOFF_FACTOR: u64 = 10;

/// After this long, every client uses a new ring: it sends a heartbeat at least every [`HEARTBEAT_AGE_MAX_MS`], and its
/// earlier requests have arrived or timed out.
pub(crate) const SETTLED_MS: u64 = 2 * HEARTBEAT_AGE_MAX_MS;

/// How often a full repair starts again when the topology changes or another client's repair interferes.
const SYNC_TRIES: u32 = 4;

/// What the scrub remembers between two ticks.
#[derive(Default)]
pub(super) struct RepairState {
    /// The index of the server that the scrub is scanning, and its cursor.
    scrub_index: AtomicUsize,
    scrub_cursor: AtomicU64,
    /// The caches whose keys the scrub leaves alone.
    nested: NestedSearches,
}

impl RepairState {
    fn scrub_position(&self) -> (usize, u64) {
        (self.scrub_index.load(Relaxed), self.scrub_cursor.load(Relaxed))
    }

    fn set_scrub_position(&self, index: usize, cursor: u64) {
        self.scrub_index.store(index, Relaxed);
        self.scrub_cursor.store(cursor, Relaxed);
    }
}

impl<T: Transport> Fleet<T> {
    /// The background tick, once a second. If this client gets the lease, it runs any pending repair, or else delivers
    /// hints and scrubs.
    pub(super) async fn repair_or_scrub(&self) {
        self.rebalance
            .may_have_strays
            .fetch_or(self.view().topology.is_rebalancing(), Relaxed);
        if self.shared.is_closed() || !self.wants_repair_lease() || !self.take_repair_lease().await {
            return;
        }

        let before = situation(&self.view());
        let began_us = self.transport.now_us();
        if before != 0 && !self.lease.is_stuck(before, began_us) && !self.is_being_scanned().await {
            let repaired = self.repair(false).await;

            let view = self.view();
            let now_us = self.transport.now_us();
            let is_blocked = |id| {
                !view
                    .member(id)
                    .is_some_and(|member| is_up(member) && member.heartbeat.has_room)
            };
            // If the situation changed meanwhile, the next try may succeed.
            let is_stuck =
                repaired.lacking.union(view.awaited_leavers()).iter().any(is_blocked) || !repaired.refusing.is_empty();
            if !repaired.complete && is_stuck && situation(&view) == before {
                self.lease
                    .set_stuck(before, now_us + BACKOFF_FACTOR * now_us.saturating_sub(began_us));
            }
        } else {
            self.deliver_hints(&mut RepairReport::default()).await;
            let has_ended = before == 0 && self.ms_until_known(&self.view()) == 0;
            if has_ended && self.rebalance.may_have_strays.load(Relaxed) && self.view().members().iter().all(is_up) {
                self.remove_strays().await;
            } else {
                self.scrub().await;
            }
        }
    }

    /// Whether this process or another one is scanning. The lease does not tell: a scan can lose it during a stall, and
    /// `sync` scans without it.
    async fn is_being_scanned(&self) -> bool {
        if self.transport.now_us() < self.lease.scanning_until_us.load(Relaxed) {
            return true;
        }

        self.stored_progress(&self.view()).await.is_some_and(|progress| {
            let is_recent = progress.stored_ms.abs_diff(self.now_ms()) < LEASE_MS;
            is_recent && progress.client != 0 && progress.client != self.ticket()
        })
    }

    /// Compares all keys, and starts again if something interferes.
    pub(super) async fn repair_fully(&self) -> RepairReport {
        for _ in 1..SYNC_TRIES {
            self.heartbeat().await;
            let rank = self.view().topology.rank();
            let repaired = self.repair(true).await;

            // A concurrent repair may have replaced this one's resync ticket. The server then stays cold, and a
            // rebalance cannot end, so try again.
            let view = self.view();
            let is_in_sync = view.members().iter().all(|member| member.state != State::Cold);
            let compared = repaired.scanned.difference(repaired.lacking.union(repaired.refusing));
            let is_blocked = view.topology.rank() == rank && compared.len() < view.members().len();
            if repaired.complete && is_in_sync || !repaired.complete && is_blocked {
                return repaired;
            }
        }
        self.repair(true).await
    }

    /// Anti-entropy: reconciles the next page of keys. A thousand keys a second cost the servers almost nothing, and
    /// this finds the differences left by a client that died between two messages.
    async fn scrub(&self) {
        let view = self.view();
        let (index, cursor) = self.repair.scrub_position();

        // Before Redis 7.2 every read counts as use, so the scrub would make a full server evict the wrong keys.
        let would_misrank =
            |member: &MemberState| is_up(member) && !member.heartbeat.has_room && !member.heartbeat.has_no_touch;
        if view.members().iter().any(would_misrank) {
            return;
        }

        let Some(member) = view.members().get(index).filter(|member| is_up(member)) else {
            let next_index = if index < view.members().len() { index + 1 } else { 0 };
            return self.repair.set_scrub_position(next_index, 0);
        };
        let server = member.member_id.id;
        let Some((keys, next)) = self.swept_page(&self.repair.nested, server, cursor).await else {
            return;
        };

        let candidates = keys.into_iter().map(|key| (key, None)).collect();
        self.reconcile(candidates, Some(server), Admission::Scrub).await;
        self.repair.set_scrub_position(index + usize::from(next == 0), next);
    }

    /// Delivers hints to all servers that are up. Also compares all affected keys if a server lost data or a rebalance
    /// is pending, and all keys if `full` is set.
    pub async fn repair(&self, full: bool) -> RepairReport {
        // A resync needs its server's run id. For a member that this client has just learned of, a heartbeat must fetch
        // that first.
        if self.view().refreshed_us == 0 {
            self.heartbeat().await;
        }

        // In a rebalance, wait until all clients know both rings, and only then take `view`. If a server loses data
        // after that view, the whole scan is void, including the pages of an earlier scan that it continues.
        let mut repaired = RepairReport::default();
        let first = self.view();
        if first.topology.is_rebalancing() {
            self.note_scanning();
            self.deliver_hints(&mut repaired).await;
            self.wait_until_known(&first).await;
        }

        let view = self.view();
        if view.topology != first.topology {
            return repaired;
        }
        let resyncs = Resync::all_in(&view);
        let plan = if full {
            Some(self.begin_resyncs(resyncs, &view).await)
        } else if resyncs.is_empty() && !view.topology.is_rebalancing() {
            None
        } else {
            self.resume_or_begin(resyncs, &view).await
        };

        self.deliver_hints(&mut repaired).await;
        let Some(plan) = plan.filter(|plan| full || !plan.resyncs.is_empty() || view.topology.is_rebalancing()) else {
            return repaired;
        };

        self.note_scanning();
        // Learn which servers have caught up. The scan would otherwise leave their records unconfirmed (rule 13).
        if full && view.members().iter().any(|member| member.state == State::Behind) {
            self.heartbeat().await;
        }

        // The *suspects* are the servers that need a resync. On other servers, only the keys that a suspect owns
        // matter, and the generation keys of those keys.
        let suspects = plan.suspects();
        let has_suspect = |hash| view.owners(hash).any(|owner| suspects.contains(owner));
        let matters = |id, key: &[u8]| {
            full || view.is_moving(key, id)
                || view.is_obsolete(key)
                || suspects.contains(id)
                || has_suspect(KeyHash::of(key))
                || generation_key::key_hash_of(key).is_some_and(has_suspect)
        };
        Box::pin(FullScan::new(self, &view, &plan, &mut repaired).run(matters, !full)).await;

        let is_same_topology = self.view().topology == view.topology;
        let members: NodeSet = view.members().iter().map(|member| member.member_id.id).collect();
        let needed = members.difference(self.dispensable_leavers(&self.view()));
        let uncompared = needed.difference(repaired.scanned.difference(repaired.lacking));
        repaired.complete = is_same_topology && uncompared.is_empty();

        // A server that refuses writes could still be read, so it does not keep the others from being in sync.
        self.end_resyncs(&plan, &repaired, is_same_topology).await;
        self.lease.scanning_until_us.store(0, Relaxed);
        repaired.complete &= !repaired.refusing.iter().any(|id| view.topology.keeps(id));

        if repaired.complete && view.topology.is_rebalancing() {
            repaired.complete = self.end_rebalance(&view, &mut repaired).await;
        }
        if repaired.complete && full && view.topology.number > 1 {
            repaired.complete = self.remove_strays().await;
        }

        // Deliver the writes that were missed during the scan.
        self.heartbeat().await;
        self.deliver_hints(&mut repaired).await;
        self.heartbeat().await;
        repaired
    }
}
