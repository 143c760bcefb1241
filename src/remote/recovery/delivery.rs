//! What has become of a write that failed. A framework backend asks for that, instead of sending the write again.
//!
//! Invariant: a deleted value is reported to at most one caller.

use dcc_model::version::Timestamp;

/// The kind of a failed write. It decides which later writes prevent a second try.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// A value, whatever the key holds.
    Set,
    /// A value that is not sent again after any later one, even that of an `add`. Celery writes a task's state so.
    YieldingSet,
    /// A new value or TTL for a key that has a value. It keeps that value's write time.
    Change,
    /// A delete. It is sent again only if the journal has dropped it.
    Delete,
}

/// A call that has failed, and that a backend may send again.
#[derive(Clone, Copy, Debug)]
pub struct FailedCall {
    /// What it writes.
    pub kind: CallKind,
    /// When it began, by [`Backend::now_us`](crate::backend::Backend::now_us).
    pub since_us: u64,
    /// False if every try has failed before it was sent. For a failed put, the journal knows better.
    pub may_have_arrived: bool,
}

/// What the journal knows of this client's writes to the key of a [`FailedCall`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnWrites {
    /// The highest timestamp of an earlier write, or of a tombstone that a retry has written in place of a value.
    pub(crate) preceding: Option<Timestamp>,
    /// The timestamp of the call's put. That of a guarded set is the time of its miss.
    pub(crate) put: Option<Timestamp>,
    /// The call's write may have arrived, or the journal may have replaced or removed a value for it.
    pub(crate) may_have_effect: bool,
    /// The journal may have dropped the call's put, and so does not know the tombstone of its retry.
    pub(crate) is_incomplete: bool,
}

/// What a key's record shows about a failed put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// The put is to be sent again.
    Unsettled,
    /// It counts as stored, and must not be sent again.
    Settled,
    /// It must neither be sent again nor count as stored.
    InDoubt,
}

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
