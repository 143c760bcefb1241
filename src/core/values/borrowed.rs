//! Borrowed and owned values, as a read returns them.
//! ```text
//!   node  --BorrowedValue-->  a reader   at once: decoded or copied while the node is locked
//!                               later:   a reference to a large value, copied after the lock is released
//! ```

use crate::system::shared::SharedBytes;
use crate::values::layout::tags_of;
use dcc_model::known::Read;
use dcc_model::value::{Form, Value};
use dcc_model::version::Version;

/// A value borrowed from a locked node.
#[derive(Clone)]
pub enum BorrowedValue<'a> {
    /// A value to copy or decode at once, while the node is locked.
    Locked(Value<'a>),
    /// A counted reference to a large value, which can be copied after the lock is released.
    Shared(SharedValue),
}

impl BorrowedValue<'_> {
    /// The value, as it is stored.
    #[inline]
    pub fn value(&self) -> Value<'_> {
        match self {
            Self::Locked(value) => *value,
            Self::Shared(share) => share.value(),
        }
    }

    /// Bytes of the value, as they are stored.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.value().bytes().len()
    }

    /// A copy of it, if it has tags.
    #[inline]
    pub fn tagged(self) -> Option<OwnedValue> {
        let has_tags = !tags_of(self.value()).is_empty();
        has_tags.then(|| self.keep())
    }

    /// Converts it to an owned value, which outlives the node's lock.
    #[inline]
    pub fn keep(self) -> OwnedValue {
        match self {
            Self::Locked(value) => OwnedValue::Copy(value.bytes().to_vec(), value.form()),
            Self::Shared(share) => OwnedValue::Shared(share),
        }
    }
}

/// A value that was read, and no longer borrows from the node.
#[derive(Clone, Debug)]
pub enum OwnedValue {
    /// Its bytes as stored.
    Copy(Vec<u8>, Form),
    /// A counted reference to a large value.
    Shared(SharedValue),
}

impl OwnedValue {
    /// The value.
    #[inline]
    pub fn value(&self) -> Value<'_> {
        match self {
            Self::Copy(bytes, form) => Value::stored(bytes, *form),
            Self::Shared(share) => share.value(),
        }
    }
}

/// What a reader keeps of a borrowed value.
pub trait Kept {
    /// Keeps a hit. It runs while the value's owner is locked, so it must not block.
    fn keep(read: Read, borrowed: BorrowedValue<'_>) -> Self;

    /// The value as it is stored, if it has tags.
    fn tagged(&self) -> Option<Value<'_>>;
}

/// A value that a read found and its version, or `None` for a miss.
pub type Entry<K> = Option<(Version, K)>;

/// Keeps a hit with its version.
pub fn entry<K: Kept>(read: Read, borrowed: BorrowedValue<'_>) -> Entry<K> {
    read.known.version().map(|version| (version, K::keep(read, borrowed)))
}

impl Kept for OwnedValue {
    #[inline]
    fn keep(_: Read, borrowed: BorrowedValue<'_>) -> Self {
        borrowed.keep()
    }

    #[inline]
    fn tagged(&self) -> Option<Value<'_>> {
        Some(self.value()).filter(|&value| !tags_of(value).is_empty())
    }
}

/// A counted reference to a large value's memory.
#[derive(Clone)]
pub struct SharedValue {
    bytes: SharedBytes,
    start: usize,
    form: Form,
}

impl SharedValue {
    /// The value that begins at offset `start` of a shared block.
    #[inline]
    pub fn new(bytes: SharedBytes, start: usize, form: Form) -> Self {
        Self { bytes, start, form }
    }

    /// The value.
    #[inline]
    pub fn value(&self) -> Value<'_> {
        Value::stored(&self.bytes.bytes()[self.start..], self.form)
    }
}

impl std::fmt::Debug for SharedValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SharedValue").field(&self.value()).finish()
    }
}
