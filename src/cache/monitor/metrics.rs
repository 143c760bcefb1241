//! A cache's metrics, as [OpenMetrics](https://prometheus.io/docs/specs/om/open_metrics_spec/) text and in the older
//! Prometheus text format.
//!
//! Invariant: names begin with `dcc_`, units are seconds and bytes, and counters only grow while a node belongs to the cache.

use std::fmt::{Error, Write};
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};

use super::servers;
use dcc_core::model::hybrid_clock::age;
use dcc_core::observe::Observe;
use dcc_core::telemetry::counters::Call;
use dcc_core::telemetry::stats::{Activity, Counter, Gauges, KINDS, NodeReport, NodeStats, Statistics, ValueStats};

/// The content type of [`openmetrics`].
pub const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The content type of [`prometheus`].
pub const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Bounds of the histograms, in nanoseconds. A read takes hundreds, and a call that waits takes thousands or more.
const BOUNDS: [u64; 16] = [
    100,
    250,
    500,
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    10_000_000,
    100_000_000,
    1_000_000_000,
];

/// A snapshot of all metrics.
#[derive(Debug)]
struct Moment {
    report: Statistics,
    replicas: u8,
    gauges: Option<(Gauges, Duration)>,
    values: ValueStats,
    times: Vec<(Call, Vec<u64>, f64)>,
}

impl Moment {
    fn of(engine: &dyn Observe, gauges: Option<(Gauges, Duration)>, values: ValueStats) -> Self {
        let bounds: Vec<u64> = BOUNDS.into_iter().chain([u64::MAX]).collect();
        let times = |call| {
            let (below, sum) = engine.counters().latency_below(call, &bounds);
            (call, below, sum)
        };
        Self {
            report: engine.statistics(),
            replicas: engine.replicas(),
            gauges,
            values,
            times: Call::ALL.map(times).into(),
        }
    }
}

/// The metrics of a cache as OpenMetrics text. The caller passes the gauges, which are slow because they scan every key.
pub fn openmetrics(engine: &dyn Observe, gauges: Option<(Gauges, Duration)>, values: ValueStats) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Moment::of(engine, gauges, values)));
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = encode(&mut text, &registry);
    text
}

/// Converts OpenMetrics text to the older Prometheus format, in which a counter's description also has the `_total`.
pub fn prometheus(openmetrics: &str) -> String {
    let mut text = String::with_capacity(openmetrics.len() + 1024);
    let mut lines = openmetrics.lines().peekable();
    while let Some(line) = lines.next() {
        if line.starts_with("# UNIT ") || line == "# EOF" {
            continue;
        }
        let described = line
            .strip_prefix("# HELP ")
            .and_then(|rest| rest.split_once(' ').map(|rest| ("HELP", rest)));
        let typed = line
            .strip_prefix("# TYPE ")
            .and_then(|rest| rest.split_once(' ').map(|rest| ("TYPE", rest)));
        let written = match described.or(typed) {
            Some((what, (name, rest))) => {
                // The type follows its help.
                let kind = if what == "HELP" {
                    lines.peek().copied().unwrap_or("")
                } else {
                    line
                };
                let total = if kind.ends_with(" counter") { "_total" } else { "" };
                let rest = if rest == "info" { "gauge" } else { rest };
                let info = if kind.ends_with(" info") { "_info" } else { "" };
                writeln!(text, "# {what} {name}{total}{info} {rest}")
            }
            None => writeln!(text, "{line}"),
        };
        // As above.
        let _ = written;
    }
    text
}

impl Collector for Moment {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let to = &mut encoder;
        version(to)?;
        self.calls(to)?;
        self.nodes(to)?;
        servers::encode(&self.report, to)?;
        self.cache(to)
    }
}

fn version(to: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let mut info = to.encode_descriptor(
        "dcc_build",
        "The version of distributed-consistent-cache",
        None,
        MetricType::Info,
    )?;
    info.encode_info(&[("version", env!("CARGO_PKG_VERSION"))])
}

/// Reads one figure of a node.
type Read<T> = fn(&T) -> u64;

/// A node's label: its number, or a server's address.
fn label(node: &NodeReport) -> String {
    node.server
        .as_ref()
        .map_or_else(|| node.node.to_string(), |server| server.address.clone())
}

impl Moment {
    /// The metrics of calls.
    fn calls(&self, to: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        self.count(to, "hits", "Reads that found a value on this node", |done| done.hits)?;
        let are_nodes = self.report.fleet.is_none();
        let is_known = |counter: &&Counter| counter.of_calls || are_nodes || counter.name == "evictions";
        for Counter { name, help, read, .. } in Activity::COUNTERS.iter().filter(is_known) {
            self.count(to, name, help, *read)?;
        }
        self.misses(to)?;
        let values = &self.values;
        let bytes = Some(Unit::Bytes);
        let of_values: [(&str, &str, Option<Unit>, u64); 6] = [
            (
                "dcc_values_tried",
                "Values that were large enough to compress",
                None,
                values.tried,
            ),
            (
                "dcc_values_packed",
                "Values that were stored compressed",
                None,
                values.packed,
            ),
            (
                "dcc_values_in",
                "Bytes of values before compression",
                bytes.clone(),
                values.bytes_in,
            ),
            (
                "dcc_values_out",
                "Bytes of the same values as stored",
                bytes,
                values.bytes_out,
            ),
            (
                "dcc_values_corrupt",
                "Values that could not be decompressed",
                None,
                values.corrupt,
            ),
            (
                "dcc_values_refused",
                "Values that failed signature verification",
                None,
                values.refused,
            ),
        ];
        let of_gossip = [
            ("dcc_gossip_rounds", "Gossip rounds", None, self.report.gossip_rounds),
            (
                "dcc_gossip_items",
                "Entries and markers transferred by gossip",
                None,
                self.report.gossip_items,
            ),
            (
                "dcc_gossip",
                "Bytes transferred by gossip",
                Some(Unit::Bytes),
                self.report.gossip_bytes,
            ),
        ];
        for (name, help, unit, count) in of_values.into_iter().chain(of_gossip.into_iter().filter(|_| are_nodes)) {
            let mut counter = to.encode_descriptor(name, help, unit.as_ref(), MetricType::Counter)?;
            counter.encode_counter::<NoLabelSet, u64, u64>(&count, None)?;
        }
        let help = "Call latency, sampled from about one call in 64";
        let mut times = to.encode_descriptor("dcc_call_duration", help, Some(&Unit::Seconds), MetricType::Histogram)?;
        for (call, below, sum) in &self.times {
            let bounds = BOUNDS.iter().map(|&bound| bound as f64 * 1e-9).chain([f64::INFINITY]);
            let mut before = 0;
            let buckets: Vec<(f64, u64)> = bounds
                .zip(below)
                .map(|(bound, &below)| {
                    let within = below.saturating_sub(before);
                    before = below;
                    (bound, within)
                })
                .collect();
            let labels = [("call", call.name())];
            times
                .encode_family(&labels)?
                .encode_histogram::<NoLabelSet>(*sum, before, &buckets, None)?;
        }
        Ok(())
    }

    /// One counter for each node. The name of a byte counter ends with its unit.
    fn count(&self, to: &mut DescriptorEncoder<'_>, name: &str, help: &str, read: Read<Activity>) -> Result<(), Error> {
        let (name, unit) = name
            .strip_suffix("_bytes")
            .map_or((name, None), |name| (name, Some(&Unit::Bytes)));
        let name = format!("dcc_{name}");
        let mut family = to.encode_descriptor(&name, help, unit, MetricType::Counter)?;
        for node in &self.report.nodes {
            let labels = [("node", label(node))];
            let count = read(&node.activity);
            family
                .encode_family(&labels)?
                .encode_counter::<NoLabelSet, u64, u64>(&count, None)?;
        }
        Ok(())
    }

    fn misses(&self, to: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let help = "Misses by reason, counted on the node that was asked first";
        let mut misses = to.encode_descriptor("dcc_misses", help, None, MetricType::Counter)?;
        for node in &self.report.nodes {
            for reason in node.reasons() {
                let labels = ([("node", label(node))], [("reason", reason.name())]);
                misses
                    .encode_family(&labels)?
                    .encode_counter::<NoLabelSet, u64, u64>(&node.activity.missed(*reason), None)?;
            }
        }
        Ok(())
    }

    /// The metrics of the nodes' contents.
    fn nodes(&self, to: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let gauges: [(&str, &str, Read<NodeStats>); 4] = [
            ("dcc_markers", "Markers of removed or evicted keys", |holds| {
                holds.markers
            }),
            ("dcc_partitions", "Partitions that the node holds", |holds| {
                holds.partitions
            }),
            (
                "dcc_unsynced_partitions",
                "Partitions in which the node has not yet pulled the writes that it missed",
                |holds| holds.unsynced_partitions,
            ),
            (
                "dcc_lost_partitions",
                "Partitions in which markers were dropped before every owner had seen them",
                |holds| holds.lost_partitions,
            ),
        ];
        let nodes = &self.report.nodes;
        let bytes = Some(&Unit::Bytes);
        let live = nodes.iter().map(|node| (node, u64::from(node.is_live)));
        each_node(
            to,
            "dcc_node_live",
            "1 if the node answers, 0 if it is down",
            None,
            live,
        )?;
        // A server may have no limit, or not say what it is.
        let limited = nodes
            .iter()
            .filter(|node| node.server.is_none() || node.holds.bytes_max > 0);
        let capacity = limited.map(|node| (node, node.holds.bytes_max));
        each_node(
            to,
            "dcc_capacity",
            "Capacity of the node, 0 while it has failed",
            bytes,
            capacity,
        )?;
        // The entries of servers are known once the keys have been counted.
        if self.report.fleet.is_none() || self.gauges.is_some() {
            let entries = nodes.iter().map(|node| (node, node.holds.entries));
            each_node(to, "dcc_entries", "Live entries, counting each replica", None, entries)?;
        }
        for (name, help, read) in gauges.into_iter().filter(|_| self.report.fleet.is_none()) {
            each_node(to, name, help, None, nodes.iter().map(|node| (node, read(&node.holds))))?;
        }
        let mut used = to.encode_descriptor("dcc_used", "Memory in use, by kind", bytes, MetricType::Gauge)?;
        for node in nodes {
            let by_kind = match node.server {
                None => KINDS.into_iter().zip(node.holds.bytes_by_kind()).collect(),
                // All of the server's memory, including other programs' keys.
                Some(_) => vec![("all", node.holds.bytes_used)],
            };
            for (kind, bytes) in by_kind {
                let labels = ([("node", label(node))], [("kind", kind)]);
                used.encode_family(&labels)?.encode_gauge(&bytes)?;
            }
        }
        Ok(())
    }

    /// The metrics of the whole cache.
    fn cache(&self, to: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let live = self.report.nodes.iter().filter(|node| node.is_live).count();
        let mut one = |name: &str, help: &str, unit: Option<Unit>, value: f64| {
            to.encode_descriptor(name, help, unit.as_ref(), MetricType::Gauge)?
                .encode_gauge(&value)
        };
        one(
            "dcc_nodes",
            "Nodes that belong to the cache",
            None,
            self.report.nodes.len() as f64,
        )?;
        one("dcc_live_nodes", "Nodes that answer", None, live as f64)?;
        one(
            "dcc_replicas",
            "Configured replicas per entry",
            None,
            self.replicas.into(),
        )?;
        let Some((gauges, counted_ago)) = self.gauges else {
            return Ok(());
        };
        one("dcc_keys", "Live keys", None, gauges.keys as f64)?;
        one(
            "dcc_copies",
            "Replicas of the newest values on live owners",
            None,
            gauges.copies as f64,
        )?;
        if let Some(mean) = gauges.in_use.mean() {
            one(
                "dcc_copies_in_use",
                "Mean replicas of the most recently used third of the keys",
                None,
                mean,
            )?;
        }
        one(
            "dcc_unseen_writes",
            "Entries and markers that not every live owner has seen",
            None,
            gauges.unseen_writes as f64,
        )?;
        one(
            "dcc_unstable_markers",
            "Markers that must be kept",
            None,
            gauges.unstable_markers as f64,
        )?;
        let oldest = gauges.oldest_unseen.map_or(Some(Duration::ZERO), age);
        if let Some(age) = oldest {
            let help = "Age of the oldest write that not every live owner has seen, 0 when there is none";
            one(
                "dcc_oldest_unseen_write_age",
                help,
                Some(Unit::Seconds),
                age.as_secs_f64(),
            )?;
        }
        let help = "Age of the counts of keys, replicas, markers and unseen writes, which are taken at most once a second and \
         at most 5 % of the time";
        one("dcc_counted_ago", help, Some(Unit::Seconds), counted_ago.as_secs_f64())
    }
}

fn each_node<'a>(
    to: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    unit: Option<&Unit>,
    values: impl Iterator<Item = (&'a NodeReport, u64)>,
) -> Result<(), Error> {
    let mut family = to.encode_descriptor(name, help, unit, MetricType::Gauge)?;
    for (node, value) in values {
        family.encode_family(&[("node", label(node))])?.encode_gauge(&value)?;
    }
    Ok(())
}
