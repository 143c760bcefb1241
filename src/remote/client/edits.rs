//! Calls that depend on a key's value and still take one round trip to a deployment: `touch`, and writes that also return
//! the previous value.
//!
//! The latter may not apply: while records may be stale, or where `fleet_edits.rs` has no form of them for a fleet.
//! Nothing has changed then, and the caller reads the key first.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::Client;
use super::put::VALUE_BYTES_MAX;
use super::validate_reads::header_of;
use crate::backend::leases::Renewal;
use crate::backend::{
    Backend, Lookup, NativeDelete, ReadOutcome, Reads, Retention, WriteKind, WriteOptions, WriteOutcome,
};
use crate::protocol::record::{Header, Record};
use dcc_core::model::dictionary::{Dictionary, DictionaryId, DictionaryRegistry};
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::{Lifetime, Ttl};
use dcc_core::model::value::{Form, Value};
use dcc_core::model::version::Timestamp;
use dcc_core::model::write::{Condition, Write};
use dcc_core::store::guarded_set::{Deletion, record_writes};
use dcc_core::values::{Packed, ValueCodec};

/// A write that also returns the previous value.
pub enum EditOp<'a> {
    /// Stores this encoded value if the key has none.
    Add(Cow<'a, [u8]>, Form, Ttl),
    /// Gives the value a new TTL.
    Touch(Ttl),
    /// Removes the value, after writing its delete record.
    Delete {
        /// Why each key is deleted. Empty if no delete records are needed.
        deletions: Vec<Deletion>,
        /// Whether the caller needs the previous values.
        reads: bool,
        /// How long the tombstones are kept.
        retention: Retention,
    },
}

/// What an [`EditOp`] did to one key.
pub struct EditResult {
    /// Whether it added, touched or removed a value.
    pub is_done: bool,
    /// The timestamp of its write, if that added a value, or removed one that the read has missed.
    pub written: Option<Timestamp>,
    /// The lifetime that an add or a touch has asked for.
    pub lifetime: Lifetime,
    /// The value that the key had.
    pub before: Option<Record<'static>>,
}

/// Values on servers use no compression dictionaries, because every process would need the same ones.
pub struct NoDictionaries;

impl DictionaryRegistry for NoDictionaries {
    fn find(&self, _: DictionaryId) -> Option<Dictionary> {
        None
    }

    fn unpacked_bytes_max(&self) -> u64 {
        VALUE_BYTES_MAX
    }
}

impl<B: Backend> Client<B> {
    /// Whether the servers' scripts may decide from the stored records. While some of those may be stale, the client
    /// must look at a record first.
    pub(super) async fn trusts_scripts(&self, keys: &[Key<'_>]) -> Result<bool, Error> {
        self.backend.ready().await?;
        self.decide_epoch(keys).await;
        Ok(self.backend.decides_on_server() && !self.is_recovering())
    }

    /// Sets a new TTL for a key's value. Returns false for a miss.
    ///
    /// # Errors
    /// Those of a read and of a write.
    pub async fn touch(&self, key: Key<'_>, ttl: Ttl) -> Result<bool, Error> {
        if self.trusts_scripts(&[key]).await? {
            let (_, is_touched) = self.backend.read_and_touch(&[], key, self.lifetime_from_now(ttl)).await;
            self.invalidate(key);
            if let Some(is_touched) = is_touched {
                return Ok(is_touched);
            }
        }

        let Some(header) = self.current_header(key).await? else {
            return Ok(false);
        };
        let is_touched = self.touch_held(key, header, self.lifetime_from_now(ttl)).await?;
        if is_touched && header.has_tags {
            // A read extends the value's generation keys to its new TTL.
            let _ = self.contains(key).await;
        }
        Ok(is_touched)
    }

    /// Sets a new TTL for a value that was just found with the header `held`.
    async fn touch_held(&self, key: Key<'_>, held: Header, wanted: Lifetime) -> Result<bool, Error> {
        if let Some(lifetime) = wanted.after(held.version.lifetime) {
            let renewed = Header {
                version: held.version.with_expiry(lifetime),
                ..held
            };
            let is_done = self.backend.renew(&[Renewal { key, held, renewed }]).await == [true];
            self.invalidate(key);
            if is_done {
                return Ok(true);
            }
        }

        // A replica is down or has another version: write the whole record instead.
        let read_us = self.backend.now_us();
        let mandate = self.backend.mandate_for(key);
        let Lookup::Hit(Record { header, value }) = self.read(key).await? else {
            return Ok(false);
        };
        let Some(lifetime) = wanted.after(header.version.lifetime) else {
            return Ok(false);
        };

        let version = header.version.with_expiry(lifetime);
        let write = Write::new(key, version, Some(Value::stored(&value, header.form)));
        // The original write time is kept, so that a clear since the read still removes the value.
        let options = WriteOptions {
            since_ms: vec![header.written_ms],
            read_us: Some(read_us),
            read_header: Some(header),
            mandate,
            ..WriteOptions::of(WriteKind::Rewrite)
        };
        let outcome = self.write(write, &options).await?;
        if outcome.newest || !outcome.was_live {
            return Ok(outcome.newest);
        }

        // The key has a newer value by now, as a busy counter always has.
        let is_touched = Box::pin(self.backend.touch_on_coordinator(key, wanted)).await;
        self.invalidate(key);
        is_touched
    }

    /// Reads keys and applies an operation to each. A touch is for one key. `None` if the server cannot decide.
    ///
    /// # Errors
    /// The first error of a write.
    pub async fn read_and_apply(
        &self,
        codec: &ValueCodec,
        keys: &[Key<'_>],
        operation: &EditOp<'_>,
    ) -> Result<Option<Vec<EditResult>>, Error> {
        if !self.backend.decides_on_server() {
            return Box::pin(self.apply_on_fleet(keys, operation)).await;
        }
        if !self.trusts_scripts(keys).await? {
            return Ok(None);
        }

        let stamp = if matches!(operation, EditOp::Add(..)) {
            self.stamp_for_add(keys)
        } else {
            self.backend.next_timestamp()
        };
        let read_us = self.backend.now_us();
        let lifetime = match *operation {
            EditOp::Add(.., ttl) | EditOp::Touch(ttl) => self.lifetime_from_now(ttl),
            EditOp::Delete { .. } => Lifetime::NONE,
        };

        let (mut reads, applied) = if matches!(operation, EditOp::Touch(_)) {
            let [key] = keys[..] else { return Ok(None) };
            let (reads, is_touched) = self.backend.read_and_touch(keys, key, lifetime).await;
            self.invalidate(key);

            let Some(is_touched) = is_touched else { return Ok(None) };
            (reads, vec![is_touched])
        } else {
            match self.add_or_remove(codec, keys, operation, stamp, lifetime).await? {
                Some(results) => results,
                None => return Ok(None),
            }
        };

        let is_delete = matches!(operation, EditOp::Delete { .. });
        let mut has_missed = SmallVec::<[bool; 8]>::new();
        if is_delete {
            has_missed.extend(reads.iter().map(|read| header_of(read).is_none()));
        }

        // A delete only reports whether it found a value. That holds even if its reply has outlasted a stall.
        if self.is_recovering_since(read_us) && !is_delete {
            self.hide_suspect_hits(keys, &mut reads, read_us);
        }
        self.remove_before_epoch(keys, &mut reads).await;

        let mut results = Vec::with_capacity(keys.len());
        let mut reads = reads.into_iter();
        for (index, is_done) in applied.into_iter().enumerate() {
            let before = match reads.next() {
                Some(Ok(ReadOutcome {
                    lookup: Lookup::Hit(record),
                    ..
                })) => Some(record),
                _ => None,
            };
            let is_unread = matches!(operation, EditOp::Add(..)) || has_missed.get(index) == Some(&true);
            results.push(EditResult {
                is_done,
                written: (is_done && is_unread).then_some(stamp),
                lifetime,
                before,
            });
        }

        let has_tags = |result: &EditResult| result.before.as_ref().is_some_and(|record| record.header.has_tags);
        if results.iter().any(has_tags) {
            let records = results.iter_mut().map(|result| &mut result.before).collect();
            Box::pin(self.drop_invalidated(keys, records)).await;
        }
        Ok(Some(results))
    }

    /// Adds or removes values. Returns the reads that were sent ahead, and whether each key was changed.
    async fn add_or_remove(
        &self,
        codec: &ValueCodec,
        keys: &[Key<'_>],
        operation: &EditOp<'_>,
        stamp: Timestamp,
        lifetime: Lifetime,
    ) -> Result<Option<(Reads, Vec<bool>)>, Error> {
        let pack = |&key| match operation {
            EditOp::Add(bytes, form, _) => {
                let put = Write::put_expiring(key, stamp, Value::stored(bytes, *form), lifetime);
                let put = self.tombstones().marked_as_added(put.by_clock(true));
                let packed = codec.pack(put.only(Condition::IfAbsent))?;
                self.check_size(key, packed.write().value_bytes()).map(|_| packed)
            }
            _ => codec.pack(Write::remove(key, stamp).by_clock(true)),
        };
        let packed = keys.iter().map(pack).collect::<Result<Vec<_>, Error>>()?;

        let (records, to_read, kind) = match operation {
            EditOp::Delete {
                deletions,
                reads,
                retention,
            } => (
                self.record_keys(keys, deletions),
                if *reads { keys } else { &[] },
                self.tombstones().kind_of_delete(*retention, !deletions.is_empty()),
            ),
            _ => (Vec::new(), keys, WriteKind::Plain),
        };
        let mut writes = record_writes(&records, stamp)?;
        writes.extend(packed.iter().map(Packed::write));
        let options = WriteOptions::of(kind);

        let losses = self.before_writes(&writes).await;
        let Some((reads, mut written)) = self.send_edits(to_read, &writes, &options).await else {
            return Ok(None);
        };
        self.after_writes(&writes, &options, &mut written, losses, &[]).await;

        let mut applied = Vec::with_capacity(keys.len());
        for (write, written) in writes.iter().zip(written).skip(records.len()) {
            let outcome = self.count_write(write, written)?;
            applied.push(outcome.newest && (outcome.was_live || write.value.is_some()));
        }
        Ok(Some((reads, applied)))
    }

    /// Reads keys, and then applies adds or removes within the budgets of tombstones. `None` if the server has become
    /// a fleet meanwhile, and nothing was sent.
    async fn send_edits(
        &self,
        keys: &[Key<'_>],
        writes: &[Write<'_>],
        options: &WriteOptions,
    ) -> Option<(Reads, Vec<Result<WriteOutcome, Error>>)> {
        let allowance = self.allowance(writes, options).await;

        if let [record, remove] = *writes
            && options.kind == WriteKind::FrameworkDelete
        {
            let delete = NativeDelete {
                record,
                remove,
                allowance,
                needs_value: !keys.is_empty(),
            };
            if let Some(result) = self.backend.delete_by_arrival(delete).await {
                return Some(result);
            }
        }

        let limited = self.with_allowance(writes, options, allowance).await;
        let options = limited.as_ref().unwrap_or(options);
        self.backend.read_and_write(keys, writes, options).await
    }
}
