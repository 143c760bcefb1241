//! Limits the number of concurrent connections. When all slots are taken, a new connection evicts the one that has been idle
//! longest.
//!
//! Invariant: a new connection is admitted at once, so slow or idle clients block no other. There are never more connections
//! than slots.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// A new connection is protected from eviction for this long. Otherwise clients that send requests repeatedly and read nothing
/// would evict a health probe before its first request.
const TIME_TO_ASK: Duration = Duration::from_secs(1);

/// What a connection waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    HasCome,
    IsAnswered,
    WasServed,
}

/// One connection.
pub(super) struct ConnectionSlot {
    /// The time of its arrival or of its last request.
    asked: Cell<Instant>,
    stage: Cell<Stage>,
    gives_way: Notify,
}

impl ConnectionSlot {
    /// Records a request.
    pub(super) fn asks(&self) {
        self.asked.set(Instant::now());
        self.stage.set(Stage::IsAnswered);
    }

    /// Records that the response is ready. The client may still be reading it.
    pub(super) fn is_served(&self) {
        self.stage.set(Stage::WasServed);
    }

    /// The time of its arrival or of its last request.
    pub(super) fn asked(&self) -> Instant {
        self.asked.get()
    }

    /// Whether it is new or waits for its response. Such a connection is evicted last.
    fn is_waiting(&self) -> bool {
        match self.stage.get() {
            Stage::HasCome => self.asked.get().elapsed() < TIME_TO_ASK,
            Stage::IsAnswered => true,
            Stage::WasServed => false,
        }
    }

    /// Waits until the connection is evicted.
    pub(super) async fn is_wanted(&self) {
        self.gives_way.notified().await;
    }
}

/// The slots, in the order of arrival.
pub(super) struct Places {
    most: usize,
    taken: RefCell<Vec<Rc<ConnectionSlot>>>,
}

impl Places {
    pub(super) const fn new(most: usize) -> Self {
        Self {
            most,
            taken: RefCell::new(Vec::new()),
        }
    }

    /// Takes a slot for a new connection. [`Places::leave`] must release it.
    pub(super) fn enter(&self) -> Rc<ConnectionSlot> {
        if self.taken.borrow().len() >= self.most {
            self.have_one_give_way();
        }
        let place = Rc::new(ConnectionSlot {
            asked: Cell::new(Instant::now()),
            stage: Cell::new(Stage::HasCome),
            gives_way: Notify::new(),
        });
        self.taken.borrow_mut().push(Rc::clone(&place));
        place
    }

    /// Evicts the connection that has been idle longest, preferring one that is not waiting.
    pub(super) fn have_one_give_way(&self) {
        let mut taken = self.taken.borrow_mut();
        let longest = taken
            .iter()
            .enumerate()
            .min_by_key(|(_, place)| (place.is_waiting(), place.asked.get()));
        if let Some((at, _)) = longest {
            taken.remove(at).gives_way.notify_one();
        }
    }

    /// Releases a slot.
    pub(super) fn leave(&self, place: &Rc<ConnectionSlot>) {
        self.taken.borrow_mut().retain(|taken| !Rc::ptr_eq(taken, place));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_place(places: &Places, wanted: &Rc<ConnectionSlot>) -> bool {
        places.taken.borrow().iter().any(|place| Rc::ptr_eq(place, wanted))
    }

    #[test]
    fn who_has_asked_for_nothing_for_longest_gives_way() {
        let places = Places::new(3);
        let [first, second, third] = [places.enter(), places.enter(), places.enter()];
        // The first two are busy: one is still being answered, one has its answer and does not go.
        first.asks();
        second.asks();
        second.is_served();
        third.asked.set(Instant::now() - TIME_TO_ASK);
        let fourth = places.enter();
        assert!(!has_place(&places, &third), "the third never asked");
        places.leave(&fourth);
        let _fifth = places.enter();
        let _sixth = places.enter();
        assert_eq!(places.taken.borrow().len(), 3);
        assert!(has_place(&places, &first), "who is being answered is the last to go");
        assert!(!has_place(&places, &second));
    }

    #[test]
    fn who_has_just_come_is_not_pushed_out_by_those_who_ask_again_and_again() {
        let places = Places::new(3);
        let [first, second] = [places.enter(), places.enter()];
        let probe = places.enter();
        for greedy in [&first, &second] {
            greedy.asks();
            greedy.is_served();
        }
        let next = places.enter();
        assert!(has_place(&places, &probe) && has_place(&places, &next));
        assert!(!has_place(&places, &first), "it has had an answer");
    }
}
