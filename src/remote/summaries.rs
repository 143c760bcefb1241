//! Publishes this process's summary for `dccache report`, from the background thread and once more at the end.
//!
//! ```text
//!   shop:~report:<period>     a hash: process id -> JSON, with the counts of that period so far
//! ```
//!
//! Invariant: an idle process sends nothing, and a failure affects no call.

use std::sync::atomic::Ordering::Relaxed;

use super::backend::Backend;
use super::engine::Servers;
use super::protocol::member::State;
use super::protocol::monitoring::{Monitoring, PERIOD_MS, Period};
use super::protocol::request::{Request, Response};
use super::protocol::slot::slot_of;
use super::protocol::transport::{ServerBatch, Transport};
use super::publisher::{Published, Publisher};
use dcc_core::model::ids::NodeId;
use dcc_core::telemetry::near::{ScopeReport, Staleness};
use dcc_core::telemetry::profile::{KeysSummary, Profile};

/// A summary that a full server evicts is published again for this long after the process was last used.
const GUARD_US: u64 = 15_000_000;

/// The stored format. `_report/summary.py` reads it.
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
struct Summary {
    format: u8,
    version: &'static str,
    pid: u32,
    time_ms: u64,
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

    pub(super) fn current_period(&self) -> Period {
        self.backend().time_us() / 1000 / PERIOD_MS
    }

    /// The primary that holds a period's summaries. In a fleet any server will do, because the report asks all.
    fn home_of(&self, period: Period) -> Option<NodeId> {
        let backend = self.backend();
        if backend.is_fleet() {
            return backend
                .roster()
                .servers
                .iter()
                .find(|server| server.state == State::Live)
                .map(|server| server.id());
        }
        let owner = backend
            .owners_of(slot_of(&[&backend.transport().keyspace().summaries(period)]))
            .pop()?;
        backend
            .roster()
            .servers
            .iter()
            .any(|of| of.id() == owner && of.state == State::Live)
            .then_some(owner)
    }

    /// This process's id, and the period that it is counting.
    fn publishing(&self) -> (u64, Period) {
        let Publisher { process, period, .. } = &self.publisher;
        _ = process.compare_exchange(0, self.backend().transport().ticket(), Relaxed, Relaxed);
        _ = period.compare_exchange(0, self.current_period(), Relaxed, Relaxed);
        (process.load(Relaxed), period.load(Relaxed))
    }

    /// Makes the summary of the period that is being counted, and keeps it in case a server evicts it.
    fn new_summary(&self) -> Option<Published> {
        let backend = self.backend();
        let (_, period) = self.publishing();
        let settings = self.publisher.settings?;
        let time_ms = backend.time_us() / 1000;
        // Without a server for it, the counts must stay marked as new.
        self.home_of(period)?;
        let mut near_scope = self.near().and_then(|near| near.scope_report(backend.now_us()));
        if let Some(scope) = near_scope.as_mut().filter(|_| !settings.shows_keys) {
            // Their number still tells a paused near cache from one that keeps some keys.
            scope
                .prefixes
                .iter_mut()
                .chain([&mut scope.most_pushed])
                .for_each(String::clear);
        }
        let summary = Summary {
            format: 1,
            version: env!("CARGO_PKG_VERSION"),
            pid: std::process::id(),
            time_ms,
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
            keys: self
                .client
                .profile
                .summary(settings.shows_keys, self.client.near_hits(), time_ms),
        };
        let summary = Published {
            period,
            json: json(&summary)?,
        };
        self.publisher.keep(summary.clone());
        Some(summary)
    }

    fn batch_of(&self, Published { period, json }: Published) -> Option<ServerBatch<'static>> {
        let ttl_ms = ((period + 2) * PERIOD_MS).checked_sub(self.backend().time_us() / 1000)?;
        let requests = [
            Monitoring::Publish(period, self.publishing().0, json),
            Monitoring::Expire(period, ttl_ms),
        ];
        Some(ServerBatch::new(
            self.home_of(period)?,
            requests.map(Request::Monitor).into(),
        ))
    }

    /// Publishes the summary if it is due. Call it after each heartbeat.
    pub(super) async fn publish_if_due(&self) {
        let (Some(settings), publisher, now_us) = (self.publisher.settings, &self.publisher, self.backend().now_us())
        else {
            return;
        };
        let (_, period) = self.publishing();
        let current = self.current_period();
        let interval_us = u64::try_from(settings.interval.as_micros()).unwrap_or(u64::MAX);
        _ = publisher.due_us.compare_exchange(0, now_us, Relaxed, Relaxed);
        let is_due = now_us.saturating_sub(publisher.due_us.load(Relaxed)) >= interval_us || current != period;
        let has_news = is_due && self.client.profile.is_dirty();
        if has_news {
            [&publisher.due_us, &publisher.used_us]
                .iter()
                .for_each(|time| time.store(now_us, Relaxed));
        }
        let mut summaries = self.evicted_summaries(now_us).await;
        summaries.extend(has_news.then(|| self.new_summary()).flatten());
        if current != period {
            self.client.profile.roll_over(self.backend().time_us() / 1000);
            publisher.period.store(current, Relaxed);
        }
        for batch in summaries.into_iter().filter_map(|summary| self.batch_of(summary)) {
            let replies = self.backend().transport().execute(vec![batch]).await;
            if current == period && replies.iter().any(|batch| batch.reply.is_err()) {
                self.client.profile.mark_dirty();
            }
        }
    }

    /// The summaries of this process that a full server has lost. The report is needed most when a server evicts fast.
    async fn evicted_summaries(&self, now_us: u64) -> Vec<Published> {
        let (process, _) = self.publishing();
        let used_us = self.publisher.used_us.load(Relaxed);
        let is_recent = used_us > 0 && (now_us.saturating_sub(used_us) < GUARD_US || self.client.profile.is_dirty());
        if !is_recent || !self.may_evict() {
            return Vec::new();
        }
        let kept = self.publisher.kept.load_full();
        let ask = |summary| {
            let &Published { period, .. } = summary;
            Some((
                summary,
                (self.home_of(period)?, Monitoring::HasSummary(period, process)),
            ))
        };
        let (summaries, requests): (Vec<&Published>, Vec<_>) = kept.iter().filter_map(ask).unzip();
        let replies = summaries.into_iter().zip(self.monitor(requests, false).await);
        replies
            .filter(|(_, words)| words.as_ref().is_some_and(|words| *words == [b"0"]))
            .map(|of| of.0.clone())
            .collect()
    }

    /// Publishes what is left, without waiting for a reply. For closing and for the exit of the process.
    pub fn publish_last(&self) {
        if self.client.profile.is_dirty() && !self.backend().shared().is_closed() {
            let batch = self.new_summary().and_then(|summary| self.batch_of(summary));
            self.backend().transport().send_no_reply(batch.into_iter().collect());
        }
    }

    /// Whether a server has used most of its memory.
    pub(super) fn may_evict(&self) -> bool {
        let memories = self
            .backend()
            .roster()
            .servers
            .into_iter()
            .filter_map(|server| server.memory);
        memories
            .into_iter()
            .any(|memory| memory.bytes_max > 0 && memory.bytes_used > memory.bytes_max / 4 * 3)
    }

    /// Sends each request to its server. A result is `None` if the server refuses it or does not answer.
    pub(super) async fn monitor(
        &self,
        requests: Vec<(NodeId, Monitoring)>,
        is_background: bool,
    ) -> Vec<Option<Vec<Vec<u8>>>> {
        let batch = |(server, request)| ServerBatch {
            is_background,
            ..ServerBatch::new(server, vec![Request::Monitor(request)])
        };
        let batches = self
            .backend()
            .transport()
            .execute(requests.into_iter().map(batch).collect())
            .await;
        let words = |batch: ServerBatch<'_>| match batch.reply.ok()?.responses.pop()? {
            Response::Words(words) => Some(words),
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
