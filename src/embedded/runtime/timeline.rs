//! Converts a [`UseTime`] to wall time, for the idle times that `explain` reports. Slots have no room for both.
//!
//! As in a round-robin database, checkpoints lie in rings of growing step, so that old ones are sparse.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use dcc_node::protocol::recency::UseTime;

/// The rings have steps of 1 ms, 4 ms, 16 ms and so on. The last one spans two years.
const RINGS: usize = 16;
const STEP_GROWTH: u64 = 4;
const RING_LEN: usize = 64;

/// Every use after `clock` took place at or after `time_ms`.
#[derive(Default)]
struct Checkpoint {
    time_ms: AtomicU64,
    clock: AtomicU64,
}

pub(super) struct Timeline(Box<[Checkpoint]>);

impl Timeline {
    pub(super) fn new() -> Self {
        Self(
            std::iter::repeat_with(Checkpoint::default)
                .take(RINGS * RING_LEN)
                .collect(),
        )
    }

    /// Records the use clock at a time. Each ring keeps the first record of each step.
    pub(super) fn record(&self, time_ms: u64, clock: UseTime) {
        let mut step_ms = 1;

        for ring in self.0.chunks(RING_LEN) {
            let checkpoint = &ring[(time_ms / step_ms) as usize % RING_LEN];
            let recorded_ms = checkpoint.time_ms.load(Relaxed);
            if recorded_ms != 0 && recorded_ms / step_ms == time_ms / step_ms {
                return;
            }

            checkpoint.clock.store(clock.0, Relaxed);
            checkpoint.time_ms.store(time_ms, Relaxed);
            step_ms *= STEP_GROWTH;
        }
    }

    /// The time of a use, early by at most a fifteenth of its age. `None` if no time was recorded before it.
    pub(super) fn time_ms_of(&self, used: UseTime) -> Option<u64> {
        let earlier = self
            .0
            .iter()
            .filter(|checkpoint| checkpoint.clock.load(Relaxed) < used.0);
        earlier
            .map(|checkpoint| checkpoint.time_ms.load(Relaxed))
            .max()
            .filter(|&time_ms| time_ms > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn time_of_a_use_is_early_by_at_most_a_fifteenth_of_its_age(
            start_ms in 1..3_000_000_000_000_u64,
            pauses_ms in prop::collection::vec((0..26_u32).prop_flat_map(|bits| 1..=1_u64 << bits), 1..300),
        ) {
            let timeline = Timeline::new();
            let mut now_ms = start_ms;
            let mut clock = UseTime::MIN;
            let mut uses = Vec::new();
            for pause_ms in pauses_ms {
                now_ms += pause_ms;
                timeline.record(now_ms, clock);
                clock = clock.next();
                uses.push((clock, now_ms));
            }

            for (used, used_ms) in uses {
                let found_ms = timeline.time_ms_of(used).expect("a time was recorded");
                prop_assert!(found_ms <= used_ms && used_ms - found_ms <= (now_ms - used_ms) / 15);
            }
        }
    }
}
