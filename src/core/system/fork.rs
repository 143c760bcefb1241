//! Fork safety: `pthread_atfork` handlers that give the child a consistent copy of all state that other threads use.
//! ```text
//!   fork:  prepare   takes every lock of every registered object, so that all of them are consistent
//!          parent    releases the locks
//!          child     resets the locks, and tells each object that only this thread exists
//! ```
//! The C library calls the handlers around every fork, even one that Python does not know of. No thread is stopped:
//! lock holders release soon, because critical sections are short and never wait for the interpreter.
//!
//! Invariant: a fork waits at most [`LOCK_TIMEOUT`]. An object that is still locked then counts as inconsistent.

#![cfg_attr(not(unix), expect(dead_code, unused_imports, reason = "no fork on this platform"))]

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::lock_api::RawMutex;

use crate::system::lock::{Mutex, OnlyThread, RawLock, raw};

const LOG_TARGET: &str = "distributed_consistent_cache::system::fork";

/// An object that stays usable in a forked child.
pub trait Forked: Send + Sync {
    /// Visits each of its locks, and finishes any work in progress that no lock protects.
    fn locks(&self, each: &mut dyn FnMut(&RawLock));

    /// Called in the child, on its only thread, with every lock free. If `is_whole` is false, the locks are not free,
    /// and no part of the object may be used or dropped.
    fn in_child(&self, is_whole: bool, alone: &OnlyThread);
}

/// The total time that a fork waits for locks.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a fork waits for one lock while holding others. Then it releases them briefly.
const TURN: Duration = Duration::from_millis(2);

/// The number of forks between the process that loaded the library and this one.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// All registered objects.
static REGISTERED: Mutex<Vec<Weak<dyn Forked>>> = Mutex::new(Vec::new());

/// Held by the fork in progress.
static UNDER_WAY: Mutex<Vec<Taken>> = Mutex::new(Vec::new());

/// One registered object, and the locks that a fork holds on it.
struct Taken {
    of: Arc<dyn Forked>,
    /// `None` if the fork could not take all of them.
    locks: Option<Vec<Held>>,
}

/// A lock that is held.
struct Held(*const RawLock);

// Safety: the lock belongs to the object that `Taken::of` keeps alive, and any thread may use a lock.
#[expect(unsafe_code, reason = "a pointer stored next to its owner")]
unsafe impl Send for Held {}

impl Held {
    #[expect(unsafe_code, reason = "a pointer stored next to its owner")]
    fn lock(&self) -> &RawLock {
        // Safety: the lock belongs to the object that `Taken::of` keeps alive, which is shared and so does not move.
        unsafe { &*self.0 }
    }
}

/// The fork generation: it differs from the parent's in each forked child.
#[inline]
pub fn generation() -> u32 {
    FORKS.load(Ordering::Relaxed)
}

/// Registers an object with the fork handlers.
pub fn register(forked: Weak<dyn Forked>) {
    #[cfg(unix)]
    {
        static BEGUN: std::sync::Once = std::sync::Once::new();
        BEGUN.call_once(|| {
            // Safety: the three functions live as long as the library, which is never unloaded.
            #[expect(unsafe_code, reason = "the C library calls back")]
            let failed = unsafe { libc::pthread_atfork(Some(prepare), Some(in_parent), Some(in_child)) };
            if failed != 0 {
                log::warn!(target: LOG_TARGET, "cannot register a fork handler: a cache must not be used in a forked child");
            }
        });
    }
    let mut registered = REGISTERED.lock();
    registered.retain(|forked| forked.strong_count() > 0);
    registered.push(forked);
}

/// Takes all locks of one object. Returns `None` if that is not possible before `until`.
#[cfg(unix)]
fn take(of: &dyn Forked, until: Instant) -> Option<Vec<Held>> {
    loop {
        let mut locks = Vec::new();
        let mut all = true;
        of.locks(&mut |lock| {
            if all && try_for(lock, TURN) {
                locks.push(Held(lock));
            } else {
                all = false;
            }
        });
        if all {
            return Some(locks);
        }
        let_go(&locks);
        if Instant::now() >= until {
            return None;
        }
        // Let the threads that wait for these locks run.
        std::thread::sleep(TURN);
    }
}

#[cfg(unix)]
fn try_for(lock: &RawLock, time: Duration) -> bool {
    if lock.try_lock() {
        return true;
    }
    let began = Instant::now();
    while began.elapsed() < time {
        std::thread::yield_now();
        if lock.try_lock() {
            return true;
        }
    }
    false
}

#[cfg(unix)]
fn let_go(locks: &[Held]) {
    for held in locks {
        // Safety: `take` locked it, and nothing else unlocks it.
        #[expect(unsafe_code, reason = "locked without a guard")]
        unsafe {
            held.lock().unlock();
        }
    }
}

#[cfg(unix)]
extern "C" fn prepare() {
    // Serialize forks. The guards are leaked, because they cannot be passed to `in_parent` and `in_child`.
    std::mem::forget(UNDER_WAY.lock());
    let registered = REGISTERED.lock();
    let until = Instant::now() + LOCK_TIMEOUT;
    let all = registered.iter().filter_map(Weak::upgrade);
    let taken = all.map(|of| {
        let locks = take(&*of, until);
        Taken { of, locks }
    });
    under_way(taken.collect());
    std::mem::forget(registered);
}

/// Stores the locks that the current fork holds, and returns the previous contents.
#[cfg(unix)]
fn under_way(taken: Vec<Taken>) -> Vec<Taken> {
    // Safety: `prepare` locked it for this fork, and only the same thread calls this until it is unlocked.
    #[expect(unsafe_code, reason = "locked without a guard")]
    unsafe {
        std::mem::replace(&mut *UNDER_WAY.data_ptr(), taken)
    }
}

#[cfg(unix)]
extern "C" fn in_parent() {
    let taken = under_way(Vec::new());
    taken
        .iter()
        .filter_map(|taken| taken.locks.as_ref())
        .for_each(|locks| let_go(locks));
    // Safety: `prepare` locked both, and leaked the guards.
    #[expect(unsafe_code, reason = "locked without a guard")]
    unsafe {
        REGISTERED.force_unlock();
        UNDER_WAY.force_unlock();
    }
    // Drop with no lock held: this may be the last reference to an object.
    drop(taken);
}

#[cfg(unix)]
extern "C" fn in_child() {
    FORKS.fetch_add(1, Ordering::Relaxed);
    let taken = under_way(Vec::new());
    for Taken { of, locks } in &taken {
        for held in locks.iter().flatten() {
            // Safety: this is the only thread, and it held the lock, so the guarded data is consistent.
            #[expect(unsafe_code, reason = "locked without a guard")]
            unsafe {
                held.lock().renew();
            }
        }
        of.in_child(locks.is_some(), &OnlyThread::of_a_child());
    }
    // Safety: this is the only thread, and it held both.
    #[expect(unsafe_code, reason = "locked without a guard")]
    unsafe {
        raw(&REGISTERED).renew();
        raw(&UNDER_WAY).renew();
    }
    // Drop with no lock held: this may be the last reference to an object. Inconsistent objects are leaked.
    let (whole, broken): (Vec<_>, Vec<_>) = taken.into_iter().partition(|taken| taken.locks.is_some());
    std::mem::forget(broken);
    drop(whole);
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicBool;

    #[derive(Default)]
    struct Pair {
        left: Mutex<u64>,
        right: Mutex<u64>,
    }

    impl Forked for Pair {
        fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
            each(raw(&self.left));
            each(raw(&self.right));
        }

        fn in_child(&self, is_whole: bool, _: &OnlyThread) {
            assert!(is_whole);
        }
    }

    #[test]
    fn child_finds_every_lock_free_and_its_data_consistent() {
        let pair: Arc<Pair> = Arc::default();
        let weak: Weak<Pair> = Arc::downgrade(&pair);
        register(weak);
        let is_over = Arc::new(AtomicBool::new(false));
        let work = |_| {
            let pair = Arc::clone(&pair);
            let is_over = Arc::clone(&is_over);
            std::thread::spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    for half in [&pair.left, &pair.right] {
                        let mut held = half.lock();
                        *held += 1;
                        std::hint::black_box(&mut held);
                        *held += 1;
                    }
                }
            })
        };
        let threads: Vec<_> = (0..4).map(work).collect();
        for _ in 0..200 {
            // Safety: the child only takes locks, and exits without running this process's cleanup code.
            #[expect(unsafe_code, reason = "a fork")]
            unsafe {
                let child = libc::fork();
                if child == 0 {
                    libc::alarm(20);
                    let whole = [&pair.left, &pair.right]
                        .iter()
                        .all(|half| half.lock().is_multiple_of(2));
                    libc::_exit(i32::from(!(whole && generation() > 0)));
                }
                let mut status = 0;
                assert_eq!(libc::waitpid(child, &raw mut status, 0), child);
                assert_eq!(status, 0, "the child's exit status");
            }
        }
        is_over.store(true, Ordering::Relaxed);
        threads.into_iter().for_each(|thread| thread.join().expect("no panic"));
    }
}
