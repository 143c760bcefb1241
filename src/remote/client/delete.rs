//! `delete`: removes keys, after writing the delete records that guarded sets lose to. The framework backends, memoized
//! functions and the simulators call it. It decodes no value.
//!
//! ```text
//!   a deployment, one key of a framework   native commands, in one round trip
//!   a deployment                           the put script, in one round trip
//!   a fleet, or during recovery            write the delete records  ->  remove the keys
//! ```
//!
//! Invariant: the record comes first. A set that sees a refill of the key must also find the record.

use super::Client;
use crate::backend::{Backend, NativeDelete, Retention, WriteKind, WriteOptions, Writes};
use dcc_core::store::Outcome;
use dcc_core::store::guarded_set::{Deletion, record_writes};
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::write::Write;

impl<B: Backend> Client<B> {
    /// Removes keys, and returns how many had a value. `deletions` says why each is deleted, and is empty if no delete
    /// records are needed.
    ///
    /// # Errors
    /// The first error of a remove. The journal retries each that has failed.
    pub async fn delete(&self, keys: &[Key<'_>], deletions: &[Deletion], retention: Retention) -> Result<usize, Error> {
        let mut outcomes = None;
        if self.backend.decides_on_server() && self.trusts_scripts(keys).await? {
            outcomes = self.delete_in_one_trip(keys, deletions, retention).await?;
        }
        let outcomes = match outcomes {
            Some(outcomes) => outcomes,
            None => Box::pin(self.record_and_remove(keys, deletions)).await?,
        };

        let had_value = |outcome: Outcome| usize::from(outcome.newest && outcome.was_live);
        outcomes.into_iter().map(|outcome| outcome.map(had_value)).sum()
    }

    async fn record_and_remove(&self, keys: &[Key<'_>], deletions: &[Deletion]) -> Result<Outcomes, Error> {
        if !deletions.is_empty() {
            self.record_deletes(keys, deletions).await?;
        }

        Ok(self.remove_many(keys, &vec![None; keys.len()], None).await)
    }

    /// `None` if the server has become a fleet meanwhile, and nothing was sent.
    async fn delete_in_one_trip(
        &self,
        keys: &[Key<'_>],
        deletions: &[Deletion],
        retention: Retention,
    ) -> Result<Option<Outcomes>, Error> {
        let timestamp = self.backend.next_timestamp();
        let records = self.record_keys(keys, deletions);
        let mut writes = record_writes(&records, timestamp)?;
        writes.extend(keys.iter().map(|&key| Write::remove(key, timestamp).by_clock(true)));
        let options = WriteOptions::of(self.tombstones().kind_of_delete(retention, !deletions.is_empty()));

        let losses = self.before_writes(&writes).await;
        let Some(mut written) = self.send_deletes(&writes, &options).await else {
            return Ok(None);
        };
        self.after_writes(&writes, &options, &mut written, losses, &[]).await;

        let removes = &writes[records.len()..];
        Ok(Some(self.count_writes(removes, Ok(written.split_off(records.len())))))
    }

    /// Sends delete records and removes, within the budgets of tombstones.
    async fn send_deletes(&self, writes: &[Write<'_>], options: &WriteOptions) -> Option<Writes> {
        let allowance = self.allowance(writes, options).await;

        if let [record, remove] = *writes
            && options.kind == WriteKind::FrameworkDelete
        {
            let delete = NativeDelete {
                record,
                remove,
                allowance,
            };
            if let Some(written) = self.backend.delete_by_arrival(delete).await {
                return Some(written);
            }
        }

        let limited = self.with_allowance(writes, options, allowance).await;
        let options = limited.as_ref().unwrap_or(options);
        let (_, written) = self.backend.read_and_write(&[], writes, options).await?;
        Some(written)
    }
}

type Outcomes = Vec<Result<Outcome, Error>>;
