//! Guarded sets on servers: where delete records are stored, and how they are written and read. The rules are in
//! `store/guarded_set.rs`.

use std::sync::atomic::Ordering;

use super::Client;
use crate::backend::{Backend, WriteOptions};
use crate::protocol::slot::suffix_for;
use crate::recovery::invalidation::Invalidation;
use dcc_core::store::Outcome;
use dcc_core::store::guarded_set::{
    Deletion, GuardedStore, Versions, is_delete_record, is_recent, record_name, record_writes,
};
use dcc_model::config::Quorum;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::{Condition, Write};

impl<B: Backend> GuardedStore for Client<B> {
    fn clock(&self) -> Timestamp {
        self.backend.next_timestamp()
    }

    /// On a deployment, the record is in its key's slot. So both go through one connection in order, and fail together.
    fn record_key(&self, key: Key<'_>, deletion: Deletion) -> Vec<u8> {
        if self.backend.decides_on_server() {
            self.record_key_in_slot(key, deletion)
        } else {
            record_name(key, deletion)
        }
    }

    /// A fleet may have grown from a single server, or still have its clients (rule 30).
    fn other_record_key(&self, key: Key<'_>, deletion: Deletion) -> Option<Vec<u8>> {
        let backend = &self.backend;
        let may_have_grown = || *backend.fenced_revisions().start() > 1 || backend.other_generation_key(key).is_some();
        (!backend.decides_on_server() && may_have_grown()).then(|| self.record_key_in_slot(key, deletion))
    }

    fn as_stored<'a>(&self, put: Write<'a>) -> Write<'a> {
        self.dated_if_decision(put)
    }

    async fn write_each(&self, writes: &[Write<'_>]) -> Vec<Result<Outcome, Error>> {
        match *writes {
            [add] if add.only == Condition::IfAbsent => {
                let options = WriteOptions {
                    follows_miss: true,
                    ..WriteOptions::default()
                };
                vec![Box::pin(self.write_one(add, &options)).await]
            }
            _ => {
                // A set stays a plain write, even if a condition guards it.
                let is_guarded = writes.iter().any(|write| write.only.seen().is_some());
                let quorum = Some(self.backend.write_quorum()).filter(|&quorum| is_guarded && quorum == Quorum::One);
                self.write_all(writes, quorum).await
            }
        }
    }

    async fn versions(&self, keys: &[Key<'_>], records: &[Key<'_>]) -> Result<Versions, Error> {
        let read_us = self.backend.now_us();
        let versions = self.versions_now(keys, records).await?;

        // After a failover, the record of the delete that a value hides may not have been replayed yet.
        let has_value = |(_, last): &(&Key<'_>, &Option<Version>)| last.is_some_and(|last| !last.is_removal());
        let refilled: Vec<_> = keys
            .iter()
            .zip(&versions.0)
            .filter(has_value)
            .map(|(key, _)| *key)
            .collect();

        if self.is_recovering_since(read_us) && self.wait_for_replays(&refilled, read_us).await {
            return self.versions_now(keys, records).await;
        }
        Ok(versions)
    }
}

impl<B: Backend> Client<B> {
    fn record_key_in_slot(&self, key: Key<'_>, deletion: Deletion) -> Vec<u8> {
        let mut name = record_name(key, deletion);
        let end = name.len();
        name.extend([0; 4]);
        let difference = self.backend.slot_of(key) ^ self.backend.slot_of(Key::stored(&name));
        name.truncate(end);

        // A prefix with a hash tag puts all keys in one slot, even these two.
        let has_one_slot = || self.backend.slot_of(Key::stored(b"a")) == self.backend.slot_of(Key::stored(b"b"));
        if difference != 0 || !has_one_slot() {
            name.extend(suffix_for(difference).into_iter().flatten());
        }
        name
    }

    async fn versions_now(&self, keys: &[Key<'_>], records: &[Key<'_>]) -> Result<Versions, Error> {
        if self.backend.decides_on_server() {
            let (mut versions, cleared) = self.newest_versions(&[keys, records].concat()).await?;

            // A delete or a clear from before the server's clock stepped back is earlier than any recent miss.
            for version in &mut versions {
                version.take_if(|version| version.is_removal() && self.backend.is_ahead(version.timestamp));
            }
            return Ok((versions, cleared.filter(|&cleared| !self.backend.is_ahead(cleared))));
        }

        let (key_versions, _) = self.newest_versions(keys).await?;
        let (record_versions, cleared) = self.newest_versions(records).await?;
        Ok(([key_versions, record_versions].concat(), cleared))
    }

    /// The names of the records for deletes that are about to be made.
    pub(super) fn record_keys(&self, keys: &[Key<'_>], deletions: &[Deletion]) -> Vec<Vec<u8>> {
        if !deletions.is_empty() {
            self.records_deletes.store(true, Ordering::Relaxed);
        }

        keys.iter()
            .zip(deletions)
            .map(|(&key, &deletion)| self.record_key(key, deletion))
            .collect()
    }

    /// Writes the delete records of keys that the caller removes next. A failure is left to those removes, whose retry
    /// repeats this.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn record_deletes(&self, keys: &[Key<'_>], deletions: &[Deletion]) -> Result<(), Error> {
        self.backend.ready().await?;
        let mut names = self.record_keys(keys, deletions);
        for (&key, &deletion) in keys.iter().zip(deletions) {
            // Some clients may still take this fleet for a single server.
            if self.backend.other_generation_key(key).is_some() {
                names.extend(self.other_record_key(key, deletion));
            }
        }

        let writes = record_writes(&names, self.backend.next_timestamp())?;
        let began_us = self.backend.now_us();
        self.write_many(&writes, &WriteOptions::default()).await?;
        self.record_refused_deletes(keys, began_us).await;
        Ok(())
    }

    /// Writes the delete records for removes that are retried or replayed.
    pub(super) async fn repeat_records(&self, deletes: &[(Key<'_>, Timestamp)]) {
        let records: Vec<_> = deletes
            .iter()
            .filter_map(|&(key, deleted_at)| Some(([self.record_to_repeat(key, deleted_at)?], deleted_at)))
            .collect();
        let writes: Vec<_> = records
            .iter()
            .flat_map(|(name, deleted_at)| record_writes(name, *deleted_at))
            .flatten()
            .collect();

        if !writes.is_empty() {
            let options = self.within_budget(&writes, &WriteOptions::default()).await;
            self.backend.write_many(&writes, &options.unwrap_or_default()).await;
        }
    }

    /// Retries the delete record of a failed remove that is no longer retried itself, because `write` has replaced it.
    pub(super) fn retry_records_of_replaced(&self, key: Key<'_>, write: Invalidation) {
        let pending = self.backend.shared().journal.pending_of(key.bytes());
        let failed = pending.into_iter().map(|pending| pending.invalidation);
        let replaced = failed.filter(|&failed| write.replaces(failed));

        for deleted_at in replaced.filter_map(Invalidation::deleted_at) {
            if let Some(name) = self.record_to_repeat(key, deleted_at) {
                self.retry_later(Key::stored(&name), Invalidation::Remove(deleted_at), None);
            }
        }
    }

    /// The name of the record for a remove at this time. `None` if this client has recorded no delete, or no set can
    /// need it.
    fn record_to_repeat(&self, key: Key<'_>, deleted_at: Timestamp) -> Option<Vec<u8>> {
        let is_needed = self.records_deletes.load(Ordering::Relaxed)
            && !is_delete_record(key.bytes())
            && is_recent(deleted_at, self.backend.next_timestamp());
        is_needed.then(|| self.record_key(key, Deletion::Invalidation))
    }
}
