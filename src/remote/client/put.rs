//! The puts that callers make: `put`, with or without a condition or tags, and `put_many`. The third way to store a
//! value is a fill.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use super::{Client, single};
use crate::backend::writes::REQUEST_OVERHEAD_BYTES;
use crate::backend::{Backend, Fetch, WriteOptions, WriteOutcome};
use dcc_core::model::config::Quorum;
use dcc_core::model::error::{Error, quote_key};
use dcc_core::model::key::Key;
use dcc_core::model::version::{Timestamp, Version};
use dcc_core::model::write::{Condition, Write};
use dcc_core::store::retry::{Attempt, Written, retry_after_skew};
use dcc_core::store::{Outcome, RejectReason};
use dcc_core::values::{Packed, ValueCodec};

/// The largest stored value. Valkey and Redis allow 512 MiB, including our header.
pub(crate) const VALUE_BYTES_MAX: u64 = (512 << 20) - REQUEST_OVERHEAD_BYTES;

/// A value may take this fraction of a server's `maxmemory`. The server holds it several times during the write, and
/// would evict everything else for a larger one.
const MEMORY_DIVISOR: u64 = 4;

/// Values up to this size skip the check against the servers' memory.
const ALWAYS_FITS_BYTES: u64 = 64 << 10;

/// So many retries of a put take the clock's timestamp, which is enough against other puts and a faster clock.
const UNLED_RETRIES: u32 = 2;

/// A later retry is dated at most this far ahead.
const LEAD_MAX_US: u64 = 1_000_000;

/// No server runs the increment script faster.
const INCREMENT_US_MIN: u64 = 8;

/// Counts a rejected put as stored if a later put of the batch has stored its key. On a fleet, a repair can bring the
/// later one to a replica first. A retry would get a new timestamp, and so overwrite it.
fn accept_overtaken(puts: &[Write<'_>], outcomes: &mut [Result<Outcome, Error>]) {
    if outcomes.iter().flatten().all(|outcome| outcome.newest) {
        return;
    }

    let mut stored_later = BTreeSet::new();
    for (put, outcome) in puts.iter().zip(outcomes).rev().filter(|(put, _)| put.by_clock) {
        match outcome {
            Ok(outcome) if outcome.newest => _ = stored_later.insert(put.key.bytes()),
            Ok(outcome) => outcome.newest = stored_later.contains(put.key.bytes()),
            Err(_) => {}
        }
    }
}

impl<B: Backend> Client<B> {
    /// Compresses, signs and writes a value with its encoded tags. A put that lost only to clock skew is repeated.
    ///
    /// # Errors
    /// Those of [`ValueCodec::pack`] and of [`Store::write`](dcc_core::store::Store::write).
    pub async fn put(
        &self,
        codec: &ValueCodec,
        put: Write<'_>,
        tags: &[u8],
        quorum: Option<Quorum>,
    ) -> Result<Written, Error> {
        let put = if self.is_by_own_clock(&put, self.backend.now_us()) {
            Box::pin(self.dated_by_servers(&[put])).await[0]
        } else {
            put
        };

        let outcome = self.write_one(codec.pack_with(put, tags)?.write(), quorum).await?;
        if outcome.newest {
            return Ok((Attempt::of(&put, outcome), None));
        }
        Box::pin(self.retry_put(codec, put, tags, outcome, quorum)).await
    }

    /// Puts many values, each as [`Client::put`] does, with one message per server. The results end with the first
    /// value that cannot be packed: the values after it are not tried.
    pub async fn put_many(
        &self,
        codec: &ValueCodec,
        puts: &[Write<'_>],
        quorum: Option<Quorum>,
    ) -> Vec<Result<Written, Error>> {
        let now_us = self.backend.now_us();
        let puts = if puts.iter().any(|put| self.is_by_own_clock(put, now_us)) {
            &Box::pin(self.dated_by_servers(puts)).await
        } else {
            puts
        };

        let mut packed = Vec::with_capacity(puts.len());
        let mut pack_error = None;
        for &put in puts {
            match codec.pack(put) {
                Ok(value) => packed.push(value),
                Err(error) => {
                    pack_error = Some(error);
                    break;
                }
            }
        }

        let writes: Vec<_> = packed.iter().map(Packed::write).collect();
        let mut results = Vec::with_capacity(puts.len());
        let mut outcomes = self.write_all(&writes, quorum).await;
        accept_overtaken(puts, &mut outcomes);
        for (&put, result) in puts.iter().zip(outcomes) {
            results.push(match result {
                Ok(outcome) if !outcome.newest => Box::pin(self.retry_put(codec, put, &[], outcome, quorum)).await,
                result => result.map(|outcome| (Attempt::of(&put, outcome), None)),
            });
        }
        results.extend(pack_error.map(Err));
        results
    }

    /// Whether a put was dated before a server reported its time. If this process's clock is slow, an earlier write
    /// would win.
    fn is_by_own_clock(&self, put: &Write<'_>, now_us: u64) -> bool {
        let clock = &self.backend.shared().clock;
        put.by_clock && !clock.is_plausible(put.version.timestamp, now_us)
    }

    /// These puts, with the clock's timestamps taken again after a heartbeat.
    async fn dated_by_servers<'a>(&self, puts: &[Write<'a>]) -> Vec<Write<'a>> {
        // The write reports an error itself.
        let _ = self.backend.ready().await;
        puts.iter()
            .map(|&put| if put.by_clock { self.dated_now(put) } else { put })
            .collect()
    }

    fn dated_now<'a>(&self, put: Write<'a>) -> Write<'a> {
        Write {
            version: Version {
                timestamp: self.backend.next_timestamp(),
                ..put.version
            },
            ..put
        }
    }

    /// Finds out why a put was rejected, and repeats it if that was clock skew: see [`retry_after_skew`].
    async fn retry_put(
        &self,
        codec: &ValueCodec,
        put: Write<'_>,
        tags: &[u8],
        rejected: Outcome,
        quorum: Option<Quorum>,
    ) -> Result<Written, Error> {
        let find_reason = |tried: Attempt| async move { Ok(self.why_put_lost(&put, tried).await) };
        let rejected_us = self.backend.now_us();
        let retries = &AtomicU32::new(0);
        let retry = || async move {
            let mut put = self.dated_now(put);
            if retries.fetch_add(1, Relaxed) >= UNLED_RETRIES {
                let elapsed_us = self.backend.now_us().saturating_sub(rejected_us);
                put.version.timestamp = self.ahead_of_busy_writers(put.version.timestamp, elapsed_us);
            }
            let outcome = self.write_one(codec.pack_with(put, tags)?.write(), quorum).await?;
            Ok(Attempt::of(&put, outcome))
        };

        retry_after_skew(Attempt::of(&put, rejected), put.only, find_reason, retry).await
    }

    /// [`Client::why_refused`] for a put that is repeated if it has lost to a concurrent write.
    pub(super) async fn why_put_lost(&self, put: &Write<'_>, tried: Attempt) -> RejectReason {
        let reason = self.why_refused(put.key, tried.timestamp, tried.by_clock).await;

        // The record that has won may be gone: a native delete overwrites it with an earlier timestamp, or the server
        // evicts it. A swap must still fail then, but any other put has no reason to.
        let may_retry = tried.by_clock && put.only.seen().is_none() && self.backend.decides_on_server();
        if may_retry && matches!(reason, RejectReason::Older) {
            return RejectReason::ByClockAhead(Duration::ZERO);
        }
        reason
    }

    /// A timestamp for a put that has kept losing for this long. A busy counter gets a newer one during every round
    /// trip, so the put is dated for its arrival. The lead counts from the time, so contending puts do not add up theirs.
    fn ahead_of_busy_writers(&self, next: Timestamp, elapsed_us: u64) -> Timestamp {
        let lead_us = elapsed_us.min(LEAD_MAX_US);
        let arrival_us = self.backend.time_us() + lead_us;

        // While a counter is dated ahead, each increment adds one microsecond, and takes the server several.
        let counted_up_us = next.get() + lead_us / INCREMENT_US_MIN;
        Timestamp::new(arrival_us.max(counted_up_us)).unwrap_or(next)
    }

    /// The size of an entry, or [`Error::ValueTooLarge`] if one of its servers could not hold it.
    pub(crate) fn check_size(&self, key: Key<'_>, value_bytes: usize) -> Result<u64, Error> {
        let bytes = (key.bytes().len() + value_bytes) as u64;
        if bytes <= ALWAYS_FITS_BYTES {
            return Ok(bytes);
        }

        let roster = self.backend.roster();
        let owners = self.backend.owners_of(self.backend.partition_of(key));
        let memories = roster
            .servers
            .iter()
            .filter(|server| owners.contains(&server.id()))
            .filter_map(|server| server.memory.as_ref());
        let smallest = memories
            .map(|memory| memory.bytes_max)
            .filter(|&bytes_max| bytes_max > 0)
            .min();
        let bytes_max = smallest.map_or(VALUE_BYTES_MAX, |smallest| {
            VALUE_BYTES_MAX.min(smallest / MEMORY_DIVISOR)
        });

        let limits = owners.iter().filter_map(|&id| self.backend.request_bytes_max(id));
        let bytes_max = limits
            .map(|limit| limit.saturating_sub(REQUEST_OVERHEAD_BYTES))
            .fold(bytes_max, u64::min);

        if bytes > bytes_max {
            return Err(Error::ValueTooLarge {
                key: Some(quote_key(key.bytes())),
                bytes,
                bytes_max,
            });
        }
        Ok(bytes)
    }

    /// Learns the servers' limits before a large value is checked. A client that has just started does not know them.
    pub(crate) async fn learn_size_limits(&self, writes: &[Write<'_>]) {
        let is_large = |write: &Write<'_>| (write.key.bytes().len() + write.value_bytes()) as u64 > ALWAYS_FITS_BYTES;
        if writes.iter().any(is_large) {
            // The write reports an error itself.
            let _ = Box::pin(self.backend.ready()).await;
        }
    }

    /// Applies one put or remove, with or without a condition.
    pub(crate) async fn write_one(&self, write: Write<'_>, quorum: Option<Quorum>) -> Result<Outcome, Error> {
        let write = if write.only == Condition::IfAbsent {
            self.tombstones().marked_if_lock(write)
        } else {
            write
        };
        if let Some(rejected) = self.check_write(&write).await? {
            return Ok(rejected);
        }
        self.send_one(write, quorum).await
    }

    /// Applies and counts a write that has passed its checks.
    pub(super) async fn send_one(&self, write: Write<'_>, quorum: Option<Quorum>) -> Result<Outcome, Error> {
        let written = self.write_once(&[write], &WriteOptions::with_quorum(quorum)).await;
        self.count_write(&write, written.and_then(single))
    }

    /// The checks before a write is sent. Returns its outcome if its condition has failed already.
    pub(super) async fn check_write(&self, write: &Write<'_>) -> Result<Option<Outcome>, Error> {
        // The size limit and the last clear come from the servers.
        self.backend.ready().await?;
        self.check_size(write.key, write.value_bytes())?;

        if write.only == Condition::IfAbsent && self.find_present(write.key, Fetch::Presence).await?.is_some() {
            return Ok(Some(WriteOutcome::rejected(write.version, true).into()));
        }

        // The value that was read is gone, and a clear may have removed it.
        let cleared_at = self.backend.last_clear().map(|cleared| cleared.version.timestamp);
        if write.only.may_be_cleared(cleared_at)
            && self.header(write.key).await?.map(|header| header.version.timestamp) != write.only.seen()
        {
            self.invalidate(write.key);
            return Ok(Some(WriteOutcome::rejected(write.version, false).into()));
        }
        Ok(None)
    }

    /// Applies many writes: with one message per server, unless one has a condition or is too large.
    pub(crate) async fn write_all(&self, writes: &[Write<'_>], quorum: Option<Quorum>) -> Vec<Result<Outcome, Error>> {
        self.learn_size_limits(writes).await;
        let is_simple =
            |write: &Write<'_>| !write.only.is_conditional() && self.check_size(write.key, write.value_bytes()).is_ok();
        if !writes.iter().all(is_simple) {
            let mut results = Vec::with_capacity(writes.len());
            for write in writes {
                results.push(self.write_one(*write, quorum).await);
            }
            return results;
        }

        let written = self.write_once(writes, &WriteOptions::with_quorum(quorum)).await;
        self.count_writes(writes, written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn put_that_a_later_one_of_its_batch_has_overtaken_is_not_retried() {
        let write = |key: &'static str| Write {
            by_clock: true,
            ..Write::remove(
                Key::new(key.as_bytes()).expect("short"),
                Timestamp::new(1).expect("small"),
            )
        };
        let outcome = |newest| {
            Ok(Outcome {
                newest,
                was_live: true,
                was_numbered: false,
                reached: 1,
            })
        };
        let mut outcomes = [false, false, true, false].map(outcome);

        accept_overtaken(&["key", "other", "key", "key"].map(write), &mut outcomes);

        assert_eq!(
            outcomes.map(|outcome| outcome.is_ok_and(|outcome| outcome.newest)),
            [true, false, true, false]
        );
    }
}
