//! A fork-safe mutex and condition variable. All state is in the lock itself, with no process-wide table of waiters. So
//! a fork can take a lock, and the child can reset it whichever threads waited for it in the parent (`fork.rs`). The
//! guards and their guarantees are those of `parking_lot`.
//! ```text
//!   lock:    free -> held              one atomic operation if uncontended
//!            held -> held, waited for  then sleep at the lock's own gate
//!   unlock:  -> free                   and wake one waiter, if there is any
//! ```
//!
//! Invariant: a panic releases a lock without poisoning it. Waiters are not served in order.

use std::cell::UnsafeCell;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::lock_api::{self, RawMutex};

/// Proof that the process has one thread.
pub struct OnlyThread(());

impl OnlyThread {
    /// For the only thread of a forked child.
    #[cfg(unix)]
    pub(crate) const fn of_a_child() -> Self {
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
pub fn renew_turn(turn: &Mutex<()>, _: &OnlyThread) {
    // Safety: there is no other thread, and no data that could be inconsistent.
    #[expect(unsafe_code, reason = "the holder is not in this process")]
    unsafe {
        raw(turn).renew();
    }
}

const FREE: u32 = 0;
const HELD: u32 = 1;
/// A thread sleeps at the gate, or is about to.
const WAITED_FOR: u32 = 2;

/// Retries before sleeping, since critical sections are short. The first `BUSY_TRIES` spin; the rest yield.
const TRIES: u32 = 10;
const BUSY_TRIES: u32 = 3;

/// A lock without the guarded data.
pub struct RawLock {
    state: AtomicU32,
    gate: Gate,
}

// Safety: only the thread that atomically replaced `FREE` holds the lock, until it stores `FREE` again.
#[expect(unsafe_code, reason = "a custom lock, because existing ones are not fork-safe")]
unsafe impl RawMutex for RawLock {
    const INIT: Self = Self {
        state: AtomicU32::new(FREE),
        gate: Gate::new(),
    };

    type GuardMarker = lock_api::GuardNoSend;

    #[inline]
    fn lock(&self) {
        if !self.try_lock() {
            self.wait();
        }
    }

    #[inline]
    fn try_lock(&self) -> bool {
        self.state
            .compare_exchange(FREE, HELD, Ordering::Acquire, Ordering::Relaxed)
            .is_ok()
    }

    #[inline]
    unsafe fn unlock(&self) {
        if self.state.swap(FREE, Ordering::Release) == WAITED_FOR {
            self.gate.wake_one();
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
        for tried in 0..TRIES {
            if tried < BUSY_TRIES {
                (0..2 << tried).for_each(|_| std::hint::spin_loop());
            } else {
                std::thread::yield_now();
            }
            if self.try_lock() {
                return;
            }
        }
        // From here on, an unlocking thread sees `WAITED_FOR`, and passes the gate before it wakes a waiter.
        let mut passing = self.gate.pass();
        while self.state.swap(WAITED_FOR, Ordering::Acquire) != FREE {
            passing = self.gate.sleep(passing);
        }
    }

    /// Resets the lock to its initial, unlocked state.
    ///
    /// # Safety
    /// This is the process's only thread, no guard of the lock remains, and the guarded data is consistent.
    #[expect(unsafe_code, reason = "its waiters are not in this process")]
    pub unsafe fn renew(&self) {
        // Safety: the caller guarantees that no thread uses the gate.
        unsafe { self.gate.renew() };
        self.state.store(FREE, Ordering::Release);
    }
}

/// Where threads sleep.
struct Gate(UnsafeCell<Sleepers>);

struct Sleepers {
    passing: std::sync::Mutex<()>,
    woken: std::sync::Condvar,
}

// Safety: both parts are `Sync`, and `renew` is called only when there is one thread.
#[expect(unsafe_code, reason = "the contents are thread-safe, except for `renew`")]
unsafe impl Sync for Gate {}

type Passing<'a> = std::sync::MutexGuard<'a, ()>;

impl Gate {
    const fn new() -> Self {
        let passing = std::sync::Mutex::new(());
        let woken = std::sync::Condvar::new();
        Self(UnsafeCell::new(Sleepers { passing, woken }))
    }

    const fn sleepers(&self) -> &Sleepers {
        // Safety: only `renew` writes to it, when there is no other thread.
        #[expect(unsafe_code, reason = "the contents are shared, except in `renew`")]
        unsafe {
            &*self.0.get()
        }
    }

    fn pass(&self) -> Passing<'_> {
        self.sleepers().passing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sleep<'a>(&'a self, passing: Passing<'a>) -> Passing<'a> {
        self.sleepers()
            .woken
            .wait(passing)
            .unwrap_or_else(PoisonError::into_inner)
    }

    #[cold]
    fn wake_one(&self) {
        drop(self.pass());
        self.sleepers().woken.notify_one();
    }

    /// Resets the gate.
    ///
    /// # Safety
    /// This is the process's only thread.
    #[expect(unsafe_code, reason = "overwrites state left by the parent's threads")]
    unsafe fn renew(&self) {
        // Safety: there is no other thread. The old value is not dropped: a thread of the parent may have held it.
        unsafe {
            let Self(fresh) = Self::new();
            self.0.get().write(fresh.into_inner());
        }
    }
}

/// A condition variable for [`Mutex`].
pub struct Condvar(Gate);

impl Default for Condvar {
    fn default() -> Self {
        Self(Gate::new())
    }
}

impl Condvar {
    /// Unlocks, waits at most `time` for a notification, and locks again. Spurious wake-ups are possible.
    pub fn wait_for<T>(&self, held: &mut MutexGuard<'_, T>, time: Duration) {
        // From here on, a thread that changes the condition passes this gate before it wakes a waiter.
        let passing = self.0.pass();
        let sleep = || drop(self.0.sleepers().woken.wait_timeout(passing, time));
        MutexGuard::unlocked(held, sleep);
    }

    /// Wakes one waiter. Call it without the lock.
    pub fn notify_one(&self) {
        self.0.wake_one();
    }

    /// Wakes all waiters. Call it without the lock.
    pub fn notify_all(&self) {
        drop(self.0.pass());
        self.0.sleepers().woken.notify_all();
    }

    /// Resets it in a forked child.
    pub fn renew(&self, _: &OnlyThread) {
        // Safety: there is no other thread.
        #[expect(unsafe_code, reason = "its waiters are not in this process")]
        unsafe {
            self.0.renew();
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
                    let mut held = sum.lock();
                    let before = *held;
                    std::hint::black_box(&before);
                    *held = before + 1;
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
            let passing = lock.gate.pass();
            scope.spawn(|| {
                let _held = mutex.lock();
                lock.state.store(WAITED_FOR, Ordering::Relaxed);
            });
            std::thread::sleep(Duration::from_millis(100));
            let (_passing, slept) = lock
                .gate
                .sleepers()
                .woken
                .wait_timeout(passing, Duration::from_secs(10))
                .expect("no panic");
            assert!(!slept.timed_out());
        });
    }

    #[test]
    fn condvar_wakes_its_waiter() {
        let told = Arc::new((Mutex::new(0), Condvar::default()));
        let teller = Arc::clone(&told);
        let thread = std::thread::spawn(move || {
            for _ in 0..1000 {
                *teller.0.lock() += 1;
                teller.1.notify_one();
            }
        });
        let mut held = told.0.lock();
        while *held < 1000 {
            told.1.wait_for(&mut held, Duration::from_secs(600));
        }
        drop(held);
        thread.join().expect("no panic");
    }

    #[test]
    fn panic_releases_the_lock() {
        let lock = Arc::new(Mutex::new(()));
        let taken = Arc::clone(&lock);
        let thread = std::thread::spawn(move || {
            let _held = taken.lock();
            panic!("expected");
        });
        assert!(thread.join().is_err());
        assert!(lock.try_lock().is_some());
    }

    #[test]
    fn contended_lock_can_be_reset() {
        let lock = RawLock::INIT;
        lock.lock();
        lock.state.store(WAITED_FOR, Ordering::Relaxed);
        // Safety: no other thread has access to it.
        #[expect(unsafe_code, reason = "what a forked child does")]
        unsafe {
            lock.renew();
        }
        assert!(lock.try_lock());
    }
}
