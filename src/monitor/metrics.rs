//! A cache's metrics, as [OpenMetrics](https://prometheus.io/docs/specs/om/open_metrics_spec/) text and in the older
//! Prometheus text format.
//!
//! Invariant: names begin with `dcc_`, units are seconds and bytes, and counters only grow while a node belongs to the
//! cache.

use std::fmt::{Error, Write};
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};

use super::encode::{counter, gauge};
use super::{CacheInfo, server_metrics};
use dcc_core::observe::Observe;
use dcc_core::telemetry::counters::Call;
use dcc_core::telemetry::stats::{
    Activity, Counter, Gauges, MEMORY_KINDS, NodeReport, NodeStats, Statistics, ValueStats,
};

/// The content type of [`openmetrics`].
pub const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The content type of [`prometheus`].
pub const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Bounds of the histograms, in nanoseconds. A read takes hundreds, and a call that waits takes thousands or more.
const LATENCY_BOUNDS_NS: [u64; 22] = [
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
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    500_000_000,
    1_000_000_000,
];

/// A snapshot of all metrics.
#[derive(Debug)]
struct MetricsSnapshot {
    report: Statistics,
    replicas: u8,
    gauges: Option<(Gauges, Duration)>,
    values: ValueStats,
    latencies: Vec<CallLatency>,
    info: Option<CacheInfo>,
}

/// The sampled latencies of one kind of call.
#[derive(Debug)]
struct CallLatency {
    call: Call,
    /// The number of calls within each of [`LATENCY_BOUNDS_NS`], and then the total.
    cumulative_counts: Vec<u64>,
    sum_seconds: f64,
}

impl MetricsSnapshot {
    fn new(
        engine: &dyn Observe,
        gauges: Option<(Gauges, Duration)>,
        values: ValueStats,
        info: Option<CacheInfo>,
    ) -> Self {
        let bounds: Vec<u64> = LATENCY_BOUNDS_NS.into_iter().chain([u64::MAX]).collect();
        let latency = |call| {
            let (cumulative_counts, sum_seconds) = engine.counters().latency_below(call, &bounds);
            CallLatency {
                call,
                cumulative_counts,
                sum_seconds,
            }
        };

        Self {
            report: engine.statistics(),
            replicas: engine.replicas(),
            gauges,
            values,
            latencies: Call::ALL.map(latency).into(),
            info,
        }
    }
}

/// The metrics of a cache as OpenMetrics text. The caller passes the gauges, which are slow because they scan every
/// key.
pub fn openmetrics(engine: &dyn Observe, gauges: Option<(Gauges, Duration)>, values: ValueStats) -> String {
    openmetrics_with_info(engine, gauges, values, None)
}

/// [`openmetrics`], with `dcc_cache_info` for a cache on servers.
pub fn openmetrics_with_info(
    engine: &dyn Observe,
    gauges: Option<(Gauges, Duration)>,
    values: ValueStats,
    info: Option<CacheInfo>,
) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(MetricsSnapshot::new(engine, gauges, values, info)));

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

        let description = |prefix| line.strip_prefix::<&str>(prefix)?.split_once(' ');
        let (keyword, (name, rest), type_line) = if let Some(parts) = description("# HELP ") {
            // The type follows its help.
            ("HELP", parts, lines.peek().copied().unwrap_or(""))
        } else if let Some(parts) = description("# TYPE ") {
            ("TYPE", parts, line)
        } else {
            text.extend([line, "\n"]);
            continue;
        };

        let total = if type_line.ends_with(" counter") { "_total" } else { "" };
        let info = if type_line.ends_with(" info") { "_info" } else { "" };
        let rest = if rest == "info" { "gauge" } else { rest };
        // Writing to a string cannot fail.
        let _ = writeln!(text, "# {keyword} {name}{total}{info} {rest}");
    }

    text
}

impl Collector for MetricsSnapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let encoder = &mut encoder;
        encode_version(encoder)?;
        if let Some(info) = &self.info {
            encode_cache_info(info, encoder)?;
        }

        self.encode_calls(encoder)?;
        self.encode_misses(encoder)?;
        self.encode_values(encoder)?;
        if self.is_in_process() {
            self.encode_gossip(encoder)?;
        }
        self.encode_latencies(encoder)?;

        self.encode_nodes(encoder)?;
        if self.is_in_process() {
            self.encode_node_metadata(encoder)?;
        }
        self.encode_memory(encoder)?;
        server_metrics::encode(&self.report, encoder)?;

        self.encode_membership(encoder)?;
        self.encode_replication(encoder)
    }
}

fn encode_version(encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let help = "The version of distributed-consistent-cache";
    let mut info = encoder.encode_descriptor("dcc_build", help, None, MetricType::Info)?;
    info.encode_info(&[("version", env!("CARGO_PKG_VERSION"))])
}

fn encode_cache_info(info: &CacheInfo, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let help = "Identifies a cache on servers: processes with the same labels report the same servers and keys";
    let mut metric = encoder.encode_descriptor("dcc_cache", help, None, MetricType::Info)?;
    metric.encode_info(&[
        ("cache", info.cache.as_str()),
        ("prefix", info.prefix.as_str()),
        ("kind", info.kind),
    ])
}

/// Reads one figure of a node.
type Getter<T> = fn(&T) -> u64;

/// A node's label: its number, or a server's address.
fn node_label(node: &NodeReport) -> String {
    node.server
        .as_ref()
        .map_or_else(|| node.node.to_string(), |server| server.address.clone())
}

impl MetricsSnapshot {
    fn is_in_process(&self) -> bool {
        self.report.fleet.is_none()
    }

    /// A server's total is read with the gauges. After a 0 in its place, the total would look like a burst of evictions.
    fn knows_evictions(&self, node: &NodeReport) -> bool {
        self.is_in_process() || node.activity.evictions > 0 || node.is_live && self.gauges.is_some()
    }

    fn encode_calls(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let help = "Reads that found a value on this node";
        self.counter_per_node(encoder, "hits", help, |activity| activity.hits)?;

        let is_counted =
            |counter: &&Counter| counter.is_counted_by_calls || self.is_in_process() || counter.name == "evictions";
        for Counter { name, help, read, .. } in Activity::COUNTERS.iter().filter(is_counted) {
            self.counter_per_node(encoder, name, help, *read)?;
        }
        Ok(())
    }

    fn encode_values(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let values = &self.values;

        let help = "Values that were large enough to compress";
        counter(encoder, "dcc_values_tried", help, None, values.tried)?;

        let help = "Values that were stored compressed";
        counter(encoder, "dcc_values_packed", help, None, values.packed)?;

        let help = "Bytes of values before compression";
        counter(encoder, "dcc_values_in", help, Some(Unit::Bytes), values.bytes_in)?;

        let help = "Bytes of the same values as stored";
        counter(encoder, "dcc_values_out", help, Some(Unit::Bytes), values.bytes_out)?;

        let help = "Values that could not be decompressed";
        counter(encoder, "dcc_values_corrupt", help, None, values.corrupt)?;

        let help = "Values that failed signature verification";
        counter(encoder, "dcc_values_refused", help, None, values.refused)
    }

    fn encode_gossip(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let report = &self.report;

        let help = "Gossip rounds";
        counter(encoder, "dcc_gossip_rounds", help, None, report.gossip_rounds)?;

        let help = "Entries, tombstones and ghost entries transferred by gossip";
        counter(encoder, "dcc_gossip_items", help, None, report.gossip_items)?;

        let help = "Bytes transferred by gossip";
        counter(encoder, "dcc_gossip", help, Some(Unit::Bytes), report.gossip_bytes)
    }

    fn encode_latencies(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let help = "Call latency, sampled from about one call in 64";
        let mut family =
            encoder.encode_descriptor("dcc_call_duration", help, Some(&Unit::Seconds), MetricType::Histogram)?;

        for latency in &self.latencies {
            let bounds = LATENCY_BOUNDS_NS.iter().map(|&bound| bound as f64 * 1e-9);
            let mut buckets = Vec::new();
            let mut count = 0;
            for (bound, &cumulative) in bounds.chain([f64::INFINITY]).zip(&latency.cumulative_counts) {
                buckets.push((bound, cumulative.saturating_sub(count)));
                count = cumulative;
            }

            let labels = [("call", latency.call.name())];
            let mut histogram = family.encode_family(&labels)?;
            histogram.encode_histogram::<NoLabelSet>(latency.sum_seconds, count, &buckets, None)?;
        }
        Ok(())
    }

    /// One counter for each node. The name of a byte counter ends with its unit.
    fn counter_per_node(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        name: &str,
        help: &str,
        read: Getter<Activity>,
    ) -> Result<(), Error> {
        let (name, unit) = name
            .strip_suffix("_bytes")
            .map_or((name, None), |name| (name, Some(&Unit::Bytes)));
        let name = format!("dcc_{name}");
        let mut family = encoder.encode_descriptor(&name, help, unit, MetricType::Counter)?;

        let is_known = |node: &&NodeReport| name != "dcc_evictions" || self.knows_evictions(node);
        for node in self.report.nodes.iter().filter(is_known) {
            let labels = [("node", node_label(node))];
            let count = read(&node.activity);
            family
                .encode_family(&labels)?
                .encode_counter::<NoLabelSet, u64, u64>(&count, None)?;
        }
        Ok(())
    }

    fn encode_misses(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let help = "Misses by reason, counted on the node that was asked first";
        let mut misses = encoder.encode_descriptor("dcc_misses", help, None, MetricType::Counter)?;

        for node in &self.report.nodes {
            for reason in node.reasons() {
                let labels = ([("node", node_label(node))], [("reason", reason.name())]);
                misses
                    .encode_family(&labels)?
                    .encode_counter::<NoLabelSet, u64, u64>(&node.activity.missed(*reason), None)?;
            }
        }
        Ok(())
    }

    fn encode_nodes(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let nodes = &self.report.nodes;

        let help = "1 if the node answers, 0 if it is down";
        let live = nodes.iter().map(|node| (node, u64::from(node.is_live)));
        gauge_per_node(encoder, "dcc_node_live", help, None, live)?;

        // A server may have no limit, or not say what it is.
        let has_limit = |node: &&NodeReport| node.server.is_none() || node.holds.bytes_max > 0;
        let help = "Capacity of the node, 0 while it has failed";
        let capacities = nodes.iter().filter(has_limit).map(|node| (node, node.holds.bytes_max));
        gauge_per_node(encoder, "dcc_capacity", help, Some(&Unit::Bytes), capacities)?;

        // The entries of servers are known once the keys have been counted.
        if self.is_in_process() || self.gauges.is_some() {
            let help = "Live entries, counting each replica";
            let entries = nodes.iter().map(|node| (node, node.holds.entries));
            gauge_per_node(encoder, "dcc_entries", help, None, entries)?;
        }
        Ok(())
    }

    fn encode_node_metadata(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let mut per_node = |name: &str, help: &str, read: Getter<NodeStats>| {
            let values = self.report.nodes.iter().map(|node| (node, read(&node.holds)));
            gauge_per_node(encoder, name, help, None, values)
        };

        let help = "Tombstones of removed keys and ghost entries of evicted keys";
        per_node("dcc_markers", help, |stats| stats.markers)?;

        let help = "Partitions that the node holds";
        per_node("dcc_partitions", help, |stats| stats.partitions)?;

        let help = "Partitions in which the node has not yet pulled the writes that it missed";
        per_node("dcc_unsynced_partitions", help, |stats| stats.unsynced_partitions)?;

        let help = "Partitions that dropped tombstones or ghost entries before they were replicated";
        per_node("dcc_lost_partitions", help, |stats| stats.lost_partitions)
    }

    fn encode_memory(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let help = "Memory in use, by kind";
        let mut used = encoder.encode_descriptor("dcc_used", help, Some(&Unit::Bytes), MetricType::Gauge)?;

        for node in &self.report.nodes {
            let by_kind = match node.server {
                None => MEMORY_KINDS.into_iter().zip(node.holds.bytes_by_kind()).collect(),
                // All of the server's memory, including other programs' keys.
                Some(_) => vec![("all", node.holds.bytes_used)],
            };

            for (kind, bytes) in by_kind {
                let labels = ([("node", node_label(node))], [("kind", kind)]);
                used.encode_family(&labels)?.encode_gauge(&bytes)?;
            }
        }
        Ok(())
    }

    fn encode_membership(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let nodes = &self.report.nodes;
        let live = nodes.iter().filter(|node| node.is_live).count();

        let help = "Nodes that belong to the cache";
        gauge(encoder, "dcc_nodes", help, None, nodes.len() as f64)?;

        let help = "Nodes that answer";
        gauge(encoder, "dcc_live_nodes", help, None, live as f64)?;

        let help = "Configured replicas per entry";
        gauge(encoder, "dcc_replicas", help, None, f64::from(self.replicas))
    }

    fn encode_replication(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let Some((gauges, counted_ago)) = self.gauges else {
            return Ok(());
        };

        gauge(encoder, "dcc_keys", "Live keys", None, gauges.keys as f64)?;

        let help = "Up-to-date replicas on live nodes";
        gauge(encoder, "dcc_copies", help, None, gauges.copies as f64)?;

        if let Some(mean) = gauges.in_use.mean() {
            let help = "Mean replicas of the most recently used third of the keys";
            gauge(encoder, "dcc_copies_in_use", help, None, mean)?;
        }

        let help = "Writes that have not reached every live replica";
        gauge(encoder, "dcc_unseen_writes", help, None, gauges.unseen_writes as f64)?;

        let help = "Tombstones and ghost entries that cannot be dropped yet";
        gauge(
            encoder,
            "dcc_unstable_markers",
            help,
            None,
            gauges.unstable_markers as f64,
        )?;

        let help = "Age of the oldest write that has not reached every live replica, 0 when there is none";
        let lag = gauges.lag.as_secs_f64();
        gauge(encoder, "dcc_oldest_unseen_write_age", help, Some(Unit::Seconds), lag)?;

        let help = "Age of the counts of keys, replicas and unreplicated writes, which are taken at most once a \
         second and at most 5 % of the time";
        gauge(
            encoder,
            "dcc_counted_ago",
            help,
            Some(Unit::Seconds),
            counted_ago.as_secs_f64(),
        )
    }
}

fn gauge_per_node<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    unit: Option<&Unit>,
    values: impl Iterator<Item = (&'a NodeReport, u64)>,
) -> Result<(), Error> {
    let mut family = encoder.encode_descriptor(name, help, unit, MetricType::Gauge)?;
    for (node, value) in values {
        family
            .encode_family(&[("node", node_label(node))])?
            .encode_gauge(&value)?;
    }
    Ok(())
}
