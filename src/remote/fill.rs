//! The fills of `get_or_compute` on servers: owns their keys and values, and counts them. The protocol is in `client/fill.rs`.

use std::sync::Arc;

use super::backend::Backend;
use super::backend::leases::Guard;
use super::engine::Servers;
use super::protocol::transport::Transport;
use crate::model::error::Error;
use crate::model::key::Key;
use crate::model::version::Timestamp;
use crate::store::fill::{Computed, FillStart};
use crate::values::{Packed, ValueCodec};

/// A fill that has begun. If it is dropped before it has ended, the background thread releases its lease.
pub struct ServerFill {
    servers: Arc<Servers>,
    key: Vec<u8>,
    holder: u64,
    guard: Guard,
    is_granted: bool,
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
        let new = |key| ServerFill {
            servers: Arc::clone(&self),
            key,
            holder: self.backend().transport().ticket(),
            guard: Guard::new(),
            is_granted: false,
        };
        let fills: Vec<_> = keys.into_iter().map(new).collect();
        let begun = self.client.begin_fills(&holders(fills.iter())?).await?;
        let started = fills.into_iter().zip(begun).map(|(mut fill, begun)| {
            (fill.guard, fill.is_granted) = (begun.guard, begun.is_granted);
            (fill, FillStart { is_granted: begun.is_granted, time_left: begun.time_left, timestamp: begun.timestamp })
        });
        Ok(started.collect())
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
            for ((index, write), result) in
                indexes.into_iter().zip(&writes).zip(self.client.store_fills(&writes, guards).await?)
            {
                results[index] = self.count_write(write, result).map(|outcome| outcome.newest);
            }
        }
        // A caller that only found the lease taken has nothing to release. One that computed anyway may have got it by a renewal.
        fills.iter().for_each(|(fill, _)| self.backend().shared().leases.remove(fill.holder));
        let holding = fills.iter().filter(|(fill, computed)| fill.is_granted || computed.is_some());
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
