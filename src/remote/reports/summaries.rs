//! Publishes this process's summary for `dccache report`, from the background thread and once more at the end.
//!
//! ```text
//!   shop:~report:<period>     a hash: process id -> JSON, with the counts of that period so far
//! ```
//!
//! Invariant: an idle process sends nothing, and a failure affects no call.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;

use super::publisher::{PublishedSummary, Publisher};
use crate::backend::{Backend, ServerState};
use crate::engine::Servers;
use crate::protocol::member::State;
use crate::protocol::monitoring::{Monitoring, PERIOD_MS, Period};
use crate::protocol::request::{Request, Response};
use crate::protocol::slot::slot_of;
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_core::system::block_on::block_on;
use dcc_core::system::signals;
use dcc_core::telemetry::near::{ScopeReport, Staleness};
use dcc_core::telemetry::profile::{KeysSummary, Profile};
use dcc_model::ids::NodeId;

/// A summary that a full server evicts is published again for this long after the process was last used.
const REPUBLISH_US: u64 = 15_000_000;

/// The stored format. `_report/summary.py` reads it.
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
#[cfg_attr(not(feature = "monitor"), expect(dead_code, reason = "it is only serialized"))]
struct Summary {
    format: u8,
    version: &'static str,
    pid: u32,
    time_ms: u64,
    /// When the process began to count.
    started_ms: u64,
    /// The time of the latest clear, or 0.
    cleared_ms: u64,
    pending: u64,
    staleness: Staleness,
    /// `None` unless the near cache has dropped keys.
    near_scope: Option<ScopeReport>,
    keys: KeysSummary,
}

impl Servers {
    /// The counts that this process publishes.
    #[inline]
    pub const fn profile(&self) -> &Profile {
        &self.client.profile
    }

    pub(crate) fn current_period(&self) -> Period {
        self.backend().time_us() / 1000 / PERIOD_MS
    }

    /// The primary that holds a period's summaries. In a fleet any server will do, because the report asks all.
    fn summary_server(&self, period: Period) -> Option<NodeId> {
        let backend = self.backend();
        let roster = backend.roster();
        let mut live = roster
            .servers
            .iter()
            .filter(|server| server.state == State::Live)
            .map(ServerState::id);
        if backend.is_fleet() {
            return live.next();
        }

        let slot = slot_of(&[&backend.transport().keyspace().summaries(period)]);
        let owner = backend.owners_of(slot).pop()?;
        live.find(|&id| id == owner)
    }

    /// This process's id, and the period that it is counting.
    fn process_and_period(&self) -> (u64, Period) {
        let Publisher {
            process,
            period,
            started_ms,
            ..
        } = &self.publisher;
        _ = started_ms.compare_exchange(0, self.backend().time_us() / 1000, Relaxed, Relaxed);
        _ = process.compare_exchange(0, self.backend().transport().ticket(), Relaxed, Relaxed);
        _ = period.compare_exchange(0, self.current_period(), Relaxed, Relaxed);
        (process.load(Relaxed), period.load(Relaxed))
    }

    /// The summary of the period that is being counted.
    fn new_summary(&self) -> Option<PublishedSummary> {
        let (_, period) = self.process_and_period();
        let shows_keys = self.publisher.settings?.shows_keys;
        // Without a server for it, the counts must stay marked as new.
        self.summary_server(period)?;

        let time_ms = self.backend().time_us() / 1000;
        let keys = self.profile().summary(shows_keys, self.client.near_hits(), time_ms);
        self.summary_of(period, keys, time_ms)
    }

    /// Starts the period `next`. Returns the last summary of the old one, if it has new counts.
    fn end_period(&self, next: Period) -> Option<PublishedSummary> {
        let shows_keys = self.publisher.settings?.shows_keys;
        let time_ms = self.backend().time_us() / 1000;
        let keys = self.profile().end_period(shows_keys, self.client.near_hits(), time_ms);
        let ended = self.publisher.period.swap(next, Relaxed);
        self.summary_of(ended, keys?, time_ms)
    }

    /// Makes a summary, and keeps it in case a server evicts it.
    fn summary_of(&self, period: Period, keys: KeysSummary, time_ms: u64) -> Option<PublishedSummary> {
        let backend = self.backend();
        let settings = self.publisher.settings?;

        let mut near_scope = self.near().and_then(|near| near.scope_report(backend.now_us()));
        if let Some(scope) = near_scope.as_mut().filter(|_| !settings.shows_keys) {
            // Their number still tells a paused near cache from one that keeps some keys.
            scope.prefixes.fill(String::new());
            scope.most_pushed.clear();
        }

        let summary = Summary {
            format: 1,
            version: env!("CARGO_PKG_VERSION"),
            pid: std::process::id(),
            time_ms,
            started_ms: self.publisher.started_ms.load(Relaxed),
            cleared_ms: backend
                .last_clear()
                .map_or(0, |cleared| cleared.version.timestamp.get() / 1000),
            pending: backend.shared().journal.report().pending,
            staleness: self
                .client
                .near()
                .map(|near| near.report(backend.now_us()).staleness)
                .unwrap_or_default(),
            near_scope,
            keys,
        };

        let summary = PublishedSummary {
            period,
            json: json(&summary)?,
        };
        self.publisher.keep(summary.clone());
        Some(summary)
    }

    fn batch_of(&self, PublishedSummary { period, json }: PublishedSummary) -> Option<ServerBatch<'static>> {
        let ttl_ms = ((period + 2) * PERIOD_MS).checked_sub(self.backend().time_us() / 1000)?;
        let (process, _) = self.process_and_period();
        let requests = [
            Monitoring::Publish(period, process, json),
            Monitoring::Expire(period, ttl_ms),
        ];
        let server = self.summary_server(period)?;
        Some(ServerBatch::new(server, requests.map(Request::Monitor).into()))
    }

    /// Publishes the summary if it is due. Call it after each heartbeat.
    pub(crate) async fn publish_if_due(&self) {
        let publisher = &self.publisher;
        let Some(settings) = publisher.settings else { return };

        let now_us = self.backend().now_us();
        let (_, period) = self.process_and_period();
        let current = self.current_period();
        let interval_us = u64::try_from(settings.interval.as_micros()).unwrap_or(u64::MAX);
        _ = publisher.due_us.compare_exchange(0, now_us, Relaxed, Relaxed);

        let is_due = now_us.saturating_sub(publisher.due_us.load(Relaxed)) >= interval_us || current != period;
        let has_new_counts = is_due && self.client.profile.is_dirty();
        if has_new_counts {
            publisher.due_us.store(now_us, Relaxed);
            publisher.used_us.store(now_us, Relaxed);
        }

        let mut summaries = self.evicted_summaries(now_us).await;
        if current != period {
            summaries.extend(self.end_period(current));
        } else if has_new_counts {
            summaries.extend(self.new_summary());
        }

        for batch in summaries.into_iter().filter_map(|summary| self.batch_of(summary)) {
            let replies = self.backend().transport().execute(vec![batch]).await;
            if current == period && replies.iter().any(|batch| batch.reply.is_err()) {
                self.client.profile.mark_dirty();
            }
        }
    }

    /// The summaries of this process that a full server has lost. The report is needed most when a server evicts fast.
    async fn evicted_summaries(&self, now_us: u64) -> Vec<PublishedSummary> {
        let (process, _) = self.process_and_period();
        let used_us = self.publisher.used_us.load(Relaxed);
        let is_recent =
            used_us > 0 && (now_us.saturating_sub(used_us) < REPUBLISH_US || self.client.profile.is_dirty());
        if !is_recent || !self.may_evict() {
            return Vec::new();
        }

        let kept = self.publisher.kept.load_full();
        let ask = |summary| {
            let &PublishedSummary { period, .. } = summary;
            let request = (self.summary_server(period)?, Monitoring::HasSummary(period, process));
            Some((summary, request))
        };
        let (summaries, requests): (Vec<&PublishedSummary>, Vec<_>) = kept.iter().filter_map(ask).unzip();

        let replies = summaries.into_iter().zip(self.monitor(requests, false).await);
        replies
            .filter(|(_, words)| words.as_ref().is_some_and(|words| *words == [b"0"]))
            .map(|(summary, _)| summary.clone())
            .collect()
    }

    /// Publishes what is left, without waiting for a reply. For closing.
    pub(crate) fn publish_last(&self) {
        self.backend()
            .transport()
            .send_no_reply(self.last_batch().into_iter().collect());
    }

    /// Publishes what is left before the process ends, which would lose a request that is still queued. The returned
    /// thread ends with the reply, so that the caller can limit its wait.
    pub fn publish_at_exit(self: &Arc<Self>) -> Option<JoinHandle<()>> {
        let batch = self.last_batch()?;
        let servers = Arc::clone(self);
        let publish = move || drop(block_on(servers.backend().transport().execute(vec![batch])));
        signals::spawn("cache-summary", publish).ok()
    }

    fn last_batch(&self) -> Option<ServerBatch<'static>> {
        let is_due = self.client.profile.is_dirty() && !self.backend().shared().is_closed();
        self.batch_of(is_due.then(|| self.new_summary())??)
    }

    /// Whether a server has used most of its memory.
    pub(crate) fn may_evict(&self) -> bool {
        let roster = self.backend().roster();
        let mut memories = roster.servers.into_iter().filter_map(|server| server.memory);
        memories.any(|memory| memory.bytes_max > 0 && memory.bytes_used > memory.bytes_max / 4 * 3)
    }

    /// Sends each request to its server. A result is `None` if the server refuses it or does not answer.
    pub(crate) async fn monitor(
        &self,
        requests: Vec<(NodeId, Monitoring)>,
        is_background: bool,
    ) -> Vec<Option<Vec<Vec<u8>>>> {
        let batch = |(server, request)| ServerBatch {
            is_background,
            ..ServerBatch::new(server, vec![Request::Monitor(request)])
        };
        let batches = requests.into_iter().map(batch).collect();
        let batches = self.backend().transport().execute(batches).await;

        let words = |batch: ServerBatch<'_>| match batch.into_last_response()? {
            Response::Strings(words) => Some(words),
            _ => None,
        };
        batches.into_iter().map(words).collect()
    }
}

#[cfg(feature = "monitor")]
fn json(summary: &Summary) -> Option<Vec<u8>> {
    serde_json::to_vec(summary).ok()
}

#[cfg(not(feature = "monitor"))]
const fn json(_: &Summary) -> Option<Vec<u8>> {
    None
}
