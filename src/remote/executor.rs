//! A minimal executor for the server calls of an asyncio event loop. The loop is the only runtime: it watches one
//! descriptor, and calls `turn` when that is readable, when a task has started, and when a timeout is due.
//!
//! Invariants: `spawn` and `turn` never block. A cancelled task that writes still runs to completion, so that all
//! replicas agree.

use std::collections::HashMap;
use std::io;
#[cfg(unix)]
use std::os::fd::RawFd;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use dcc_core::system::lock::Mutex;
use dcc_resp::wire::EventLoop;

/// One call to the servers.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The tasks of one event loop.
pub struct LocalExecutor(Arc<Inner>);

struct Inner {
    connections: Arc<EventLoop>,
    /// The ids of the tasks that are ready to be polled.
    woken: Arc<Mutex<Vec<u64>>>,
    pending: Mutex<HashMap<u64, PendingTask>>,
    next_id: AtomicU64,
}

struct PendingTask {
    future: Task,
    waker: Waker,
    is_write: bool,
}

/// The waker of one task.
struct TaskWaker {
    id: u64,
    woken: Arc<Mutex<Vec<u64>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.woken.lock().push(self.id);
    }
}

impl LocalExecutor {
    /// Creates an executor without tasks.
    ///
    /// # Errors
    /// If the system is out of file descriptors.
    pub fn new() -> io::Result<Self> {
        let connections = EventLoop::new()?;
        let woken = Arc::default();
        let pending = Mutex::default();
        Ok(Self(Arc::new(Inner {
            connections,
            woken,
            pending,
            next_id: AtomicU64::new(0),
        })))
    }

    /// The descriptor for the loop to watch. When it is readable, call [`LocalExecutor::turn`].
    #[cfg(unix)]
    pub fn descriptor(&self) -> RawFd {
        self.0.connections.descriptor()
    }

    /// Whether this process created the executor. False in a forked child.
    pub fn belongs_to_this_process(&self) -> bool {
        self.0.connections.is_in_this_process()
    }

    /// Starts a task and polls it once. Returns its id if it is still pending; a turn is then due.
    pub fn spawn(&self, future: Task, is_write: bool) -> Option<u64> {
        let (id, waker) = self.new_waker();
        let task = PendingTask {
            future,
            waker,
            is_write,
        };
        self.poll(id, task)
    }

    /// An id and its waker. For a future that its caller polls itself, in [`LocalExecutor::during`], each turn after a
    /// wake-up reports the id.
    pub fn new_waker(&self) -> (u64, Waker) {
        let id = self.0.next_id.fetch_add(1, Ordering::Relaxed);
        let woken = Arc::clone(&self.0.woken);
        let waker = Waker::from(Arc::new(TaskWaker { id, woken }));
        (id, waker)
    }

    /// Runs code whose requests use this executor's connections.
    pub fn during<T>(&self, run: impl FnOnce() -> T) -> T {
        self.0.connections.enter(run)
    }

    /// Runs code from within [`LocalExecutor::during`] whose requests do not belong to the executor.
    pub fn outside<T>(run: impl FnOnce() -> T) -> T {
        EventLoop::outside(run)
    }

    /// Cancels a task, unless it writes.
    pub fn cancel(&self, id: u64) {
        let mut pending = self.0.pending.lock();
        let cancelled = if pending.get(&id).is_some_and(|task| !task.is_write) {
            pending.remove(&id)
        } else {
            None
        };
        drop(pending);
        drop(cancelled);
    }

    /// Polls every task whose responses have arrived. Returns the ids of the finished tasks, and the longest time until
    /// the next turn.
    pub fn turn(&self) -> (Vec<u64>, Option<Duration>) {
        let mut finished = Vec::new();
        self.0.connections.read();
        let mut due = self.0.connections.write();

        loop {
            let woken = std::mem::take(&mut *self.0.woken.lock());
            if woken.is_empty() {
                return (finished, due);
            }

            for id in woken {
                let task = self.0.pending.lock().remove(&id);
                if task.and_then(|task| self.poll(id, task)).is_none() {
                    finished.push(id);
                }
            }

            // Flush the requests that the tasks queued.
            due = self.0.connections.write();
        }
    }

    /// Polls a task. Returns its id if it is still pending.
    fn poll(&self, id: u64, mut task: PendingTask) -> Option<u64> {
        let polled = self.during(|| task.future.as_mut().poll(&mut Context::from_waker(&task.waker)));
        match polled {
            Poll::Ready(()) => None,
            Poll::Pending => {
                self.0.pending.lock().insert(id, task);
                Some(id)
            }
        }
    }
}

impl Drop for LocalExecutor {
    fn drop(&mut self) {
        if !self.belongs_to_this_process() {
            // Another thread of the parent may have been changing this state during the fork.
            std::mem::forget(Arc::clone(&self.0));
        }
    }
}
