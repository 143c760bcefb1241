//! The metrics that only a cache on servers has. The others are in `metrics.rs`.
//!
//! Invariant: a server is named by its address, without user and password.

use std::fmt::Error;

use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

use super::encode::{counter, gauge};
use dcc_core::telemetry::near::{NearReport, STALE_BOUNDS_MS, Staleness};
use dcc_core::telemetry::servers::{EpochCounts, FleetReport, JournalReport, ServerReport};
use dcc_core::telemetry::stats::Statistics;

/// The states of a server.
const STATES: [&str; 5] = ["live", "behind", "cold", "unheard", "down"];

/// Reads one figure of a server, if it is known.
type Getter = fn(&ServerReport) -> Option<f64>;

pub(super) fn encode(report: &Statistics, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let Some(fleet) = &report.fleet else { return Ok(()) };

    encode_servers(report, encoder)?;
    encode_placement(report, fleet, encoder)?;
    encode_repair(fleet, encoder)?;
    encode_journal(&fleet.journal, encoder)?;
    encode_epochs(fleet.epochs, encoder)?;
    if let Some(near) = &report.near {
        encode_near(near, encoder)?;
        encode_staleness(&near.staleness, encoder)?;
    }
    Ok(())
}

fn encode_servers(report: &Statistics, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let servers = || {
        report
            .nodes
            .iter()
            .filter_map(|node| Some((node.state, node.server.as_ref()?)))
    };

    let help = "State of the server: 1 for its current state, 0 for the others";
    let mut states = encoder.encode_descriptor("dcc_server_state", help, None, MetricType::Gauge)?;
    for (current, server) in servers() {
        for state in STATES {
            let labels = [("node", &*server.address), ("state", state)];
            states
                .encode_family(&labels)?
                .encode_gauge(&u64::from(state == current))?;
        }
    }

    let gauges: [(&str, &str, Option<Unit>, Getter); 4] = [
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
        let mut family = encoder.encode_descriptor(name, help, unit.as_ref(), MetricType::Gauge)?;
        for (server, value) in servers().filter_map(|(_, server)| Some((server, read(server)?))) {
            family
                .encode_family(&[("node", &*server.address)])?
                .encode_gauge(&value)?;
        }
    }

    let help = "Connections opened to the server, including reconnects";
    let mut connections = encoder.encode_descriptor("dcc_server_connections", help, None, MetricType::Counter)?;
    for (_, server) in servers() {
        let labels = [("node", &*server.address)];
        connections
            .encode_family(&labels)?
            .encode_counter::<NoLabelSet, u64, u64>(&server.connections, None)?;
    }
    Ok(())
}

fn encode_placement(
    report: &Statistics,
    fleet: &FleetReport,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), Error> {
    let Some(servers) = fleet.servers_may_fail else {
        return Ok(());
    };
    let help = "Further servers that may fail while every key keeps a replica that is in sync";
    gauge(encoder, "dcc_servers_may_fail", help, None, u64::from(servers))?;

    let Some(zones) = fleet.zones_may_fail else {
        return Ok(());
    };
    let help = "Further whole zones that may fail while every key keeps a replica that is in sync";
    gauge(encoder, "dcc_zones_may_fail", help, None, u64::from(zones))?;

    let help = "Always 1: the label gives the zone of the server";
    let mut family = encoder.encode_descriptor("dcc_server_zone", help, None, MetricType::Gauge)?;
    for server in report.nodes.iter().filter_map(|node| node.server.as_ref()) {
        if let Some(zone) = server.zone.as_deref() {
            let labels = [("node", &*server.address), ("zone", zone)];
            family.encode_family(&labels)?.encode_gauge(&1_u64)?;
        }
    }
    Ok(())
}

fn encode_repair(fleet: &FleetReport, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let help = "Reads and writes that were retried because a server did not respond or had a newer version";
    counter(encoder, "dcc_retries", help, None, fleet.retries)?;

    let help = "Keys whose replicas this process compared for repair";
    counter(encoder, "dcc_repair_compared", help, None, fleet.compared)?;

    let help = "Replicas that repair wrote or deleted";
    counter(encoder, "dcc_repair_mended", help, None, fleet.mended)?;

    let help = "Progress of the running repair in this process, 1 when there is none";
    gauge(encoder, "dcc_repair_progress", help, None, fleet.progress)
}

fn encode_journal(journal: &JournalReport, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let help = "Writes and removes in the invalidation journal";
    gauge(encoder, "dcc_journal_entries", help, None, journal.entries)?;

    let help = "Memory of the invalidation journal";
    gauge(encoder, "dcc_journal_used", help, Some(Unit::Bytes), journal.bytes)?;

    let help = "Keys with an invalidation that the servers may lack";
    gauge(encoder, "dcc_journal_pending", help, None, journal.pending)?;

    let help = "Failed invalidations that a retry has delivered";
    counter(encoder, "dcc_journal_retries", help, None, journal.retries)?;

    let help = "Invalidations replayed after a restart or a failover";
    counter(encoder, "dcc_journal_replays", help, None, journal.replays)?;

    let help = "Journal entries dropped because the journal was full";
    counter(encoder, "dcc_journal_overflows", help, None, journal.overflows)?;

    let help = "Failed clears that a retry has delivered";
    counter(encoder, "dcc_journal_clears", help, None, journal.clears)
}

fn encode_epochs(epochs: EpochCounts, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let help = "Times that all computed results were invalidated after a possible loss of data";
    let mut family = encoder.encode_descriptor("dcc_epochs", help, None, MetricType::Counter)?;
    for (cause, count) in epochs.by_cause() {
        family
            .encode_family(&[("cause", cause)])?
            .encode_counter::<NoLabelSet, u64, u64>(&count, None)?;
    }
    Ok(())
}

fn encode_near(near: &NearReport, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let help = "Hits served by the near cache without a server request";
    counter(encoder, "dcc_near_hits", help, None, near.hits)?;

    let help = "Misses served by the near cache without a server request";
    counter(encoder, "dcc_near_misses", help, None, near.misses)?;

    let help = "Near-cache entries invalidated by a write";
    counter(encoder, "dcc_near_invalidated", help, None, near.invalidated)?;

    let help = "Near-cache flushes because invalidations may have been missed";
    counter(encoder, "dcc_near_emptied", help, None, near.emptied)?;

    let help = "Values that the near cache holds";
    gauge(encoder, "dcc_near_keys", help, None, near.keys)?;

    let help = "Memory used by the near cache";
    gauge(encoder, "dcc_near_used", help, Some(Unit::Bytes), near.bytes_used)?;

    let help = "1 while the near cache may serve reads";
    gauge(encoder, "dcc_near_trusted", help, None, u64::from(near.trusted))
}

fn encode_staleness(staleness: &Staleness, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let Staleness {
        compared, sum, counts, ..
    } = *staleness;
    let bounds = STALE_BOUNDS_MS.map(|bound| bound as f64 / 1e3);
    let above = compared.saturating_sub(counts.iter().sum());
    let buckets: Vec<(f64, u64)> = bounds.into_iter().zip(counts).chain([(f64::INFINITY, above)]).collect();

    let help = "Staleness of near-cache reads, sampled from one in 256";
    let mut stale = encoder.encode_descriptor("dcc_stale", help, Some(&Unit::Seconds), MetricType::Histogram)?;
    stale.encode_histogram::<NoLabelSet>(sum, compared, &buckets, None)
}
