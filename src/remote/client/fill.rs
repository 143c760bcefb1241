//! Guarded fills: a computed value is stored only if nothing has happened to its key since the computation began. After
//! the leases in Nishtala et al., "Scaling Memcache at Facebook", 2013.
//!
//! ```text
//!   begin   take the lease  ->  read the key's header; a missing key gets a placeholder
//!   end     put the value if the key still has that header  ->  release the lease
//! ```
//!
//! Invariant: a put, a remove, a clear or an eviction in between makes the fill fail. No clock decides, and no
//! tombstone has to survive.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Client;
use crate::backend::leases::{DueLease, EXCLUSIVE_US_MAX, Fence, LeaseOutcome, LeaseRequest, TtlExtension};
use crate::backend::tombstones::RECORDED_TOMBSTONE_MS;
use crate::backend::{Backend, Replica, Shared, WriteKind, WriteOptions};
use crate::near::{NearLookup, Usage};
use crate::protocol::record::Record;
use crate::protocol::transport::Transport;
use dcc_core::store::fill::{Computed, FillStart};
use dcc_core::store::guarded_set::histories_for_snapshots;
use dcc_core::values::{Packed, ValueCodec, tags};
use dcc_model::config::Quorum;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::lifetime::{RemainingTtl, Ttl};
use dcc_model::version::Timestamp;

/// Each renewal is a script call, and a round trip must end well within the timeout.
const RENEWALS_PER_TRIP: usize = 500;

/// A hit, or a miss and perhaps its fill.
pub type ValueOrFill = (Option<Record<'static>>, Option<Fill>);

/// A fill that has begun. Its lease is renewed until [`Client::end_fills`].
pub struct Fill {
    /// What the caller learned when it began.
    pub start: FillStart,
    key: Vec<u8>,
    ticket: LeaseTicket,
    /// Empty if no server answered. The value cannot be stored then.
    fence: Fence,
    /// Under a later membership record, the key may have left the fenced servers and returned. They missed the writes
    /// in between.
    revision_max: u32,
    extensions: Vec<TtlExtension>,
}

impl Fill {
    /// Its fence, or an empty one if that proves nothing under this membership record.
    fn fence_under(&self, revision: u32) -> Fence {
        if revision > self.revision_max {
            return Fence::new();
        }
        self.fence.clone()
    }

    /// Its extensions. That of a generation key which is newer than the fill is due: no value has extended it yet.
    fn extensions_for(&self, computed: Option<&Computed>) -> Vec<TtlExtension> {
        let mut extensions = self.extensions.clone();
        let Some(computed) = computed.filter(|_| !extensions.is_empty()) else {
            return extensions;
        };

        let stamps = tags::read(&computed.tags).unwrap_or_default().into_iter();
        let new: BTreeSet<_> = stamps
            .filter_map(|(key, timestamp)| (timestamp > self.start.timestamp).then_some(key))
            .collect();
        for extension in &mut extensions {
            extension.is_due |= new.contains(&extension.key);
        }
        extensions
    }
}

/// A fill whose value is ready to be stored.
struct FillWrite<'a> {
    /// The fill's index in its batch.
    index: usize,
    fill: &'a Fill,
    packed: Packed<'a>,
}

/// Identifies the holder of a lease. If it is dropped before its fill has ended, the background tick releases the
/// lease.
struct LeaseTicket {
    shared: Arc<Shared>,
    holder: u64,
}

impl Drop for LeaseTicket {
    fn drop(&mut self) {
        if self.shared.leases.abandon(self.holder) {
            self.shared.request_heartbeat();
        }
    }
}

/// The time of the database snapshot that a value was computed from, if that is older than its fill.
fn snapshot_of(fill: &Fill, computed: Option<&Computed>) -> Option<Timestamp> {
    Some(computed?.timestamp).filter(|&as_of| as_of < fill.start.timestamp)
}

impl<B: Backend> Client<B> {
    fn ticket(&self) -> LeaseTicket {
        LeaseTicket {
            shared: Arc::clone(self.backend.shared()),
            holder: self.backend.transport().ticket(),
        }
    }

    /// Reads a key, and begins to fill it in the same round trip if it has no value and no other process is computing
    /// it. A fleet only reads it. `generation_keys` are read along into the near cache. `None` if the caller must read
    /// the key by itself.
    ///
    /// # Errors
    /// Those of [`Client::get`].
    pub async fn get_or_begin_fill(
        &self,
        key: Key<'_>,
        generation_keys: &[Key<'_>],
    ) -> Result<Option<ValueOrFill>, Error> {
        // A likely hit is not worth a script call.
        if self.is_hit_behind_barrier(key) {
            return Ok(None);
        }
        if !self.backend.decides_on_server() {
            return Box::pin(self.get_with_generation_keys(key, generation_keys)).await;
        }
        if !self.trusts_scripts(&[key]).await? {
            return Ok(None);
        }

        let backend = &self.backend;
        let ticket = self.ticket();
        let holder = ticket.holder;
        let leases = &backend.shared().leases;

        let is_unknown = |&generation_key: &Key<'_>| {
            self.near().is_some_and(|near| near.keeps(generation_key))
                && self.get_near(generation_key, false, true, &mut |_, _| {}).is_none()
        };
        let keys: Vec<_> = std::iter::once(key)
            .chain(generation_keys.iter().copied().filter(is_unknown))
            .collect();

        let time_us = backend.time_us();
        let cleared = backend.last_clear();
        let revision_max = *backend.fenced_revisions().end();
        let mut leased = None;
        let read = async {
            let lease = LeaseRequest::for_fill(key, holder);
            let (reads, outcome) = backend.read_and_claim(&keys, lease).await.unzip();
            leased = outcome;
            reads.unwrap_or_default()
        };
        let read = self.read_through(&keys, read).await.into_iter().next();

        let may_be_granted = leased
            .as_ref()
            .is_none_or(|leased| !leased.is_taken && !leased.fence.is_empty());
        if may_be_granted {
            // From here on, dropping the ticket releases the lease. Without a reply, the server may have granted it
            // too.
            leases.insert(holder, key.bytes(), backend.now_us(), EXCLUSIVE_US_MAX);
        }

        let (Some(read), Some(leased)) = (read, leased) else {
            return Ok(None);
        };
        if let Some(record) = self.current_record(key, read).await? {
            return Ok(Some((Some(record), None)));
        }
        if leased.is_taken {
            return Ok(Some((None, None)));
        }

        // A fence from before a clear that the client has only now learned of is useless.
        if leased.fence.is_empty() || backend.last_clear() != cleared {
            self.release_leases(&[(key, holder)]).await;
            return Ok(Some((None, None)));
        }
        let fill = self.new_fill(key, ticket, leased, time_us, revision_max);
        Ok(Some((None, Some(fill))))
    }

    /// Whether the near cache lacks a generation key that it could serve.
    pub fn lacks_generation_key(&self, key: Key<'_>) -> bool {
        self.backend.shared().settings.read_quorum == Quorum::One
            && self.near().is_some_and(|near| near.keeps(key))
            && self.read_near(key, Usage::Peek, false, &mut |_, _| {}) == NearLookup::Unknown
    }

    /// [`Client::get_or_begin_fill`] on a fleet. A hit needs its generation keys, and so does a miss.
    async fn get_with_generation_keys(
        &self,
        key: Key<'_>,
        generation_keys: &[Key<'_>],
    ) -> Result<Option<ValueOrFill>, Error> {
        let mut keys = vec![key];
        keys.extend(generation_keys.iter().filter(|&&key| self.lacks_generation_key(key)));
        if keys.len() == 1 {
            return Ok(None);
        }

        let read = self.read_many(&keys, None).await?.swap_remove(0);
        Ok(Some((self.current_record(key, read).await?, None)))
    }

    /// Begins to fill keys, with one message per server.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn begin_fills(&self, keys: &[Key<'_>]) -> Result<Vec<Fill>, Error> {
        self.begin_fills_leased_for(keys, EXCLUSIVE_US_MAX).await
    }

    /// Begins fills whose leases end with the first renewal after `exclusive_us`. With 0 they take no lease. Their
    /// fences last until they end.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn begin_fills_leased_for(&self, keys: &[Key<'_>], exclusive_us: u64) -> Result<Vec<Fill>, Error> {
        let backend = &self.backend;
        backend.ready().await?;

        let leases = &backend.shared().leases;
        let mut tickets = Vec::with_capacity(keys.len());
        let mut requests = Vec::with_capacity(keys.len());
        for &key in keys {
            let ticket = self.ticket();
            leases.insert(ticket.holder, key.bytes(), backend.now_us(), exclusive_us);

            let mut request = LeaseRequest::for_fill(key, ticket.holder);
            if exclusive_us == 0 {
                request.ms = 0;
            }
            requests.push(request);
            tickets.push(ticket);
        }

        // Not `next_timestamp`, which may have followed a clock that is ahead: a later remove must have the higher
        // timestamp.
        let time_us = backend.time_us();
        let cleared = backend.last_clear();
        let revision_max = *backend.fenced_revisions().end();
        let mut outcomes = backend.lease(&requests).await;
        if backend.last_clear() != cleared {
            // The fences are from before a clear that the client has only now learned of. A fill that gets a
            // placeholder instead must hold no separate lease, because it will not release one.
            let releases: Vec<_> = requests
                .iter()
                .map(|request| LeaseRequest::release(request.key, request.holder))
                .collect();
            backend.lease(&releases).await;
            outcomes = backend.lease(&requests).await;
        }

        let leases = keys.iter().zip(tickets).zip(outcomes);
        let fills = leases.map(|((&key, ticket), leased)| self.new_fill(key, ticket, leased, time_us, revision_max));
        Ok(fills.collect())
    }

    /// The fill that began at `time_us` with this lease.
    fn new_fill(
        &self,
        key: Key<'_>,
        ticket: LeaseTicket,
        leased: LeaseOutcome,
        time_us: u64,
        revision_max: u32,
    ) -> Fill {
        let backend = &self.backend;

        // A heartbeat may have set back a clock that was hours ahead. Such a result would reject every put.
        let mut time_us = time_us.min(backend.time_us());
        for header in leased.held.into_iter().chain(backend.last_clear()) {
            let earlier = header.version.timestamp;
            if backend.observe_timestamp(earlier) {
                time_us = time_us.max(earlier.get() + 1);
            }
        }

        let timestamp = Timestamp::new(time_us).unwrap_or(Timestamp::MAX);
        // Later writes of this process are newer.
        backend.observe_timestamp(timestamp);

        let start = FillStart {
            is_granted: !leased.is_taken,
            remaining_ttl: self.remaining_ttl_of(key, &leased),
            timestamp,
        };
        Fill {
            start,
            key: key.bytes().to_vec(),
            ticket,
            fence: leased.fence,
            revision_max,
            extensions: Vec::new(),
        }
    }

    /// When the fill's value is stored, gives a generation key the TTL `ttl` if it has less than `min_ttl`.
    pub fn extend_generation_key(&self, fill: &mut Fill, key: Key<'_>, min_ttl: Ttl, ttl: Ttl) {
        let extension = self.extension_for_result(key, min_ttl, ttl);
        fill.extensions.extend(extension);
    }

    /// Stores the values of those fills that have one, and releases all leases. Returns whether each value was stored.
    ///
    /// # Errors
    /// [`Error::Closed`]. Per fill, those of a put.
    pub async fn end_fills(
        &self,
        codec: &ValueCodec,
        mut fills: Vec<(Fill, Option<Computed>)>,
    ) -> Result<Vec<Result<bool, Error>>, Error> {
        if fills
            .iter()
            .any(|(fill, computed)| snapshot_of(fill, computed.as_ref()).is_some())
        {
            Box::pin(self.cancel_outdated_snapshots(&mut fills)).await;
        }
        for (fill, computed) in &mut fills {
            let Some(computed) = computed else { continue };
            computed.lifetime = computed.lifetime.marked_as_result();

            // The key may have a caller's timestamp that is above the clock's. The fence shows that it is unchanged.
            let postdated = fill.fence.iter().filter(|(_, held)| held.is_postdated());
            if let Some(held) = postdated.map(|(_, held)| held.version.timestamp).max() {
                computed.date_above(held, fill.start.timestamp);
            }
        }

        // A value that cannot be packed fails alone. The rest of the batch is still stored.
        let mut results = vec![Ok(false); fills.len()];
        let mut ready = Vec::new();
        for (index, (fill, computed)) in fills.iter().enumerate() {
            let key = Key::new(&fill.key)?;
            let Some(computed) = computed else { continue };

            match self.pack_within_limit(key, computed, codec) {
                Ok(packed) => ready.push(FillWrite { index, fill, packed }),
                Err(error) => results[index] = Err(error),
            }
        }

        if !ready.is_empty() {
            self.backend.ready().await?;
            let revision = *self.backend.fenced_revisions().start();
            let writes: Vec<_> = ready.iter().map(|write| write.packed.write()).collect();
            let extensions = fills
                .iter()
                .flat_map(|(fill, computed)| fill.extensions_for(computed.as_ref()));
            let options = WriteOptions {
                fences: ready.iter().map(|write| write.fill.fence_under(revision)).collect(),
                releases: ready.iter().map(|write| write.fill.ticket.holder).collect(),
                extensions: extensions.collect(),
                ..WriteOptions::of(WriteKind::Fill)
            };

            // No renewal may follow the release.
            for &holder in &options.releases {
                self.backend.shared().leases.remove(holder);
            }

            let stored = self.write_many(&writes, &options).await?;
            for ((sent, write), result) in ready.iter().zip(&writes).zip(stored) {
                results[sent.index] = self.count_write(write, result).map(|outcome| outcome.newest);
            }
        }

        let mut unreleased = Vec::new();
        for (index, (fill, computed)) in fills.iter().enumerate() {
            self.backend.shared().leases.remove(fill.ticket.holder);

            // A caller that only found the lease taken has nothing to release. One that computed anyway may have got it
            // by a renewal.
            let may_hold_lease = fill.start.is_granted || computed.is_some();
            let was_sent = ready.binary_search_by_key(&index, |write| write.index).is_ok();
            if may_hold_lease && !was_sent {
                unreleased.push((Key::new(&fill.key)?, fill.ticket.holder));
            }
        }
        self.release_leases(&unreleased).await;
        Ok(results)
    }

    /// Cancels the fills from database snapshots that their keys' records cannot judge: a tombstone may have expired
    /// before its delete record, have been beyond the budget, or be from before the clock stepped back.
    async fn cancel_outdated_snapshots(&self, fills: &mut [(Fill, Option<Computed>)]) {
        let is_deployment = self.backend.decides_on_server();
        let mut keys = Vec::new();
        let mut unchecked = Vec::new();
        for (fill, computed) in fills {
            let Some(as_of) = snapshot_of(fill, computed.as_ref()) else {
                continue;
            };
            let age_ms = (fill.start.timestamp.get() - as_of.get()) / 1000;

            let is_before_clock_step = fill
                .fence
                .iter()
                .any(|(_, held)| self.backend.is_ahead(held.version.timestamp));
            let has_placeholder = fill.fence.iter().any(|(_, held)| held.is_placeholder());

            if is_deployment && is_before_clock_step {
                fill.fence.clear();
            } else if has_placeholder || is_deployment && age_ms > RECORDED_TOMBSTONE_MS / 2 {
                keys.push(Key::stored(&fill.key));
                unchecked.push((as_of, &mut fill.fence));
            }
        }
        if keys.is_empty() {
            return;
        }

        if !is_deployment {
            // Within the budget, a fleet's tombstones outlive its delete records.
            for ((as_of, fence), replicas) in unchecked.into_iter().zip(self.inspect_overflow_records(&keys).await) {
                let is_later = Replica::newest(&replicas).is_some_and(|record| record.version.timestamp >= as_of);
                if is_later || replicas.iter().all(Replica::is_unknown) {
                    fence.clear();
                }
            }
            return;
        }

        let mut found = histories_for_snapshots(self, &keys)
            .await
            .unwrap_or_default()
            .into_iter();
        for (as_of, fence) in unchecked {
            if found.next().is_none_or(|history| history.beats(as_of, false)) {
                fence.clear();
            }
        }
    }

    fn pack_within_limit<'a>(
        &self,
        key: Key<'a>,
        computed: &'a Computed,
        codec: &ValueCodec,
    ) -> Result<Packed<'a>, Error> {
        let packed = computed.pack(key, codec)?;
        self.check_size(key, packed.write().value_bytes())?;
        Ok(packed)
    }

    /// Releases leases. One that cannot be released expires.
    async fn release_leases(&self, fills: &[(Key<'_>, u64)]) {
        let mut releases = Vec::with_capacity(fills.len());
        for &(key, holder) in fills {
            self.backend.shared().leases.remove(holder);
            releases.push(LeaseRequest::release(key, holder));
        }

        if !releases.is_empty() {
            self.backend.lease(&releases).await;
        }
    }

    /// Renews the leases and fences of long computations, and releases abandoned leases.
    pub(crate) async fn renew_fills(&self) {
        let leases = &self.backend.shared().leases;
        let due = leases.take_due(self.backend.now_us());
        let requests: Vec<_> = due.iter().filter_map(DueLease::request).collect();

        for requests in requests.chunks(RENEWALS_PER_TRIP) {
            self.backend.lease(requests).await;

            // A renewal may have come after the release.
            let ended = requests
                .iter()
                .filter(|request| request.ms > 0 && !leases.contains(request.holder));
            let ended: Vec<_> = ended.map(|request| (request.key, request.holder)).collect();
            self.release_leases(&ended).await;
        }
    }

    /// Takes a key's lease for `ms` milliseconds without a fence, and does not renew it; 0 releases it. Returns whether
    /// `holder` may compute the value, and the current value's TTL in the form of [`FillStart::remaining_ttl`].
    ///
    /// The lease saves work and is not a lock: after a partition or an eviction two holders compute.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn lease_fill(&self, key: Key<'_>, holder: u64, ms: u64) -> Result<(bool, RemainingTtl), Error> {
        self.backend.ready().await?;

        let request = LeaseRequest {
            key,
            holder,
            ms,
            fences: false,
        };
        let leased = self.backend.lease(&[request]).await.pop().unwrap_or_default();
        Ok((!leased.is_taken, self.remaining_ttl_of(key, &leased)))
    }

    fn remaining_ttl_of(&self, key: Key<'_>, leased: &LeaseOutcome) -> RemainingTtl {
        let now_ms = self.backend.now_ms();
        let Some(held) = leased.held.filter(|held| !held.is_miss_at(now_ms)) else {
            return RemainingTtl::Missing;
        };

        // The previous holder has stored a value, and its invalidation may still be on the way. The caller reads again
        // now, and must not get a cached miss.
        self.invalidate(key);
        RemainingTtl::of_value(held.version.lifetime, now_ms)
    }
}
