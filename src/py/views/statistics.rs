//! ```text
//!   Observe::statistics  ->  Stats: totals, and one NodeStats for each node; prints as tables (overview.rs)
//! ```
//! What the cache has done, as Python objects. Plain numbers inside: they can be kept, compared and sent away.

use pyo3::prelude::*;
use pyo3::types::IntoPyDict;
use pyo3::types::PyDict;

use super::as_dict::to_dict;
use super::near::{NearStats, Staleness};
use super::overview::overview;
use super::reports::ValueStats;
use crate::telemetry::counters::declared::each_counter;
use crate::telemetry::counters::{Call, Miss};
use crate::telemetry::servers::{FleetReport, JournalReport};
use crate::telemetry::stats::{self, Activity, Gauges, KINDS, NodeReport, Statistics, figures};

/// How long calls of one kind took: a sample of one call in about 64,
/// measured where Python calls.
#[pyclass(frozen, eq, get_all, module = "distributed_consistent_cache")]
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Latency {
    /// Calls that were timed.
    count: u64,
    /// Their mean, in seconds.
    mean: f64,
    /// Half of them took at most so many seconds.
    p50: f64,
    /// Nine in ten.
    p90: f64,
    /// 99 in 100.
    p99: f64,
    /// 999 in 1,000.
    p999: f64,
    /// The longest, in seconds.
    max: f64,
}

const LATENCY: [&str; 7] = ["count", "mean", "p50", "p90", "p99", "p999", "max"];

impl From<stats::Latency> for Latency {
    fn from(latency: stats::Latency) -> Self {
        let stats::Latency { count, mean, p50, p90, p99, p999, max } = latency;
        Self { count, mean, p50, p90, p99, p999, max }
    }
}

#[pymethods]
impl Latency {
    /// The same as a dict of plain numbers.
    fn as_dict<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, PyDict>> {
        to_dict(slf.as_any(), &LATENCY)
    }

    fn __repr__(&self) -> String {
        let Self { count, mean, p50, p90, p99, p999, max } = self;
        format!(
            "Latency(count={count}, mean={mean:.3e}, p50={p50:.3e}, p90={p90:.3e}, p99={p99:.3e}, p999={p999:.3e}, \
             max={max:.3e})"
        )
    }
}

/// The methods of a class that tells what was done and is held: each counter is an attribute. What else it has is given.
macro_rules! methods {
    ({ $Class:ident { $($own:tt)* } } $($by:ident { $($(#[$about:meta])* $counter:ident: $help:literal,)* })*) => {
        #[pymethods]
        impl $Class {
            $($own)*

            /// Reads that found a value.
            #[getter]
            fn hits(&self) -> u64 {
                self.done().hits
            }

            /// Reads that found none.
            #[getter]
            fn misses(&self) -> u64 {
                self.done().misses_in_all()
            }

            /// The part of reads that found a value, 0 to 1; 0 when there were
            /// none.
            #[getter]
            fn hit_rate(&self) -> f64 {
                self.done().hit_rate()
            }

            /// Reads that found none, by reason: never_seen, removed, expired,
            /// evicted, superseded, owner_down, not_synced.
            #[getter]
            fn misses_by_reason<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
                let reasons = self.reasons().iter();
                named(py, reasons.map(|why| (why.name(), self.done().missed(*why))))
            }

            $($($(#[$about])*
            #[getter]
            fn $counter(&self) -> u64 {
                self.done().$counter
            })*)*

            /// Live entries now, each copy by itself, those included that have
            /// expired and still take space.
            #[getter]
            fn entries(&self) -> u64 {
                self.holds().entries
            }

            /// Removed or evicted keys that are remembered now.
            #[getter]
            fn markers(&self) -> u64 {
                self.holds().markers
            }

            /// Bytes used now.
            #[getter]
            fn bytes_used(&self) -> u64 {
                self.holds().bytes_used
            }

            /// Bytes there are.
            #[getter]
            fn bytes_max(&self) -> u64 {
                self.holds().bytes_max
            }

            /// Bytes used for values, keys, overhead (slots, tables, rounding),
            /// markers and clocks: they add up to bytes_used.
            #[getter]
            fn bytes_by_kind<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
                named(py, KINDS.into_iter().zip(self.holds().bytes_by_kind()))
            }

            /// Partitions of which a node has yet to pull what it missed.
            #[getter]
            fn unsynced_partitions(&self) -> u64 {
                self.holds().unsynced_partitions
            }
        }
    };
}

fn named<'py>(py: Python<'py>, values: impl Iterator<Item = (&'static str, u64)>) -> PyResult<Bound<'py, PyDict>> {
    let dict = PyDict::new(py);
    for (name, value) in values {
        dict.set_item(name, value)?;
    }
    Ok(dict)
}

/// The names of what both classes have.
fn common(done: &Activity, holds: &stats::NodeStats) -> Vec<&'static str> {
    figures(done, holds, &[]).into_iter().map(|(name, _)| name).collect()
}

/// What was done on one node in all its lives, and what it holds now. Of a
/// read that asks several nodes, the hit counts on the node that has the
/// value, and the miss on the one that was asked first; a write counts on
/// the first owner of its key. A node that is down holds nothing.
#[pyclass(frozen, module = "distributed_consistent_cache")]
pub(crate) struct NodeStats(NodeReport);

impl NodeStats {
    const fn done(&self) -> &Activity {
        &self.0.activity
    }

    const fn holds(&self) -> &stats::NodeStats {
        &self.0.holds
    }

    const fn reasons(&self) -> &'static [Miss] {
        self.0.reasons()
    }
}

each_counter! { methods! { NodeStats {
    /// Its number.
    #[getter]
    fn id(&self) -> u8 {
        self.0.node
    }

    /// Whether it answers.
    #[getter]
    fn live(&self) -> bool {
        self.0.is_live
    }

    /// The same as a dict of plain types.
    fn as_dict<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, PyDict>> {
        let NodeReport { activity, holds, .. } = &slf.get().0;
        to_dict(slf.as_any(), &[vec!["id", "live"], common(activity, holds)].concat())
    }

    fn __repr__(&self) -> String {
        let NodeReport { node, is_live, activity, holds, .. } = &self.0;
        let stats::NodeStats { entries, bytes_used, bytes_max, .. } = holds;
        format!(
            "NodeStats(id={node}, live={}, hits={}, misses={}, entries={entries}, bytes_used={bytes_used}, \
             bytes_max={bytes_max}, evictions={})",
            if *is_live { "True" } else { "False" },
            activity.hits,
            activity.misses_in_all(),
            activity.evictions,
        )
    }
} } }

/// What a cache has done since it was made, and what it holds now. Counters
/// go on when nodes fail or leave. When no call is under way, each `get`
/// counts as one hit or as one miss for one reason.
#[pyclass(frozen, module = "distributed_consistent_cache")]
pub(crate) struct Stats {
    /// One for each node that belongs to the cache.
    #[pyo3(get)]
    nodes: Vec<Py<NodeStats>>,
    /// What became of values: how many were made smaller, corrupt, or not
    /// signed.
    #[pyo3(get)]
    values: Py<ValueStats>,
    report: Statistics,
    gauges: Gauges,
}

/// What a cache has beside what its nodes have.
const OF_ALL: [&str; 15] = [
    "values",
    "nodes",
    "bytes_to_free",
    "gossip_rounds",
    "gossip_items",
    "gossip_bytes",
    "keys",
    "effective_copies",
    "unseen_writes",
    "oldest_unseen",
    "latency",
    "near",
    "journal",
    "staleness",
    "fleet",
];

impl Stats {
    pub(crate) fn new(
        py: Python<'_>,
        report: &Statistics,
        gauges: &Gauges,
        values: stats::ValueStats,
    ) -> PyResult<Self> {
        let nodes = report.nodes.iter().map(|node| Py::new(py, NodeStats(node.clone()))).collect::<PyResult<_>>()?;
        let values = Py::new(py, ValueStats::from(values))?;
        Ok(Self { nodes, values, report: report.clone(), gauges: *gauges })
    }

    const fn done(&self) -> &Activity {
        &self.report.total
    }

    const fn holds(&self) -> &stats::NodeStats {
        &self.report.holds
    }

    const fn reasons(&self) -> &'static [Miss] {
        self.report.reasons()
    }
}

each_counter! { methods! { Stats {
    /// Bytes of what `clear` took away, whose memory has yet to be given
    /// back: mostly within milliseconds. Servers give back their own.
    #[getter]
    fn bytes_to_free(&self) -> u64 {
        self.report.bytes_to_free
    }

    /// Rounds of gossip.
    #[getter]
    fn gossip_rounds(&self) -> u64 {
        self.report.gossip_rounds
    }

    /// Entries and markers that they moved.
    #[getter]
    fn gossip_items(&self) -> u64 {
        self.report.gossip_items
    }

    /// Bytes that they moved.
    #[getter]
    fn gossip_bytes(&self) -> u64 {
        self.report.gossip_bytes
    }

    /// Live keys.
    #[getter]
    fn keys(&self) -> u64 {
        self.gauges.keys
    }

    /// Copies of the newest value of a key on live owners, on average: the
    /// replicas, when nothing is missing.
    #[getter]
    fn effective_copies(&self) -> f64 {
        self.gauges.effective_copies()
    }

    /// Entries and markers that not every live owner has seen.
    #[getter]
    fn unseen_writes(&self) -> u64 {
        self.gauges.unseen_writes
    }

    /// The lowest timestamp among these, or None.
    #[getter]
    fn oldest_unseen(&self) -> Option<u64> {
        self.gauges.oldest_unseen.map(|oldest| oldest.get())
    }

    /// How long calls took, for "get", "put" and "remove".
    #[getter]
    fn latency<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let dict = PyDict::new(py);
        for (call, latency) in Call::ALL.iter().zip(self.report.latency) {
            dict.set_item(call.name(), Py::new(py, Latency::from(latency))?)?;
        }
        Ok(dict)
    }

    /// The near cache of this process in front of servers, or None if there
    /// is none.
    #[getter]
    fn near(&self) -> Option<NearStats> {
        self.report.near.map(NearStats::from)
    }

    /// How stale its answers were, or None if there is none.
    #[getter]
    fn staleness(&self) -> Option<Staleness> {
        self.report.near.map(|near| Staleness::from(near.staleness))
    }

    /// What this process did for servers beside its calls, or None for
    /// nodes: "retries" (reads and writes that asked again), "compared"
    /// (keys, to repair what differs), "mended" (copies), and "progress" of
    /// the repair that is under way, 0 to 1. See `Cache.servers` for the
    /// state, the round trip and the missed writes of each.
    #[getter]
    fn fleet<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyDict>>> {
        let Some(fleet) = &self.report.fleet else { return Ok(None) };
        let dict = PyDict::new(py);
        for (name, count) in [("retries", fleet.retries), ("compared", fleet.compared), ("mended", fleet.mended)] {
            dict.set_item(name, count)?;
        }
        dict.set_item("progress", fleet.progress)?;
        Ok(Some(dict))
    }

    /// This process's invalidation journal, or None for nodes. Its size:
    /// "entries", "bytes", and "pending" keys whose invalidation the servers
    /// may lack. Its counters: "retries" of failed invalidations, "replays"
    /// after a restart or a failover, "overflows" (entries dropped for room),
    /// and "clears" because dropped entries were needed.
    #[getter]
    fn journal<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyDict>>> {
        let Some(FleetReport { journal, .. }) = &self.report.fleet else { return Ok(None) };
        let size = [("entries", journal.entries), ("bytes", journal.bytes), ("pending", journal.pending)];
        let JournalReport { retries, replays, overflows, clears, .. } = *journal;
        let counters = [("retries", retries), ("replays", replays), ("overflows", overflows), ("clears", clears)];
        size.into_iter().chain(counters).into_py_dict(py).map(Some)
    }

    /// The same as a dict of plain types, as deep as it goes: ready for
    /// JSON.
    fn as_dict<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, PyDict>> {
        let Statistics { total, holds, .. } = &slf.get().report;
        to_dict(slf.as_any(), &[common(total, holds), OF_ALL.to_vec()].concat())
    }

    fn __repr__(&self) -> String {
        let Activity { hits, puts, removes, evictions, .. } = self.done();
        let stats::NodeStats { entries, bytes_used, bytes_max, .. } = self.holds();
        format!(
            "Stats(hits={hits}, misses={}, puts={puts}, removes={removes}, evictions={evictions}, keys={}, \
             entries={entries}, bytes_used={bytes_used}, bytes_max={bytes_max})",
            self.done().misses_in_all(),
            self.gauges.keys,
        )
    }

    /// All of it as tables of at most 80 columns.
    fn __str__(&self) -> String {
        overview(&self.report, &self.gauges)
    }
} } }
