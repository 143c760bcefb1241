//! Limits the number of concurrent connections. When all slots are taken, a new connection evicts the one that has been
//! idle longest.
//!
//! Invariant: a new connection is admitted at once, so slow or idle clients block no other. There are never more
//! connections than slots.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// A new connection is protected from eviction for this long. Otherwise clients that send requests repeatedly and read
/// nothing would evict a health probe before its first request.
const FIRST_REQUEST_GRACE: Duration = Duration::from_secs(1);

/// What a connection waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Connected,
    AwaitingResponse,
    Served,
}

/// One connection.
pub(super) struct ConnectionSlot {
    /// The time of its arrival or of its last request.
    last_active: Cell<Instant>,
    stage: Cell<Stage>,
    eviction: Notify,
}

impl ConnectionSlot {
    /// Records a request.
    pub(super) fn record_request(&self) {
        self.last_active.set(Instant::now());
        self.stage.set(Stage::AwaitingResponse);
    }

    /// Records that the response is ready. The client may still be reading it.
    pub(super) fn record_response(&self) {
        self.stage.set(Stage::Served);
    }

    /// The time of its arrival or of its last request.
    pub(super) fn last_active(&self) -> Instant {
        self.last_active.get()
    }

    /// Whether it is new or waits for its response. Such a connection is evicted last.
    fn is_waiting(&self) -> bool {
        match self.stage.get() {
            Stage::Connected => self.last_active.get().elapsed() < FIRST_REQUEST_GRACE,
            Stage::AwaitingResponse => true,
            Stage::Served => false,
        }
    }

    /// Waits until the connection is evicted.
    pub(super) async fn evicted(&self) {
        self.eviction.notified().await;
    }
}

/// The slots, in the order of arrival.
pub(super) struct ConnectionLimiter {
    capacity: usize,
    slots: RefCell<Vec<Rc<ConnectionSlot>>>,
}

impl ConnectionLimiter {
    pub(super) const fn new(capacity: usize) -> Self {
        Self {
            capacity,
            slots: RefCell::new(Vec::new()),
        }
    }

    /// Takes a slot for a new connection. [`ConnectionLimiter::release`] must release it.
    pub(super) fn acquire(&self) -> Rc<ConnectionSlot> {
        if self.slots.borrow().len() >= self.capacity {
            self.evict_idle_connection();
        }

        let slot = Rc::new(ConnectionSlot {
            last_active: Cell::new(Instant::now()),
            stage: Cell::new(Stage::Connected),
            eviction: Notify::new(),
        });
        self.slots.borrow_mut().push(Rc::clone(&slot));
        slot
    }

    /// Evicts the connection that has been idle longest, preferring one that is not waiting.
    pub(super) fn evict_idle_connection(&self) {
        let mut slots = self.slots.borrow_mut();
        let idlest = slots
            .iter()
            .enumerate()
            .min_by_key(|(_, slot)| (slot.is_waiting(), slot.last_active.get()));

        if let Some((index, _)) = idlest {
            slots.remove(index).eviction.notify_one();
        }
    }

    /// Releases a slot.
    pub(super) fn release(&self, slot: &Rc<ConnectionSlot>) {
        self.slots.borrow_mut().retain(|other| !Rc::ptr_eq(other, slot));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_slot(limiter: &ConnectionLimiter, wanted: &Rc<ConnectionSlot>) -> bool {
        limiter.slots.borrow().iter().any(|slot| Rc::ptr_eq(slot, wanted))
    }

    #[test]
    fn longest_idle_connection_is_evicted() {
        let limiter = ConnectionLimiter::new(3);
        let [first, second, third] = [limiter.acquire(), limiter.acquire(), limiter.acquire()];

        // The first two are busy: one is still being answered, one has its answer and does not go.
        first.record_request();
        second.record_request();
        second.record_response();
        third.last_active.set(Instant::now() - FIRST_REQUEST_GRACE);

        let fourth = limiter.acquire();
        assert!(!has_slot(&limiter, &third), "the third never asked");

        limiter.release(&fourth);
        let _fifth = limiter.acquire();
        let _sixth = limiter.acquire();
        assert_eq!(limiter.slots.borrow().len(), 3);
        assert!(has_slot(&limiter, &first), "a waiting client is evicted last");
        assert!(!has_slot(&limiter, &second));
    }

    #[test]
    fn new_connection_is_not_evicted_in_favour_of_busy_clients() {
        let limiter = ConnectionLimiter::new(3);
        let [first, second] = [limiter.acquire(), limiter.acquire()];
        let probe = limiter.acquire();
        for greedy in [&first, &second] {
            greedy.record_request();
            greedy.record_response();
        }

        let next = limiter.acquire();
        assert!(has_slot(&limiter, &probe) && has_slot(&limiter, &next));
        assert!(!has_slot(&limiter, &first), "it has had an answer");
    }
}
