//! ```text
//!   Statistics, Gauges  ->  calls          held now
//!                           gets    1,234  keys       500
//!                           time of a  timed  p50 ..
//!                           node  state  hits ..
//! ```
//! What a cache has done and holds, as tables of at most 80 columns.

use super::table::{duration, number, size, table};
use dcc_core::telemetry::counters::{Call, Miss};
use dcc_core::telemetry::stats::{Activity, Gauges, KINDS, Latency, Statistics};

/// All tables.
pub(crate) fn overview(report: &Statistics, gauges: &Gauges) -> String {
    let mut parts = vec![beside(&table(&calls(report)), &table(&held(report, gauges)))];
    let times = times(&report.latency);
    if times.len() > 1 {
        parts.push(table(&times));
    }
    parts.push(table(&if report.fleet.is_none() {
        nodes(report)
    } else {
        servers(report)
    }));
    parts.join("\n\n")
}

fn row(name: &str, value: String) -> Vec<String> {
    vec![name.to_owned(), value]
}

fn percent(part: u64, of: u64) -> String {
    if of == 0 {
        "-".to_owned()
    } else {
        format!("{:.1} %", 100.0 * part as f64 / of as f64)
    }
}

/// Counters that have a place of their own among the calls. The others follow as they are declared; bytes are left out.
const PLACED: [&str; 5] = ["puts", "puts_refused", "removes", "removes_refused", "lock_waits"];

fn calls(report: &Statistics) -> Vec<Vec<String>> {
    let done = &report.total;
    let mut rows = vec![
        row("calls", String::new()),
        row("gets", number(done.hits + done.misses_in_all())),
        row("  hits", number(done.hits)),
    ];
    rows.extend(
        report
            .near
            .map(|near| row("    from the near cache", number(near.hits))),
    );
    rows.push(row("  misses", number(done.misses_in_all())));
    let reasons = Miss::ALL.iter().zip(done.misses).filter(|(_, count)| *count > 0);
    rows.extend(reasons.map(|(why, count)| row(&format!("    {}", spaced(why.name())), number(count))));
    rows.extend([
        row("puts", number(done.puts)),
        row("  refused as older", number(done.puts_refused)),
        row("removes", number(done.removes)),
        row("  refused as older", number(done.removes_refused)),
    ]);
    let others = Activity::COUNTERS
        .iter()
        .filter(|of| !PLACED.contains(&of.name) && !of.name.ends_with("_bytes"));
    let others = others.filter(|of| of.of_calls || report.fleet.is_none());
    rows.extend(others.map(|of| row(&spaced(of.name), number((of.read)(done)))));
    rows.extend(match &report.fleet {
        None => vec![
            row("gossip rounds", number(report.gossip_rounds)),
            row("lock waits", number(done.lock_waits)),
        ],
        Some(fleet) => vec![
            row("retries", number(fleet.retries)),
            row("keys compared", number(fleet.compared)),
            row("replicas repaired", number(fleet.mended)),
            row("invalidations retried", number(fleet.journal.retries)),
            row("invalidations replayed", number(fleet.journal.replays)),
            row("invalidations pending", number(fleet.journal.pending)),
        ],
    });
    rows
}

fn spaced(name: &str) -> String {
    name.replace('_', " ")
}

fn held(report: &Statistics, gauges: &Gauges) -> Vec<Vec<String>> {
    let holds = &report.holds;
    let done = &report.total;
    let mut rows = vec![
        row("contents", String::new()),
        row("keys", number(gauges.keys)),
        row("replicas per key", format!("{:.2}", gauges.effective_copies())),
        row(
            "  per key in use",
            gauges
                .in_use
                .mean()
                .map_or_else(|| "-".to_owned(), |mean| format!("{mean:.2}")),
        ),
        row("entries", number(holds.entries)),
        row("markers", number(holds.markers)),
        row("unseen writes", number(gauges.unseen_writes)),
        row("unsynced partitions", number(holds.unsynced_partitions)),
        row("bytes", size(holds.bytes_max)),
        row("  used", size(holds.bytes_used)),
    ];
    if report.fleet.is_some() {
        // The size of each entry there is unknown.
        rows.retain(|row| !["markers", "unsynced partitions"].contains(&&*row[0]));
    } else {
        let kinds = KINDS.iter().zip(holds.bytes_by_kind());
        rows.extend(kinds.map(|(kind, bytes)| row(&format!("    {kind}"), size(bytes))));
    }
    rows.push(row("  utilization", percent(holds.bytes_used, holds.bytes_max)));
    if let Some(near) = &report.near {
        rows.extend([
            row("near keys", number(near.keys)),
            row("  bytes", size(near.bytes_used)),
        ]);
        let kept = |prefixes: usize| {
            if prefixes == 0 {
                "paused".to_owned()
            } else {
                format!("{prefixes} prefixes")
            }
        };
        rows.extend(
            report
                .near_scope
                .as_ref()
                .map(|scope| row("  scope", kept(scope.prefixes.len()))),
        );
    }
    rows.push(row("hit rate", percent(done.hits, done.hits + done.misses_in_all())));
    rows
}

fn times(latencies: &[Latency]) -> Vec<Vec<String>> {
    let mut rows = vec![
        ["latency", "timed", "p50", "p90", "p99", "p99.9", "max"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for (call, latency) in Call::ALL.iter().zip(latencies).filter(|(_, latency)| latency.count > 0) {
        let Latency {
            count,
            p50,
            p90,
            p99,
            p999,
            max,
            ..
        } = *latency;
        let mut row = vec![call.name().to_owned(), number(count)];
        row.extend([p50, p90, p99, p999, max].map(duration));
        rows.push(row);
    }
    rows
}

fn nodes(report: &Statistics) -> Vec<Vec<String>> {
    let names = ["node", "state", "hits", "misses", "entries", "evictions", "used", "of"];
    let mut rows = vec![names.map(str::to_owned).to_vec()];
    for node in &report.nodes {
        let done = &node.activity;
        let holds = &node.holds;
        let mut row = vec![
            node.node.to_string(),
            if node.is_live { "live" } else { "down" }.to_owned(),
        ];
        row.extend([done.hits, done.misses_in_all(), holds.entries, done.evictions].map(number));
        row.extend([holds.bytes_used, holds.bytes_max].map(size));
        rows.push(row);
    }
    rows
}

fn servers(report: &Statistics) -> Vec<Vec<String>> {
    let names = [
        "server",
        "state",
        "hits",
        "misses",
        "entries",
        "evictions",
        "ping",
        "missed",
        "used",
        "of",
    ];
    let mut rows = vec![names.map(str::to_owned).to_vec()];
    let or_dash = |known: Option<String>| known.unwrap_or_else(|| "-".to_owned());
    for (node, server) in report
        .nodes
        .iter()
        .filter_map(|node| Some((node, node.server.as_ref()?)))
    {
        let done = &node.activity;
        let holds = &node.holds;
        let mut row = vec![node.node.to_string(), node.state.to_owned()];
        row.extend([done.hits, done.misses_in_all(), holds.entries, done.evictions].map(number));
        row.extend([
            or_dash(server.round_trip.map(duration)),
            or_dash(server.missed.map(number)),
        ]);
        row.extend([holds.bytes_used, holds.bytes_max].map(|bytes| or_dash((bytes > 0).then(|| size(bytes)))));
        rows.push(row);
    }
    rows
}

/// Two blocks of text side by side.
fn beside(left: &str, right: &str) -> String {
    let width = left.lines().map(|line| line.chars().count()).max().unwrap_or(0);
    let rows = left.lines().count().max(right.lines().count());
    let mut left = left.lines();
    let mut right = right.lines();
    let line = |_| {
        let left = left.next().unwrap_or("");
        let right = right.next().unwrap_or("");
        format!("{left:<width$}    {right}").trim_end().to_owned()
    };
    (0..rows).map(line).collect::<Vec<_>>().join("\n")
}
