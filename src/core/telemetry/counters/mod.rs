//! The counters of a cache. They outlive the nodes that they describe. `declared.rs` lists them.
//!
//! ```text
//!   under a node's lock     hits, evictions, repairs ..      plain numbers in the node, at no extra cost
//!   outside it              misses by reason, writes ..      atomics here, one set per node, on separate cache lines
//!   about one call in 64    its latency                      a histogram for each kind of call
//!   recent removals         key -> reason                    a table of marks, in which the newest stay
//! ```
//!
//! Invariant: a hit on the first node changes only a countdown here, and no call waits. Without the feature
//! `statistics`, neither calls nor gossip are counted. What nodes count under their locks is kept, because events need
//! it.
//!
//! Latencies are kept in histograms of two significant digits (Tene, HdrHistogram, 2012).

pub mod declared;
mod removal_log;

use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::system::lock::{Mutex, RawLock, raw};
use crate::system::stripes::Striped;
use crate::telemetry::stats::{Activity, Latency, NodeStats};
use dcc_model::ids::{NODES_MAX, NodeId};

use declared::each_counter;
pub use declared::{Call, Miss, ON};
pub use removal_log::{RemovalLog, RemovalReason};

macro_rules! node_counters {
    ({} by_calls { $($(#[$doc:meta])* $name:ident: $help:literal,)* } $($others:tt)*) => {
        /// One node's counters that are outside its lock.
        #[derive(Default)]
        #[repr(align(128))]
        pub struct NodeCounters {
            /// The hits that were not counted under the node's lock.
            hits_added: AtomicU64,
            misses: [AtomicU64; Miss::ALL.len()],
            $($(#[$doc])* pub $name: AtomicU64,)*
        }

        impl NodeCounters {
            fn add_to(&self, activity: &mut Activity) {
                let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
                activity.hits = activity.hits.wrapping_add(load(&self.hits_added));
                activity.misses = std::array::from_fn(|reason| load(&self.misses[reason]));
                $(activity.$name = load(&self.$name);)*
            }
        }
    };
}
each_counter! { node_counters! {} }

/// What gossip moved since the cache was made.
#[derive(Default)]
struct GossipCounters {
    rounds: AtomicU64,
    items: AtomicU64,
    bytes: AtomicU64,
}

/// A countdown to the next timed call, and the latencies.
struct LatencySampler {
    countdown: Striped<AtomicU32>,
    latencies: Mutex<Histogram<u32>>,
}

/// On average, one call in this many is timed. The gap is random, so that no periodic workload falls in step with it.
const TIMED_EVERY: u32 = 64;

/// Longer calls are recorded as this long: an hour, in nanoseconds.
const NANOSECONDS_MAX: u64 = 3_600_000_000_000;

/// What a read counts as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// No effect on the LRU order or the statistics.
    Peek,
    /// A use of the key, for the LRU order. The library's own reads are of this kind.
    Uncounted,
    /// A use of the key, and a hit or a miss in the statistics.
    Counted,
}

impl Usage {
    /// The usage of a caller's read, which counts if it updates the LRU order.
    #[inline(always)]
    pub const fn of_promote(promote: bool) -> Self {
        if promote { Self::Counted } else { Self::Peek }
    }
}

type CountPerNode = [AtomicU64; NODES_MAX as usize];

/// The counters of a cache.
pub struct Counters {
    nodes: Box<[NodeCounters]>,
    /// The reads that found a value, but were no hit of a caller. Each check of a tag is one, so they are striped.
    hits_undone: Box<Striped<CountPerNode>>,
    hits_rejected: AtomicU64,
    /// The last result of [`Counters::keep_rising`].
    shown: Mutex<Vec<Activity>>,
    gossip: GossipCounters,
    samplers: [LatencySampler; Call::ALL.len()],
    removal_log: Arc<RemovalLog>,
    /// What nodes counted before their last restart.
    past: Mutex<Box<[NodeStats]>>,
}

impl Counters {
    /// Zeroed counters, for nodes with this total capacity.
    pub fn new(bytes: u64) -> Self {
        let sampler = || LatencySampler {
            countdown: Striped::from_fn(|| AtomicU32::new(TIMED_EVERY / 2)),
            latencies: Mutex::new(histogram()),
        };
        Self {
            nodes: (0..NODES_MAX).map(|_| NodeCounters::default()).collect(),
            hits_undone: Box::new(Striped::from_fn(|| std::array::from_fn(|_| AtomicU64::new(0)))),
            hits_rejected: AtomicU64::new(0),
            shown: Mutex::default(),
            gossip: GossipCounters::default(),
            samplers: [sampler(), sampler(), sampler()],
            removal_log: Arc::new(RemovalLog::new(bytes)),
            past: Mutex::new(vec![NodeStats::default(); usize::from(NODES_MAX)].into()),
        }
    }

    /// The locks that `fork` must hold.
    pub fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        for sampler in &self.samplers {
            visit(raw(&sampler.latencies));
        }
        visit(raw(&self.past));
        visit(raw(&self.shown));
    }

    /// The log in which nodes record their removals.
    pub const fn removal_log(&self) -> &Arc<RemovalLog> {
        &self.removal_log
    }

    #[inline]
    fn node(&self, node: NodeId) -> &NodeCounters {
        &self.nodes[usize::from(node).min(self.nodes.len() - 1)]
    }

    /// Increments a node's counter, such as `|counters| &counters.puts`.
    #[inline]
    pub fn count(&self, node: NodeId, counter: impl FnOnce(&NodeCounters) -> &AtomicU64) {
        if ON {
            counter(self.node(node)).fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Undoes the hit that a node has counted, because the read continues elsewhere or is the library's own.
    #[inline]
    pub fn undo_hit(&self, node: NodeId) {
        if ON {
            self.hits_undone.own()[usize::from(node.min(NODES_MAX - 1))].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Turns a node's hit into a miss, because its value is invalid or unreadable.
    pub fn reject_hit(&self, node: NodeId, reason: Miss) {
        self.undo_hit(node);
        self.miss(node, reason);
        self.hits_rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of calls of [`Counters::reject_hit`].
    pub fn hits_rejected(&self) -> u64 {
        self.hits_rejected.load(Ordering::Relaxed)
    }

    /// Undoes a call of [`Counters::hit`]. Returns false if there was none.
    pub fn undo_added_hit(&self, node: NodeId) -> bool {
        decrement(&self.node(node).hits_added)
    }

    /// Undoes a miss whose read is repeated, under the first reason that has one.
    pub fn undo_miss(&self, node: NodeId) {
        let _ = self.node(node).misses.iter().any(decrement);
    }

    /// Undoes a remove that was a step of a caller's put.
    pub fn undo_remove(&self, node: NodeId) {
        decrement(&self.node(node).removes);
    }

    /// A read that asked several nodes found its value on this one.
    #[inline]
    pub fn hit(&self, node: NodeId) {
        self.count(node, |counters| &counters.hits_added);
    }

    /// Counts a miss for the node that was asked first.
    #[inline]
    pub fn miss(&self, node: NodeId, reason: Miss) {
        self.count(node, |counters| &counters.misses[reason as usize]);
    }

    /// Counts a read that missed its quorum.
    pub fn unanswered(&self, node: NodeId) {
        self.count(node, |counters| &counters.unanswered);
    }

    /// Counts a finished write for the first owner of its key.
    #[inline]
    pub fn count_write(&self, node: NodeId, is_put: bool, newest: bool) {
        self.count(node, |counters| match (is_put, newest) {
            (true, true) => &counters.puts,
            (true, false) => &counters.puts_refused,
            (false, true) => &counters.removes,
            (false, false) => &counters.removes_refused,
        });
    }

    /// The number of accepted puts on all nodes.
    pub fn puts(&self) -> u64 {
        self.nodes.iter().map(|node| node.puts.load(Ordering::Relaxed)).sum()
    }

    /// Adds to the gossip counters.
    pub fn count_gossip(&self, rounds: u64, items: u64, bytes: u64) {
        if ON {
            self.gossip.rounds.fetch_add(rounds, Ordering::Relaxed);
            self.gossip.items.fetch_add(items, Ordering::Relaxed);
            self.gossip.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Rounds, items and bytes of gossip.
    pub fn gossip(&self) -> [u64; 3] {
        [&self.gossip.rounds, &self.gossip.items, &self.gossip.bytes].map(|counter| counter.load(Ordering::Relaxed))
    }

    /// Keeps the counts of a node that has failed or left.
    pub fn retire_node(&self, node: NodeId, stats: &NodeStats) {
        if let Some(past) = self.past.lock().get_mut(usize::from(node)) {
            past.add_counters(stats);
        }
    }

    /// What a node counted before its last restart.
    pub fn past(&self, node: NodeId) -> NodeStats {
        self.past.lock().get(usize::from(node)).copied().unwrap_or_default()
    }

    /// A node's counters, given those that it has counted itself. Its hits wrap below 0 if those of another node were
    /// undone under it, until [`Counters::keep_rising`].
    pub fn activity(&self, node: NodeId, counted: &NodeStats) -> Activity {
        let mut activity = counted.activity();
        self.node(node).add_to(&mut activity);
        for undone in self.hits_undone.all() {
            let undone = undone[usize::from(node.min(NODES_MAX - 1))].load(Ordering::Relaxed);
            activity.hits = activity.hits.wrapping_sub(undone);
        }
        activity
    }

    /// Corrects the counters of all nodes, so that none is lower than in an earlier report. That report may have seen
    /// a count just before it was undone, and a monitoring system would take the fall for a restart.
    pub fn keep_rising(&self, activities: &mut [Activity]) {
        let mut shown = self.shown.lock();
        shown.resize(activities.len(), Activity::default());

        // These may be undone under another node or reason than they were counted.
        raise_by_total(&mut shown, activities, |activity| slice::from_mut(&mut activity.hits));
        raise_by_total(&mut shown, activities, |activity| &mut activity.misses);
        raise_by_total(&mut shown, activities, |activity| {
            slice::from_mut(&mut activity.removes)
        });

        for (shown, activity) in shown.iter_mut().zip(activities) {
            shown.raise_to(activity);
            *activity = *shown;
        }
    }

    /// Whether the starting call is to be timed, by [`Counters::timed`].
    #[inline(always)]
    pub fn is_timed(&self, call: Call) -> bool {
        if !ON {
            return false;
        }

        let countdown = self.samplers[call as usize].countdown.own();
        // Two concurrent calls may be counted as one. The rate is then one in 65.
        let remaining = countdown.load(Ordering::Relaxed);
        countdown.store(remaining.wrapping_sub(1), Ordering::Relaxed);
        remaining == 0
    }

    /// Undoes [`Counters::is_timed`] for a call that continues elsewhere, and asks again there.
    #[inline]
    pub fn defer_timing(&self, call: Call) {
        let countdown = self.samplers[call as usize].countdown.own();
        countdown.store(countdown.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
    }

    /// Whether the next call will be timed, as after [`Counters::defer_timing`] of a timed one.
    pub fn is_timing_due(&self, call: Call) -> bool {
        self.samplers[call as usize].countdown.own().load(Ordering::Relaxed) == 0
    }

    /// Times a call.
    #[cold]
    #[inline(never)]
    pub fn timed<T>(&self, call: Call, run: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = run();
        self.record_latency(call, started.elapsed());
        result
    }

    /// Records the latency of a call that was chosen for timing. It must be called whatever the call's outcome.
    #[cold]
    pub fn record_latency(&self, call: Call, time: Duration) {
        let sampler = &self.samplers[call as usize];
        let nanoseconds = u64::try_from(time.as_nanos()).unwrap_or(NANOSECONDS_MAX);
        let mut latencies = sampler.latencies.lock();
        latencies.saturating_record(nanoseconds.min(NANOSECONDS_MAX));

        // The lowest bits of a clock are random enough here.
        let random = dcc_model::hash::point(&[nanoseconds, latencies.len()]);
        let gap = random as u32 % (2 * TIMED_EVERY - 1);
        sampler.countdown.own().store(gap, Ordering::Relaxed);
    }

    /// A copy of the histogram. Calls wait only for the copying, which is quick.
    fn latencies(&self, call: Call) -> Histogram<u32> {
        self.samplers[call as usize].latencies.lock().clone()
    }

    /// How long calls took.
    pub fn latency(&self, call: Call) -> Latency {
        let latencies = self.latencies(call);
        let at = |quantile| latencies.value_at_quantile(quantile) as f64 * 1e-9;
        Latency {
            count: latencies.len(),
            mean: latencies.mean() * 1e-9,
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: latencies.max() as f64 * 1e-9,
        }
    }

    /// For each bound in nanoseconds, the number of timed calls within it; and the sum of all latencies.
    pub fn latency_below(&self, call: Call, bounds: &[u64]) -> (Vec<u64>, f64) {
        let latencies = self.latencies(call);
        let below = bounds.iter().map(|&bound| latencies.count_between(0, bound)).collect();
        (below, latencies.mean() * latencies.len() as f64 * 1e-9)
    }
}

/// Raises some shown counts towards the current ones, by no more than their total has risen, and copies them back.
fn raise_by_total(shown: &mut [Activity], current: &mut [Activity], counts: fn(&mut Activity) -> &mut [u64]) {
    let total = |activities: &mut [Activity]| -> i64 {
        let counts = activities.iter_mut().flat_map(counts);
        counts.map(|count| count.cast_signed()).sum()
    };
    let mut rise = (total(current) - total(shown)).max(0);

    let current = current.iter_mut().flat_map(counts);
    for (shown, current) in shown.iter_mut().flat_map(counts).zip(current) {
        let share = (current.cast_signed() - shown.cast_signed()).clamp(0, rise);
        rise -= share;
        *shown += share.cast_unsigned();
        *current = *shown;
    }
}

/// Subtracts 1 and returns true, unless the counter is 0.
fn decrement(counter: &AtomicU64) -> bool {
    let mut count = counter.load(Ordering::Relaxed);
    while count > 0 {
        match counter.compare_exchange(count, count - 1, Ordering::Relaxed, Ordering::Relaxed) {
            Ok(_) => return true,
            Err(current) => count = current,
        }
    }
    false
}

fn histogram() -> Histogram<u32> {
    // Two digits up to an hour: always within what the library can count.
    Histogram::new_with_max(NANOSECONDS_MAX, 2).unwrap_or_else(|_| Histogram::new(1).expect("one digit is enough"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shown_hits_never_fall_and_keep_their_total() {
        let counters = Counters::new(1 << 20);
        let show = |hits: [i64; 2]| {
            let mut activities = hits.map(|hits| Activity {
                hits: hits.cast_unsigned(),
                ..Activity::default()
            });
            counters.keep_rising(&mut activities);
            activities.map(|activity| activity.hits)
        };

        assert_eq!(show([-1, 6]), [0, 5]);
        assert_eq!(show([-1, 5]), [0, 5]);
        assert_eq!(show([3, 4]), [2, 5]);
        assert_eq!(show([3, 6]), [3, 6]);
    }

    #[test]
    fn one_call_in_64_is_timed_also_in_a_periodic_workload() {
        let counters = Counters::new(1 << 20);
        let mut timed = [0; 2];
        for number in 0..64_000 {
            if counters.is_timed(Call::Get) {
                counters.timed(Call::Get, || timed[number % 2] += 1);
            }
        }
        assert_eq!(counters.latency(Call::Get).count, timed[0] + timed[1]);
        assert!(timed.iter().all(|&timed| (300..700).contains(&timed)), "{timed:?}");
    }
}
