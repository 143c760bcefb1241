//! A process's profile of a cache on servers: calls by function, namespace and key prefix, the hottest and largest
//! keys, and traces that explain misses. `remote/reports/summaries.rs` publishes it for `dccache report`.
//!
//! Invariant: a hit that is not sampled costs one comparison, and no hit waits for the lock. Each stripe of threads has
//! its own samplers, so only samples write to shared memory.

mod group;
mod missed;
mod sampler;
mod tally;
mod trace;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::counters::Miss;
use crate::system::lock::{Mutex, RawLock, raw};
use crate::system::stripes::{STRIPES, Striped, stripe};
use dcc_model::generation_key::Dependency;
use dcc_model::key::Key;
use group::{Group, Names};
use sampler::Sampler;
pub use tally::KeysSummary;
use tally::Tally;

/// The misses whose cause the trace decides. A key that is being computed looks expired, so that is one of them.
const TRACED_MISSES: [Miss; 2] = [Miss::NeverSeen, Miss::Expired];

struct State {
    names: Names,
    tally: Tally,
    latest: [Option<LatestSample>; STREAMS],
}

impl Default for State {
    /// A stream's only calls may all find the lock busy. They are then counted among the other keys.
    fn default() -> Self {
        let group_id = Group::default().id();
        let names_by_stream = ["near_hits", "server_hits", Miss::NeverSeen.name()];
        Self {
            names: Names::default(),
            tally: Tally::default(),
            latest: names_by_stream.map(|name| Some(LatestSample { group_id, name })),
        }
    }
}

/// The kinds of reads that are sampled, each by itself.
#[derive(Clone, Copy)]
enum Stream {
    NearHits,
    ServerHits,
    NearMisses,
}

const STREAMS: usize = 3;

/// Where the latest sample of a stream was counted.
#[derive(Clone, Copy)]
struct LatestSample {
    group_id: u64,
    name: &'static str,
}

/// The result of a read that is cheap enough to be sampled.
#[derive(Clone, Copy, Debug)]
pub enum Sampled {
    /// A hit on a server, with the size of the value.
    ServerHit(usize),
    /// A miss that the near cache knew of.
    NearMiss(Miss),
}

/// The counts of the current period.
pub struct Profile {
    is_enabled: bool,
    /// Something was counted since the last summary.
    is_dirty: AtomicBool,
    samplers: [Striped<Sampler>; STREAMS],
    server_hit_count: Striped<AtomicU64>,
    near_miss_count: Striped<AtomicU64>,
    state: Mutex<State>,
}

impl Profile {
    /// A profile that is not enabled counts nothing.
    pub fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            is_dirty: AtomicBool::new(false),
            samplers: std::array::from_fn(|_| Striped::from_fn(|| Sampler::new(is_enabled))),
            server_hit_count: Striped::default(),
            near_miss_count: Striped::default(),
            state: Mutex::default(),
        }
    }

    /// Declares a memoized function by the prefix of its keys.
    pub fn add_function(&self, prefix: &[u8]) {
        self.state.lock().names.add_function(prefix);
    }

    /// Declares a namespace.
    pub fn add_namespace(&self, name: &[u8]) {
        self.state.lock().names.add_namespace(name);
    }

    fn record(&self, state: &mut State, key: Key<'_>, count: impl FnOnce(&mut Tally, &Group<'_>)) {
        if let Some(group) = state.names.group_of(key.bytes(), key.hash().0) {
            count(&mut state.tally, &group);
            self.is_dirty.store(true, Relaxed);
        }
    }

    fn record_exactly(&self, key: Key<'_>, count: impl FnOnce(&mut Tally, &Group<'_>)) {
        if self.is_enabled {
            self.record(&mut self.state.lock(), key, count);
        }
    }

    /// Records a near hit. `hits` gives the number of near hits of a stripe so far.
    #[inline]
    pub fn near_hit(&self, key: Key<'_>, hits: impl Fn(usize) -> u64) {
        let stripe = stripe();
        let sampler = self.samplers[Stream::NearHits as usize].at(stripe);
        let hits = hits(stripe);
        if sampler.is_due(hits) {
            self.sample(key, Stream::NearHits, hits, "near_hits", 0);
        }
    }

    /// Records another read that is sampled.
    #[inline]
    pub fn read(&self, key: Key<'_>, result: Sampled) {
        let (stream, count, name, bytes) = match result {
            Sampled::ServerHit(bytes) => (Stream::ServerHits, &self.server_hit_count, "server_hits", bytes),
            Sampled::NearMiss(reason) => (Stream::NearMisses, &self.near_miss_count, reason.name(), 0),
        };

        let reads = count.increment() + 1;
        if self.samplers[stream as usize].own().is_due(reads) {
            self.sample(key, stream, reads, name, bytes);
        }
    }

    #[cold]
    fn sample(&self, key: Key<'_>, stream: Stream, calls: u64, name: &'static str, bytes: usize) {
        let Some(mut state) = self.state.try_lock() else {
            // The next call takes the sample instead, or the next summary counts this one.
            return self.mark_dirty();
        };
        let weight = self.samplers[stream as usize].own().take(calls);

        let mut latest = None;
        self.record(&mut state, key, |tally, group| {
            latest = Some(LatestSample {
                group_id: group.id(),
                name,
            });
            let group_tally = tally.group(group);
            group_tally.add(name, weight);
            if TRACED_MISSES.iter().any(|reason| reason.name() == name) {
                group_tally.trace.repeat_miss(group.key_id, weight);
            }

            tally.record_reads(key.bytes(), key.hash().0, weight);
            tally.record_size(key.bytes(), key.hash().0, bytes as u64);
        });
        state.latest[stream as usize] = latest;
    }

    /// Records a miss on a server.
    pub fn miss(&self, key: Key<'_>, reason: Miss, now_ms: impl FnOnce() -> u64) {
        self.record_exactly(key, |tally, group| {
            tally.record_reads(key.bytes(), key.hash().0, 1);
            let group_tally = tally.group(group);
            group_tally.add(reason.name(), 1);

            if TRACED_MISSES.contains(&reason) {
                group_tally.set_missed(key.bytes());
                group_tally.trace.record(group.key_id, || trace::Event {
                    at_ms: now_ms(),
                    code: trace::MISS,
                    generation: group.generation,
                });
            }
        });
    }

    /// Records a put with the size and TTL of its value, or a remove.
    pub fn write(&self, key: Key<'_>, value: Option<(usize, Option<Duration>)>, now_ms: impl FnOnce() -> u64) {
        self.record_exactly(key, |tally, group| {
            let group_tally = tally.group(group);
            group_tally.trace.record(group.key_id, || {
                let code = match value {
                    None => trace::REMOVE,
                    Some((_, None)) => trace::WRITE_WITHOUT_TTL,
                    Some((_, Some(ttl))) => ttl.as_millis().max(1) as i64,
                };
                trace::Event {
                    at_ms: now_ms(),
                    code,
                    generation: group.generation,
                }
            });

            let Some((bytes, _)) = value else {
                return group_tally.add("removes", 1);
            };
            group_tally.add("writes", 1);
            group_tally.add("bytes", bytes as u64);
            tally.record_size(key.bytes(), key.hash().0, bytes as u64);
        });
    }

    /// Adds to a count of the key's group.
    pub fn add(&self, key: Key<'_>, name: &'static str, amount: u64) {
        self.record_exactly(key, |tally, group| tally.group(group).add(name, amount));
    }

    /// Records a value that was found invalid, and which kind of dependency did that.
    pub fn invalidated(&self, key: Key<'_>, cause: Option<Dependency<'_>>) {
        if self.is_enabled {
            let state = &mut *self.state.lock();
            let cause = cause.and_then(|cause| state.names.label_of(cause));
            self.record(state, key, |tally, group| tally.group(group).add_invalidated(cause));
        }
    }

    /// Whether anything was counted since the last summary.
    pub fn is_dirty(&self) -> bool {
        self.is_dirty.load(Relaxed)
    }

    /// Makes the next summary due, because the last one was lost or lacks a call.
    pub fn mark_dirty(&self) {
        self.is_dirty.store(true, Relaxed);
    }

    /// The counts of this period so far. `near_hits` gives the number of near hits of a stripe so far.
    pub fn summary(&self, shows_keys: bool, near_hits: impl Fn(usize) -> u64, now_ms: u64) -> KeysSummary {
        let mut state = self.state.lock();
        self.restart(&mut state, near_hits);
        state.tally.summary(shows_keys, now_ms)
    }

    /// Restarts the samplers. The calls since a stream's last sample are counted like that sample, so totals are exact.
    fn restart(&self, state: &mut State, near_hits: impl Fn(usize) -> u64) {
        self.is_dirty.store(false, Relaxed);
        for stripe in 0..STRIPES {
            for (stream, calls) in [
                (Stream::NearHits, near_hits(stripe)),
                (Stream::ServerHits, self.server_hit_count.at(stripe).load(Relaxed)),
                (Stream::NearMisses, self.near_miss_count.at(stripe).load(Relaxed)),
            ] {
                let unsampled = self.samplers[stream as usize].at(stripe).restart(calls);
                if unsampled > 0
                    && let Some(latest) = state.latest[stream as usize]
                {
                    state.tally.group_by_id(latest.group_id).add(latest.name, unsampled);
                }
            }
        }
    }

    /// Starts a new period. Returns the counts of the old one, unless the last summary had them all.
    /// Both happen under one lock, so that each call is counted in one of the two periods.
    pub fn end_period(&self, shows_keys: bool, near_hits: impl Fn(usize) -> u64, now_ms: u64) -> Option<KeysSummary> {
        let mut state = self.state.lock();
        let summary = self.is_dirty().then(|| {
            self.restart(&mut state, near_hits);
            state.tally.summary(shows_keys, now_ms)
        });
        state.tally.roll_over(now_ms);
        summary
    }

    /// Drops the parent's counts, in a forked child.
    pub fn in_child(&self, near_hits: impl Fn(usize) -> u64) {
        let mut state = self.state.lock();
        self.restart(&mut state, near_hits);
        state.tally = Tally::default();
    }

    /// The lock that `fork` must hold.
    pub fn lock(&self) -> &RawLock {
        raw(&self.state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_reads_are_counted_although_they_find_the_lock_busy() {
        let profile = Profile::new(true);
        let key = Key::new(b"user:1").expect("short");
        let own_stripe = stripe();
        let near_hits = |stripe| u64::from(stripe == own_stripe);

        let busy = profile.state.lock();
        profile.near_hit(key, near_hits);
        profile.read(key, Sampled::ServerHit(1));
        profile.read(key, Sampled::NearMiss(Miss::NeverSeen));
        drop(busy);

        assert!(profile.is_dirty());
        profile.summary(true, near_hits, 0);
        let mut state = profile.state.lock();
        let other_keys = state.tally.group(&Group::default());
        for name in ["near_hits", "server_hits", "never_seen"] {
            assert_eq!(other_keys.sum(|counted| counted == name), 1, "{name}");
        }
    }

    #[test]
    fn each_miss_is_counted_in_one_period_while_periods_end() {
        const MISSES: u64 = 20_000;
        let profile = Profile::new(true);
        let end_period = || profile.end_period(true, |_| 0, 0).map_or(0, |keys| keys.hottest[0].1);

        let counted = std::thread::scope(|scope| {
            let reader = scope.spawn(|| {
                for _ in 0..MISSES {
                    profile.miss(Key::new(b"user:1").expect("short"), Miss::NeverSeen, || 0);
                }
            });
            let mut counted = 0;
            while !reader.is_finished() {
                counted += end_period();
            }
            counted
        });

        assert_eq!(counted + end_period(), MISSES);
    }
}
