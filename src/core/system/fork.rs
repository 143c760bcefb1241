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
#![expect(
    unsafe_code,
    reason = "the C library calls the handlers, which hold locks without guards"
)]

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::lock_api::{GuardNoSend, RawMutex};

use crate::system::heap::recycled;
use crate::system::lock::{Mutex, OnlyThread, RawLock, raw};

const LOG_TARGET: &str = "distributed_consistent_cache::system::fork";

/// An object that stays usable in a forked child.
///
/// # Safety
/// The handlers keep the address of each lock after [`Forked::locks`] has returned, and unlock or reset it after the
/// fork. So each visited lock must stay alive and in place until then. That is true of a static, of a lock that the
/// object owns for the rest of its life, and of one that can only be dropped under a lock that was visited before it.
///
/// [`Forked::in_child`] must not start a thread: the locks of other objects are reset after it.
pub unsafe trait Forked: Send + Sync {
    /// Visits each of its locks, and finishes any work in progress that no lock protects.
    fn locks(&self, visit: &mut dyn FnMut(&RawLock));

    /// Called in the child, on its only thread, with every lock free. If `is_consistent` is false, the locks are not
    /// free, and no part of the object may be used or dropped.
    fn in_child(&self, is_consistent: bool, only_thread: &OnlyThread);
}

/// The total time that a fork waits for locks.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a fork waits for one lock while holding others. Then it releases them briefly.
const LOCK_ATTEMPT: Duration = Duration::from_millis(2);

/// The number of forks between the process that loaded the library and this one.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// All registered objects.
static REGISTERED: Mutex<Vec<Weak<dyn Forked>>> = Mutex::new(Vec::new());

/// Held by the fork in progress.
static LOCKED_OBJECTS: Mutex<Vec<LockedObject>> = Mutex::new(Vec::new());

/// One registered object, and the locks that a fork holds on it.
struct LockedObject {
    object: Arc<dyn Forked>,
    /// `None` if the fork could not take all of them.
    locks: Option<Vec<HeldLock>>,
}

/// A lock that this fork holds, without a guard.
struct HeldLock(*const RawLock);

// Safety: it stands for a `&RawLock`, and any thread may use a lock.
unsafe impl Send for HeldLock {}

/// The fork generation: it differs from the parent's in each forked child.
#[inline]
pub fn generation() -> u32 {
    FORKS.load(Ordering::Relaxed)
}

/// Registers an object with the fork handlers.
pub fn register(forked: Weak<dyn Forked>) {
    #[cfg(unix)]
    {
        static INSTALL: std::sync::Once = std::sync::Once::new();
        INSTALL.call_once(|| {
            // Safety: the three functions live as long as the library, which is never unloaded.
            let status = unsafe { libc::pthread_atfork(Some(prepare), Some(in_parent), Some(in_child)) };
            if status != 0 {
                log::warn!(target: LOG_TARGET, "cannot register a fork handler: a cache must not be used in a forked child");
            }
        });
    }

    let mut registered = REGISTERED.lock();
    registered.retain(|forked| forked.strong_count() > 0);
    registered.push(forked);
}

/// Takes all locks of one object. Returns `None` if that is not possible before `deadline`.
#[cfg(unix)]
fn lock_all(object: &dyn Forked, deadline: Instant) -> Option<Vec<HeldLock>> {
    loop {
        let mut locks = Vec::new();
        let mut has_all = true;
        object.locks(&mut |lock| {
            if has_all && try_lock_for(lock, LOCK_ATTEMPT) {
                locks.push(HeldLock(lock));
            } else {
                has_all = false;
            }
        });
        if has_all {
            return Some(locks);
        }

        // Safety: this thread has just taken them, and the object is borrowed.
        unsafe { unlock_all(&locks) };
        if Instant::now() >= deadline {
            return None;
        }
        // Let the threads that wait for these locks run.
        std::thread::sleep(LOCK_ATTEMPT);
    }
}

#[cfg(unix)]
fn try_lock_for(lock: &RawLock, timeout: Duration) -> bool {
    if lock.try_lock().is_some() {
        return true;
    }

    let started = Instant::now();
    while started.elapsed() < timeout {
        std::thread::yield_now();
        if lock.try_lock().is_some() {
            return true;
        }
    }
    false
}

/// # Safety
/// This thread holds the locks, which are in the order of [`Forked::locks`], and their object is alive.
#[cfg(unix)]
unsafe fn unlock_all(locks: &[HeldLock]) {
    // In reverse, because an earlier lock may be what keeps a later one alive.
    for held in locks.iter().rev() {
        // Safety: `Forked` keeps the address valid, and the caller holds the lock.
        unsafe { (*held.0).unlock(GuardNoSend::new()) };
    }
}

#[cfg(unix)]
extern "C" fn prepare() {
    // The first lock also serializes forks.
    let mut locked_objects = LOCKED_OBJECTS.lock();
    let registered = REGISTERED.lock();

    let deadline = Instant::now() + LOCK_TIMEOUT;
    for object in registered.iter().filter_map(Weak::upgrade) {
        let locks = lock_all(&*object, deadline);
        locked_objects.push(LockedObject { object, locks });
    }

    // The guards are leaked, because they cannot be passed to `in_parent` and `in_child`.
    std::mem::forget(locked_objects);
    std::mem::forget(registered);
}

/// # Safety
/// It is called once after `prepare`, on the same thread.
#[cfg(unix)]
unsafe extern "C" fn in_parent() {
    // Safety: `prepare` locked it for this thread.
    let objects = std::mem::take(unsafe { &mut *LOCKED_OBJECTS.data_ptr() });

    // Safety: `prepare` took all these locks and left no guard. `objects` keeps their owners alive.
    unsafe {
        for locks in objects.iter().filter_map(|object| object.locks.as_ref()) {
            unlock_all(locks);
        }
        REGISTERED.force_unlock(GuardNoSend::new());
        LOCKED_OBJECTS.force_unlock(GuardNoSend::new());
    }

    // Drop with no lock held: this may be the last reference to an object.
    drop(objects);
}

/// # Safety
/// It is called once after `prepare`, on the only thread of the child.
#[cfg(unix)]
unsafe extern "C" fn in_child() {
    FORKS.fetch_add(1, Ordering::Relaxed);

    // Safety: guaranteed by the caller, and `Forked::in_child` starts no thread.
    let only_thread = unsafe { OnlyThread::new() };
    recycled::reset_in_child(&only_thread);

    // Safety: `prepare` locked it for this thread.
    let objects = std::mem::take(unsafe { &mut *LOCKED_OBJECTS.data_ptr() });

    for LockedObject { object, locks } in &objects {
        for held in locks.iter().flatten() {
            // Safety: `Forked` keeps the address valid. This is the only thread, and it held the lock, so the guarded
            // data is consistent.
            unsafe { (*held.0).reset() };
        }
        object.in_child(locks.is_some(), &only_thread);
    }

    // Safety: this is the only thread, and it held both.
    unsafe {
        raw(&REGISTERED).reset();
        raw(&LOCKED_OBJECTS).reset();
    }

    // Drop with no lock held: this may be the last reference to an object. Inconsistent objects are leaked.
    let (consistent, inconsistent): (Vec<_>, Vec<_>) = objects.into_iter().partition(|object| object.locks.is_some());
    std::mem::forget(inconsistent);
    drop(consistent);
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

    // Safety: both locks are fields, and no thread is started.
    unsafe impl Forked for Pair {
        fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
            visit(raw(&self.left));
            visit(raw(&self.right));
        }

        fn in_child(&self, is_consistent: bool, _: &OnlyThread) {
            assert!(is_consistent);
        }
    }

    #[test]
    fn child_finds_every_lock_free_and_its_data_consistent() {
        let pair: Arc<Pair> = Arc::default();
        let weak: Weak<Pair> = Arc::downgrade(&pair);
        register(weak);

        let should_stop = Arc::new(AtomicBool::new(false));
        let work = |_| {
            let pair = Arc::clone(&pair);
            let should_stop = Arc::clone(&should_stop);
            std::thread::spawn(move || {
                while !should_stop.load(Ordering::Relaxed) {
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
            unsafe {
                let child = libc::fork();
                if child == 0 {
                    libc::alarm(20);
                    let consistent = [&pair.left, &pair.right]
                        .iter()
                        .all(|half| half.lock().is_multiple_of(2));
                    libc::_exit(i32::from(!(consistent && generation() > 0)));
                }

                let mut status = 0;
                assert_eq!(libc::waitpid(child, &raw mut status, 0), child);
                assert_eq!(status, 0, "the child's exit status");
            }
        }

        should_stop.store(true, Ordering::Relaxed);
        threads.into_iter().for_each(|thread| thread.join().expect("no panic"));
    }
}
