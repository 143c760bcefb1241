//! Collects the keys of hits that a server has not seen, so that the client can touch them there. No server sees a
//! near-cache hit, and only one replica of a fleet sees a read. The others would evict the hottest keys first.
//!
//! Invariants: a key is queued about once per period. The rate of near hits is bounded by a budget, and the queue by
//! its size.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use super::second_touches::SecondTouches;
use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_model::key::Key;

/// A short period is 2^19 microseconds, half a second. A server's LRU clock counts whole seconds.
const SHORT_SHIFT: u32 = 19;

/// A long period is 2^25 microseconds, half a minute.
const LONG_SHIFT: u32 = 25;

/// A fleet's period ends when this part of a server's entries has turned over. That is how far a key's place in the
/// eviction order may differ between its replicas.
const TURNOVER_PER_PERIOD: f64 = 0.125;

/// About 10,000 near hits a second. Beyond that the hottest keys are touched, because they are read first after each
/// refill.
const BUDGET_PER_REFILL: u64 = 5_000;

/// A fleet saves up this much budget, so that a batch of near hits does not overrun it.
const BUDGET_SAVED_MAX: u64 = 50_000;

/// The most bytes in the queue: about 100,000 short keys.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// Keys wait this long for others, before a call sends them.
const BATCHING_US: u64 = 10_000;

/// The background thread sends a fleet's touches. Calls take over after this time, because it may be busy with a
/// repair.
const OVERDUE_US: u64 = 600_000;

/// The size of the table of recently queued keys. Keys that share a slot are queued more often.
const SLOTS: usize = 16_384;

/// A key that was read.
pub struct UsedKey {
    /// The key.
    pub name: Box<[u8]>,
    /// Its first live replica has served the read, and needs no touch.
    pub is_served: bool,
}

#[derive(Default)]
struct Queue {
    keys: VecDeque<UsedKey>,
    bytes: usize,
    /// How many more near hits may be queued.
    budget: u64,
    refilled_us: u64,
    /// The part of a server's entries that has turned over in this generation.
    turnover: f64,
}

/// The keys to touch.
pub struct Recency {
    /// By key hash: the last key that was queued, mixed with its period.
    queued: Box<[AtomicU32]>,
    shift: AtomicU32,
    /// Is incremented to end a period early.
    generation: AtomicU32,
    covers_replicas: AtomicBool,
    queue: Mutex<Queue>,
    /// When a call should send the queue. `u64::MAX` while it is empty.
    due_us: AtomicU64,
    /// No near hit is queued before this time.
    exhausted_until_us: AtomicU64,
    last_queued_us: AtomicU64,
    pub(crate) second_touches: SecondTouches,
}

impl Default for Recency {
    fn default() -> Self {
        Self {
            queued: (0..SLOTS).map(|_| AtomicU32::new(0)).collect(),
            shift: AtomicU32::new(SHORT_SHIFT),
            generation: AtomicU32::new(0),
            covers_replicas: AtomicBool::new(false),
            queue: Mutex::new(Queue {
                budget: BUDGET_PER_REFILL,
                ..Queue::default()
            }),
            due_us: AtomicU64::new(u64::MAX),
            exhausted_until_us: AtomicU64::new(0),
            last_queued_us: AtomicU64::new(0),
            second_touches: SecondTouches::default(),
        }
    }
}

impl Recency {
    /// A key's slot, and the value that it has once the key is queued in the current period.
    #[inline]
    fn slot(&self, key: Key<'_>, now_us: u64) -> (&AtomicU32, u32) {
        let hash = key.hash().0;
        let period = ((now_us >> self.shift.load(Relaxed)) as u32).wrapping_add(self.generation.load(Relaxed));

        (&self.queued[hash as usize % SLOTS], (hash >> 32) as u32 ^ period)
    }

    /// Records a near hit.
    #[inline]
    pub(super) fn note_near_hit(&self, key: Key<'_>, now_us: u64) {
        let (slot, fingerprint) = self.slot(key, now_us);
        if slot.load(Relaxed) != fingerprint && now_us >= self.exhausted_until_us.load(Relaxed) {
            self.push_within_budget(key, now_us);
        }
    }

    /// Records that a server has just served a key. This takes no budget, because a touch costs less than that read.
    pub(crate) fn note_server_hit(&self, key: Key<'_>, now_us: u64) {
        let (slot, fingerprint) = self.slot(key, now_us);
        if !self.covers_replicas() {
            slot.store(fingerprint, Relaxed);
        } else if slot.load(Relaxed) != fingerprint {
            self.push(&mut self.queue.lock(), key, true, now_us);
        }
    }

    #[cold]
    fn push_within_budget(&self, key: Key<'_>, now_us: u64) {
        // The next hit of the key tries again.
        let Some(mut queue) = self.queue.try_lock() else { return };

        let shift = if self.covers_replicas() {
            SHORT_SHIFT
        } else {
            self.shift.load(Relaxed)
        };
        let budget_max = if self.covers_replicas() {
            BUDGET_SAVED_MAX
        } else {
            BUDGET_PER_REFILL
        };
        let refills = (now_us >> shift).saturating_sub(queue.refilled_us >> shift);
        queue.budget = budget_max.min(queue.budget + refills * BUDGET_PER_REFILL);
        queue.refilled_us = queue.refilled_us.max(now_us);

        if queue.budget == 0 {
            let next_short_period_us = ((now_us >> SHORT_SHIFT) + 1) << SHORT_SHIFT;
            return self.exhausted_until_us.store(next_short_period_us, Relaxed);
        }
        queue.budget -= 1;
        self.push(&mut queue, key, false, now_us);
    }

    fn push(&self, queue: &mut Queue, key: Key<'_>, is_served: bool, now_us: u64) {
        if queue.bytes > QUEUE_BYTES_MAX {
            return;
        }
        queue.keys.push_back(UsedKey {
            name: key.bytes().into(),
            is_served,
        });
        queue.bytes += queued_bytes(key.bytes());

        let (slot, fingerprint) = self.slot(key, now_us);
        slot.store(fingerprint, Relaxed);

        let delay_us = if self.covers_replicas() {
            OVERDUE_US
        } else {
            BATCHING_US
        };
        self.due_us.fetch_min(now_us + delay_us, Relaxed);
        self.last_queued_us.store(now_us, Relaxed);
    }

    /// Whether keys have waited so long that a call should send them.
    #[inline]
    pub fn is_due(&self, now_us: u64) -> bool {
        now_us >= self.due_us.load(Relaxed)
    }

    /// Whether no key was queued for a long period.
    pub(crate) fn is_idle(&self, now_us: u64) -> bool {
        now_us > self.last_queued_us.load(Relaxed) + (1 << LONG_SHIFT)
    }

    /// Takes at most `count_max` keys, oldest first.
    pub fn take(&self, count_max: usize) -> Vec<UsedKey> {
        let mut queue = self.queue.lock();
        let count = queue.keys.len().min(count_max);
        let keys: Vec<_> = queue.keys.drain(..count).collect();
        queue.bytes -= keys.iter().map(|key| queued_bytes(&key.name)).sum::<usize>();

        if queue.keys.is_empty() {
            self.due_us.store(u64::MAX, Relaxed);
        }
        drop(queue);

        for key in &keys {
            self.second_touches.note_use(&key.name);
        }
        keys
    }

    /// Whether every hit is to reach all replicas of its key. Otherwise near hits reach the server that reads ask.
    #[inline]
    pub fn covers_replicas(&self) -> bool {
        self.covers_replicas.load(Relaxed)
    }

    /// Sets [`Recency::covers_replicas`]. A change begins a short period.
    pub(crate) fn set_covers_replicas(&self, covers_replicas: bool) {
        if self.covers_replicas.swap(covers_replicas, Relaxed) != covers_replicas {
            self.generation.fetch_add(1, Relaxed);
            self.set_short_periods(true);
        }
    }

    /// Chooses between periods of half a second and of half a minute.
    pub(crate) fn set_short_periods(&self, are_short: bool) {
        let shift = if are_short { SHORT_SHIFT } else { LONG_SHIFT };
        self.shift.store(shift, Relaxed);
    }

    /// Adapts the period to the part of a server's entries that has turned over since the last call, about a second
    /// ago.
    pub(crate) fn note_turnover(&self, part: f64) {
        let is_fast = part >= TURNOVER_PER_PERIOD;
        self.set_short_periods(is_fast);

        let mut queue = self.queue.lock();
        queue.turnover = if is_fast { 0.0 } else { queue.turnover + part };
        if is_fast || queue.turnover >= TURNOVER_PER_PERIOD {
            queue.turnover = 0.0;
            self.generation.fetch_add(1, Relaxed);
        }
    }

    /// The lock, for `fork`.
    pub fn lock(&self) -> &RawLock {
        raw(&self.queue)
    }
}

const fn queued_bytes(name: &[u8]) -> usize {
    size_of::<UsedKey>() + name.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full_fleet_recency() -> Recency {
        let recency = Recency::default();
        recency.set_covers_replicas(true);
        recency
    }

    #[test]
    fn key_is_queued_once_per_period_and_the_rate_is_bounded() {
        let recency = Recency::default();
        let hot = Key::stored(b"hot");

        (0..2_000_000)
            .step_by(1000)
            .for_each(|now_us| recency.note_near_hit(hot, now_us));
        assert_eq!(recency.take(usize::MAX).len(), 4);

        for number in 0..50_000_u32 {
            recency.note_near_hit(Key::stored(&number.to_be_bytes()), 5_000_000);
        }
        assert!(!recency.is_due(5_000_000) && recency.is_due(5_000_000 + BATCHING_US));
        assert_eq!(recency.take(usize::MAX).len() as u64, BUDGET_PER_REFILL);
    }

    #[test]
    fn hot_key_is_queued_eight_times_per_turnover() {
        let recency = full_fleet_recency();
        recency.note_turnover(0.0);

        for second in 0..32 {
            recency.note_server_hit(Key::stored(b"hot"), second * 1_000_000);
            recency.note_turnover(1.0 / 32.0);
        }
        assert_eq!(recency.take(usize::MAX).len(), 8);
    }

    #[test]
    fn large_batch_of_hits_is_queued_whole_on_a_full_fleet() {
        for note in [Recency::note_near_hit, Recency::note_server_hit] {
            let recency = full_fleet_recency();
            for number in 0..40_000_u32 {
                note(&recency, Key::stored(&number.to_be_bytes()), 60_000_000);
            }
            assert_eq!(recency.take(usize::MAX).len(), 40_000);
        }
    }
}
