//! ```text
//!   under a node's lock     hits, evictions, repairs ..      plain numbers in the node: they cost nothing
//!   beside it               misses by reason, writes ..      atomic numbers here, one set a node, on lines of their own
//!   one call in some 64     how long it took                 a histogram for each kind of call
//!   what was forgotten      key -> why                       a table of marks, the newest win
//! ```
//! What is counted of calls, as long as the cache lives: it outlives the nodes it is about. What there is to count is said in
//! `declared.rs`.
//!
//! Promise: a read that finds its value where it is asked first changes nothing here but a countdown. Nothing here is waited
//! for. Without the feature `statistics` neither calls nor gossip are counted; what nodes count under their locks is kept, as
//! events need it.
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
        /// What is counted of one node beside its lock.
        #[derive(Default)]
        #[repr(align(128))]
        pub struct OfNode {
            /// Reads that ended with its value, and reads of it that did not, among those that asked others too.
            hits_more: AtomicU64,
            hits_less: AtomicU64,
            misses: [AtomicU64; Miss::ALL.len()],
            $($(#[$about])* pub $name: AtomicU64,)*
        }

        impl OfNode {
            fn add_to(&self, done: &mut Activity) {
                let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
                // What was taken back is read first: what is still to come is never taken back before it is there.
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

/// A countdown to the next call whose time is taken, and the times.
struct Clocked {
    left: Striped<AtomicU32>,
    times: Mutex<Histogram<u32>>,
}

/// One call in so many is timed, on average; how many come between is chosen at random, so that no rhythm of a program
/// falls in step with it.
const TIMED_EVERY: u32 = 64;

/// Longer calls count as so long: an hour, in nanoseconds.
const NANOSECONDS_MAX: u64 = 3_600_000_000_000;

/// What a cache counts.
pub struct Counters {
    nodes: Box<[OfNode]>,
    gossip: Gossip,
    clocked: [Clocked; Call::ALL.len()],
    forgotten: Arc<RemovalLog>,
    /// What nodes counted in lives that are over.
    past: Mutex<Box<[NodeStats]>>,
}

impl Counters {
    /// Nothing yet, for nodes of so many bytes together.
    pub fn new(bytes: u64) -> Self {
        let clocked =
            || Clocked { left: Striped::from_fn(|| AtomicU32::new(TIMED_EVERY / 2)), times: Mutex::new(histogram()) };
        Self {
            nodes: (0..NODES_MAX).map(|_| OfNode::default()).collect(),
            gossip: Gossip::default(),
            clocked: [clocked(), clocked(), clocked()],
            forgotten: Arc::new(RemovalLog::new(bytes)),
            past: Mutex::new(vec![NodeStats::default(); usize::from(NODES_MAX)].into()),
        }
    }

    /// Its locks.
    pub fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        self.clocked.iter().for_each(|clocked| each(raw(&clocked.times)));
        each(raw(&self.past));
    }

    /// Where nodes mark what they forget.
    pub const fn forgotten(&self) -> &Arc<RemovalLog> {
        &self.forgotten
    }

    fn of(&self, node: NodeId) -> &OfNode {
        &self.nodes[usize::from(node).min(self.nodes.len() - 1)]
    }

    /// Counts one more of a node, such as `|of| &of.puts`.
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

    /// A read found nothing; the node is the one that was asked first.
    #[inline]
    pub fn miss(&self, node: NodeId, why: Miss) {
        self.count(node, |of| &of.misses[why as usize]);
    }

    /// A read was answered by too few.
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

    /// Gossip went on by so much.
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

    /// A node's life is over.
    pub fn ended(&self, node: NodeId, stats: &NodeStats) {
        if let Some(past) = self.past.lock().get_mut(usize::from(node)) {
            past.count(stats);
        }
    }

    /// What a node counted in lives that are over.
    pub fn past(&self, node: NodeId) -> NodeStats {
        self.past.lock().get(usize::from(node)).copied().unwrap_or_default()
    }

    /// What was done on a node in all its lives: what it counted in the present one is given.
    pub fn activity(&self, node: NodeId, now: &NodeStats) -> Activity {
        let mut counted = self.past(node);
        counted.count(now);
        let mut done = counted.activity();
        self.of(node).add_to(&mut done);
        done
    }

    /// Whether the time of the call that begins is to be taken, by [`Counters::timed`].
    #[inline(always)]
    pub fn is_timed(&self, call: Call) -> bool {
        if !ON {
            return false;
        }
        let left = self.clocked[call as usize].left.own();
        // Two threads at once may count one call: then it is one call in 65.
        let now = left.load(Ordering::Relaxed);
        left.store(now.wrapping_sub(1), Ordering::Relaxed);
        now == 0
    }

    /// Takes the time of a call.
    #[cold]
    #[inline(never)]
    pub fn timed<T>(&self, call: Call, run: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let done = run();
        self.took(call, began.elapsed());
        done
    }

    /// Notes how long a call took of which it was said that it is timed. It is to be said, whatever became of the call.
    #[cold]
    pub fn took(&self, call: Call, time: Duration) {
        let clocked = &self.clocked[call as usize];
        let nanoseconds = u64::try_from(time.as_nanos()).unwrap_or(NANOSECONDS_MAX);
        let mut times = clocked.times.lock();
        times.saturating_record(nanoseconds.min(NANOSECONDS_MAX));
        // The lowest bits of a clock are as good as chance here.
        let chance = crate::model::hash::point(&[nanoseconds, times.len()]);
        clocked.left.own().store(chance as u32 % (2 * TIMED_EVERY - 1), Ordering::Relaxed);
    }

    /// The times until now. A copy is made quickly: calls wait for nothing else.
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

    /// How many of the timed calls took at most so many nanoseconds, for each bound, and the sum of all times.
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
