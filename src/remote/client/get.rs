//! The reads that callers make: the near cache first, then the servers, then the check of the value's tags.

use std::time::Duration;

use super::{Client, single};
use crate::backend::{Backend, Lookup};
use crate::protocol::record::{Header, Record};
use dcc_core::model::config::Quorum;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::known::{Known, Read};
use dcc_core::model::value::Value;
use dcc_core::store::Found;
use dcc_core::telemetry::counters::Miss;
use dcc_core::values::borrowed::{BorrowedValue, Entry, Kept, OwnedValue, entry};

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
        let found = self
            .get_stored(key, promote, quorum, |read, lent| kept = entry(read, lent))
            .await?;
        Ok(self.unless_stale(key, found.and(kept)).await)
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
        on_miss: impl FnMut(usize, Miss),
    ) -> Vec<Result<Entry<K>, Error>> {
        let mut kept: Vec<Entry<K>> = keys.iter().map(|_| None).collect();
        let found = self
            .get_many_stored(keys, quorum, |at, read, lent| kept[at] = entry(read, lent), on_miss)
            .await;
        let mut all: Vec<_> = found
            .into_iter()
            .zip(kept)
            .map(|(found, kept)| Ok(found?.and(kept)))
            .collect();
        let (places, tagged): (Vec<_>, Vec<_>) = (0..keys.len())
            .filter_map(|at| {
                let (version, kept) = all[at].as_ref().ok()?.as_ref()?;
                Some((at, (keys[at], version.timestamp, kept.tagged()?)))
            })
            .unzip();
        if !tagged.is_empty() {
            let are_current = Box::pin(self.keep_if_current(&tagged)).await;
            places
                .into_iter()
                .zip(are_current)
                .filter(|(_, is_current)| !is_current)
                .for_each(|(at, _)| all[at] = Ok(None));
        }
        all
    }

    async fn unless_stale<K: Kept>(&self, key: Key<'_>, entry: Entry<K>) -> Entry<K> {
        let (version, kept) = entry?;
        // Boxed, so that the future of every read does not have the size of a write's.
        if let Some(value) = kept.tagged()
            && Box::pin(self.keep_if_current(&[(key, version.timestamp, value)])).await != [true]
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
    ) -> Found {
        if quorum.is_none()
            && let Some(found) = self.get_near(key, promote, true, &mut visit)
        {
            return found;
        }
        let read = single(self.read_many(&[key], quorum).await?);
        self.count_read(key, promote, read, &mut visit)
    }

    /// Reads many keys, with one message per server for those that the near cache lacks. Does not check tags.
    pub(crate) async fn get_many_stored(
        &self,
        keys: &[Key<'_>],
        quorum: Option<Quorum>,
        mut visit: impl FnMut(usize, Read, BorrowedValue<'_>),
        mut on_miss: impl FnMut(usize, Miss),
    ) -> Vec<Found> {
        let mut near = |(at, key): (usize, &Key<'_>)| {
            let known = quorum
                .is_none()
                .then(|| self.get_near(*key, true, true, &mut |read, lent| visit(at, read, lent)));
            known.flatten()
        };
        let mut all: Vec<Option<Found>> = keys.iter().enumerate().map(&mut near).collect();
        let unknown: Vec<usize> = (0..keys.len()).filter(|&at| all[at].is_none()).collect();
        if !unknown.is_empty() {
            let asked: Vec<_> = unknown.iter().map(|&at| keys[at]).collect();
            let reads = self.read_many(&asked, quorum).await;
            let reads = reads.unwrap_or_else(|error| asked.iter().map(|_| Err(error.clone())).collect());
            for (at, read) in unknown.into_iter().zip(reads) {
                if let Ok(Lookup::Miss(why)) = read {
                    on_miss(at, why);
                }
                all[at] = Some(self.count_read(keys[at], true, read, &mut |read, lent| visit(at, read, lent)));
            }
        }
        all.into_iter().map(|found| found.unwrap_or(Ok(None))).collect()
    }

    /// Whether a read would find a valid value. Does not affect the near cache's LRU order.
    ///
    /// # Errors
    /// Those of [`Client::get`].
    pub async fn contains(&self, key: Key<'_>) -> Result<bool, Error> {
        Ok(self.get::<OnlyTagged>(key, false, None).await?.is_some())
    }

    /// The remaining TTL of a key's value: `Some(None)` if it never expires, `None` for a miss.
    ///
    /// # Errors
    /// Those of [`Client::get`].
    pub async fn ttl(&self, key: Key<'_>) -> Result<Option<Option<Duration>>, Error> {
        let mut known = Known::Nothing;
        let mut has_tags = false;
        // With `near_ttl`, the near cache holds a shorter TTL than the servers.
        let has_true_ttl = self.near().is_some_and(|near| near.settings().ttl.is_none());
        let found = match has_true_ttl {
            true => self.get_near(key, false, true, &mut |read, lent| {
                (known, has_tags) = (read.known, lent.tagged().is_some())
            }),
            false => None,
        };
        let version = match found {
            Some(_) if has_tags && !self.contains(key).await? => None,
            Some(found) => found?.and_then(|_| known.version()),
            None => self.current_header(key).await?.map(|header| header.version),
        };
        Ok(version.map(|version| version.lifetime.left(self.backend.now_ms())))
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
        self.count_read(
            key,
            true,
            Ok(Lookup::Hit(Record::without_value(record.header))),
            &mut |_, _| {},
        )?;
        Ok(self.unless_invalidated(key, record).await)
    }

    /// A record, unless one of its tags was invalidated. It is removed then.
    pub(super) async fn unless_invalidated(&self, key: Key<'_>, record: Record<'static>) -> Option<Record<'static>> {
        let seen = record.header.version.timestamp;
        let value = Value::stored(&record.value, record.header.form);
        (!record.header.has_tags || self.keep_if_current(&[(key, seen, value)]).await == [true]).then_some(record)
    }

    /// The header of a key's valid value. The value itself is read only if it has tags to check.
    pub(super) async fn current_header(&self, key: Key<'_>) -> Result<Option<Header>, Error> {
        let header = self.header(key).await?;
        let is_invalidated = header.is_some_and(|header| header.has_tags) && !self.contains(key).await?;
        Ok(header.filter(|_| !is_invalidated))
    }
}
