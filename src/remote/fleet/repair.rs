//! ```text
//!   cold:     Begin  ->  walk all servers, level every key  ->  End: it has all that it should, unless it restarted meanwhile
//!   behind:   its hints, some at a time  ->  level  ->  forget the hints that were brought
//!   moving:   wait until all clients know of it  ->  walk  ->  the next ring document: all is handed over
//! ```
//! Has the servers hold what they should, after whatever happened to them. One process of the fleet does it at a time, by a
//! lease; two at once do no harm.
//!
//! Promise: a server is said to be whole only after everything was compared with everybody who may have had something for
//! it, and after that nothing was lost. Whoever repairs may die at any step: the next begins again.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use super::Fleet;
use super::topology::Topology;
use super::view::{MemberState, View};
use crate::model::hash::{KeyHash, point};
use crate::model::ids::NodeId;
use crate::model::node_set::NodeSet;
use crate::remote::backend::scan::Scan;
use crate::remote::backend::{Backend, HEARTBEAT_AGE_MAX_MS, Repaired};
use crate::remote::protocol::member::{MemberId, Part, State};
use crate::remote::protocol::request::{HINTS_MAX, LeaseKind, Request, Response, ServerBatch, Subject, Transport};

/// For so long nobody else repairs. It is renewed every second, so this is how long nobody does after one has gone.
const LEASE_MS: u64 = 3_000;

/// Where a server is down or full, what cannot be completed is tried again when something changes, or after so many times as
/// long as it took.
const PAUSE_TIMES: u64 = 10;

/// After a change of the ring every client knows of it after so long: it asks at least every [`HEARTBEAT_AGE_MAX_MS`], and what it
/// sent before that has arrived or timed out.
const SETTLED_MS: u64 = 2 * HEARTBEAT_AGE_MAX_MS;

/// How often a full repair starts again when the topology changes or another client's repair interferes.
const SYNC_TRIES: u32 = 4;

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
        self.stuck_situation.store(situation, Relaxed);
        self.stuck_until_us.store(until_us, Relaxed);
    }

    fn scrubbed(&self) -> (usize, u64) {
        (self.scrub_index.load(Relaxed), self.scrub_cursor.load(Relaxed))
    }

    fn set_scrubbed(&self, index: usize, cursor: u64) {
        self.scrub_index.store(index, Relaxed);
        self.scrub_cursor.store(cursor, Relaxed);
    }
}

/// Something that ends when all was compared.
type Begun = (NodeId, Subject, u64);

fn is_up(member: &MemberState) -> bool {
    member.state > State::Down
}

impl<T: Transport> Fleet<T> {
    /// What a process does every second in the background, beside its beat: it repairs what there
    /// is to repair, or else looks for differences that nobody knows of, unless another process does.
    pub(super) async fn repair_or_scrub(&self) {
        if self.shared.is_closed() || !self.take_repair_lease().await {
            return;
        }
        let (before, began_us) = (situation(&self.view()), self.transport.now_us());
        if before != 0 && !self.repair.is_stuck(before, began_us) {
            let (repaired, view, now_us) = (self.repair(false).await, self.view(), self.transport.now_us());
            let cannot_have = |id| !view.member(id).is_some_and(|of| is_up(of) && of.heartbeat.has_room);
            // What has changed meanwhile may do.
            if !repaired.complete && repaired.lacking.iter().any(cannot_have) && situation(&view) == before {
                self.repair.set_stuck(before, now_us + PAUSE_TIMES * now_us.saturating_sub(began_us));
            }
        } else {
            self.drain(&mut Repaired::default()).await;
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

    /// Compares some keys more: a thousand a second cost the servers next to nothing, and find what a client left behind
    /// that died between two messages.
    async fn scrub(&self) {
        let (view, (place, from)) = (self.view(), self.repair.scrubbed());
        let Some(of) = view.members().get(place).filter(|of| is_up(of)) else {
            return self.repair.set_scrubbed(if place < view.members().len() { place + 1 } else { 0 }, 0);
        };
        let Some(Response::Keys(keys, next)) = self.request(of.member_id.id, Request::Scan(from)).await else { return };
        if view.cleared.is_some() {
            self.request(of.member_id.id, Request::Sweep(keys.clone())).await;
        }
        self.reconcile(keys.into_iter().map(|key| (key, None)).collect(), Some(of.member_id.id)).await;
        self.repair.set_scrubbed(place + usize::from(next == 0), next);
    }

    /// Makes all servers that are up agree: what some missed is brought, and if a server lost its memory, keys are to move,
    /// or `whole` is asked for, everything is compared.
    pub async fn repair(&self, whole: bool) -> Repaired {
        let (view, mut repaired) = (self.view(), Repaired::default());
        let begun = self.begin_fills(&view).await;
        self.drain(&mut repaired).await;
        if !whole && begun.is_empty() && !view.topology.is_moving() {
            return repaired;
        }
        if view.topology.is_moving() {
            let known_ms = self.transport.now_us().saturating_sub(view.since_us) / 1000;
            self.transport.sleep(SETTLED_MS.saturating_sub(known_ms)).await;
        }
        // Some may have come back while it waited.
        let now = self.view();
        // Whose memory is in doubt is walked first, while it has least. Of what others have, only its keys matter.
        let doubted = begun
            .iter()
            .map(|(id, subject, _)| if let Subject::Other(member_id) = subject { member_id.id } else { *id });
        let doubted: NodeSet = doubted.collect();
        let all = whole || view.topology.is_moving();
        let matters = |id, key: &[u8]| {
            all || doubted.contains(id) || now.owners(KeyHash::of(key)).any(|owner| doubted.contains(owner))
        };
        self.reconcile_all(Scan::beginning_with(doubted, &now.roster()), matters, &mut repaired).await;
        // Nobody waits for who leaves and is down: it may be leaving because it is gone. But what it alone has goes with it.
        let stays =
            |id: NodeId| view.topology.members.iter().any(|of| of.member_id.id == id && of.part != Part::Leaves);
        let now = self.view();
        let is_same = now.topology.rank() == view.topology.rank();
        let is_compared = |id: NodeId| match (stays(id), repaired.scanned.contains(id)) {
            (true, is_walked) => is_walked && !repaired.lacking.contains(id),
            (false, is_walked) => is_walked || now.state(id) == State::Down,
        };
        repaired.complete = is_same && view.members().iter().all(|member| is_compared(member.member_id.id));
        self.end_fills(begun, &repaired, is_same).await;
        if repaired.complete && view.topology.is_moving() {
            // If somebody else changed it meanwhile, there may be more to hand over.
            let is_over = |now: &Topology| now.rank() != view.topology.rank();
            let ended = self.change(is_over, |now| Ok(now.settled())).await;
            repaired.complete = ended.is_ok() && !self.view().topology.is_moving();
        }
        // What was missed while all was compared.
        self.heartbeat().await;
        self.drain(&mut repaired).await;
        self.heartbeat().await;
        repaired
    }

    /// Notes on the servers what is about to be made good, so that what is lost from now on is noted anew.
    async fn begin_fills(&self, view: &View) -> Vec<Begun> {
        let mut begun = Vec::new();
        for of in view.members().iter().filter(|member| is_up(member)) {
            if of.heartbeat.filled != Some((of.heartbeat.run, of.member_id)) {
                begun.push((of.member_id.id, Subject::Own(of.heartbeat.run, of.member_id), self.transport.ticket()));
            }
            for missed in of.heartbeat.missed.iter().filter(|missed| missed.keys.is_none()) {
                begun.push((of.member_id.id, Subject::Other(missed.member_id), self.transport.ticket()));
            }
        }
        let batches =
            begun.iter().map(|&(id, subject, ticket)| ServerBatch::new(id, vec![Request::Begin(subject, ticket)]));
        let heard = self.transport.execute(batches.collect()).await;
        begun.into_iter().zip(heard).filter(|(_, batch)| batch.heard.is_ok()).map(|(begun, _)| begun).collect()
    }

    /// Everything was compared: who was given all is whole.
    async fn end_fills(&self, begun: Vec<Begun>, repaired: &Repaired, is_same: bool) {
        let is_whole = |&(id, subject, _): &Begun| match subject {
            Subject::Own(..) => repaired.complete,
            // Who knows what was missed must have been heard of each key, too.
            Subject::Other(member_id) => {
                is_same
                    && repaired.scanned.contains(id)
                    && ![id, member_id.id].iter().any(|&id| repaired.lacking.contains(id))
            }
        };
        let ended = begun.into_iter().filter(is_whole);
        let batches =
            ended.map(|(id, subject, ticket)| ServerBatch::new(id, vec![Request::End(subject, ticket)])).collect();
        self.transport.execute(batches).await;
    }

    /// Levels every key that any server has, if it matters.
    async fn reconcile_all(&self, mut scan: Scan, matters: impl Fn(NodeId, &[u8]) -> bool, repaired: &mut Repaired) {
        self.shared.counts.set_progress(0.0);
        while let Some((id, mut keys)) = scan.scan_next(self).await {
            keys.retain(|key| matters(id, key));
            repaired.keys += keys.len() as u64;
            if self.transport.now_us().saturating_sub(self.repair.leased_us.load(Relaxed)) > LEASE_MS * 1000 / 3 {
                self.take_repair_lease().await;
            }
            for reconciled in self.reconcile(keys.into_iter().map(|key| (key, None)).collect(), Some(id)).await {
                repaired.lacking = repaired.lacking.union(reconciled.lacks);
            }
            self.shared.counts.set_progress(scan.progress());
        }
        repaired.scanned = scan.scanned;
    }

    /// Whom a server has hints for that can be brought.
    fn hinting<'v>(&self, view: &'v View, by: NodeId) -> impl Iterator<Item = MemberId> + 'v {
        let missed = view.member(by).map_or(&[][..], |member| &member.heartbeat.missed);
        let can_have =
            |member_id: &MemberId| view.member(member_id.id).is_none_or(|of| of.member_id != *member_id || is_up(of));
        missed
            .iter()
            .filter(|missed| missed.keys.is_some_and(|keys| keys > 0))
            .map(|missed| missed.member_id)
            .filter(can_have)
    }

    /// Brings what servers missed, and forgets the hints.
    async fn drain(&self, repaired: &mut Repaired) {
        let view = self.view();
        for of in view.members().iter().filter(|member| is_up(member)) {
            let by = of.member_id.id;
            if let Some(cleared) = view.cleared.filter(|_| of.heartbeat.cleared != view.cleared) {
                // Else it would keep hints of what is gone.
                self.request(by, Request::Clear(cleared)).await;
            }
            for member_id in self.hinting(&view, by) {
                // A server that lost count of its hints forgets none of them: then it says so in its next beat.
                let (mut left, mut before) = (HINTS_MAX as usize, Vec::new());
                while left > 0
                    && let Some(Response::Hints(hints)) = self.request(by, Request::Hints(member_id)).await
                    && hints != before
                {
                    before.clone_from(&hints);
                    let doubts = hints.iter().map(|(key, header)| (key.clone(), Some(*header))).collect();
                    let reconciled = self.reconcile(doubts, Some(by)).await;
                    // Who owns the key no more needs it no more.
                    let needs = |key: &[u8]| view.owners(KeyHash::of(key)).any(|id| id == member_id.id);
                    let brought = hints.into_iter().zip(reconciled).filter_map(|((key, header), reconciled)| {
                        let has = reconciled.has.contains(member_id.id) || !needs(&key);
                        has.then_some((key, reconciled.newest.unwrap_or(header)))
                    });
                    let brought: Vec<_> = brought.collect();
                    if brought.is_empty() {
                        break;
                    }
                    repaired.hints += brought.len() as u64;
                    left = left.saturating_sub(brought.len());
                    if self.request(by, Request::Brought(member_id, brought)).await.is_none() {
                        break;
                    }
                }
            }
        }
    }

    /// Whether this process may repair from now on, for so long. The first server that is up decides.
    async fn take_repair_lease(&self) -> bool {
        let view = self.view();
        let Some(first) = view.members().iter().find(|member| is_up(member)) else { return false };
        let (now_us, ask) =
            (self.transport.now_us(), Request::Lease { kind: LeaseKind::Repair, holder: self.ticket(), ms: LEASE_MS });
        self.repair.leased_us.store(now_us, Relaxed);
        matches!(self.request(first.member_id.id, ask).await, Some(Response::Lease(true)))
    }

    /// One question to one server.
    pub(super) async fn request(&self, id: NodeId, ask: Request<'_>) -> Option<Response> {
        let batch = self.transport.execute(vec![ServerBatch::new(id, vec![ask])]).await.into_iter().next()?;
        let heard = batch.heard.ok();
        self.learn(id, heard.as_ref());
        heard?.responses.into_iter().next()
    }
}

/// What there is to repair by comparing everything, as a number: 0 when there is nothing.
fn situation(view: &View) -> u64 {
    let is_lost = |of: &&MemberState| view.may_be_old(of.member_id.id) && is_up(of);
    if view.members().iter().find(is_lost).is_none() && !view.topology.is_moving() {
        return 0;
    }
    let of = |member: &MemberState| {
        let lost = u64::from(view.may_be_old(member.member_id.id)) << 1 | u64::from(is_up(member));
        [u64::from(member.member_id.id), member.heartbeat.run, lost, member.heartbeat.has_room.into()]
    };
    let words = view.members().iter().flat_map(of).chain([view.topology.number.into()]);
    point(&words.collect::<Vec<_>>()).max(1)
}
