//! The counters of a cache. They outlive the nodes that they describe. `declared.rs` lists them.
//!
//! ```text
//!   under a node's lock     hits, evictions, repairs ..      plain numbers in the node, at no extra cost
//!   outside it              misses by reason, writes ..      atomics here, one set per node, on separate cache lines
//!   about one call in 64    its latency                      a histogram for each kind of call
//!   recent removals         key -> reason                    a table of marks, in which the newest stay
//! ```
//!
//! Invariant: a hit on the first node changes only a countdown here, and no call waits. Without the feature `statistics`,
//! neither calls nor gossip are counted. What nodes count under their locks is kept, because events need it.
//!
//! Latencies are kept in histograms of two significant digits (Tene, HdrHistogram, 2012).

pub mod declared;
mod removal_log;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::model::ids::{NODES_MAX, NodeId};
use crate::system::lock::{Mutex, RawLock, raw};
use crate::system::stripes::Striped;
use crate::telemetry::stats::{Activity, Latency, NodeStats};

use declared::each_counter;
pub use declared::{Call, Miss, ON};
pub use removal_log::{RemovalLog, RemovalReason};

macro_rules! of_node {
    ({} by_calls { $($(#[$about:meta])* $name:ident: $help:literal,)* } $($others:tt)*) => {
        /// One node's counters that are outside its lock.
        #[derive(Default)]
        #[repr(align(128))]
        pub struct OfNode {
            /// Corrections for reads that asked several nodes: those that returned this node's value, and those that did not.
            hits_more: AtomicU64,
            hits_less: AtomicU64,
            misses: [AtomicU64; Miss::ALL.len()],
            $($(#[$about])* pub $name: AtomicU64,)*
        }

        impl OfNode {
            fn add_to(&self, done: &mut Activity) {
                let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
                // Read the subtrahend first, so that it never includes a hit that the other counts lack.
                let less = load(&self.hits_less);
                done.hits = done.hits.wrapping_add(load(&self.hits_more)).wrapping_sub(less);
                done.misses = std::array::from_fn(|why| load(&self.misses[why]));
                $(done.$name = load(&self.$name);)*
            }
        }
    };
}
each_counter! { of_node! {} }

/// What gossip moved since the cache was made.
#[derive(Default)]
struct Gossip {
    rounds: AtomicU64,
    items: AtomicU64,
    bytes: AtomicU64,
}

/// A countdown to the next timed call, and the latencies.
struct Clocked {
    left: Striped<AtomicU32>,
    times: Mutex<Histogram<u32>>,
}

/// On average, one call in this many is timed. The gap is random, so that no periodic workload falls in step with it.
const TIMED_EVERY: u32 = 64;

/// Longer calls are recorded as this long: an hour, in nanoseconds.
const NANOSECONDS_MAX: u64 = 3_600_000_000_000;

/// The counters of a cache.
pub struct Counters {
    nodes: Box<[OfNode]>,
    gossip: Gossip,
    clocked: [Clocked; Call::ALL.len()],
    forgotten: Arc<RemovalLog>,
    /// What nodes counted before their last restart.
    past: Mutex<Box<[NodeStats]>>,
}

impl Counters {
    /// Zeroed counters, for nodes with this total capacity.
    pub fn new(bytes: u64) -> Self {
        let clocked = || Clocked {
            left: Striped::from_fn(|| AtomicU32::new(TIMED_EVERY / 2)),
            times: Mutex::new(histogram()),
        };
        Self {
            nodes: (0..NODES_MAX).map(|_| OfNode::default()).collect(),
            gossip: Gossip::default(),
            clocked: [clocked(), clocked(), clocked()],
            forgotten: Arc::new(RemovalLog::new(bytes)),
            past: Mutex::new(vec![NodeStats::default(); usize::from(NODES_MAX)].into()),
        }
    }

    /// The locks that `fork` must hold.
    pub fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        self.clocked.iter().for_each(|clocked| each(raw(&clocked.times)));
        each(raw(&self.past));
    }

    /// The log in which nodes record their removals.
    pub const fn forgotten(&self) -> &Arc<RemovalLog> {
        &self.forgotten
    }

    fn of(&self, node: NodeId) -> &OfNode {
        &self.nodes[usize::from(node).min(self.nodes.len() - 1)]
    }

    /// Increments a node's counter, such as `|of| &of.puts`.
    #[inline]
    pub fn count(&self, node: NodeId, counter: impl FnOnce(&OfNode) -> &AtomicU64) {
        if ON {
            counter(self.of(node)).fetch_add(1, Ordering::Relaxed);
        }
    }

    /// A node counted a hit, and the read goes on.
    #[inline]
    pub fn not_yet_a_hit(&self, node: NodeId) {
        self.count(node, |of| &of.hits_less);
    }

    /// A read that asked several nodes found its value on this one.
    #[inline]
    pub fn hit(&self, node: NodeId) {
        self.count(node, |of| &of.hits_more);
    }

    /// Counts a miss for the node that was asked first.
    #[inline]
    pub fn miss(&self, node: NodeId, why: Miss) {
        self.count(node, |of| &of.misses[why as usize]);
    }

    /// Counts a read that missed its quorum.
    pub fn unanswered(&self, node: NodeId) {
        self.count(node, |of| &of.unanswered);
    }

    /// A write ended; the node is the first owner of its key.
    #[inline]
    pub fn wrote(&self, node: NodeId, is_put: bool, newest: bool) {
        self.count(node, |of| match (is_put, newest) {
            (true, true) => &of.puts,
            (true, false) => &of.puts_refused,
            (false, true) => &of.removes,
            (false, false) => &of.removes_refused,
        });
    }

    /// Adds to the gossip counters.
    pub fn gossiped(&self, rounds: u64, items: u64, bytes: u64) {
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
    pub fn ended(&self, node: NodeId, stats: &NodeStats) {
        if let Some(past) = self.past.lock().get_mut(usize::from(node)) {
            past.count(stats);
        }
    }

    /// What a node counted before its last restart.
    pub fn past(&self, node: NodeId) -> NodeStats {
        self.past.lock().get(usize::from(node)).copied().unwrap_or_default()
    }

    /// A node's counters across restarts, given its current ones.
    pub fn activity(&self, node: NodeId, now: &NodeStats) -> Activity {
        let mut counted = self.past(node);
        counted.count(now);
        let mut done = counted.activity();
        self.of(node).add_to(&mut done);
        done
    }

    /// Whether the starting call is to be timed, by [`Counters::timed`].
    #[inline(always)]
    pub fn is_timed(&self, call: Call) -> bool {
        if !ON {
            return false;
        }
        let left = self.clocked[call as usize].left.own();
        // Two concurrent calls may be counted as one. The rate is then one in 65.
        let now = left.load(Ordering::Relaxed);
        left.store(now.wrapping_sub(1), Ordering::Relaxed);
        now == 0
    }

    /// Times a call.
    #[cold]
    #[inline(never)]
    pub fn timed<T>(&self, call: Call, run: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let done = run();
        self.took(call, began.elapsed());
        done
    }

    /// Records the latency of a call that was chosen for timing. It must be called whatever the call's outcome.
    #[cold]
    pub fn took(&self, call: Call, time: Duration) {
        let clocked = &self.clocked[call as usize];
        let nanoseconds = u64::try_from(time.as_nanos()).unwrap_or(NANOSECONDS_MAX);
        let mut times = clocked.times.lock();
        times.saturating_record(nanoseconds.min(NANOSECONDS_MAX));
        // The lowest bits of a clock are random enough here.
        let chance = crate::model::hash::point(&[nanoseconds, times.len()]);
        clocked
            .left
            .own()
            .store(chance as u32 % (2 * TIMED_EVERY - 1), Ordering::Relaxed);
    }

    /// A copy of the histogram. Calls wait only for the copying, which is quick.
    fn times(&self, call: Call) -> Histogram<u32> {
        self.clocked[call as usize].times.lock().clone()
    }

    /// How long calls took.
    pub fn latency(&self, call: Call) -> Latency {
        let times = self.times(call);
        let at = |quantile| times.value_at_quantile(quantile) as f64 * 1e-9;
        Latency {
            count: times.len(),
            mean: times.mean() * 1e-9,
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: times.max() as f64 * 1e-9,
        }
    }

    /// For each bound in nanoseconds, the number of timed calls within it; and the sum of all latencies.
    pub fn latency_below(&self, call: Call, bounds: &[u64]) -> (Vec<u64>, f64) {
        let times = self.times(call);
        let below = bounds.iter().map(|&bound| times.count_between(0, bound)).collect();
        (below, times.mean() * times.len() as f64 * 1e-9)
    }
}

fn histogram() -> Histogram<u32> {
    // Two digits up to an hour: always within what the library can count.
    Histogram::new_with_max(NANOSECONDS_MAX, 2).unwrap_or_else(|_| Histogram::new(1).expect("one digit is enough"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_call_in_sixty_four_is_timed_whatever_its_rhythm() {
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
