//! The memory budgets of tombstones, which all clients of a server share.
//!
//! Each is a leaky bucket in the form of the generic cell rate algorithm: one field of the metadata key has the time at
//! which the budget is whole again. `scripts/reserve.lua` advances it.
//!
//! Invariant: within one period, a server grants at most twice the budget.

use dcc_core::store::guarded_set::RECORD_MS;

/// Tombstones with similar TTLs share a budget, which is renewed as they expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Term {
    /// A second, for the tombstones that only replace a record.
    Brief,
    /// About a minute.
    Short,
    /// The default of `remember_removes`.
    Long,
}

impl Term {
    /// The time in which the whole budget is renewed.
    pub const fn period_us(self) -> u64 {
        match self {
            // A server takes up to two seconds more to free expired keys.
            Self::Brief => 3_000_000,
            Self::Short => RECORD_MS * 1000,
            Self::Long => 3_600_000_000,
        }
    }

    /// The field of the metadata key.
    pub(crate) const fn field(self) -> &'static [u8] {
        match self {
            Self::Brief => b"brief tombstones",
            Self::Short => b"short tombstones",
            Self::Long => b"long tombstones",
        }
    }
}

/// A request for a part of a budget.
#[derive(Clone, Copy, Debug)]
pub struct Reservation {
    /// The budget.
    pub term: Term,
    /// The servers' time.
    pub now_us: u64,
    /// The part, as the time that it takes to be renewed.
    pub cost_us: u64,
}

impl Reservation {
    /// The request for so many bytes of a budget of this size.
    pub(crate) fn new(term: Term, bytes: u64, budget_bytes: u64, now_us: u64) -> Self {
        let cost_us = u128::from(bytes) * u128::from(term.period_us()) / u128::from(budget_bytes.max(1));
        let cost_us = u64::try_from(cost_us).unwrap_or(u64::MAX).min(2 * term.period_us());
        Self { term, now_us, cost_us }
    }
}
