//! The thread pool for bulk work: bulk calls, sync and scans of all keys. A single get or put never uses it.
//! ```text
//!   bulk call -> split  -> [ worker ] [ worker ] .. -> collect          one worker per core
//! ```
//! There is one pool per process, created on first use. A forked child creates its own: threads do not survive a fork,
//! so work given to the parent's pool would never run. If no thread can be spawned, the caller does the work.
//!
//! Simulations do not use the pool: each runs on one thread, which also does its parallel work. A pool thread that
//! waits for others steals more work meanwhile, which would nest simulations without limit.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use rayon::{ThreadPool, ThreadPoolBuilder};

use crate::system::channel::{RecvTimeoutError, channel};
use crate::system::fork;
use crate::system::signals::block_signals;

/// How often a caller that waits for the workers is asked whether to continue.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The pool, and the fork generation that created it.
struct Workers {
    fork_generation: u32,
    pool: ThreadPool,
}

static WORKERS: ArcSwapOption<Workers> = ArcSwapOption::const_empty();

thread_local! {
    /// Whether this thread does its parallel work itself.
    static IS_SERIAL: Cell<bool> = const { Cell::new(false) };
}

/// Runs `run` with rayon's parallel iterators on the pool, or on the calling thread if no thread can be spawned.
pub fn run_parallel<T: Send>(run: impl FnOnce() -> T + Send) -> T {
    let Some(workers) = workers() else {
        return run_serially(run);
    };
    if workers.pool.current_thread_index().is_some() {
        return run();
    }

    // `ThreadPool::install` waits on a thread-local, which macOS has destroyed when `exit` runs its handlers.
    let mut result = None;
    workers
        .pool
        .in_place_scope(|scope| scope.spawn(|_| result = Some(run())));
    result.expect("the scope waits for its task, and propagates a panic")
}

/// Runs `run` on a worker in the background, or on the calling thread if no thread can be spawned.
pub fn spawn(run: impl FnOnce() + Send + 'static) {
    match workers() {
        Some(workers) => workers.pool.spawn(run),
        None => run(),
    }
}

/// Like `run_parallel`, but cancellable. The calling thread polls `should_continue` while it waits. Once that returns
/// false, the flag passed to `run` is set, and `run` should return soon.
pub fn run_parallel_while<T: Send>(
    should_continue: &mut (dyn FnMut() -> bool + Send),
    run: impl FnOnce(&AtomicBool) -> T + Send,
) -> T {
    let is_cancelled = AtomicBool::new(false);
    let Some(workers) = workers() else {
        return run_serially(|| run(&is_cancelled));
    };

    let result = workers.pool.in_place_scope(|scope| {
        let (sender, receiver) = channel();
        let is_cancelled = &is_cancelled;
        scope.spawn(move |_| sender.send(run(is_cancelled)));

        loop {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(result) => return Some(result),
                Err(RecvTimeoutError::Timeout) if should_continue() => {}
                Err(RecvTimeoutError::Timeout) => is_cancelled.store(true, Ordering::Relaxed),
                // The task panicked, and the scope propagates the panic.
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        }
    });

    match result {
        Some(result) => result,
        None => unreachable!("the scope propagates the panic"),
    }
}

/// From now on, the calling thread does its parallel work itself.
pub fn keep_work_on_this_thread() {
    IS_SERIAL.set(true);
}

/// Runs `run` with rayon's parallel iterators on this thread. A thread outside any pool would use rayon's global pool,
/// which panics if no thread can be spawned.
#[cold]
fn run_serially<T>(run: impl FnOnce() -> T) -> T {
    // A pool of only this thread, for the thread's lifetime. An error means that it is already in one.
    if let Ok(pool) = ThreadPoolBuilder::new().num_threads(1).use_current_thread().build() {
        std::mem::forget(pool);
    }
    run()
}

fn workers() -> Option<Arc<Workers>> {
    if IS_SERIAL.get() {
        return None;
    }

    let fork_generation = fork::generation();
    let current = WORKERS.load_full();
    if let Some(workers) = current
        .as_ref()
        .filter(|workers| workers.fork_generation == fork_generation)
    {
        return Some(Arc::clone(workers));
    }

    let signals = block_signals();
    let pool = ThreadPoolBuilder::new()
        .thread_name(|number| format!("cache-worker-{number}"))
        .build()
        .ok()?;
    drop(signals);

    let workers = Arc::new(Workers { fork_generation, pool });
    let previous = WORKERS.compare_and_swap(&current, Some(Arc::clone(&workers)));
    if previous.as_ref().map(Arc::as_ptr) != current.as_ref().map(Arc::as_ptr) {
        // Another thread won the race.
        return previous.as_ref().map(Arc::clone);
    }

    // Leak a parent's pool: its threads do not exist in this process, so they cannot be stopped.
    std::mem::forget(current);
    Some(workers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rayon::prelude::*;

    #[test]
    fn work_is_done_by_the_workers() {
        let names = run_parallel(|| {
            (0..100)
                .into_par_iter()
                .map(|_| std::thread::current().name().map(str::to_owned))
                .collect::<Vec<_>>()
        });
        assert!(names.iter().flatten().all(|name| name.starts_with("cache-worker-")));
    }

    #[test]
    fn run_parallel_while_polls_the_caller_and_can_be_cancelled() {
        let has_started = AtomicBool::new(false);
        let mut polls = 0;
        let mut should_continue = || {
            polls += 1;
            polls < 3 || !has_started.load(Ordering::Relaxed)
        };
        let steps = run_parallel_while(&mut should_continue, |is_cancelled| {
            let mut steps = 0_u64;
            while !is_cancelled.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(1));
                steps += 1;
                has_started.store(true, Ordering::Relaxed);
            }
            steps
        });
        assert!(polls >= 3 && steps > 0);
        assert_eq!(
            run_parallel_while(&mut || false, |_| (0..1000_u64).into_par_iter().sum::<u64>()),
            499_500
        );
    }

    #[test]
    fn thread_can_keep_its_parallel_work() {
        keep_work_on_this_thread();
        let caller = std::thread::current().id();
        let is_caller = |_| std::thread::current().id() == caller;
        assert!(run_parallel(|| (0..100).into_par_iter().all(is_caller)));
    }

    #[test]
    fn calling_thread_does_the_work_repeatedly_without_a_pool() {
        let caller = std::thread::current().id();
        for _ in 0..3 {
            let sum = run_serially(|| {
                (0..1000_u64)
                    .into_par_iter()
                    .map(|number| {
                        assert_eq!(std::thread::current().id(), caller);
                        number
                    })
                    .sum::<u64>()
            });
            assert_eq!(sum, 499_500);
        }
        // The pool still works from a thread that once ran without it.
        assert_eq!(run_parallel(|| (0..1000_u64).into_par_iter().sum::<u64>()), 499_500);
    }
}
