//! Gathers the evidence by which `standing.rs` judges each record of a reconciliation, and acts on the result (rule 13).
//!
//! ```text
//!   a record is in doubt  ->  read the key's hints  ->  read all headers again  ->  heartbeat  ->  keep or delete it
//! ```
//!
//! The order matters. A concurrent handoff stores the record before it deletes the hint, so the client sees at least
//! one of them. The heartbeat comes last, and shows whether a rebalance has ended meanwhile.
//!
//! Invariant: a value that no live owner has is copied only if the owners can have missed it.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::Reconciliation;
use crate::backend::Backend;
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::fleet::repair::standing::{Age, Holding, Origin, Place, Standing, Witness, changed_ms, is_recent, standing};
use crate::fleet::stand_ins::has_missed;
use crate::fleet::view::View;
use crate::protocol::member::State;
use crate::protocol::record::{EXPIRED_GRACE_MIN_MS, Header};
use crate::protocol::request::{HintState, Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;

/// One server's record, and what the hints say about it.
#[derive(Clone, Copy)]
struct Evidence {
    /// The index of its key's reconciliation.
    index: usize,
    server: NodeId,
    header: Header,
    /// The owners for which its server has a hint.
    hinted: NodeSet,
    /// For some owner in `hinted`, it is only presumed that it missed this record: the hints were lost, or the hint
    /// names an earlier write.
    is_presumed: bool,
    /// Its server may have missed a write of the key.
    may_have_missed: bool,
    /// The record is being judged again, after a second's wait for a write in flight.
    is_watched: bool,
}

impl Evidence {
    /// Assumes the worst about a record. If it still counts, its hints need not be read.
    const fn worst(index: usize, server: NodeId, header: Header) -> Self {
        Self {
            index,
            server,
            header,
            hinted: NodeSet::new(),
            is_presumed: false,
            may_have_missed: true,
            is_watched: false,
        }
    }
}

/// The moment at which records are judged.
struct Situation<'v> {
    /// The view with which the reconciliation began.
    view: &'v View,
    current: &'v View,
    now_ms: u64,
}

impl Reconciliation {
    /// What the owners on the present ring have answered.
    pub(super) fn present_headers(&self) -> impl Iterator<Item = (NodeId, Option<Header>)> + '_ {
        self.headers
            .iter()
            .copied()
            .filter(|&(id, _)| self.present.contains(id))
    }

    fn records(&self) -> impl Iterator<Item = (NodeId, Header)> + '_ {
        self.headers.iter().filter_map(|&(id, held)| Some((id, held?)))
    }

    /// The state in which a server has sent its header.
    fn state_of(&self, server: NodeId) -> State {
        if self.live.contains(server) {
            State::Live
        } else if self.lagging.contains(server) {
            State::Behind
        } else if self.headers.iter().any(|&(id, _)| id == server) {
            State::Cold
        } else {
            State::Down
        }
    }

    fn witness(&self, owner: NodeId, evidence: &Evidence, situation: &Situation<'_>) -> Witness {
        let Situation { view, current, now_ms } = *situation;
        let held = self.records().find(|&(id, _)| id == owner).map(|(_, held)| held);

        // That an owner lacks the record is evidence only if that owner is still in sync.
        let lacks_it = held.is_none_or(|held| held.version < evidence.header.version);
        // The owners' states when they sent their headers count too: a handoff may have made one live since.
        let all_lagged = self.present.iter().all(|id| !self.live.contains(id));
        let none_is_live = all_lagged || self.present.iter().all(|id| current.state(id) < State::Live);
        let both_sides_lag = self.present.contains(evidence.server) && self.present.difference(self.lagging).is_empty();
        let all_lag = view.has_majorities() && none_is_live || both_sides_lag;
        let has_it = |&id: &NodeId| self.lagging.contains(id) && self.headers.contains(&(id, Some(evidence.header)));
        let is_on_majority =
            view.has_majorities() && 2 * self.present.iter().filter(has_it).count() > self.present.len();
        let state = match self.state_of(owner) {
            // Of the owners A, B and C, the majority B and C have the record, so a later write would have reached one
            // of them. That A lacks it proves nothing, so A is ignored as if it were down.
            _ if is_on_majority && held.is_none() => State::Down,
            // A live owner with a newer record confirms the one being judged. But if all owners lag, A and B may each
            // hold a refused write, and B's newer one would confirm A's. So B counts as lagging, not as live.
            State::Live | State::Behind
                if all_lag && held.is_some_and(|held| held.version > evidence.header.version) =>
            {
                State::Behind
            }
            // After a partition, all owners may lag. This one then counts as live: if it had missed the record, the
            // record's server would have a hint for it.
            state if all_lag && state >= State::Behind && current.state(owner) >= State::Behind => State::Live,
            State::Live if lacks_it => current.state(owner).max(State::Cold),
            state => state,
        };

        // With majorities, an acknowledged write has reached at least two of A, B and C. So if A lags and alone has a
        // record, it was never acknowledged, or has been replaced. A's hints that B and C have missed it are ignored.
        //
        // The exception is an eviction. A and B acknowledge a put that C misses, and B then evicts it. If repair
        // dropped A's record, C's older value would return. So the hints count if one owner may have evicted the key
        // and another still has a value.
        let has_other_value = self
            .records()
            .any(|(id, held)| id != evidence.server && !held.is_remove());
        let may_have_evicted = |id| has_other_value && view.is_evicting(id) && self.headers.contains(&(id, None));
        let is_sure = |id| self.state_of(id) >= State::Behind && !may_have_evicted(id);
        let is_in_doubt = view.has_majorities() && evidence.may_have_missed && self.lagging.contains(evidence.server);
        let is_outvoted = is_in_doubt && self.present.iter().all(is_sure) && self.holders().eq([evidence.server]);

        let decides_in = |view: &View| view.coordinator(self.present.iter()) == Some(owner);
        Witness {
            state,
            held,
            holds_recent: held.is_some_and(|held| is_recent(held, now_ms)),
            is_decider: lacks_it && (decides_in(view) || decides_in(current)),
            is_hinted: evidence.hinted.contains(owner) && !is_outvoted,
            is_stale: lacks_it && view.may_be_stale(owner),
            // During a rebalance, a missing record is no sign of an eviction: it may have moved to a new owner.
            is_evicting: !view.topology.is_rebalancing() && view.is_evicting(owner),
        }
    }

    fn standing_of(&self, evidence: &Evidence, situation: &Situation<'_>) -> Standing {
        let Evidence { server, header, .. } = *evidence;
        let Situation { view, now_ms, .. } = *situation;
        let state = self.state_of(server);

        let holding = Holding {
            header,
            origin: self.missed.map_or(Origin::Unknown, Origin::Known),
            age: match (evidence.is_watched, is_recent(header, now_ms)) {
                (true, _) => Age::Watched,
                (false, true) => Age::Recent,
                (false, false) => Age::Settled,
            },
            outlasts_tombstones: header.written_ms + view.topology.tombstone_ms <= now_ms,
            place: match (self.present.contains(server), view.topology.keeps(server)) {
                (true, true) => Place::Owner,
                (true, false) => Place::Leaver,
                (false, _) => Place::Outsider,
            },
            state,
            // A joining server is never stale. It was emptied, so its records are new, and some may be writes that it
            // took as a stand-in.
            is_stale: state != State::Live && view.may_be_stale(server) && !view.topology.is_joining(server),
            // A restart loses writes for which no server has a hint. With majorities, the others have them all.
            may_have_missed: evidence.may_have_missed || state == State::Cold && view.has_majorities(),
            may_be_forgotten: self.stand_ins.may_have_forgotten(header),
        };

        let others = self.present.iter().filter(|&id| id != server);
        let witnesses: SmallVec<Witness, 4> = others.map(|id| self.witness(id, evidence, situation)).collect();
        standing(&holding, &witnesses)
    }

    /// The standing of each record. `None` if one has come into doubt since the hints were read, as when a newer record
    /// has expired meanwhile.
    fn standings(&self, doubts: &[Evidence], situation: &Situation<'_>) -> Option<Vec<(Evidence, Standing)>> {
        let judge = |(server, header)| {
            if let Some(doubt) = doubts
                .iter()
                .find(|doubt| (doubt.server, doubt.header) == (server, header))
            {
                return Some((*doubt, self.standing_of(doubt, situation)));
            }

            let evidence = Evidence::worst(doubts[0].index, server, header);
            let standing = self.standing_of(&evidence, situation);
            matches!(standing, Standing::Current | Standing::InFlight).then_some((evidence, standing))
        };
        self.records().map(judge).collect()
    }

    /// Continues as if a server had no record.
    fn disregard(&mut self, server: NodeId) {
        for (_, held) in self.headers.iter_mut().filter(|(id, _)| *id == server) {
            *held = None;
        }
        self.find_newest();
    }

    /// Continues without a server, and leaves its record alone.
    fn leave_out(&mut self, server: NodeId) {
        if self.headers.extract_if(.., |(id, _)| *id == server).count() > 0 {
            self.result.up_to_date.insert(server);
        }
        self.stray.take_if(|_| self.found_on == Some(server));
        self.find_newest();
    }
}

impl<T: Transport> Fleet<T> {
    /// Judges each record in `items` (rule 13), and excludes from the comparison those that are leftovers, unconfirmed
    /// or in flight. Also deletes a leftover from its owner, unless the copy of a value will replace it.
    pub(super) async fn judge_records(&self, items: &mut [Reconciliation], view: &View) {
        let mut doubts = self.find_doubts(items, view);
        if doubts.is_empty() {
            return;
        }

        self.read_evidence(&mut doubts, items, view).await;
        // Wait a second for writes in flight, and judge again. A repair within a user's call has no `found_on`, and
        // does not wait.
        if items[0].found_on.is_some() && self.has_standing(Standing::InFlight, &doubts, items, view) {
            self.transport.sleep(EXPIRED_GRACE_MIN_MS).await;
            doubts.iter_mut().for_each(|doubt| doubt.is_watched = true);
            self.read_evidence(&mut doubts, items, view).await;
        }

        let mut confirmed = NodeSet::new();
        if self.has_standing(Standing::Leftover, &doubts, items, view) {
            confirmed = self.confirm_ring(view).await;
        }

        let current = self.view();
        let situation = Situation {
            view,
            current: &current,
            now_ms: self.now_ms(),
        };
        let mut deletes = FanOut::new(true);
        for doubts in doubts.chunk_by(|one, other| one.index == other.index) {
            self.apply_standings(&mut items[doubts[0].index], doubts, confirmed, &situation, &mut deletes);
        }
        if deletes.is_empty() {
            return;
        }

        for reply in self.execute(deletes).await {
            if !matches!(reply.response, Some(Response::Done)) {
                items[reply.index].on_failure(&reply);
                items[reply.index].abandon();
            }
        }
    }

    /// Acts on the standings of one key's records. `confirmed` are the servers that have just confirmed the ring.
    fn apply_standings(
        &self,
        item: &mut Reconciliation,
        doubts: &[Evidence],
        confirmed: NodeSet,
        situation: &Situation<'_>,
        deletes: &mut FanOut<'_>,
    ) {
        // Of three owners, A lags and has a record that no hint names exactly. B lacks it, and C is stalled. Only C can
        // tell whether a majority has acknowledged it, so the key waits for C.
        let Situation { view, .. } = *situation;
        let is_in_doubt = |doubt: &Evidence| doubt.is_presumed && item.lagging.contains(doubt.server);
        let is_awaited = |id| item.state_of(id) == State::Down && self.transport.may_resume(id);
        if view.has_majorities() && doubts.iter().any(is_in_doubt) && item.present.iter().any(is_awaited) {
            return item.abandon();
        }

        let Some(standings) = item.standings(doubts, situation) else {
            return item.abandon();
        };
        for &(Evidence { server, header, .. }, standing) in &standings {
            match standing {
                Standing::Current | Standing::Superseded => {}
                // Give up on this key for now, so that its hint is not deleted. The next repair needs that hint to
                // judge the record.
                Standing::InFlight if item.missed.is_some() => item.abandon(),
                Standing::InFlight | Standing::Unconfirmed => item.leave_out(server),
                Standing::Leftover => {
                    item.disregard(server);

                    // Delete a leftover only if its server has confirmed the ring. If that server is not a present
                    // owner, the present owners must have answered too: another client may have copied the value there
                    // from an owner that this client cannot reach.
                    let is_heard = |id| confirmed.contains(id) && !item.result.lacking.contains(id);
                    let awaited = item.present.difference(self.dispensable_leavers(situation.current));
                    if !is_heard(server) || !item.present.contains(server) && !awaited.iter().all(is_heard) {
                        item.abandon();
                    } else if item.owners.contains(server) {
                        item.leftovers.push((server, header));
                    }
                }
            }
        }

        let is_superseded = |id| {
            let mut standings = standings.iter();
            standings.any(|(evidence, standing)| evidence.server == id && *standing == Standing::Superseded)
        };
        item.is_superseded = item.holders().next().is_some() && item.holders().all(is_superseded);

        // If a value is to be copied, the leftovers stay until then. If they were deleted first and a partition then
        // stopped the copy, their servers would lack an acknowledged value, and no hint would say so.
        if item.source(view, situation.now_ms).is_none() {
            for (server, header) in std::mem::take(&mut item.leftovers) {
                queue_discard(item, doubts[0].index, server, header, view, deletes);
            }
        }
    }

    /// Whether one of these records is still there, and has this standing.
    fn has_standing(&self, wanted: Standing, doubts: &[Evidence], items: &[Reconciliation], view: &View) -> bool {
        let situation = Situation {
            view,
            current: view,
            now_ms: self.now_ms(),
        };
        doubts.iter().any(|doubt| {
            let item = &items[doubt.index];
            item.headers.contains(&(doubt.server, Some(doubt.header))) && item.standing_of(doubt, &situation) == wanted
        })
    }

    /// The records that may not be current, so that their hints must be read.
    fn find_doubts(&self, items: &[Reconciliation], view: &View) -> Vec<Evidence> {
        let situation = Situation {
            view,
            current: view,
            now_ms: self.now_ms(),
        };

        let mut doubts = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let records = item
                .records()
                .map(|(server, header)| Evidence::worst(index, server, header));
            doubts.extend(records.filter(|evidence| item.standing_of(evidence, &situation) != Standing::Current));
        }
        doubts
    }

    /// Reads the hints for these records, and then the headers of their keys.
    async fn read_evidence(&self, doubts: &mut [Evidence], items: &mut [Reconciliation], view: &View) {
        self.read_hints(doubts, items, view).await;
        let mut indexes: Vec<_> = doubts.iter().map(|doubt| doubt.index).collect();
        indexes.dedup();
        self.read_headers(items, indexes, view).await;
    }

    /// Finds out which owners have missed each record, and whether its server has missed a write of the key.
    async fn read_hints(&self, doubts: &mut [Evidence], items: &mut [Reconciliation], view: &View) {
        let mut fan_out = FanOut::new(true);
        let mut asked = Vec::new();
        let mut ask = |position, item: &Reconciliation, server, subject| {
            if let Some(member_id) = view.topology.member_id(subject) {
                fan_out.add(
                    server,
                    asked.len(),
                    Request::Hint(member_id, Cow::Owned(item.key.clone())),
                );
                asked.push((position, subject));
            }
        };

        for (position, doubt) in doubts.iter_mut().enumerate() {
            let item = &items[doubt.index];
            for owner in item.present.iter().filter(|&id| id != doubt.server) {
                ask(position, item, doubt.server, owner);
            }

            // Ask who has a hint that this record's server missed a write of the key: the other owners, or a stand-in.
            let reporters = item
                .present
                .union(view.missed(doubt.server).map(|(id, _)| id).collect());
            doubt.may_have_missed =
                !item.present.contains(doubt.server) || reporters.iter().any(|id| view.state(id) == State::Down);
            for reporter in reporters
                .iter()
                .filter(|&id| id != doubt.server && !doubt.may_have_missed)
            {
                ask(position, item, reporter, doubt.server);
            }
        }

        for reply in self.execute(fan_out).await {
            let (position, subject) = asked[reply.index];
            let doubt = &mut doubts[position];
            // A counter is set at 10:00, hints are lost from 10:05, and it is incremented at 10:06. The sum keeps the
            // write time 10:00, so the lost hints are compared with the time of the change instead.
            let changed = Header {
                written_ms: changed_ms(doubt.header),
                ..doubt.header
            };
            let item = &items[doubt.index];
            let is_outranked = view.has_majorities() && item.holders().all(|id| id != doubt.server);
            let may_be_replaced = is_outranked && item.headers.contains(&(subject, None));

            match reply.response {
                Some(Response::Hint(HintState::Absent)) => {}
                _ if subject == doubt.server => doubt.may_have_missed = true,
                // Lost hints usually also cover the second before the first of them, because writes arrive out of
                // order. That margin does not apply if another server has a newer record and the hinted owner has none.
                // That owner may have had this record, and then the newer one.
                Some(Response::Hint(HintState::Lost { since_ms }))
                    if may_be_replaced && changed.written_ms < since_ms => {}
                Some(Response::Hint(state)) if has_missed(state, changed) => {
                    doubt.hinted.insert(subject);
                    let is_exact = matches!(state, HintState::Missed(missed) if missed.version == doubt.header.version);
                    doubt.is_presumed |= !is_exact && view.state(subject) > State::Down;
                }
                Some(Response::Hint(_)) => {}
                _ => _ = items[doubt.index].result.lacking.insert(doubt.server),
            }
        }
    }

    /// Deletes keys from `found_on` if it does not own them and all their owners are up to date.
    pub(super) async fn delete_strays(&self, items: &mut [Reconciliation], found_on: NodeId, view: &View) {
        // Clients that have not learned of the ring yet still read from former owners.
        let is_ring_known = self.ms_until_known(view) == 0;

        let mut deletes = FanOut::new(true);
        let mut indexes = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let is_repaired = item.result.lacking.union(item.result.refusing).is_empty();
            if let Some(stray) = item.stray.filter(|_| is_repaired && is_ring_known) {
                queue_discard(item, index, found_on, stray, view, &mut deletes);
                indexes.push(index);
            }
        }
        if deletes.is_empty() {
            return;
        }

        // The ring may just have changed and made this server an owner.
        if !self.confirm_ring(view).await.contains(found_on) {
            for index in indexes {
                items[index].result.lacking.insert(found_on);
            }
            return;
        }
        for reply in self.execute(deletes).await {
            if !matches!(reply.response, Some(Response::Done)) {
                items[reply.index].on_failure(&reply);
            }
        }
    }
}

/// Queues the deletion of a server's record. The server refuses that if the ring has changed by then.
fn queue_discard(
    item: &Reconciliation,
    index: usize,
    server: NodeId,
    header: Header,
    view: &View,
    deletes: &mut FanOut<'_>,
) {
    if let Some(mandate) = view.mandate_of(server) {
        deletes.add(
            server,
            index,
            Request::Discard(Cow::Owned(item.key.clone()), header, mandate.into()),
        );
    }
}
