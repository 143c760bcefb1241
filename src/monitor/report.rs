//! The JSON routes of the monitoring server. Field names are those of the Python classes.
//!
//! ```text
//!   /api/stats.json      `Cache.stats().as_dict()`, and more
//!   /api/explain.json    `Cache.explain(key).as_dict()`
//!   /api/ring.json       the members, and each one's share of the hash space
//! ```

use std::time::Duration;

use serde::{Serialize, Serializer};

use super::process::Process;
use dcc_core::observe::Observe;
use dcc_core::observe::explained::{Explanation, OwnerReport};
use dcc_core::telemetry::counters::Call;
use dcc_core::telemetry::near::{NearReport, ScopeReport, Staleness};
use dcc_core::telemetry::servers::{EpochCounts, FleetReport, JournalReport, ServerReport};
use dcc_core::telemetry::stats::{Figure, Gauges, Latency, NodeReport, ValueStats, figures};
use dcc_model::error::Error;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;

/// Named figures, such as a node's counters and contents.
struct Figures(Vec<(&'static str, Figure)>);

impl Serialize for Figures {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, figure)| (name, UntaggedFigure(figure))))
    }
}

struct UntaggedFigure<'a>(&'a Figure);

impl Serialize for UntaggedFigure<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Figure::Count(count) => serializer.serialize_u64(*count),
            Figure::Share(share) => serializer.serialize_f64(*share),
            Figure::Counts(counts) => serializer.collect_map(counts.iter().copied()),
            Figure::Text(text) => text.serialize(serializer),
        }
    }
}

#[derive(Serialize)]
struct NodeJson {
    id: NodeId,
    live: bool,
    state: &'static str,
    /// Only during a simulated network partition.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    cut_from: Vec<NodeId>,
    #[serde(flatten)]
    figures: Figures,
    #[serde(flatten)]
    server: Option<ServerReport>,
}

/// One value for each kind of call.
#[derive(Serialize)]
struct ByCall<T> {
    get: T,
    put: T,
    remove: T,
}

impl<T> ByCall<T> {
    fn new(value_for: impl Fn(Call) -> T) -> Self {
        Self {
            get: value_for(Call::Get),
            put: value_for(Call::Put),
            remove: value_for(Call::Remove),
        }
    }
}

#[derive(Serialize)]
struct StatsJson {
    nodes: Vec<NodeJson>,
    #[serde(flatten)]
    figures: Figures,
    bytes_to_free: u64,
    gossip_rounds: u64,
    gossip_items: u64,
    gossip_bytes: u64,
    keys: Option<u64>,
    effective_copies: Option<f64>,
    copies_in_use: Option<f64>,
    unseen_writes: Option<u64>,
    oldest_unseen: Option<u64>,
    /// The age of the oldest unseen write, in seconds. Only in-process nodes measure it.
    replication_lag: Option<f64>,
    /// How long ago these six were counted, in seconds.
    counted_ago: Option<f64>,
    latency: ByCall<Latency>,
    /// Statistics of compression and signing.
    values: Figures,
    /// For each bound in seconds, the number of timed calls within it. The last is the total.
    latency_bounds: Vec<f64>,
    latency_below: ByCall<Vec<u64>>,
    /// Changes when the membership changes.
    epoch: u64,
    replicas: u8,
    /// The entry limit of each node.
    node_entries: Option<u32>,
    /// The process that owns the cache: each has its own.
    process: Process,
    /// When this server started, in Unix seconds. Counters are comparable only while it stays the same.
    serving_since: f64,
    /// Background work of a cache on servers.
    journal: Option<JournalReport>,
    epochs: Option<EpochCounts>,
    fleet: Option<FleetReport>,
    /// The near cache, and its measured staleness.
    near: Option<NearReport>,
    near_scope: Option<ScopeReport>,
    staleness: Option<Staleness>,
}

/// Bucket bounds for the dashboard's latency chart, in nanoseconds: from 50 ns to a minute, each a quarter above the
/// last.
fn latency_bounds_ns() -> Vec<u64> {
    let bounds = std::iter::successors(Some(50.0_f64), |bound| Some(bound * 1.25));
    let finite = bounds.take_while(|&bound| bound < 6e10).map(|bound| bound as u64);
    finite.chain([u64::MAX]).collect()
}

/// The cache's counters and contents.
pub(super) fn stats(
    engine: &dyn Observe,
    gauges: Option<(Gauges, Duration)>,
    values: &ValueStats,
    serving_since: Duration,
) -> impl Serialize + use<> {
    let report = engine.statistics();
    let bounds = latency_bounds_ns();
    let node = |node: &NodeReport| NodeJson {
        id: node.node,
        live: node.is_live,
        state: node.state,
        cut_from: engine.cut_from(node.node),
        figures: Figures(figures(&node.activity, &node.holds, node.reasons())),
        server: node.server.clone(),
    };
    let counted = gauges.map(|(gauges, _)| gauges);
    let ago = gauges.map(|(_, ago)| ago);

    StatsJson {
        nodes: report.nodes.iter().map(node).collect(),
        figures: Figures(figures(&report.total, &report.holds, report.reasons())),
        bytes_to_free: report.bytes_to_free,
        gossip_rounds: report.gossip_rounds,
        gossip_items: report.gossip_items,
        gossip_bytes: report.gossip_bytes,
        keys: counted.map(|gauges| gauges.keys),
        effective_copies: counted.map(|gauges| gauges.effective_copies()),
        copies_in_use: counted.and_then(|gauges| gauges.in_use.mean()),
        unseen_writes: counted.map(|gauges| gauges.unseen_writes),
        oldest_unseen: counted
            .and_then(|gauges| gauges.oldest_unseen)
            .map(|oldest| oldest.get()),
        replication_lag: counted.map(|gauges| gauges.lag.as_secs_f64()),
        counted_ago: ago.map(|ago| ago.as_secs_f64()),
        values: Figures(values.figures()),
        latency: ByCall::new(|call| report.latency[call as usize]),
        latency_bounds: bounds.iter().map(|&bound| bound as f64 * 1e-9).collect(),
        latency_below: ByCall::new(|call| engine.counters().latency_below(call, &bounds).0),
        epoch: report.epoch,
        replicas: engine.replicas(),
        node_entries: engine.entries_max(),
        process: Process::current(),
        serving_since: serving_since.as_secs_f64(),
        journal: report.fleet.as_ref().map(|fleet| fleet.journal),
        epochs: report.fleet.as_ref().map(|fleet| fleet.epochs),
        fleet: report.fleet,
        near: report.near,
        near_scope: report.near_scope.clone(),
        staleness: report.near.map(|near| near.staleness),
    }
}

#[derive(Serialize)]
struct ExplanationJson {
    key: String,
    partition: u16,
    owners: Vec<OwnerReport>,
    hit: bool,
    timestamp: Option<u64>,
    reason: Option<&'static str>,
    sentence: String,
    near: Option<String>,
}

/// Why a key is found, or not.
///
/// # Errors
/// [`Error::KeyTooLarge`] and [`Error::Closed`].
pub(super) fn explain(engine: &dyn Observe, key: &str) -> Result<impl Serialize + use<>, Error> {
    let Explanation {
        partition,
        owners,
        answer,
        reason,
        sentence,
        near,
    } = engine.explain(Key::new(key.as_bytes())?)?;
    let timestamp = answer.ok().flatten().map(|timestamp| timestamp.get());

    Ok(ExplanationJson {
        key: key.to_owned(),
        partition,
        owners,
        hit: timestamp.is_some(),
        timestamp,
        reason,
        sentence,
        near,
    })
}
