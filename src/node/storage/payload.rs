//! A slot's payload: one allocation with the key, the value and an optional TTL.
//! ```text
//!   small   [ key | TTL | value ]           a block of the node's heap, which may move
//!   large   [ counts | key | TTL | value ]  a block of its large-value heap: a reader takes a reference, copies later
//!           14 bytes here: pointer, the key's length, a small payload's length, and the label
//! ```
//! Invariant: it takes 14 bytes in the slot. A slice plus key length and label would take 24, so that 4 % fewer entries
//! would fit, and a reference-counted slice would take another 16.
//!
//! It does not free itself: the node owns the memory and frees it (`Memory::release`).

use std::ptr::NonNull;

use dcc_core::system::prefetch::{LINE_BYTES, prefetch};
use dcc_core::system::shared::{HEAD_BYTES, LargeValueHeap};
use dcc_core::values::borrowed::SharedValue;
use dcc_model::key::KEY_BYTES_MAX;
use dcc_model::lifetime::{LIFETIME_BYTES, Lifetime};
use dcc_model::value::{Form, Value};

/// From this size of key plus value, a reader takes a counted reference instead of copying under the node's lock.
pub(super) const SHARED_FROM_BYTES: usize = 16 * 1024;

/// Beyond this, the processor has noticed that a copy reads in sequence.
const PREFETCHED_BYTES_MAX: usize = 1024;

const KEY_BITS: u32 = 17;
const KEY_MASK: u32 = (1 << KEY_BITS) - 1;
const _: () = assert!(KEY_BYTES_MAX <= KEY_MASK as usize);

/// The heap's overhead for each block: a header. Blocks are also rounded up to 16 bytes.
const ALLOCATION_BYTES: usize = dcc_core::system::heap::HEADER_BYTES;
const _: () = assert!(SHARED_FROM_BYTES <= dcc_core::system::heap::MOVING_BYTES_MAX);

/// The stored form of a TTL.
pub(super) type LifetimeBytes = [u8; LIFETIME_BYTES];

/// The address of a payload's memory. It owns nothing, so every function that follows it is unsafe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Block {
    pub(super) bytes: NonNull<u8>,
    /// It is in the large-value heap.
    pub(super) is_large: bool,
}

impl Block {
    #[inline]
    pub(super) const fn small(bytes: NonNull<u8>) -> Self {
        Self { bytes, is_large: false }
    }

    #[inline]
    pub(super) const fn large(bytes: NonNull<u8>) -> Self {
        Self { bytes, is_large: true }
    }
}

/// The contents of a payload.
#[derive(Clone, Copy)]
pub(super) struct Parts<'a> {
    pub(super) key: &'a [u8],
    pub(super) lifetime: Option<LifetimeBytes>,
    pub(super) value: &'a [u8],
}

impl<'a> Parts<'a> {
    #[inline(always)]
    pub(super) fn new(key: &'a [u8], lifetime: Lifetime, value: &'a [u8]) -> Self {
        let lifetime = (!lifetime.is_none()).then(|| lifetime.to_bytes());
        Self { key, lifetime, value }
    }

    /// The total length in bytes.
    #[inline]
    pub(super) const fn len(&self) -> usize {
        self.key.len() + self.value.len() + if self.lifetime.is_some() { LIFETIME_BYTES } else { 0 }
    }

    /// Whether the payload belongs in the large-value heap.
    #[inline]
    pub(super) const fn is_large(&self) -> bool {
        self.len() >= SHARED_FROM_BYTES
    }
}

/// A key, a value, an optional TTL, and a label for the slot's own use.
#[repr(C, packed(2))]
pub(super) struct Payload {
    bytes: NonNull<u8>,
    /// The key's length in the low bits. Above it, the total length, capped at [`SHARED_FROM_BYTES`].
    lengths: u32,
    label: u16,
}

// Safety: a payload's bytes are owned by its node (small), or shared immutably (large).
#[expect(unsafe_code, reason = "the bytes are owned or immutable")]
unsafe impl Send for Payload {}

// Safety: its memory is written only through a mutable reference.
#[expect(unsafe_code, reason = "threads read a node in parallel")]
unsafe impl Sync for Payload {}

impl Payload {
    /// No key, no value, no memory.
    pub(super) const EMPTY: Self = Self {
        bytes: NonNull::dangling(),
        lengths: 0,
        label: 0,
    };

    /// Copies the key, TTL and value into a block of the node.
    ///
    /// # Safety
    /// `bytes` must have room for them, and nothing else may reference that memory. A large payload's block must come
    /// from the large-value heap, with exactly its length. The block must stay allocated while the payload is used.
    #[expect(unsafe_code, reason = "memory that is filled once")]
    #[inline]
    pub(super) unsafe fn fill(bytes: NonNull<u8>, parts: &Parts<'_>, label: u16) -> Self {
        // Safety: guaranteed by the caller. The source came with a request, so it does not overlap the block.
        unsafe {
            let start = bytes.as_ptr();
            std::ptr::copy_nonoverlapping(parts.key.as_ptr(), start, parts.key.len());
            let mut offset = parts.key.len();
            if let Some(lifetime) = &parts.lifetime {
                std::ptr::copy_nonoverlapping(lifetime.as_ptr(), start.add(offset), LIFETIME_BYTES);
                offset += LIFETIME_BYTES;
            }
            std::ptr::copy_nonoverlapping(parts.value.as_ptr(), start.add(offset), parts.value.len());
        }

        let capped_len = parts.len().min(SHARED_FROM_BYTES) as u32;
        let payload = Self {
            bytes,
            lengths: parts.key.len() as u32 | capped_len << KEY_BITS,
            label,
        };
        debug_assert_eq!(payload.len(), parts.len(), "the block was reserved for another entry");
        payload
    }

    /// Its block, unless it is empty.
    #[inline]
    pub(super) fn block(&self) -> Option<Block> {
        let bytes = self.bytes;
        let is_large = self.is_large();
        (bytes != NonNull::dangling()).then_some(Block { bytes, is_large })
    }

    #[inline]
    pub(super) const fn is_large(&self) -> bool {
        (self.lengths >> KEY_BITS) as usize >= SHARED_FROM_BYTES
    }

    /// The total length in bytes.
    #[inline]
    pub(super) const fn len(&self) -> usize {
        if !self.is_large() {
            return (self.lengths >> KEY_BITS) as usize;
        }

        // Safety: a large payload's bytes are a block of the large-value heap, to which the node holds a reference.
        #[expect(unsafe_code, reason = "the length is in the block's header")]
        unsafe {
            LargeValueHeap::len_of(self.bytes)
        }
    }

    /// Requests the cache lines that follow its first.
    #[inline(always)]
    pub(super) fn prefetch(&self) {
        let len = ((self.lengths >> KEY_BITS) as usize).min(PREFETCHED_BYTES_MAX);
        for offset in (LINE_BYTES..len).step_by(LINE_BYTES) {
            prefetch(self.bytes.as_ptr().wrapping_add(offset));
        }
    }

    /// Updates the pointer after compaction moved the block.
    ///
    /// # Safety
    /// `bytes` must be the new address of this payload's block, with the same contents.
    #[expect(unsafe_code, reason = "later reads follow the pointer")]
    #[inline]
    pub(super) const unsafe fn moved_to(&mut self, bytes: NonNull<u8>) {
        self.bytes = bytes;
    }

    /// Truncates a small payload to its key and TTL. The block keeps its size.
    pub(super) const fn truncate(&mut self, has_lifetime: bool) {
        let len = self.key_len() + if has_lifetime { LIFETIME_BYTES } else { 0 };
        assert!(len <= self.len(), "the payload has no TTL");
        self.lengths = self.lengths & KEY_MASK | (len as u32) << KEY_BITS;
    }

    /// The bytes that an allocation of `len` bytes counts against a node's memory.
    #[inline]
    pub(super) const fn bytes_for(len: usize) -> usize {
        let header_bytes = if len < SHARED_FROM_BYTES { 0 } else { HEAD_BYTES };
        let bytes = (len + header_bytes + ALLOCATION_BYTES + 15) & !15;
        if bytes < 32 { 32 } else { bytes }
    }

    /// The bytes that this payload counts against a node's memory, excluding its slot.
    #[inline]
    pub(super) const fn bytes_held(&self) -> usize {
        Self::bytes_for(self.len())
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        // Safety: `fill` wrote the key first. It lives as long as `self`, and does not change.
        #[expect(unsafe_code, reason = "a slice kept as pointer and length")]
        unsafe {
            std::slice::from_raw_parts(self.bytes.as_ptr(), self.key_len())
        }
    }

    /// The value, which follows the key and a TTL of `ttl_bytes`.
    #[inline]
    fn value(&self, ttl_bytes: usize) -> &[u8] {
        &self.all()[self.key_len() + ttl_bytes..]
    }

    /// Bytes that follow the key.
    #[inline]
    pub(super) fn ttl_and_value_bytes(&self) -> usize {
        self.len() - self.key_len()
    }

    /// The TTL. Only meaningful if the payload was created with one.
    #[inline]
    pub(super) fn lifetime(&self) -> Option<&LifetimeBytes> {
        self.value(0).first_chunk()
    }

    /// A counted reference to a large value. `None` for a small one, which the caller must copy at once.
    #[inline]
    pub(super) fn share(&self, ttl_bytes: usize, form: Form) -> Option<SharedValue> {
        if !self.is_large() {
            return None;
        }
        // Safety: the bytes are a filled block of the large-value heap, to which the node holds a reference.
        #[expect(unsafe_code, reason = "one more share of a block")]
        let bytes = unsafe { LargeValueHeap::share(self.bytes) };
        Some(SharedValue::new(bytes, self.key_len() + ttl_bytes, form))
    }

    #[inline]
    pub(super) const fn label(&self) -> u16 {
        self.label
    }

    #[inline]
    pub(super) fn set_label(&mut self, label: u16) {
        self.label = label;
    }

    #[inline]
    pub(super) const fn key_len(&self) -> usize {
        (self.lengths & KEY_MASK) as usize
    }

    #[inline]
    fn all(&self) -> &[u8] {
        // Safety: `bytes` points to `len` bytes that `fill` wrote, which live as long as `self` and do not change.
        #[expect(unsafe_code, reason = "a slice kept as pointer and length")]
        unsafe {
            std::slice::from_raw_parts(self.bytes.as_ptr(), self.len())
        }
    }

    /// The value with its form, after a TTL of `ttl_bytes`.
    #[inline]
    pub(super) fn value_as(&self, ttl_bytes: usize, form: Form) -> Value<'_> {
        Value::stored(self.value(ttl_bytes), form)
    }
}
