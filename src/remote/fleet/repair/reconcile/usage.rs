//! Gives a copied record the place that its source has in the eviction order (rule 24).

use std::collections::BTreeMap;

use super::Reconciliation;
use crate::fleet::Fleet;
use crate::fleet::batch::{FanOut, ReplicaReply};
use crate::fleet::view::View;
use crate::protocol::eviction::{KeyUsage, UsageMetric};
use crate::protocol::request::{PutResult, Request, Response};
use crate::protocol::transport::Transport;

/// The records in one [`Request::SetUsage`]. The server does nothing else meanwhile.
const USAGES_PER_REQUEST: usize = 32;

impl Reconciliation {
    pub(super) fn on_usage_reply(&mut self, metric: Option<UsageMetric>, usage: Option<u64>) {
        self.usage = match (self.usage, metric.zip(usage)) {
            (Some((known_metric, known)), Some((metric, usage))) if metric == known_metric => match metric {
                UsageMetric::Frequency => Some((metric, known.max(usage))),
                UsageMetric::IdleSeconds => Some((metric, known.min(usage))),
            },
            (known, reported) => known.or(reported),
        };
    }
}

impl<T: Transport> Fleet<T> {
    /// Sets the idle time or LFU count of each record that was just copied to that of its source.
    pub(super) async fn rank_copies(&self, items: &[Reconciliation], replies: &[ReplicaReply], view: &View) {
        let mut usages_by_server = BTreeMap::<_, Vec<_>>::new();
        for reply in replies {
            let item = &items[reply.index];
            if let Some(Response::Put(PutResult::Before(_))) = reply.response
                && let Some(header) = item.newest
                && let Some((metric, usage)) = item.usage
                && view.usage_metric(reply.from) == Some(metric)
            {
                usages_by_server.entry(reply.from).or_default().push(KeyUsage {
                    key: item.key.clone(),
                    header,
                    usage,
                });
            }
        }

        let mut fan_out = FanOut::new(true);
        for (server, usages) in usages_by_server {
            let Some(metric) = view.usage_metric(server) else {
                continue;
            };
            for part in usages.chunks(USAGES_PER_REQUEST) {
                fan_out.add(server, 0, Request::SetUsage(metric, part.to_vec()));
            }
        }
        if !fan_out.is_empty() {
            self.execute(fan_out).await;
        }
    }
}
