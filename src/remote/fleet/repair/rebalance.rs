//! The steps around the scan of a rebalance (rule 16).
//!
//! ```text
//!   empty the joining server  ->  publish both rings  ->  wait until all clients know them  ->  copy the keys that move
//!     ->  publish the next ring alone  ->  wait again  ->  delete the records of former owners
//! ```
//!
//! Invariant: the next ring takes over only after each key was read from an owner that had all its writes, unless an
//! operator has given that key up.

use std::borrow::Cow;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::SETTLED_MS;
use super::reconcile::Admission;
use crate::backend::scan::Scan;
use crate::backend::{Backend, RepairReport};
use crate::fleet::Fleet;
use crate::fleet::membership::topology::Topology;
use crate::fleet::view::{MemberState, View};
use crate::protocol::member::{MemberId, State};
use crate::protocol::record::Header;
use crate::protocol::request::{Request, Response, ResyncTarget};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_model::hash::KeyHash;
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;
use dcc_model::version::Timestamp;

const LOG_TARGET: &str = "distributed_consistent_cache::remote::fleet::rebalance";

/// The latest write time that a header can hold.
const WRITTEN_MS_MAX: u64 = (1 << 48) - 1;

/// What a client remembers of rebalances.
#[derive(Default)]
pub(crate) struct RebalanceState {
    /// When an operator last chose not to wait for the leaving servers that were down. A server that answers later is
    /// waited for again.
    given_up_us: AtomicU64,
    /// This client has seen a rebalance, and has not yet deleted the *strays*: the records left on former owners.
    pub(super) may_have_strays: AtomicBool,
}

impl View {
    /// The leaving servers that are down, and may have the only replica of a write. The rebalance waits for them.
    pub fn awaited_leavers(&self) -> NodeSet {
        let is_needed = |&id: &NodeId| {
            let has_hints = self
                .members()
                .iter()
                .any(|other| self.missed_on(id, other.member_id.id).is_some());
            has_hints || self.has_stranded_keys(id)
        };
        self.down_leavers().filter(is_needed).collect()
    }

    /// Whether a server is down, and owns keys of which no other replica is in sync.
    pub(crate) fn has_stranded_keys(&self, id: NodeId) -> bool {
        let is_stranded = |partition| {
            let owners = self.present_owners_of(partition);
            owners.contains(&id) && owners.iter().all(|&owner| self.state(owner) != State::Live)
        };
        self.state(id) == State::Down && (0..self.topology.partitions).any(is_stranded)
    }

    fn down_leavers(&self) -> impl Iterator<Item = NodeId> + '_ {
        let ids = self.members().iter().map(|member| member.member_id.id);
        ids.filter(|&id| self.state(id) == State::Down && !self.topology.keeps(id))
    }

    /// Whether a server does not own a key, on either ring.
    fn is_stray(&self, key: &[u8], server: NodeId) -> bool {
        self.owners(KeyHash::of(key)).all(|owner| owner != server)
    }

    /// Whether a rebalance must compare a key that was found on this server: its owners change, or a stand-in has it.
    pub(super) fn is_moving(&self, key: &[u8], found_on: NodeId) -> bool {
        let hash = KeyHash::of(key);
        let has_receiver = self.owners(hash).count() > self.present_owners(hash).count();
        let has_leaver = self.owners(hash).count() > self.next_owners(hash).count();
        self.topology.is_rebalancing() && (has_receiver || has_leaver || self.is_stray(key, found_on))
    }

    /// Whether a member may have lost data since an earlier view, or is not leaving and has not answered a heartbeat.
    fn has_lost_data_since(&self, earlier: &Self) -> bool {
        let has_lost = |(now, before): (&MemberState, &MemberState)| {
            let is_flushed = before.heartbeat.synced_as.is_some() && now.heartbeat.synced_as.is_none();
            let is_silent = now.state <= State::Unheard && self.topology.keeps(now.member_id.id);
            now.heartbeat.run != before.heartbeat.run || is_flushed && now.heartbeat.has_room || is_silent
        };
        self.members().iter().zip(earlier.members()).any(has_lost)
    }
}

impl<T: Transport> Fleet<T> {
    /// Stops waiting for the leaving servers that are down. If the rebalance needs one of them, this call finishes it,
    /// because other clients keep waiting. Returns whether keys were given up.
    pub async fn give_up_leavers(&self) -> bool {
        self.rebalance.given_up_us.store(self.transport.now_us(), Relaxed);
        let view = self.view();
        let awaited = view.awaited_leavers();
        if awaited.is_empty() {
            return false;
        }

        let repaired = self.repair_fully().await;
        let mut has_lost_keys = false;
        for id in awaited.difference(repaired.scanned) {
            if self.view().member(id).is_none() {
                log::warn!(target: LOG_TARGET,
                    "server {id} was removed while it was down; the keys that had no other replica are lost"
                );
                has_lost_keys = true;
            }
        }
        has_lost_keys
    }

    /// The leaving servers that are down, and that the rebalance does not wait for.
    pub(super) fn dispensable_leavers(&self, view: &View) -> NodeSet {
        let awaited = view.awaited_leavers();
        let given_up_us = self.rebalance.given_up_us.load(Relaxed);
        let is_given_up = |id| {
            view.member(id)
                .is_some_and(|member| member.heartbeat_sent_us <= given_up_us)
        };
        view.down_leavers()
            .filter(|&id| !awaited.contains(id) || given_up_us > 0 && is_given_up(id))
            .collect()
    }

    /// How long some client may still use an earlier membership record than this view's.
    pub(crate) fn ms_until_known(&self, view: &View) -> u64 {
        let known_ms = self.transport.now_us().saturating_sub(view.since_us) / 1000;
        if view.topology.number > 1 {
            SETTLED_MS.saturating_sub(known_ms)
        } else {
            0
        }
    }

    /// Waits until every client uses this view's membership record. Keeps the repair lease, or a second client would repeat
    /// the work.
    pub(super) async fn wait_until_known(&self, view: &View) {
        let wait_ms = self.ms_until_known(view);
        for part_ms in [wait_ms / 2, wait_ms.div_ceil(2)].into_iter().filter(|&ms| ms > 0) {
            self.transport.sleep(part_ms).await;
            self.renew_repair_lease().await;
        }
    }

    /// Sends a heartbeat before a deletion that depends on the ring. Returns the servers that have answered, or none if this
    /// view's ring may be outdated.
    pub(super) async fn confirm_ring(&self, view: &View) -> NodeSet {
        let sent_us = self.transport.now_us();
        self.heartbeat().await;

        let current = self.view();
        let rank = view.topology.rank();
        let is_current = view.topology.number > 0
            && current.topology == view.topology
            && current
                .members()
                .iter()
                .all(|member| member.heartbeat.known_topology() <= rank);
        // A slow heartbeat may mean that this process was paused for a whole rebalance, so its answers do not count.
        // But if a server is down, its timeout explains the delay.
        let is_recent = self.transport.now_us().saturating_sub(sent_us) < SETTLED_MS * 1000
            || current.up().count() < current.members().len();
        current.up().filter(|_| is_current && is_recent).collect()
    }

    /// Publishes the next ring after a complete scan that began with this view. Returns whether the rebalance has ended.
    pub(super) async fn end_rebalance(&self, view: &View, repaired: &mut RepairReport) -> bool {
        // Owner A misses a put, and owner B stores it and later evicts it. The scan then copies A's older value to the
        // new owner. Delivering B's hint for A deletes that value, so hints are delivered before the new ring takes
        // over.
        self.heartbeat().await;
        self.deliver_hints(repaired).await;

        let is_void = |current: &Topology| {
            let now = self.view();
            let needs_resync = |id| {
                !repaired.refusing.contains(id)
                    && now
                        .missed(id)
                        .any(|(holder, keys)| keys.is_none() && now.state(holder) > State::Down)
            };
            // If another client changed the membership meanwhile, more keys may have to move.
            *current != *view.topology || now.has_lost_data_since(view) || now.up().any(needs_resync)
        };
        let ended = self.change_membership(is_void, |current| Ok(current.settled())).await;
        let has_ended = ended.is_ok() && !self.view().topology.is_rebalancing();
        if has_ended {
            self.drop_hints_for_departed(repaired).await;
        }
        has_ended
    }

    /// Applies and deletes the hints for the servers that have left. Every server is asked, because one that has
    /// evicted its count of hints does not report them in its heartbeat.
    async fn drop_hints_for_departed(&self, repaired: &mut RepairReport) {
        let view = self.view();
        for &member_id in &view.departed {
            for holder in view.up() {
                self.deliver_hints_for(member_id, holder, &view, repaired).await;
                self.drop_hints(holder, member_id).await;
            }
        }
    }

    /// Whether a server has the membership record that ends this view's rebalance. Only that server is asked, because a
    /// heartbeat would wait for the servers that are down.
    pub(crate) async fn has_ended_rebalance(&self, server: NodeId, view: &View) -> bool {
        let held = self.request(server, Request::Topology).await;
        matches!(held, Some(Response::Topology(Some(text))) if text == view.topology.settled().to_text())
    }

    /// Deletes the records that servers hold without owning them. Returns whether none is left.
    pub(super) async fn remove_strays(&self) -> bool {
        let view = self.view();
        let mut is_known = self.ms_until_known(&view) == 0;
        let mut repaired = RepairReport::default();
        let mut failed = NodeSet::new();

        let mut scan = Scan::new(&view.roster()).without_nested_caches();
        while let Some((id, mut keys)) = scan.next_page(self).await {
            if self.renew_repair_lease().await {
                self.deliver_hints(&mut repaired).await;
            }
            keys.retain(|key| view.is_stray(key, id));
            if is_known {
                let strays = keys.into_iter().map(|key| (key, None)).collect();
                for outcome in self.reconcile(strays, Some(id), Admission::IfRoom).await {
                    failed = failed.union(outcome.lacking).union(outcome.refusing);
                }
            } else if !keys.is_empty() {
                // Clients with the previous ring may still write to former owners. Wait for them, and then scan from
                // the start.
                self.wait_until_known(&view).await;
                is_known = true;
                scan = Scan::new(&view.roster()).without_nested_caches();
            }
        }

        // The scrub deletes any records that this pass has failed to delete.
        if is_known && self.rebalance.may_have_strays.swap(false, Relaxed) {
            // Since the rebalance ended, clients with the previous record may have stored new hints for the servers
            // that have left.
            self.drop_hints_for_departed(&mut repaired).await;
        }
        scan.scanned.len() == view.members().len() && failed.is_empty() && self.view().topology == view.topology
    }

    /// Deletes all hints that the server `holder` has for a member. Returns whether it has answered.
    pub(super) async fn drop_hints(&self, holder: NodeId, member_id: MemberId) -> bool {
        let target = ResyncTarget::Other(member_id);
        let ticket = self.transport.ticket();
        let resync = [
            Request::BeginResync(target, ticket, self.now_ms()),
            Request::EndResync(target, ticket),
        ];
        // Beginning and ending a resync deletes the hints. The pair is sent twice: if the server had lost only the
        // hints for generation keys, the first pair keeps its other hints.
        self.run_on(holder, [resync.clone(), resync].concat()).await
    }

    /// Deletes this cache's entries and hints from a server that is about to join, and that the transport knows as `id`.
    /// Returns whether it has answered throughout.
    pub(crate) async fn empty_joiner(&self, id: NodeId) -> bool {
        let view = self.view();
        let member_ids = view.members().iter().map(|member| member.member_id).collect();
        let Some(Response::Heartbeat(heartbeat)) = self.request(id, Request::Heartbeat(member_ids)).await else {
            return false;
        };
        let is_same = |member: &MemberState| member.heartbeat.run == heartbeat.run;
        if view.members().iter().any(is_same) {
            return true;
        }

        for missed in &heartbeat.missed {
            if !self.drop_hints(id, missed.member_id).await {
                return false;
            }
        }

        let everything = Header::clear(Timestamp::MAX, WRITTEN_MS_MAX);
        let mut scan = Scan::of_servers(vec![id]).without_nested_caches();
        while let Some((_, keys)) = scan.next_page(self).await {
            let purges: Vec<_> = keys
                .into_iter()
                .map(|key| Request::Purge(Cow::Owned(key), everything))
                .collect();
            // Confirm the ring before each page. If another client has added the server meanwhile, it holds valid
            // records.
            if !purges.is_empty() && (self.confirm_ring(&view).await.is_empty() || !self.run_on(id, purges).await) {
                return false;
            }
        }
        scan.scanned.contains(id)
    }

    /// Sends requests to one server. Returns whether all have succeeded.
    async fn run_on(&self, id: NodeId, requests: Vec<Request<'static>>) -> bool {
        let batch = self.transport.execute(vec![ServerBatch::new(id, requests)]).await.pop();
        let reply = batch.and_then(|batch| batch.reply.ok());
        reply.is_some_and(|reply| {
            reply
                .responses
                .iter()
                .all(|response| matches!(response, Response::Done))
        })
    }
}
