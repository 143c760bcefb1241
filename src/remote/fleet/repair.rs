//! Background repair: resync, hinted handoff, rebalancing and the anti-entropy scrub.
//!
//! ```text
//!   needs resync:  Begin  ->  scan all servers, reconcile each key  ->  End: in sync, unless it restarted meanwhile
//!   lagging:       read its hints in batches  ->  reconcile  ->  delete the delivered hints
//!   rebalancing:   wait until all clients know the new ring  ->  scan  ->  publish the settled membership record
//! ```
//!
//! A lease lets one client repair at a time. Concurrent repairs are harmless.
//!
//! Invariant: a server is marked in sync only if it was compared with every server that may have had data for it, and
//! has lost nothing since. The repairing client may die at any step: the next one starts again.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use super::Fleet;
use super::batch::FanOut;
use super::eviction_order::{Backlog, CopyOrder, ScannedKey, halves};
use super::recency::KEYS_PER_TRIP;
use super::reconcile::Admission;
use super::topology::Topology;
use super::view::{MemberState, View};
use crate::backend::scan::Scan;
use crate::backend::{Backend, HEARTBEAT_AGE_MAX_MS, Repaired};
use crate::protocol::member::{MemberId, Part, State};
use crate::protocol::request::{HINTS_MAX, LeaseKind, Request, Response, Subject};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_core::model::hash::{KeyHash, point};
use dcc_core::model::ids::NodeId;
use dcc_core::model::node_set::NodeSet;

/// The TTL of the repair lease. It is renewed every second, so repair pauses this long after its holder dies.
const LEASE_MS: u64 = 3_000;

/// A repair that is blocked twice by a down or full server is retried when the situation changes, or after this multiple
/// of its duration.
const BACKOFF_FACTOR: u64 = 10;

/// After this long, every client uses a new ring: it sends a heartbeat at least every [`HEARTBEAT_AGE_MAX_MS`], and its
/// earlier requests have arrived or timed out.
const SETTLED_MS: u64 = 2 * HEARTBEAT_AGE_MAX_MS;

/// How often a full repair starts again when the topology changes or another client's repair interferes.
const SYNC_TRIES: u32 = 4;

/// After this long, a server's LRU clock has advanced. It counts seconds, and is updated ten times a second.
const LRU_TICK_MS: u64 = 1_100;

/// How many sorted keys are reconciled between two looks at the servers' memory.
const ORDERED_KEYS: usize = 500;

/// What the background repair remembers between two ticks.
#[derive(Default)]
pub(super) struct RepairState {
    /// The [`situation`] in which the last repair could not finish, and when to try it again.
    stuck_situation: AtomicU64,
    stuck_until_us: AtomicU64,
    /// When this process last asked for the repair lease.
    leased_us: AtomicU64,
    /// The index of the server that the scrub is scanning, and its cursor.
    scrub_index: AtomicUsize,
    scrub_cursor: AtomicU64,
}

impl RepairState {
    fn is_stuck(&self, situation: u64, now_us: u64) -> bool {
        self.stuck_situation.load(Relaxed) == situation && now_us < self.stuck_until_us.load(Relaxed)
    }

    fn set_stuck(&self, situation: u64, until_us: u64) {
        // A server may have been full for only a moment of the first try.
        let is_again = self.stuck_situation.swap(situation, Relaxed) == situation;
        self.stuck_until_us.store(if is_again { until_us } else { 0 }, Relaxed);
    }

    fn scrubbed(&self) -> (usize, u64) {
        (self.scrub_index.load(Relaxed), self.scrub_cursor.load(Relaxed))
    }

    fn set_scrubbed(&self, index: usize, cursor: u64) {
        self.scrub_index.store(index, Relaxed);
        self.scrub_cursor.store(cursor, Relaxed);
    }
}

/// A resync in progress: the server that records it, its subject, and its ticket. A full comparison ends it.
type Resync = (NodeId, Subject, u64);

fn is_up(member: &MemberState) -> bool {
    member.state > State::Down
}

impl<T: Transport> Fleet<T> {
    /// The background tick, once a second. If this client gets the lease, it runs any pending repair, or else delivers
    /// hints and scrubs.
    pub(super) async fn repair_or_scrub(&self) {
        if self.shared.is_closed() || !self.take_repair_lease().await {
            return;
        }
        let before = situation(&self.view());
        let began_us = self.transport.now_us();
        if before != 0 && !self.repair.is_stuck(before, began_us) {
            let repaired = self.repair(false).await;
            let view = self.view();
            let now_us = self.transport.now_us();
            let is_blocked = |id| {
                !view
                    .member(id)
                    .is_some_and(|member| is_up(member) && member.heartbeat.has_room)
            };
            // If the situation changed meanwhile, the next try may succeed.
            let is_stuck = repaired.lacking.iter().any(is_blocked) || !repaired.refusing.is_empty();
            if !repaired.complete && is_stuck && situation(&view) == before {
                self.repair
                    .set_stuck(before, now_us + BACKOFF_FACTOR * now_us.saturating_sub(began_us));
            }
        } else {
            self.deliver_hints(&mut Repaired::default()).await;
            self.scrub().await;
        }
    }

    /// Compares all keys, and starts again if something interferes.
    pub(super) async fn repair_fully(&self) -> Repaired {
        for _ in 1..SYNC_TRIES {
            self.heartbeat().await;
            let rank = self.view().topology.rank();
            let repaired = self.repair(true).await;
            // A concurrent repair may have replaced the ticket that marks a server as in sync.
            let is_in_sync = self.view().members().iter().all(|member| member.state != State::Cold);
            if repaired.complete && is_in_sync || !repaired.complete && self.view().topology.rank() == rank {
                return repaired;
            }
        }
        self.repair(true).await
    }

    /// Anti-entropy: reconciles the next page of keys. A thousand keys a second cost the servers almost nothing, and
    /// this finds the differences left by a client that died between two messages.
    async fn scrub(&self) {
        let view = self.view();
        let (index, from) = self.repair.scrubbed();
        // Before Redis 7.2 every read counts as use, so the scrub would make a full server evict the wrong keys.
        if view
            .members()
            .iter()
            .any(|of| is_up(of) && !of.heartbeat.has_room && !of.heartbeat.has_no_touch)
        {
            return;
        }
        let Some(member) = view.members().get(index).filter(|member| is_up(member)) else {
            return self
                .repair
                .set_scrubbed(if index < view.members().len() { index + 1 } else { 0 }, 0);
        };
        let Some(Response::Keys(keys, next)) = self.request(member.member_id.id, Request::Scan(from)).await else {
            return;
        };
        if view.cleared.is_some() {
            let mut fan_out = FanOut::new(true);
            fan_out.add(member.member_id.id, 0, Request::Sweep(keys.clone()));
            self.execute(fan_out).await;
        }
        self.reconcile(
            keys.into_iter().map(|key| (key, None)).collect(),
            Some(member.member_id.id),
            Admission::IfRoom,
        )
        .await;
        self.repair.set_scrubbed(index + usize::from(next == 0), next);
    }

    /// Delivers hints to all servers that are up. Also compares all affected keys if a server lost data or a rebalance
    /// is pending, and all keys if `full` is set.
    pub async fn repair(&self, full: bool) -> Repaired {
        let view = self.view();
        let mut repaired = Repaired::default();
        let resyncs = self.begin_resyncs(&view).await;
        self.deliver_hints(&mut repaired).await;
        if !full && resyncs.is_empty() && !view.topology.is_moving() {
            return repaired;
        }
        if view.topology.is_moving() {
            let known_ms = self.transport.now_us().saturating_sub(view.since_us) / 1000;
            self.transport.sleep(SETTLED_MS.saturating_sub(known_ms)).await;
        }
        // Servers may have come back during the wait.
        let current = self.view();
        // Scan the servers that need a resync first, while they hold the fewest keys. On the others, only the keys that
        // they own matter.
        let suspects = resyncs.iter().map(|(id, subject, _)| {
            if let Subject::Other(member_id) = subject {
                member_id.id
            } else {
                *id
            }
        });
        let suspects: NodeSet = suspects.collect();
        let all = full || view.topology.is_moving();
        let matters = |id, key: &[u8]| {
            all || suspects.contains(id) || current.owners(KeyHash::of(key)).any(|owner| suspects.contains(owner))
        };
        let order = self.choose_copy_order(suspects).await;
        self.reconcile_all(
            Scan::beginning_with(suspects, &current.roster()),
            order,
            matters,
            &mut repaired,
        )
        .await;
        // Do not wait for a leaving server that is down: that may be why it was removed. Keys that only it holds are
        // lost.
        let stays = |id: NodeId| {
            view.topology
                .members
                .iter()
                .any(|member| member.member_id.id == id && member.part != Part::Leaves)
        };
        let current = self.view();
        let is_same = current.topology.rank() == view.topology.rank();
        let is_compared = |id: NodeId| match (stays(id), repaired.scanned.contains(id)) {
            (true, is_scanned) => is_scanned && !repaired.lacking.contains(id),
            (false, is_scanned) => is_scanned || current.state(id) == State::Down,
        };
        repaired.complete = is_same && view.members().iter().all(|member| is_compared(member.member_id.id));
        // A server that refuses writes could still be read, so it does not keep the others from being in sync.
        self.end_resyncs(resyncs, &repaired, is_same).await;
        repaired.complete &= !repaired.refusing.iter().any(stays);
        if repaired.complete && view.topology.is_moving() {
            // If another client changed the membership meanwhile, more keys may have to move.
            let is_over = |current: &Topology| current.rank() != view.topology.rank();
            let ended = self.change(is_over, |current| Ok(current.settled())).await;
            repaired.complete = ended.is_ok() && !self.view().topology.is_moving();
        }
        // Deliver the writes that were missed during the scan.
        self.heartbeat().await;
        self.deliver_hints(&mut repaired).await;
        self.heartbeat().await;
        repaired
    }

    /// Records the start of each resync on the servers, so that a loss from now on is recorded separately.
    async fn begin_resyncs(&self, view: &View) -> Vec<Resync> {
        let mut resyncs = Vec::new();
        for member in view.members().iter().filter(|member| is_up(member)) {
            if member.heartbeat.filled != Some((member.heartbeat.run, member.member_id)) {
                resyncs.push((
                    member.member_id.id,
                    Subject::Own(member.heartbeat.run, member.member_id),
                    self.transport.ticket(),
                ));
            }
            for missed in member.heartbeat.missed.iter().filter(|missed| missed.keys.is_none()) {
                resyncs.push((
                    member.member_id.id,
                    Subject::Other(missed.member_id),
                    self.transport.ticket(),
                ));
            }
        }
        let batches = resyncs
            .iter()
            .map(|&(id, subject, ticket)| ServerBatch::new(id, vec![Request::Begin(subject, ticket)]));
        let replies = self.transport.execute(batches.collect()).await;
        resyncs
            .into_iter()
            .zip(replies)
            .filter(|(_, batch)| batch.reply.is_ok())
            .map(|(resync, _)| resync)
            .collect()
    }

    /// After a scan, marks as in sync the servers that received all their keys.
    async fn end_resyncs(&self, resyncs: Vec<Resync>, repaired: &Repaired, is_same: bool) {
        let is_complete = |&(id, subject, _): &Resync| match subject {
            Subject::Own(..) => repaired.complete && !repaired.refusing.contains(id),
            // The server that recorded the loss must also have responded for every key.
            Subject::Other(member_id) => {
                is_same
                    && repaired.scanned.contains(id)
                    && !repaired.refusing.contains(member_id.id)
                    && ![id, member_id.id].iter().any(|&id| repaired.lacking.contains(id))
            }
        };
        let ended = resyncs.into_iter().filter(is_complete);
        let batches = ended
            .map(|(id, subject, ticket)| ServerBatch::new(id, vec![Request::End(subject, ticket)]))
            .collect();
        self.transport.execute(batches).await;
    }

    /// Scans all servers and reconciles the keys that `matters` selects.
    async fn reconcile_all(
        &self,
        mut scan: Scan,
        mut order: CopyOrder,
        matters: impl Fn(NodeId, &[u8]) -> bool,
        repaired: &mut Repaired,
    ) {
        self.shared.counts.set_progress(0.0);

        // Another sorted repair has just used the oldest keys, and this one would take them for the most recent.
        while let CopyOrder::OldestFirst(backlog) = &order
            && self.take_lease(LeaseKind::Sort, backlog.ticket, LEASE_MS).await == Some(false)
        {
            self.transport.sleep(LRU_TICK_MS).await;
        }

        while let Some((id, mut keys)) = scan.scan_next(self).await {
            self.renew_repair_lease().await;
            match &mut order {
                CopyOrder::AsScanned(admission) => {
                    keys.retain(|key| matters(id, key));
                    self.reconcile_page(id, keys, *admission, repaired).await;
                }
                CopyOrder::OldestFirst(backlog) => {
                    self.renew_leases(backlog).await;
                    self.add_to_backlog(backlog, id, keys, &matters).await;
                    if backlog.is_full() {
                        self.reconcile_backlog(backlog, repaired).await;
                    }
                }
            }
            self.shared.counts.set_progress(scan.progress());
        }

        if let CopyOrder::OldestFirst(backlog) = &mut order {
            self.reconcile_backlog(backlog, repaired).await;
            self.take_lease(LeaseKind::Sort, backlog.ticket, 0).await;
        }
        repaired.scanned = scan.scanned;
    }

    async fn reconcile_page(
        &self,
        found_on: NodeId,
        keys: Vec<Vec<u8>>,
        admission: Admission,
        repaired: &mut Repaired,
    ) {
        repaired.keys += keys.len() as u64;
        let candidates = keys.into_iter().map(|key| (key, None)).collect();

        for reconciled in self.reconcile(candidates, Some(found_on), admission).await {
            repaired.lacking = repaired.lacking.union(reconciled.lacks);
            repaired.refusing = repaired.refusing.union(reconciled.refuses);
        }
    }

    /// Reconciles the older half of a backlog, then the next quarter, then the rest. The servers evict them in that order.
    async fn reconcile_backlog(&self, backlog: &mut Backlog, repaired: &mut Repaired) {
        let keys = backlog.take_sorted();
        let mut recent = &keys[..];

        for admission in [Admission::Idle, Admission::Ranked] {
            let (older, rest) = halves(recent);
            if older.is_empty() {
                break;
            }
            recent = rest;
            self.reconcile_in_order(backlog, older, admission, repaired).await;
            self.transport.sleep(LRU_TICK_MS).await;

            // The copies that follow must evict older keys, and not the recent ones that a server already has.
            for part in recent.chunks(KEYS_PER_TRIP) {
                self.renew_leases(backlog).await;
                self.promote(backlog, part).await;
            }
        }
        self.reconcile_in_order(backlog, recent, Admission::Ranked, repaired)
            .await;
    }

    async fn reconcile_in_order(
        &self,
        backlog: &Backlog,
        keys: &[ScannedKey],
        admission: Admission,
        repaired: &mut Repaired,
    ) {
        for part in keys.chunks(ORDERED_KEYS) {
            self.renew_leases(backlog).await;
            // A server that has filled up meanwhile gets no more old records.
            self.heartbeat().await;

            for server in part.iter().map(|key| key.found_on).collect::<NodeSet>() {
                let page = part.iter().filter(|key| key.matters && key.found_on == server);
                self.reconcile_page(server, page.map(|key| key.name.clone()).collect(), admission, repaired)
                    .await;
            }
        }
    }

    async fn renew_leases(&self, backlog: &Backlog) {
        self.renew_repair_lease().await;
        self.take_lease(LeaseKind::Sort, backlog.ticket, LEASE_MS).await;
    }

    async fn renew_repair_lease(&self) {
        if self
            .transport
            .now_us()
            .saturating_sub(self.repair.leased_us.load(Relaxed))
            > LEASE_MS * 1000 / 3
        {
            self.take_repair_lease().await;
        }
    }

    /// The members for which server `by` holds hints that can be processed now.
    fn hinted_members<'v>(&self, view: &'v View, by: NodeId) -> impl Iterator<Item = MemberId> + 'v {
        let missed = view.member(by).map_or(&[][..], |member| &member.heartbeat.missed);
        let is_deliverable = |member_id: &MemberId| {
            view.member(member_id.id)
                .is_none_or(|member| member.member_id != *member_id || is_up(member))
        };
        missed
            .iter()
            .filter(|missed| missed.keys.is_some_and(|keys| keys > 0))
            .map(|missed| missed.member_id)
            .filter(is_deliverable)
    }

    /// Hinted handoff: delivers missed writes, then deletes their hints.
    async fn deliver_hints(&self, repaired: &mut Repaired) {
        let view = self.view();
        for member in view.members().iter().filter(|member| is_up(member)) {
            let by = member.member_id.id;
            if let Some(cleared) = view.cleared.filter(|_| member.heartbeat.cleared != view.cleared) {
                // Otherwise it would keep hints for cleared keys.
                self.request(by, Request::Clear(0, cleared)).await;
            }
            for member_id in self.hinted_members(&view, by) {
                // A server that lost count of its hints deletes none of them, and reports that in its next heartbeat.
                let mut left = HINTS_MAX as usize;
                let mut before = Vec::new();
                while left > 0
                    && let Some(Response::Hints(hints)) = self.request(by, Request::Hints(member_id)).await
                    && hints != before
                {
                    before.clone_from(&hints);
                    let candidates = hints.iter().map(|(key, header)| (key.clone(), Some(*header))).collect();
                    let reconciled = self.reconcile(candidates, Some(by), Admission::IfRoom).await;
                    // A former owner no longer needs the key.
                    let needs = |key: &[u8]| view.owners(KeyHash::of(key)).any(|id| id == member_id.id);
                    let delivered = hints
                        .into_iter()
                        .zip(reconciled)
                        .filter_map(|((key, header), reconciled)| {
                            let has = reconciled.has.contains(member_id.id) || !needs(&key);
                            has.then_some((key, reconciled.newest.unwrap_or(header)))
                        });
                    let delivered: Vec<_> = delivered.collect();
                    if delivered.is_empty() {
                        break;
                    }
                    repaired.hints += delivered.len() as u64;
                    left = left.saturating_sub(delivered.len());
                    if self.request(by, Request::Brought(member_id, delivered)).await.is_none() {
                        break;
                    }
                }
            }
        }
    }

    /// Takes or renews the repair lease. Returns whether this client holds it.
    async fn take_repair_lease(&self) -> bool {
        self.repair.leased_us.store(self.transport.now_us(), Relaxed);
        self.take_lease(LeaseKind::Repair, self.ticket(), LEASE_MS).await == Some(true)
    }

    /// Sends one request to one server. Returns `None` if it does not respond.
    pub(super) async fn request(&self, id: NodeId, request: Request<'_>) -> Option<Response> {
        let batch = self
            .transport
            .execute(vec![ServerBatch::new(id, vec![request])])
            .await
            .into_iter()
            .next()?;
        let reply = batch.reply.ok();
        self.note_reply(id, reply.as_ref());
        reply?.responses.into_iter().next()
    }
}

/// A fingerprint of the conditions that need a full comparison, or 0 if there are none.
fn situation(view: &View) -> u64 {
    let is_lost = |member: &&MemberState| view.may_be_old(member.member_id.id) && is_up(member);
    if view.members().iter().find(is_lost).is_none() && !view.topology.is_moving() {
        return 0;
    }
    let words_of = |member: &MemberState| {
        let lost = u64::from(view.may_be_old(member.member_id.id)) << 1 | u64::from(is_up(member));
        [
            u64::from(member.member_id.id),
            member.heartbeat.run,
            lost,
            member.heartbeat.has_room.into(),
        ]
    };
    let words = view
        .members()
        .iter()
        .flat_map(words_of)
        .chain([view.topology.number.into()]);
    point(&words.collect::<Vec<_>>()).max(1)
}
