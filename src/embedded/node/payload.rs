//! A slot's payload: one allocation with the key, the value and an optional TTL.
//! ```text
//!   small   [ key | TTL | value ]           a block of the node's heap, which may move
//!   large   [ counts | key | TTL | value ]  a block of its vault: a reader takes a reference and copies later
//!           16 bytes here: pointer, length, and a word with the key's length and 15 bits of label
//! ```
//! Invariant: it takes 16 bytes in the slot. A slice plus key length and label would take 24, so that 4 % fewer entries
//! would fit, and a reference-counted slice would take another 16.
//!
//! It does not free itself: the node owns the memory and frees it (`Memory::release`).

use std::ptr::NonNull;

use crate::model::key::KEY_BYTES_MAX;
use crate::model::lifetime::LIFETIME_BYTES;
use crate::model::value::{Form, Value};
use crate::system::shared::{HEAD_BYTES, Vault};
use crate::values::lent::SharedValue;

/// From this size of key plus value, a reader takes a counted reference instead of copying under the node's lock.
pub(super) const SHARED_FROM_BYTES: usize = 16 * 1024;

const KEY_BITS: u32 = 17;
const KEY_MASK: u32 = (1 << KEY_BITS) - 1;
const _: () = assert!(KEY_BYTES_MAX <= KEY_MASK as usize);

/// The heap's overhead for each block: a header. Blocks are also rounded up to 16 bytes.
const ALLOCATION_BYTES: usize = crate::system::heap::HEADER_BYTES;
const _: () = assert!(SHARED_FROM_BYTES <= crate::system::heap::MOVING_BYTES_MAX);

/// The stored form of a TTL.
pub(super) type LifetimeBytes = [u8; LIFETIME_BYTES];

/// The contents of a payload.
#[derive(Clone, Copy)]
pub(super) struct Parts<'a> {
    pub(super) key: &'a [u8],
    pub(super) lifetime: Option<LifetimeBytes>,
    pub(super) value: &'a [u8],
}

impl Parts<'_> {
    /// The total length in bytes.
    #[inline]
    pub(super) const fn len(&self) -> usize {
        self.key.len() + self.value.len() + if self.lifetime.is_some() { LIFETIME_BYTES } else { 0 }
    }

    /// Whether the payload belongs in the vault.
    #[inline]
    pub(super) const fn is_large(&self) -> bool {
        self.len() >= SHARED_FROM_BYTES
    }
}

/// A key, a value, an optional TTL, and a 15-bit label for the slot's own use.
pub(super) struct Payload {
    bytes: NonNull<u8>,
    len: u32,
    word: u32,
}

// Safety: a payload's bytes are owned by its node (small), or shared immutably (large).
#[expect(unsafe_code, reason = "the bytes are owned or immutable")]
unsafe impl Send for Payload {}

// Safety: its memory is written only through a mutable reference.
#[expect(unsafe_code, reason = "threads read a node in parallel")]
unsafe impl Sync for Payload {}

impl Payload {
    /// No key, no value, no memory.
    pub(super) const EMPTY: Self = Self { bytes: NonNull::dangling(), len: 0, word: 0 };

    /// Copies the key, TTL and value into a block of the node.
    ///
    /// # Safety
    /// `bytes` must have room for them, and nothing else may reference that memory.
    #[expect(unsafe_code, reason = "memory that is filled once")]
    #[inline]
    pub(super) unsafe fn fill(bytes: NonNull<u8>, parts: &Parts<'_>, label: u16) -> Self {
        // Safety: guaranteed by the caller. The source came with a request, so it does not overlap the block.
        unsafe {
            let start = bytes.as_ptr();
            std::ptr::copy_nonoverlapping(parts.key.as_ptr(), start, parts.key.len());
            let mut at = parts.key.len();
            if let Some(lifetime) = &parts.lifetime {
                std::ptr::copy_nonoverlapping(lifetime.as_ptr(), start.add(at), LIFETIME_BYTES);
                at += LIFETIME_BYTES;
            }
            std::ptr::copy_nonoverlapping(parts.value.as_ptr(), start.add(at), parts.value.len());
        }
        // `Key` and `Value` bound both lengths so that their sum, plus a TTL, fits in 32 bits.
        Self { bytes, len: parts.len() as u32, word: parts.key.len() as u32 | u32::from(label) << KEY_BITS }
    }

    /// The address of its block, if it has one, and whether the block is in the vault.
    #[inline]
    pub(super) fn memory(&self) -> Option<(NonNull<u8>, bool)> {
        (self.bytes != NonNull::dangling()).then_some((self.bytes, self.is_large()))
    }

    #[inline]
    pub(super) const fn is_large(&self) -> bool {
        self.len as usize >= SHARED_FROM_BYTES
    }

    /// The total length in bytes.
    pub(super) const fn len(&self) -> usize {
        self.len as usize
    }

    /// Updates the pointer after compaction moved the block.
    #[inline]
    pub(super) const fn moved_to(&mut self, bytes: NonNull<u8>) {
        self.bytes = bytes;
    }

    /// Truncates the payload to its key and TTL. The block keeps its size.
    pub(super) const fn cut(&mut self, has_lifetime: bool) {
        self.len = (self.key_len() + if has_lifetime { LIFETIME_BYTES } else { 0 }) as u32;
    }

    /// The bytes that an allocation of `len` bytes counts against a node's memory.
    #[inline]
    pub(super) const fn bytes_for(len: usize) -> usize {
        let counts = if len < SHARED_FROM_BYTES { 0 } else { HEAD_BYTES };
        let bytes = (len + counts + ALLOCATION_BYTES + 15) & !15;
        if bytes < 32 { 32 } else { bytes }
    }

    /// The bytes that this payload counts against a node's memory, excluding its slot.
    #[inline]
    pub(super) const fn bytes_held(&self) -> usize {
        Self::bytes_for(self.len as usize)
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        &self.all()[..self.key_len()]
    }

    /// The value, which follows the key and `skipped` bytes of TTL.
    #[inline]
    fn value(&self, skipped: usize) -> &[u8] {
        &self.all()[self.key_len() + skipped..]
    }

    /// Bytes that follow the key.
    #[inline]
    pub(super) fn kept_bytes(&self) -> usize {
        self.len as usize - self.key_len()
    }

    /// The TTL. Only meaningful if the payload was created with one.
    pub(super) fn lifetime(&self) -> Option<&LifetimeBytes> {
        self.value(0).first_chunk()
    }

    /// A counted reference to a large value. `None` for a small one, which the caller must copy at once.
    #[inline]
    pub(super) fn share(&self, skipped: usize, form: Form) -> Option<SharedValue> {
        if !self.is_large() {
            return None;
        }
        // Safety: a large payload's bytes are a filled block of the vault, to which the node holds a reference.
        #[expect(unsafe_code, reason = "one more share of a block")]
        let bytes = unsafe { Vault::share(self.bytes, self.len as usize) };
        Some(SharedValue::new(bytes, self.key_len() + skipped, form))
    }

    #[inline]
    pub(super) const fn label(&self) -> u16 {
        (self.word >> KEY_BITS) as u16
    }

    #[inline]
    pub(super) fn set_label(&mut self, label: u16) {
        self.word = self.word & KEY_MASK | u32::from(label) << KEY_BITS;
    }

    #[inline]
    pub(super) const fn key_len(&self) -> usize {
        (self.word & KEY_MASK) as usize
    }

    #[inline]
    fn all(&self) -> &[u8] {
        // Safety: `bytes` points to `len` bytes that `fill` wrote, which live as long as `self` and do not change.
        #[expect(unsafe_code, reason = "a slice kept as pointer and 32-bit length")]
        unsafe {
            std::slice::from_raw_parts(self.bytes.as_ptr(), self.len as usize)
        }
    }
}

impl Payload {
    /// The value with its form, after `skipped` bytes of TTL.
    #[inline]
    pub(super) fn value_as(&self, skipped: usize, form: Form) -> Value<'_> {
        Value::stored(self.value(skipped), form)
    }
}
