//! ```text
//!   a task begins one  ->  first look: over at once?  no: it sleeps until its answers are there
//!   a turn of the loop ->  what has arrived wakes some  ->  each is looked at again  ->  those that are over, by their numbers
//! ```
//! The conversations of an event loop's tasks with servers. There is no other runtime than the loop, which is somebody else's: it
//! watches one descriptor, and calls `turn` when there is something to read, when a task has begun one, and when time is up.
//!
//! Promise: `begin` and `turn` wait for nothing. A conversation that nobody waits for any more goes on to its end if it
//! changes something, so that all copies agree.

use std::collections::HashMap;
use std::io;
#[cfg(unix)]
use std::os::fd::RawFd;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crate::system::lock::Mutex;
use crate::wire::EventLoop;

/// What a task waits for.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The conversations of one event loop.
pub struct LocalExecutor(Arc<Own>);

struct Own {
    connections: Arc<EventLoop>,
    /// Those that were woken.
    woken: Arc<Mutex<Vec<u64>>>,
    sleeping: Mutex<HashMap<u64, Sleeping>>,
    last: AtomicU64,
}

struct Sleeping {
    conversation: Task,
    waker: Waker,
    changes: bool,
}

/// Wakes one of them.
struct Number {
    number: u64,
    woken: Arc<Mutex<Vec<u64>>>,
}

impl Wake for Number {
    fn wake(self: Arc<Self>) {
        self.woken.lock().push(self.number);
    }
}

impl LocalExecutor {
    /// None yet.
    ///
    /// # Errors
    /// When the system has no descriptors left.
    pub fn new() -> io::Result<Self> {
        let connections = EventLoop::new()?;
        let (woken, sleeping) = (Arc::default(), Mutex::default());
        Ok(Self(Arc::new(Own { connections, woken, sleeping, last: AtomicU64::new(0) })))
    }

    /// What the loop is to watch: when there is something to read, it is time for a [`LocalExecutor::turn`].
    #[cfg(unix)]
    pub fn descriptor(&self) -> RawFd {
        self.0.connections.descriptor()
    }

    /// Whether they are of this process, and not of its parent.
    pub fn are_here(&self) -> bool {
        self.0.connections.is_here()
    }

    /// Begins one, which may change something. Its number, if it is not over at once: then a turn is due.
    pub fn begin(&self, conversation: Task, changes: bool) -> Option<u64> {
        let number = self.0.last.fetch_add(1, Ordering::Relaxed);
        let waker = Waker::from(Arc::new(Number { number, woken: Arc::clone(&self.0.woken) }));
        self.poll(number, Sleeping { conversation, waker, changes })
    }

    /// Nobody waits for this one any more.
    pub fn leave(&self, number: u64) {
        let mut sleeping = self.0.sleeping.lock();
        let left = if sleeping.get(&number).is_some_and(|one| !one.changes) { sleeping.remove(&number) } else { None };
        drop(sleeping);
        drop(left);
    }

    /// Goes on with all for which something has arrived. The numbers of those that are over, and when the next turn is due at
    /// the latest.
    pub fn turn(&self) -> (Vec<u64>, Option<Duration>) {
        let mut over = Vec::new();
        self.0.connections.read();
        let mut due = self.0.connections.write();
        loop {
            let woken = std::mem::take(&mut *self.0.woken.lock());
            if woken.is_empty() {
                return (over, due);
            }
            for number in woken {
                let one = self.0.sleeping.lock().remove(&number);
                if let Some(one) = one
                    && self.poll(number, one).is_none()
                {
                    over.push(number);
                }
            }
            // What they have sent.
            due = self.0.connections.write();
        }
    }

    /// Has it go on as far as it can. Its number, if it is not over.
    fn poll(&self, number: u64, mut one: Sleeping) -> Option<u64> {
        let looked = self.0.connections.during(|| one.conversation.as_mut().poll(&mut Context::from_waker(&one.waker)));
        match looked {
            Poll::Ready(()) => None,
            Poll::Pending => {
                self.0.sleeping.lock().insert(number, one);
                Some(number)
            }
        }
    }
}

impl Drop for LocalExecutor {
    fn drop(&mut self) {
        if !self.are_here() {
            // Another thread of the parent may have been in the middle of changing them.
            std::mem::forget(Arc::clone(&self.0));
        }
    }
}
