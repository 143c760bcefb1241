//! A simulated network with fault injection, in virtual time. One seed decides everything, so a run can be replayed.
//! ```text
//!   send  ->  drop? duplicate? delay?  ->  queue, by virtual time  ->  next: one event after the other
//! ```
//! Invariant: the same seed and the same calls give the same events in the same order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use dcc_model::ids::{NODES_MAX, NodeId};
use dcc_model::node_set::NodeSet;

/// A seeded pseudorandom generator: SplitMix64 (Steele, Lea and Flood, 2014).
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// A generator with this seed.
    pub const fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0xD134_2543_DE82_EF95) ^ 0x00AB_CDEF)
    }

    /// The next 64 bits.
    pub const fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// A number below `limit`, or 0 when that is 0.
    pub const fn below(&mut self, limit: u64) -> u64 {
        if limit == 0 { 0 } else { self.bits() % limit }
    }

    /// True with probability `rate / 1000`.
    pub const fn permille(&mut self, rate: u64) -> bool {
        self.below(1000) < rate
    }
}

/// The fault rates and latency of a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkFaults {
    /// A message takes up to this many microseconds.
    pub delay_us_max: u64,
    /// How many messages in a thousand are lost.
    pub lost_permille: u64,
    /// How many in a thousand arrive twice.
    pub twice_permille: u64,
    /// How many in a thousand are delayed by up to [`LATE_US_MAX`].
    pub late_permille: u64,
}

/// The longest delay of a late message, 20 seconds: long after its sender timed out or its incarnation ended.
pub const LATE_US_MAX: u64 = 20_000_000;

impl NetworkFaults {
    /// Every message arrives, once, within 20 microseconds.
    pub const NONE: Self = Self {
        delay_us_max: 20,
        lost_permille: 0,
        twice_permille: 0,
        late_permille: 0,
    };
}

/// An event's position in the queue. The order of the fields is the order of delivery.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Scheduled {
    time_us: u64,
    sequence: u64,
    /// The event's index in `events`.
    index: usize,
}

/// Events of a simulation in the order of their virtual times, and the network between nodes.
pub struct SimulatedNetwork<E> {
    now_us: u64,
    next_sequence: u64,
    queue: BinaryHeap<Reverse<Scheduled>>,
    events: Vec<Option<E>>,
    free: Vec<usize>,
    /// The generator that decides which messages are dropped, duplicated or delayed.
    pub rng: Rng,
    /// The current fault rates.
    pub faults: NetworkFaults,
    /// For each sender, the nodes that its messages cannot reach.
    blocked: Vec<NodeSet>,
}

impl<E> SimulatedNetwork<E> {
    /// A network with this seed and these fault rates.
    pub fn new(seed: u64, faults: NetworkFaults) -> Self {
        Self {
            now_us: 0,
            next_sequence: 0,
            queue: BinaryHeap::new(),
            events: Vec::new(),
            free: Vec::new(),
            rng: Rng::new(seed),
            faults,
            blocked: vec![NodeSet::new(); usize::from(NODES_MAX)],
        }
    }

    /// The virtual time, in microseconds since the beginning.
    pub const fn now_us(&self) -> u64 {
        self.now_us
    }

    /// Drops all messages from one node to another, until [`SimulatedNetwork::unblock`].
    pub fn block(&mut self, from: NodeId, to: NodeId) {
        self.blocked[usize::from(from)].insert(to);
    }

    /// Lets all messages through again.
    pub fn unblock(&mut self) {
        self.blocked.fill(NodeSet::new());
    }

    /// Schedules an event after this many microseconds. Network faults do not affect it.
    pub fn after(&mut self, delay_us: u64, event: E) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });

        self.events[index] = Some(event);
        self.queue.push(Reverse(Scheduled {
            time_us: self.now_us + delay_us,
            sequence: self.next_sequence,
            index,
        }));
        self.next_sequence += 1;
    }

    /// Sends a message: it arrives once, twice or never. `event` makes one arrival.
    pub fn send(&mut self, from: NodeId, to: NodeId, mut event: impl FnMut() -> E) {
        // A node's messages to itself bypass the network.
        if from == to {
            return self.after(1, event());
        }

        let faults = self.faults;
        if self.blocked[usize::from(from)].contains(to) || self.rng.permille(faults.lost_permille) {
            return;
        }

        let is_duplicated = self.rng.permille(faults.twice_permille);
        let copies = if is_duplicated { 2 } else { 1 };
        for _ in 0..copies {
            let late_us = if self.rng.permille(faults.late_permille) {
                self.rng.below(LATE_US_MAX)
            } else {
                0
            };
            let delay_us = 1 + self.rng.below(faults.delay_us_max) + late_us;
            self.after(delay_us, event());
        }
    }

    /// Pops the next event and advances the time to it; `None` when the queue is empty.
    pub fn next_event(&mut self) -> Option<E> {
        let Reverse(next) = self.queue.pop()?;
        self.now_us = next.time_us;
        self.free.push(next.index);
        self.events[next.index].take()
    }

    /// When the next event happens.
    pub fn next_us(&self) -> Option<u64> {
        self.queue.peek().map(|Reverse(next)| next.time_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_arrivals() {
        let faults = NetworkFaults {
            delay_us_max: 100,
            lost_permille: 200,
            twice_permille: 200,
            late_permille: 50,
        };
        let arrivals = |seed| {
            let mut network = SimulatedNetwork::new(seed, faults);
            (0..200_u32).for_each(|number| network.send(0, 1, || number));
            std::iter::from_fn(|| network.next_event().map(|number| (network.now_us(), number))).collect::<Vec<_>>()
        };

        assert_eq!(arrivals(7), arrivals(7));
        assert_ne!(arrivals(7), arrivals(8));
        assert!(arrivals(7).is_sorted_by_key(|(time, _)| *time));
    }

    #[test]
    fn blocked_link_drops_messages_in_one_direction() {
        let mut network = SimulatedNetwork::new(1, NetworkFaults::NONE);
        network.block(0, 1);
        network.send(0, 1, || "there");
        network.send(1, 0, || "back");
        assert_eq!((network.next_event(), network.next_event()), (Some("back"), None));
    }
}
