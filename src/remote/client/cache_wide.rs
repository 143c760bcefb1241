//! Operations that are built from a backend's reads and writes: inspection of replicas, iteration, clear, sync.

use std::collections::HashSet;

use super::Client;
use super::key_scan::NOT_SCANNED;
use crate::backend::leases::LeaseRequest;
use crate::backend::scan::Scan;
use crate::backend::{Backend, Fetch, RepairReport, Replica, ReplicaContent, clears};
use crate::near::Sample;
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::transport::Transport;
use dcc_model::error::Error;
use dcc_model::generation_key;
use dcc_model::hash::KeyFingerprint;
use dcc_model::key::Key;
use dcc_model::version::{Timestamp, Version};

impl<B: Backend> Client<B> {
    /// What every replica of a key holds, and a stand-in for them.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn inspect(&self, key: Key<'_>) -> Result<Vec<Replica>, Error> {
        self.backend.ready().await?;
        Ok(self
            .backend
            .inspect_with_stand_ins(&[key])
            .await
            .pop()
            .unwrap_or_default())
    }

    /// The newest timestamp that any replica has for a key, including a tombstone's.
    pub async fn newest_timestamp(&self, key: Key<'_>) -> Option<Timestamp> {
        newest_version(&self.inspect(key).await.ok()?).map(|version| version.timestamp)
    }

    /// The newest version that any replica has for each key, and the timestamp of the last clear.
    ///
    /// # Errors
    /// [`Error::Closed`], and [`Error::NoLiveNode`] if no replica of one of the keys answers.
    pub async fn newest_versions(&self, keys: &[Key<'_>]) -> Result<(Vec<Option<Version>>, Option<Timestamp>), Error> {
        self.backend.ready().await?;
        let replicas_by_key = self.backend.inspect(keys).await;
        if replicas_by_key.iter().any(|replicas| self.is_unanswered(replicas)) {
            return Err(Error::NoLiveNode);
        }

        let cleared = self.backend.last_clear().map(|cleared| cleared.version.timestamp);
        let versions = replicas_by_key
            .iter()
            .map(|replicas| newest_version(replicas))
            .collect();
        Ok((versions, cleared))
    }

    /// Whether no replica has answered, or only those that have lost the key while another one stalls.
    fn is_unanswered(&self, replicas: &[Replica]) -> bool {
        let is_stalled =
            |replica: &Replica| replica.is_unknown() && self.backend.transport().may_resume(replica.server);
        let is_emptied = |replica: &Replica| replica.state == State::Cold && replica.header().is_none();

        let mut answers = replicas.iter().filter(|replica| !replica.is_unknown()).peekable();
        answers.peek().is_none() || answers.all(is_emptied) && replicas.iter().any(is_stalled)
    }

    /// Calls `visit_page` with pages of the keys that have a value. A key written or removed meanwhile may or may not
    /// appear.
    ///
    /// # Errors
    /// [`Error::Closed`], any error of `visit_page`, and [`Error::Server`] if some keys may be only on servers that do
    /// not answer.
    pub async fn keys(
        &self,
        mut visit_page: impl AsyncFnMut(&[(Key<'_>, Header)]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.scan_keys(b"*", async |keys| visit_page(&self.live_headers(keys).await?).await)
            .await
    }

    /// Those of the keys that have a value, with their headers.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn live_headers<'k>(&self, keys: &[Key<'k>]) -> Result<Vec<(Key<'k>, Header)>, Error> {
        self.backend.ready().await?;
        let read = self.backend.read_many(keys, Fetch::Header, None);
        let outcomes = self.read_validated(keys, read).await;

        let live = keys
            .iter()
            .zip(outcomes)
            .filter_map(|(key, outcome)| Some((*key, outcome.ok()?.lookup.header()?)));
        Ok(live.collect())
    }

    /// Those of the keys without a value that some process is computing, or has stored just now.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn being_filled<'k>(&self, keys: &[Key<'k>]) -> Result<Vec<Key<'k>>, Error> {
        self.backend.ready().await?;

        // A fill that began on a tombstone has no placeholder. No fill has the ticket 0, so this releases nothing.
        let probes: Vec<_> = keys.iter().map(|&key| LeaseRequest::release(key, 0)).collect();
        let leases = self.backend.lease(&probes).await;
        let replicas = self.backend.inspect(keys).await;

        let is_in_use = |replica: &Replica| {
            replica.content == ReplicaContent::Placeholder || replica.header().is_some_and(|held| !held.is_remove())
        };
        let found = keys
            .iter()
            .zip(leases.iter().zip(&replicas))
            .filter(|(_, (lease, replicas))| lease.is_taken || replicas.iter().any(is_in_use));
        Ok(found.map(|(&key, _)| key).collect())
    }

    /// Calls `visit_page` with pages of the keys that match a pattern of literals and stars. It reads no record, so
    /// keys with a tombstone appear too.
    ///
    /// # Errors
    /// Those of [`Client::keys`].
    pub async fn scan_keys(
        &self,
        pattern: &[u8],
        mut visit_page: impl AsyncFnMut(&[Key<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.backend.ready().await?;
        let mut scan = Scan::new(&self.backend.roster()).matching(pattern);
        // A pattern that begins with text names its keys, as on plain Redis, and is spared the second scan.
        if pattern.starts_with(b"*") {
            scan = scan.without_nested_caches();
        }
        let mut seen = HashSet::new();

        while let Some((_, names)) = scan.next_page(&self.backend).await {
            let is_new = |name: &&Vec<u8>| !generation_key::is_hidden(name) && seen.insert(KeyFingerprint::of(name));
            let keys: Vec<_> = names
                .iter()
                .filter(is_new)
                .filter_map(|name| Key::new(name).ok())
                .collect();

            visit_page(&keys).await?;
        }

        self.backend.roster().check_covered(scan.scanned, NOT_SCANNED)
    }

    /// Invalidates everything written so far, and waits until no new write can count as cleared. If no server stores
    /// the clear record, the clear is retried in the background.
    ///
    /// # Errors
    /// [`Error::Closed`], and those of [`Backend::clear`].
    pub async fn clear(&self) -> Result<(), Error> {
        let backend = &self.backend;
        self.store_clear(None).await?;

        backend.transport().sleep(clears::wait_us(backend).div_ceil(1000)).await;
        Ok(())
    }

    /// Stores the record of a new clear, or of the one that failed after it began at `failed_us`.
    pub(super) async fn store_clear(&self, failed_us: Option<u64>) -> Result<(), Error> {
        self.backend.ready().await?;
        let journal = &self.backend.shared().journal;
        let now_us = self.backend.now_us();
        let began_us = failed_us.unwrap_or(now_us);
        let result = self.backend.clear(now_us.saturating_sub(began_us)).await;

        // A clear record that one server has stored is spread to the others.
        if let Ok(()) | Err(Error::Quorum { reached: 1.., .. }) = result {
            if failed_us.is_some() {
                Box::pin(self.begin_epoch_for_late_clear()).await;
            }
            journal.note_cleared(began_us);
        } else {
            journal.request_clear(began_us);
            self.backend.shared().flush_near();
        }
        result.map_err(|error| self.backend.with_cause(error))
    }

    /// Brings all reachable replicas in sync now.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn sync(&self) -> Result<RepairReport, Error> {
        self.backend.ready().await?;
        Ok(self.backend.sync().await)
    }

    /// Measures staleness: compares sampled near-cache hits with the servers. A key that was written after its hit is
    /// skipped, because its newest version at that time is unknown.
    pub(crate) async fn measure_near(&self) {
        let Some(near) = self.near() else { return };
        for Sample { key, version, at_us } in near.meter().take() {
            let Ok(key) = Key::new(&key) else { continue };
            let Ok(replicas) = self.inspect(key).await else { return };

            let in_sync = replicas.iter().filter(|replica| replica.state == State::Live);
            let newest = in_sync.filter_map(Replica::header).max_by_key(|held| held.version);
            let newer = newest.filter(|held| held.version > version && !held.version.is_same_value(version));

            let at_ms = self.backend.shared().clock.time_us(at_us) / 1000;
            if let Some(stale_ms) = newer.map_or(Some(0), |held| at_ms.checked_sub(stored_ms(held)?)) {
                near.meter().note(stale_ms);
            }
        }
    }
}

/// When a record was stored. `None` if it may have been dated back by an unknown time, as a result is by its computation.
fn stored_ms(header: Header) -> Option<u64> {
    let Some(clock_us) = header.clock_us() else {
        return Some(header.written_ms);
    };

    let timestamp_ms = clock_us / 1000;
    let is_dated_back = header.version.lifetime.is_result() || timestamp_ms + clears::LEAD_MS < header.written_ms;
    (header.is_remove() || !is_dated_back).then_some(header.written_ms.max(timestamp_ms))
}

fn newest_version(replicas: &[Replica]) -> Option<Version> {
    Replica::newest(replicas).map(|header| header.version)
}
