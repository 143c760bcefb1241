//! A node's storage: a bounded LRU of entries and markers. The caller decides which ones to evict.
//! ```text
//!            hash of the key                         slots: 48 bytes each, in pages, without holes
//!                  |                                 +-----+-----+-----+-----+
//!   partition ->  table ---- slot index ---------->  |     |     |     |     |
//!                                                    +--|--+-----+-----+-----+
//!   live     newest <-> .. <-> oldest                   v
//!   removed  newest <-> .. <-> oldest              [ key | TTL, if it has one | value ]
//!   evicted  newest <-> .. <-> oldest
//!   expiry   earliest  ..  latest                  the live entries with a TTL
//! ```
//! Invariant: `bytes_used` is the exact size of keys, values, slots, tables and version vectors; and the hash tables,
//! lists and slots are consistent with each other (`check`).
//!
//! The LRU order is exact: every use moves its entry, with no sampling and no second chance.

use super::expiry::Expiry;
use super::payload::Payload;
use super::slot::{self, At, Entry, NONE, SLOT_BYTES, ShortDot, Slot, State, UseKind};
use super::store::{PAGE, Slots, Store, Table};
use crate::protocol::item::Held;
use crate::protocol::recency::UseTime;
use dcc_core::model::hash::KeyHash;
use dcc_core::model::ids::PartitionId;
use dcc_core::model::key::Key;
use dcc_core::model::version::Version;

/// The list of pages grows by `1 / PAGES_GROWTH` of its length.
const PAGES_GROWTH: usize = 8;
/// The bytes of a page: its slots, their allocation overhead, and its share of the list of pages.
pub(super) const PAGE_BYTES: usize = PAGE * SLOT_BYTES + 16 + size_of::<Slots>() + size_of::<Slots>() / PAGES_GROWTH;

/// A doubly linked list through the slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct List {
    pub(super) newest: u32,
    pub(super) oldest: u32,
    pub(super) len: u32,
}

impl List {
    pub(super) const EMPTY: Self = Self {
        newest: NONE,
        oldest: NONE,
        len: 0,
    };
}

/// The slots, the LRU lists and the byte accounting.
pub(super) struct Memory {
    pub(super) pages: Vec<Slots>,
    pub(super) store: Store,
    pub(super) len: u32,
    pub(super) lists: [List; 3],
    pub(super) expiry: Expiry,
    pub(super) bytes_used: usize,
    /// Bytes of keys and values, including those of markers.
    pub(super) payload_bytes: usize,
    /// Bytes of live entries: their keys, and their values with TTLs.
    pub(super) live_bytes: [usize; 2],
    pub(super) marker_bytes: usize,
    /// The latest time passed to `tell_time`, in milliseconds since 1970; 0 before the first call.
    pub(super) now_ms: u64,
    /// No entry was used after this time.
    pub(super) use_clock: UseTime,
    /// Slots count their last use from this time.
    pub(super) use_base: UseTime,
}

impl Memory {
    pub(super) fn new(bytes_fixed: usize, bytes_max: usize) -> Self {
        Self {
            pages: Vec::new(),
            store: Store::new(bytes_max),
            len: 0,
            lists: [List::EMPTY; 3],
            expiry: Expiry::new(),
            bytes_used: bytes_fixed,
            payload_bytes: 0,
            live_bytes: [0; 2],
            marker_bytes: 0,
            now_ms: 0,
            use_clock: UseTime::MIN,
            use_base: UseTime::MIN,
        }
    }

    /// Advances the time. An earlier time is ignored.
    #[inline]
    pub(super) fn tell_time(&mut self, now_ms: u64) {
        if now_ms > self.now_ms {
            self.now_ms = now_ms;
        }
    }

    #[inline]
    pub(super) const fn now_ms(&self) -> u64 {
        self.now_ms
    }

    #[inline]
    pub(super) const fn bytes_used(&self) -> usize {
        self.bytes_used
    }

    pub(super) const fn marker_bytes(&self) -> usize {
        self.marker_bytes
    }

    /// Bytes of the keys of live entries, and of their values.
    pub(super) const fn live_bytes(&self) -> [usize; 2] {
        self.live_bytes
    }

    pub(super) const fn count(&self, state: State) -> usize {
        self.lists[state as usize].len as usize
    }

    #[inline]
    pub(super) const fn account_payload(&mut self, before: usize, after: usize) {
        self.payload_bytes = self.payload_bytes + after - before;
        self.account(before, after);
    }

    /// The bytes used by everything but entries and markers, such as version vectors and hash tables.
    pub(super) fn bytes_beside_entries(&self) -> usize {
        self.bytes_used - self.payload_bytes - self.pages.len() * PAGE_BYTES - self.expiry.bytes()
    }

    /// Updates `bytes_used` for an allocation whose size changed from `before` to `after`.
    #[inline]
    pub(super) const fn account(&mut self, before: usize, after: usize) {
        self.bytes_used = self.bytes_used + after - before;
    }

    /// The most that one more entry can add to its table, the pages and the expiry index. Excludes its payload.
    #[inline]
    pub(super) fn growth_bytes(&self, table: &Table, expires: bool) -> usize {
        let page = if self.len as usize == self.pages.len() * PAGE {
            PAGE_BYTES
        } else {
            0
        };
        let table = if table.len() == table.capacity() {
            table.allocation_size() + 64
        } else {
            0
        };
        page + table + self.expiry_growth_bytes(expires)
    }

    /// The bytes that an entry adds to the expiry index, if it expires.
    #[inline]
    pub(super) fn expiry_growth_bytes(&self, expires: bool) -> usize {
        if expires { self.expiry.growth_bytes() } else { 0 }
    }

    /// The live entry with the earliest expiry time, if it has expired.
    #[inline]
    pub(super) fn first_ended(&self, now_ms: u64) -> Option<At> {
        self.expiry.first_ended(now_ms)
    }

    /// Entries that have expired but are still stored.
    pub(super) fn ended(&self, now_ms: u64) -> impl Iterator<Item = At> {
        self.expiry.ended(now_ms)
    }

    /// Inserts a new key at the front of its list. A repaired marker goes to the end. Its memory must be reserved.
    pub(super) fn insert(&mut self, table: &mut Table, partition: PartitionId, entry: Entry<'_>) -> bool {
        let at = self.len;
        if (at as usize == self.pages.len() * PAGE && !self.add_page()) || !self.make_room_in(table) {
            return false;
        }
        let (parts, label) = slot::parts(partition, &entry);
        let Some(bytes) = self.take_reserved() else {
            return false;
        };
        self.len += 1;
        // Safety: it was reserved for this entry.
        #[expect(unsafe_code, reason = "memory that is filled once")]
        let payload = unsafe { Payload::fill(bytes, &parts, label) };
        if !payload.is_large() {
            self.set_owner(bytes, at);
        }
        let slot = Slot::new(&entry, payload);
        let state = slot.state();
        self.account_payload(0, slot.payload_bytes());
        *self.slot_mut(at) = slot;
        self.note_write(at, &entry);
        self.link(at, state, state != State::Live && entry.last_use.is_some());
        self.enter(table, entry.key.hash(), at);
        true
    }

    #[cold]
    fn add_page(&mut self) -> bool {
        if !self.reserve_in_pages() {
            return false;
        }
        let Some(slots) = self.store.take_page() else {
            return false;
        };
        self.pages.push(slots);
        self.bytes_used += PAGE_BYTES;
        true
    }

    /// Reserves capacity for one more page in the list of pages.
    pub(super) fn reserve_in_pages(&mut self) -> bool {
        let more = 1 + self.pages.len() / PAGES_GROWTH;
        self.pages.len() < self.pages.capacity() || self.pages.try_reserve_exact(more).is_ok()
    }

    #[inline]
    pub(super) const fn len(&self) -> u32 {
        self.len
    }

    #[inline]
    pub(super) const fn pages_len(&self) -> usize {
        self.pages.len()
    }

    pub(super) fn store_and_pages(&mut self) -> (&mut Store, &mut [Slots]) {
        (&mut self.store, &mut self.pages)
    }

    /// Overwrites a slot with a newer version of its key. The caller has checked that it fits, and reserved memory.
    pub(super) fn replace(&mut self, at: At, partition: PartitionId, entry: Entry<'_>) {
        self.unlink(at);
        let before = self.slot(at).payload_bytes();
        let (parts, label) = slot::parts(partition, &entry);
        self.refill(at, &parts, label);
        let slot = self.slot_mut(at);
        slot.rewrite(&entry);
        let after = slot.payload_bytes();
        let state = slot.state();
        self.account_payload(before, after);
        self.note_write(at, &entry);
        self.link(at, state, false);
    }

    /// Removes an entry. `close_gap` then moves the last slot into the hole, so every `At` except `at` and the last one
    /// stays valid.
    pub(super) fn remove(&mut self, table: &mut Table, at: At) {
        self.unlink(at);
        self.leave(table, at);
        self.account_payload(self.slot(at).payload_bytes(), 0);
        self.release(at);
        self.shrink(table);
    }

    /// Fills the hole at `at` with the last slot, whose partition's table is given by `table_of`.
    pub(super) fn close_gap<'t>(&mut self, at: At, table_of: impl FnOnce(PartitionId) -> &'t mut Table) {
        let last = self.len - 1;
        if at != last {
            let moved = std::mem::replace(self.slot_mut(last), Slot::VACANT);
            let hash = KeyHash::of(moved.key());
            let partition = moved.partition();
            let state = moved.state();
            let expires_at_ms = moved.expires_at_ms();
            let newer = moved.newer;
            let older = moved.older;
            if let Some((bytes, false)) = moved.payload().memory() {
                self.set_owner(bytes, at);
            }
            *self.slot_mut(at) = moved;
            if let Some(expires_at_ms) = expires_at_ms {
                self.expiry.remove(expires_at_ms, last);
                self.expiry.insert(expires_at_ms, at);
            }
            Self::renumber(table_of(partition), hash, last, at);
            self.attach(at, state, newer, older);
        } else {
            *self.slot_mut(last) = Slot::VACANT;
        }
        self.len = last;
        if self.len as usize + PAGE <= self.pages.len() * PAGE {
            if let Some(page) = self.pages.pop() {
                self.store.keep_page(page);
            }
            self.bytes_used -= PAGE_BYTES;
        }
    }

    pub(super) fn set_dot(&mut self, at: At, dot: ShortDot) {
        self.slot_mut(at).set_dot(dot);
    }

    #[inline]
    pub(super) fn state(&self, at: At) -> State {
        self.slot(at).state()
    }

    #[inline]
    pub(super) fn partition(&self, at: At) -> PartitionId {
        self.slot(at).partition()
    }

    #[inline]
    pub(super) fn dot(&self, at: At) -> ShortDot {
        self.slot(at).dot()
    }

    #[inline]
    pub(super) fn version(&self, at: At) -> Version {
        self.slot(at).version()
    }

    #[inline]
    pub(super) fn key(&self, at: At) -> &[u8] {
        self.slot(at).key()
    }

    /// The slot's value or marker, as it is sent to other nodes.
    pub(super) fn held(&self, at: At) -> Held<'_> {
        self.slot(at).held()
    }

    /// The bytes that an entry takes, including its slot.
    #[inline]
    pub(super) fn bytes_of(&self, at: At) -> usize {
        SLOT_BYTES + self.slot(at).payload_bytes()
    }

    #[inline]
    pub(super) fn slot(&self, at: At) -> &Slot {
        &self.pages[at as usize / PAGE][at as usize % PAGE]
    }

    #[inline]
    pub(super) fn slot_mut(&mut self, at: At) -> &mut Slot {
        &mut self.pages[at as usize / PAGE][at as usize % PAGE]
    }

    /// Panics unless lists, slots, tables and byte counts are consistent. `tables` yields each partition's table;
    /// `beside` is the accounted size of everything but entries.
    pub(super) fn check<'t>(&self, tables: impl Iterator<Item = (PartitionId, &'t Table)>, beside: usize) {
        let mut bytes = beside + self.pages.len() * PAGE_BYTES + self.expiry.bytes();
        let mut marker_bytes = 0;
        let mut linked = 0;
        let mut ending = 0;
        let mut live_bytes = [0; 2];
        for state in [State::Live, State::Removed, State::Evicted] {
            let list = self.lists[state as usize];
            let mut at = list.newest;
            let mut newer = NONE;
            let mut len = 0;
            while at != NONE {
                let slot = self.slot(at);
                assert_eq!(
                    (slot.newer, slot.state()),
                    (newer, state),
                    "a slot has the wrong link or state"
                );
                bytes += slot.payload_bytes();
                marker_bytes += if state == State::Live { 0 } else { self.bytes_of(at) };
                if state == State::Live {
                    let next_use = if newer == NONE {
                        self.use_clock
                    } else {
                        self.last_use(newer)
                    };
                    assert!(self.last_use(at) <= next_use, "the LRU list is not sorted by last use");
                    assert!(!slot.has_use_kind(UseKind::Unsorted), "an entry was not merged");
                    live_bytes[0] += slot.key().len();
                    live_bytes[1] += slot.kept_bytes();
                }
                if let Some(expires_at_ms) = slot.expires_at_ms() {
                    assert!(
                        self.expiry.has(expires_at_ms, at),
                        "an entry with a TTL is missing from the expiry index"
                    );
                    ending += 1;
                }
                newer = at;
                at = slot.older;
                len = len + 1;
            }
            assert_eq!((list.oldest, list.len), (newer, len), "a list's end or length is wrong");
            linked += len;
        }
        assert_eq!(linked, self.len, "a slot is in no list");
        self.check_store();
        assert_eq!(ending, self.expiry.len(), "the expiry index has a dangling entry");
        let mut indexed = 0;
        for (partition, table) in tables {
            for &at in table {
                assert_eq!(self.partition(at), partition, "a slot is in another partition's table");
                let key = Key::new(self.key(at)).expect("a key that was stored");
                assert_eq!(self.find(table, key), Some(at), "a lookup does not find the key's slot");
            }
            indexed += table.len();
        }
        assert_eq!(indexed, self.len as usize, "a slot is in no table");
        assert_eq!(
            (bytes, marker_bytes),
            (self.bytes_used, self.marker_bytes),
            "the byte count is wrong"
        );
        assert_eq!(live_bytes, self.live_bytes, "the byte count of live entries is wrong");
        assert_eq!(self.bytes_beside_entries(), beside, "the payload byte count is wrong");
    }
}
