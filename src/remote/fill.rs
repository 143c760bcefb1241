//! The fills of `get_or_compute` on servers: owns their keys and values, and counts them. The protocol is in `client/fill.rs`.

use std::sync::Arc;

use super::backend::leases::{Extension, Guard, LeaseRequest};
use super::backend::{Backend, WriteOptions};
use super::engine::Servers;
use super::protocol::record::Record;
use super::protocol::request::FILL_LEASE_MS;
use super::protocol::transport::Transport;
use crate::model::error::Error;
use crate::model::key::Key;
use crate::model::known::Known;
use crate::model::lifetime::Ttl;
use crate::model::version::Timestamp;
use crate::store::fill::{Computed, FillStart};
use crate::values::{Packed, ValueCodec};

/// A hit, or a miss and perhaps its fill.
pub type ValueOrFill = (Option<Record<'static>>, Option<(ServerFill, FillStart)>);

/// A fill that has begun. If it is dropped before it has ended, the background thread releases its lease.
pub struct ServerFill {
    servers: Arc<Servers>,
    key: Vec<u8>,
    holder: u64,
    guard: Guard,
    is_granted: bool,
    extensions: Vec<Extension>,
}

impl ServerFill {
    fn new(servers: &Arc<Servers>, key: Vec<u8>) -> Self {
        let (servers, holder) = (Arc::clone(servers), servers.backend().transport().ticket());
        Self { servers, key, holder, guard: Guard::new(), is_granted: false, extensions: Vec::new() }
    }

    /// When the value is stored, gives a marker the TTL `ttl` if it has less than `least`. Returns false if the caller must do that.
    pub fn extend_marker(&mut self, key: Key<'_>, least: Ttl, ttl: Ttl) -> bool {
        let (before_ms, mut known) = (self.servers.lifetime_from_now(least).expires_at_ms(), Known::Nothing);
        self.servers.read_near(key, false, false, &mut |read, _| known = read.known);
        if known.version().is_some_and(|version| version.lifetime.expires_at_ms() >= before_ms) {
            return true;
        }
        let lifetime = self.servers.lifetime_from_now(ttl);
        self.extensions.push(Extension { key: key.bytes().to_vec(), before_ms, lifetime });
        self.servers.backend().decides_on_server()
    }
}

impl Drop for ServerFill {
    fn drop(&mut self) {
        let shared = self.servers.backend().shared();
        if shared.leases.abandon(self.holder) {
            shared.request_heartbeat();
        }
    }
}

fn holders<'f>(fills: impl Iterator<Item = &'f ServerFill>) -> Result<Vec<(Key<'f>, u64)>, Error> {
    fills.map(|fill| Ok((Key::new(&fill.key)?, fill.holder))).collect()
}

impl Servers {
    /// Begins to fill keys, with one message per server.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn begin_fills(self: Arc<Self>, keys: Vec<Vec<u8>>) -> Result<Vec<(ServerFill, FillStart)>, Error> {
        let fills: Vec<_> = keys.into_iter().map(|key| ServerFill::new(&self, key)).collect();
        let begun = self.client.begin_fills(&holders(fills.iter())?).await?;
        let started = fills.into_iter().zip(begun).map(|(mut fill, begun)| {
            (fill.guard, fill.is_granted) = (begun.guard, begun.is_granted);
            (fill, FillStart { is_granted: begun.is_granted, time_left: begun.time_left, timestamp: begun.timestamp })
        });
        Ok(started.collect())
    }

    /// Reads a key, and begins to fill it in the same round trip if it has no value and no other process is computing it.
    /// `markers` are read along into the near cache. `None` if the caller must read the key by itself.
    ///
    /// # Errors
    /// Those of [`Servers::get`].
    pub async fn get_or_begin_fill(
        self: Arc<Self>,
        key: Vec<u8>,
        markers: Vec<Vec<u8>>,
    ) -> Result<Option<ValueOrFill>, Error> {
        let Some(deployment) = self.client.deployment_without_doubts().await? else { return Ok(None) };
        let mut fill = ServerFill::new(&self, key.clone());
        let holder = fill.holder;
        let (key, leases) = (Key::new(&key)?, &self.backend().shared().leases);
        let is_unknown = |&marker: &Key<'_>| {
            self.client.near().is_some() && self.read_near(marker, false, true, &mut |_, _| {}).is_none()
        };
        let markers = markers.iter().filter_map(|marker| Key::new(marker).ok()).filter(is_unknown);
        let keys: Vec<_> = std::iter::once(key).chain(markers).collect();
        let (time_us, cleared, mut leased) = (deployment.time_us(), deployment.last_clear(), None);
        let read = async {
            let lease = LeaseRequest { key, holder, ms: FILL_LEASE_MS, guards: true };
            let (reads, of_key) = deployment.read_and_claim(&keys, lease).await.unzip();
            leased = of_key;
            reads.unwrap_or_default()
        };
        let read = self.client.read_through(&keys, read).await.into_iter().next();
        if leased.as_ref().is_none_or(|leased| !leased.is_taken && !leased.guard.is_empty()) {
            // From here on, dropping the fill releases the lease. Without a reply, the server may have granted it too.
            leases.insert(holder, key.bytes(), deployment.now_us());
        }
        let (Some(read), Some(leased)) = (read, leased) else { return Ok(None) };
        if let Some(record) = self.current_record(key, read).await? {
            return Ok(Some((Some(record), None)));
        }
        if leased.is_taken {
            return Ok(Some((None, None)));
        }
        // A guard from before a clear that the client has only now learned of is useless.
        if leased.guard.is_empty() || deployment.last_clear() != cleared {
            self.client.end_fills(&[(key, holder)]).await;
            return Ok(Some((None, None)));
        }
        let begun = self.client.begun(key, leased, time_us);
        (fill.guard, fill.is_granted) = (begun.guard, true);
        let start = FillStart { is_granted: true, time_left: begun.time_left, timestamp: begun.timestamp };
        Ok(Some((None, Some((fill, start)))))
    }

    /// Stores the values of those fills that have one, and releases all leases. Returns whether each value was stored.
    ///
    /// # Errors
    /// [`Error::Closed`]. Per fill, those of a put.
    pub async fn end_fills(
        self: Arc<Self>,
        codec: Arc<ValueCodec>,
        fills: Vec<(ServerFill, Option<Computed>)>,
    ) -> Result<Vec<Result<bool, Error>>, Error> {
        let (mut results, mut packed, mut guards, mut indexes) =
            (vec![Ok(false); fills.len()], Vec::new(), Vec::new(), Vec::new());
        for (index, (fill, computed)) in fills.iter().enumerate() {
            let (key, Some(computed)) = (Key::new(&fill.key)?, computed) else { continue };
            match computed
                .pack(key, &codec)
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
            let releases = indexes.iter().map(|&index| fills[index].0.holder).collect();
            let extensions = fills.iter().flat_map(|(fill, _)| fill.extensions.iter().cloned()).collect();
            let options = WriteOptions { guards, releases, extensions, ..WriteOptions::default() };
            let stored = self.client.store_and_end_fills(&writes, options).await?;
            for ((&index, write), result) in indexes.iter().zip(&writes).zip(stored) {
                results[index] = self.count_write(write, result).map(|outcome| outcome.newest);
            }
        }
        // A caller that only found the lease taken has nothing to release. One that computed anyway may have got it by a renewal.
        fills.iter().for_each(|(fill, _)| self.backend().shared().leases.remove(fill.holder));
        let unstored = fills.iter().enumerate().filter(|(index, _)| indexes.binary_search(index).is_err());
        let holding = unstored.map(|(_, of)| of).filter(|(fill, computed)| fill.is_granted || computed.is_some());
        self.client.end_fills(&holders(holding.map(|(fill, _)| fill))?).await;
        Ok(results)
    }

    /// Removes a key as soon as its server can be reached, unless it has the timestamp `known` or is written after this call.
    pub fn remove_later_unless(&self, key: Key<'_>, known: Option<Timestamp>) {
        self.client.remove_later_unless(key, known);
    }

    /// Invalidates what a put or remove that was not sent would have replaced. `None` stands for the clock's timestamp.
    pub fn invalidate_later(&self, key: Key<'_>, timestamp: Option<Timestamp>, is_put: bool) {
        let stamp = timestamp.unwrap_or_else(|| crate::store::Store::now(self));
        self.client.invalidate_later(key, stamp, timestamp.is_none(), is_put);
    }
}
