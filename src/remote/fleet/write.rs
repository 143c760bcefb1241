//! Replicated puts and removes with hinted handoff, batched into one message per server.
//!
//! ```text
//!   Put to every owner that is up. It names the owners that are down, and each receiver stores a hint for them.
//!     | all accepted: done                  | a newer version exists: done, the write lost
//!     v some accepted, others did not respond
//!   Put again to those that accepted, naming the silent ones, until every owner that missed it has a hint.
//!
//!   If no owner is reachable: put to a stand-in, naming all owners.
//! ```
//!
//! Invariant: when a write is acknowledged, each owner has it, has a newer version, or is named in a hint on the servers
//! that have it. A write that no server accepted leaves no hint.
//!
//! The second round comes a timeout later, when an owner may have taken a newer write and evicted it. It must not
//! restore the first header, which can be a fill's fence. So a value is not stored again. A tombstone is, with a new
//! write time, because a full server takes a hint only after a deletion.

mod budget;
mod order;
mod outcome;
mod updates;

use std::borrow::Cow;

use smallvec::SmallVec;

use super::Fleet;
use super::batch::{FanOut, ReplicaReply, newest};
use super::generation_keys::GenerationKeySearch;
use super::stand_ins::may_stand_in;
use super::topology::Topology;
use super::view::View;
use crate::backend::leases::Fence;
use crate::backend::tombstones::TombstoneTtl;
use crate::backend::writes::{self, RETRIES_MAX};
use crate::backend::{Allowance, Backend, PendingDependents, WriteOptions, WriteOutcome, foreign_key};
use crate::protocol::dependency;
use crate::protocol::member::{MemberId, State};
use crate::protocol::record::{Header, Record};
use crate::protocol::request::{PutRequest, PutResult, Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::model::config::Quorum;
use dcc_core::model::error::Error;
use dcc_core::model::ids::NodeId;
use dcc_core::model::node_set::NodeSet;
use dcc_core::model::write::{Condition, Write};

/// Where a write is sent next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// To one owner, which evaluates the condition. A fill goes to all owners that it has a fence for.
    Decide,
    /// To all owners that do not have it.
    Replicate,
    /// To the owners that accepted it, to store hints for those that missed it.
    Hint,
    /// To a stand-in, because no owner is reachable.
    StandIn,
}

/// The state of one write.
struct PendingWrite<'a> {
    write: Write<'a>,
    /// The fence, if the write is a fill.
    fence: Option<Fence>,
    /// The deadline for the owner that evaluates its condition.
    deadline_us: Option<u64>,
    now_ms: u64,
    tombstone_ttl: TombstoneTtl,
    /// The time that the write is dated with, which is after the latest clear.
    written_ms: u64,
    /// A clear has changed that time since the last round, so what the owners have accepted counts as cleared.
    is_redated: bool,
    /// A server reported a clear that this client did not know about.
    missed_clear: bool,
    /// A clear is newer than the write, or a fence failed. Owners that accepted the write must delete it.
    is_cancelled: bool,
    /// A delete has lost to an update, and takes the timestamp of what the coordinator holds.
    removes_current: bool,
    stage: Stage,
    /// The replica whose order of overlapping writes counts.
    coordinator: Option<NodeId>,
    /// The write has replaced a value there.
    was_live_on_coordinator: bool,
    /// The replies show another write of the key at the same time.
    has_overlapped: bool,
    /// Its condition has failed on a record that the other owners may not have yet.
    needs_write_back: bool,
    /// An owner had no record of the key.
    has_empty_owner: bool,
    may_stand_in: bool,
    /// The stand-ins that did not accept it.
    failed_stand_ins: NodeSet,
    accepted: NodeSet,
    /// The owners that had a newer version.
    overtaken_on: NodeSet,
    missed: NodeSet,
    /// The owners in `missed` that a hint names.
    hinted: NodeSet,
    /// The newest header that the write replaced, and the newest header that is newer than the write.
    before: Option<Header>,
    newer: Option<Header>,
    tries: u32,
    /// An owner did not respond.
    silent: bool,
    /// One of those may have applied the write.
    may_be_applied: bool,
    /// Why an owner that responded did not store it.
    rejection: Option<Error>,
    /// An owner whose clock is far behind the write's timestamp.
    ahead: Option<NodeId>,
    result: Option<Result<WriteOutcome, Error>>,
}

impl<'a> PendingWrite<'a> {
    fn new(write: Write<'a>, fence: Option<Fence>, now_ms: u64, tombstone_ttl: TombstoneTtl) -> Self {
        Self {
            write,
            deadline_us: None,
            now_ms,
            tombstone_ttl,
            written_ms: if dependency::is_created_by(&write) {
                dependency::EARLIEST_MS
            } else {
                now_ms
            },
            is_redated: false,
            missed_clear: false,
            is_cancelled: false,
            removes_current: false,
            stage: if write.only.is_conditional() || fence.is_some() {
                Stage::Decide
            } else {
                Stage::Replicate
            },
            fence,
            coordinator: None,
            was_live_on_coordinator: false,
            has_overlapped: false,
            needs_write_back: false,
            has_empty_owner: false,
            may_stand_in: false,
            failed_stand_ins: NodeSet::new(),
            accepted: NodeSet::new(),
            overtaken_on: NodeSet::new(),
            missed: NodeSet::new(),
            hinted: NodeSet::new(),
            before: None,
            newer: None,
            tries: 0,
            silent: false,
            may_be_applied: false,
            rejection: None,
            ahead: None,
            result: None,
        }
    }

    fn fence_of(&self, server: NodeId) -> Option<Header> {
        self.fence
            .iter()
            .flatten()
            .find(|(fenced, _)| *fenced == server)
            .map(|&(_, header)| header)
    }

    fn header(&self) -> Header {
        writes::header_of(&self.write, self.written_ms)
    }

    /// Queues the requests of the next round, or finishes the write if none are needed.
    fn queue_requests(&mut self, index: usize, view: &View, options: &WriteOptions, fan_out: &mut FanOut<'a>) {
        if self.result.is_some() {
            return;
        }

        let owners: SmallVec<[NodeId; 8]> = view.owners(self.write.key.hash()).collect();
        // The key has moved since the fill began. A repair can then restore a fence from a former owner, which missed
        // later writes.
        if self.stage == Stage::Decide && self.fence.iter().flatten().any(|(server, _)| !owners.contains(server)) {
            return self.reject(false);
        }

        let is_up = |id: &NodeId| view.state(*id) > State::Down;
        if self.may_stand_in && self.accepted.is_empty() && !owners.iter().any(is_up) {
            self.stage = Stage::StandIn;
        }

        let up = owners.iter().copied().filter(is_up);
        let mut targets: SmallVec<[NodeId; 8]> = match self.stage {
            Stage::Decide if self.fence.is_some() => up.filter(|&id| self.fence_of(id).is_some()).collect(),
            // A server that is still receiving the key does not know what it holds.
            Stage::Decide => view
                .coordinator(view.present_owners(self.write.key.hash()))
                .into_iter()
                .collect(),
            Stage::Replicate => up.filter(|&id| !self.accepted.contains(id)).collect(),
            Stage::Hint => self.accepted.iter().collect(),
            Stage::StandIn => {
                let tried = self.failed_stand_ins.union(owners.iter().copied().collect());
                let stand_in = view.next_stand_in(self.write.key.hash(), tried);
                stand_in.into_iter().collect()
            }
        };
        if self.stage == Stage::StandIn {
            self.missed = owners.iter().copied().collect();
            self.hinted = self.missed;
        } else if self.stage != Stage::Decide {
            let down = owners.iter().copied().filter(|id| !is_up(id));
            self.missed = down.chain(self.missed).collect();
            self.hinted = self.missed;
        }

        // With no owner left to write to, only hints may remain.
        if targets.is_empty() {
            if self.stage == Stage::StandIn {
                self.result = Some(Err(self.rejection_error(options, None)));
                return;
            }
            if self.accepted.is_empty() {
                self.result = Some(Err(Error::NoLiveNode));
                return;
            }
            if self.missed.is_empty() {
                self.result = Some(Ok(self.acknowledged()));
                return;
            }
            targets = self.accepted.iter().collect();
        }

        // If this thread is preempted between two sends, no reader may be ahead of the coordinator.
        targets.sort_by_key(|&id| Some(id) != self.coordinator);
        self.queue_round(&targets, index, view, options, fan_out);
    }

    /// Dates the write after the latest clear, and queues it for these owners.
    fn queue_round(
        &mut self,
        targets: &[NodeId],
        index: usize,
        view: &View,
        options: &WriteOptions,
        fan_out: &mut FanOut<'a>,
    ) {
        let written_ms = writes::written_ms_at(index, self.written_ms, view.cleared, options);
        self.is_redated = written_ms != self.written_ms;
        self.written_ms = written_ms;
        self.queue_puts(targets, index, view, options, fan_out);
    }

    /// Queues the write for each of these owners.
    fn queue_puts(
        &self,
        targets: &[NodeId],
        index: usize,
        view: &View,
        options: &WriteOptions,
        fan_out: &mut FanOut<'a>,
    ) {
        let missed: Vec<MemberId> = self
            .hinted
            .iter()
            .filter_map(|id| view.topology.member_id(id))
            .collect();
        let header = self.header();
        let only = match self.stage {
            Stage::Decide => self.write.only,
            _ if options.rules_of(&self.write).is_repeat() => Condition::Copy,
            _ => Condition::Always,
        };
        // Once one owner has accepted the write, the others must not reject its timestamp.
        let is_checked = self.write.by_clock && self.accepted.is_empty();
        let tombstone_ms = self.tombstone_ms(view, options);

        for &server in targets {
            let is_hint_only = self.accepted.contains(server) && !header.is_remove() && !self.is_redated;
            let value = self.write.value.filter(|_| !is_hint_only);
            let put = PutRequest {
                key: Cow::Borrowed(self.write.key.bytes()),
                record: Record {
                    header,
                    value: Cow::Borrowed(value.map_or(&[], |value| value.bytes())),
                },
                server_ttl_ms: writes::server_ttl_ms(header, self.now_ms, tombstone_ms),
                only: if is_hint_only { Condition::Copy } else { only },
                needs_record: options.needs_record,
                fence: self.fence_of(server).filter(|_| self.stage == Stage::Decide),
                deadline_us: self.deadline_us.filter(|_| self.stage == Stage::Decide),
                removes_current: self.is_removing_current(),
                by_clock: is_checked && !view.is_slow(server),
                now_ms: self.now_ms,
                cleared: view.cleared,
                uses_metadata: true,
                missed: missed.clone(),
                is_hint_only,
                generation_key_slot: None,
            };
            fan_out.add(server, index, Request::Put(put));
        }
    }

    /// Records one owner's response.
    fn on_reply(&mut self, reply: ReplicaReply) {
        match reply.response {
            Some(Response::Put(PutResult::Before(before))) => self.on_compared(reply.from, before),
            Some(Response::Put(PutResult::ConditionFailed(held))) => self.on_failed_condition(held),
            Some(Response::Put(PutResult::Cleared(cleared))) if self.written_ms <= cleared.written_ms => {
                self.missed_clear = true
            }
            // The write's timestamp is older than the clear.
            Some(Response::Put(PutResult::Cleared(cleared))) => {
                self.newer = newest(self.newer, cleared);
                self.is_cancelled = true;
            }
            // A hint delivers the write when the server has room. Until then the server is not trusted.
            Some(Response::Put(PutResult::NoRoom)) => {
                self.accepted.remove(reply.from);
                self.missed.insert(reply.from);
                self.rejection = Some(writes::no_room(reply.from, self.write.key));
            }
            Some(Response::Failed(error)) => {
                self.accepted.remove(reply.from);
                self.missed.insert(reply.from);
                self.rejection = Some(writes::rejected(reply.from, &self.write, &error));
            }
            Some(Response::ForeignData) => self.result = Some(Err(foreign_key(reply.from, self.write.key))),
            Some(Response::Put(PutResult::Ahead)) => self.ahead = Some(reply.from),
            _ => {
                self.silent = true;
                self.may_be_applied |= !reply.is_undelivered;
                self.accepted.remove(reply.from);
                self.missed.insert(reply.from);
            }
        }
    }

    /// After a round: finishes the write, or chooses its next stage.
    fn advance(&mut self, options: &WriteOptions) {
        if self.result.is_some() {
            return;
        }

        let ahead = self.ahead.take();
        if std::mem::take(&mut self.missed_clear) {
            // A write that depends on a read from before the clear is cancelled by the clear.
            if !writes::follows_read(&self.write, options) && self.tries < RETRIES_MAX {
                return self.begin_again();
            }
            self.is_cancelled = true;
            return self.reject(false);
        }

        if let Some(newer) = self.newer.take() {
            if self.tries < RETRIES_MAX && self.outrank(newer, options) {
                self.is_cancelled = false;
                return self.begin_again();
            }
            self.newer = Some(newer);
            self.reject(!newer.is_miss_at(self.now_ms));
        } else if self.accepted.is_empty() && ahead.is_none() && self.needs_stand_in() {
            self.failed_stand_ins = self.failed_stand_ins.union(self.missed);
            self.stage = Stage::StandIn;
        } else if self.accepted.is_empty() {
            self.result = Some(Err(self.rejection_error(options, ahead)));
        } else if self.stage == Stage::Decide || ahead.is_some() {
            self.stage = Stage::Replicate;
        } else if self.missed.difference(self.hinted).is_empty() {
            self.result = Some(Ok(self.acknowledged()));
        } else {
            self.stage = Stage::Hint;
        }
    }

    /// Sends the write to all owners again, with a new date or version.
    fn begin_again(&mut self) {
        self.tries += 1;
        self.accepted = NodeSet::new();
        if self.stage == Stage::Hint {
            self.stage = Stage::Replicate;
        }
    }

    /// Whether a write that no server has accepted goes on to a stand-in. An owner that rejects it is still reachable.
    fn needs_stand_in(&self) -> bool {
        self.may_stand_in && (self.stage == Stage::StandIn || self.rejection.is_none())
    }

    fn seeks_stand_in(&self) -> bool {
        self.stage == Stage::StandIn && self.result.is_none()
    }

    /// Raises the write's version above `newer` if the write was decided later and only sorts lower. Returns whether it
    /// did.
    fn outrank(&mut self, newer: Header, options: &WriteOptions) -> bool {
        // A write that one owner approved must not override the others: they may have approved a later one.
        !self.is_decided() && writes::outrank(&mut self.write, newer, options)
    }
}

impl<T: Transport> Fleet<T> {
    /// Sends each write to all its owners, and leaves hints for those that miss it. With `dependents`, the first round
    /// also looks for their generation keys, and a write may go to a stand-in.
    pub(super) async fn write_replicas(
        &self,
        writes: &[Write<'_>],
        options: &WriteOptions,
        dependents: Option<&mut PendingDependents>,
    ) -> Vec<Result<WriteOutcome, Error>> {
        let now_ms = self.now_ms();
        let quorum = options.quorum.unwrap_or(self.shared.settings.write_quorum);
        let first_view = self.view();
        let mut batch = Vec::with_capacity(writes.len());
        for (index, &write) in writes.iter().enumerate() {
            let tombstone_ttl = self.shared.tombstones.ttl_of(&write, options, true);
            let mut pending = PendingWrite::new(write, options.fences.get(index).cloned(), now_ms, tombstone_ttl);
            if pending.fence.is_some() {
                // Its replicas may all lack a clear that came during the computation.
                pending.written_ms = writes::origin_ms(&write, now_ms, self.time_us());
            }
            pending.deadline_us = dependency::deadline_us(&write, || self.shared.clock.uncertainty_us());
            pending.coordinator = order::coordinator_of(&write, options, &first_view);
            pending.may_stand_in = dependents.is_some() && may_stand_in(&write, options, quorum);

            // Such a timestamp came from a wrong clock that has since been corrected. The caller detects that and
            // retries.
            let is_ahead = write.by_clock && self.is_ahead(write.version.timestamp);
            let is_unfenced_fill = pending.fence.as_ref().is_some_and(Fence::is_empty);
            if is_ahead || is_unfenced_fill {
                pending.reject(false);
            }
            batch.push(pending);
        }

        self.lead_contended(&mut batch, &first_view, options).await;
        let mut search = GenerationKeySearch::default();
        for round in 0_u32.. {
            let view = self.view();
            let mut fan_out = FanOut::default();
            for (index, pending) in batch.iter_mut().enumerate() {
                pending.queue_requests(index, &view, options, &mut fan_out);
            }
            if fan_out.is_empty() {
                break;
            }
            if round == 0 && dependents.is_some() {
                search = self.search_generation_keys(writes, options, &view, &mut fan_out);
            }

            for reply in self.execute(fan_out).await {
                if let Some(index) = reply.index.checked_sub(writes.len()) {
                    search.on_reply(index, &reply);
                    continue;
                }
                if let Some(Response::Put(PutResult::Cleared(cleared))) = reply.response {
                    self.note_clear(cleared);
                }
                batch[reply.index].on_reply(reply);
            }
            self.advance_writes(&mut batch, &view, options).await;
        }

        self.settle_overlaps(&mut batch, options).await;
        if options.allowance != Allowance::Full {
            Box::pin(self.keep_needed_tombstones(&mut batch, options)).await;
        }

        let retries = |pending: &PendingWrite<'_>| u64::from(pending.tries) + u64::from(pending.silent);
        self.shared.counts.add_retries(batch.iter().map(retries).sum());
        if let Some(dependents) = dependents {
            *dependents = search.finish(|index| batch[index].acceptance());
            let refills = (0..batch.len()).filter(|&index| batch[index].may_hide_invalidation());
            dependents.replaced_results.extend(refills);
        }
        self.undo_cancelled(&batch);
        self.delete_from_stand_ins(&batch);
        self.write_back(&batch).await;

        let outdated = self.outdated_membership(&first_view).await;
        self.check_quorum(batch, quorum, &first_view, outdated)
    }

    /// The results of finished writes. One is an error if too few owners have accepted it, or if a rebalance can lose it.
    fn check_quorum(
        &self,
        batch: Vec<PendingWrite<'_>>,
        quorum: Quorum,
        first_view: &View,
        outdated: Option<&Topology>,
    ) -> Vec<Result<WriteOutcome, Error>> {
        let view = self.view();
        let required = quorum.required(view.topology.replicas).unwrap_or(1);
        let may_be_lost = |pending: &PendingWrite<'_>| {
            // A rebalance that has begun meanwhile waits for this write.
            let is_awaited = || outdated.is_none() && pending.accepted.iter().any(|id| first_view.topology.keeps(id));
            view.may_lose(pending.write.key.hash(), pending.accepted, pending.hinted, outdated) && !is_awaited()
        };
        let quorum_error = |reached: u8| Error::Quorum {
            required: required.into(),
            reached: reached.into(),
        };

        let results = batch.into_iter().map(|pending| match pending.result {
            Some(Ok(outcome)) if outcome.newest && outcome.reached < required => Err(quorum_error(outcome.reached)),
            Some(Ok(outcome)) if outcome.newest && may_be_lost(&pending) => Err(quorum_error(0)),
            Some(result) => result,
            None => Err(quorum_error(0)),
        });
        results.collect()
    }

    /// After a round: chooses the next stage of each write.
    async fn advance_writes(&self, batch: &mut [PendingWrite<'_>], view: &View, options: &WriteOptions) {
        for pending in batch.iter_mut() {
            if options.needs_record {
                Box::pin(self.cancel_if_restarted(pending)).await;
            }
            if pending.has_lost_to_update(view, options) {
                pending.remove_on_coordinator();
            } else {
                pending.advance(options);
            }
            if pending.silent && pending.write.value.is_none() {
                pending.written_ms = pending.written_ms.max(self.repeated_tombstone_ms());
            }
        }

        // One heartbeat finds all servers that are down. Trying each as a stand-in would take a timeout each.
        if batch.iter().any(PendingWrite::seeks_stand_in) {
            self.shared.request_heartbeat();
            let _ = Box::pin(self.refresh_if_stale()).await;
        }
    }

    /// Deletes what these writes have replaced from the stand-ins that have not handed it back yet. They would serve it
    /// again if the new holders failed.
    fn delete_from_stand_ins(&self, batch: &[PendingWrite<'_>]) {
        let view = self.view();
        let mut fan_out = FanOut::default();
        for pending in batch.iter().filter(|pending| pending.is_acknowledged()) {
            let key = pending.write.key;
            let stand_ins = view.stand_ins_for(key.hash(), view.present_owners(key.hash()).collect());
            for server in stand_ins.difference(pending.accepted).difference(pending.hinted) {
                fan_out.add(server, 0, Request::DeleteUpTo(key.bytes().into(), pending.header()));
            }
        }
        self.send_no_reply(fan_out);
    }

    /// Deletes cancelled writes from the owners that accepted them because they had missed a clear or an invalidation.
    fn undo_cancelled(&self, batch: &[PendingWrite<'_>]) {
        let mut fan_out = FanOut::default();
        for pending in batch.iter().filter(|pending| pending.is_cancelled) {
            for server in pending.accepted.iter() {
                let key = Cow::Owned(pending.write.key.bytes().to_vec());
                fan_out.add(server, 0, Request::DeleteUpTo(key, pending.header()));
            }
        }
        self.send_no_reply(fan_out);
    }
}
