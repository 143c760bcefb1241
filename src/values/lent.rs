//! Borrowed and owned values, as a read returns them.
//! ```text
//!   node  --BorrowedValue-->  a reader   at once: decoded or copied while the node is locked
//!                               later:   a reference to a large value, copied after the lock is released
//! ```

use crate::model::value::{Form, Value};
use crate::system::shared::SharedBytes;
use crate::values::layout::tags_of;

/// A value borrowed from a locked node.
#[derive(Clone)]
pub enum BorrowedValue<'a> {
    /// A value to copy or decode at once, while the node is locked.
    Now(Value<'a>),
    /// A counted reference to a large value, which can be copied after the lock is released.
    Shared(SharedValue),
}

impl BorrowedValue<'_> {
    /// The value, as it is stored.
    #[inline]
    pub fn value(&self) -> Value<'_> {
        match self {
            Self::Now(value) => *value,
            Self::Shared(share) => share.value(),
        }
    }

    /// Bytes of the value, as they are stored.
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
    pub fn keep(self) -> OwnedValue {
        match self {
            Self::Now(value) => OwnedValue::Copy(value.bytes().to_vec(), value.form()),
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
    pub fn value(&self) -> Value<'_> {
        match self {
            Self::Copy(bytes, form) => Value::stored(bytes, *form),
            Self::Shared(share) => share.value(),
        }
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
    pub(crate) fn new(bytes: SharedBytes, start: usize, form: Form) -> Self {
        Self { bytes, start, form }
    }

    /// The value.
    pub fn value(&self) -> Value<'_> {
        Value::stored(&self.bytes.bytes()[self.start..], self.form)
    }
}

impl std::fmt::Debug for SharedValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SharedValue").field(&self.value()).finish()
    }
}
