//! The event queue: node failures, oversized values and the like, for a subscriber. It holds at most 1024 events.
//! Further ones are dropped and counted.
//!
//! Invariant: a producer never waits for the subscriber, and nothing is queued without a subscriber.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use crate::system::lock::{Condvar, Mutex, OnlyThread, RawLock, raw};
use dcc_model::ids::NodeId;

/// The capacity of the queue.
const QUEUED_MAX: usize = 1024;

/// The kind of an event, and its details.
#[derive(Clone, Debug, PartialEq)]
pub enum EventKind {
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
        transition: ServerTransition,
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
pub enum ServerTransition {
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

impl ServerTransition {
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
    pub kind: EventKind,
    /// The time.
    pub at: SystemTime,
    /// The number of events that were dropped just before this one, because the queue was full.
    pub dropped: u64,
}

/// The queue of events.
#[derive(Default)]
pub struct Events {
    has_subscriber: AtomicBool,
    queue: Mutex<Queue>,
    changed: Condvar,
    dropped: AtomicU64,
}

#[derive(Default)]
struct Queue {
    events: VecDeque<Event>,
    dropped: u64,
    closed: bool,
}

impl Events {
    /// Starts queuing events.
    pub fn subscribe(&self) {
        self.has_subscriber.store(true, Ordering::Relaxed);
    }

    /// Whether there is a subscriber.
    pub(crate) fn has_subscriber(&self) -> bool {
        self.has_subscriber.load(Ordering::Relaxed)
    }

    /// Queues an event, if there is a subscriber.
    pub fn emit(&self, kind: impl FnOnce() -> EventKind) {
        if !self.has_subscriber() {
            return;
        }
        let kind = kind();

        let mut queue = self.queue.lock();
        if queue.events.len() < QUEUED_MAX {
            let dropped = std::mem::take(&mut queue.dropped);
            queue.events.push_back(Event {
                kind,
                at: SystemTime::now(),
                dropped,
            });
        } else {
            queue.dropped += 1;
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        drop(queue);

        self.changed.notify_one();
    }

    /// Takes the queued events, and waits up to `wait` for the first. The result is empty after a timeout, and `None`
    /// once the queue is closed and drained.
    pub fn next(&self, wait: Duration) -> Option<Vec<Event>> {
        let mut queue = self.queue.lock();
        if queue.events.is_empty() && !queue.closed {
            self.changed.wait_for(&mut queue, wait);
        }

        let events: Vec<_> = queue.events.drain(..).collect();
        (!events.is_empty() || !queue.closed).then_some(events)
    }

    /// Closes the queue.
    pub fn close(&self) {
        self.queue.lock().closed = true;
        self.changed.notify_all();
    }

    /// Drops the queued events in a forked child: the parent delivers them.
    pub fn in_child(&self, only_thread: &OnlyThread) {
        self.queue.lock().events.clear();
        self.changed.reset(only_thread);
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.queue.lock().events.is_empty()
    }

    /// The lock that `fork` must hold.
    pub fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        visit(raw(&self.queue));
    }

    /// The total number of dropped events.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_left(node: NodeId) -> EventKind {
        EventKind::NodeLeft { node }
    }

    #[test]
    fn events_are_not_queued_without_a_subscriber() {
        let events = Events::default();
        events.emit(|| node_left(1));
        events.subscribe();
        assert_eq!(events.next(Duration::ZERO), Some(vec![]));
        events.emit(|| node_left(2));
        events.close();
        assert_eq!(
            events.next(Duration::MAX).map(|events| events.len()),
            Some(1),
            "a closed queue is still drained"
        );
        assert_eq!(events.next(Duration::MAX), None);
    }

    #[test]
    fn full_queue_drops_and_counts_events() {
        let events = Events::default();
        events.subscribe();
        (0..QUEUED_MAX + 7).for_each(|_| events.emit(|| node_left(1)));
        assert_eq!(events.next(Duration::ZERO).map(|events| events.len()), Some(QUEUED_MAX));
        events.emit(|| node_left(2));
        let received = events.next(Duration::ZERO).unwrap_or_default();
        assert_eq!((received[0].dropped, events.dropped()), (7, 7));
    }
}
