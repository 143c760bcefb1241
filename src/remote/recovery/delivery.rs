//! What has become of a write that failed. A framework backend asks for that, instead of sending the write again.
//!
//! Invariant: a deleted value is reported to at most one caller.

use dcc_model::version::Timestamp;

/// The kind of a failed write. It decides which later writes prevent a second try.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// An unconditional put.
    Set,
    /// Like `Set`, but never sent again once the key has a later value, even one from an `add`. Celery uses it, so that
    /// the failed write of a task's state cannot overwrite its next state.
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
    /// Whether a server may have received it: false if every try failed before sending. Ignored if the journal has its
    /// own record of the failed put.
    pub may_have_arrived: bool,
}

/// What the journal knows of this client's writes to the key of a [`FailedCall`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnWrites {
    /// Records up to this timestamp do not count as later writes. It is the highest timestamp of this client's writes
    /// before the call, and of the tombstones that its retries have written.
    pub(crate) preceding: Option<Timestamp>,
    /// The timestamp of the call's put. For a guarded set, this is the time of the miss before it.
    pub(crate) put: Option<Timestamp>,
    /// The call may have changed the key: its write may have arrived, or its retry may have replaced or removed the old
    /// value.
    pub(crate) may_have_effect: bool,
    /// The journal may have dropped its record of the put. A tombstone on the key may then be from the put's own retry,
    /// so it does not count as a later delete.
    pub(crate) is_incomplete: bool,
}

/// What a key's record shows about a failed put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// The put is to be sent again.
    Unsettled,
    /// It counts as stored, and must not be sent again.
    Settled,
    /// It is unknown whether the put was stored, and sending it again could undo a later write. The call fails.
    InDoubt,
}

/// The outcome of this client's writes to a key. If their outcomes differ, the last variant among them is reported.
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
    /// Returns the outcome, and turns `Deleted` into `Invalidated`, so that only one caller is told that it deleted the
    /// value.
    pub(super) fn take(&mut self) -> Self {
        match *self {
            Self::Deleted => std::mem::replace(self, Self::Invalidated),
            other => other,
        }
    }
}
