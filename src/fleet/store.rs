//! Servers as a [`Store`]: each verb is the fleet's own, counted, and waits for the servers on the calling thread.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::record::Header;
use super::repair::Repaired;
use super::servers::Servers;
use super::write::How;
use super::{finish, finish_while};
use crate::model::config::Quorum;
use crate::model::dictionary::{Dictionary, DictionaryId, Library};
use crate::model::error::{Error, short};
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::known::{Known, Read};
use crate::model::lifetime::{Lifetime, Ttl};
use crate::model::value::Value;
use crate::model::version::Timestamp;
use crate::model::write::{Only, Write};
use crate::store::{Cleared, Found, GoOn, Keys, Outcome, Refused, Store, Told, Visit, VisitMany, seldom};
use crate::telemetry::counters::Counters;
use crate::telemetry::events::{Events, What};
use crate::telemetry::stats::SyncReport;
use crate::values::lent::BorrowedValue;
use crate::values::{layout, tags};

/// A value may have so many bytes as servers keep it: Valkey's and Redis's own bound is 512 MiB, with what is before the value.
const VALUE_BYTES_MAX: u64 = (512 << 20) - 1024;

/// And this part of a server's memory at most: while it is written it is there several times, and all else would be evicted.
const MEMORY_PART: u64 = 4;

/// What is shorter is not held against that.
const ALWAYS_FITS_BYTES: u64 = 64 << 10;

/// Values need no dictionaries here: what one process trains the others would have to know.
impl Library for Servers {
    fn find(&self, id: DictionaryId) -> Option<Dictionary> {
        self.of_snapshots.load().iter().find(|known| known.id() == id).cloned()
    }

    fn register(&self, _: &Dictionary) -> bool {
        false
    }

    fn claim(&self) -> Option<Dictionary> {
        None
    }

    fn unclaimed(&self) -> Vec<DictionaryId> {
        Vec::new()
    }

    fn needed(&self, _: &[DictionaryId]) -> Vec<DictionaryId> {
        Vec::new()
    }

    fn unpacked_bytes_max(&self) -> u64 {
        VALUE_BYTES_MAX
    }

    fn forget(&self, _: &[DictionaryId]) -> Vec<DictionaryId> {
        Vec::new()
    }
}

impl Servers {
    /// See [`Store::read`]. What is near is an answer; else the servers are asked.
    pub async fn look_up(
        &self,
        key: Key<'_>,
        promote: bool,
        quorum: Option<Quorum>,
        mut visit: impl FnMut(Read, BorrowedValue<'_>),
    ) -> Found {
        if quorum.is_none()
            && let Some(found) = self.read_near(key, promote, true, &mut visit)
        {
            return found;
        }
        match self.fleet.read_by(&[key], quorum).await?.pop() {
            Some(found) => self.lend(key, promote, found, &mut visit),
            None => Ok(None),
        }
    }

    /// See [`Store::keep_current`].
    pub async fn keep_if_current(&self, key: Key<'_>, seen: Timestamp, stored: Value<'_>) -> bool {
        let is_current = self.are_current(stored).await;
        if !is_current {
            self.write_all(&[Write::remove(key, seen)], None).await;
        }
        is_current
    }

    /// See [`Store::is_current`].
    async fn are_current(&self, stored: Value<'_>) -> bool {
        let Some(tags) = tags::read(layout::tags_of(stored)) else { return false };
        for (name, stamp) in tags {
            let Ok(key) = Key::new(&name) else { return false };
            if self.look_up(key, true, None, |_, _| {}).await.ok().flatten() != Some(stamp) {
                return false;
            }
        }
        true
    }

    /// See [`Store::read_many`].
    pub async fn look_up_many(
        &self,
        keys: &[Key<'_>],
        quorum: Option<Quorum>,
        mut visit: impl FnMut(usize, Read, BorrowedValue<'_>),
    ) -> Vec<Found> {
        let mut near = |(at, key): (usize, &Key<'_>)| {
            let known =
                quorum.is_none().then(|| self.read_near(*key, true, true, &mut |read, lent| visit(at, read, lent)));
            known.flatten()
        };
        let mut all: Vec<Option<Found>> = keys.iter().enumerate().map(&mut near).collect();
        let unknown: Vec<usize> = (0..keys.len()).filter(|&at| all[at].is_none()).collect();
        if !unknown.is_empty() {
            let asked: Vec<_> = unknown.iter().map(|&at| keys[at]).collect();
            let found = self.fleet.read_by(&asked, quorum).await;
            let found = found.unwrap_or_else(|error| asked.iter().map(|_| Err(error.clone())).collect());
            for (at, found) in unknown.into_iter().zip(found) {
                all[at] = Some(self.lend(keys[at], true, found, &mut |read, lent| visit(at, read, lent)));
            }
        }
        all.into_iter().map(|found| found.unwrap_or(Ok(None))).collect()
    }

    /// See [`Store::write`].
    async fn write_one(&self, write: Write<'_>, quorum: Option<Quorum>) -> Result<Outcome, Error> {
        self.check_fits(write.key, write.value_bytes())?;
        // The server that decides may have evicted what others still have.
        if write.only == Only::IfAbsent && self.fleet.header(write.key).await?.is_some() {
            // Who is told that there is a value finds it.
            self.fleet.near().inspect(|near| near.forget(write.key));
            return Ok(Outcome { newest: false, was_live: true, reached: 0 });
        }
        // Not only when the write begins: a clear that is heard of then would not be minded here.
        self.fleet.begin().await?;
        if write.only.may_be_cleared(self.fleet.view().cleared.map(|cleared| cleared.version.timestamp))
            && self.fleet.header(write.key).await?.map(|header| header.version.timestamp) != write.only.seen()
        {
            self.fleet.near().inspect(|near| near.forget(write.key));
            return Ok(Outcome { newest: false, was_live: false, reached: 0 });
        }
        self.wrote(&write, self.fleet.write(write, &How { quorum, ..How::default() }).await)
    }

    /// See [`Store::write_many`].
    pub(super) async fn write_all(&self, writes: &[Write<'_>], quorum: Option<Quorum>) -> Vec<Result<Outcome, Error>> {
        let is_simple =
            |write: &Write<'_>| !write.only.is_condition() && self.check_fits(write.key, write.value_bytes()).is_ok();
        if !writes.iter().all(is_simple) {
            let mut all = Vec::with_capacity(writes.len());
            for write in writes {
                all.push(self.write_one(*write, quorum).await);
            }
            return all;
        }
        match self.fleet.write_many(writes, &How { quorum, ..How::default() }).await {
            Ok(all) => writes.iter().zip(all).map(|(write, ended)| self.wrote(write, ended)).collect(),
            Err(error) => writes.iter().map(|_| Err(error.clone())).collect(),
        }
    }

    /// See [`Store::time_left`].
    pub(super) async fn left(&self, key: Key<'_>) -> Result<Option<Option<Duration>>, Error> {
        let (mut known, mut has_tags) = (Known::Nothing, false);
        // What is near may have a shorter life than on the servers.
        let is_kept_as_long = self.fleet.near().is_some_and(|near| near.settings().ttl.is_none());
        let found = match is_kept_as_long {
            true => self.read_near(key, false, true, &mut |read, lent| {
                (known, has_tags) = (read.known, lent.tagged().is_some())
            }),
            false => None,
        };
        let version = match found {
            Some(_) if has_tags && !self.has(key).await? => None,
            Some(found) => found?.and_then(|_| known.version()),
            None => self.current_header(key).await?.map(|header| header.version),
        };
        Ok(version.map(|version| version.lifetime.left(self.fleet.now_ms())))
    }

    /// See [`Store::touch`].
    pub(super) async fn renew(&self, key: Key<'_>, ttl: Ttl) -> Result<bool, Error> {
        match self.current_header(key).await? {
            Some(header) => self.fleet.touch_held(key, header, self.lifetime(ttl)).await,
            None => Ok(false),
        }
    }

    /// The header of what a read would find. The value is read only if it has tags, which may be cleared.
    async fn current_header(&self, key: Key<'_>) -> Result<Option<Header>, Error> {
        let header = self.fleet.header(key).await?;
        let is_cleared = header.is_some_and(|header| header.has_tags) && !self.has(key).await?;
        Ok(header.filter(|_| !is_cleared))
    }

    /// Whether a read would find a key, and its value counts. Not a use.
    ///
    /// # Errors
    /// Those of [`Store::read`].
    pub async fn has(&self, key: Key<'_>) -> Result<bool, Error> {
        let mut tagged = None;
        let found = self.look_up(key, false, None, |_, lent| tagged = lent.tagged()).await?;
        Ok(match (found, tagged) {
            (Some(seen), Some(value)) => self.keep_if_current(key, seen, value.value()).await,
            _ => found.is_some(),
        })
    }
}

impl Store for Servers {
    fn read(&self, key: Key<'_>, promote: bool, quorum: Option<Quorum>, visit: Visit<'_>) -> Found {
        finish(self.look_up(key, promote, quorum, visit))
    }

    fn read_many(&self, keys: &[Key<'_>], quorum: Option<Quorum>, visit: VisitMany<'_>) -> Vec<Found> {
        finish(self.look_up_many(keys, quorum, visit))
    }

    fn write(&self, write: Write<'_>, quorum: Option<Quorum>) -> Result<Outcome, Error> {
        finish(self.write_one(write, quorum))
    }

    fn write_many(&self, writes: &[Write<'_>], quorum: Option<Quorum>) -> Vec<Result<Outcome, Error>> {
        finish(self.write_all(writes, quorum))
    }

    fn remove_by_clock(&self, key: Key<'_>, stamp: Timestamp, quorum: Option<Quorum>) -> Result<Outcome, Error> {
        let ended = finish(self.fleet.remove_by_clock(key, quorum));
        self.wrote(&Write::remove(key, stamp), ended)
    }

    fn newest_timestamp(&self, key: Key<'_>) -> Option<Timestamp> {
        finish(self.fleet.newest_timestamp(key))
    }

    fn why_refused(&self, key: Key<'_>, tried: Timestamp, by_clock: bool) -> Refused {
        finish(self.fleet.why_refused(key, tried, by_clock))
    }

    fn told(&self) -> &Told {
        &self.told
    }

    fn touch(&self, key: Key<'_>, ttl: Ttl) -> Result<bool, Error> {
        finish(self.renew(key, ttl))
    }

    fn time_left(&self, key: Key<'_>) -> Result<Option<Option<Duration>>, Error> {
        finish(self.left(key))
    }

    fn some_keys(&self, from: u64) -> Result<Option<(Vec<Keys>, u64)>, Error> {
        // Servers hand out keys in no order that can be taken up again, so the first call gives all of them.
        self.check_open()?;
        if from > 0 {
            return Ok(None);
        }
        let mut all = Keys::default();
        finish(self.fleet.keys(async |live| {
            live.iter().for_each(|(key, _)| all.push(key.bytes()));
            Ok(())
        }))?;
        Ok(Some((vec![all], 1)))
    }

    fn count_keys(&self, go_on: GoOn<'_>) -> Result<Option<usize>, Error> {
        let (mut count, mut goes_on) = (0, true);
        let counted = finish(self.fleet.keys(async |live| {
            count += live.len();
            goes_on = go_on();
            if goes_on { Ok(()) } else { Err(Error::Closed) }
        }));
        if goes_on { counted.map(|()| Some(count)) } else { Ok(None) }
    }

    fn clear(&self) -> Result<(), Error> {
        finish(self.fleet.clear())
    }

    fn clear_older(&self, timestamp: Timestamp, go_on: GoOn<'_>) -> Cleared {
        let mut cleared = Cleared::NOTHING;
        let ended = finish(self.fleet.keys(async |live| {
            cleared.is_over = go_on();
            if !cleared.is_over {
                return Err(Error::Closed);
            }
            let removes: Vec<_> = live.iter().map(|(key, _)| Write::remove(*key, timestamp)).collect();
            for (write, ended) in removes.iter().zip(self.fleet.write_many(&removes, &How::default()).await?) {
                let outcome = self.wrote(write, ended)?;
                cleared.removed += usize::from(outcome.newest && outcome.was_live);
                if !outcome.newest && cleared.of_other_unit.is_none() {
                    cleared.of_other_unit = Some(write.key.bytes().into());
                }
            }
            Ok(())
        }));
        if cleared.is_over {
            cleared.error = ended.err();
        }
        cleared
    }

    fn sync(&self, go_on: GoOn<'_>) -> Result<SyncReport, Error> {
        let began = Instant::now();
        // When it was ended, nobody asks what it came to.
        let repaired = finish_while(self.fleet.sync(), seldom(go_on)).unwrap_or_else(|| Ok(Repaired::default()))?;
        self.events.tell(|| What::SyncFinished { items: repaired.hints, converged: repaired.complete });
        Ok(SyncReport {
            rounds: 1,
            items: repaired.hints,
            bytes: 0,
            converged: repaired.complete,
            seconds: began.elapsed().as_secs_f64(),
        })
    }

    fn check_fits(&self, key: Key<'_>, value_bytes: usize) -> Result<u64, Error> {
        let bytes = (key.bytes().len() + value_bytes) as u64;
        if bytes <= ALWAYS_FITS_BYTES {
            return Ok(bytes);
        }
        let view = self.fleet.view();
        let memories = view.owners(key.hash()).filter_map(|id| view.standing(id)?.beat.memory.as_ref());
        let least = memories.map(|memory| memory.bytes_max).filter(|&bytes_max| bytes_max > 0).min();
        let bytes_max = least.map_or(VALUE_BYTES_MAX, |least| VALUE_BYTES_MAX.min(least / MEMORY_PART));
        if bytes > bytes_max {
            return Err(Error::ValueTooLarge { key: Some(short(key.bytes())), bytes, bytes_max });
        }
        Ok(bytes)
    }

    fn lifetime(&self, ttl: Ttl) -> Lifetime {
        match ttl {
            Ttl::OfCache => Lifetime::new(self.fleet.now_ms(), self.default_ttl),
            Ttl::Forever => Lifetime::NONE,
            Ttl::For(ttl) => Lifetime::new(self.fleet.now_ms(), Some(ttl)),
        }
    }

    fn now(&self) -> Timestamp {
        self.fleet.stamp()
    }

    fn replicas(&self) -> u8 {
        self.fleet.view().document.copies
    }

    fn first_owner(&self, key: Key<'_>) -> NodeId {
        self.first(key)
    }

    fn counters(&self) -> &Counters {
        &self.counters
    }

    fn events(&self) -> &Arc<Events> {
        &self.events
    }

    fn close(&self) {
        self.fleet.close();
        self.events.close();
        drop(self.beat.lock().take());
        self.services.end();
    }

    fn is_closed(&self) -> bool {
        self.fleet.is_closed()
    }
}
