//! A fleet's forms of the writes that also return the previous value (`edits.rs`). The value comes with a round trip that
//! the write takes anyway.
//!
//! ```text
//!   add      read the value and the other replicas' headers  ->  decide  ->  copy
//!   delete   write the delete record  ->  read and remove on the replica that decides  ->  copy the tombstone
//! ```

use super::edits::{EditOp, EditResult};
use super::{Client, single};
use crate::backend::{Backend, Fetch, Lookup, PendingDependents, WriteKind, WriteOptions};
use crate::protocol::record::Record;
use dcc_core::model::error::Error;
use dcc_core::model::generation_key::is_generation_key;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::{Lifetime, Ttl};
use dcc_core::model::value::Value;
use dcc_core::model::write::{Condition, Write};
use dcc_core::store::guarded_set::Deletion;
use dcc_core::values::ValueCodec;

impl<B: Backend> Client<B> {
    /// [`Client::read_and_apply`] for a fleet. `None` unless it adds or deletes one key.
    pub(super) async fn apply_on_fleet(
        &self,
        codec: &ValueCodec,
        keys: &[Key<'_>],
        operation: &EditOp,
    ) -> Result<Option<Vec<EditResult>>, Error> {
        let [key] = *keys else { return Ok(None) };
        self.backend.ready().await?;
        if self.is_recovering() || is_generation_key(key.bytes()) {
            return Ok(None);
        }

        let result = match operation {
            EditOp::Add(bytes, form, ttl) => self.add_on_fleet(codec, key, Value::stored(bytes, *form), *ttl).await?,
            EditOp::Delete { deletions, reads, .. } => self.delete_on_fleet(key, deletions, *reads).await?,
            EditOp::Touch(_) => return Ok(None),
        };
        Ok(Some(vec![result]))
    }

    /// The record on which an `add` to a fleet must fail. The replica that decides may have evicted it.
    pub(super) async fn find_present(&self, key: Key<'_>, fetch: Fetch) -> Result<Option<Record<'static>>, Error> {
        if self.backend.decides_on_server() {
            return Ok(None);
        }
        let Lookup::Hit(record) = self.look_up(key, fetch).await? else {
            return Ok(None);
        };

        // The caller's next read must find that value, not a cached miss.
        self.invalidate(key);
        Ok(Some(record))
    }

    async fn add_on_fleet(
        &self,
        codec: &ValueCodec,
        key: Key<'_>,
        value: Value<'_>,
        ttl: Ttl,
    ) -> Result<EditResult, Error> {
        let timestamp = self.backend.next_timestamp();
        let put = Write::put_expiring(key, timestamp, value, self.lifetime_from_now(ttl));
        let put = self.tombstones().marked_as_added(put.by_clock(true));
        let packed = codec.pack(put.only(Condition::IfAbsent))?;
        self.check_size(key, packed.write().value_bytes())?;

        let mut present = self.find_present(key, Fetch::PresentValue).await?;
        let mut is_done = false;
        if present.is_none() {
            is_done = self.send_one(packed.write(), None).await?.newest;
            if !is_done {
                present = self.find_present(key, Fetch::PresentValue).await?;
            }
        }

        let before = match present.filter(|record| !record.value.is_empty()) {
            Some(record) => self.unless_invalidated(key, record, None).await,
            None => None,
        };
        Ok(EditResult {
            is_done,
            written: is_done.then_some(timestamp),
            lifetime: put.version.lifetime,
            before,
        })
    }

    async fn delete_on_fleet(&self, key: Key<'_>, deletions: &[Deletion], reads: bool) -> Result<EditResult, Error> {
        // The record comes first: a set that sees a refill of the key must also find the record.
        if !deletions.is_empty() {
            self.record_deletes(&[key], deletions).await?;
        }

        let timestamp = self.backend.next_timestamp();
        let remove = Write::remove(key, timestamp).by_clock(true);
        let options = WriteOptions {
            reads_removed: reads,
            ..WriteOptions::of(WriteKind::Delete)
        };
        let mut report = PendingDependents::default();
        let written = self.write_and_report(&[remove], &options, &mut report).await;
        let outcome = self.count_write(&remove, written.and_then(single))?;

        let is_done = outcome.newest && outcome.was_live;
        let now_ms = self.backend.now_ms();
        let removed = report.removed.filter(|record| !record.header.is_miss_at(now_ms));
        let written = (is_done && removed.is_none()).then_some(timestamp);
        let before = match removed {
            Some(record) => self.unless_invalidated(key, record, None).await,
            None => None,
        };
        Ok(EditResult {
            is_done,
            written,
            lifetime: Lifetime::NONE,
            before,
        })
    }
}
