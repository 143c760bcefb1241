//! ```text
//!   node  --BorrowedValue-->  a reader   at once: decoded or copied while the node waits
//!                               later:   a share of a large value, copied when the node is no longer held
//! ```
//! A value on its way out of where it is kept, and after.

use crate::model::value::{Form, Value};
use crate::system::shared::SharedBytes;
use crate::values::layout::tags_of;

/// A value on its way out of a node, while the node still holds it.
#[derive(Clone)]
pub enum BorrowedValue<'a> {
    /// To be copied or decoded at once: the node waits.
    Now(Value<'a>),
    /// A share of a large value, to be copied when the node is no longer held.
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

    /// The value for later, when the node is not held any more.
    pub fn keep(self) -> OwnedValue {
        match self {
            Self::Now(value) => OwnedValue::Copy(value.bytes().to_vec(), value.form()),
            Self::Shared(share) => OwnedValue::Shared(share),
        }
    }
}

/// A value that was lent, after the node went on.
#[derive(Clone, Debug)]
pub enum OwnedValue {
    /// Its bytes as stored.
    Copy(Vec<u8>, Form),
    /// A share of a large value.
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

/// A share of a large value's memory.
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
