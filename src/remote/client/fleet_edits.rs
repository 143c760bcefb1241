//! A fleet's delete that also returns the previous value (`edits.rs`). The value comes with a round trip that the delete
//! takes anyway.
//!
//! ```text
//!   write the delete record  ->  read and remove on the replica that decides  ->  copy the tombstone
//! ```

use super::edits::{EditOp, EditResult};
use super::{Client, single};
use crate::backend::{Backend, PendingDependents, WriteKind, WriteOptions};
use dcc_core::model::error::Error;
use dcc_core::model::generation_key::is_generation_key;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::Lifetime;
use dcc_core::model::write::Write;
use dcc_core::store::guarded_set::Deletion;

impl<B: Backend> Client<B> {
    /// [`Client::read_and_apply`] for a fleet. `None` unless it deletes one key.
    pub(super) async fn apply_on_fleet(
        &self,
        keys: &[Key<'_>],
        operation: &EditOp<'_>,
    ) -> Result<Option<Vec<EditResult>>, Error> {
        let (&[key], EditOp::Delete { deletions, reads, .. }) = (keys, operation) else {
            return Ok(None);
        };
        self.backend.ready().await?;
        if self.is_recovering() || is_generation_key(key.bytes()) {
            return Ok(None);
        }
        Ok(Some(vec![self.delete_on_fleet(key, deletions, *reads).await?]))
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
