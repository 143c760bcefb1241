//! Every operation on servers, once, over any backend. `Servers` runs them on a thread or an event loop, and the simulator in
//! virtual time. Callers use `get.rs`, `put.rs`, `remove.rs`, `edits.rs`, `fill.rs`, `operations.rs` and `tick.rs`. This file has the
//! reads and writes below them, which keep the near cache and the journal in step with the servers.
//!
//! Invariant: a read fills the near cache only if the key was not invalidated after the read began, and a write invalidates
//! its key before it returns. So a process always reads its own writes.

pub mod check;
pub mod count_keys;
mod counting;
pub mod dependencies;
mod doubts;
pub mod edits;
mod epoch;
mod exit;
pub mod fill;
pub mod get;
mod guarded_set;
mod operations;
pub(super) mod put;
mod recency;
mod recovery;
mod remove;
mod tick;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use super::backend::{Backend, Fetch, Lookup, ReadOutcome, Unsettled, WriteOptions, WriteOutcome, writes};
use super::protocol::record::{Header, Record};
use crate::near::{Here, Near, Usage};
use dcc_core::model::config::Quorum;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::{Lifetime, Ttl};
use dcc_core::model::value::Value;
use dcc_core::model::write::Write;
use dcc_core::store::Visit;
use dcc_core::telemetry::counters::Counters;
use dcc_core::telemetry::profile::Profile;

/// One process's client of a cache on servers.
pub struct Client<B> {
    /// Where the records are stored. Writing to it directly bypasses the near cache's invalidation.
    pub backend: B,
    pub(super) default_ttl: Option<Duration>,
    pub(super) counters: Counters,
    pub(super) profile: Profile,
    /// Whether the application uses guarded sets, which need a delete record for each repeated remove too.
    pub(super) records_deletes: AtomicBool,
}

impl<B: Backend> Client<B> {
    /// A client without a default TTL, which collects no summary.
    pub fn new(backend: B) -> Self {
        let counters = Counters::new(0);
        let profile = Profile::new(false);
        Self {
            backend,
            default_ttl: None,
            counters,
            profile,
            records_deletes: AtomicBool::new(false),
        }
    }

    /// The expiry of a write that is made now.
    pub fn lifetime_from_now(&self, ttl: Ttl) -> Lifetime {
        match ttl {
            Ttl::OfCache => Lifetime::new(self.backend.now_ms(), self.default_ttl),
            Ttl::Forever => Lifetime::NONE,
            Ttl::For(ttl) => Lifetime::new(self.backend.now_ms(), Some(ttl)),
        }
    }

    /// The near cache, if it is enabled.
    #[inline]
    pub fn near(&self) -> Option<&Arc<Near>> {
        self.backend.shared().near.as_ref()
    }

    /// Looks a key up in the near cache and lends a hit to `visit`. Without
    /// `waits`, a locked near cache gives [`Here::Busy`].
    #[inline]
    pub fn read_near(&self, key: Key<'_>, usage: Usage, waits: bool, visit: Visit<'_>) -> Here {
        self.read_near_at(key, usage, waits, self.backend.now_us(), visit)
    }

    /// [`Client::read_near`] for a caller that has read the clock.
    #[inline]
    pub fn read_near_at(&self, key: Key<'_>, usage: Usage, waits: bool, now_us: u64, visit: Visit<'_>) -> Here {
        let shared = self.backend.shared();
        match &shared.near {
            Some(near) if !shared.is_closed() && shared.settings.read_quorum == Quorum::One => {
                near.read(key, (usage, waits), now_us, || shared.clock.lifetime_ms(now_us), visit)
            }
            _ => Here::Unknown,
        }
    }

    /// Removes a key from the near cache.
    pub fn invalidate(&self, key: Key<'_>) {
        self.near().inspect(|near| near.invalidate(key));
    }

    /// Reads keys from the servers and fills the near cache. `quorum` overrides the configured read quorum.
    ///
    /// # Errors
    /// [`Error::Closed`]. Per key, those of [`Backend::read_many`].
    pub async fn read_many(
        &self,
        keys: &[Key<'_>],
        quorum: Option<Quorum>,
    ) -> Result<Vec<Result<Lookup, Error>>, Error> {
        self.backend.ready().await?;
        // Pinned here, so that the layers below hold a pointer instead of a copy each.
        let read = pin!(self.backend.read_many(keys, Fetch::Value, quorum));
        Ok(self.read_through(keys, read).await)
    }

    /// Runs a read of these keys, and fills the near cache from its results.
    pub(super) async fn read_through(
        &self,
        keys: &[Key<'_>],
        read: impl Future<Output = Vec<Result<ReadOutcome, Error>>>,
    ) -> Vec<Result<Lookup, Error>> {
        self.backend.shared().echoes.note_read();
        let near = self.near();
        let tokens: Vec<_> = near
            .iter()
            .flat_map(|near| keys.iter().map(|key| near.begin(*key)))
            .collect();
        self.send_due_touches();
        let outcomes = self.read_checked(keys, read).await;
        self.note_server_hits(keys, &outcomes);
        if let Some(near) = near {
            let now_ms = self.backend.now_ms();
            for ((&key, token), outcome) in keys.iter().zip(tokens).zip(&outcomes) {
                let Ok(ReadOutcome {
                    lookup,
                    is_cacheable: true,
                }) = outcome
                else {
                    continue;
                };
                match lookup {
                    Lookup::Hit(Record { header, value }) => {
                        near.insert(token, key, header.version, Value::stored(value, header.form), now_ms);
                    }
                    Lookup::Miss(why) => near.insert_miss(token, key, *why, now_ms),
                }
            }
        }
        outcomes
            .into_iter()
            .map(|outcome| outcome.map(|outcome| outcome.lookup))
            .collect()
    }

    /// Reads one key from the servers and fills the near cache.
    ///
    /// # Errors
    /// Those of [`Client::read_many`].
    pub async fn read(&self, key: Key<'_>) -> Result<Lookup, Error> {
        single(self.read_many(&[key], None).await?)
    }

    /// What a read of the servers would find, without the value. Does not fill the near cache.
    ///
    /// # Errors
    /// Those of [`Client::read_many`].
    pub async fn peek(&self, key: Key<'_>) -> Result<Lookup, Error> {
        self.backend.ready().await?;
        let keys = [key];
        single(
            self.read_checked(&keys, self.backend.read_many(&keys, Fetch::Header, None))
                .await,
        )
        .map(|outcome| outcome.lookup)
    }

    /// The header of a key's value on the servers, or `None` for a miss.
    ///
    /// # Errors
    /// Those of [`Client::read_many`].
    pub async fn header(&self, key: Key<'_>) -> Result<Option<Header>, Error> {
        Ok(match self.peek(key).await? {
            Lookup::Hit(record) => Some(record.header),
            Lookup::Miss(_) => None,
        })
    }

    /// Applies puts and removes, records them in the journal, and invalidates their keys in the near cache.
    ///
    /// # Errors
    /// [`Error::Closed`]. Per write, those of [`Backend::write_many`].
    pub async fn write_many(
        &self,
        writes: &[Write<'_>],
        options: &WriteOptions,
    ) -> Result<Vec<Result<WriteOutcome, Error>>, Error> {
        self.backend.ready().await?;
        let mut unsettled = Unsettled::default();
        let send = self.backend.write_and_find_markers(writes, options, &mut unsettled);
        let outcomes = self.write_through(writes, options, || send).await;
        self.remove_markers(&unsettled.markers).await;
        if !unsettled.results.is_empty() {
            let keys: Vec<_> = unsettled.results.iter().map(|&at| writes[at].key).collect();
            Box::pin(self.invalidate_dependents(&keys)).await;
        }
        Ok(outcomes)
    }

    /// Runs `send`, which applies these writes, and keeps the journal and the near cache in step with its results.
    pub(super) async fn write_through<Sent: Future<Output = Vec<Result<WriteOutcome, Error>>>>(
        &self,
        writes: &[Write<'_>],
        options: &WriteOptions,
        send: impl FnOnce() -> Sent,
    ) -> Vec<Result<WriteOutcome, Error>> {
        self.send_due_touches();
        let shared = self.backend.shared();
        for write in writes
            .iter()
            .filter(|write| write.only.is_condition() && shared.journal.has_work())
        {
            // The condition must not meet a record that this process has invalidated.
            Box::pin(self.repeat(shared.journal.pending(Some(write.key.bytes())))).await;
        }
        shared.echoes.note_write();
        let losses = shared.journal.losses();
        let mut outcomes = send().await;
        for (write, outcome) in writes.iter().zip(&mut outcomes) {
            if write.only.is_condition()
                && self.has_doubts()
                && matches!(outcome, Ok(WriteOutcome { newest: false, .. }))
            {
                // Reads hide a doubtful record, so the caller would try again in vain.
                let replicas = Box::pin(self.backend.inspect(&[write.key])).await.concat();
                let mut values = replicas
                    .iter()
                    .filter_map(|replica| replica.held.flatten().filter(|held| !held.is_remove()));
                let is_hidden = |held| self.is_hidden(write.key, held, self.backend.now_us());
                if values.any(|held| is_hidden(held) && !self.is_overwritten(write.key, held)) {
                    *outcome = Err(Error::NoLiveNode);
                }
            }
            if let (true, Ok(outcome)) = (options.removes_current, &outcome) {
                // The next put must be newer than a tombstone that has taken the timestamp of a faster clock.
                self.backend.follows(outcome.version.timestamp);
            }
            self.record(write, outcome, options, losses);
            if write.value.is_some() && !write.version.lifetime.expires() {
                shared.note_write_without_ttl();
            }
        }
        // Also after an error: the write may have been applied.
        self.near()
            .inspect(|near| writes.iter().for_each(|write| near.invalidate(write.key)));
        for write in writes
            .iter()
            .filter(|write| self.near().is_some() && writes::invalidates(write, options))
        {
            self.invalidate(Key::stored(&self.backend.key_marker(write.key)));
        }
        options
            .extensions
            .iter()
            .filter_map(|of| Key::new(&of.key).ok())
            .for_each(|marker| self.invalidate(marker));
        outcomes
    }

    /// Applies one put or remove.
    ///
    /// # Errors
    /// Those of [`Client::write_many`].
    pub async fn write(&self, write: Write<'_>, options: &WriteOptions) -> Result<WriteOutcome, Error> {
        single(self.write_many(&[write], options).await?)
    }
}

/// The result of a bulk call with one item.
fn single<T>(mut results: Vec<Result<T, Error>>) -> Result<T, Error> {
    results.pop().unwrap_or(Err(Error::Closed))
}
