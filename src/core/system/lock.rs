//! A fork-safe mutex and condition variable. All state is in the lock itself, with no process-wide table of waiters. So
//! a fork can take a lock, and the child can reset it whichever threads waited for it in the parent (`fork.rs`). The
//! guards and their guarantees are those of `parking_lot`.
//! ```text
//!   lock:    free -> held              one atomic operation if uncontended
//!            held -> contended         then sleep in the lock's own wait queue
//!   unlock:  -> free                   and wake one waiter, if there is any
//! ```
//!
//! Invariant: a panic releases a lock without poisoning it. Waiters are not served in order.

use std::cell::UnsafeCell;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::lock_api::{self, GuardNoSend, RawMutex};

/// Proof that the process has one thread.
pub struct OnlyThread(());

impl OnlyThread {
    /// For the only thread of a forked child.
    ///
    /// # Safety
    /// The process has no other thread for as long as the value is used.
    #[cfg(unix)]
    #[expect(unsafe_code, reason = "safe code relies on this proof")]
    pub(super) const unsafe fn new() -> Self {
        Self(())
    }
}

/// A mutex and the data that it guards.
pub type Mutex<T> = lock_api::Mutex<RawLock, T>;

/// Holds the lock until it is dropped.
pub type MutexGuard<'a, T> = lock_api::MutexGuard<'a, RawLock, T>;

/// The raw lock of a mutex.
pub fn raw<T>(mutex: &Mutex<T>) -> &RawLock {
    // Safety: unlocking through the raw lock is itself unsafe.
    #[expect(unsafe_code, reason = "exposes the lock, not the guarded data")]
    unsafe {
        mutex.raw()
    }
}

/// Resets a lock that guards no data.
pub fn reset_dataless(mutex: &Mutex<()>, _: &OnlyThread) {
    // Safety: there is no other thread, and no data that could be inconsistent.
    #[expect(unsafe_code, reason = "the holder is not in this process")]
    unsafe {
        raw(mutex).reset();
    }
}

const FREE: u32 = 0;
const HELD: u32 = 1;
/// A thread sleeps in the wait queue, or is about to.
const CONTENDED: u32 = 2;

/// Retries before sleeping, since critical sections are short. The first `SPIN_TRIES` spin; the rest yield.
const TRIES: u32 = 10;
const SPIN_TRIES: u32 = 3;

/// A lock without the guarded data.
pub struct RawLock {
    state: AtomicU32,
    waiters: WaitQueue,
}

// Safety: only the thread that atomically replaced `FREE` holds the lock, until it stores `FREE` again.
#[expect(unsafe_code, reason = "a custom lock, because existing ones are not fork-safe")]
unsafe impl RawMutex for RawLock {
    const INIT: Self = Self {
        state: AtomicU32::new(FREE),
        waiters: WaitQueue::new(),
    };

    type Guard = GuardNoSend;

    #[inline]
    fn lock(&self) -> GuardNoSend {
        if self.try_lock().is_none() {
            self.wait();
        }
        GuardNoSend::new()
    }

    #[inline]
    fn try_lock(&self) -> Option<GuardNoSend> {
        self.state
            .compare_exchange(FREE, HELD, Ordering::Acquire, Ordering::Relaxed)
            .is_ok()
            .then(GuardNoSend::new)
    }

    #[inline]
    unsafe fn unlock(&self, _: GuardNoSend) {
        if self.state.swap(FREE, Ordering::Release) == CONTENDED {
            self.waiters.wake_one();
        }
    }

    #[inline]
    fn is_locked(&self) -> bool {
        self.state.load(Ordering::Relaxed) != FREE
    }
}

impl RawLock {
    #[cold]
    fn wait(&self) {
        for attempt in 0..TRIES {
            if attempt < SPIN_TRIES {
                (0..2 << attempt).for_each(|_| std::hint::spin_loop());
            } else {
                std::thread::yield_now();
            }
            if self.try_lock().is_some() {
                return;
            }
        }

        // From here on, an unlocking thread sees `CONTENDED`, and locks the queue before it wakes a waiter.
        let mut queue_guard = self.waiters.lock();
        while self.state.swap(CONTENDED, Ordering::Acquire) != FREE {
            queue_guard = self.waiters.sleep(queue_guard);
        }
    }

    /// Resets the lock to its initial, unlocked state.
    ///
    /// # Safety
    /// This is the process's only thread, no guard of the lock remains, and the guarded data is consistent.
    #[expect(unsafe_code, reason = "its waiters are not in this process")]
    pub(crate) unsafe fn reset(&self) {
        // Safety: the caller guarantees that no thread uses the queue.
        unsafe { self.waiters.reset() };
        self.state.store(FREE, Ordering::Release);
    }
}

/// Where threads sleep.
struct WaitQueue(UnsafeCell<QueueState>);

struct QueueState {
    mutex: std::sync::Mutex<()>,
    condvar: std::sync::Condvar,
}

// Safety: both parts are `Sync`, and `reset` is called only when there is one thread.
#[expect(unsafe_code, reason = "the contents are thread-safe, except for `reset`")]
unsafe impl Sync for WaitQueue {}

type QueueGuard<'a> = std::sync::MutexGuard<'a, ()>;

impl WaitQueue {
    const fn new() -> Self {
        let mutex = std::sync::Mutex::new(());
        let condvar = std::sync::Condvar::new();
        Self(UnsafeCell::new(QueueState { mutex, condvar }))
    }

    const fn state(&self) -> &QueueState {
        // Safety: only `reset` writes to it, when there is no other thread.
        #[expect(unsafe_code, reason = "the contents are shared, except in `reset`")]
        unsafe {
            &*self.0.get()
        }
    }

    fn lock(&self) -> QueueGuard<'_> {
        self.state().mutex.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sleep<'a>(&'a self, queue_guard: QueueGuard<'a>) -> QueueGuard<'a> {
        self.state()
            .condvar
            .wait(queue_guard)
            .unwrap_or_else(PoisonError::into_inner)
    }

    #[cold]
    fn wake_one(&self) {
        drop(self.lock());
        self.state().condvar.notify_one();
    }

    /// Resets the queue.
    ///
    /// # Safety
    /// This is the process's only thread.
    #[expect(unsafe_code, reason = "overwrites state left by the parent's threads")]
    unsafe fn reset(&self) {
        // Safety: there is no other thread. The old value is not dropped: a thread of the parent may have held it.
        unsafe {
            let Self(fresh) = Self::new();
            self.0.get().write(fresh.into_inner());
        }
    }
}

/// A condition variable for [`Mutex`].
pub struct Condvar(WaitQueue);

impl Default for Condvar {
    fn default() -> Self {
        Self(WaitQueue::new())
    }
}

impl Condvar {
    /// Unlocks, waits at most `timeout` for a notification, and locks again. Spurious wake-ups are possible.
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) {
        // From here on, a thread that changes the condition locks this queue before it wakes a waiter.
        let queue_guard = self.0.lock();
        let sleep = || drop(self.0.state().condvar.wait_timeout(queue_guard, timeout));
        MutexGuard::unlocked(guard, sleep);
    }

    /// Wakes one waiter. Call it without the lock.
    pub fn notify_one(&self) {
        self.0.wake_one();
    }

    /// Wakes all waiters. Call it without the lock.
    pub fn notify_all(&self) {
        drop(self.0.lock());
        self.0.state().condvar.notify_all();
    }

    /// Resets it in a forked child.
    pub fn reset(&self, _: &OnlyThread) {
        // Safety: there is no other thread.
        #[expect(unsafe_code, reason = "its waiters are not in this process")]
        unsafe {
            self.0.reset();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn mutex_is_exclusive_and_every_thread_makes_progress() {
        let sum = Arc::new(Mutex::new(0_u64));
        let add = |_| {
            let sum = Arc::clone(&sum);
            std::thread::spawn(move || {
                for _ in 0..20_000 {
                    let mut guard = sum.lock();
                    let before = *guard;
                    std::hint::black_box(&before);
                    *guard = before + 1;
                }
            })
        };

        let threads: Vec<_> = (0..8).map(add).collect();
        threads.into_iter().for_each(|thread| thread.join().expect("no panic"));
        assert_eq!(*sum.lock(), 160_000);
    }

    #[test]
    fn unlock_wakes_a_waiter_that_is_about_to_sleep() {
        let mutex = Mutex::new(());
        let lock = raw(&mutex);
        std::thread::scope(|scope| {
            // The steps of `wait`, with a long pause before the sleep.
            let queue_guard = lock.waiters.lock();
            scope.spawn(|| {
                let _guard = mutex.lock();
                lock.state.store(CONTENDED, Ordering::Relaxed);
            });

            std::thread::sleep(Duration::from_millis(100));
            let (_queue_guard, slept) = lock
                .waiters
                .state()
                .condvar
                .wait_timeout(queue_guard, Duration::from_secs(10))
                .expect("no panic");
            assert!(!slept.timed_out());
        });
    }

    #[test]
    fn condvar_wakes_its_waiter() {
        let shared = Arc::new((Mutex::new(0), Condvar::default()));
        let notifier = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            for _ in 0..1000 {
                *notifier.0.lock() += 1;
                notifier.1.notify_one();
            }
        });

        let mut guard = shared.0.lock();
        while *guard < 1000 {
            shared.1.wait_for(&mut guard, Duration::from_secs(600));
        }
        drop(guard);
        thread.join().expect("no panic");
    }

    #[test]
    fn panic_releases_the_lock() {
        let lock = Arc::new(Mutex::new(()));
        let clone = Arc::clone(&lock);
        let thread = std::thread::spawn(move || {
            let _guard = clone.lock();
            panic!("expected");
        });
        assert!(thread.join().is_err());
        assert!(lock.try_lock().is_some());
    }

    #[test]
    fn contended_lock_can_be_reset() {
        let lock = RawLock::INIT;
        lock.lock();
        lock.state.store(CONTENDED, Ordering::Relaxed);
        // Safety: no other thread has access to it.
        #[expect(unsafe_code, reason = "what a forked child does")]
        unsafe {
            lock.reset();
        }
        assert!(lock.try_lock().is_some());
    }
}
