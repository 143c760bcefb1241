//! The scan of a resync or a rebalance, which takes minutes in a large cache.
//!
//! ```text
//!   each page     reconcile its keys  ->  store the position on the servers
//!   a failure     wait while the server may only be stalled  ->  try those keys again  ->  else give that server up
//!   each second   renew the lease, and deliver hints
//! ```
//!
//! After giving a server up, the scan repairs what it can, but its stored position stays. The next scan continues there.
//!
//! Invariant: every key before the stored position was reconciled on all its owners, except the servers in
//! [`ScanProgress::lacking`].

use std::collections::HashSet;

use super::eviction_order::{Backlog, CopyOrder, ScannedKey, halves};
use super::lease::LEASE_MS;
use super::reconcile::Admission;
use super::resyncs::Plan;
use crate::backend::scan::Scan;
use crate::backend::{Backend, HEARTBEAT_MS, RepairReport};
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::fleet::recency::KEYS_PER_TRIP;
use crate::fleet::view::View;
use crate::protocol::member::State;
use crate::protocol::progress::ScanProgress;
use crate::protocol::request::{LeaseKind, Request};
use crate::protocol::transport::Transport;
use dcc_model::hash::{KeyFingerprint, KeyHash};
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;

/// After this long, a server's LRU clock has advanced. It counts seconds, and is updated ten times a second.
const LRU_TICK_MS: u64 = 1_100;

/// How many sorted keys are reconciled between two looks at the servers' memory.
const ORDERED_KEYS: usize = 500;

/// A scan remembers this many keys, in 34 MiB. It compares any further ones once for each server that holds them.
const COMPARED_KEYS_MAX: usize = 1_800_000;

/// How often one page is tried again. Stalls of several servers can follow each other.
const RETRIES_MAX: u32 = 3;

/// The longest wait for a stalled server before one of those tries.
const STALL_WAIT_MS: u64 = 10_000;

/// The pause between two heartbeats during that wait.
const STALL_POLL_MS: u64 = 200;

/// The position is stored after each page, so a large fleet keeps it on only a few servers.
const PROGRESS_COPIES: usize = 3;

/// The keys that a scan has compared on all their owners.
#[derive(Default)]
struct Compared(HashSet<KeyFingerprint>);

impl Compared {
    /// Records a key, and returns whether it still needs a comparison. A key that was found on a server that does not
    /// own it always needs one.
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

/// A running scan.
pub(super) struct FullScan<'a, T: Transport> {
    fleet: &'a Fleet<T>,
    /// The view in which its resyncs were begun or checked.
    view: &'a View,
    plan: &'a Plan,
    repaired: &'a mut RepairReport,
    /// Where another scan could continue: no key before this position was skipped.
    progress: ScanProgress,
    /// The servers that it no longer waits for.
    given_up: NodeSet,
    /// The servers in `given_up` that were down when the scan gave them up.
    down: NodeSet,
    upkeep_us: u64,
}

impl<'a, T: Transport> FullScan<'a, T> {
    /// A scan that does not wait for the servers that are down in `view`: whether they need a resync is unknown.
    pub(crate) fn new(fleet: &'a Fleet<T>, view: &'a View, plan: &'a Plan, repaired: &'a mut RepairReport) -> Self {
        let members: NodeSet = view.members().iter().map(|member| member.member_id.id).collect();
        let down = members.difference(view.up().collect());
        repaired.lacking = plan.start.lacking;

        Self {
            fleet,
            view,
            plan,
            repaired,
            progress: plan.start,
            given_up: down,
            down,
            upkeep_us: fleet.now_us(),
        }
    }

    /// Reconciles the keys that `matters` selects. With `yields`, it stops early once a new scan is needed anyway.
    pub(crate) async fn run(mut self, matters: impl Fn(NodeId, &[u8]) -> bool, yields: bool) {
        let fleet = self.fleet;
        let suspects = self.plan.suspects();
        let mut order = fleet.choose_copy_order(suspects).await;
        // The servers that need a resync come first, while they hold the fewest keys.
        let scan = Scan::beginning_with(suspects, &self.view.roster());
        let mut scan = scan.resumed_at(self.progress.position).without_nested_caches();
        fleet.shared.counts.set_progress(scan.progress());

        // Wait for any other repair that sorts by idle time. It copies the oldest keys first, which resets their idle
        // times, so this scan would mistake them for the most recent.
        while let CopyOrder::OldestFirst(backlog) = &order
            && fleet.take_lease(LeaseKind::Sort, backlog.ticket, LEASE_MS).await == Some(false)
        {
            fleet.transport.sleep(LRU_TICK_MS).await;
        }

        let mut compared = Compared::default();
        while !(yields && self.is_outdated())
            && let Some((id, mut keys)) = self.next_page(&mut scan).await
        {
            let compared_before = self.repaired.keys;
            match &mut order {
                CopyOrder::AsScanned(admission) => {
                    let view = fleet.view();
                    keys.retain(|key| matters(id, key) && compared.is_new(key, id, &view));
                    self.reconcile_page(id, keys, *admission).await;
                    self.advance_to(&scan);
                }
                CopyOrder::OldestFirst(backlog) => {
                    self.renew_leases(backlog).await;
                    fleet.add_to_backlog(backlog, id, keys, &matters).await;
                    if backlog.is_full() {
                        self.reconcile_backlog(backlog).await;
                        self.advance_to(&scan);
                    }
                }
            }

            if self.repaired.keys > compared_before {
                self.store_progress(fleet.ticket());
            }
            self.upkeep().await;
            fleet.shared.counts.set_progress(scan.progress());
        }

        if let CopyOrder::OldestFirst(backlog) = &mut order {
            self.reconcile_backlog(backlog).await;
            fleet.take_lease(LeaseKind::Sort, backlog.ticket, 0).await;
        }
        self.advance_to(&scan);
        self.store_progress(0);
        self.repaired.scanned = scan.scanned;
    }

    /// Whether a new scan is needed: a server that was down is back, one has restarted, or the members have changed.
    fn is_outdated(&self) -> bool {
        let view = self.fleet.view();
        view.up().any(|id| self.down.contains(id)) || self.is_voided_by(&view)
    }

    fn is_voided_by(&self, view: &View) -> bool {
        let mut members = view.members().iter().zip(self.view.members());
        view.topology != self.view.topology || members.any(|(now, before)| now.heartbeat.run != before.heartbeat.run)
    }

    /// Moves the position to that of the scan, unless the scan has skipped a key or a server. A leaving server that the
    /// rebalance does not need may be skipped.
    fn advance_to(&mut self, scan: &Scan) {
        let left_out = self.given_up.union(self.repaired.lacking);
        let dispensable = || self.fleet.dispensable_leavers(&self.fleet.view());
        if self.repaired.refusing.is_empty() && (left_out.is_empty() || left_out.difference(dispensable()).is_empty()) {
            self.progress.position = scan.position();
            self.progress.lacking = self.repaired.lacking;
        }
    }

    /// Stores the position without waiting for replies. A lost message only costs the next scan a few pages.
    fn store_progress(&self, client: u64) {
        if !self.plan.is_resumable {
            return;
        }

        let progress = ScanProgress {
            stored_ms: self.fleet.now_ms(),
            client,
            ..self.progress
        };
        let mut stores = FanOut::new(true);
        for id in self.fleet.view().up().take(PROGRESS_COPIES) {
            stores.add(id, 0, Request::StoreProgress(Box::new(progress)));
        }
        self.fleet.send_no_reply(stores);
    }

    /// Renews the lease, and once a second stores the position and delivers hints. Hints cannot wait for the end of the
    /// scan, because a lagging replica decides no conditional write.
    async fn upkeep(&mut self) {
        self.fleet.note_scanning();
        self.fleet.renew_repair_lease().await;

        if self.fleet.now_us() >= self.upkeep_us + HEARTBEAT_MS * 1000 {
            self.store_progress(self.fleet.ticket());
            self.fleet.deliver_hints(self.repaired).await;
            self.upkeep_us = self.fleet.now_us();
        }
    }

    async fn renew_leases(&mut self, backlog: &Backlog) {
        self.upkeep().await;
        self.fleet.take_lease(LeaseKind::Sort, backlog.ticket, LEASE_MS).await;
    }

    /// The next page, and the server that it is from.
    async fn next_page(&mut self, scan: &mut Scan) -> Option<(NodeId, Vec<Vec<u8>>)> {
        let mut retries = 0;
        loop {
            let server = scan.server()?;
            if let Some(keys) = scan.try_page(self.fleet).await {
                return Some((server, keys));
            }

            let failed = NodeSet::from_iter([server]);
            retries += 1;
            if retries > RETRIES_MAX || !self.wait_for(failed).await {
                self.give_up(failed);
                scan.next_server();
                retries = 0;
            }
        }
    }

    /// Reconciles keys, and retries those for which a server did not answer.
    async fn reconcile_page(&mut self, found_on: NodeId, mut keys: Vec<Vec<u8>>, admission: Admission) {
        self.repaired.keys += keys.len() as u64;

        for retries in 0.. {
            let candidates = keys.iter().map(|key| (key.clone(), None)).collect();
            let outcomes = self.fleet.reconcile(candidates, Some(found_on), admission).await;

            let mut failed = NodeSet::new();
            for outcome in &outcomes {
                failed = failed.union(outcome.lacking);
                self.repaired.refusing = self.repaired.refusing.union(outcome.refusing);
            }
            if retries == RETRIES_MAX || !self.wait_for(failed).await {
                self.repaired.lacking = self.repaired.lacking.union(failed);
                return self.give_up(failed);
            }

            let failed_keys = keys
                .into_iter()
                .zip(outcomes)
                .filter(|(_, outcome)| !outcome.lacking.is_empty());
            keys = failed_keys.map(|(key, _)| key).collect();
        }
    }

    fn give_up(&mut self, failed: NodeSet) {
        let view = self.fleet.view();
        let down = failed.iter().filter(|&id| view.state(id) == State::Down);
        self.down = self.down.union(down.collect());
        self.given_up = self.given_up.union(failed);
    }

    /// Waits for the failed servers that the scan has not given up. Returns whether they answer again, with no restart
    /// or change of members meanwhile.
    async fn wait_for(&mut self, failed: NodeSet) -> bool {
        let fleet = self.fleet;
        let awaited = failed.difference(self.given_up);
        let until_us = fleet.now_us() + STALL_WAIT_MS * 1000;

        while !awaited.is_empty() && fleet.now_us() < until_us && !fleet.shared.is_closed() {
            Box::pin(fleet.heartbeat()).await;
            let view = fleet.view();
            if self.is_voided_by(&view) {
                return false;
            }

            let mut silent = awaited.iter().filter(|&id| view.state(id) == State::Down).peekable();
            if silent.peek().is_none() {
                return true;
            }
            if !silent.all(|id| fleet.transport.may_resume(id)) {
                return false;
            }

            self.upkeep().await;
            fleet.transport.sleep(STALL_POLL_MS).await;
        }
        false
    }

    /// Reconciles the older half of a backlog, then the next quarter, then the rest. The servers evict them in that
    /// order.
    async fn reconcile_backlog(&mut self, backlog: &mut Backlog) {
        let keys = backlog.take_sorted();
        let mut recent = &keys[..];

        for admission in [Admission::Idle, Admission::Ranked] {
            let (older, rest) = halves(recent);
            if older.is_empty() {
                break;
            }
            recent = rest;
            self.reconcile_in_order(backlog, older, admission).await;
            self.fleet.transport.sleep(LRU_TICK_MS).await;

            // The copies that follow must evict older keys, and not the recent ones that a server already has.
            for part in recent.chunks(KEYS_PER_TRIP) {
                self.renew_leases(backlog).await;
                self.fleet.promote(backlog, part).await;
            }
        }
        self.reconcile_in_order(backlog, recent, Admission::Ranked).await;
    }

    async fn reconcile_in_order(&mut self, backlog: &Backlog, keys: &[ScannedKey], admission: Admission) {
        let mut compared = Compared::default();
        for part in keys.chunks(ORDERED_KEYS) {
            self.renew_leases(backlog).await;
            // Refresh the servers' memory state, so that one that has filled up gets no more old records.
            self.fleet.heartbeat().await;

            for server in part.iter().map(|key| key.found_on).collect::<NodeSet>() {
                let view = self.fleet.view();
                let page = part.iter().filter(|key| key.matters && key.found_on == server);
                let new = page.filter(|key| compared.is_new(&key.name, server, &view));
                let names = new.map(|key| key.name.clone()).collect();
                self.reconcile_page(server, names, admission).await;
            }
        }
    }
}
