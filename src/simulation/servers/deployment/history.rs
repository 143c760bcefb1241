//! What the oracle sees of a call: when it began and ended, and what it returned.

use crate::servers::call::{Change, Span};

/// The result of reading one key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Found {
    Value(Vec<u8>),
    Miss {
        is_near: bool,
        /// The reader's clock.
        client_ms: u64,
    },
    /// An error, or a miss because no server answered.
    Failure,
    /// A miss because the server may have lost invalidations.
    Quarantined,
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

/// A change. The span of a fill is its computation, and its outcome stays unknown. An `add` becomes a put when it is acknowledged.
/// Only puts, removes and clears supersede other changes.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) change: Change,
    /// `None` for a clear.
    pub(super) key: Option<Vec<u8>>,
    pub(super) span: Span,
    pub(super) outcome: Outcome,
    /// When it began, the clients had recovered from the faults before this time.
    pub(super) recovered_from_us: u64,
    /// When its call returned, or `u64::MAX`.
    pub(super) returned_us: u64,
    /// It is a put, an add or a fill that has reported success.
    pub(super) has_stored: bool,
    /// It has failed, and its client reported at this time that the retry had arrived.
    pub(super) confirmed_us: Option<u64>,
    /// Its client has ended normally, and logged no error.
    pub(super) is_delivered: bool,
    /// For a clear or a failed change, which go by dates: how far another client's clock may be ahead of all that its own has seen.
    pub(super) unseen_us: u64,
    /// It is a put that failed before its client had a server's time, so it cannot be dated.
    pub(super) is_undated: bool,
    /// The TTL that it sets. 0 for a tagged value, which may become a miss at any time.
    pub(super) ttl_ms: Option<u64>,
    /// The earliest time that its client's clock showed during the call.
    pub(super) client_ms: u64,
}

impl Entry {
    /// Whether it is a put, a remove or a clear that was acknowledged.
    pub(super) fn has_invalidated(&self) -> bool {
        matches!(self.change, Change::Put | Change::Remove | Change::Clear) && self.outcome == Outcome::Acknowledged
    }

    pub(super) fn supersedes(&self, other: &Self, grace_us: u64) -> bool {
        match other.change {
            Change::Fill => other.span.began_us + grace_us < self.span.began_us,
            _ => other.is_settled() && other.span.ended_us + grace_us < self.span.began_us,
        }
    }

    /// Whether `other` has failed, and its client had recovered and retried it when this change began.
    pub(super) fn follows_retry_of(&self, other: &Self, grace_us: u64) -> bool {
        other.outcome == Outcome::Failed && other.returned_us + grace_us < self.recovered_from_us
    }

    /// Whether its TTL may have ended for a read, by the true time or by the reader's clock. The clients' clocks may have
    /// stepped by `step_us`.
    pub(super) fn may_have_expired(&self, read: Span, client_ms: u64, step_us: u64) -> bool {
        let true_age_ms = (read.ended_us + step_us - self.span.began_us).div_ceil(1000);
        let lived_ms = true_age_ms.max(client_ms.saturating_sub(self.client_ms));
        self.ttl_ms.is_some_and(|ttl_ms| ttl_ms <= lived_ms)
    }

    pub(super) const fn is_settled(&self) -> bool {
        matches!(self.outcome, Outcome::Acknowledged | Outcome::Rejected)
    }
}
