//! LRU order: doubly linked lists through the slots of a node.
//! ```text
//!   live     newest <-> .. <-> oldest      a use moves an entry to the front; the oldest is evicted first
//!   removed  newest <-> .. <-> oldest      tombstones
//!   evicted  newest <-> .. <-> oldest      ghosts
//! ```
//! Invariant: the order is exact. Every use moves its entry, with no sampling and no second chance.

use super::memory::Memory;
use super::slot::{At, Entry, NONE, State, USE_OFFSET_MAX, UseKind};
use crate::protocol::recency::UseTime;

impl Memory {
    /// Records a read: moves a live entry to the front.
    #[inline]
    pub(super) fn promote(&mut self, at: At) {
        self.note_use_now(at, UseKind::Read);
        self.move_to_front(at);
    }

    /// Records a use of a live entry on another node, unless a later one is known. `merge_unsorted` must follow.
    pub(super) fn touch(&mut self, at: At, time: UseTime) {
        if self.last_use(at) < time {
            self.note_remote_use(at, time);
            self.move_to_front(at);
        }
    }

    #[inline(always)]
    fn move_to_front(&mut self, at: At) {
        let front = self.lists[State::Live as usize].newest;
        if front == at {
            return;
        }

        let slot = self.slot_mut(at);
        let newer = slot.newer;
        let older = slot.older;
        slot.newer = NONE;
        slot.older = front;
        // It is not at the front, so there is a newer one.
        self.slot_mut(newer).older = older;
        match older {
            NONE => self.lists[State::Live as usize].oldest = newer,
            older => self.slot_mut(older).newer = newer,
        }
        self.slot_mut(front).newer = at;
        self.lists[State::Live as usize].newest = at;
    }

    /// Sets the last use of a slot that was just written.
    #[inline]
    pub(super) fn note_write(&mut self, at: At, entry: &Entry<'_>) {
        match entry.last_use {
            None => self.note_use_now(at, UseKind::Shared),
            Some(time) => self.note_remote_use(at, time),
        }
    }

    #[inline(always)]
    fn note_use_now(&mut self, at: At, kind: UseKind) {
        let now = self.use_clock.next();
        self.use_clock = now;
        self.set_use(at, now, kind);
    }

    fn note_remote_use(&mut self, at: At, time: UseTime) {
        self.use_clock = self.use_clock.max(time);
        self.set_use(at, time, UseKind::Unsorted);
    }

    #[inline]
    pub(super) fn last_use(&self, at: At) -> UseTime {
        UseTime(self.use_base.0 + u64::from(self.slot(at).use_offset()))
    }

    #[inline(always)]
    pub(super) fn set_use(&mut self, at: At, time: UseTime, kind: UseKind) {
        let mut offset = time.0.wrapping_sub(self.use_base.0);
        if offset > u64::from(USE_OFFSET_MAX) {
            offset = self.bring_into_range(time);
        }
        self.slot_mut(at).set_use(offset as u32, kind);
    }

    /// The offset for a time that slots cannot store. A later time advances the base, once in 500 million uses.
    ///
    /// Entries that were idle for that long then share one time. They keep their order on this node.
    #[cold]
    fn bring_into_range(&mut self, time: UseTime) -> u64 {
        if time < self.use_base {
            return 0;
        }

        let offset = u64::from(USE_OFFSET_MAX / 2);
        let advance = time.0 - offset - self.use_base.0;
        for at in 0..self.len {
            self.slot_mut(at).rebase_use(advance);
        }
        self.use_base.0 += advance;
        offset
    }

    /// Turns a live entry into the newest ghost and frees its value. Returns false, and changes nothing, if the ghost
    /// cannot be allocated.
    pub(super) fn forget_value(&mut self, at: At) -> bool {
        let state = self.state(at);
        self.unlink(at);
        let before = self.slot(at).payload_bytes();
        let is_marker = self.shrink_to_marker(at);
        let after = self.slot(at).payload_bytes();
        self.account_payload(before, after);
        self.link(at, if is_marker { State::Evicted } else { state }, false);
        is_marker
    }

    /// The entry that was used least recently, or the oldest marker of a kind.
    #[inline]
    pub(super) const fn oldest(&self, state: State) -> Option<At> {
        match self.lists[state as usize].oldest {
            NONE => None,
            at => Some(at),
        }
    }

    /// The next more recently used slot after `at`.
    pub(super) fn next_newer(&self, at: At) -> Option<At> {
        match self.slot(at).newer {
            NONE => None,
            newer => Some(newer),
        }
    }

    /// The live entry at the front of the list.
    #[inline]
    pub(super) fn newest(&self) -> Option<At> {
        Some(self.lists[State::Live as usize].newest).filter(|&at| at != NONE)
    }

    /// The next less recently used slot after `at`.
    #[inline]
    pub(super) fn next_older(&self, at: At) -> Option<At> {
        Some(self.slot(at).older).filter(|&older| older != NONE)
    }

    /// Puts a slot between two neighbours in a list. `NONE` stands for an end.
    #[inline(always)]
    pub(super) fn attach(&mut self, at: At, state: State, newer: At, older: At) {
        match newer {
            NONE => self.lists[state as usize].newest = at,
            newer => self.slot_mut(newer).older = at,
        }
        match older {
            NONE => self.lists[state as usize].oldest = at,
            older => self.slot_mut(older).newer = at,
        }

        let slot = self.slot_mut(at);
        slot.newer = newer;
        slot.older = older;
    }

    /// Joins a slot's neighbours. The counts of the list stay as they are.
    #[inline(always)]
    pub(super) fn detach(&mut self, at: At, state: State) {
        let newer = self.slot(at).newer;
        let older = self.slot(at).older;

        match newer {
            NONE => self.lists[state as usize].newest = older,
            newer => self.slot_mut(newer).older = older,
        }
        match older {
            NONE => self.lists[state as usize].oldest = newer,
            older => self.slot_mut(older).newer = newer,
        }
    }

    pub(super) fn link(&mut self, at: At, state: State, cold: bool) {
        let list = &mut self.lists[state as usize];
        list.len += 1;
        let (newer, older) = if cold { (list.oldest, NONE) } else { (NONE, list.newest) };
        self.attach(at, state, newer, older);

        let slot = self.slot(at);
        let is_plain = slot.is_plain();
        let [key_bytes, kept_bytes] = slot.bytes_apart();
        if state == State::Live {
            self.live_bytes = [self.live_bytes[0] + key_bytes, self.live_bytes[1] + kept_bytes];
        }
        if !is_plain {
            self.link_more(at, state);
        }
    }

    /// The extra bookkeeping of `link` for a marker or a live entry with a TTL.
    pub(super) fn link_more(&mut self, at: At, state: State) {
        if state != State::Live {
            self.marker_bytes += self.bytes_of(at);
        } else if let Some(expires_at_ms) = self.slot(at).expires_at_ms() {
            let before = self.expiry.bytes();
            self.expiry.insert(expires_at_ms, at);
            self.account(before, self.expiry.bytes());
        }
    }

    pub(super) fn unlink(&mut self, at: At) {
        let slot = self.slot(at);
        let is_plain = slot.is_plain();
        let state = slot.state();
        let [key_bytes, kept_bytes] = slot.bytes_apart();
        if state == State::Live {
            self.live_bytes = [self.live_bytes[0] - key_bytes, self.live_bytes[1] - kept_bytes];
        }
        self.detach(at, state);
        self.lists[state as usize].len -= 1;
        if !is_plain {
            self.unlink_more(at, state);
        }
    }

    pub(super) fn unlink_more(&mut self, at: At, state: State) {
        if state != State::Live {
            self.marker_bytes -= self.bytes_of(at);
        } else if let Some(expires_at_ms) = self.slot(at).expires_at_ms() {
            let before = self.expiry.bytes();
            self.expiry.remove(expires_at_ms, at);
            self.account(before, self.expiry.bytes());
        }
    }
}
