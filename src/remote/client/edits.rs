//! The first step of an `add`, and of creating generation keys: a deployment reads the keys and adds the missing ones,
//! in one round trip. Its scripts decide from the stored records, so that needs records that can be trusted.

use super::Client;
use super::put::VALUE_BYTES_MAX;
use crate::backend::{Backend, Lookup, ReadOutcome, WriteOptions};
use crate::protocol::record::Record;
use dcc_core::values::{Packed, ValueCodec};
use dcc_model::dictionary::{Dictionary, DictionaryId, DictionaryRegistry};
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::lifetime::{Lifetime, Ttl};
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};

/// What [`Client::read_and_add`] did to one key.
pub enum ReadOrAdded {
    /// It stored the value, with this timestamp and expiry.
    Added(Timestamp, Lifetime),
    /// The key has this valid value.
    Read(Record<'static>),
    /// An invalid value or a later timestamp has refused it, or no script could decide. The key is unchanged.
    Neither,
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

    /// Reads keys, and stores a value under each that has none.
    ///
    /// # Errors
    /// The first error of a write.
    pub async fn read_and_add(
        &self,
        codec: &ValueCodec,
        keys: &[Key<'_>],
        value: Value<'_>,
        ttl: Ttl,
    ) -> Result<Vec<ReadOrAdded>, Error> {
        let unchanged = || Ok(keys.iter().map(|_| ReadOrAdded::Neither).collect());
        if !self.backend.decides_on_server() || !self.trusts_scripts(keys).await? {
            return unchanged();
        }

        let timestamp = self.stamp_for_add(keys);
        let read_us = self.backend.now_us();
        let lifetime = self.lifetime_from_now(ttl);
        let pack = |&key| {
            let put = Write::put_expiring(key, timestamp, value, lifetime);
            let put = self.tombstones().marked_as_added(put.by_clock(true));
            let packed = codec.pack(put.only(Condition::IfAbsent))?;
            self.check_size(key, packed.write().value_bytes()).map(|_| packed)
        };
        let packed = keys.iter().map(pack).collect::<Result<Vec<_>, Error>>()?;
        let writes: Vec<_> = packed.iter().map(Packed::write).collect();

        let options = WriteOptions::default();
        let losses = self.before_writes(&writes).await;
        let Some((mut reads, mut written)) = self.backend.read_and_write(keys, &writes, &options).await else {
            return unchanged();
        };
        self.after_writes(&writes, &options, &mut written, losses, &[]).await;
        let outcomes = self.count_writes(&writes, Ok(written)).into_iter();
        let outcomes = outcomes.collect::<Result<Vec<_>, _>>()?;

        if self.is_recovering_since(read_us) {
            self.hide_suspect_hits(keys, &mut reads, read_us);
        }
        self.remove_before_epoch(keys, &mut reads).await;

        let record_of = |read: Result<ReadOutcome, Error>| match read.ok()?.lookup {
            Lookup::Hit(record) => Some(record),
            Lookup::Miss(_) => None,
        };
        let mut records: Vec<_> = reads.into_iter().map(record_of).collect();
        records.resize_with(keys.len(), || None);
        if records.iter().flatten().any(|record| record.header.has_tags) {
            Box::pin(self.drop_invalidated(keys, records.iter_mut().collect())).await;
        }

        let results = outcomes.into_iter().zip(records).map(|(outcome, record)| match record {
            _ if outcome.newest => ReadOrAdded::Added(timestamp, lifetime),
            Some(record) => ReadOrAdded::Read(record),
            None => ReadOrAdded::Neither,
        });
        Ok(results.collect())
    }
}
