//! What the oracle sees of a call: when it began and ended, and what it returned.

/// Who made a call, and when.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) client: usize,
    pub(super) began_us: u64,
    pub(super) ended_us: u64,
}

/// The result of reading one key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Found {
    Value(Vec<u8>),
    Miss {
        is_near: bool,
    },
    /// An error, or a miss because no server answered.
    Failure,
    /// A miss because the server may have lost invalidations.
    Quarantined,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Put,
    Remove,
    Clear,
    /// Its span is its computation, and its outcome stays unknown. It supersedes nothing.
    Fill,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Acknowledged,
    /// It lost to a newer change.
    Rejected,
    /// It raised. It may take effect at any time, and its client retries the invalidation.
    Failed,
    /// It is still running.
    Unknown,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) change: Change,
    /// `None` for a clear.
    pub(super) key: Option<Vec<u8>>,
    pub(super) span: Span,
    pub(super) outcome: Outcome,
    /// When its call returned, or `u64::MAX`.
    pub(super) returned_us: u64,
    /// If it failed: how far another client's clock may be ahead of all that its own has seen. Its retry goes by timestamps.
    pub(super) unseen_us: u64,
}

impl Entry {
    pub(super) fn supersedes(&self, other: &Self, grace_us: u64) -> bool {
        match other.change {
            Change::Fill => other.span.began_us + grace_us < self.span.began_us,
            _ => other.is_settled() && other.span.ended_us + grace_us < self.span.began_us,
        }
    }

    pub(super) const fn is_settled(&self) -> bool {
        matches!(self.outcome, Outcome::Acknowledged | Outcome::Rejected)
    }
}
