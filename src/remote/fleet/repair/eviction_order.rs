//! Keeps the servers' eviction order through a resync or a rebalance (rule 24). Used by `full_scan.rs`.
//!
//! A server treats a copied record as just used. Where it allows `RESTORE`, reconciliation corrects that, and keys can
//! be copied in any order. Otherwise only the time of a request can rank a key. The keys then wait in a [`Backlog`],
//! and are reconciled by age, in three groups.
//!
//! Invariant: every key of the scan is reconciled, whatever is known about its use.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::reconcile::Admission;
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::protocol::eviction::UsageMetric;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::hash::KeyHash;
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;

/// The memory limit for the keys that are sorted together. It holds about a million keys.
const BACKLOG_BYTES_MAX: usize = 64 << 20;

/// The older part of a split gets at least this percentage of the keys, if their ages allow it.
const OLDER_PERCENT_MIN: usize = 45;

/// How a scan keeps the eviction order.
pub(super) enum CopyOrder {
    /// Each page is reconciled as it arrives.
    AsScanned(Admission),
    /// The least recently used keys come first.
    OldestFirst(Backlog),
}

/// A key that a scan has found.
pub(super) struct ScannedKey {
    pub(crate) name: Vec<u8>,
    pub(super) found_on: NodeId,
    /// Whether it is to be reconciled. Other keys only have to keep their place in the order.
    pub(super) matters: bool,
    idle_seconds: u64,
}

/// Scanned keys that wait to be sorted.
pub(super) struct Backlog {
    keys: Vec<ScannedKey>,
    bytes: usize,
    /// The servers on which the repair's reads or copies count as use, and so change the eviction order.
    disturbed: NodeSet,
    /// Identifies this scan as the holder of the lease for sorting.
    pub(crate) ticket: u64,
}

impl Backlog {
    pub(crate) const fn is_full(&self) -> bool {
        self.bytes >= BACKLOG_BYTES_MAX
    }

    /// Takes all keys, the least recently used first.
    pub(super) fn take_sorted(&mut self) -> Vec<ScannedKey> {
        let mut keys = std::mem::take(&mut self.keys);
        self.bytes = 0;

        keys.sort_unstable_by_key(|key| Reverse(key.idle_seconds));
        keys
    }
}

/// Splits sorted keys into an older and a more recent half. Keys of the same age stay together, so the older may be
/// empty.
pub(super) fn halves(keys: &[ScannedKey]) -> (&[ScannedKey], &[ScannedKey]) {
    let boundaries = (1..keys.len()).filter(|&index| keys[index - 1].idle_seconds != keys[index].idle_seconds);

    // Keep the recent part near half or below. A larger one may not fit on the server, which would then evict recent
    // keys.
    let leaves_too_many = |index: usize| index * 100 < keys.len() * OLDER_PERCENT_MIN;
    let middle = boundaries.min_by_key(|&index| (leaves_too_many(index), index.abs_diff(keys.len() / 2)));
    keys.split_at(middle.unwrap_or(0))
}

impl<T: Transport> Fleet<T> {
    /// Chooses how a scan keeps the eviction order, by the commands that the servers allow. The scan copies records to
    /// the `suspects`, which need a resync, or to the new owners in a rebalance.
    pub(super) async fn choose_copy_order(&self, suspects: NodeSet) -> CopyOrder {
        let view = self.view();
        if !view.is_filling() {
            return CopyOrder::AsScanned(Admission::IfRoom);
        }

        let mut disturbed: NodeSet = view.up().filter(|&id| !view.has_no_touch(id)).collect();
        let are_sources_intact = disturbed.is_empty();

        let mut probes = FanOut::new(true);
        for server in view
            .up()
            .filter(|&id| view.topology.is_rebalancing() || suspects.contains(id))
        {
            if let Some(metric) = view.usage_metric(server) {
                probes.add(server, 0, Request::SetUsage(metric, Vec::new()));
            }
        }
        for reply in self.execute(probes).await {
            if !are_sources_intact || !matches!(reply.response, Some(Response::Number(Some(1)))) {
                disturbed.insert(reply.from);
            }
        }

        if disturbed.is_empty() {
            CopyOrder::AsScanned(Admission::Ranked)
        } else if view
            .up()
            .all(|id| view.usage_metric(id) == Some(UsageMetric::IdleSeconds))
        {
            CopyOrder::OldestFirst(Backlog {
                keys: Vec::new(),
                bytes: 0,
                disturbed,
                ticket: self.transport.ticket(),
            })
        } else {
            CopyOrder::AsScanned(Admission::IfRoom)
        }
    }

    /// Adds a page of keys to the backlog. A key whose idle time is unknown counts as just used.
    pub(super) async fn add_to_backlog(
        &self,
        backlog: &mut Backlog,
        found_on: NodeId,
        page: Vec<Vec<u8>>,
        matters: impl Fn(NodeId, &[u8]) -> bool,
    ) {
        let mut fan_out = FanOut::new(true);
        for (index, name) in page.iter().enumerate() {
            fan_out.add(
                found_on,
                index,
                Request::Usage(UsageMetric::IdleSeconds, Cow::Borrowed(name)),
            );
        }
        let replies = self.execute(fan_out).await;

        for (name, reply) in page.into_iter().zip(replies) {
            let idle_seconds = if let Some(Response::Number(Some(seconds))) = reply.response {
                seconds
            } else {
                0
            };
            backlog.bytes += size_of::<ScannedKey>() + name.len();
            backlog.keys.push(ScannedKey {
                matters: matters(found_on, &name),
                name,
                found_on,
                idle_seconds,
            });
        }
    }

    /// Sends `TOUCH` for these keys to the servers in `backlog.disturbed`, so that they are evicted after the older
    /// keys that were just reconciled.
    pub(super) async fn promote(&self, backlog: &Backlog, keys: &[ScannedKey]) {
        let view = self.view();
        let mut keys_by_server = BTreeMap::<_, Vec<_>>::new();
        for key in keys {
            for server in view
                .owners(KeyHash::of(&key.name))
                .filter(|&id| backlog.disturbed.contains(id))
            {
                keys_by_server.entry(server).or_default().push(&key.name[..]);
            }
        }

        self.touch_keys(&keys_by_server).await;
    }
}
