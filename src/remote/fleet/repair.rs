//! Background repair: resync, hinted handoff, rebalancing and the anti-entropy scrub.
//!
//! ```text
//!   needs resync:  BeginResync  ->  scan all servers, reconcile each key  ->  EndResync, void after a restart
//!   lagging:       read its hints in batches  ->  reconcile  ->  delete the delivered hints
//!   rebalancing:   scan for the keys that move; `rebalance.rs` has the steps before and after
//! ```
//!
//! A lease lets one client repair at a time. Concurrent repairs are harmless.
//!
//! Invariant: a server is marked in sync only if it was compared with every server that may have had data for it, and
//! has lost nothing since. The repairing client may die at any step: the next one starts again.

use std::collections::HashSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use super::Fleet;
use super::eviction_order::{Backlog, CopyOrder, ScannedKey, halves};
use super::recency::KEYS_PER_TRIP;
use super::reconcile::Admission;
use super::view::{MemberState, View};
use crate::backend::nested_caches::NestedSearches;
use crate::backend::scan::Scan;
use crate::backend::{Backend, HEARTBEAT_AGE_MAX_MS, RepairReport};
use crate::protocol::member::State;
use crate::protocol::request::{LeaseKind, Request, Response, ResyncTarget};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_core::model::generation_key;
use dcc_core::model::hash::{KeyFingerprint, KeyHash, point};
use dcc_core::model::ids::NodeId;
use dcc_core::model::node_set::NodeSet;

/// The TTL of the repair lease. It is renewed every second, so repair pauses this long after its holder dies.
const LEASE_MS: u64 = 3_000;

/// A repair that is blocked twice by a down or full server is retried when the situation changes, or after this
/// multiple of its duration.
const BACKOFF_FACTOR: u64 = 10;

/// After this long, every client uses a new ring: it sends a heartbeat at least every [`HEARTBEAT_AGE_MAX_MS`], and its
/// earlier requests have arrived or timed out.
pub(crate) const SETTLED_MS: u64 = 2 * HEARTBEAT_AGE_MAX_MS;

/// How often a full repair starts again when the topology changes or another client's repair interferes.
const SYNC_TRIES: u32 = 4;

/// After this long, a server's LRU clock has advanced. It counts seconds, and is updated ten times a second.
const LRU_TICK_MS: u64 = 1_100;

/// How many sorted keys are reconciled between two looks at the servers' memory.
const ORDERED_KEYS: usize = 500;

/// A scan remembers this many keys, in 34 MiB. It compares any further ones once for each server that holds them.
const COMPARED_KEYS_MAX: usize = 1_800_000;

/// The keys that a scan has compared on all their owners.
#[derive(Default)]
struct Compared(HashSet<KeyFingerprint>);

impl Compared {
    /// Records a key, and returns whether it needs a comparison. It always does on a server that does not own it.
    fn is_new(&mut self, key: &[u8], found_on: NodeId, view: &View) -> bool {
        let owners: NodeSet = view.owners(KeyHash::of(key)).collect();
        if owners.len() == 1 || !owners.contains(found_on) {
            return true;
        }

        let fingerprint = KeyFingerprint::of(key);
        if self.0.len() < COMPARED_KEYS_MAX {
            self.0.insert(fingerprint)
        } else {
            !self.0.contains(&fingerprint)
        }
    }
}

/// What the background repair remembers between two ticks.
#[derive(Default)]
pub(super) struct RepairState {
    /// The [`situation`] in which the last repair could not finish, and when to try it again.
    stuck_situation: AtomicU64,
    stuck_until_us: AtomicU64,
    /// When this process last asked for the repair lease.
    leased_us: AtomicU64,
    /// Whether it got the lease then.
    has_lease: AtomicBool,
    /// A scan counts as running until then. A flag would stay set after a fork or a cancelled call.
    scanning_until_us: AtomicU64,
    /// The index of the server that the scrub is scanning, and its cursor.
    scrub_index: AtomicUsize,
    scrub_cursor: AtomicU64,
    /// The caches whose keys the scrub leaves alone.
    nested: NestedSearches,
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

    fn scrub_position(&self) -> (usize, u64) {
        (self.scrub_index.load(Relaxed), self.scrub_cursor.load(Relaxed))
    }

    fn set_scrub_position(&self, index: usize, cursor: u64) {
        self.scrub_index.store(index, Relaxed);
        self.scrub_cursor.store(cursor, Relaxed);
    }
}

/// A resync in progress. A full comparison ends it.
struct Resync {
    /// The server that records it.
    server: NodeId,
    target: ResyncTarget,
    ticket: u64,
}

impl Resync {
    /// The server that may lack data.
    const fn suspect(&self) -> NodeId {
        match self.target {
            ResyncTarget::Own(..) => self.server,
            ResyncTarget::Other(member_id) => member_id.id,
        }
    }

    fn begin(&self, now_ms: u64) -> ServerBatch<'static> {
        ServerBatch::new(
            self.server,
            vec![Request::BeginResync(self.target, self.ticket, now_ms)],
        )
    }

    fn end(self) -> ServerBatch<'static> {
        ServerBatch::new(self.server, vec![Request::EndResync(self.target, self.ticket)])
    }
}

pub(super) fn is_up(member: &MemberState) -> bool {
    member.state > State::Down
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
        // Two repairs would keep replacing the tickets of each other's resyncs.
        let is_syncing = began_us < self.repair.scanning_until_us.load(Relaxed);
        if before != 0 && !is_syncing && !self.repair.is_stuck(before, began_us) {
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
                self.repair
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

    /// Compares all keys, and starts again if something interferes.
    pub(super) async fn repair_fully(&self) -> RepairReport {
        for _ in 1..SYNC_TRIES {
            self.heartbeat().await;
            let rank = self.view().topology.rank();
            let repaired = self.repair(true).await;

            // A concurrent repair may have replaced the ticket that marks a server as in sync. A rebalance waits for that.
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
        // A resync names its server's run, which is unknown for a member that this client has just learned of.
        if self.view().refreshed_us == 0 {
            self.heartbeat().await;
        }

        let view = self.view();
        let mut repaired = RepairReport::default();
        let resyncs = self.begin_resyncs(&view).await;
        self.deliver_hints(&mut repaired).await;
        if !full && resyncs.is_empty() && !view.topology.is_rebalancing() {
            return repaired;
        }

        self.note_scanning();
        if view.topology.is_rebalancing() {
            self.wait_until_known(&view).await;
        }

        // Servers may have come back during the wait.
        let current = self.view();
        // Scan the servers that need a resync first, while they hold the fewest keys. On the others, only the keys that
        // they own matter, and the generation keys of those.
        let suspects: NodeSet = resyncs.iter().map(Resync::suspect).collect();
        let has_suspect = |hash| current.owners(hash).any(|owner| suspects.contains(owner));
        let matters = |id, key: &[u8]| {
            full || view.is_moving(key, id)
                || view.is_obsolete(key)
                || suspects.contains(id)
                || has_suspect(KeyHash::of(key))
                || generation_key::key_hash_of(key).is_some_and(has_suspect)
        };
        let order = self.choose_copy_order(suspects).await;
        let scan = Scan::beginning_with(suspects, &current.roster()).without_nested_caches();
        self.reconcile_all(scan, order, matters, &mut repaired).await;

        let is_same_topology = self.view().topology == view.topology;
        let members: NodeSet = view.members().iter().map(|member| member.member_id.id).collect();
        let needed = members.difference(self.dispensable_leavers(&self.view()));
        let uncompared = needed.difference(repaired.scanned.difference(repaired.lacking));
        repaired.complete = is_same_topology && uncompared.is_empty();

        // A server that refuses writes could still be read, so it does not keep the others from being in sync.
        self.end_resyncs(resyncs, &repaired, is_same_topology).await;
        self.repair.scanning_until_us.store(0, Relaxed);
        repaired.complete &= !repaired.refusing.iter().any(|id| view.topology.keeps(id));

        if repaired.complete && view.topology.is_rebalancing() {
            repaired.complete = self.end_rebalance(&current, &mut repaired).await;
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

    fn note_scanning(&self) {
        let until_us = self.transport.now_us() + LEASE_MS * 1000;
        self.repair.scanning_until_us.store(until_us, Relaxed);
    }

    /// Records the start of each resync on the servers, so that a loss from now on is recorded separately.
    async fn begin_resyncs(&self, view: &View) -> Vec<Resync> {
        let mut resyncs = Vec::new();
        for member in view.members().iter().filter(|member| is_up(member)) {
            let new_resync = |target| Resync {
                server: member.member_id.id,
                target,
                ticket: self.transport.ticket(),
            };

            if member.heartbeat.synced_member_id() != Some(member.member_id) {
                resyncs.push(new_resync(ResyncTarget::Own(member.heartbeat.run, member.member_id)));
            }
            let lost = member.heartbeat.missed.iter().filter(|missed| missed.keys.is_none());
            for missed in lost.filter(|missed| view.state(missed.member_id.id) > State::Down) {
                resyncs.push(new_resync(ResyncTarget::Other(missed.member_id)));
            }
        }

        let batches = resyncs.iter().map(|resync| resync.begin(self.now_ms())).collect();
        let replies = self.transport.execute(batches).await;
        resyncs
            .into_iter()
            .zip(replies)
            .filter(|(_, batch)| batch.reply.is_ok())
            .map(|(resync, _)| resync)
            .collect()
    }

    /// After a scan, marks as in sync the servers that received all their keys.
    async fn end_resyncs(&self, resyncs: Vec<Resync>, repaired: &RepairReport, is_same_topology: bool) {
        let is_complete = |resync: &Resync| match resync.target {
            ResyncTarget::Own(..) => repaired.complete && !repaired.refusing.contains(resync.server),
            // The server that recorded the loss must also have responded for every key.
            ResyncTarget::Other(member_id) => {
                is_same_topology
                    && repaired.scanned.contains(resync.server)
                    && repaired.scanned.contains(member_id.id)
                    && !repaired.lacking.contains(resync.server)
                    && !repaired.lacking.contains(member_id.id)
                    && !repaired.refusing.contains(member_id.id)
            }
        };

        let batches = resyncs.into_iter().filter(is_complete).map(Resync::end).collect();
        self.transport.execute(batches).await;
    }

    /// Scans all servers and reconciles the keys that `matters` selects.
    async fn reconcile_all(
        &self,
        mut scan: Scan,
        mut order: CopyOrder,
        matters: impl Fn(NodeId, &[u8]) -> bool,
        repaired: &mut RepairReport,
    ) {
        self.shared.counts.set_progress(0.0);

        // Another sorted repair has just used the oldest keys, and this one would take them for the most recent.
        while let CopyOrder::OldestFirst(backlog) = &order
            && self.take_lease(LeaseKind::Sort, backlog.ticket, LEASE_MS).await == Some(false)
        {
            self.transport.sleep(LRU_TICK_MS).await;
        }

        let mut compared = Compared::default();
        while let Some((id, mut keys)) = scan.next_page(self).await {
            self.note_scanning();
            self.renew_repair_lease().await;
            match &mut order {
                CopyOrder::AsScanned(admission) => {
                    let view = self.view();
                    keys.retain(|key| matters(id, key) && compared.is_new(key, id, &view));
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

    pub(super) async fn reconcile_page(
        &self,
        found_on: NodeId,
        keys: Vec<Vec<u8>>,
        admission: Admission,
        repaired: &mut RepairReport,
    ) {
        repaired.keys += keys.len() as u64;
        let candidates = keys.into_iter().map(|key| (key, None)).collect();

        for reconciled in self.reconcile(candidates, Some(found_on), admission).await {
            repaired.lacking = repaired.lacking.union(reconciled.lacking);
            repaired.refusing = repaired.refusing.union(reconciled.refusing);
        }
    }

    /// Reconciles the older half of a backlog, then the next quarter, then the rest. The servers evict them in that
    /// order.
    async fn reconcile_backlog(&self, backlog: &mut Backlog, repaired: &mut RepairReport) {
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
        repaired: &mut RepairReport,
    ) {
        let mut compared = Compared::default();
        for part in keys.chunks(ORDERED_KEYS) {
            self.renew_leases(backlog).await;
            // A server that has filled up meanwhile gets no more old records.
            self.heartbeat().await;

            for server in part.iter().map(|key| key.found_on).collect::<NodeSet>() {
                let view = self.view();
                let page = part.iter().filter(|key| key.matters && key.found_on == server);
                let new = page.filter(|key| compared.is_new(&key.name, server, &view));
                let names = new.map(|key| key.name.clone()).collect();
                self.reconcile_page(server, names, admission, repaired).await;
            }
        }
    }

    async fn renew_leases(&self, backlog: &Backlog) {
        self.renew_repair_lease().await;
        self.take_lease(LeaseKind::Sort, backlog.ticket, LEASE_MS).await;
    }

    pub(super) async fn renew_repair_lease(&self) {
        let now_us = self.transport.now_us();
        let age_us = now_us.saturating_sub(self.repair.leased_us.load(Relaxed));
        if age_us > LEASE_MS * 1000 / 3 {
            self.take_repair_lease().await;
        }
    }

    /// Takes or renews the repair lease. Returns whether this client holds it.
    async fn take_repair_lease(&self) -> bool {
        self.repair.leased_us.store(self.transport.now_us(), Relaxed);
        let has_lease = self.take_lease(LeaseKind::Repair, self.ticket(), LEASE_MS).await == Some(true);
        self.repair.has_lease.store(has_lease, Relaxed);
        has_lease
    }

    /// While only the scrub is due, a client rarely asks for a lease that another one holds.
    fn wants_repair_lease(&self) -> bool {
        let view = self.view();
        if self.yields_repair_lease(&view) {
            return false;
        }

        let is_in_sync = |member: &MemberState| member.state == State::Live && member.heartbeat.missed.is_empty();
        let needs_repair = situation(&view) != 0 || !view.members().iter().all(is_in_sync);
        needs_repair || self.repair.has_lease.load(Relaxed) || !self.shared.activity.skips_checks()
    }

    /// Whether this client lets its lease expire, because it can repair nothing and cannot reach every server. Another
    /// client may reach them all.
    fn yields_repair_lease(&self, view: &View) -> bool {
        let now_us = self.transport.now_us();
        let age_ms = now_us.saturating_sub(self.repair.leased_us.load(Relaxed)) / 1000;
        if !self.repair.has_lease.load(Relaxed) || age_ms > LEASE_MS + HEARTBEAT_AGE_MAX_MS {
            return false;
        }

        let has_hints = |holder| self.hinted_members(view, holder).next().is_some();
        let situation = situation(view);
        let has_new_situation = situation != 0 && situation != self.repair.stuck_situation.load(Relaxed);
        !view.members().iter().all(is_up) && !view.up().any(has_hints) && !has_new_situation
    }

    /// Sends one request to one server. Returns `None` if it does not respond.
    pub(super) async fn request(&self, id: NodeId, request: Request<'_>) -> Option<Response> {
        let batch = ServerBatch::new(id, vec![request]);
        let sent_us = self.transport.now_us();
        let reply = self.transport.execute(vec![batch]).await.pop()?.reply.ok();
        self.note_reply(id, reply.as_ref(), sent_us);
        reply?.responses.into_iter().next()
    }
}

/// A fingerprint of the conditions that need a full comparison, or 0 if there are none.
fn situation(view: &View) -> u64 {
    let is_lost = |member: &&MemberState| view.may_be_stale(member.member_id.id) && is_up(member);
    if view.members().iter().find(is_lost).is_none() && !view.topology.is_rebalancing() {
        return 0;
    }

    let words_of = |member: &MemberState| {
        let lost = u64::from(view.may_be_stale(member.member_id.id)) << 1 | u64::from(is_up(member));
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
