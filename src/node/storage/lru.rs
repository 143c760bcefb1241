//! LRU order: doubly linked lists through the slots of a node.
//! ```text
//!   live     newest <-> .. <-> oldest      a use moves an entry to the front; the oldest is evicted first
//!   removed  newest <-> .. <-> oldest      tombstones
//!   evicted  newest <-> .. <-> oldest      ghosts
//! ```
//! Invariant: the order is exact. Every use moves its entry, with no sampling and no second chance.

use std::ops::Range;

use super::allocators::SlotPage;
use super::memory::{List, Memory, slot_in};
use super::slot::{Entry, NONE, Slot, SlotId, State, USE_BASE_STEP, USE_RANGE, UseKind, WRITTEN_STEP};
use crate::protocol::recency::{UseTime, WriteTime};

/// One use lets this many slots follow a new base time: some tens of microseconds of work.
const REBASED_SLOTS_MAX: u32 = 4096;

/// Moves a slot to the front of its list.
// Through a `Memory`, the address and the length of the pages would be loaded again after each store.
#[inline(always)]
fn move_to_front<'p>(pages: &'p mut [SlotPage], list: &mut List, slot_id: SlotId) -> &'p mut Slot {
    let Slot { newer, older, .. } = *slot_in(pages, slot_id);
    if newer == NONE {
        return slot_in(pages, slot_id);
    }

    slot_in(pages, newer).older = older;
    match older {
        NONE => list.oldest = newer,
        older => slot_in(pages, older).newer = newer,
    }

    let front = std::mem::replace(&mut list.newest, slot_id);
    slot_in(pages, front).newer = slot_id;

    let slot = slot_in(pages, slot_id);
    slot.newer = NONE;
    slot.older = front;
    slot
}

impl Memory {
    /// Records a read: moves a live entry to the front, and returns its slot.
    #[inline(always)]
    pub(super) fn promote(&mut self, slot_id: SlotId) -> &Slot {
        let time = self.next_use();
        let slot = move_to_front(&mut self.pages, &mut self.lists[State::Live as usize], slot_id);

        self.promoted_from = self.promoted_from.min(slot.last_use(self.use_base));
        slot.set_use(time, UseKind::Read);
        slot
    }

    /// Records a use of a live entry on another node, unless a later one is known. `merge_unsorted` must follow.
    pub(super) fn touch(&mut self, slot_id: SlotId, time: UseTime) {
        if self.last_use(slot_id) < time {
            self.record_remote_use(slot_id, time);
            self.make_newest(slot_id, State::Live);
        }
    }

    /// Moves a slot to the front of its list, and leaves its last use as it is.
    #[inline]
    pub(super) fn make_newest(&mut self, slot_id: SlotId, state: State) {
        move_to_front(&mut self.pages, &mut self.lists[state as usize], slot_id);
    }

    /// Sets the last use and the write time of a slot that was just written.
    #[inline]
    pub(super) fn record_write(&mut self, slot_id: SlotId, entry: &Entry<'_>) {
        match entry.last_use {
            None => {
                self.use_clock.0 = self.use_clock.0.max(entry.written.time().0.saturating_sub(1));
                let time = self.next_use();
                self.slot_mut(slot_id).set_use(time, UseKind::Shared);
            }
            Some(time) => self.record_remote_use(slot_id, time.max(entry.written.time())),
        }
        self.set_written(slot_id, entry.written);
    }

    /// Records that a client repeated a slot's write.
    pub(super) fn record_repeat(&mut self, slot_id: SlotId, written: WriteTime) {
        // A copy must not make a value that was just put look old.
        if !written.is_copy() && written > self.written(slot_id) {
            self.use_clock = self.use_clock.max(written.time());
            self.storable(written.time());
            self.set_written(slot_id, written);
        }
    }

    #[inline]
    fn set_written(&mut self, slot_id: SlotId, written: WriteTime) {
        let base = self.use_base;
        self.slot_mut(slot_id).set_written(written, base);
    }

    /// A slot's write time, rounded down.
    #[inline]
    pub(super) fn written(&self, slot_id: SlotId) -> WriteTime {
        self.slot(slot_id).written(self.use_base)
    }

    /// Advances the use clock, and returns its time.
    #[inline(always)]
    fn next_use(&mut self) -> UseTime {
        self.use_clock = self.use_clock.next();
        self.storable(self.use_clock)
    }

    fn record_remote_use(&mut self, slot_id: SlotId, time: UseTime) {
        self.use_clock = self.use_clock.max(time);
        self.set_use(slot_id, time, UseKind::Unsorted);
    }

    #[inline]
    pub(super) fn last_use(&self, slot_id: SlotId) -> UseTime {
        self.slot(slot_id).last_use(self.use_base)
    }

    #[inline(always)]
    pub(super) fn set_use(&mut self, slot_id: SlotId, time: UseTime, kind: UseKind) {
        let time = self.storable(time);
        self.slot_mut(slot_id).set_use(time, kind);
    }

    /// The time that a slot stores for a use.
    #[inline(always)]
    fn storable(&mut self, time: UseTime) -> UseTime {
        if time.0.wrapping_sub(self.use_base.0) < USE_RANGE && self.slots_to_rebase == 0 {
            return time;
        }
        self.bring_into_range(time)
    }

    /// Advances the base if a time is too late for it, and lets some more slots follow.
    ///
    /// Entries that were idle for 500 million uses then share one time. They keep their order on this node.
    #[cold]
    fn bring_into_range(&mut self, time: UseTime) -> UseTime {
        let offset = time.0.saturating_sub(self.use_base.0);
        if offset >= USE_RANGE {
            if self.slots_to_rebase == 0 && offset < USE_RANGE + USE_BASE_STEP {
                self.use_base.0 += USE_BASE_STEP;
                self.slots_to_rebase = self.len;
            } else {
                // The node was idle for a whole step, so it has no slack left.
                let base = time.0 - (USE_RANGE - USE_BASE_STEP);
                self.rebase_slots(0..self.len, UseTime(base - base % WRITTEN_STEP));
            }
        }

        // From the end, because a slot only ever moves to a lower index.
        let end = self.slots_to_rebase.min(self.len);
        self.rebase_slots(end.saturating_sub(REBASED_SLOTS_MAX)..end, self.use_base);
        time.max(self.use_base)
    }

    fn rebase_slots(&mut self, slot_ids: Range<SlotId>, new_base: UseTime) {
        let base = std::mem::replace(&mut self.use_base, new_base);
        self.slots_to_rebase = slot_ids.start;
        for slot_id in slot_ids {
            self.slot_mut(slot_id).rebase_use(base, new_base);
        }
    }

    /// Turns a live entry into the newest ghost and frees its value. Returns false, and changes nothing, if the ghost
    /// cannot be allocated.
    pub(super) fn replace_with_ghost(&mut self, slot_id: SlotId) -> bool {
        let state = self.state(slot_id);
        self.unlink(slot_id);

        let before = self.slot(slot_id).payload_bytes();
        let is_marker = self.shrink_to_marker(slot_id);
        let after = self.slot(slot_id).payload_bytes();
        self.account_payload(before, after);

        self.link(slot_id, if is_marker { State::Evicted } else { state }, false);
        is_marker
    }

    /// The entry that was used least recently, or the oldest marker of a kind.
    #[inline]
    pub(super) const fn oldest(&self, state: State) -> Option<SlotId> {
        match self.lists[state as usize].oldest {
            NONE => None,
            slot_id => Some(slot_id),
        }
    }

    /// The slots of a list, the least recently used first.
    #[inline]
    pub(super) fn oldest_first(&self, state: State) -> impl Iterator<Item = SlotId> {
        std::iter::successors(self.oldest(state), |&slot_id| self.next_newer(slot_id))
    }

    /// The slots of a list, the most recently used first.
    pub(super) fn newest_first(&self, state: State) -> impl Iterator<Item = SlotId> {
        let newest = Some(self.lists[state as usize].newest).filter(|&slot_id| slot_id != NONE);
        std::iter::successors(newest, |&slot_id| self.next_older(slot_id))
    }

    /// The next more recently used slot after `slot_id`.
    pub(super) fn next_newer(&self, slot_id: SlotId) -> Option<SlotId> {
        match self.slot(slot_id).newer {
            NONE => None,
            newer => Some(newer),
        }
    }

    /// The live entry at the front of the list.
    #[inline]
    pub(super) fn newest(&self) -> Option<SlotId> {
        Some(self.lists[State::Live as usize].newest).filter(|&slot_id| slot_id != NONE)
    }

    /// The next less recently used slot after `slot_id`.
    #[inline]
    pub(super) fn next_older(&self, slot_id: SlotId) -> Option<SlotId> {
        Some(self.slot(slot_id).older).filter(|&older| older != NONE)
    }

    /// Puts a slot between two neighbours in a list. `NONE` stands for an end.
    #[inline(always)]
    pub(super) fn attach(&mut self, slot_id: SlotId, state: State, newer: SlotId, older: SlotId) {
        match newer {
            NONE => self.lists[state as usize].newest = slot_id,
            newer => self.slot_mut(newer).older = slot_id,
        }
        match older {
            NONE => self.lists[state as usize].oldest = slot_id,
            older => self.slot_mut(older).newer = slot_id,
        }

        let slot = self.slot_mut(slot_id);
        slot.newer = newer;
        slot.older = older;
    }

    /// Joins a slot's neighbours. The counts of the list stay as they are.
    #[inline(always)]
    pub(super) fn detach(&mut self, slot_id: SlotId, state: State) {
        let newer = self.slot(slot_id).newer;
        let older = self.slot(slot_id).older;

        match newer {
            NONE => self.lists[state as usize].newest = older,
            newer => self.slot_mut(newer).older = older,
        }
        match older {
            NONE => self.lists[state as usize].oldest = newer,
            older => self.slot_mut(older).newer = newer,
        }
    }

    /// Adds a slot to a list, and to the byte counts.
    pub(super) fn link(&mut self, slot_id: SlotId, state: State, as_oldest: bool) {
        let list = &mut self.lists[state as usize];
        list.len += 1;
        let (newer, older) = if as_oldest {
            (list.oldest, NONE)
        } else {
            (NONE, list.newest)
        };
        self.attach(slot_id, state, newer, older);

        let slot = self.slot(slot_id);
        let is_plain = slot.is_plain();
        let bytes = slot.payload_lengths();
        if state == State::Live {
            self.live_bytes.key += bytes.key;
            self.live_bytes.value += bytes.value;
        }

        if !is_plain {
            self.link_marker_or_expiry(slot_id, state);
        }
    }

    /// The extra bookkeeping of `link` for a marker or a live entry with a TTL.
    pub(super) fn link_marker_or_expiry(&mut self, slot_id: SlotId, state: State) {
        if state != State::Live {
            self.marker_bytes += self.bytes_of(slot_id);
        } else if let Some(expires_at_ms) = self.slot(slot_id).expires_at_ms() {
            let before = self.expiry.bytes();
            self.expiry.insert(expires_at_ms, slot_id);
            self.account(before, self.expiry.bytes());
        }
    }

    pub(super) fn unlink(&mut self, slot_id: SlotId) {
        let slot = self.slot(slot_id);
        let is_plain = slot.is_plain();
        let state = slot.state();
        let bytes = slot.payload_lengths();
        if state == State::Live {
            self.live_bytes.key -= bytes.key;
            self.live_bytes.value -= bytes.value;
        }

        self.detach(slot_id, state);
        self.lists[state as usize].len -= 1;
        if !is_plain {
            self.unlink_marker_or_expiry(slot_id, state);
        }
    }

    pub(super) fn unlink_marker_or_expiry(&mut self, slot_id: SlotId, state: State) {
        if state != State::Live {
            self.marker_bytes -= self.bytes_of(slot_id);
        } else if let Some(expires_at_ms) = self.slot(slot_id).expires_at_ms() {
            let before = self.expiry.bytes();
            self.expiry.remove(expires_at_ms, slot_id);
            self.account(before, self.expiry.bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::version_vector::Incarnation;
    use crate::protocol::{Peer, Request};
    use crate::storage::Node;
    use dcc_model::key::Key;
    use dcc_model::value::Value;
    use dcc_model::version::Timestamp;
    use dcc_model::write::Write;

    #[test]
    fn slots_follow_a_new_base_time_a_few_at_each_use() {
        let incarnation = Incarnation::new(1, 0);
        let mut node = Node::new(Peer { node: 0, incarnation }, 8 << 20, 1);
        node.hold(0, &[], false, true);
        node.account(0);
        for number in 0..3 * REBASED_SLOTS_MAX {
            let name = number.to_string();
            let value = Value::new(b"value").expect("valid");
            let write = Write::put(Key::stored(name.as_bytes()), Timestamp::default(), value);
            node.handle(&Request::Write { write, force: false }).expect("stored");
        }

        // The stored times wrap around twice. With a single use in a step, the next must finish all slots.
        let rounds: [&[u32]; 4] = [&[2, 1, 0], &[2, 1, 0], &[2], &[0]];
        let memory = &mut node.memory;
        for batches_left in rounds.repeat(3) {
            memory.use_clock = UseTime(memory.use_base.0 + USE_RANGE);
            for batches in batches_left {
                memory.promote(0);
                assert_eq!(memory.slots_to_rebase, batches * REBASED_SLOTS_MAX);
                assert_eq!(memory.last_use(0), memory.use_clock);
                assert!((1..memory.len).all(|idle| memory.last_use(idle) == memory.use_base));
            }
        }
    }
}
