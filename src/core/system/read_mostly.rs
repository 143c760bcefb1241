//! A lock for an LRU cache that lets threads read in parallel. Used for in-process nodes and the near cache.
//!
//! ```text
//!   exclusive   each call takes the mutex, and a hit moves its entry to the front
//!       |  several threads read, and none writes        ^  any other call: waits for the readers, then replays their logs
//!       v                                               |
//!   shared      a read locks only its thread's stripe, and logs the entry and the time of the hit there
//! ```
//!
//! The reader bias is that of BRAVO (Dice and Kogan, 2019), and the logs are those of BP-Wrapper (Ding, Jiang and
//! Zhang, 2009). Only free-threaded builds enter the shared mode; in others this is a plain mutex.
//!
//! Invariant: LRU order stays exact. No hit is dropped, and all are replayed in the order of their times before
//! anything else can see or change the cache.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use hashbrown::HashTable;

use crate::system::lock::{Mutex, MutexGuard, RawLock, raw};
use crate::system::stripes::{self, FREE_THREADED, Striped};
use dcc_model::hash::KeyHash;

/// The bit of the state that means shared mode. Each lower bit is a stripe that has read in this period of it.
const SHARED: u64 = 1 << 63;

/// Shared mode begins when the reading thread has changed this often without a write. Leaving it costs about as much as
/// that many transfers of the mutex between cores.
const HANDOFFS_TO_SHARE: u32 = 4;

/// A reader checks this often whether the mutex is free before it gives up: about as long as a few writes take.
const SPINS_MAX: u32 = 128;

/// A hit whose move to the front of the LRU list is deferred.
#[derive(Clone, Copy)]
pub struct Hit {
    /// The entry's slot. Slots do not move in shared mode.
    pub slot: u32,
    /// The hash of its key.
    pub hash: KeyHash,
}

/// A cache whose hits can be applied later.
pub trait Replay {
    /// The most entries that one stripe may log.
    fn log_len_max(&self) -> usize;

    /// Moves these entries to the front, one after the other, and counts `count` hits.
    fn replay(&mut self, hits: impl Iterator<Item = Hit>, count: u64);
}

impl<T: Replay> Replay for Option<T> {
    fn log_len_max(&self) -> usize {
        self.as_ref().map_or(0, T::log_len_max)
    }

    fn replay(&mut self, hits: impl Iterator<Item = Hit>, count: u64) {
        if let Some(cache) = self {
            cache.replay(hits, count);
        }
    }
}

/// The last hit of an entry. `sequence` orders a stripe's hits where the clock is too coarse.
struct LoggedHit {
    hit: Hit,
    at: Instant,
    sequence: u64,
}

/// The hits of one stripe. Only an entry's last hit matters for LRU order, so a working set that fits never fills it.
#[derive(Default)]
struct HitLog {
    last_hits: HashTable<LoggedHit>,
    count: u64,
}

impl HitLog {
    #[inline]
    fn has_room(&mut self, len_max: usize) -> bool {
        self.last_hits.len() < len_max && self.last_hits.try_reserve(1, |logged| logged.hit.hash.0).is_ok()
    }

    #[inline]
    fn record(&mut self, hit: Hit) {
        self.count += 1;
        let logged = LoggedHit {
            hit,
            at: Instant::now(),
            sequence: self.count,
        };

        match self.last_hits.find_mut(hit.hash.0, |known| known.hit.slot == hit.slot) {
            Some(known) => *known = logged,
            None => {
                self.last_hits
                    .insert_unique(hit.hash.0, logged, |logged| logged.hit.hash.0);
            }
        }
    }
}

/// A cache and its lock.
pub struct ReadMostly<T> {
    cache: Mutex<T>,
    /// 0 in exclusive mode. See [`SHARED`].
    state: AtomicU64,
    logs: OnceLock<Box<Striped<Mutex<HitLog>>>>,
    /// The rest changes only under the mutex. How often it was taken since the last read.
    locks_since_read: AtomicU32,
    last_reader: AtomicUsize,
    handoffs: AtomicU32,
}

impl<T: Replay + Sync> ReadMostly<T> {
    /// Starts in exclusive mode.
    pub const fn new(cache: T) -> Self {
        Self {
            cache: Mutex::new(cache),
            state: AtomicU64::new(0),
            logs: OnceLock::new(),
            locks_since_read: AtomicU32::new(0),
            last_reader: AtomicUsize::new(0),
            handoffs: AtomicU32::new(0),
        }
    }

    /// Locks the cache for this thread alone.
    #[inline(always)]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.exclude_readers(self.cache.lock())
    }

    /// Locks the cache unless another thread has. It waits for shared reads in progress, which never block.
    #[inline(always)]
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.cache.try_lock().map(|guard| self.exclude_readers(guard))
    }

    #[inline(always)]
    fn exclude_readers<'a>(&self, mut guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
        if FREE_THREADED {
            let locks = self.locks_since_read.load(Ordering::Relaxed);
            self.locks_since_read.store(locks.saturating_add(1), Ordering::Relaxed);

            if self.state.load(Ordering::Relaxed) != 0 {
                self.end_shared_mode(&mut guard);
            }
        }
        guard
    }

    #[cold]
    fn end_shared_mode(&self, guard: &mut MutexGuard<'_, T>) {
        let readers = self.state.swap(0, Ordering::AcqRel);
        let mut hits = Vec::new();
        let mut count = 0;

        let logs = self.logs.get().into_iter().flat_map(|logs| logs.all().enumerate());
        for (_, log) in logs.filter(|(stripe, _)| readers >> stripe & 1 == 1) {
            let mut log = log.lock();
            count += std::mem::take(&mut log.count);
            hits.extend(log.last_hits.drain());
        }

        hits.sort_unstable_by_key(|logged| (logged.at, logged.sequence));
        guard.replay(hits.into_iter().map(|logged| logged.hit), count);
    }

    /// Unlocks the cache after a read, and enters shared mode if threads take turns at reading.
    #[inline(always)]
    pub fn end_read(&self, guard: MutexGuard<'_, T>) {
        if FREE_THREADED {
            let reader = stripes::stripe();
            let relaxed = Ordering::Relaxed;
            let earlier_handoffs = if self.locks_since_read.load(relaxed) == 1 {
                self.handoffs.load(relaxed)
            } else {
                0
            };
            let is_handoff = self.last_reader.load(relaxed) != reader;
            let handoffs = (earlier_handoffs + u32::from(is_handoff)).min(HANDOFFS_TO_SHARE);

            self.locks_since_read.store(0, relaxed);
            self.last_reader.store(reader, relaxed);
            self.handoffs.store(handoffs, relaxed);

            if handoffs == HANDOFFS_TO_SHARE {
                self.logs.get_or_init(Box::default);
                self.state.store(SHARED, Ordering::Release);
            }
        }
        drop(guard);
    }

    /// Reads in shared mode. `read` must not block; it returns its result and its hit, or `None` to decline.
    ///
    /// After `None` the caller locks the cache, reads, and calls [`Self::end_read`].
    #[inline(always)]
    pub fn read_shared<R>(&self, read: impl FnOnce(&T) -> Option<(R, Option<Hit>)>) -> Option<R> {
        if !FREE_THREADED {
            return None;
        }

        let mut log = self.join_readers()?;
        // Safety: this thread holds a stripe whose bit it saw in the state. `end_shared_mode` locks each such stripe
        // before anything is written, and a reader that locks it afterwards sees the bit cleared.
        #[expect(unsafe_code, reason = "the read side of a reader-writer lock")]
        let cache = unsafe { &*self.cache.data_ptr() };
        if !log.has_room(cache.log_len_max()) {
            return None;
        }

        let (result, hit) = read(cache)?;
        if let Some(hit) = hit {
            log.record(hit);
        }
        Some(result)
    }

    /// Locks a stripe that is registered in shared mode. `None` if the mutex is free in exclusive mode, or stays
    /// locked.
    #[inline(always)]
    fn join_readers(&self) -> Option<MutexGuard<'_, HitLog>> {
        for _ in 0..SPINS_MAX {
            if self.state.load(Ordering::Acquire) == 0 {
                if !self.cache.is_locked() {
                    return None;
                }
                std::hint::spin_loop();
                continue;
            }

            let stripe = stripes::stripe();
            let Some(log) = self.logs.get()?.at(stripe).try_lock() else {
                if self.state.load(Ordering::Relaxed) != 0 {
                    stripes::switch_stripe();
                }
                continue;
            };

            let register = |state| (state != 0).then_some(state | 1 << stripe);
            let is_registered = self.state.load(Ordering::Acquire) >> stripe & 1 == 1;
            if is_registered
                || self
                    .state
                    .try_update(Ordering::AcqRel, Ordering::Acquire, register)
                    .is_ok()
            {
                return Some(log);
            }
        }
        None
    }

    /// Visits its locks, for the fork handler. The mutex comes first, because the logs are created under it.
    pub fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        visit(raw(&self.cache));
        if let Some(logs) = self.logs.get() {
            for log in logs.all() {
                visit(raw(log));
            }
        }
    }
}
