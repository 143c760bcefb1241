//! Keeps the generation keys of inner results warmer than the outer result, on a full server.
//!
//! A server evicts by sampling, so of twenty keys of the same age the first goes early, and takes the outer result with
//! it. Each is therefore touched a second time, when a part of the memory has turned over since its last use.
//!
//! Invariant: a use causes at most one such touch, so the keys of a result that is gone are evicted soon after it.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_model::generation_key;

/// The turnover between a use and its touch. With twice as much, the unused keys cost more hits than the touches gain.
const DELAY: f64 = 0.15;

/// The most keys that wait: about 5 MB of short names.
const KEYS_MAX: usize = 50_000;

/// The most touches after one measurement.
const TOUCHES_MAX: usize = 10_000;

/// The turnover is measured at most this often, and only this many times after the last use.
const MEASURE_EVERY_US: u64 = 500_000;
const IDLE_MEASUREMENTS_MAX: u32 = 30;

#[derive(Default)]
struct Waiting {
    /// The turnover at each key's last use.
    keys: BTreeMap<Box<[u8]>, f64>,
    /// How many times the servers' keys were replaced while this process has watched.
    turnover: f64,
    evictions: Option<u64>,
    measured_us: u64,
    idle_measurements: u32,
}

/// The generation keys that wait for their second touch.
#[derive(Default)]
pub(crate) struct SecondTouches {
    is_enabled: AtomicBool,
    waiting: Mutex<Waiting>,
}

impl SecondTouches {
    /// Starts or stops recording uses.
    pub(crate) fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Relaxed);
    }

    /// Records that a server has seen a use of a key. Only the generation keys of inner results count.
    #[inline]
    pub(crate) fn note_use(&self, key: &[u8]) {
        if !self.is_enabled.load(Relaxed) || generation_key::key_of(key).is_none() {
            return;
        }

        let Some(mut waiting) = self.waiting.try_lock() else {
            return;
        };
        let turnover = waiting.turnover;
        waiting.idle_measurements = 0;
        if let Some(used_at) = waiting.keys.get_mut(key) {
            *used_at = turnover;
        } else if waiting.keys.len() < KEYS_MAX {
            waiting.keys.insert(key.into(), turnover);
        }
    }

    /// Whether to ask the servers for the arguments of [`SecondTouches::take_due`].
    pub(crate) fn begin_measurement(&self, now_us: u64) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.keys.is_empty() || waiting.idle_measurements >= IDLE_MEASUREMENTS_MAX {
            *waiting = Waiting::default();
            return false;
        }
        if now_us < waiting.measured_us + MEASURE_EVERY_US {
            return false;
        }

        waiting.measured_us = now_us;
        waiting.idle_measurements += 1;
        true
    }

    /// The keys to touch, given how many keys the servers have evicted and how many they hold.
    pub(crate) fn take_due(&self, evictions: u64, key_count: u64) -> Vec<Box<[u8]>> {
        let mut waiting = self.waiting.lock();
        let before = waiting.evictions.replace(evictions).unwrap_or(evictions);
        waiting.turnover += evictions.saturating_sub(before) as f64 / key_count.max(1) as f64;

        let used_until = waiting.turnover - DELAY;
        let mut due = Vec::new();
        waiting.keys.retain(|key, used_at| {
            let is_due = *used_at <= used_until;
            if is_due && due.len() < TOUCHES_MAX {
                due.push(key.clone());
            }
            !is_due
        });
        due
    }

    /// The lock, for `fork`.
    pub(crate) fn lock(&self) -> &RawLock {
        raw(&self.waiting)
    }
}
