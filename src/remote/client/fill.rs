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

use std::time::Duration;

use super::Client;
use crate::model::error::Error;
use crate::model::key::Key;
use crate::model::version::Timestamp;
use crate::model::write::Write;
use crate::remote::backend::leases::{Guard, LeaseRequest, Leased};
use crate::remote::backend::{Backend, WriteOptions, WriteOutcome};
use crate::remote::protocol::request::FILL_LEASE_MS;

/// A fill that has begun.
#[derive(Clone, Debug)]
pub struct Begun {
    /// No other process is computing this key, as far as the servers can tell.
    pub is_granted: bool,
    /// The TTL of the key's current value: `Some(None)` if it never expires, `None` if there is no value.
    pub time_left: Option<Option<Duration>>,
    /// The timestamp for the value.
    pub timestamp: Timestamp,
    /// Empty if no server answered. The value cannot be stored then.
    pub guard: Guard,
}

impl<B: Backend> Client<B> {
    /// Begins to fill keys, each under its holder's ticket. The leases are renewed until [`Client::end_fills`].
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn begin_fills(&self, fills: &[(Key<'_>, u64)]) -> Result<Vec<Begun>, Error> {
        let backend = &self.backend;
        backend.ready().await?;
        fills.iter().for_each(|(key, holder)| backend.shared().leases.insert(*holder, key.bytes(), backend.now_us()));
        let request = |&(key, holder)| LeaseRequest { key, holder, ms: FILL_LEASE_MS, guards: true };
        let requests: Vec<_> = fills.iter().map(request).collect();
        // Not `stamp`, which may have followed a clock that is ahead: a later remove must have the higher timestamp.
        let (time_us, cleared) = (backend.time_us(), backend.last_clear());
        let mut all = backend.lease(&requests).await;
        if backend.last_clear() != cleared {
            // The guards are from before a clear that the client has only now learned of.
            all = backend.lease(&requests).await;
        }
        Ok(fills.iter().zip(all).map(|(&(key, _), leased)| self.begun(key, leased, time_us)).collect())
    }

    /// The fill that began at `time_us` with this lease.
    pub(in crate::remote) fn begun(&self, key: Key<'_>, leased: Leased, time_us: u64) -> Begun {
        let backend = &self.backend;
        let before = leased.held.into_iter().chain(backend.last_clear()).map(|header| header.version.timestamp);
        let time_us = before.filter(|&before| backend.follows(before)).fold(time_us, |us, of| us.max(of.get() + 1));
        let timestamp = Timestamp::new(time_us).unwrap_or(Timestamp::MAX);
        // Later writes of this process are newer.
        backend.follows(timestamp);
        Begun {
            is_granted: !leased.is_taken,
            time_left: self.time_left_of(key, &leased),
            timestamp,
            guard: leased.guard,
        }
    }

    /// Stores computed values, each only if its guard holds.
    ///
    /// # Errors
    /// Those of [`Client::write_many`].
    pub async fn store_fills(
        &self,
        writes: &[Write<'_>],
        guards: Vec<Guard>,
    ) -> Result<Vec<Result<WriteOutcome, Error>>, Error> {
        self.write_many(writes, &WriteOptions { guards, ..WriteOptions::default() }).await
    }

    /// [`Client::store_fills`] and [`Client::end_fills`] with the guards and releases of `options`, in one round trip where the backend can do that.
    ///
    /// # Errors
    /// Those of [`Client::write_many`].
    pub async fn store_and_end_fills(
        &self,
        writes: &[Write<'_>],
        options: WriteOptions,
    ) -> Result<Vec<Result<WriteOutcome, Error>>, Error> {
        self.backend.ready().await?;
        if self.backend.decides_on_server() {
            options.releases.iter().for_each(|&holder| self.backend.shared().leases.remove(holder));
            return self.write_many(writes, &options).await;
        }
        let stored = self.store_fills(writes, options.guards).await;
        self.end_fills(&writes.iter().map(|write| write.key).zip(options.releases).collect::<Vec<_>>()).await;
        stored
    }

    /// Releases leases. One that cannot be released expires.
    pub async fn end_fills(&self, fills: &[(Key<'_>, u64)]) {
        fills.iter().for_each(|&(_, holder)| self.backend.shared().leases.remove(holder));
        let releases: Vec<_> =
            fills.iter().map(|&(key, holder)| LeaseRequest { key, holder, ms: 0, guards: false }).collect();
        if !releases.is_empty() {
            self.backend.lease(&releases).await;
        }
    }

    /// Renews the leases and guards of long computations, and releases abandoned leases.
    pub async fn renew_fills(&self) {
        let leases = &self.backend.shared().leases;
        let due = leases.take_due(self.backend.now_us());
        let requests = due.iter().filter_map(|(key, holder, ms, guards)| {
            Some(LeaseRequest { key: Key::new(key).ok()?, holder: *holder, ms: *ms, guards: *guards })
        });
        let requests: Vec<_> = requests.collect();
        if requests.is_empty() {
            return;
        }
        self.backend.lease(&requests).await;
        // A renewal may have come after the release.
        let ended = requests.iter().filter(|request| request.ms > 0 && !leases.contains(request.holder));
        self.end_fills(&ended.map(|request| (request.key, request.holder)).collect::<Vec<_>>()).await;
    }

    /// Takes a key's lease for `ms` milliseconds without a guard, and does not renew it; 0 releases it. Returns whether `holder`
    /// may compute the value, and the current value's TTL in the form of [`Begun::time_left`].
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
        let leased =
            self.backend.lease(&[LeaseRequest { key, holder, ms, guards: false }]).await.pop().unwrap_or_default();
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
