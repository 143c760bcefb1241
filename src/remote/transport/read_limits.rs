//! Bounds the replies that concurrent reads leave in a server's memory. Used by each `Exchange`.
//!
//! The size of a value is unknown until it has been read. So a read that is one of many asks only for the first bytes,
//! which for most values are all.
//!
//! ```text
//!   one of the first few reads     GET
//!   one of many                    GETRANGE, up to its share of the budget
//!   truncated, or known as large   waits in `read_queue.rs` until the budget has room, then reads again
//! ```
//!
//! Invariants: a value comes from one reply, never from parts. The requests after a truncated read are sent again with
//! it, so they still follow it. A batch is left as it is if its caller needs the value from before a write.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use smallvec::SmallVec;

use super::large_keys::{LARGE_BYTES, LargeKeys, SMALL_BYTES};
use super::read_load::{CountedReads, ProcessLoad};
use super::read_queue::{Admission, Demand, SharedReplies, Turn};
use crate::protocol::edit::Change;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::ServerBatch;
use dcc_model::write::Condition;

/// A batch of this many requests reads with `MGET`, which takes a key of another type for a missing one.
pub(super) const BULK_READS_MIN: usize = 32;

/// Up to this many concurrent reads of different keys, or concurrent bulk reads, fetch whole values of any size.
const WHOLE_READS_MAX: usize = 4;

/// A truncated read asks for this many times as much, unless the size is known by then.
const GROWTH: usize = 8;

/// If a touch sets a TTL below this, the value may expire before a truncated read is repeated.
const TOUCHED_MS_MIN: u64 = 10_000;

/// In place of a limit: the read fetches the whole value.
const WHOLE: usize = 0;

/// The bounds of one batch's reads.
#[derive(Default)]
pub(super) struct ReadLimits {
    /// `None` if the batch is left as it is.
    counted: Option<CountedReads>,
    /// The most bytes that each request of the current pipeline asks for, by its index. Empty if all are whole.
    limits: SmallVec<usize, 2>,
    /// The limit that each request has last exceeded, by its index. Empty if none has.
    exceeded: Vec<usize>,
    /// The first request of the current pipeline that was truncated.
    first_truncated: Option<usize>,
    /// The budget by which the current pipeline was planned.
    budget_bytes: usize,
    has_lost_connection: bool,
    /// Set while the current pipeline is held back.
    demand: Option<Demand>,
    turn: Option<Turn>,
}

/// What a pipeline's reads are expected to bring.
#[derive(Default)]
struct Estimate {
    bytes: usize,
    largest_bytes: usize,
    needs_turn: bool,
}

impl ReadLimits {
    /// Chooses the limits of the next pipeline, and takes a turn for it if it needs one and one is free. Requests that
    /// exceed the budget are removed from the end of `sent`.
    #[inline]
    pub(super) fn plan(
        &mut self,
        load: &ProcessLoad,
        sizes: &LargeKeys,
        batch: &ServerBatch<'_>,
        sent: &mut SmallVec<usize, 4>,
    ) {
        let requests = &batch.requests[..];
        if self.counted.is_none() {
            let count = requests.iter().filter(|request| key_of(request).is_some()).count();
            if count == 0 || !requests.iter().all(|request| allows_second_read(request, count)) {
                return;
            }
            self.counted = Some(load.begin(count));
        }

        self.limits.clear();
        let estimate = self.estimate(sizes, requests, sent);
        if let Some(counted) = self.counted.as_ref().filter(|_| estimate.needs_turn) {
            let demand = Demand {
                bytes: estimate.bytes,
                budget_bytes: self.budget_bytes,
                is_large: estimate.largest_bytes >= LARGE_BYTES,
                identity: identity(batch, sent),
            };
            match counted.load.queue.try_enter(demand) {
                Ok(turn) => self.turn = Some(turn),
                Err(demand) => self.demand = Some(demand),
            }
        }
    }

    /// Sets the limit of each read.
    fn estimate(&mut self, sizes: &LargeKeys, requests: &[Request<'_>], sent: &mut SmallVec<usize, 4>) -> Estimate {
        let mut estimate = Estimate::default();
        let Some(CountedReads { load, others, .. }) = &self.counted else {
            return estimate;
        };
        let budget = load.budget_bytes();
        self.budget_bytes = budget;

        // The shares of n reads add up to about ln(n) / 2 budgets.
        let share = (budget / 2 / (others + sent.len()).max(1)).clamp(SMALL_BYTES, LARGE_BYTES);
        let is_crowded = *others >= WHOLE_READS_MAX || self.has_lost_connection && *others > 0;

        // `MGET` has no limit, but is much cheaper. So the first few bulk reads go by the sizes of the last one.
        let is_bulk = requests.len() >= BULK_READS_MIN;
        let mean = if is_bulk { load.bulk_mean_bytes.load(Relaxed) } else { 0 };
        if is_bulk && self.exceeded.is_empty() {
            if *others == 0 {
                return estimate;
            }

            if mean > 0 && !self.has_lost_connection && *others < WHOLE_READS_MAX * sent.len() {
                let keys = sent.iter().filter_map(|&index| key_of(&requests[index]));
                let known: usize = keys.map(|key| sizes.bytes_of(key)).sum();
                estimate.bytes = known.max(mean * sent.len());
                estimate.largest_bytes = estimate.bytes;
                estimate.needs_turn = estimate.bytes > share * sent.len();
                return estimate;
            }
        }

        // An outdated mean must not cut the batch, or no bulk read would correct it.
        let guess = (2 * mean).min(budget / sent.len().max(1));
        let has_write = sent.iter().any(|&index| is_add_or_touch(&requests[index]));
        for position in 0..sent.len() {
            let index = sent[position];
            let Some(key) = key_of(&requests[index]) else { continue };
            let is_repeated = load.note_key(key) && *others > 0;
            let exceeded = self.exceeded.get(index).copied().unwrap_or(0);

            let mut expected = expected_bytes(sizes.bytes_of(key), exceeded, guess);
            if has_write && exceeded == 0 && expected > share {
                // The write need not wait for a turn. The read follows alone, and can then join others.
                expected = 0;
            }
            if self.has_lost_connection && is_crowded {
                expected = expected.max(SMALL_BYTES);
                estimate.needs_turn = true;
            }
            if estimate.bytes > 0 && estimate.bytes + expected > budget {
                sent.truncate(position);
                break;
            }

            let limit = if expected >= budget / WHOLE_READS_MAX {
                WHOLE
            } else if expected == 0 && is_repeated {
                // If it is large, an earlier read is about to tell its size.
                SMALL_BYTES
            } else if exceeded == 0 && !is_crowded {
                WHOLE
            } else if self.has_lost_connection {
                expected.max(SMALL_BYTES)
            } else {
                expected.max(share)
            };
            if limit != WHOLE {
                self.limits.resize(requests.len(), WHOLE);
                self.limits[index] = limit;
            }

            estimate.bytes += expected;
            estimate.largest_bytes = estimate.largest_bytes.max(expected);
            estimate.needs_turn |= expected > share;
        }
        estimate
    }

    /// The most bytes that this request asks for. `None` unless it is a read with a limit.
    #[inline]
    pub(super) fn limit(&self, index: usize) -> Option<usize> {
        self.limits.get(index).copied().filter(|&limit| limit != WHOLE)
    }

    /// Whether any read of the current pipeline has a limit.
    #[inline]
    pub(super) fn has_limits(&self) -> bool {
        !self.limits.is_empty()
    }

    /// Whether the current pipeline must wait for a turn before it is sent.
    #[inline]
    pub(super) const fn is_held_back(&self) -> bool {
        self.demand.is_some()
    }

    /// Whether a read has exceeded a limit that makes it large.
    #[inline]
    pub(super) fn has_found_large_value(&self) -> bool {
        self.exceeded.iter().any(|&limit| limit * GROWTH >= LARGE_BYTES)
    }

    /// Waits until the pipeline that is held back may be sent, or need not be.
    pub(super) async fn wait(&mut self) -> Waited {
        let (Some(counted), Some(demand)) = (&self.counted, self.demand.take()) else {
            return Waited::InVain;
        };

        let queue = Arc::clone(&counted.load.queue);
        match queue.enter(demand).await {
            Admission::Turn(turn) => {
                self.turn = Some(turn);
                Waited::ForTurn
            }
            Admission::Shared(replies) => Waited::ForReplies(replies),
            Admission::Abandoned => Waited::InVain,
        }
    }

    /// Records that a read has filled its limit.
    pub(super) fn note_truncated(&mut self, index: usize) {
        self.exceeded.resize(self.limits.len(), 0);
        self.exceeded[index] = self.limits[index];
        self.first_truncated.get_or_insert(index);
    }

    /// Whether a read of the current pipeline was truncated.
    #[inline]
    pub(super) const fn has_truncated(&self) -> bool {
        self.first_truncated.is_some()
    }

    /// Drops the responses that came after a truncated read.
    #[inline]
    pub(super) fn keep_order(&mut self, requests: &[Request<'_>], responses: &mut [Option<Response>]) {
        let Some(first) = self.first_truncated.take() else {
            return;
        };
        for (request, response) in requests.iter().zip(responses).skip(first) {
            response.take_if(|_| !request.is_write());
        }
    }

    /// Records the mean size of the replies to a bulk read.
    pub(super) fn note_bulk(&self, mean_bytes: usize) {
        if let Some(counted) = self.counted.as_ref().filter(|_| !self.has_truncated()) {
            counted.load.bulk_mean_bytes.store(mean_bytes.max(1), Relaxed);
        }
    }

    /// Takes the turn of a pipeline that has ended.
    #[inline]
    pub(super) const fn take_turn(&mut self) -> Option<Turn> {
        self.turn.take()
    }

    /// Records that a pipeline has lost its connection. Returns whether its next try has a lower budget.
    pub(super) fn note_lost_connection(&mut self) -> bool {
        let Some(counted) = &self.counted else { return false };
        self.has_lost_connection = true;
        counted.others >= WHOLE_READS_MAX && counted.load.lower_budget(self.budget_bytes)
    }
}

/// What a pipeline that was held back has waited for.
pub(super) enum Waited {
    /// It may be sent.
    ForTurn,
    /// Another call has read the same keys.
    ForReplies(Arc<SharedReplies>),
    /// It must be planned again.
    InVain,
}

#[inline]
fn key_of<'a>(request: &'a Request<'_>) -> Option<&'a [u8]> {
    match request {
        Request::Read(key) => Some(key),
        _ => None,
    }
}

/// How much a read asks for, by the key's known size, the limit that it has exceeded, or else a guess.
/// Each is 0 if there is none. A value that has grown a little still takes one read.
const fn expected_bytes(known: usize, exceeded: usize, guess: usize) -> usize {
    if known > exceeded {
        known + known / 4
    } else if exceeded > 0 {
        exceeded * GROWTH
    } else {
        guess
    }
}

/// Whether a batch with so many reads may send them again after this request. A claim leaves a value alone.
#[inline]
fn allows_second_read(request: &Request<'_>, reads: usize) -> bool {
    let is_claim = matches!(
        request,
        Request::Edit(_, edit) if matches!(&edit.change, Change::Claim(claim) if claim.is_only_for_miss)
    );
    !request.is_write() || is_claim || reads == 1 && is_add_or_touch(request)
}

/// Whether this is an add or a touch whose caller needs the key's value only if the write has kept it.
#[inline]
fn is_add_or_touch(request: &Request<'_>) -> bool {
    match request {
        Request::Put(put) => matches!(put.only, Condition::IfAbsent) && !put.record.header.is_remove(),
        Request::Edit(_, edit) => {
            matches!(edit.change, Change::Touch { lifetime, .. } if !lifetime.is_expired(edit.now_ms + TOUCHED_MS_MIN))
        }
        _ => false,
    }
}

/// Bytes that are equal for pipelines with the same reads. `None` if it has other requests.
fn identity(batch: &ServerBatch<'_>, sent: &[usize]) -> Option<Vec<u8>> {
    // A batch with a write has another connection.
    let has_write = batch.requests.iter().any(Request::is_write);
    let mut bytes = Vec::from([batch.is_asking, batch.is_background, has_write].map(u8::from));

    for &index in sent {
        let request = &batch.requests[index];
        match request {
            Request::Read(key) | Request::Head(key) => {
                bytes.push(if key_of(request).is_some() { b'r' } else { b'h' });
                bytes.extend(key.len().to_le_bytes());
                bytes.extend_from_slice(key);
            }
            Request::ReadClearRecord(number) => {
                bytes.push(b'c');
                bytes.extend(number.to_le_bytes());
            }
            _ => return None,
        }
    }
    Some(bytes)
}
