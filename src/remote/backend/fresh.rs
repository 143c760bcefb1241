//! The state of fresh requests, and how a call finds the request that it belongs to. `client/fresh.rs` has the rules.
//!
//! Invariant: a request only gains knowledge, so its threads and tasks share it without waiting for each other.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use dcc_core::system::lock::Mutex;
use dcc_model::hash::KeyHash;
use dcc_model::ids::NodeId;
use dcc_model::known::Known;

/// A request remembers this many reads, and then starts again.
const READS_MAX: usize = 10_000;

thread_local! {
    /// The requests of the running call.
    ///
    /// It has no destructor, so it still works inside C's `exit`. It is empty between calls, so nothing leaks.
    static CURRENT: ManuallyDrop<RefCell<Requests>> = const { ManuallyDrop::new(RefCell::new(Requests::NONE)) };
}

/// What the fresh requests of one client share.
#[derive(Default)]
pub struct Freshness {
    /// How many are not in sync. While there is none, a hit does not look for its request.
    unsynced: AtomicUsize,
    /// The write time of the clear record for which the near cache was last flushed.
    pub(super) flushed_clear_ms: AtomicU64,
    /// How many locks the process has taken, and after how many of them a fleet has checked its view of the servers.
    locks: AtomicU64,
    checked_locks: AtomicU64,
}

impl Freshness {
    /// Records that the process has taken a lock. A fleet's next read then checks for replicas that have missed writes.
    pub fn note_lock(&self) {
        self.locks.fetch_add(1, Ordering::AcqRel);
    }

    /// The number of the latest lock, unless a read has made its check.
    pub(crate) fn unchecked_lock(&self) -> Option<u64> {
        let lock = self.locks.load(Ordering::Acquire);
        (self.checked_locks.load(Ordering::Acquire) < lock).then_some(lock)
    }

    /// Records the check that follows this lock.
    pub(crate) fn note_checked(&self, lock: u64) {
        self.checked_locks.fetch_max(lock, Ordering::AcqRel);
    }

    /// Whether this client is among the [`Requests::locked`] of the running call.
    pub(crate) fn call_holds_lock(&self) -> bool {
        CURRENT.with(|current| {
            let current = current.borrow();
            let locked = current.locked.as_deref().unwrap_or_default();
            locked.iter().any(|client| std::ptr::eq(&raw const **client, self))
        })
    }

    /// Whether any request, in any thread, is not in sync.
    #[inline]
    pub fn has_unsynced(&self) -> bool {
        self.unsynced.load(Ordering::Acquire) != 0
    }

    /// The request of the running call, unless it is in sync.
    #[inline]
    pub fn unsynced_request(&self) -> Option<Arc<FreshRequest>> {
        if !self.has_unsynced() {
            return None;
        }
        CURRENT.with(|current| current.borrow().unsynced(self).cloned())
    }

    /// Whether the running call must read the clear record along with its keys.
    #[inline]
    pub(crate) fn needs_clear_record(&self) -> bool {
        self.unsynced_request()
            .is_some_and(|request| !request.knows_last_clear())
    }
}

/// The requests that a caller is in: at most one for each client.
#[derive(Clone, Default)]
pub struct Requests {
    all: Option<Arc<[Arc<FreshRequest>]>>,
    /// Those that began when any thread of the process last took a lock. Of two for one client, the later one counts.
    after_lock: Option<Arc<[Arc<FreshRequest>]>>,
    /// The call does not wait out a stall, even if other users of its client do.
    pub fails_fast: bool,
    /// The call's reads are the library's own, and are left out of the statistics.
    pub is_uncounted: bool,
    /// The clients on which the caller holds a lock. There, a read that gets no answer fails instead of missing.
    pub locked: Option<Arc<[Arc<Freshness>]>>,
}

impl Requests {
    const NONE: Self = Self {
        all: None,
        after_lock: None,
        fails_fast: false,
        is_uncounted: false,
        locked: None,
    };

    /// Sets [`Requests::fails_fast`] for the rest of the enclosing [`Requests::enter`].
    #[inline]
    pub fn set_call_fails_fast(fails_fast: bool) {
        CURRENT.with(|current| current.borrow_mut().fails_fast = fails_fast);
    }

    /// The [`Requests::fails_fast`] of the running call.
    #[inline]
    pub(crate) fn call_fails_fast() -> bool {
        CURRENT.with(|current| current.borrow().fails_fast)
    }

    /// The [`Requests::is_uncounted`] of the running call.
    #[inline]
    pub(crate) fn is_call_uncounted() -> bool {
        CURRENT.with(|current| current.borrow().is_uncounted)
    }

    /// These requests, with a new one for this client. Without `began_us`, it begins at its first read.
    #[must_use]
    pub fn with_new(&self, freshness: &Arc<Freshness>, began_us: Option<u64>) -> Self {
        freshness.unsynced.fetch_add(1, Ordering::AcqRel);
        let request = Arc::new(FreshRequest {
            freshness: Arc::clone(freshness),
            began_us: AtomicU64::new(began_us.unwrap_or(0)),
            knows_last_clear: AtomicBool::new(false),
            is_synced: AtomicBool::new(false),
            rounds: AtomicU32::new(0),
            asked: ServerFlags::default(),
            passed: ServerFlags::default(),
            reads: Mutex::default(),
        });

        let others = self.iter().filter(|other| !other.belongs_to(freshness));
        Self {
            all: Some(others.cloned().chain([request]).collect()),
            ..Self::NONE
        }
    }

    /// These requests, for a caller that must also see the writes from before the latest lock.
    #[inline]
    #[must_use]
    pub fn with_lock(mut self, after_lock: &Self) -> Self {
        self.after_lock.clone_from(&after_lock.all);
        self
    }

    /// The request of this client, unless it is in sync.
    #[inline]
    pub fn unsynced(&self, freshness: &Freshness) -> Option<&Arc<FreshRequest>> {
        let after_lock = self.after_lock.as_deref().unwrap_or_default();
        let own = self.iter().find(|request| request.belongs_to(freshness));

        let latest = match after_lock.iter().find(|request| request.belongs_to(freshness)) {
            Some(shared) if own.is_none_or(|own| own.began_before(shared)) => shared,
            _ => own?,
        };
        (!latest.is_synced.load(Ordering::Acquire)).then_some(latest)
    }

    /// Runs calls as part of these requests.
    #[inline]
    pub fn enter<T>(&self, run: impl FnOnce() -> T) -> T {
        struct RestoreOnDrop(Requests);
        impl Drop for RestoreOnDrop {
            fn drop(&mut self) {
                CURRENT.with(|current| current.replace(std::mem::take(&mut self.0)));
            }
        }

        let _restore = RestoreOnDrop(CURRENT.with(|current| current.replace(self.clone())));
        run()
    }

    /// Runs a call as part of these requests, on a thread that runs other calls while it waits.
    pub async fn run<T>(&self, mut call: Pin<&mut impl Future<Output = T>>) -> T {
        poll_fn(|context| self.enter(|| call.as_mut().poll(context))).await
    }

    #[inline]
    fn iter(&self) -> impl Iterator<Item = &Arc<FreshRequest>> {
        self.all.as_deref().unwrap_or_default().iter()
    }
}

/// One request of an application, as one client sees it.
pub struct FreshRequest {
    freshness: Arc<Freshness>,
    /// 0 if it begins at its first read, until then.
    began_us: AtomicU64,
    knows_last_clear: AtomicBool,
    is_synced: AtomicBool,
    rounds: AtomicU32,
    /// The servers to which a barrier was sent after the request began.
    pub(crate) asked: ServerFlags,
    /// The servers whose invalidations from before the request have all been applied.
    pub(crate) passed: ServerFlags,
    /// What it has read from the other servers. The lock is only tried, so `fork` need not hold it.
    reads: Mutex<BTreeMap<KeyHash, Known>>,
}

impl FreshRequest {
    #[inline]
    fn belongs_to(&self, freshness: &Freshness) -> bool {
        std::ptr::eq(&raw const *self.freshness, freshness)
    }

    /// Whether it has begun, and earlier than the other.
    #[inline]
    fn began_before(&self, other: &Self) -> bool {
        (1..other.began_us.load(Ordering::Acquire)).contains(&self.began_us.load(Ordering::Acquire))
    }

    /// When the request began. One that has not yet begun does so at `now_us`.
    pub(crate) fn began_us(&self, now_us: u64) -> u64 {
        let exchanged = self
            .began_us
            .compare_exchange(0, now_us, Ordering::AcqRel, Ordering::Acquire);
        exchanged.err().unwrap_or(now_us)
    }

    /// Whether the client has applied every clear from before the request.
    pub(crate) fn knows_last_clear(&self) -> bool {
        self.knows_last_clear.load(Ordering::Acquire)
    }

    pub(super) fn note_last_clear(&self) {
        self.knows_last_clear.store(true, Ordering::Release);
    }

    /// Counts a round of barriers, and returns how many came before it.
    pub(crate) fn count_round(&self) -> u32 {
        self.rounds.fetch_add(1, Ordering::Relaxed)
    }

    /// Lets the request use every entry of the near cache from now on.
    pub(crate) fn mark_synced(&self) {
        if !self.is_synced.swap(true, Ordering::AcqRel) {
            self.freshness.unsynced.fetch_sub(1, Ordering::AcqRel);
        }
    }

    /// Remembers what a server had for a key: a live version, or nothing.
    pub(crate) fn note_read(&self, key: KeyHash, found: Known) {
        let Some(mut reads) = self.reads.try_lock() else { return };
        if reads.len() >= READS_MAX {
            reads.clear();
        }
        reads.insert(key, found);
    }

    /// What [`FreshRequest::note_read`] has remembered for a key.
    pub(crate) fn earlier_read(&self, key: KeyHash) -> Option<Known> {
        self.reads.try_lock()?.get(&key).copied()
    }
}

impl Drop for FreshRequest {
    fn drop(&mut self) {
        self.mark_synced();
    }
}

/// A set of servers that only grows.
#[derive(Default)]
pub(crate) struct ServerFlags([AtomicU64; 4]);

impl ServerFlags {
    pub(crate) fn insert(&self, server: NodeId) {
        self.0[usize::from(server / 64)].fetch_or(1 << (server % 64), Ordering::AcqRel);
    }

    pub(crate) fn contains(&self, server: NodeId) -> bool {
        self.0[usize::from(server / 64)].load(Ordering::Acquire) & (1 << (server % 64)) != 0
    }
}
