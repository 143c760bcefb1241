//! A cache's counters and contents, as tables of at most 80 columns.
//!
//! ```text
//!   Statistics, Gauges  ->  calls          contents
//!                           gets    1,234  keys       500
//!                           latency  samples  p50 ..
//!                           node  state  hits ..
//! ```

use super::table::{duration, number, size, table};
use dcc_core::observe::Count;
use dcc_core::observe::labels::label;
use dcc_core::telemetry::counters::{Call, Miss};
use dcc_core::telemetry::stats::{Activity, Latency, MEMORY_KINDS, Statistics};

/// All tables.
pub(crate) fn overview(report: &Statistics, count: Count) -> String {
    let calls = table(&call_rows(report));
    let contents = table(&content_rows(report, count));
    let mut parts = vec![side_by_side(&calls, &contents)];

    let latencies = latency_rows(&report.latency);
    if latencies.len() > 1 {
        parts.push(table(&latencies));
    }

    let members = if report.fleet.is_none() {
        node_rows(report)
    } else {
        server_rows(report)
    };
    parts.push(table(&members));
    parts.join("\n\n")
}

fn row(name: &str, value: String) -> Vec<String> {
    vec![name.to_owned(), value]
}

fn percent(part: u64, total: u64) -> String {
    if total == 0 {
        "-".to_owned()
    } else {
        format!("{:.1} %", 100.0 * part as f64 / total as f64)
    }
}

/// Counters with a fixed row in the table of calls. The others follow in declaration order, except for byte counts.
const FIXED_ROWS: [&str; 5] = ["puts", "puts_refused", "removes", "removes_refused", "lock_waits"];

fn call_rows(report: &Statistics) -> Vec<Vec<String>> {
    let activity = &report.total;
    let mut rows = vec![
        row("calls", String::new()),
        row("gets", number(activity.hits + activity.total_misses())),
        row("  hits", number(activity.hits)),
    ];
    if let Some(near) = &report.near {
        rows.push(row("    from the near cache", number(near.hits)));
    }

    rows.push(row("  misses", number(activity.total_misses())));
    let reasons = Miss::ALL.iter().zip(activity.misses).filter(|(_, count)| *count > 0);
    rows.extend(reasons.map(|(reason, count)| row(&format!("    {}", label(reason.name())), number(count))));

    rows.extend([
        row("puts", number(activity.puts)),
        row("  rejected", number(activity.puts_refused)),
        row("removes", number(activity.removes)),
        row("  rejected", number(activity.removes_refused)),
    ]);
    let others = Activity::COUNTERS
        .iter()
        .filter(|counter| !FIXED_ROWS.contains(&counter.name) && !counter.name.ends_with("_bytes"));
    let others = others.filter(|counter| counter.is_counted_by_calls || report.fleet.is_none());
    rows.extend(others.map(|counter| row(&label(counter.name), number((counter.read)(activity)))));

    rows.extend(match &report.fleet {
        None => vec![
            row("gossip rounds", number(report.gossip_rounds)),
            row("lock waits", number(activity.lock_waits)),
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

fn content_rows(report: &Statistics, count: Count) -> Vec<Vec<String>> {
    let (title, gauges) = match count {
        Count::Exact(gauges) => ("contents", gauges),
        Count::Estimate(gauges) => ("contents (sampled)", gauges),
    };
    let contents = &report.holds;
    let activity = &report.total;
    let mut rows = vec![
        row(title, String::new()),
        row("keys", number(gauges.keys)),
        row("replicas per key", format!("{:.2}", gauges.effective_copies())),
        row(
            "  per key in use",
            gauges
                .in_use
                .mean()
                .map_or_else(|| "-".to_owned(), |mean| format!("{mean:.2}")),
        ),
        row("entries", number(contents.entries)),
        row("tombstones and ghosts", number(contents.markers)),
        row("unreplicated writes", number(gauges.unseen_writes)),
        row("unsynced partitions", number(contents.unsynced_partitions)),
        row("memory limit", size(contents.bytes_max)),
        row("  used", size(contents.bytes_used)),
    ];

    if report.fleet.is_some() {
        // The size of each entry there is unknown.
        rows.retain(|row| !["tombstones and ghosts", "unsynced partitions"].contains(&&*row[0]));
    } else {
        let kinds = MEMORY_KINDS.iter().zip(contents.bytes_by_kind());
        rows.extend(kinds.map(|(kind, bytes)| row(&format!("    {}", label(kind)), size(bytes))));
    }

    rows.push(row("  utilization", percent(contents.bytes_used, contents.bytes_max)));
    if let Some(near) = &report.near {
        rows.extend([
            row("near-cache keys", number(near.keys)),
            row("  memory", size(near.bytes_used)),
        ]);
        if let Some(scope) = &report.near_scope {
            let text = match scope.prefixes.len() {
                0 => "paused".to_owned(),
                prefixes => format!("{prefixes} prefixes"),
            };
            rows.push(row("  scope", text));
        }
    }

    rows.push(row(
        "hit rate",
        percent(activity.hits, activity.hits + activity.total_misses()),
    ));
    rows
}

fn latency_rows(latencies: &[Latency]) -> Vec<Vec<String>> {
    let mut rows = vec![
        ["latency", "samples", "p50", "p90", "p99", "p99.9", "max"]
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

fn node_rows(report: &Statistics) -> Vec<Vec<String>> {
    let names = [
        "node",
        "state",
        "hits",
        "misses",
        "entries",
        "evictions",
        "used",
        "limit",
    ];
    let mut rows = vec![names.map(str::to_owned).to_vec()];
    for node in &report.nodes {
        let activity = &node.activity;
        let contents = &node.holds;
        let mut row = vec![
            node.node.to_string(),
            if node.is_live { "live" } else { "down" }.to_owned(),
        ];

        row.extend(
            [
                activity.hits,
                activity.total_misses(),
                contents.entries,
                activity.evictions,
            ]
            .map(number),
        );
        row.extend([contents.bytes_used, contents.bytes_max].map(size));
        rows.push(row);
    }
    rows
}

fn server_rows(report: &Statistics) -> Vec<Vec<String>> {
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
        "limit",
    ];
    let mut rows = vec![names.map(str::to_owned).to_vec()];
    let or_dash = |known: Option<String>| known.unwrap_or_else(|| "-".to_owned());

    for node in &report.nodes {
        let Some(server) = &node.server else { continue };
        let activity = &node.activity;
        let contents = &node.holds;
        let mut row = vec![node.node.to_string(), label(node.state)];
        row.extend(
            [
                activity.hits,
                activity.total_misses(),
                contents.entries,
                activity.evictions,
            ]
            .map(number),
        );

        row.extend([
            or_dash(server.round_trip.filter(|_| node.is_live).map(duration)),
            or_dash(server.missed.map(number)),
        ]);
        row.extend([contents.bytes_used, contents.bytes_max].map(|bytes| or_dash((bytes > 0).then(|| size(bytes)))));
        rows.push(row);
    }
    rows
}

/// Two blocks of text side by side.
fn side_by_side(left: &str, right: &str) -> String {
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
