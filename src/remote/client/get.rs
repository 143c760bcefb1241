//! The reads that callers make: the near cache first, then the servers, then the check of the value's tags.

use std::collections::BTreeMap;

use super::counting::HitSource;
use super::dependencies::TaggedValue;
use super::{Client, single};
use crate::backend::{Backend, Lookup};
use crate::protocol::record::{Header, Record};
use dcc_core::store::{Found, Visit};
use dcc_core::telemetry::counters::Miss;
use dcc_core::values::borrowed::{BorrowedValue, Entry, Kept, OwnedValue, entry};
use dcc_model::config::Quorum;
use dcc_model::error::Error;
use dcc_model::internal_key::is_lock;
use dcc_model::key::Key;
use dcc_model::known::{Known, Read};
use dcc_model::lifetime::RemainingTtl;
use dcc_model::value::Value;

/// Keeps a value only if it has tags to check.
struct OnlyTagged(Option<OwnedValue>);

impl Kept for OnlyTagged {
    fn keep(_: Read, lent: BorrowedValue<'_>) -> Self {
        Self(lent.tagged())
    }

    fn tagged(&self) -> Option<Value<'_>> {
        self.0.as_ref().map(OwnedValue::value)
    }
}

impl<B: Backend> Client<B> {
    /// Reads a key. A value with an invalidated tag is a miss. `promote` counts the read as a use.
    ///
    /// # Errors
    /// [`Error::Quorum`], [`Error::Server`] and [`Error::Closed`].
    pub async fn get<K: Kept>(&self, key: Key<'_>, promote: bool, quorum: Option<Quorum>) -> Result<Entry<K>, Error> {
        let mut kept = None;
        let mut source = HitSource::Near;
        let on_server_read = || source = HitSource::Server;
        let found = self
            .get_stored(
                key,
                promote,
                quorum,
                |read, lent| kept = entry(read, lent),
                on_server_read,
            )
            .await?;
        Ok(self.unless_stale(key, found.and(kept), promote.then_some(source)).await)
    }

    /// Reads many keys, each as [`Client::get`] does, with one message per server.
    pub async fn get_many<K: Kept>(&self, keys: &[Key<'_>], quorum: Option<Quorum>) -> Vec<Result<Entry<K>, Error>> {
        self.get_many_with_reasons(keys, quorum, |_, _| {}).await
    }

    /// [`Client::get_many`], which also tells `on_miss` the index and the reason of each miss on the servers.
    pub async fn get_many_with_reasons<K: Kept>(
        &self,
        keys: &[Key<'_>],
        quorum: Option<Quorum>,
        mut on_miss: impl FnMut(usize, Miss),
    ) -> Vec<Result<Entry<K>, Error>> {
        let mut kept: Vec<Entry<K>> = keys.iter().map(|_| None).collect();
        let mut sources = vec![HitSource::Near; keys.len()];
        let found = self
            .get_many_stored(
                keys,
                quorum,
                |index, read, lent| kept[index] = entry(read, lent),
                |index, lookup| match lookup {
                    Lookup::Hit(_) => sources[index] = HitSource::Server,
                    Lookup::Miss(reason) => on_miss(index, *reason),
                },
            )
            .await;
        let mut results: Vec<_> = found
            .into_iter()
            .zip(kept)
            .map(|(found, kept)| Ok(found?.and(kept)))
            .collect();

        let tagged_at = |index: usize| {
            let (version, kept) = results[index].as_ref().ok()?.as_ref()?;
            let tagged = TaggedValue::new(keys[index], *version, kept.tagged()?);
            Some((index, tagged.found_in(Some(sources[index]))))
        };
        let indexed = (0..keys.len()).filter_map(tagged_at);
        let (indexes, tagged): (Vec<_>, Vec<_>) = indexed.unzip();
        if !tagged.is_empty() {
            let are_current = Box::pin(self.keep_if_current(&tagged)).await;
            for (index, is_current) in indexes.into_iter().zip(are_current) {
                if !is_current {
                    results[index] = Ok(None);
                }
            }
        }
        results
    }

    async fn unless_stale<K: Kept>(&self, key: Key<'_>, entry: Entry<K>, source: Option<HitSource>) -> Entry<K> {
        let (version, kept) = entry?;
        // Boxed, so that the future of every read does not have the size of a write's.
        if let Some(value) = kept.tagged()
            && Box::pin(self.keep_if_current(&[TaggedValue::new(key, version, value).found_in(source)])).await != [true]
        {
            return None;
        }
        Some((version, kept))
    }

    /// Reads a key from the near cache or the servers, and lends a hit to `visit`. Does not check its tags.
    pub(crate) async fn get_stored(
        &self,
        key: Key<'_>,
        promote: bool,
        quorum: Option<Quorum>,
        mut visit: impl FnMut(Read, BorrowedValue<'_>),
        on_server_read: impl FnOnce(),
    ) -> Found {
        if quorum.is_none() {
            self.catch_up(&[key]).await;
            if let Some(found) = self.get_near(key, promote, true, &mut visit) {
                return found;
            }
        }

        let read = single(self.read_many(&[key], quorum).await?);
        on_server_read();
        self.finish_read(key, promote, read, &mut visit)
    }

    /// Reads many keys, with one message per server for those that the near cache lacks. Does not check tags.
    pub(crate) async fn get_many_stored(
        &self,
        keys: &[Key<'_>],
        quorum: Option<Quorum>,
        mut visit: impl FnMut(usize, Read, BorrowedValue<'_>),
        mut on_server_read: impl FnMut(usize, &Lookup),
    ) -> Vec<Found> {
        if quorum.is_none() {
            self.catch_up(keys).await;
        }

        let read_near = |index: usize| match quorum {
            None => self.get_near(keys[index], true, true, &mut |read, lent| visit(index, read, lent)),
            Some(_) => None,
        };
        let mut results: Vec<Option<Found>> = (0..keys.len()).map(read_near).collect();

        let unknown: Vec<usize> = (0..keys.len()).filter(|&index| results[index].is_none()).collect();
        if !unknown.is_empty() {
            let unknown_keys: Vec<_> = unknown.iter().map(|&index| keys[index]).collect();
            let reads = self.read_many(&unknown_keys, quorum).await;
            let reads = reads.unwrap_or_else(|error| unknown_keys.iter().map(|_| Err(error.clone())).collect());
            for (index, read) in unknown.into_iter().zip(reads) {
                if let Ok(lookup) = &read {
                    on_server_read(index, lookup);
                }
                results[index] =
                    Some(self.finish_read(keys[index], true, read, &mut |read, lent| visit(index, read, lent)));
            }
        }

        results.into_iter().map(|found| found.unwrap_or(Ok(None))).collect()
    }

    /// Counts a read from the servers. The holder of a lock gets no false miss, because it would overwrite the true value.
    #[inline]
    fn finish_read(&self, key: Key<'_>, promote: bool, read: Result<Lookup, Error>, visit: Visit<'_>) -> Found {
        let is_unanswered = matches!(read, Ok(Lookup::Miss(Miss::ServerDown)));
        let found = self.count_read(key, promote, read, visit)?;

        let is_holder = || self.backend.shared().freshness.call_holds_lock();
        // The readers of a lock confirm a miss themselves.
        if is_unanswered && found.is_none() && is_holder() && !is_lock(key.bytes()) {
            return Err(Error::Quorum {
                required: 1,
                reached: 0,
            });
        }
        Ok(found)
    }

    /// Whether a read would find a valid value. Does not affect the near cache's LRU order.
    ///
    /// # Errors
    /// Those of [`Client::get`].
    pub async fn contains(&self, key: Key<'_>) -> Result<bool, Error> {
        Ok(self.get::<OnlyTagged>(key, false, None).await?.is_some())
    }

    /// The remaining TTL of a key's value.
    ///
    /// # Errors
    /// Those of [`Client::get`].
    pub async fn ttl(&self, key: Key<'_>) -> Result<RemainingTtl, Error> {
        let mut known = Known::Nothing;
        let mut has_tags = false;

        let mut visit = |read: Read, lent: BorrowedValue<'_>| {
            known = read.known;
            has_tags = lent.tagged().is_some();
        };
        let found = if self.near_has_true_ttls() {
            self.catch_up(&[key]).await;
            self.get_near(key, false, true, &mut visit)
        } else {
            None
        };

        let version = match found {
            Some(_) if has_tags && !self.contains(key).await? => None,
            Some(found) => found?.and_then(|_| known.version()),
            None => self.current_header(key).await?.map(|header| header.version),
        };
        Ok(match version {
            Some(version) => RemainingTtl::of_value(version.lifetime, self.backend.now_ms()),
            None => RemainingTtl::Missing,
        })
    }

    /// The remaining TTLs of values that the caller has just read, with one message per server. Does not check tags.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn ttls(&self, keys: &[Key<'_>]) -> Result<Vec<RemainingTtl>, Error> {
        let mut lifetimes = BTreeMap::new();
        let mut unknown = Vec::new();
        for &key in keys {
            let mut version = None;
            let mut visit = |read: Read, _: BorrowedValue<'_>| version = read.known.version();
            let found = self
                .near_has_true_ttls()
                .then(|| self.get_near(key, false, true, &mut visit));

            match version.filter(|_| matches!(found, Some(Some(Ok(Some(_)))))) {
                Some(version) => _ = lifetimes.insert(key.bytes(), version.lifetime),
                None => unknown.push(key),
            }
        }

        if !unknown.is_empty() {
            let headers = self.live_headers(&unknown).await?.into_iter();
            lifetimes.extend(headers.map(|(key, header)| (key.bytes(), header.version.lifetime)));
        }

        let now_ms = self.backend.now_ms();
        let ttl_of = |key: &Key<'_>| match lifetimes.get(key.bytes()) {
            Some(&lifetime) => RemainingTtl::of_value(lifetime, now_ms),
            None => RemainingTtl::Missing,
        };
        Ok(keys.iter().map(ttl_of).collect())
    }

    /// Counts a read, and returns its record unless a tag has invalidated it.
    pub(super) async fn current_record(
        &self,
        key: Key<'_>,
        read: Result<Lookup, Error>,
    ) -> Result<Option<Record<'static>>, Error> {
        let Ok(Lookup::Hit(record)) = read else {
            return self.count_read(key, true, read, &mut |_, _| {}).map(|_| None);
        };

        let hit = Lookup::Hit(Record::without_value(record.header));
        self.count_read(key, true, Ok(hit), &mut |_, _| {})?;
        Ok(self.unless_invalidated(key, record, Some(HitSource::Server)).await)
    }

    /// A record, unless one of its tags was invalidated. It is removed then. `source`: where it was counted as a hit.
    pub(super) async fn unless_invalidated(
        &self,
        key: Key<'_>,
        record: Record<'static>,
        source: Option<HitSource>,
    ) -> Option<Record<'static>> {
        let value = Value::stored(&record.value, record.header.form);
        let tagged = TaggedValue::new(key, record.header.version, value).found_in(source);
        let is_current = !record.header.has_tags || self.keep_if_current(&[tagged]).await == [true];
        is_current.then_some(record)
    }

    /// [`Client::unless_invalidated`] for the record of each key, with one message per server.
    pub(super) async fn drop_invalidated(&self, keys: &[Key<'_>], mut records: Vec<&mut Option<Record<'static>>>) {
        let tagged_at = |index: usize| {
            let Record { header, value } = records[index].as_ref().filter(|record| record.header.has_tags)?;
            let value = Value::stored(value, header.form);
            Some((index, TaggedValue::new(keys[index], header.version, value)))
        };
        let (indexes, tagged): (Vec<_>, Vec<_>) = (0..records.len()).filter_map(tagged_at).unzip();

        let are_current = self.keep_if_current(&tagged).await;
        for (index, is_current) in indexes.into_iter().zip(are_current) {
            records[index].take_if(|_| !is_current);
        }
    }

    /// The header of a key's valid value. The value itself is read only if it has tags to check.
    pub(super) async fn current_header(&self, key: Key<'_>) -> Result<Option<Header>, Error> {
        let header = self.header(key).await?;
        let is_invalidated = header.is_some_and(|header| header.has_tags) && !self.contains(key).await?;
        Ok(header.filter(|_| !is_invalidated))
    }
}
