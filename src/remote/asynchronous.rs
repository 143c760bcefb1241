//! The methods of `Servers` as `async` functions. A thread runs them through `store.rs`, an event loop through `executor.rs`.
//!
//! Methods that take `Arc<Self>` own their arguments, because a write runs to its end even if its task is cancelled.

use std::sync::Arc;
use std::time::Duration;

use super::backend::{Backend, Lookup, WriteOptions};
use super::client::single;
use super::engine::Servers;
use super::protocol::record::{Header, Record};
use crate::model::config::Quorum;
use crate::model::error::{Error, short};
use crate::model::key::Key;
use crate::model::known::{Known, Read};
use crate::model::lifetime::{Lifetime, Ttl};
use crate::model::value::{Form, Value};
use crate::model::version::Timestamp;
use crate::model::write::{Condition, Write};
use crate::store::retry::{Attempt, Written};
use crate::store::tags::{stale_value_removal, tags_are_current};
use crate::store::{Found, Outcome};
use crate::values::lent::BorrowedValue;
use crate::values::{Packed, ValueCodec};

/// The largest stored value. Valkey and Redis allow 512 MiB, including our header.
pub(super) const VALUE_BYTES_MAX: u64 = (512 << 20) - REQUEST_OVERHEAD_BYTES;

/// What a put's command needs besides the key and the value: the header, the prefix and the script's arguments.
const REQUEST_OVERHEAD_BYTES: u64 = 1024;

/// A value may take this fraction of a server's `maxmemory`. The server holds it several times during the write, and would
/// evict everything else for a larger one.
const MEMORY_DIVISOR: u64 = 4;

/// Values up to this size skip the check against the servers' memory.
const ALWAYS_FITS_BYTES: u64 = 64 << 10;

/// A put that owns its key and value.
pub struct OwnedPut {
    /// The key.
    pub key: Vec<u8>,
    /// The encoded value, before compression and signing, and its form.
    pub value: (Vec<u8>, Form),
    /// The timestamp.
    pub timestamp: Timestamp,
    /// The cache's clock made the timestamp.
    pub by_clock: bool,
    /// When the value expires.
    pub lifetime: Lifetime,
    /// The condition of the put.
    pub only: Condition,
}

impl OwnedPut {
    fn packed(&self, codec: &ValueCodec, timestamp: Timestamp) -> Result<Packed<'_>, Error> {
        let value = Value::stored(&self.value.0, self.value.1);
        let put = Write::put_expiring(Key::new(&self.key)?, timestamp, value, self.lifetime);
        codec.pack(put.only(self.only).by_clock(self.by_clock))
    }
}

impl Servers {
    /// Reads a key from the near cache or the servers: the async form of [`Store::read`](crate::store::Store::read).
    ///
    /// # Errors
    /// [`Error::Quorum`], [`Error::Server`] and [`Error::Closed`].
    pub async fn get(
        &self,
        key: Key<'_>,
        promote: bool,
        quorum: Option<Quorum>,
        mut visit: impl FnMut(Read, BorrowedValue<'_>),
    ) -> Found {
        if quorum.is_none()
            && let Some(found) = self.read_near(key, promote, true, &mut visit)
        {
            return found;
        }
        let read = single(self.client.read_many(&[key], quorum).await?);
        self.count_read(key, promote, read, &mut visit)
    }

    /// Reads many keys, with one message per server for those that the near cache lacks.
    pub async fn get_many(
        &self,
        keys: &[Key<'_>],
        quorum: Option<Quorum>,
        mut visit: impl FnMut(usize, Read, BorrowedValue<'_>),
    ) -> Vec<Found> {
        let mut near = |(at, key): (usize, &Key<'_>)| {
            let known =
                quorum.is_none().then(|| self.read_near(*key, true, true, &mut |read, lent| visit(at, read, lent)));
            known.flatten()
        };
        let mut all: Vec<Option<Found>> = keys.iter().enumerate().map(&mut near).collect();
        let unknown: Vec<usize> = (0..keys.len()).filter(|&at| all[at].is_none()).collect();
        if !unknown.is_empty() {
            let asked: Vec<_> = unknown.iter().map(|&at| keys[at]).collect();
            let reads = self.client.read_many(&asked, quorum).await;
            let reads = reads.unwrap_or_else(|error| asked.iter().map(|_| Err(error.clone())).collect());
            for (at, read) in unknown.into_iter().zip(reads) {
                all[at] = Some(self.count_read(keys[at], true, read, &mut |read, lent| visit(at, read, lent)));
            }
        }
        all.into_iter().map(|found| found.unwrap_or(Ok(None))).collect()
    }

    /// Checks the tags of a value that was read with the timestamp `seen`, and removes the value if one was invalidated.
    pub async fn keep_if_current(&self, key: Key<'_>, seen: Timestamp, stored: Value<'_>) -> bool {
        let read =
            |marker: Vec<u8>| async move { self.get(Key::new(&marker).ok()?, true, None, |_, _| {}).await.ok()? };
        let is_current = tags_are_current(stored, read).await;
        if !is_current {
            self.profile.add(key, "invalidated", 1);
            self.write_all(&[stale_value_removal(key, seen)], None).await;
        }
        is_current
    }

    /// Whether a read would find a valid value. Does not affect the near cache's LRU order.
    ///
    /// # Errors
    /// Those of [`Servers::get`].
    pub async fn contains_key(&self, key: Key<'_>) -> Result<bool, Error> {
        let mut tagged = None;
        let found = self.get(key, false, None, |_, lent| tagged = lent.tagged()).await?;
        Ok(match (found, tagged) {
            (Some(seen), Some(value)) => self.keep_if_current(key, seen, value.value()).await,
            _ => found.is_some(),
        })
    }

    /// The remaining TTL of a key's value: `Some(None)` if it never expires, `None` for a miss.
    ///
    /// # Errors
    /// Those of [`Servers::get`].
    pub async fn ttl(&self, key: Key<'_>) -> Result<Option<Option<Duration>>, Error> {
        let (mut known, mut has_tags) = (Known::Nothing, false);
        // With `near_ttl`, the near cache holds a shorter TTL than the servers.
        let has_true_ttl = self.client.near().is_some_and(|near| near.settings().ttl.is_none());
        let found = match has_true_ttl {
            true => self.read_near(key, false, true, &mut |read, lent| {
                (known, has_tags) = (read.known, lent.tagged().is_some())
            }),
            false => None,
        };
        let version = match found {
            Some(_) if has_tags && !self.contains_key(key).await? => None,
            Some(found) => found?.and_then(|_| known.version()),
            None => self.current_header(key).await?.map(|header| header.version),
        };
        Ok(version.map(|version| version.lifetime.left(self.backend().now_ms())))
    }

    /// Sets a new TTL for a key's value. Returns false for a miss.
    ///
    /// # Errors
    /// Those of a read and of a write.
    pub async fn set_ttl(&self, key: Key<'_>, ttl: Ttl) -> Result<bool, Error> {
        if let Some(deployment) = self.client.deployment_without_doubts().await? {
            let (_, is_touched) = deployment.read_and_touch(&[], key, self.lifetime_from_now(ttl)).await;
            self.client.invalidate(key);
            if let Some(is_touched) = is_touched {
                return Ok(is_touched);
            }
        }
        match self.current_header(key).await? {
            Some(header) => self.client.touch_held(key, header, self.lifetime_from_now(ttl)).await,
            None => Ok(false),
        }
    }

    /// Counts a read, and returns its record unless a tag has invalidated it.
    pub(super) async fn current_record(
        &self,
        key: Key<'_>,
        read: Result<Lookup, Error>,
    ) -> Result<Option<Record<'static>>, Error> {
        let Ok(Lookup::Hit(record)) = read else {
            return self.count_read(key, true, read, &mut |_, _| {}).map(|_| None);
        };
        self.count_read(key, true, Ok(Lookup::Hit(Record::without_value(record.header))), &mut |_, _| {})?;
        Ok(self.unless_invalidated(key, record).await)
    }

    /// A record, unless one of its tags was invalidated. It is removed then.
    pub(super) async fn unless_invalidated(&self, key: Key<'_>, record: Record<'static>) -> Option<Record<'static>> {
        let (seen, value) = (record.header.version.timestamp, Value::stored(&record.value, record.header.form));
        (!record.header.has_tags || self.keep_if_current(key, seen, value).await).then_some(record)
    }

    /// The header of a key's valid value. The value itself is read only if it has tags to check.
    async fn current_header(&self, key: Key<'_>) -> Result<Option<Header>, Error> {
        let header = self.client.header(key).await?;
        let is_invalidated = header.is_some_and(|header| header.has_tags) && !self.contains_key(key).await?;
        Ok(header.filter(|_| !is_invalidated))
    }

    pub(super) fn lifetime_from_now(&self, ttl: Ttl) -> Lifetime {
        match ttl {
            Ttl::OfCache => Lifetime::new(self.backend().now_ms(), self.default_ttl),
            Ttl::Forever => Lifetime::NONE,
            Ttl::For(ttl) => Lifetime::new(self.backend().now_ms(), Some(ttl)),
        }
    }

    /// The size of an entry, or [`Error::ValueTooLarge`] if one of its servers could not hold it.
    pub(super) fn check_size(&self, key: Key<'_>, value_bytes: usize) -> Result<u64, Error> {
        let bytes = (key.bytes().len() + value_bytes) as u64;
        if bytes <= ALWAYS_FITS_BYTES {
            return Ok(bytes);
        }
        let (roster, owners) = (self.backend().roster(), self.backend().owners_of(self.backend().partition_of(key)));
        let memories = roster.servers.iter().filter(|of| owners.contains(&of.id())).filter_map(|of| of.memory.as_ref());
        let least = memories.map(|memory| memory.bytes_max).filter(|&bytes_max| bytes_max > 0).min();
        let bytes_max = least.map_or(VALUE_BYTES_MAX, |least| VALUE_BYTES_MAX.min(least / MEMORY_DIVISOR));
        let limits = owners.iter().filter_map(|&id| self.backend().transport().health(id)?.facts?.value_bytes_max);
        let bytes_max = limits.map(|limit| limit.saturating_sub(REQUEST_OVERHEAD_BYTES)).fold(bytes_max, u64::min);
        if bytes > bytes_max {
            return Err(Error::ValueTooLarge { key: Some(short(key.bytes())), bytes, bytes_max });
        }
        Ok(bytes)
    }

    /// Applies one put or remove, with or without a condition.
    pub(super) async fn write_one(&self, write: Write<'_>, quorum: Option<Quorum>) -> Result<Outcome, Error> {
        self.check_size(write.key, write.value_bytes())?;
        // The replica that decides may have evicted a value that others still have.
        if write.only == Condition::IfAbsent
            && self.backend().is_fleet()
            && self.client.header(write.key).await?.is_some()
        {
            // The caller's next read must find that value, not a cached miss.
            self.client.invalidate(write.key);
            return Ok(Outcome { newest: false, was_live: true, reached: 0 });
        }
        // Refresh first, so that the check below sees a clear that the write itself would only learn of afterwards.
        self.backend().ready().await?;
        if write.only.may_be_cleared(self.backend().last_clear().map(|cleared| cleared.version.timestamp))
            && self.client.header(write.key).await?.map(|header| header.version.timestamp) != write.only.seen()
        {
            self.client.invalidate(write.key);
            return Ok(Outcome { newest: false, was_live: false, reached: 0 });
        }
        self.count_write(&write, self.client.write(write, &WriteOptions { quorum, ..WriteOptions::default() }).await)
    }

    /// Applies many writes: with one message per server, unless one has a condition or is too large.
    pub(super) async fn write_all(&self, writes: &[Write<'_>], quorum: Option<Quorum>) -> Vec<Result<Outcome, Error>> {
        let is_simple =
            |write: &Write<'_>| !write.only.is_condition() && self.check_size(write.key, write.value_bytes()).is_ok();
        if !writes.iter().all(is_simple) {
            let mut all = Vec::with_capacity(writes.len());
            for write in writes {
                all.push(self.write_one(*write, quorum).await);
            }
            return all;
        }
        match self.client.write_many(writes, &WriteOptions { quorum, ..WriteOptions::default() }).await {
            Ok(all) => writes.iter().zip(all).map(|(write, written)| self.count_write(write, written)).collect(),
            Err(error) => writes.iter().map(|_| Err(error.clone())).collect(),
        }
    }

    /// Compresses, signs and writes values. The puts after one that cannot be packed are not tried, and give `None`.
    pub async fn put_awaited(
        self: Arc<Self>,
        codec: Arc<ValueCodec>,
        puts: Vec<OwnedPut>,
        quorum: Option<Quorum>,
    ) -> Vec<Option<Result<Written, Error>>> {
        let (mut packed, mut failed) = (Vec::with_capacity(puts.len()), None);
        for put in &puts {
            match put.packed(&codec, put.timestamp) {
                Ok(one) => packed.push(one),
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            }
        }
        let writes: Vec<_> = packed.iter().map(Packed::write).collect();
        let (servers, codec, mut all) = (&*self, &*codec, Vec::with_capacity(puts.len()));
        for ((put, write), outcome) in puts.iter().zip(&writes).zip(self.write_all(&writes, quorum).await) {
            let write_at = |timestamp| async move {
                single(servers.write_all(&[put.packed(codec, timestamp)?.write()], quorum).await)
            };
            all.push(Some(match outcome {
                Ok(outcome) => {
                    let first = Attempt { timestamp: put.timestamp, by_clock: put.by_clock, outcome };
                    self.client.retry_put((write.key, put.only), first, write_at).await
                }
                Err(error) => Err(error),
            }));
        }
        all.extend(failed.map(|error| Some(Err(error))));
        all.resize_with(puts.len(), || None);
        all
    }

    /// Removes keys that are not newer than `timestamp`, with one message per server. Without a timestamp, removes their current
    /// values.
    pub async fn remove_all(
        &self,
        keys: &[Key<'_>],
        timestamp: Option<Timestamp>,
        quorum: Option<Quorum>,
    ) -> Vec<Result<Outcome, Error>> {
        let removes: Vec<_> = keys.iter().map(|&key| Write::remove(key, timestamp.unwrap_or_default())).collect();
        if timestamp.is_some() {
            return self.write_all(&removes, quorum).await;
        }
        match self.client.remove_many_by_clock(keys, quorum).await {
            Ok(all) => removes.iter().zip(all).map(|(remove, written)| self.count_write(remove, written)).collect(),
            Err(error) => keys.iter().map(|_| Err(error.clone())).collect(),
        }
    }

    /// [`Servers::remove_all`], with the reason of each rejection.
    ///
    /// # Errors
    /// [`Error::KeyTooLarge`]. Per key, those of [`Store::write`](crate::store::Store::write).
    pub async fn remove_awaited(
        self: Arc<Self>,
        keys: Vec<Vec<u8>>,
        timestamp: Option<Timestamp>,
        quorum: Option<Quorum>,
    ) -> Result<Vec<Result<Written, Error>>, Error> {
        let keys = keys.iter().map(|key| Key::new(key)).collect::<Result<Vec<_>, _>>()?;
        let (by_clock, stamp) = (timestamp.is_none(), timestamp.unwrap_or_else(|| self.backend().stamp()));
        let mut all = Vec::with_capacity(keys.len());
        for (&key, result) in keys.iter().zip(self.remove_all(&keys, timestamp, quorum).await) {
            let reason = match result {
                Ok(Outcome { newest: false, .. }) => Some(self.client.why_refused(key, stamp, by_clock).await),
                _ => None,
            };
            all.push(result.map(|outcome| (Attempt { timestamp: stamp, by_clock, outcome }, reason)));
        }
        Ok(all)
    }

    /// Removes a key on a condition. `stamp` makes the tombstone's timestamp from the one that the key is expected to have,
    /// and says whether it used the clock.
    ///
    /// # Errors
    /// Those of [`Store::write`](crate::store::Store::write).
    pub async fn remove_if(
        &self,
        key: Key<'_>,
        only: Condition,
        stamp: impl FnOnce(Option<Timestamp>) -> (bool, Timestamp),
        quorum: Option<Quorum>,
    ) -> Result<Outcome, Error> {
        let seen = match only {
            Condition::IfNothingSince(seen) => Some(seen),
            _ => self.client.newest_timestamp(key).await,
        };
        let (by_clock, timestamp) = stamp(seen);
        self.write_one(Write::remove(key, timestamp).only(only).by_clock(by_clock), quorum).await
    }

    /// Takes a key's stampede-protection lease: see [`Client::lease_fill`](super::client::Client::lease_fill).
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn lease_fill(
        &self,
        key: Key<'_>,
        holder: u64,
        ms: u64,
    ) -> Result<(bool, Option<Option<Duration>>), Error> {
        self.client.lease_fill(key, holder, ms).await
    }
}
