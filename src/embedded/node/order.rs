//! LRU order: doubly linked lists through the slots of a node.
//! ```text
//!   live     newest <-> .. <-> oldest      a use moves an entry to the front; the oldest is evicted first
//!   removed  newest <-> .. <-> oldest      tombstones
//!   evicted  newest <-> .. <-> oldest      ghosts
//! ```
//! Invariant: the order is exact. Every use moves its entry, with no sampling and no second chance.

use super::last_use::Uses;
use super::memory::{Memory, Page};
use super::slot::{At, NONE, State};
use super::store::PAGE;

impl Memory {
    /// Records a use: moves a live entry to the front. False if it was already there.
    #[inline]
    pub(super) fn promote(&mut self, at: At) -> bool {
        self.note_use(at, self.now_ms);
        let front = self.lists[State::Live as usize].newest;
        if front == at {
            return false;
        }
        let slot = self.slot_mut(at);
        let (newer, older) = (slot.newer, slot.older);
        (slot.newer, slot.older) = (NONE, front);
        // It is not at the front, so there is a newer one.
        self.slot_mut(newer).older = older;
        match older {
            NONE => self.lists[State::Live as usize].oldest = newer,
            older => self.slot_mut(older).newer = newer,
        }
        self.slot_mut(front).newer = at;
        self.lists[State::Live as usize].newest = at;
        true
    }

    /// Records a slot's last-use time. Recording the same use again with another time is harmless.
    #[inline]
    pub(super) fn note_use(&mut self, at: At, used_ms: u64) {
        let Page { slots, uses } = &mut self.pages[at as usize / PAGE];
        let slot = &mut slots[at as usize % PAGE];
        match uses.number(used_ms) {
            Some(number) => slot.set_use(number),
            None => self.note_use_far_off(at, used_ms),
        }
    }

    /// Records a last-use time outside the page's range, by re-encoding the times of all the page's slots.
    #[cold]
    pub(super) fn note_use_far_off(&mut self, at: At, used_ms: u64) {
        let (len, first) = (self.len as usize, at as usize / PAGE * PAGE);
        let Page { slots, uses } = &mut self.pages[at as usize / PAGE];
        let slots = &mut slots[..PAGE.min(len - first)];
        let times: [u64; PAGE] = std::array::from_fn(|place| match slots.get(place) {
            Some(slot) if place != at as usize % PAGE => uses.time_ms(slot.last_use()),
            _ => used_ms,
        });
        *uses = Uses::of(&times);
        for (slot, time_ms) in slots.iter_mut().zip(times) {
            slot.set_use(uses.number(time_ms).unwrap_or_default());
        }
    }

    /// A live entry's last use, in milliseconds since 1970; 0 if the node's time was not set then. Accurate to a
    /// second, or to a thousandth of the span of its page's last uses if that is longer.
    pub(super) fn last_use_ms(&self, at: At) -> u64 {
        self.pages[at as usize / PAGE].uses.time_ms(self.slot(at).last_use())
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

    pub(super) fn link(&mut self, at: At, state: State, cold: bool) {
        let list = &mut self.lists[state as usize];
        list.len += 1;
        let (newer, older) = if cold { (list.oldest, NONE) } else { (NONE, list.newest) };
        if cold {
            list.oldest = at;
            if list.newest == NONE {
                list.newest = at;
            }
        } else {
            list.newest = at;
            if list.oldest == NONE {
                list.oldest = at;
            }
        }
        if newer != NONE {
            self.slot_mut(newer).older = at;
        }
        if older != NONE {
            self.slot_mut(older).newer = at;
        }
        let slot = self.slot_mut(at);
        (slot.newer, slot.older) = (newer, older);
        let (is_plain, [key_bytes, kept_bytes]) = (slot.is_plain(), slot.bytes_apart());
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
        let (is_plain, state, newer, older) = (slot.is_plain(), slot.state(), slot.newer, slot.older);
        let [key_bytes, kept_bytes] = slot.bytes_apart();
        if state == State::Live {
            self.live_bytes = [self.live_bytes[0] - key_bytes, self.live_bytes[1] - kept_bytes];
        }
        match newer {
            NONE => self.lists[state as usize].newest = older,
            newer => self.slot_mut(newer).older = older,
        }
        match older {
            NONE => self.lists[state as usize].oldest = newer,
            older => self.slot_mut(older).newer = newer,
        }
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
