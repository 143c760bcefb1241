//! Keeps invalidations from being lost: records each write in the journal, hides the records that may be stale, and repeats
//! what the servers may lack. See `backend/journal.rs` and `backend/history.rs`.

use super::Client;
use crate::model::error::Error;
use crate::model::hybrid_clock::was_of_clock;
use crate::model::key::Key;
use crate::model::node_set::NodeSet;
use crate::model::version::Timestamp;
use crate::model::write::{Condition, Write};
use crate::remote::backend::history::Unverified;
use crate::remote::backend::journal::{Invalidation, Pending};
use crate::remote::backend::{Backend, Lookup, Other, ReadOutcome, Replica, WriteOptions, WriteOutcome, writes};
use crate::remote::protocol::member::State;
use crate::remote::protocol::record::Header;
use crate::remote::protocol::request::{Request, Response};
use crate::remote::protocol::transport::{ServerBatch, Transport};
use crate::telemetry::counters::Miss;

/// Pending invalidations are repeated in batches of this size.
const BATCH_KEYS: usize = 1_000;

/// One round of repeating stops after this time, so that heartbeats go on.
const ROUND_US: u64 = 500_000;

impl<B: Backend> Client<B> {
    /// Records the result of a write in the journal. `epoch` is the journal's from before the write.
    pub(super) fn record(
        &self,
        write: &Write<'_>,
        result: &Result<WriteOutcome, Error>,
        options: &WriteOptions,
        epoch: u64,
    ) {
        // A copy repeats an earlier write. A fill invalidates nothing, unless it replaces a value.
        let is_fill = !options.guards.is_empty();
        if options.as_copy || options.since_ms.is_some() || write.only == Condition::Copy {
            return;
        }
        let timestamp = result.as_ref().map_or(write.version, |outcome| outcome.version).timestamp;
        let digest = write.value.map(|_| write.version.digest);
        let invalidation =
            digest.map_or(Invalidation::Remove(timestamp), |digest| Invalidation::Put(timestamp, digest));
        let is_acknowledged = match result {
            Ok(outcome) => outcome.newest && (!is_fill || outcome.was_live),
            Err(Error::Quorum { reached, .. }) if *reached > 0 => true,
            // A conditional put may not have been meant to happen.
            Err(Error::NoLiveNode | Error::Quorum { .. } | Error::Server { .. })
                if !is_fill && (write.value.is_none() || !write.only.is_condition()) =>
            {
                let invalidation = match write.only.seen() {
                    Some(seen) => Invalidation::Remove(seen),
                    None => self.invalidation_for(timestamp, write.by_clock, digest),
                };
                return self.retry_later(write.key, invalidation);
            }
            Err(_) => false,
        };
        if is_acknowledged {
            self.backend.shared().journal.acknowledged(write.key.bytes(), invalidation, epoch, self.backend.now_us());
        }
    }

    /// The invalidation that stands for a failed remove, or for a failed put of a value with this digest.
    fn invalidation_for(&self, timestamp: Timestamp, by_clock: bool, digest: Option<u64>) -> Invalidation {
        match (by_clock, digest) {
            // This process's own clock may be wrong by hours. Its timestamp would remove nothing, or block later puts.
            (true, _) if !self.backend.shared().clock.is_plausible(timestamp, self.backend.now_us()) => {
                Invalidation::RemoveOther { written_ms: u64::MAX, known: None }
            }
            (true, Some(digest)) => Invalidation::PutCurrent { timestamp, digest },
            (false, Some(digest)) => Invalidation::Put(timestamp, digest),
            // Without a reply, it is unknown which unit the key's timestamps have.
            (true, None) => Invalidation::RemoveCurrent { timestamp, written_ms: self.written_ms() },
            (false, None) => Invalidation::Remove(timestamp),
        }
    }

    fn written_ms(&self) -> u64 {
        writes::written_ms(self.backend.now_ms(), self.backend.last_clear(), &WriteOptions::default())
    }

    fn retry_later(&self, key: Key<'_>, invalidation: Invalidation) {
        let shared = self.backend.shared();
        if shared.journal.failed(key.bytes(), invalidation, self.backend.now_us()) {
            log::warn!(
                "more writes have failed than the invalidation journal can hold; the cache will be cleared when the servers \
                 are back, so that no stale value is served"
            );
        }
        shared.request_heartbeat();
    }

    /// Removes a key as soon as its server can be reached, unless it has the timestamp `known` or was written after this call.
    pub fn remove_later_unless(&self, key: Key<'_>, known: Option<Timestamp>) {
        self.retry_later(key, Invalidation::RemoveOther { written_ms: self.written_ms(), known });
        self.invalidate(key);
    }

    /// Treats a put or remove that was not sent like one that failed.
    pub fn invalidate_later(&self, key: Key<'_>, timestamp: Timestamp, by_clock: bool, is_put: bool) {
        self.retry_later(key, self.invalidation_for(timestamp, by_clock, is_put.then_some(0)));
        self.invalidate(key);
    }

    /// Runs a read of these keys, and turns hits that may be stale into misses.
    pub(super) async fn read_checked(
        &self,
        keys: &[Key<'_>],
        read: impl Future<Output = Vec<Result<ReadOutcome, Error>>>,
    ) -> Vec<Result<ReadOutcome, Error>> {
        // A retry can overtake the read, and would no longer be pending when the old record arrives.
        let (journal, mut pending) = (&self.backend.shared().journal, Vec::new());
        if journal.has_work() {
            pending.extend(keys.iter().map(|key| journal.pending(Some(key.bytes()))));
        }
        let mut outcomes = read.await;
        for (pending, outcome) in pending.iter().zip(&mut outcomes) {
            if matches!(outcome, Ok(ReadOutcome { lookup: Lookup::Hit(record), .. }) if self.is_covered(pending, record.header))
            {
                *outcome = Ok(ReadOutcome { lookup: Lookup::Miss(Miss::Removed), is_cacheable: false });
            }
        }
        self.hide_doubtful(keys, &mut outcomes);
        outcomes
    }

    /// Whether one of a key's pending invalidations covers its record.
    fn is_covered(&self, pending: &[(Box<[u8]>, Pending)], header: Header) -> bool {
        let spread_us = self.backend.shared().clock.uncertainty_us();
        pending.iter().any(|(_, pending)| pending.invalidation.tombstone(Some(header), spread_us).is_some())
    }

    /// Whether [`Client::doubt`] can find anything.
    #[inline]
    pub(in crate::remote) fn has_doubts(&self) -> bool {
        let shared = self.backend.shared();
        shared.journal.has_work() || shared.history.has_suspects(self.backend.now_us())
    }

    /// Why a record must count as a miss, if it may be stale.
    #[cold]
    pub(super) fn doubt(&self, key: Key<'_>, header: Header) -> Option<Miss> {
        let (backend, shared) = (&self.backend, self.backend.shared());
        let is_cleared = shared.journal.needs_clear() && shared.journal.is_clear_requested() || self.is_clear_due();
        if is_cleared || self.is_covered(&shared.journal.pending(Some(key.bytes())), header) {
            return Some(Miss::Removed);
        }
        // All writes of the seconds after a clear get the same write time. Without a clock timestamp, their age is unknown.
        let is_dated = was_of_clock(header.version.timestamp)
            || backend.last_clear().is_none_or(|cleared| header.written_ms > cleared.written_ms + 1);
        let (partition, header) = (backend.partition_of(key), is_dated.then_some(header));
        let is_suspect = |&server: &_| shared.history.is_suspect(server, Some(partition), header, backend.now_us());
        backend.owners_of(partition).iter().any(is_suspect).then_some(Miss::ServerDown)
    }

    /// A clear for an overflow waits until every key has a reachable server. It would otherwise be repeated throughout an outage.
    fn is_clear_due(&self) -> bool {
        let journal = &self.backend.shared().journal;
        journal.needs_clear() && {
            let roster = self.backend.roster();
            let down = roster.servers.iter().filter(|server| server.state <= State::Unheard).count();
            down < usize::from(roster.replicas) || journal.is_clear_requested() && down < roster.servers.len()
        }
    }

    /// Repeats what the servers may lack. Call it after each heartbeat. It asks for an early heartbeat while work remains.
    pub async fn recover(&self) {
        let shared = self.backend.shared();
        if !self.has_doubts() || shared.settings.read_only {
            return;
        }
        self.verify_histories().await;
        if self.is_clear_due() {
            // If it fails, it stays pending.
            let _ = self.clear().await;
        }
        if self.backend.roster().up().next().is_some() {
            self.repeat(shared.journal.pending(None)).await;
        }
        if self.has_doubts() {
            shared.request_heartbeat();
        }
    }

    /// Applies pending invalidations on the servers.
    pub(super) async fn repeat(&self, pending: Vec<(Box<[u8]>, Pending)>) {
        let (backend, mut failing) = (&self.backend, NodeSet::new());
        let (journal, until_us) = (&backend.shared().journal, backend.now_us() + ROUND_US);
        let mut left = pending.iter().filter_map(|(key, pending)| Some((Key::new(key).ok()?, *pending)));
        while backend.now_us() < until_us {
            // One failing server must not hold up the others.
            let is_worth_trying = |(key, _): &(Key<'_>, Pending)| !failing.contains(backend.first_owner(*key));
            let (keys, batch): (Vec<_>, Vec<_>) = left.by_ref().filter(is_worth_trying).take(BATCH_KEYS).unzip();
            if keys.is_empty() {
                break;
            }
            let (epoch, mut removes, mut waiting) = (journal.epoch(), Vec::new(), Vec::new());
            for ((&key, pending), replicas) in keys.iter().zip(batch).zip(backend.inspect(&keys).await) {
                match tombstone_for(pending.invalidation, &replicas, backend.shared().clock.uncertainty_us()) {
                    None => drop(failing.insert(backend.first_owner(key))),
                    Some(None) => journal.repeated(key.bytes(), pending, None, epoch, backend.now_us()),
                    Some(Some(timestamp)) => {
                        removes.push(Write::remove(key, timestamp));
                        waiting.push(pending);
                    }
                }
            }
            let results = backend.write_many(&removes, &WriteOptions::default()).await;
            for ((remove, pending), result) in removes.iter().zip(waiting).zip(results) {
                self.invalidate(remove.key);
                if let Ok(_) | Err(Error::Quorum { reached: 1.., .. }) = result {
                    let tombstone = Some(remove.version.timestamp);
                    journal.repeated(remove.key.bytes(), pending, tombstone, epoch, backend.now_us());
                } else {
                    failing.insert(backend.first_owner(remove.key));
                }
            }
        }
    }

    /// For `on_data_loss="clear"`: each server stores the id of the history in which a client last checked it. Another id means
    /// a restart or a failover since then, so the cache is cleared, once, by whichever client comes first.
    async fn verify_histories(&self) {
        let (history, mut is_cleared) = (&self.backend.shared().history, false);
        for unverified in history.unverified() {
            let Unverified { server, history_id, has_lost, is_harmless } = unverified;
            let roster = self.backend.roster();
            let metadata = roster.servers.iter().find(|of| of.id() == server).and_then(|of| of.metadata);
            let stored = match metadata {
                Some(number) => match self.request(server, Request::ReadHistory(number)).await {
                    Some(Response::History(stored)) => stored,
                    _ => continue,
                },
                None => None,
            };
            let is_current = stored == Some(history_id);
            if !is_current && !is_cleared && (has_lost || stored.is_some() && !is_harmless) {
                if self.clear().await.is_err() {
                    continue;
                }
                log::warn!("a server has restarted or failed over, so the cache was cleared (on_data_loss=\"clear\")");
                is_cleared = true;
            }
            if let Some(number) = metadata.filter(|_| !is_current) {
                self.request(server, Request::SetHistory(number, history_id)).await;
            }
            history.verified(unverified);
        }
    }

    async fn request(&self, server: u8, request: Request<'static>) -> Option<Response> {
        self.backend
            .transport()
            .execute(vec![ServerBatch::new(server, vec![request])])
            .await
            .pop()?
            .reply
            .ok()?
            .responses
            .pop()
    }
}

/// The tombstone that applies an invalidation to these replicas, if one is needed. `None` if no replica answered.
fn tombstone_for(invalidation: Invalidation, replicas: &[Replica], spread_us: u64) -> Option<Option<Timestamp>> {
    if replicas.iter().any(|replica| replica.other == Some(Other::Foreign)) {
        return Some(None);
    }
    let newest = replicas.iter().filter_map(|replica| replica.held).max_by_key(|held| held.map(|held| held.version))?;
    // A replica that did not answer may hold anything older. Writing to the others leaves a hint for it.
    let older = |replica: &Replica| match replica.held {
        Some(held) if replica.other.is_none() => held,
        _ => Some(Header::placeholder(0, 0)),
    };
    let for_older =
        replicas.iter().filter_map(|replica| invalidation.tombstone(Some(older(replica)?), spread_us)).max();
    let spares_newest =
        |&timestamp: &Timestamp| newest.is_none_or(|of| of.is_remove() || timestamp < of.version.timestamp);
    Some(invalidation.tombstone(newest, spread_us).or(for_older.filter(spares_newest)))
}
