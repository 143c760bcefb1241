//! What has become of a write that failed. A framework backend asks for that, instead of sending the write again.
//!
//! Invariant: a deleted value is reported to at most one caller.

/// How far the writes of a key have come. Of several writes, the greatest decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Delivery {
    /// No write has taken effect, and the journal retries none.
    Dropped,
    /// The servers hold nothing that is older than the write.
    Invalidated,
    /// The value of a put was stored.
    Stored,
    /// The retry of a failed remove has deleted a value.
    Deleted,
}

impl Delivery {
    /// Returns it for one caller.
    pub(super) fn take(&mut self) -> Self {
        match *self {
            Self::Deleted => std::mem::replace(self, Self::Invalidated),
            other => other,
        }
    }
}
