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

use super::allocators::{Allocators, PAGE_SLOTS, SlotPage, Table};
use super::expiry::ExpiryIndex;
use super::slot::{self, Entry, NONE, PayloadBytes, SLOT_BYTES, ShortDot, Slot, SlotId, State, UseKind};
use crate::protocol::item::Content;
use crate::protocol::recency::UseTime;
use dcc_model::hash::KeyHash;
use dcc_model::ids::PartitionId;
use dcc_model::key::Key;
use dcc_model::version::Version;

/// The list of pages grows by `1 / PAGES_GROWTH` of its length.
const PAGES_GROWTH: usize = 8;
/// The bytes of a page: its slots, their allocation overhead, and its share of the list of pages.
pub(super) const PAGE_BYTES: usize =
    PAGE_SLOTS * SLOT_BYTES + 16 + size_of::<SlotPage>() + size_of::<SlotPage>() / PAGES_GROWTH;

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

/// The slot with this index.
#[inline]
pub(super) fn slot_in(pages: &mut [SlotPage], slot_id: SlotId) -> &mut Slot {
    &mut pages[slot_id as usize / PAGE_SLOTS][slot_id as usize % PAGE_SLOTS]
}

/// The slots, the LRU lists and the byte accounting.
pub(super) struct Memory {
    pub(super) pages: Vec<SlotPage>,
    pub(super) allocators: Allocators,
    pub(super) len: u32,
    pub(super) lists: [List; 3],
    pub(super) expiry: ExpiryIndex,
    pub(super) bytes_used: usize,
    /// Bytes of keys and values, including those of markers.
    pub(super) payload_bytes: usize,
    pub(super) live_bytes: PayloadBytes,
    pub(super) marker_bytes: usize,
    /// The latest time passed to `set_time`, in milliseconds since 1970; 0 before the first call.
    pub(super) now_ms: u64,
    /// No entry was used after this time.
    pub(super) use_clock: UseTime,
    /// Slots count their last use from this time.
    pub(super) use_base: UseTime,
    /// Only the slots below this index may store a time before `use_base`.
    pub(super) slots_to_rebase: u32,
    /// The earliest last use that a read has replaced, since the runtime last took this.
    pub(super) promoted_from: UseTime,
}

impl Memory {
    pub(super) fn new(bytes_fixed: usize, bytes_max: usize) -> Self {
        Self {
            pages: Vec::new(),
            allocators: Allocators::new(bytes_max),
            len: 0,
            lists: [List::EMPTY; 3],
            expiry: ExpiryIndex::new(),
            bytes_used: bytes_fixed,
            payload_bytes: 0,
            live_bytes: PayloadBytes::default(),
            marker_bytes: 0,
            now_ms: 0,
            use_clock: UseTime::MIN,
            use_base: UseTime::MIN,
            slots_to_rebase: 0,
            promoted_from: UseTime::MAX,
        }
    }

    /// Advances the time. An earlier time is ignored.
    #[inline]
    pub(super) fn set_time(&mut self, now_ms: u64) {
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

    pub(super) const fn count(&self, state: State) -> usize {
        self.lists[state as usize].len as usize
    }

    #[inline]
    pub(super) const fn account_payload(&mut self, before: usize, after: usize) {
        self.payload_bytes = self.payload_bytes + after - before;
        self.account(before, after);
    }

    /// The bytes used by everything but entries and markers, such as version vectors and hash tables.
    pub(super) fn metadata_bytes(&self) -> usize {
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
        let needs_page = self.len as usize == self.pages.len() * PAGE_SLOTS;
        let page_bytes = if needs_page { PAGE_BYTES } else { 0 };

        let is_table_full = table.len() == table.capacity();
        let table_bytes = if is_table_full { table.allocation_size() + 64 } else { 0 };

        page_bytes + table_bytes + self.expiry_growth_bytes(expires)
    }

    /// The bytes that an entry adds to the expiry index, if it expires.
    #[inline]
    pub(super) fn expiry_growth_bytes(&self, expires: bool) -> usize {
        if expires { self.expiry.growth_bytes() } else { 0 }
    }

    /// The live entry with the earliest expiry time, if it has expired.
    #[inline]
    pub(super) fn first_expired(&self, now_ms: u64) -> Option<SlotId> {
        self.expiry.first_expired(now_ms)
    }

    /// Entries that have expired but are still stored.
    pub(super) fn expired(&self, now_ms: u64) -> impl Iterator<Item = SlotId> {
        self.expiry.expired(now_ms)
    }

    /// Inserts a new key at the front of its list. A repaired marker goes to the end. Its memory must be reserved.
    pub(super) fn insert(&mut self, table: &mut Table, partition: PartitionId, entry: Entry<'_>) -> bool {
        let slot_id = self.len;
        let needs_page = slot_id as usize == self.pages.len() * PAGE_SLOTS;
        if (needs_page && !self.add_page()) || !self.make_room_in(table) {
            return false;
        }

        let (parts, label) = slot::parts(partition, &entry);
        let Some(payload) = self.fill_reserved(slot_id, &parts, label) else {
            return false;
        };
        self.len += 1;

        let slot = Slot::new(&entry, payload);
        let state = slot.state();
        self.account_payload(0, slot.payload_bytes());
        *self.slot_mut(slot_id) = slot;

        self.record_write(slot_id, &entry);
        let is_repaired_marker = state != State::Live && entry.last_use.is_some();
        self.link(slot_id, state, is_repaired_marker);
        self.add_to_table(table, entry.key.hash(), slot_id);
        true
    }

    #[cold]
    fn add_page(&mut self) -> bool {
        if !self.reserve_in_pages() {
            return false;
        }
        let Some(slots) = self.allocators.take_page() else {
            return false;
        };

        self.pages.push(slots);
        self.bytes_used += PAGE_BYTES;
        true
    }

    /// Reserves capacity for one more page in the list of pages.
    pub(super) fn reserve_in_pages(&mut self) -> bool {
        let additional = 1 + self.pages.len() / PAGES_GROWTH;
        self.pages.len() < self.pages.capacity() || self.pages.try_reserve_exact(additional).is_ok()
    }

    #[inline]
    pub(super) const fn len(&self) -> u32 {
        self.len
    }

    /// Overwrites a slot with a newer version of its key. The caller has checked that it fits, and reserved memory.
    pub(super) fn replace(&mut self, slot_id: SlotId, partition: PartitionId, entry: Entry<'_>) {
        self.unlink(slot_id);
        let before = self.slot(slot_id).payload_bytes();
        let (parts, label) = slot::parts(partition, &entry);
        self.refill(slot_id, &parts, label);

        let slot = self.slot_mut(slot_id);
        slot.rewrite(&entry);
        let after = slot.payload_bytes();
        let state = slot.state();
        self.account_payload(before, after);

        self.record_write(slot_id, &entry);
        self.link(slot_id, state, false);
    }

    /// Removes an entry. `close_gap` then moves the last slot into the hole, so every `SlotId` except `slot_id` and the
    /// last one stays valid.
    pub(super) fn remove(&mut self, table: &mut Table, hash: KeyHash, slot_id: SlotId) {
        self.unlink(slot_id);
        Self::remove_from_table(table, hash, slot_id);
        self.account_payload(self.slot(slot_id).payload_bytes(), 0);
        self.release(slot_id);
        self.shrink_table(table);
    }

    /// Fills the hole at `slot_id` with the last slot, whose partition's table is given by `table_of`.
    pub(super) fn close_gap<'t>(&mut self, slot_id: SlotId, table_of: impl FnOnce(PartitionId) -> &'t mut Table) {
        let last = self.len - 1;
        if slot_id != last {
            let moved = std::mem::replace(self.slot_mut(last), Slot::VACANT);
            let hash = KeyHash::of(moved.key());
            let partition = moved.partition();
            let state = moved.state();
            let expires_at_ms = moved.expires_at_ms();
            let newer = moved.newer;
            let older = moved.older;

            *self.slot_mut(slot_id) = moved;
            self.update_block_owner(slot_id);

            if let Some(expires_at_ms) = expires_at_ms {
                self.expiry.remove(expires_at_ms, last);
                self.expiry.insert(expires_at_ms, slot_id);
            }
            Self::renumber(table_of(partition), hash, last, slot_id);
            self.attach(slot_id, state, newer, older);
        } else {
            *self.slot_mut(last) = Slot::VACANT;
        }

        self.len = last;
        if self.len as usize + PAGE_SLOTS <= self.pages.len() * PAGE_SLOTS {
            if let Some(page) = self.pages.pop() {
                // Safety: `add_page` took the page from these allocators.
                #[expect(unsafe_code, reason = "the page goes back to its heap")]
                unsafe {
                    self.allocators.recycle_page(page);
                }
            }
            self.bytes_used -= PAGE_BYTES;
        }
    }

    pub(super) fn set_dot(&mut self, slot_id: SlotId, dot: ShortDot) {
        self.slot_mut(slot_id).set_dot(dot);
    }

    #[inline]
    pub(super) fn state(&self, slot_id: SlotId) -> State {
        self.slot(slot_id).state()
    }

    #[inline]
    pub(super) fn partition(&self, slot_id: SlotId) -> PartitionId {
        self.slot(slot_id).partition()
    }

    #[inline]
    pub(super) fn dot(&self, slot_id: SlotId) -> ShortDot {
        self.slot(slot_id).dot()
    }

    #[inline]
    pub(super) fn version(&self, slot_id: SlotId) -> Version {
        self.slot(slot_id).version()
    }

    #[inline]
    pub(super) fn key(&self, slot_id: SlotId) -> &[u8] {
        self.slot(slot_id).key()
    }

    /// The slot's value or marker, as it is sent to other nodes.
    pub(super) fn content(&self, slot_id: SlotId) -> Content<'_> {
        self.slot(slot_id).content()
    }

    /// The bytes that an entry takes, including its slot.
    #[inline]
    pub(super) fn bytes_of(&self, slot_id: SlotId) -> usize {
        SLOT_BYTES + self.slot(slot_id).payload_bytes()
    }

    #[inline]
    pub(super) fn slot(&self, slot_id: SlotId) -> &Slot {
        &self.pages[slot_id as usize / PAGE_SLOTS][slot_id as usize % PAGE_SLOTS]
    }

    #[inline]
    pub(super) fn slot_mut(&mut self, slot_id: SlotId) -> &mut Slot {
        slot_in(&mut self.pages, slot_id)
    }

    /// Panics unless lists, slots, tables and byte counts are consistent. `tables` yields each partition's table;
    /// `metadata_bytes` is the accounted size of everything but entries.
    pub(super) fn check<'t>(&self, tables: impl Iterator<Item = (PartitionId, &'t Table)>, metadata_bytes: usize) {
        let mut bytes = metadata_bytes + self.pages.len() * PAGE_BYTES + self.expiry.bytes();
        let mut marker_bytes = 0;
        let mut linked = 0;
        let mut expiring = 0;
        let mut live_bytes = PayloadBytes::default();

        for state in [State::Live, State::Removed, State::Evicted] {
            let list = self.lists[state as usize];
            let mut slot_id = list.newest;
            let mut newer = NONE;
            let mut len = 0;

            while slot_id != NONE {
                let slot = self.slot(slot_id);
                assert_eq!(
                    (slot.newer, slot.state()),
                    (newer, state),
                    "a slot has the wrong link or state"
                );
                bytes += slot.payload_bytes();
                marker_bytes += if state == State::Live {
                    0
                } else {
                    self.bytes_of(slot_id)
                };

                if state == State::Live {
                    let next_use = if newer == NONE {
                        self.use_clock
                    } else {
                        self.last_use(newer)
                    };
                    assert!(
                        self.last_use(slot_id) <= next_use,
                        "the LRU list is not sorted by last use"
                    );
                    assert!(!slot.has_use_kind(UseKind::Unsorted), "an entry was not merged");
                    live_bytes.key += slot.key().len();
                    live_bytes.value += slot.ttl_and_value_bytes();
                }

                if let Some(expires_at_ms) = slot.expires_at_ms() {
                    assert!(
                        self.expiry.contains(expires_at_ms, slot_id),
                        "an entry with a TTL is missing from the expiry index"
                    );
                    expiring += 1;
                }

                newer = slot_id;
                slot_id = slot.older;
                len += 1;
            }
            assert_eq!((list.oldest, list.len), (newer, len), "a list's end or length is wrong");
            linked += len;
        }

        assert_eq!(linked, self.len, "a slot is in no list");
        self.check_blocks();
        assert_eq!(expiring, self.expiry.len(), "the expiry index has a dangling entry");

        self.check_tables(tables);

        assert_eq!(
            (bytes, marker_bytes),
            (self.bytes_used, self.marker_bytes),
            "the byte count is wrong"
        );
        assert_eq!(live_bytes, self.live_bytes, "the byte count of live entries is wrong");
        assert_eq!(self.metadata_bytes(), metadata_bytes, "the payload byte count is wrong");
    }

    fn check_tables<'t>(&self, tables: impl Iterator<Item = (PartitionId, &'t Table)>) {
        let mut indexed = 0;
        for (partition, table) in tables {
            for &slot_id in table {
                assert_eq!(
                    self.partition(slot_id),
                    partition,
                    "a slot is in another partition's table"
                );
                let key = Key::new(self.key(slot_id)).expect("a key that was stored");
                assert_eq!(
                    self.find(table, key),
                    Some(slot_id),
                    "a lookup does not find the key's slot"
                );
            }
            indexed += table.len();
        }
        assert_eq!(indexed, self.len as usize, "a slot is in no table");
    }
}
