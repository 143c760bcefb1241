//! An `add` that expires while it waits for a stalled server.
//!
//! The expiry time is part of the signed record, so it is fixed before the request is sent. Callers use `add` as a lock,
//! and one that has expired on arrival would let the next caller take it too. So it is sent once more, with a new
//! expiry time. `locks.rs` does the same for a lock.

use super::Client;
use super::edits::{EditOp, EditResult};
use crate::backend::Backend;
use dcc_core::model::config::Quorum;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::{Lifetime, Ttl};
use dcc_core::model::write::Write;
use dcc_core::store::guarded_set::{Verdict, put_after_misses};
use dcc_core::store::retry::Written;
use dcc_core::values::ValueCodec;

/// The shortest wait that counts as a stall. If a TTL is shorter than the usual round trips, another try would not help.
const STALL_MIN_US: u64 = 250_000;

impl<B: Backend> Client<B> {
    /// [`Client::read_and_apply`], which repeats the `add` of one key if that has expired in a stall.
    ///
    /// # Errors
    /// Those of a write.
    pub async fn edit(
        &self,
        codec: &ValueCodec,
        keys: &[Key<'_>],
        operation: &EditOp,
    ) -> Result<Option<Vec<EditResult>>, Error> {
        let began_us = self.backend.now_us();
        let results = self.read_and_apply(codec, keys, operation).await?;

        if let (EditOp::Add(..), Some([result])) = (operation, results.as_deref())
            && result.is_done
            && self.has_expired_in_stall(result.lifetime, began_us)
        {
            return Box::pin(self.read_and_apply(codec, keys, operation)).await;
        }
        Ok(results)
    }

    /// [`Client::put`] for an `add`. One without a timestamp is repeated if it has expired in a stall.
    ///
    /// # Errors
    /// Those of a put.
    pub async fn add(
        &self,
        codec: &ValueCodec,
        add: Write<'_>,
        ttl: Ttl,
        quorum: Option<Quorum>,
    ) -> Result<Written, Error> {
        let began_us = self.backend.now_us();
        let (attempt, reason) = self.put(codec, add, &[], quorum).await?;
        let may_repeat = add.by_clock && attempt.outcome.newest;
        if !may_repeat || !self.has_expired_in_stall(add.version.lifetime, began_us) {
            return Ok((attempt, reason));
        }

        let mut add = self.dated_now(add);
        add.version.lifetime = self.lifetime_from_now(ttl);
        self.put(codec, add, &[], quorum).await
    }

    /// [`put_after_misses`] for one `add`. Its second try still loses to a delete since the miss.
    ///
    /// # Errors
    /// Those of [`put_after_misses`].
    pub async fn add_after_miss(
        &self,
        codec: &ValueCodec,
        mut add: Write<'_>,
        ttl: Ttl,
    ) -> Result<Vec<Verdict>, Error> {
        let began_us = self.backend.now_us();
        let verdicts = put_after_misses(self, codec, &[add]).await?;
        if verdicts != [Verdict::Stored] || !self.has_expired_in_stall(add.version.lifetime, began_us) {
            return Ok(verdicts);
        }

        add.version.lifetime = self.lifetime_from_now(ttl);
        put_after_misses(self, codec, &[add]).await
    }

    /// Whether a call has waited for a stall. `began_us` is by this process's clock.
    pub(super) fn has_stalled_since(&self, began_us: u64) -> bool {
        self.backend.now_us().saturating_sub(began_us) >= STALL_MIN_US
    }

    fn has_expired_in_stall(&self, lifetime: Lifetime, began_us: u64) -> bool {
        self.has_stalled_since(began_us) && lifetime.is_expired(self.backend.now_ms())
    }
}
