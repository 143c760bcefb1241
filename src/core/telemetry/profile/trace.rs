//! The latest misses and writes of a few keys of a group. A server does not say why it lacks a key, so the report
//! merges the traces of all processes: a miss after a write whose TTL had not passed was an eviction.
//!
//! Keys are chosen by their hash (bottom-k sampling), so every process follows the same ones.
//!
//! Invariant: while `threshold` does not rise, every event of a key whose hash is at most `threshold` is recorded.

use std::collections::BTreeMap;

use smallvec::SmallVec;

/// The most keys of one group that are followed.
pub(super) const KEYS_MAX: usize = 32;

/// Two misses and the write after each.
const EVENTS_MAX: usize = 4;

/// A key that is unused for this long makes room for others.
const IDLE_MS_MAX: u64 = 3_600_000;

/// The codes of events. Any positive code is a write with that TTL in milliseconds.
pub(super) const MISS: i64 = 0;
pub(super) const REMOVE: i64 = -1;
pub(super) const WRITE_WITHOUT_TTL: i64 = -2;

#[derive(Clone, Copy)]
pub(super) struct Event {
    pub(super) at_ms: u64,
    pub(super) code: i64,
    /// A fingerprint of the namespace's generation.
    pub(super) generation: u16,
}

/// An event as it is published: its age in milliseconds, its code and its generation.
type EventSummary = (u64, i64, u16);

#[derive(Default)]
struct History {
    /// Misses in this period.
    misses: u64,
    is_truncated: bool,
    events: SmallVec<Event, EVENTS_MAX>,
}

pub(super) struct Trace {
    threshold: u32,
    keys: BTreeMap<u32, History>,
}

/// A key's hash, its misses in this period, whether older events were dropped, and its events.
type KeySummary = (u32, u64, bool, Vec<EventSummary>);

/// A trace as it is published.
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
#[cfg_attr(not(feature = "monitor"), allow(dead_code, reason = "only serde reads the fields"))]
pub(super) struct TraceSummary {
    threshold: u32,
    keys: Vec<KeySummary>,
}

impl Default for Trace {
    fn default() -> Self {
        Self {
            threshold: u32::MAX,
            keys: BTreeMap::new(),
        }
    }
}

const fn hash_of(key_id: u64) -> u32 {
    (key_id >> 16) as u32
}

impl Trace {
    /// Records an event if the key is followed. Only then is `event` called.
    pub(super) fn record(&mut self, key_id: u64, event: impl FnOnce() -> Event) {
        let hash = hash_of(key_id);
        if hash > self.threshold {
            return;
        }

        let history = self.keys.entry(hash).or_default();
        let event = event();
        history.misses += u64::from(event.code == MISS);
        if history.events.len() == EVENTS_MAX {
            history.events.remove(0);
            history.is_truncated = true;
        }
        history.events.push(event);

        if self.keys.len() > KEYS_MAX
            && let Some((highest, _)) = self.keys.pop_last()
        {
            self.threshold = highest - 1;
        }
    }

    /// Counts misses that the near cache answered. They repeat a recorded miss, and as events they would push out the
    /// write that explains it.
    pub(super) fn repeat_miss(&mut self, key_id: u64, count: u64) {
        if let Some(history) = self.keys.get_mut(&hash_of(key_id)) {
            history.misses += count;
        }
    }

    /// Starts a new period. Returns whether any key is still followed.
    pub(super) fn roll_over(&mut self, now_ms: u64) -> bool {
        self.keys.retain(|_, history| {
            history.misses = 0;
            history
                .events
                .last()
                .is_some_and(|event| now_ms.saturating_sub(event.at_ms) < IDLE_MS_MAX)
        });

        if self.keys.len() < KEYS_MAX / 4 {
            self.threshold = self.threshold.saturating_mul(2).max(1);
        }
        !self.keys.is_empty()
    }

    /// The keys with the lowest hashes, at most `keys_max`.
    pub(super) fn summary(&self, keys_max: usize, now_ms: u64) -> TraceSummary {
        let summarize = |event: &Event| (now_ms.saturating_sub(event.at_ms), event.code, event.generation);
        let keys = self.keys.iter().take(keys_max).map(|(&hash, history)| {
            let events = history.events.iter().map(summarize).collect();
            (hash, history.misses, history.is_truncated, events)
        });

        let first_omitted = self.keys.keys().nth(keys_max);
        let threshold = first_omitted.map_or(self.threshold, |hash| hash.saturating_sub(1));
        TraceSummary {
            threshold,
            keys: keys.collect(),
        }
    }
}
