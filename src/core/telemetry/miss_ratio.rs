//! The miss-ratio curve: estimates from a sample how the hit rate would change with the size of the cache.
//!
//! It derives the average eviction time of an LRU list from reuse times (Hu, Wang, Li, Zhou, Luo, Ding, Jiang and Wang,
//! 2016), with entries weighted by their bytes. Reuse times are sampled by use, not by key, so popular keys have the
//! same share in the sample as in the stream.
//!
//! ```text
//!   a sampled use is watched:                 o---------------x           when is the same key read again?
//!                                             |  37 uses of   |
//!                                             |  other keys   |
//!
//!   still waiting after t uses                      hit rate of a cache of that size
//!   |\                                              |       ________      = watched uses whose keys were read again
//!   | \___                                          |   ___/                before that many bytes of others were used
//!   |     \______   its integral: bytes used        |__/
//!   +-------------> t                               +--------------> bytes
//! ```
//!
//! Invariant: a call that is not sampled, and whose key is not watched, decrements one number and tests one bit. The
//! sample's memory is bounded, no call waits for it, and it holds only hashes, no keys or values.

use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use crate::system::lock::{Mutex, RawLock, raw};
use crate::system::stripes::{STRIPES, Striped, stripe};

use crate::telemetry::counters::ON;
use crate::telemetry::number_map::NumberMap;
use dcc_model::hash::KeyHash;

/// One use in this many is watched. The first rate is high, for a quick first estimate.
const WARM_UP_INTERVAL: u32 = 16;
const INTERVAL: u32 = 128;
/// The number of uses that are watched at the first rate.
const WARM_UP_SAMPLES: u64 = 16 * 1024;
/// The most keys that are watched at a time. Beyond that, every second one is dropped, the others get its weight, and
/// the sampling rate is lowered.
const WATCHED_MAX: usize = 1024;
/// A bit for each key that is watched, by its hash: 8 KiB, of which one bit in 64 is set at most. One key for each bit.
const FILTER_BITS: usize = 1 << 16;
/// Times are counted in 32 steps from one power of two to the next.
const STEPS: usize = 32;

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// It was found. Its reuse time starts now.
    Hit,
    /// It was not found, and a larger cache might have had it.
    Miss,
    /// It was written. Its reuse time starts now.
    Put,
    /// It was removed, or not found because it had been, or had expired, or its nodes were down.
    Removal,
}

/// A sample of the uses of keys.
pub struct ReuseSampler {
    /// Uses until the next that is watched.
    countdowns: Striped<AtomicU32>,
    bits: Box<[AtomicU64]>,
    tracker: Mutex<Tracker>,
}

impl Default for ReuseSampler {
    fn default() -> Self {
        let words = if ON { FILTER_BITS / 64 } else { 1 };
        let bits = (0..words).map(|_| AtomicU64::new(0)).collect();
        Self {
            countdowns: Striped::from_fn(|| AtomicU32::new(WARM_UP_INTERVAL)),
            bits,
            tracker: Mutex::default(),
        }
    }
}

impl ReuseSampler {
    /// Counts a hit or a put. Returns whether it must be recorded, because its key is watched or this use is sampled.
    #[inline(always)]
    pub fn count_use(&self, key: KeyHash) -> bool {
        if !ON {
            return false;
        }

        // Two concurrent uses may be counted as one. The rate is then one in 17.
        let countdown = self.countdowns.own();
        let left = countdown.load(Ordering::Relaxed).wrapping_sub(1);
        countdown.store(left, Ordering::Relaxed);
        is_due(left) || self.watches(key)
    }

    /// Whether other events of this key must be recorded.
    #[inline(always)]
    pub fn watches(&self, key: KeyHash) -> bool {
        if !ON {
            return false;
        }
        let bit = bit_of(key);
        self.bits[bit / 64].load(Ordering::Relaxed) >> (bit % 64) & 1 == 1
    }

    /// Records an event of a key whose entry has this size; [`Access::Removal`] has none. It never waits: the event is
    /// lost if another thread is recording one.
    #[cold]
    pub fn record(&self, key: KeyHash, access: Access, bytes: impl FnOnce() -> u64) {
        let stripe = stripe();
        let countdown = self.countdowns.at(stripe);
        let left = countdown.load(Ordering::Relaxed);
        let Some(mut tracker) = self.tracker.try_lock() else {
            if is_due(left) {
                countdown.store(1, Ordering::Relaxed);
            }
            return;
        };

        let is_due = is_due(left);
        tracker.advance(stripe, left);
        if tracker.end(key, access) {
            self.set_watched(key, false);
        }
        if !is_due {
            return;
        }

        if matches!(access, Access::Hit | Access::Put) && tracker.begin(key, bytes()) {
            self.set_watched(key, true);
        }
        if tracker.watched.len() > WATCHED_MAX {
            tracker.thin(|key| self.set_watched(key, false));
        }

        // A random gap, so that no periodic workload falls in step with the sampling.
        let next = 1 + dcc_model::hash::point(&[key.0, tracker.now]) % (2 * tracker.interval() - 1);
        tracker.countdowns[stripe] = next as u32;
        countdown.store(next as u32, Ordering::Relaxed);
    }

    fn set_watched(&self, key: KeyHash, is_watched: bool) {
        let bit = bit_of(key);
        let word = &self.bits[bit / 64];
        let mask = 1 << (bit % 64);
        if is_watched {
            word.fetch_or(mask, Ordering::Relaxed)
        } else {
            word.fetch_and(!mask, Ordering::Relaxed)
        };
    }

    /// The lock that `fork` must hold.
    pub fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        visit(raw(&self.tracker));
    }

    /// The current curve, for a cache with these totals of uses (hits and puts) and gets.
    pub fn curve(&self, uses: u64, gets: u64) -> Curve {
        let mut tracker = self.tracker.lock();
        for (stripe, countdown) in self.countdowns.all().enumerate() {
            tracker.advance(stripe, countdown.load(Ordering::Relaxed));
        }
        // The sample also sees uses that the totals leave out, such as the writes of generation keys.
        tracker.curve(uses.max(tracker.now), gets)
    }
}

/// Also true below 0, when another thread had the sampled use and lost it.
#[inline]
const fn is_due(left: u32) -> bool {
    left as i32 <= 0
}

#[inline]
const fn bit_of(key: KeyHash) -> usize {
    key.low_half() as usize % FILTER_BITS
}

/// A use that is watched.
#[derive(Clone, Copy, Debug)]
struct WatchedUse {
    key: KeyHash,
    since: u64,
    bytes: f64,
    /// The number of uses that it represents.
    weight: f64,
}

/// The watched uses, and the results of the finished ones.
struct Tracker {
    /// The time, counted in uses.
    now: u64,
    /// Each stripe's countdown when its uses were last added to `now`.
    countdowns: [u32; STRIPES],
    sample_count: u64,
    /// By the bit of the key.
    watched: NumberMap<usize, WatchedUse>,
    /// The factor by which the sampling rate has been lowered.
    thinning: u64,
    /// The weighted histogram of reuse times.
    reuse_weights: Vec<f64>,
    /// Bytes by how long they were not used.
    idle_bytes: Vec<f64>,
    /// The weighted total of uses.
    uses: f64,
}

impl Default for Tracker {
    fn default() -> Self {
        Self {
            now: 0,
            countdowns: [WARM_UP_INTERVAL; STRIPES],
            sample_count: 0,
            watched: NumberMap::default(),
            thinning: 1,
            reuse_weights: vec![0.0; STEPS * 64],
            idle_bytes: vec![0.0; STEPS * 64],
            uses: 0.0,
        }
    }
}

impl Tracker {
    /// Adds a stripe's uses to the time, given its countdown.
    fn advance(&mut self, stripe: usize, left: u32) {
        let left = if is_due(left) {
            0
        } else {
            left.min(self.countdowns[stripe])
        };
        self.now += u64::from(self.countdowns[stripe] - left);
        self.countdowns[stripe] = left;
    }

    /// One use in this many is watched.
    fn interval(&self) -> u64 {
        let interval = if self.sample_count < WARM_UP_SAMPLES {
            WARM_UP_INTERVAL
        } else {
            INTERVAL
        };
        (u64::from(interval) * self.thinning).min(1 << 30)
    }

    /// Watches a use from now on, unless another key has its bit.
    fn begin(&mut self, key: KeyHash, bytes: u64) -> bool {
        let weight = self.interval() as f64;
        let Entry::Vacant(entry) = self.watched.entry(bit_of(key)) else {
            return false;
        };

        entry.insert(WatchedUse {
            key,
            since: self.now,
            bytes: bytes as f64,
            weight,
        });
        self.sample_count += 1;
        self.uses += weight;
        true
    }

    /// Stops watching this key, if it is watched.
    fn end(&mut self, key: KeyHash, access: Access) -> bool {
        let Entry::Occupied(entry) = self.watched.entry(bit_of(key)) else {
            return false;
        };
        if entry.get().key != key {
            return false;
        }

        let watched = entry.remove();
        let step = step_of(self.now.saturating_sub(watched.since));
        self.idle_bytes[step] += watched.weight * watched.bytes;
        if matches!(access, Access::Hit | Access::Miss) {
            self.reuse_weights[step] += watched.weight;
        }
        true
    }

    /// Drops every second watched key.
    fn thin(&mut self, mut on_drop: impl FnMut(KeyHash)) {
        self.thinning *= 2;
        // Half of all keys, each time another half.
        let bit = 32 + self.thinning.ilog2() % 32;
        self.watched.retain(|_, watched| {
            let stays = watched.key.0 >> bit & 1 == 0;
            watched.weight *= 2.0;
            if !stays {
                on_drop(watched.key);
            }
            stays
        });
    }

    fn curve(&self, uses: u64, gets: u64) -> Curve {
        // A key that is still watched has waited at least this long (Kaplan and Meier, 1958).
        let mut censored_bytes = vec![0.0; self.idle_bytes.len()];
        let mut at_risk: f64 = self.idle_bytes.iter().sum();
        for watched in self.watched.values() {
            censored_bytes[step_of(self.now.saturating_sub(watched.since))] += watched.weight * watched.bytes;
            at_risk += watched.weight * watched.bytes;
        }

        let bytes_per_use = if self.uses > 0.0 { at_risk / self.uses } else { 0.0 };
        let hit_rate_per_weight = if gets > 0 && self.uses > 0.0 {
            uses as f64 / self.uses / gets as f64
        } else {
            0.0
        };

        let mut points = Vec::new();
        let mut survival = 1.0;
        let mut bytes = 0.0;
        let mut hit_rate = 0.0;
        for (step, (idle_bytes, censored)) in self.idle_bytes.iter().zip(&censored_bytes).enumerate() {
            let from = start_of(step);
            let to = start_of(step + 1);
            let stays = if at_risk > 0.0 {
                (1.0 - idle_bytes / at_risk).max(0.0)
            } else {
                1.0
            };

            bytes += (to - from) * survival * (1.0 + stays) / 2.0 * bytes_per_use;
            survival *= stays;
            at_risk -= idle_bytes + censored;
            hit_rate += self.reuse_weights[step] * hit_rate_per_weight;

            points.push((bytes, hit_rate));
            if to > self.now as f64 {
                break;
            }
        }

        Curve {
            points,
            watched: self.sample_count,
        }
    }
}

/// The step of a time.
fn step_of(time: u64) -> usize {
    let time = time.max(1);
    let power = time.ilog2() as usize;
    let within = ((time as f64 / (1_u64 << power) as f64 - 1.0) * STEPS as f64) as usize;
    power * STEPS + within.min(STEPS - 1)
}

/// When a step begins.
fn start_of(step: usize) -> f64 {
    let power = step / STEPS;
    let within = step % STEPS;
    2_f64.powi(power as i32) * (1.0 + within as f64 / STEPS as f64)
}

/// How the hit rate depends on the bytes that a cache has for entries, each counted once.
#[derive(Clone, Debug)]
pub struct Curve {
    /// Sizes in bytes, each with its hit rate.
    points: Vec<(f64, f64)>,
    watched: u64,
}

impl Curve {
    /// The hit rate that a cache of this size would have had, 0 to 1.
    pub fn hit_rate(&self, bytes: u64) -> f64 {
        let bytes = bytes as f64;
        let after = self.points.partition_point(|(used, _)| *used <= bytes);
        let (from, hit_rate) = if after == 0 { (0.0, 0.0) } else { self.points[after - 1] };

        // Interpolate within a step.
        let Some((to, next_hit_rate)) = self.points.get(after) else {
            return hit_rate.clamp(0.0, 1.0);
        };
        let gain = (next_hit_rate - hit_rate) * (bytes - from) / (to - from).max(1.0);
        (hit_rate + gain).clamp(0.0, 1.0)
    }

    /// Uses that were watched.
    pub const fn watched(&self) -> u64 {
        self.watched
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads these keys from an unbounded cache. Each entry has 100 bytes.
    fn run(sampler: &ReuseSampler, keys: impl Iterator<Item = u64>) -> Curve {
        let mut gets = 0;
        let mut seen = std::collections::HashSet::new();
        for key in keys {
            let hash = KeyHash::of(&key.to_le_bytes());
            gets += 1;
            let access = if seen.insert(key) { Access::Put } else { Access::Hit };
            if sampler.count_use(hash) {
                sampler.record(hash, access, || 100);
            }
        }
        sampler.curve(gets, gets)
    }

    #[test]
    #[cfg_attr(feature = "few-hashes", ignore = "keys are told apart by their hashes alone")]
    fn loop_hits_only_if_all_its_keys_fit() {
        let sampler = ReuseSampler::default();
        let curve = run(&sampler, (0..20).flat_map(|_| 0..10_000));
        assert!(curve.hit_rate(950_000) < 0.01, "{}", curve.hit_rate(950_000));
        assert!(
            (curve.hit_rate(1_050_000) - 0.95).abs() < 0.01,
            "{}",
            curve.hit_rate(1_050_000)
        );
    }

    #[test]
    fn sample_memory_is_bounded() {
        let sampler = ReuseSampler::default();
        let curve = run(&sampler, 0..2_000_000);
        assert_eq!(curve.hit_rate(u64::MAX / 2), 0.0, "nothing was asked for twice");
        let bits = || {
            sampler
                .bits
                .iter()
                .map(|word| word.load(Ordering::Relaxed).count_ones() as usize)
                .sum::<usize>()
        };
        let watched = sampler.tracker.lock().watched.len();
        assert!(watched <= WATCHED_MAX);
        assert_eq!(bits(), watched, "a bit for each that is watched, and for no other");
    }

    #[test]
    fn removed_and_overwritten_keys_never_count_as_hits() {
        let sampler = ReuseSampler::default();
        for number in 0..200_000_u64 {
            let hash = KeyHash::of(&(number % 50).to_le_bytes());
            if sampler.count_use(hash) {
                sampler.record(hash, Access::Put, || 100);
            }
            if number % 3 == 0 && sampler.watches(hash) {
                sampler.record(hash, Access::Removal, || 0);
            }
        }
        assert_eq!(sampler.curve(200_000, 1).hit_rate(u64::MAX), 0.0);
    }

    #[test]
    #[cfg_attr(feature = "few-hashes", ignore = "keys are told apart by their hashes alone")]
    fn estimate_agrees_with_a_simulated_lru_cache() {
        let mut state = 1_u64;
        let mut next = move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            // Log-uniform, so that small numbers are much more frequent.
            (40_000_f64.powf((state >> 11) as f64 / (1_u64 << 53) as f64)) as u64
        };
        let keys: Vec<u64> = std::iter::repeat_with(&mut next).take(400_000).collect();
        let sampler = ReuseSampler::default();
        let curve = run(&sampler, keys.iter().copied());

        for capacity in [100, 500, 2_000, 8_000] {
            let mut used = std::collections::HashMap::new();
            let mut by_use = std::collections::BTreeMap::new();
            let mut hits = 0;
            for (now, key) in keys.iter().enumerate() {
                if let Some(before) = used.insert(*key, now) {
                    by_use.remove(&before);
                    hits += 1;
                }
                by_use.insert(now, *key);
                if by_use.len() > capacity
                    && let Some((_, oldest)) = by_use.pop_first()
                {
                    used.remove(&oldest);
                }
            }

            let real = f64::from(hits) / keys.len() as f64;
            let estimate = curve.hit_rate(100 * capacity as u64);
            assert!(
                (real - estimate).abs() < 0.02,
                "{capacity}: {real:.3} and not {estimate:.3}"
            );
        }
    }
}
