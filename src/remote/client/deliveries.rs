//! Tells the caller of a failed write what has become of it.
//!
//! The journal knows what its own retry has done (`recovery/delivery.rs`), and whether a put may have had any effect
//! (`recovery/failed_puts.rs`). If it has not stored the put, the key's record decides whether the put is *settled*: it
//! or a later write has taken effect, so it counts as stored.
//!
//! ```text
//!   the key has, since the call began     the put may have had an effect    it has had none
//!   nothing, or its retry's tombstone     sent again                        sent again
//!   a sum or swap of an earlier value     sent again                        sent again
//!   the value of an `add`, a new counter  in doubt: the call fails          sent again
//!   a swap of a later value               in doubt                          sent again
//!   any other value                       settled                           sent again
//!   a delete or a clear                   settled                           settled
//! ```
//!
//! On a fleet, a record that has missed its write quorum does not count.
//!
//! A sum is the result of an increment, and a swap that of a compare-and-set. Both keep the write time of the value
//! that they change, which shows whether that value is from before the call. Two examples with `add`:
//!
//! - A's `set` is never sent, and then B's `add` succeeds. Had the set come first, the `add` would have failed. So the
//!   set cannot count as stored and overwritten, and it is sent again.
//! - A's `set` gets no reply, and then B's `add` succeeds. Either the set has not arrived, or it was stored and then
//!   deleted. Sending it again could undo that delete, and reporting success could be wrong. So the call fails.

use super::Client;
use crate::backend::{Backend, Replica, ReplicaContent, WriteKind, WriteOptions, WriteOutcome, clears, writes};
use crate::protocol::member::State;
use crate::protocol::record::{Header, OFFSET_JITTER_US};
use crate::protocol::transport::Transport;
use crate::recovery::delivery::{CallKind, Delivery, FailedCall, OwnWrites, Settlement};
use crate::recovery::failed_puts::Finding;
use crate::recovery::invalidation::Invalidation;
use crate::recovery::journal::{PendingInvalidation, RepeatReason};
use dcc_core::values::counter::may_be_sum;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::node_set::NodeSet;
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};

/// The most keys that one round trip inspects, so that it ends well within the timeout.
const INSPECTED_KEYS_MAX: usize = 1_000;

/// The start of a failed call, by both clocks that date records.
#[derive(Clone, Copy, Debug)]
struct CallStart {
    kind: CallKind,
    timestamp_us: u64,
    written_ms: u64,
}

impl CallStart {
    /// Whether a later record leaves a set in doubt, because it may come from an `add`. That `add` found no value, so
    /// the set may never have arrived.
    fn is_doubted_by(self, held: Header, own: OwnWrites) -> bool {
        // A value that was added and then swapped may no longer be marked as added. But it keeps the write time of
        // the `add`, so any swap of a value from after the put counts too.
        let put_us = own.put.map_or(0, Timestamp::get).max(self.timestamp_us);
        let is_swap = !held.is_remove() && is_dated_back(held) && !may_be_sum(held.version);
        let is_swap_of_later_value = is_swap && held.written_ms > (put_us + OFFSET_JITTER_US) / 1000;

        let is_own = Some(held.version.timestamp) == own.put;
        self.kind == CallKind::Set && !is_own && (held.may_be_added() || is_swap_of_later_value)
    }

    /// Whether a record is the call's put, or a write that may have followed it.
    fn is_settled_by(self, held: Header, own: OwnWrites) -> bool {
        let timestamp = held.version.timestamp;
        let is_earlier = timestamp.get() < self.timestamp_us || Some(timestamp) < own.put;
        if is_earlier || Some(timestamp) <= own.preceding || own.is_incomplete && held.is_remove() {
            return false;
        }
        if self.kind == CallKind::Set && !own.may_have_effect && !held.is_remove() {
            return false;
        }

        let is_derived = is_dated_back(held) || !held.is_remove() && may_be_sum(held.version);
        !is_derived || held.written_ms >= self.earliest_base_ms(own)
    }

    /// A sum or a swap settles the call only if the value that it changed has at least this write time. Write times are
    /// whole milliseconds. A value from the call's own millisecond may be older than the call, so it counts only if the
    /// call may have stored it.
    fn earliest_base_ms(self, own: OwnWrites) -> u64 {
        if self.kind == CallKind::Change || !own.may_have_effect {
            return self.written_ms + 1;
        }

        // A guarded set has the timestamp of the miss before it, so its value can be dated before the call.
        let lead_us = own.put.map_or(0, |put| self.timestamp_us.saturating_sub(put.get()));
        let called_ms = self.written_ms.saturating_sub(lead_us.div_ceil(1000));

        // The journal's retry is dated by the put's timestamp, whose clock can be slightly behind that of write times.
        let retried_ms = own.put.map_or(called_ms, |put| put.get() / 1000);
        retried_ms.clamp(called_ms.saturating_sub(OFFSET_JITTER_US / 1000), called_ms)
    }
}

/// Whether a record has kept the write time of an earlier one.
const fn is_dated_back(held: Header) -> bool {
    held.written_ms + clears::LEAD_MS < held.version.timestamp.get() / 1000
}

impl<B: Backend> Client<B> {
    /// What has become of the writes to these keys since a time from [`Backend::now_us`]. `None` while one is still on
    /// its way. Sends nothing.
    pub fn deliveries(&self, keys: &[Key<'_>], since_us: u64) -> Option<Vec<Delivery>> {
        self.require_replicas(keys, State::Live).ok()?;
        if keys.iter().any(|&key| self.has_stale_dependents(key)) {
            return None;
        }
        self.backend.shared().journal.deliveries(keys, since_us)
    }

    /// Whether a failed put of each key is settled. Ask after [`Client::deliveries`].
    ///
    /// # Errors
    /// [`Error::Closed`], and [`Error::NoLiveNode`] if the put may have arrived and no replica of its key answers.
    /// The same error says to ask again after the retry of another failed write of the key.
    pub async fn are_settled(&self, keys: &[Key<'_>], call: FailedCall) -> Result<Vec<Settlement>, Error> {
        // An inspection does not show another process's clear.
        self.backend.ready().await?;
        self.backend.heartbeat().await;

        let journal = &self.backend.shared().journal;
        let own_writes = journal.own_writes(keys, call);

        // Another thread's put of the key may have failed meanwhile. `own_writes` then describes that put, so wait
        // until its retry is done.
        let mut pending = keys.iter().flat_map(|key| journal.pending_of(key.bytes()));
        if pending.any(|pending| pending.reason == RepeatReason::Failed) {
            return Err(Error::NoLiveNode);
        }
        self.find_settled(keys, own_writes, call).await
    }

    /// Applies callers' writes, so that a put takes effect only once.
    ///
    /// A's put is stored, but the connection drops before the reply. B overwrites the value. The transport sends A's
    /// put again, and the server rejects it as older. If A then tried again with a new timestamp, it would undo B's
    /// write. So a rejected put counts as stored if it is settled.
    pub(super) async fn write_once(
        &self,
        writes: &[Write<'_>],
        options: &WriteOptions,
    ) -> Result<Vec<Result<WriteOutcome, Error>>, Error> {
        let since_us = self.backend.now_us();
        let mut outcomes = self.write_many(writes, options).await?;

        if self.backend.transport().last_repeat_us() >= Some(since_us) {
            Box::pin(self.accept_settled(writes, &mut outcomes, options, since_us)).await;
        }
        Ok(outcomes)
    }

    async fn accept_settled(
        &self,
        writes: &[Write<'_>],
        outcomes: &mut [Result<WriteOutcome, Error>],
        options: &WriteOptions,
        since_us: u64,
    ) {
        let is_rejected_put = |(write, outcome): &(&Write<'_>, &mut Result<WriteOutcome, Error>)| {
            write.by_clock && is_plain_put(write, options) && matches!(outcome, Ok(WriteOutcome { newest: false, .. }))
        };
        let rejected: Vec<_> = writes.iter().zip(outcomes).filter(is_rejected_put).collect();
        if rejected.is_empty() {
            return;
        }

        let keys: Vec<_> = rejected.iter().map(|(write, _)| write.key).collect();
        let call = FailedCall {
            kind: CallKind::Set,
            since_us,
            may_have_arrived: true,
        };
        let mut own_writes = self.backend.shared().journal.own_writes(&keys, call);
        for (own, (write, _)) in own_writes.iter_mut().zip(&rejected) {
            own.put = Some(write.version.timestamp);
            own.may_have_effect = true;
        }

        // If no replica answers, the caller's retry fails too, and enters the put in the journal.
        let settled = self.find_settled(&keys, own_writes, call).await.unwrap_or_default();
        for ((_, outcome), settlement) in rejected.into_iter().zip(settled) {
            match (&mut *outcome, settlement) {
                (_, Settlement::Unsettled) => {}
                (Ok(outcome), Settlement::Settled) => outcome.newest = true,
                _ => *outcome = Err(writes::unacknowledged()),
            }
        }
    }

    async fn find_settled(
        &self,
        keys: &[Key<'_>],
        own_writes: Vec<OwnWrites>,
        call: FailedCall,
    ) -> Result<Vec<Settlement>, Error> {
        let backend = &self.backend;
        let mut records = Vec::with_capacity(keys.len());
        for part in keys.chunks(INSPECTED_KEYS_MAX) {
            for replicas in backend.inspect_with_stand_ins(part).await {
                let is_silent = |replica: &Replica| replica.content == ReplicaContent::NoAnswer;
                if own_writes[records.len()].may_have_effect && replicas.iter().all(is_silent) {
                    return Err(Error::NoLiveNode);
                }
                // The writer of a later value may still be retrying it, and would then yield in turn.
                let yielded_to =
                    Replica::newest(&replicas).filter(|held| call.kind == CallKind::YieldingSet && !held.is_remove());
                records.push(yielded_to.or_else(|| self.settling_record(&replicas)));
            }
        }

        let start = CallStart {
            kind: call.kind,
            timestamp_us: self.time_us_at(call.since_us),
            written_ms: backend.shared().clock.lifetime_ms(call.since_us),
        };
        let cleared = backend.last_clear();
        let settlement_of = |(record, own): (Option<Header>, OwnWrites)| {
            // A record that is far ahead is from before the clock stepped back, or has a user's timestamp.
            let is_later = |held: Header| !backend.is_ahead(held.version.timestamp) && start.is_settled_by(held, own);
            match record.filter(|&held| is_later(held)) {
                _ if cleared.is_some_and(is_later) => Settlement::Settled,
                Some(held) if start.is_doubted_by(held, own) => Settlement::InDoubt,
                Some(_) => Settlement::Settled,
                None => Settlement::Unsettled,
            }
        };
        Ok(records.into_iter().zip(own_writes).map(settlement_of).collect())
    }

    /// The newest record that can settle a failed put. One that no write quorum has accepted cannot.
    ///
    /// A's `set` raises. B is cut off, and its write raises too, but leaves a record on one replica. Repair may discard
    /// that. If it had settled the set, A would be told of success, and the key would keep its old value.
    pub(super) fn settling_record(&self, replicas: &[Replica]) -> Option<Header> {
        let quorum = self.quorum_above_one().unwrap_or(1);
        let headers = replicas.iter().filter_map(Replica::header);
        headers
            .filter(|&held| !is_unacknowledged(held, replicas, quorum))
            .max_by_key(|held| held.version)
    }

    /// Tells the journal what a retry has found on these replicas, before it writes a value or this tombstone.
    pub(super) fn note_retry(
        &self,
        key: Key<'_>,
        pending: &PendingInvalidation,
        replicas: &[Replica],
        tombstone: Option<Timestamp>,
    ) {
        if pending.reason != RepeatReason::Failed {
            return;
        }

        let finding = finding_of(pending.invalidation, replicas, tombstone);
        // A tombstone with the timestamp of its own delete call is not recorded. That timestamp already shows whether
        // the delete came before or after a put.
        let tombstone = tombstone.filter(|_| tombstone != pending.invalidation.deleted_at());
        let journal = &self.backend.shared().journal;
        journal.note_retry(key.bytes(), finding, tombstone, self.backend.now_us());
    }

    /// The servers' time, in microseconds since 1970, at a time from [`Backend::now_us`].
    pub fn time_us_at(&self, at_us: u64) -> u64 {
        self.backend.shared().clock.time_us(at_us)
    }

    /// Fails if fewer replicas of a key than the write quorum are in this state, or a better one.
    pub(super) fn require_replicas(&self, keys: &[Key<'_>], state: State) -> Result<(), Error> {
        let backend = &self.backend;
        let Some(required) = self.quorum_above_one() else {
            return Ok(());
        };

        let roster = backend.roster();
        let servers = roster.servers.iter().filter(|server| server.state >= state);
        let servers: NodeSet = servers.map(|server| server.id()).collect();
        for &key in keys {
            let owners = backend.owners_of(backend.partition_of(key));
            let reached = owners.iter().filter(|&&owner| servers.contains(owner)).count();
            if reached < required {
                return Err(Error::Quorum { required, reached });
            }
        }
        Ok(())
    }

    /// Whether a failed clear is still on its way to a server.
    pub fn has_pending_clear(&self) -> bool {
        let backend = &self.backend;
        // Only a heartbeat shows that a shard has it.
        backend.note_call();
        backend.shared().request_heartbeat();
        backend.shared().journal.needs_clear() || backend.is_spreading_clear()
    }
}

/// Whether these replicas show that fewer than a quorum have accepted a record. A replica that is silent, or has no
/// record, shows nothing. A live one has missed no acknowledged write, so its older record is enough.
fn is_unacknowledged(record: Header, replicas: &[Replica], quorum: usize) -> bool {
    let is_older = |replica: &&Replica| replica.header().is_some_and(|held| held.version < record.version);
    let mut older = replicas.iter().filter(is_older);
    let older_count = older.clone().count();
    let reached = replicas.iter().filter_map(Replica::header).count() - older_count;

    reached < quorum && (older_count >= quorum || older.any(|replica| replica.state == State::Live))
}

/// Whether a write stores a value that does not depend on the key's earlier one.
#[inline]
pub(super) fn is_plain_put(write: &Write<'_>, options: &WriteOptions) -> bool {
    write.value.is_some() && write.only == Condition::Always && options.kind == WriteKind::default()
}

/// What these replicas show about a failed write, whose retry covers the records up to `tombstone`.
fn finding_of(failed: Invalidation, replicas: &[Replica], tombstone: Option<Timestamp>) -> Finding {
    if !matches!(failed, Invalidation::Put(_) | Invalidation::PutCurrent { .. }) {
        return failed.deleted_at().map_or(Finding::Inconclusive, Finding::Delete);
    }

    let put = failed.timestamp();
    let have_answered = !replicas.is_empty() && !replicas.iter().any(Replica::is_unknown);
    match Replica::newest(replicas) {
        Some(held) if !held.is_remove() && Some(held.version.timestamp) <= tombstone => Finding::OlderValue,
        // This may be the put, a later write, or the tombstone of the put's own earlier retry, whose timestamp is 1
        // below the put's.
        Some(held) if held.version.timestamp.get() + 1 >= put.get() => Finding::Inconclusive,
        _ if have_answered => Finding::NotArrived(put),
        _ => Finding::Inconclusive,
    }
}

/// The delivery of an invalidation that needs no write, because its key holds `held`.
pub(super) fn without_write(pending: &PendingInvalidation, held: Option<Header>) -> Delivery {
    let is_failed = pending.reason == RepeatReason::Failed;
    match (pending.invalidation, held) {
        // Only the reply was lost, or a later delete has come, which the put must not undo.
        (Invalidation::PutCurrent { timestamp, digest, .. }, Some(held))
            if is_failed
                && (held.is_remove() || (held.version.timestamp, held.version.digest) == (timestamp, digest)) =>
        {
            Delivery::Stored
        }
        _ => Delivery::Invalidated,
    }
}

/// The delivery of an invalidation that this write has repeated.
pub(super) fn after_write(
    pending: &PendingInvalidation,
    write: &Write<'_>,
    result: &Result<WriteOutcome, Error>,
) -> Delivery {
    if pending.reason != RepeatReason::Failed {
        return Delivery::Invalidated;
    }
    if write.value.is_some() {
        return Delivery::Stored;
    }

    match (result, pending.invalidation.deleted_at()) {
        (Ok(outcome), Some(_)) if outcome.was_live && outcome.newest => Delivery::Deleted,
        // The delete has lost to a busy counter: it was incremented after the call, and again since the inspection. The
        // backend must send the delete again.
        (Ok(outcome), Some(called_at)) if outcome.was_live && write.version.timestamp > called_at => Delivery::Dropped,
        _ => Delivery::Invalidated,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcc_model::value::Form;
    use dcc_model::version::Version;

    #[test]
    fn increment_of_a_retried_put_settles_it_even_if_the_retry_was_dated_a_millisecond_early() {
        const MS: u64 = 1_800_000_000_000;
        let at = |us| Timestamp::new(MS * 1000 + us).expect("in range");
        let start = CallStart {
            kind: CallKind::Set,
            timestamp_us: at(780).get(),
            written_ms: MS + 1,
        };
        let own = OwnWrites {
            preceding: None,
            put: Some(at(780)),
            may_have_effect: true,
            is_incomplete: false,
        };

        let sum = |written_ms| Header::new(Version::put(at(900_000), 1), written_ms, Form::Raw);
        assert!(start.is_settled_by(sum(MS), own));
        assert!(!start.is_settled_by(sum(MS - 1), own));
    }

    #[test]
    fn record_is_unacknowledged_only_if_it_lacks_a_quorum_and_older_records_show_it() {
        let [old, new] = [1, 2].map(|number| {
            let timestamp = Timestamp::new(number).expect("small");
            Header::new(Version::put(timestamp, 1), 0, Form::Raw)
        });
        let replica = |state, content| Replica {
            server: 0,
            state,
            content,
        };
        let [lagging_old, lagging_new] = [old, new].map(|held| replica(State::Behind, ReplicaContent::Record(held)));
        let [live_old, live_new] = [old, new].map(|held| replica(State::Live, ReplicaContent::Record(held)));
        let evicted = replica(State::Live, ReplicaContent::Missing);
        let silent = replica(State::Down, ReplicaContent::NoAnswer);

        assert!(is_unacknowledged(new, &[lagging_new, lagging_old, lagging_old], 2));
        assert!(is_unacknowledged(new, &[lagging_new, live_old, evicted], 2));
        assert!(!is_unacknowledged(new, &[live_new, lagging_old, silent], 2));
        assert!(!is_unacknowledged(new, &[live_new, evicted, evicted], 2));
        // A rebalance adds a fourth server.
        assert!(!is_unacknowledged(
            new,
            &[live_new, live_new, lagging_old, lagging_old],
            2
        ));
    }
}
