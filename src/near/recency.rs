//! Collects the keys of near-cache hits, so that the client can touch them on their servers. A server sees no
//! near-cache hit, and would otherwise evict the hottest keys first.
//!
//! Invariant: a key is queued about once per period, and at most [`KEYS_PER_PERIOD`] keys are.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use crate::model::key::Key;
use crate::system::lock::{Mutex, RawLock, raw};

/// A period is 2^19 microseconds, half a second, while a server may evict. Its LRU clock counts whole seconds.
const EVICTING_SHIFT: u32 = 19;

/// A period is 2^25 microseconds, half a minute, while all servers have plenty of room.
const ROOMY_SHIFT: u32 = 25;

/// About 10,000 keys a second. Beyond that the hottest keys are touched, because they are read first in each period.
const KEYS_PER_PERIOD: usize = 5_000;

/// The most bytes of keys in the queue.
const QUEUE_BYTES_MAX: usize = 512 << 10;

/// Keys wait this long for others, so that they are sent together.
const BATCHING_US: u64 = 10_000;

/// The size of the table of recently queued keys. Keys that share a slot are queued more often.
const SLOTS: usize = 16_384;

#[derive(Default)]
struct Queue {
    keys: VecDeque<Box<[u8]>>,
    bytes: usize,
    period: u64,
    queued_in_period: usize,
}

/// The keys to touch.
pub struct Recency {
    /// By key hash: the last key that was queued, mixed with its period.
    queued: Box<[AtomicU32]>,
    shift: AtomicU32,
    queue: Mutex<Queue>,
    /// When the queue should be sent. `u64::MAX` while it is empty.
    due_us: AtomicU64,
    /// The period whose budget is used up.
    exhausted: AtomicU64,
}

impl Default for Recency {
    fn default() -> Self {
        Self {
            queued: (0..SLOTS).map(|_| AtomicU32::new(0)).collect(),
            shift: AtomicU32::new(EVICTING_SHIFT),
            queue: Mutex::default(),
            due_us: AtomicU64::new(u64::MAX),
            exhausted: AtomicU64::new(u64::MAX),
        }
    }
}

impl Recency {
    /// A key's slot, the value that it has once the key is queued, and the period.
    #[inline]
    fn slot(&self, key: Key<'_>, now_us: u64) -> (&AtomicU32, u32, u64) {
        let (hash, period) = (key.hash().0, now_us >> self.shift.load(Ordering::Relaxed));
        (&self.queued[hash as usize % SLOTS], (hash >> 32) as u32 ^ period as u32, period)
    }

    /// Records a near hit.
    #[inline]
    pub(super) fn note_hit(&self, key: Key<'_>, now_us: u64) {
        let (slot, mark, period) = self.slot(key, now_us);
        if slot.load(Ordering::Relaxed) != mark && self.exhausted.load(Ordering::Relaxed) != period {
            self.push(key, now_us);
        }
    }

    /// Records that a server has just served a key, so that it needs no touch in this period.
    pub fn note_read(&self, key: Key<'_>, now_us: u64) {
        let (slot, mark, _) = self.slot(key, now_us);
        slot.store(mark, Ordering::Relaxed);
    }

    #[cold]
    fn push(&self, key: Key<'_>, now_us: u64) {
        // The next hit of the key tries again.
        let Some(mut queue) = self.queue.try_lock() else { return };
        let (slot, mark, period) = self.slot(key, now_us);
        if std::mem::replace(&mut queue.period, period) != period {
            queue.queued_in_period = 0;
        }
        if queue.queued_in_period == KEYS_PER_PERIOD
            || queue.keys.len() == 2 * KEYS_PER_PERIOD
            || queue.bytes > QUEUE_BYTES_MAX
        {
            return self.exhausted.store(period, Ordering::Relaxed);
        }
        slot.store(mark, Ordering::Relaxed);
        queue.keys.push_back(key.bytes().into());
        (queue.bytes, queue.queued_in_period) = (queue.bytes + key.bytes().len(), queue.queued_in_period + 1);
        self.due_us.fetch_min(now_us + BATCHING_US, Ordering::Relaxed);
    }

    /// Whether keys have waited long enough.
    #[inline]
    pub fn is_due(&self, now_us: u64) -> bool {
        now_us >= self.due_us.load(Ordering::Relaxed)
    }

    /// Takes at most `count_max` keys, oldest first.
    pub fn take(&self, count_max: usize) -> Vec<Box<[u8]>> {
        let mut queue = self.queue.lock();
        let count = queue.keys.len().min(count_max);
        let keys: Vec<_> = queue.keys.drain(..count).collect();
        queue.bytes -= keys.iter().map(|key| key.len()).sum::<usize>();
        if queue.keys.is_empty() {
            self.due_us.store(u64::MAX, Ordering::Relaxed);
        }
        keys
    }

    /// Sets whether a server may evict soon.
    pub fn set_evicting(&self, is_evicting: bool) {
        self.shift.store(if is_evicting { EVICTING_SHIFT } else { ROOMY_SHIFT }, Ordering::Relaxed);
    }

    pub(super) fn lock(&self) -> &RawLock {
        raw(&self.queue)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_queued_once_per_period_and_the_rate_is_bounded() {
        let (recency, hot) = (Recency::default(), Key::new(b"hot").expect("short"));
        (0..2_000_000).step_by(1000).for_each(|now_us| recency.note_hit(hot, now_us));
        assert_eq!(recency.take(usize::MAX).len(), 4);
        for number in 0..50_000_u32 {
            recency.note_hit(Key::new(&number.to_be_bytes()).expect("short"), 5_000_000);
        }
        assert!(!recency.is_due(5_000_000) && recency.is_due(5_000_000 + BATCHING_US));
        assert_eq!(recency.take(usize::MAX).len(), KEYS_PER_PERIOD);
    }
}
