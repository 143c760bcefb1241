//! Merges entries that were used on other nodes into this node's LRU list, each at the rank of its last use.
//!
//! Repair and touches first link such an entry at the front, marked as unsorted. One merge then moves the whole batch.
//!
//! Invariant: between two requests, the list of live entries is sorted by last use.

use std::cmp::Reverse;

use super::memory::Memory;
use super::slot::{NONE, SlotId, State, UseKind};
use crate::protocol::recency::UseTime;

/// The size of a cursor's first sample of the slots.
const FIRST_SAMPLE_LEN: usize = 32;

/// Each further sample is this many times as large.
const SAMPLE_GROWTH: usize = 4;

/// Sampling and sorting one slot costs about as much as this many steps along the list.
const STEPS_PER_SAMPLED_SLOT: usize = 8;

/// A position in the LRU list, which only moves towards older entries.
///
/// A linked list has no binary search, and an index would cost every use. But the slots are an array, so a sample of
/// them gives shortcuts into the list. The cursor takes a larger sample whenever walking has cost as much as that
/// would. Finding `m` ranks among `n` entries then takes about `sqrt(m * n)` steps.
struct Cursor {
    /// The entry before the position; `NONE` at the front.
    newer: SlotId,
    /// Sampled entries that the cursor has not passed, the most recently used last.
    shortcuts: Vec<(UseTime, SlotId)>,
    next_sample_len: usize,
    steps: usize,
}

impl Cursor {
    const fn at_front() -> Self {
        Self {
            newer: NONE,
            shortcuts: Vec::new(),
            next_sample_len: FIRST_SAMPLE_LEN,
            steps: 0,
        }
    }

    /// Passes every entry that was used at or after `time`, and returns the next one.
    fn seek(&mut self, memory: &Memory, time: UseTime) -> Option<SlotId> {
        self.take_shortcuts(memory, time);

        loop {
            let next = if self.newer == NONE {
                memory.newest()
            } else {
                memory.next_older(self.newer)
            }?;
            if memory.last_use(next) < time {
                return Some(next);
            }

            self.newer = next;
            self.steps += 1;
            if self.steps > self.next_sample_len * STEPS_PER_SAMPLED_SLOT {
                self.shortcuts = memory.sample_by_use(self.next_sample_len);
                self.next_sample_len *= SAMPLE_GROWTH;
                self.take_shortcuts(memory, time);
            }
        }
    }

    fn take_shortcuts(&mut self, memory: &Memory, time: UseTime) {
        while let Some((last_use, slot_id)) = self.shortcuts.pop_if(|(last_use, _)| *last_use >= time) {
            if last_use < memory.last_use(self.newer) {
                self.newer = slot_id;
            }
        }
    }
}

impl Memory {
    /// Moves the unsorted entries from the front of the list to their ranks.
    pub(super) fn merge_unsorted(&mut self) {
        let mut unsorted = Vec::new();
        while let Some(slot_id) = self.newest().filter(|&slot_id| self.is_unsorted(slot_id)) {
            self.detach(slot_id, State::Live);
            unsorted.push((Reverse(self.last_use(slot_id)), slot_id));
        }
        unsorted.sort_unstable();

        let mut cursor = Cursor::at_front();
        for (Reverse(last_use), slot_id) in unsorted {
            let older = cursor.seek(self, last_use).unwrap_or(NONE);
            self.attach(slot_id, State::Live, cursor.newer, older);
            self.set_use(slot_id, last_use, UseKind::Shared);
            cursor.newer = slot_id;
        }
    }

    /// The most recently used entry among those last used before `time`.
    pub(super) fn newest_before(&self, time: UseTime) -> Option<SlotId> {
        Cursor::at_front().seek(self, time)
    }

    /// At most `len` entries from all over the list, the least recently used first.
    pub(super) fn sample_by_use(&self, len: usize) -> Vec<(UseTime, SlotId)> {
        let stride = (self.len() as usize).div_ceil(len).max(1);
        let is_in_list = |&slot_id: &SlotId| self.state(slot_id) == State::Live && !self.is_unsorted(slot_id);
        let slots = (0..self.len()).step_by(stride).filter(is_in_list);

        let mut sample: Vec<_> = slots.map(|slot_id| (self.last_use(slot_id), slot_id)).collect();
        sample.sort_unstable();
        sample
    }

    fn is_unsorted(&self, slot_id: SlotId) -> bool {
        self.slot(slot_id).has_use_kind(UseKind::Unsorted)
    }
}
