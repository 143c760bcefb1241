//! Calls that depend on a key's value and still take one round trip to a deployment: `touch`, `incr`, and writes that also return
//! the value that they met.
//!
//! The last two return `None` if they do not apply: in a fleet (except for an existing counter), while records may be stale, or for
//! an unusual value. Nothing has changed then, and the caller, which can decode values, reads the key and writes on a condition.

use super::put::VALUE_BYTES_MAX;
use super::{Client, single};
use crate::backend::{Backend, Lookup, ReadOutcome, WriteOptions, WriteOutcome};
use crate::protocol::record::{Header, Record};
use dcc_core::model::config::Quorum;
use dcc_core::model::dictionary::{Dictionary, DictionaryId, Library};
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::{Lifetime, Ttl};
use dcc_core::model::value::{Form, Value};
use dcc_core::model::version::Timestamp;
use dcc_core::model::write::{Condition, Write};
use dcc_core::store::guarded_set::{Deletion, record_writes};
use dcc_core::values::{Packed, ValueCodec, counter};

/// How often `incr` tries to turn a value into a counter while others replace it or clear the cache.
const INCREMENT_TRIES: u32 = 8;

/// A write that also returns the value that it met.
pub enum Verb {
    /// Stores this encoded value if the key has none.
    Add(Vec<u8>, Form, Ttl),
    /// Gives the value a new TTL.
    Touch(Ttl),
    /// Removes the value.
    Remove,
    /// Removes the value, after writing its delete record.
    Delete {
        /// Why each key is deleted.
        deletions: Vec<Deletion>,
        /// Whether the caller needs the values that it met.
        reads: bool,
    },
}

/// What a [`Verb`] did to one key.
pub struct Met {
    /// Whether it added, touched or removed a value.
    pub is_done: bool,
    /// The timestamp of the value that it added.
    pub added: Option<Timestamp>,
    /// The value that the key had.
    pub before: Option<Record<'static>>,
}

/// Values on servers use no compression dictionaries, because every process would need the same ones.
pub struct NoDictionaries;

impl Library for NoDictionaries {
    fn find(&self, _: DictionaryId) -> Option<Dictionary> {
        None
    }

    fn unpacked_bytes_max(&self) -> u64 {
        VALUE_BYTES_MAX
    }
}

impl<B: Backend> Client<B> {
    /// Whether the servers' scripts may decide from the stored records. While some of those may be stale, the client must look at
    /// a record first.
    pub(super) async fn trusts_scripts(&self, keys: &[Key<'_>]) -> Result<bool, Error> {
        self.backend.ready().await?;
        self.decide_epoch(keys).await;
        Ok(self.backend.decides_on_server() && !self.has_doubts())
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
        match self.current_header(key).await? {
            Some(header) => self.touch_held(key, header, self.lifetime_from_now(ttl)).await,
            None => Ok(false),
        }
    }

    /// Sets a new TTL for a value that was just found with the header `held`.
    async fn touch_held(&self, key: Key<'_>, held: Header, lifetime: Lifetime) -> Result<bool, Error> {
        if let Some(lifetime) = lifetime.after(held.version.lifetime) {
            let renewed = Header {
                version: held.version.with_expiry(lifetime),
                ..held
            };
            let is_done = self.backend.touch(key, held, renewed).await;
            self.invalidate(key);
            if is_done {
                return Ok(true);
            }
        }
        // A replica is down or has another version: write the whole record instead.
        let Lookup::Hit(Record { header, value }) = self.read(key).await? else {
            return Ok(false);
        };
        let Some(lifetime) = lifetime.after(header.version.lifetime) else {
            return Ok(false);
        };
        let version = header.version.with_expiry(lifetime);
        let write = Write::new(key, version, Some(Value::stored(&value, header.form)));
        // The original write time is kept, so that a clear since the read still removes the value.
        let options = WriteOptions {
            since_ms: Some(header.written_ms),
            ..WriteOptions::default()
        };
        Ok(self.write(write, &options).await?.newest)
    }

    /// Reads keys and applies a verb to each. A touch is for one key.
    ///
    /// # Errors
    /// The first error of a write.
    pub async fn read_and_apply(
        &self,
        codec: &ValueCodec,
        keys: &[Key<'_>],
        verb: &Verb,
    ) -> Result<Option<Vec<Met>>, Error> {
        if !self.trusts_scripts(keys).await? {
            return Ok(None);
        }
        let stamp = if matches!(verb, Verb::Add(..)) {
            self.stamp_for_add(keys)
        } else {
            self.backend.stamp()
        };
        let pack = |&key| match verb {
            Verb::Add(bytes, form, ttl) => {
                let put = Write::put_expiring(key, stamp, Value::stored(bytes, *form), self.lifetime_from_now(*ttl));
                let packed = codec.pack(put.only(Condition::IfAbsent).by_clock(true))?;
                self.check_size(key, packed.write().value_bytes()).map(|_| packed)
            }
            _ => codec.pack(Write::remove(key, stamp).by_clock(true)),
        };
        let mut reads = Vec::new();
        let mut done = Vec::with_capacity(keys.len());
        let read_us = self.backend.now_us();
        if let Verb::Touch(ttl) = *verb {
            let [key] = keys[..] else { return Ok(None) };
            let touched = self
                .backend
                .read_and_touch(keys, key, self.lifetime_from_now(ttl))
                .await;
            self.invalidate(key);
            let (read, Some(is_touched)) = touched else {
                return Ok(None);
            };
            reads = read;
            done = vec![is_touched];
        } else {
            let packed = keys.iter().map(pack).collect::<Result<Vec<_>, Error>>()?;
            let (records, to_read) = match verb {
                Verb::Delete { deletions, reads } => {
                    (self.record_keys(keys, deletions), if *reads { keys } else { &[] })
                }
                _ => (Vec::new(), keys),
            };
            let mut writes = record_writes(&records, stamp)?;
            writes.extend(packed.iter().map(Packed::write));
            let options = WriteOptions {
                removes_current: !matches!(verb, Verb::Add(..)),
                ..WriteOptions::default()
            };
            let send = async {
                let written;
                (reads, written) = self.backend.read_and_write(to_read, &writes, &options).await;
                written
            };
            let written = self.write_through(&writes, &options, || send).await;
            for (write, written) in writes.iter().zip(written).skip(records.len()) {
                let outcome = self.count_write(write, written)?;
                done.push(outcome.newest && (outcome.was_live || write.value.is_some()));
            }
        }
        if self.has_doubts_since(read_us) {
            self.hide_doubtful(keys, &mut reads, read_us);
        }
        self.remove_before_epoch(keys, &mut reads).await;
        let mut all = Vec::with_capacity(keys.len());
        let mut reads = reads.into_iter();
        for (&key, is_done) in keys.iter().zip(done) {
            let before = match reads.next() {
                Some(Ok(ReadOutcome {
                    lookup: Lookup::Hit(record),
                    ..
                })) => self.unless_invalidated(key, record).await,
                _ => None,
            };
            let added = (is_done && matches!(verb, Verb::Add(..))).then_some(stamp);
            all.push(Met { is_done, added, before });
        }
        Ok(Some(all))
    }

    /// Adds to a counter on its server, and returns the sum. `creates` is the TTL of a new counter; without it, a missing key gives
    /// `Some(None)`. An integer that a put has stored is verified here and turned into a counter, in a second round trip.
    ///
    /// # Errors
    /// Those of a write. After [`Error::Quorum`], the number may have been added.
    pub async fn increment(
        &self,
        codec: &ValueCodec,
        key: Key<'_>,
        by: i64,
        creates: Option<Ttl>,
        quorum: Option<Quorum>,
    ) -> Result<Option<Option<i64>>, Error> {
        let mut verified = None;
        let (bytes, form) = codec.counter(key, by);
        for _ in 0..INCREMENT_TRIES {
            let backend = &self.backend;
            backend.ready().await?;
            if self.has_doubts() {
                break;
            }
            let lifetime = self.lifetime_from_now(creates.unwrap_or_default());
            let put = Write::put_expiring(key, backend.stamp(), Value::stored(&bytes, form), lifetime);
            let put = put.only(Condition::IfAbsent);
            let mut edited = None;
            let send = async {
                let result = backend.increment(&put, creates.is_some(), verified, quorum).await;
                let outcome = result.map(|result| {
                    edited = result;
                    let sum = edited.as_ref().and_then(|of| of.record.as_ref().filter(|_| of.is_done));
                    let version = sum.map_or(put.version, |sum| sum.header.version);
                    WriteOutcome {
                        version,
                        newest: sum.is_some(),
                        was_live: true,
                        was_numbered: false,
                        reached: 1,
                    }
                });
                vec![outcome]
            };
            let options = WriteOptions {
                is_increment: true,
                ..WriteOptions::default()
            };
            let written = single(self.write_through(&[put], &options, || send).await);
            if !written.as_ref().is_ok_and(|written| !written.newest) {
                self.count_write(&put, written.clone())?;
            }
            let Some(edited) = edited else { break };
            let Some(Record { header, value }) = edited.record else {
                return Ok(Some(None));
            };
            backend.follows(header.version.timestamp);
            if backend.last_clear().is_some_and(|cleared| cleared.clears(&header)) {
                // The script did not know of this clear.
                continue;
            }
            if written?.newest {
                return Ok(counter::number_of(&value).map(Some));
            }
            verified = integer_of(codec, key, header, &value).map(|number| (header, number));
            if verified.is_none() {
                break;
            }
        }
        Ok(None)
    }
}

/// The number in a stored value that is correctly signed and has no tags, if it is an integer of 64 bits.
fn integer_of(codec: &ValueCodec, key: Key<'_>, header: Header, value: &[u8]) -> Option<i64> {
    if value.is_empty() || header.has_tags {
        return None;
    }
    counter::integer_of(
        &codec
            .unpack(key, header.version, Value::stored(value, header.form), &NoDictionaries)
            .ok()?
            .0,
    )
}
