//! A caller's compare-and-swap. It succeeds if the value that was read has been evicted, but not if that was deleted.
//! Beyond the memory budget, both leave no record. Only the key's overflow records tell them apart.

use super::{Client, single};
use crate::backend::{Backend, Lookup, WriteOptions};
use crate::protocol::request::AHEAD_MAX_MS;
use dcc_core::model::config::Quorum;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::version::{Timestamp, Version};
use dcc_core::model::write::Write;
use dcc_core::store::guarded_set::overflow_names;
use dcc_core::store::retry::{Attempt, Written};
use dcc_core::values::ValueCodec;

impl<B: Backend> Client<B> {
    /// [`Client::put`] for a condition on a value that the caller has read. A key without a record takes at least two more
    /// round trips.
    ///
    /// # Errors
    /// Those of [`Client::put`].
    pub async fn swap(&self, codec: &ValueCodec, put: Write<'_>, quorum: Option<Quorum>) -> Result<Written, Error> {
        // The size limit comes from the servers.
        self.backend.ready().await?;

        if let Some(seen) = put.only.seen() {
            let packed = codec.pack(put)?;
            let write = packed.write();
            self.check_size(write.key, write.value_bytes())?;
            if let Some(rejected) = self.reject_if_cleared(&write).await? {
                return Ok((Attempt::of(&put, rejected), None));
            }

            let options = WriteOptions {
                needs_record: true,
                ..WriteOptions::with_quorum(quorum)
            };
            let written = self.write(write, &options).await;
            let is_undecided = matches!(written, Ok(outcome) if !outcome.newest && !outcome.was_live);
            if !is_undecided || self.may_be_deleted(put.key, seen).await {
                return Ok((Attempt::of(&put, self.count_write(&write, written)?), None));
            }
        }
        self.put(codec, put, &[], quorum).await
    }

    /// Whether a delete beyond the budget may have removed the value with this timestamp.
    async fn may_be_deleted(&self, key: Key<'_>, seen: Timestamp) -> bool {
        if !self.may_have_overflowed(key, seen).await {
            return false;
        }

        // Only the replica that decides may have evicted it. A read ignores a replica that has loaded a snapshot.
        let lookup = self.read_many(&[key], Some(Quorum::All)).await.and_then(single);
        !matches!(lookup, Ok(Lookup::Hit(record)) if record.header.version.timestamp == seen)
    }

    /// Whether an overflow record of the key may be later than `seen`.
    async fn may_have_overflowed(&self, key: Key<'_>, seen: Timestamp) -> bool {
        let [compared, by_arrival] = overflow_names(key);
        let mut records = vec![Key::stored(&compared)];
        if self.backend.decides_on_server() {
            records.push(Key::stored(&by_arrival));
        }
        let Ok((versions, _)) = self.newest_versions(&records).await else {
            return true;
        };

        // A user's timestamp can be far ahead of the clock.
        let may_be_later = |overflow: &Version| {
            self.backend.is_ahead(seen) || overflow.timestamp.get() + AHEAD_MAX_MS * 1000 >= seen.get()
        };
        versions.iter().flatten().any(may_be_later)
    }
}
