//! The metrics that only a cache on servers has. The others are in `metrics.rs`.
//!
//! Invariant: a server is named by its address, without user and password.

use std::fmt::Error;

use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

use dcc_core::telemetry::near::{NearReport, STALE_BOUNDS_MS, Staleness};
use dcc_core::telemetry::servers::{FleetReport, JournalReport, ServerReport};
use dcc_core::telemetry::stats::Statistics;

/// The states of a server.
const STATES: [&str; 5] = ["live", "behind", "cold", "unheard", "down"];

/// Reads one figure of a server, if it is known.
type Read = fn(&ServerReport) -> Option<f64>;

/// Reads one figure of the whole fleet.
type ReadAll = fn(&FleetReport) -> u64;

pub(super) fn encode(report: &Statistics, to: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let Some(fleet) = &report.fleet else { return Ok(()) };
    let servers = || {
        report
            .nodes
            .iter()
            .filter_map(|node| Some((node.state, node.server.as_ref()?)))
    };
    let help = "State of the server: 1 for its current state, 0 for the others";
    let mut states = to.encode_descriptor("dcc_server_state", help, None, MetricType::Gauge)?;
    for (now, server) in servers() {
        for state in STATES {
            let labels = [("node", &*server.address), ("state", state)];
            states.encode_family(&labels)?.encode_gauge(&u64::from(state == now))?;
        }
    }
    let gauges: [(&str, &str, Option<Unit>, Read); 4] = [
        (
            "dcc_server_round_trip",
            "Recent round-trip time",
            Some(Unit::Seconds),
            |server| server.round_trip,
        ),
        (
            "dcc_server_missed_writes",
            "Writes that the server missed, held by others for hinted handoff",
            None,
            |server| server.missed.map(|missed| missed as f64),
        ),
        (
            "dcc_server_breaker_open",
            "1 while calls skip the server because it is down",
            None,
            |server| Some(f64::from(server.breaker_open)),
        ),
        (
            "dcc_server_advice",
            "Configuration problems of the server: `servers()` lists them",
            None,
            |server| Some(server.advice.len() as f64),
        ),
    ];
    for (name, help, unit, read) in gauges {
        let mut family = to.encode_descriptor(name, help, unit.as_ref(), MetricType::Gauge)?;
        for (server, value) in servers().filter_map(|(_, server)| Some((server, read(server)?))) {
            family
                .encode_family(&[("node", &*server.address)])?
                .encode_gauge(&value)?;
        }
    }
    let help = "Connections opened to the server, including reconnects";
    let mut connections = to.encode_descriptor("dcc_server_connections", help, None, MetricType::Counter)?;
    for (_, server) in servers() {
        let labels = [("node", &*server.address)];
        connections
            .encode_family(&labels)?
            .encode_counter::<NoLabelSet, u64, u64>(&server.connections, None)?;
    }
    let of_all: [(&str, &str, ReadAll); 3] = [
        (
            "dcc_retries",
            "Reads and writes that were retried because a server did not respond or had a newer version",
            |fleet| fleet.retries,
        ),
        (
            "dcc_repair_compared",
            "Keys whose replicas this process compared for repair",
            |fleet| fleet.compared,
        ),
        ("dcc_repair_mended", "Replicas that repair wrote or deleted", |fleet| {
            fleet.mended
        }),
    ];
    for (name, help, read) in of_all {
        let mut counter = to.encode_descriptor(name, help, None, MetricType::Counter)?;
        counter.encode_counter::<NoLabelSet, u64, u64>(&read(fleet), None)?;
    }
    let help = "Progress of the running repair in this process, 1 when there is none";
    to.encode_descriptor("dcc_repair_progress", help, None, MetricType::Gauge)?
        .encode_gauge(&fleet.progress)?;
    encode_journal(&fleet.journal, to)?;
    report.near.as_ref().map_or(Ok(()), |near| encode_near(near, to))
}

fn encode_journal(journal: &JournalReport, to: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let gauges = [
        (
            "dcc_journal_entries",
            "Writes and removes in the invalidation journal",
            None,
            journal.entries,
        ),
        (
            "dcc_journal_used",
            "Memory of the invalidation journal",
            Some(Unit::Bytes),
            journal.bytes,
        ),
        (
            "dcc_journal_pending",
            "Keys with an invalidation that the servers may lack",
            None,
            journal.pending,
        ),
    ];
    for (name, help, unit, value) in gauges {
        to.encode_descriptor(name, help, unit.as_ref(), MetricType::Gauge)?
            .encode_gauge(&value)?;
    }
    let counters = [
        (
            "dcc_journal_retries",
            "Failed invalidations that a retry has delivered",
            journal.retries,
        ),
        (
            "dcc_journal_replays",
            "Invalidations replayed after a restart or a failover",
            journal.replays,
        ),
        (
            "dcc_journal_overflows",
            "Journal entries dropped because the journal was full",
            journal.overflows,
        ),
        (
            "dcc_journal_clears",
            "Clears because dropped entries were needed, or a clear had failed",
            journal.clears,
        ),
    ];
    for (name, help, value) in counters {
        let mut counter = to.encode_descriptor(name, help, None, MetricType::Counter)?;
        counter.encode_counter::<NoLabelSet, u64, u64>(&value, None)?;
    }
    Ok(())
}

fn encode_near(near: &NearReport, to: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let counters = [
        (
            "dcc_near_hits",
            "Hits served by the near cache without a server request",
            near.hits,
        ),
        (
            "dcc_near_misses",
            "Misses served by the near cache without a server request",
            near.misses,
        ),
        (
            "dcc_near_invalidated",
            "Near-cache entries invalidated by a write",
            near.invalidated,
        ),
        (
            "dcc_near_emptied",
            "Near-cache flushes because invalidations may have been missed",
            near.emptied,
        ),
    ];
    for (name, help, value) in counters {
        let mut counter = to.encode_descriptor(name, help, None, MetricType::Counter)?;
        counter.encode_counter::<NoLabelSet, u64, u64>(&value, None)?;
    }
    let gauges = [
        ("dcc_near_keys", "Values that the near cache holds", None, near.keys),
        (
            "dcc_near_used",
            "Memory used by the near cache",
            Some(Unit::Bytes),
            near.bytes_used,
        ),
        (
            "dcc_near_trusted",
            "1 while the near cache may serve reads",
            None,
            near.trusted.into(),
        ),
    ];
    for (name, help, unit, value) in gauges {
        to.encode_descriptor(name, help, unit.as_ref(), MetricType::Gauge)?
            .encode_gauge(&value)?;
    }
    let Staleness {
        compared, sum, counts, ..
    } = near.staleness;
    let bounds = STALE_BOUNDS_MS.map(|bound| bound as f64 / 1e3);
    let above = compared.saturating_sub(counts.iter().sum());
    let buckets: Vec<(f64, u64)> = bounds.into_iter().zip(counts).chain([(f64::INFINITY, above)]).collect();
    let help = "Staleness of near-cache reads, sampled from one in 256";
    let mut stale = to.encode_descriptor("dcc_stale", help, Some(&Unit::Seconds), MetricType::Histogram)?;
    stale.encode_histogram::<NoLabelSet>(sum, compared, &buckets, None)
}
