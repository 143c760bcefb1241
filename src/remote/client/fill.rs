//! Guarded fills: a computed value is stored only if nothing has happened to its key since the computation began. After the
//! leases in Nishtala et al., "Scaling Memcache at Facebook", 2013.
//!
//! ```text
//!   begin   take the lease  ->  read the key's header; a missing key gets a placeholder
//!   end     put the value if the key still has that header  ->  release the lease
//! ```
//!
//! Invariant: a put, a remove, a clear or an eviction in between makes the fill fail. No clock decides, and no tombstone has to
//! survive.

use std::sync::Arc;
use std::time::Duration;

use super::Client;
use crate::backend::leases::{Extension, Guard, LeaseRequest, Leased};
use crate::backend::{Backend, Shared, WriteOptions, WriteOutcome};
use crate::protocol::record::Record;
use crate::protocol::request::FILL_LEASE_MS;
use crate::protocol::transport::Transport;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::known::Known;
use dcc_core::model::lifetime::Ttl;
use dcc_core::model::version::Timestamp;
use dcc_core::model::write::Write;
use dcc_core::store::fill::{Computed, FillStart};
use dcc_core::values::{Packed, ValueCodec};

/// Each renewal is a script call, and a round trip must end well within the timeout.
const RENEWALS_PER_TRIP: usize = 500;

/// A hit, or a miss and perhaps its fill.
pub type ValueOrFill = (Option<Record<'static>>, Option<Fill>);

/// A fill that has begun. Its lease is renewed until [`Client::end_fills`].
pub struct Fill {
    /// What the caller learned when it began.
    pub start: FillStart,
    key: Vec<u8>,
    ticket: Ticket,
    /// Empty if no server answered. The value cannot be stored then.
    guard: Guard,
    extensions: Vec<Extension>,
}

/// Identifies the holder of a lease. If it is dropped before its fill has ended, the background tick releases the lease.
struct Ticket {
    shared: Arc<Shared>,
    holder: u64,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.shared.leases.abandon(self.holder) {
            self.shared.request_heartbeat();
        }
    }
}

impl<B: Backend> Client<B> {
    fn ticket(&self) -> Ticket {
        Ticket {
            shared: Arc::clone(self.backend.shared()),
            holder: self.backend.transport().ticket(),
        }
    }

    /// Reads a key, and begins to fill it in the same round trip if it has no value and no other process is computing it.
    /// `markers` are read along into the near cache. `None` if the caller must read the key by itself.
    ///
    /// # Errors
    /// Those of [`Client::get`].
    pub async fn get_or_begin_fill(&self, key: Key<'_>, markers: &[Key<'_>]) -> Result<Option<ValueOrFill>, Error> {
        if !self.trusts_scripts(&[key]).await? {
            return Ok(None);
        }
        let backend = &self.backend;
        let ticket = self.ticket();
        let holder = ticket.holder;
        let leases = &backend.shared().leases;
        let is_unknown = |&marker: &Key<'_>| {
            self.near().is_some_and(|near| near.keeps(marker))
                && self.get_near(marker, false, true, &mut |_, _| {}).is_none()
        };
        let keys: Vec<_> = std::iter::once(key)
            .chain(markers.iter().copied().filter(is_unknown))
            .collect();
        let time_us = backend.time_us();
        let cleared = backend.last_clear();
        let mut leased = None;
        let read = async {
            let lease = LeaseRequest {
                key,
                holder,
                ms: FILL_LEASE_MS,
                guards: true,
            };
            let (reads, of_key) = backend.read_and_claim(&keys, lease).await.unzip();
            leased = of_key;
            reads.unwrap_or_default()
        };
        let read = self.read_through(&keys, read).await.into_iter().next();
        if leased
            .as_ref()
            .is_none_or(|leased| !leased.is_taken && !leased.guard.is_empty())
        {
            // From here on, dropping the ticket releases the lease. Without a reply, the server may have granted it too.
            leases.insert(holder, key.bytes(), backend.now_us());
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
        // A guard from before a clear that the client has only now learned of is useless.
        if leased.guard.is_empty() || backend.last_clear() != cleared {
            self.release_leases(&[(key, holder)]).await;
            return Ok(Some((None, None)));
        }
        Ok(Some((None, Some(self.begun(key, ticket, leased, time_us)))))
    }

    /// Begins to fill keys, with one message per server.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn begin_fills(&self, keys: &[Key<'_>]) -> Result<Vec<Fill>, Error> {
        let backend = &self.backend;
        backend.ready().await?;
        let mut tickets = Vec::with_capacity(keys.len());
        let mut requests = Vec::with_capacity(keys.len());
        for &key in keys {
            let ticket = self.ticket();
            backend
                .shared()
                .leases
                .insert(ticket.holder, key.bytes(), backend.now_us());
            requests.push(LeaseRequest {
                key,
                holder: ticket.holder,
                ms: FILL_LEASE_MS,
                guards: true,
            });
            tickets.push(ticket);
        }
        // Not `stamp`, which may have followed a clock that is ahead: a later remove must have the higher timestamp.
        let time_us = backend.time_us();
        let cleared = backend.last_clear();
        let mut all = backend.lease(&requests).await;
        if backend.last_clear() != cleared {
            // The guards are from before a clear that the client has only now learned of. A fill that gets a placeholder
            // instead must hold no separate lease, because it will not release one.
            let releases: Vec<_> = requests
                .iter()
                .map(|&of| LeaseRequest {
                    ms: 0,
                    guards: false,
                    ..of
                })
                .collect();
            backend.lease(&releases).await;
            all = backend.lease(&requests).await;
        }
        let all = keys.iter().zip(tickets).zip(all);
        Ok(all
            .map(|((&key, ticket), leased)| self.begun(key, ticket, leased, time_us))
            .collect())
    }

    /// The fill that began at `time_us` with this lease.
    fn begun(&self, key: Key<'_>, ticket: Ticket, leased: Leased, time_us: u64) -> Fill {
        let backend = &self.backend;
        // A heartbeat may have set back a clock that was hours ahead. Such a result would reject every put.
        let time_us = time_us.min(backend.time_us());
        let before = leased
            .held
            .into_iter()
            .chain(backend.last_clear())
            .map(|header| header.version.timestamp);
        let time_us = before
            .filter(|&before| backend.follows(before))
            .fold(time_us, |us, of| us.max(of.get() + 1));
        let timestamp = Timestamp::new(time_us).unwrap_or(Timestamp::MAX);
        // Later writes of this process are newer.
        backend.follows(timestamp);
        let start = FillStart {
            is_granted: !leased.is_taken,
            time_left: self.time_left_of(key, &leased),
            timestamp,
        };
        Fill {
            start,
            key: key.bytes().to_vec(),
            ticket,
            guard: leased.guard,
            extensions: Vec::new(),
        }
    }

    /// When the fill's value is stored, gives a marker the TTL `ttl` if it has less than `least`. Returns false if the caller must do that.
    pub fn extend_marker(&self, fill: &mut Fill, key: Key<'_>, least: Ttl, ttl: Ttl) -> bool {
        let before_ms = self.lifetime_from_now(least).expires_at_ms();
        let mut known = Known::Nothing;
        self.get_near(key, false, false, &mut |read, _| known = read.known);
        if known
            .version()
            .is_some_and(|version| version.lifetime.expires_at_ms() >= before_ms)
        {
            return true;
        }
        let lifetime = self.lifetime_from_now(ttl);
        fill.extensions.push(Extension {
            key: key.bytes().to_vec(),
            before_ms,
            lifetime,
        });
        self.backend.decides_on_server()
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
        for computed in fills.iter_mut().filter_map(|(_, computed)| computed.as_mut()) {
            computed.lifetime = computed.lifetime.of_result();
        }
        let mut results = vec![Ok(false); fills.len()];
        let mut packed = Vec::new();
        let mut guards = Vec::new();
        let mut indexes = Vec::new();
        for (index, (fill, computed)) in fills.iter().enumerate() {
            let (key, Some(computed)) = (Key::new(&fill.key)?, computed) else {
                continue;
            };
            match computed
                .pack(key, codec)
                .and_then(|one| self.check_size(key, one.write().value_bytes()).map(|_| one))
            {
                Ok(one) => {
                    packed.push(one);
                    guards.push(fill.guard.clone());
                    indexes.push(index);
                }
                Err(error) => results[index] = Err(error),
            }
        }
        let writes: Vec<_> = packed.iter().map(Packed::write).collect();
        if !writes.is_empty() {
            let releases = indexes.iter().map(|&index| fills[index].0.ticket.holder).collect();
            let extensions = fills
                .iter()
                .flat_map(|(fill, _)| fill.extensions.iter().cloned())
                .collect();
            let options = WriteOptions {
                guards,
                releases,
                extensions,
                ..WriteOptions::default()
            };
            let stored = self.store_and_release(&writes, options).await?;
            for ((&index, write), result) in indexes.iter().zip(&writes).zip(stored) {
                results[index] = self.count_write(write, result).map(|outcome| outcome.newest);
            }
        }
        // A caller that only found the lease taken has nothing to release. One that computed anyway may have got it by a renewal.
        fills
            .iter()
            .for_each(|(fill, _)| self.backend.shared().leases.remove(fill.ticket.holder));
        let unstored = fills
            .iter()
            .enumerate()
            .filter(|(index, _)| indexes.binary_search(index).is_err());
        let holding = unstored
            .map(|(_, of)| of)
            .filter(|(fill, computed)| fill.start.is_granted || computed.is_some());
        let leases = holding.map(|(fill, _)| Ok((Key::new(&fill.key)?, fill.ticket.holder)));
        let leases = leases.collect::<Result<Vec<_>, Error>>()?;
        self.release_leases(&leases).await;
        Ok(results)
    }

    /// Stores values whose guards hold, and releases their leases: in one round trip where the backend can do that.
    async fn store_and_release(
        &self,
        writes: &[Write<'_>],
        options: WriteOptions,
    ) -> Result<Vec<Result<WriteOutcome, Error>>, Error> {
        self.backend.ready().await?;
        if self.backend.decides_on_server() {
            options
                .releases
                .iter()
                .for_each(|&holder| self.backend.shared().leases.remove(holder));
            return self.write_many(writes, &options).await;
        }
        let stored = self
            .write_many(
                writes,
                &WriteOptions {
                    guards: options.guards,
                    ..WriteOptions::default()
                },
            )
            .await;
        self.release_leases(
            &writes
                .iter()
                .map(|write| write.key)
                .zip(options.releases)
                .collect::<Vec<_>>(),
        )
        .await;
        stored
    }

    /// Releases leases. One that cannot be released expires.
    async fn release_leases(&self, fills: &[(Key<'_>, u64)]) {
        fills
            .iter()
            .for_each(|&(_, holder)| self.backend.shared().leases.remove(holder));
        let releases: Vec<_> = fills
            .iter()
            .map(|&(key, holder)| LeaseRequest {
                key,
                holder,
                ms: 0,
                guards: false,
            })
            .collect();
        if !releases.is_empty() {
            self.backend.lease(&releases).await;
        }
    }

    /// Renews the leases and guards of long computations, and releases abandoned leases.
    pub async fn renew_fills(&self) {
        let leases = &self.backend.shared().leases;
        let due = leases.take_due(self.backend.now_us());
        let requests = due.iter().filter_map(|(key, holder, ms, guards)| {
            Some(LeaseRequest {
                key: Key::new(key).ok()?,
                holder: *holder,
                ms: *ms,
                guards: *guards,
            })
        });
        let requests: Vec<_> = requests.collect();
        for requests in requests.chunks(RENEWALS_PER_TRIP) {
            self.backend.lease(requests).await;
            // A renewal may have come after the release.
            let ended = requests
                .iter()
                .filter(|request| request.ms > 0 && !leases.contains(request.holder));
            self.release_leases(&ended.map(|request| (request.key, request.holder)).collect::<Vec<_>>())
                .await;
        }
    }

    /// Takes a key's lease for `ms` milliseconds without a guard, and does not renew it; 0 releases it. Returns whether `holder`
    /// may compute the value, and the current value's TTL in the form of [`FillStart::time_left`].
    ///
    /// The lease saves work and is not a lock: after a partition or an eviction two holders compute.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn lease_fill(
        &self,
        key: Key<'_>,
        holder: u64,
        ms: u64,
    ) -> Result<(bool, Option<Option<Duration>>), Error> {
        self.backend.ready().await?;
        let leased = self
            .backend
            .lease(&[LeaseRequest {
                key,
                holder,
                ms,
                guards: false,
            }])
            .await
            .pop()
            .unwrap_or_default();
        Ok((!leased.is_taken, self.time_left_of(key, &leased)))
    }

    fn time_left_of(&self, key: Key<'_>, leased: &Leased) -> Option<Option<Duration>> {
        let now_ms = self.backend.now_ms();
        let held = leased.held.filter(|held| !held.is_over(now_ms))?;
        // The previous holder has stored a value, and its invalidation may still be on the way. The caller reads again now, and
        // must not get a cached miss.
        self.invalidate(key);
        Some(held.version.lifetime.left(now_ms))
    }
}
