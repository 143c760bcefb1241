//! The event queue: node failures, oversized values and the like, for a subscriber. It holds at most 1024 events. Further ones
//! are dropped and counted.
//!
//! Invariant: a producer never waits for the subscriber, and nothing is queued without a subscriber.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use crate::system::lock::OnlyThread;
use crate::system::lock::{Condvar, Mutex, RawLock, raw};

use crate::model::ids::NodeId;

/// The capacity of the queue.
const WAITING_MAX: usize = 1024;

/// The kind of an event, and its details.
#[derive(Clone, Debug, PartialEq)]
pub enum What {
    /// A node is down.
    NodeFailed {
        /// The node.
        node: NodeId,
        /// Its entries are lost. Otherwise it is only partitioned from the others.
        memory_lost: bool,
    },
    /// A node is back, and has pulled the writes that it missed.
    NodeRecovered {
        /// The node.
        node: NodeId,
        /// The number of items pulled.
        items: u64,
    },
    /// A node was added, and has pulled its share.
    NodeJoined {
        /// The node.
        node: NodeId,
        /// The number of items pulled.
        items: u64,
    },
    /// A node was removed.
    NodeLeft {
        /// The node.
        node: NodeId,
    },
    /// A `sync` has finished.
    SyncFinished {
        /// The number of items moved.
        items: u64,
        /// All live replicas agree.
        converged: bool,
    },
    /// A node has evicted entries since the last check.
    Evicted {
        /// The node.
        node: NodeId,
        /// The number of entries.
        entries: u64,
        /// Their bytes.
        bytes: u64,
    },
    /// A server's state has changed.
    Server {
        /// The server.
        node: NodeId,
        /// Its URL, without user and password.
        address: String,
        /// The change.
        became: Became,
        /// Why it is down, and what to do about it. Empty if it is up.
        trouble: String,
    },
    /// The member list has changed, or the rebalancing after such a change has finished.
    RingChanged {
        /// The servers' addresses.
        servers: Vec<String>,
        /// Rebalancing is in progress.
        is_moving: bool,
    },
    /// A value fits in no node, and was refused.
    ValueTooLarge {
        /// The key.
        key: String,
        /// The size of the entry.
        bytes: u64,
        /// The largest size that fits.
        bytes_max: u64,
    },
}

/// A change of a server's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Became {
    /// It does not answer.
    Down,
    /// It answers again, and is in sync unless another event says otherwise.
    Up,
    /// It has lost its data or may have old data, so it is being resynced.
    Cold,
    /// The resync has finished.
    Filled,
    /// It is lagging, and the writes that it missed are being delivered.
    Behind,
    /// It has received the writes that it missed.
    CaughtUp,
}

impl Became {
    /// The name of the event.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Down => "server_down",
            Self::Up => "server_up",
            Self::Cold => "server_cold",
            Self::Filled => "server_filled",
            Self::Behind => "server_behind",
            Self::CaughtUp => "server_caught_up",
        }
    }
}

/// An event and its time.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// The kind and the details.
    pub what: What,
    /// The time.
    pub at: SystemTime,
    /// The number of events that were dropped just before this one, because the queue was full.
    pub dropped: u64,
}

/// The queue of events.
#[derive(Default)]
pub struct Events {
    is_heard: AtomicBool,
    waiting: Mutex<Waiting>,
    told: Condvar,
    dropped: AtomicU64,
}

#[derive(Default)]
struct Waiting {
    events: VecDeque<Event>,
    dropped: u64,
    closed: bool,
}

impl Events {
    /// Starts queuing events.
    pub fn subscribe(&self) {
        self.is_heard.store(true, Ordering::Relaxed);
    }

    /// Whether there is a subscriber.
    pub fn is_heard(&self) -> bool {
        self.is_heard.load(Ordering::Relaxed)
    }

    /// Queues an event, if there is a subscriber.
    pub fn tell(&self, what: impl FnOnce() -> What) {
        if !self.is_heard() {
            return;
        }
        let what = what();
        let mut waiting = self.waiting.lock();
        if waiting.events.len() < WAITING_MAX {
            let dropped = std::mem::take(&mut waiting.dropped);
            waiting.events.push_back(Event {
                what,
                at: SystemTime::now(),
                dropped,
            });
        } else {
            waiting.dropped += 1;
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        drop(waiting);
        self.told.notify_one();
    }

    /// Takes the queued events, and waits up to `wait` for the first. The result is empty after a timeout, and `None` once the
    /// queue is closed and drained.
    pub fn next(&self, wait: Duration) -> Option<Vec<Event>> {
        let mut waiting = self.waiting.lock();
        if waiting.events.is_empty() && !waiting.closed {
            self.told.wait_for(&mut waiting, wait);
        }
        let events: Vec<_> = waiting.events.drain(..).collect();
        (!events.is_empty() || !waiting.closed).then_some(events)
    }

    /// Closes the queue.
    pub fn close(&self) {
        self.waiting.lock().closed = true;
        self.told.notify_all();
    }

    /// Drops the queued events in a forked child: the parent delivers them.
    pub fn in_child(&self, alone: &OnlyThread) {
        self.waiting.lock().events.clear();
        self.told.renew(alone);
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.waiting.lock().events.is_empty()
    }

    /// The lock that `fork` must hold.
    pub fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        each(raw(&self.waiting));
    }

    /// The total number of dropped events.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left(node: NodeId) -> What {
        What::NodeLeft { node }
    }

    #[test]
    fn nothing_is_kept_while_nobody_listens() {
        let events = Events::default();
        events.tell(|| left(1));
        events.subscribe();
        assert_eq!(events.next(Duration::ZERO), Some(vec![]));
        events.tell(|| left(2));
        events.close();
        assert_eq!(
            events.next(Duration::MAX).map(|events| events.len()),
            Some(1),
            "what was told is heard"
        );
        assert_eq!(events.next(Duration::MAX), None);
    }

    #[test]
    fn what_is_not_heard_in_time_is_dropped_and_counted() {
        let events = Events::default();
        events.subscribe();
        (0..WAITING_MAX + 7).for_each(|_| events.tell(|| left(1)));
        assert_eq!(
            events.next(Duration::ZERO).map(|events| events.len()),
            Some(WAITING_MAX)
        );
        events.tell(|| left(2));
        let heard = events.next(Duration::ZERO).unwrap_or_default();
        assert_eq!((heard[0].dropped, events.dropped()), (7, 7));
    }
}
