//! The expiry index: a node's entries with a TTL, by expiry time. Expired entries are freed before any is evicted.
//! ```text
//!   (expiry, slot)  (expiry, slot)  (expiry, slot)  ..        earliest first
//! ```
//! Invariant: its accounted size (`bytes`) depends only on its length, and is never less than its real allocation.

use std::collections::BTreeSet;

use super::slot::SlotId;

/// The upper and lower half of the expiry time, and the slot: 12 bytes where a pair of words would take 16.
type ExpiryEntry = [u32; 3];

/// The standard B-tree has 5 to 11 items in a node, and 6 to 12 children below an inner node. A node takes 160 bytes
/// with its allocation, an inner one 96 more: at most 35.2 bytes per item.
const ENTRY_BYTES: usize = 36;
/// The root may hold a single item.
const ROOT_BYTES: usize = 192;

/// The entries that expire, in order of expiry.
#[derive(Default)]
pub(super) struct ExpiryIndex(BTreeSet<ExpiryEntry>);

impl ExpiryIndex {
    pub(super) const fn new() -> Self {
        Self(BTreeSet::new())
    }

    /// The bytes that it counts against the node's memory.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        bytes_for(self.0.len())
    }

    /// The bytes that one more entry adds.
    #[cold]
    pub(super) fn growth_bytes(&self) -> usize {
        bytes_for(self.0.len() + 1) - self.bytes()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn insert(&mut self, expires_at_ms: u64, slot_id: SlotId) {
        let is_new = self.0.insert(expiry_entry(expires_at_ms, slot_id));
        debug_assert!(is_new, "a slot is in the expiry index twice");
    }

    pub(super) fn remove(&mut self, expires_at_ms: u64, slot_id: SlotId) {
        let was_present = self.0.remove(&expiry_entry(expires_at_ms, slot_id));
        debug_assert!(was_present, "a slot with a TTL is missing from the expiry index");
        if self.0.is_empty() {
            // An empty tree keeps its last node.
            self.0 = BTreeSet::new();
        }
    }

    /// The entry with the earliest expiry time, if it has expired.
    #[inline]
    pub(super) fn first_expired(&self, now_ms: u64) -> Option<SlotId> {
        let &[upper, lower, slot_id] = self.0.first()?;
        let expires_at_ms = u64::from(upper) << 32 | u64::from(lower);
        (expires_at_ms <= now_ms).then_some(slot_id)
    }

    /// All expired entries, earliest first.
    pub(super) fn expired(&self, now_ms: u64) -> impl Iterator<Item = SlotId> {
        self.0
            .range(..=expiry_entry(now_ms, SlotId::MAX))
            .map(|&[_, _, slot_id]| slot_id)
    }

    /// Whether the index contains this slot.
    pub(super) fn contains(&self, expires_at_ms: u64, slot_id: SlotId) -> bool {
        self.0.contains(&expiry_entry(expires_at_ms, slot_id))
    }
}

/// The accounted size of an index with this many entries.
pub(super) const fn bytes_for(len: usize) -> usize {
    if len == 0 { 0 } else { ROOT_BYTES + ENTRY_BYTES * len }
}

const fn expiry_entry(expires_at_ms: u64, slot_id: SlotId) -> ExpiryEntry {
    [(expires_at_ms >> 32) as u32, expires_at_ms as u32, slot_id]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_in_order_and_never_early() {
        let mut expiry = ExpiryIndex::new();
        for (expires_at_ms, slot_id) in [(1 << 40, 1), (7, 2), (1 << 33, 3), (7, 4)] {
            expiry.insert(expires_at_ms, slot_id);
        }
        assert_eq!(expiry.expired(6).count(), 0);
        assert_eq!(expiry.expired(7).collect::<Vec<_>>(), [2, 4]);
        let mut order = Vec::new();
        while let Some(slot_id) = expiry.first_expired(1 << 39) {
            order.push(slot_id);
            expiry.remove([1 << 40, 7, 1 << 33, 7][slot_id as usize - 1], slot_id);
        }
        assert_eq!(order, [2, 4, 3]);
        assert_eq!((expiry.len(), expiry.bytes()), (1, bytes_for(1)));
        expiry.remove(1 << 40, 1);
        assert_eq!(expiry.bytes(), 0);
    }
}
