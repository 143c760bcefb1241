//! The conditional writes of a seed, and the sets and deletes between them.

use std::ops::Range;

use super::locks::Usage;
use crate::servers::call::{Call, pick, pick_weighted, random_index};
use dcc_embedded::runtime::simulated::Rng;
use dcc_model::config::Quorum;

/// A key that holds a number.
#[derive(Clone, Copy, Debug)]
pub enum Subject {
    /// It mostly gets increments.
    Counter,
    /// It mostly gets swaps.
    Stock,
}

impl Subject {
    pub(super) const ALL: [Self; 2] = [Self::Counter, Self::Stock];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Counter => "visits",
            Self::Stock => "stock",
        }
    }
}

/// How a holder releases its lock.
#[derive(Clone, Copy, Debug)]
pub enum Release {
    /// By a delete on the condition that the lock has its token, as `compare_and_remove` does.
    ByToken,
    /// By a plain delete.
    Delete,
    /// By a framework's delete.
    BackendDelete,
}

/// A call whose result the key's other calls must explain.
#[derive(Clone, Copy, Debug)]
pub enum Decision {
    /// `incr` by 1.
    Increment(Subject),
    /// `add`.
    Add(Subject),
    /// A read with this quorum, and a `compare_and_put` of what it found.
    Swap(Subject, Quorum),
    /// `put`.
    Put(Subject),
    /// One `put_many` of all subjects.
    PutMany,
    /// A framework's set. It is one write, however often it is sent.
    BackendSet(Subject),
    /// `delete`.
    Delete(Subject),
    /// Tries to take the lock. Its holder reads and writes the value that it guards, and releases it.
    Lock(Release),
    /// Deletes the lock, whoever holds it.
    BreakLock,
    /// Tries to take another lock, as `Cache.lock` does.
    TokenLock(Usage),
}

impl Decision {
    /// The name of its first key.
    pub(super) const fn key_name(self) -> &'static str {
        match self {
            Self::Increment(subject)
            | Self::Add(subject)
            | Self::Swap(subject, _)
            | Self::Put(subject)
            | Self::BackendSet(subject)
            | Self::Delete(subject) => subject.name(),
            Self::PutMany => Subject::Counter.name(),
            Self::Lock(_) | Self::BreakLock => "lock",
            Self::TokenLock(_) => "dcc:lock::job",
        }
    }

    /// Whether it can delete a value that another caller has read for a swap.
    const fn can_overtake_swap(self) -> bool {
        matches!(self, Self::Delete(_) | Self::BreakLock)
    }
}

const COUNTER_CALLS: &[(u64, Decision)] = &[
    (24, Decision::Increment(Subject::Counter)),
    (1, Decision::Add(Subject::Counter)),
    (1, Decision::Put(Subject::Counter)),
    (3, Decision::BackendSet(Subject::Counter)),
    (1, Decision::Delete(Subject::Counter)),
];

const STOCK_CALLS: &[(u64, Decision)] = &[
    (8, Decision::Swap(Subject::Stock, Quorum::One)),
    (1, Decision::Swap(Subject::Stock, Quorum::Majority)),
    (1, Decision::Swap(Subject::Stock, Quorum::All)),
    (2, Decision::Increment(Subject::Stock)),
    (3, Decision::Add(Subject::Stock)),
    (1, Decision::Put(Subject::Stock)),
    (1, Decision::PutMany),
    (1, Decision::BackendSet(Subject::Stock)),
    (2, Decision::Delete(Subject::Stock)),
];

const LOCK_CALLS: &[(u64, Decision)] = &[
    (8, Decision::Lock(Release::ByToken)),
    (4, Decision::Lock(Release::Delete)),
    (4, Decision::Lock(Release::BackendDelete)),
    (1, Decision::BreakLock),
];

const TOKEN_LOCK_CALLS: &[(u64, Decision)] = &[
    (4, Decision::TokenLock(Usage::Release)),
    (4, Decision::TokenLock(Usage::Extend)),
    (1, Decision::TokenLock(Usage::CancelAttempt)),
    (1, Decision::TokenLock(Usage::Abandon)),
];

/// Only increments, so that no write hides the loss of the counter.
const ONLY_INCREMENTS: &[(u64, Decision)] = &[(1, Decision::Increment(Subject::Counter))];

const WRITE_QUORUMS: &[(u64, Option<Quorum>)] = &[
    (12, None),
    (1, Some(Quorum::One)),
    (2, Some(Quorum::Majority)),
    (1, Some(Quorum::All)),
];

/// The calls of a seed: the time, the client and the call. They come in bursts on one key, so that many overlap.
///
/// A swap cannot tell an expired tombstone from an eviction, and succeeds. So without `keeps_tombstones`, only the holder
/// of a lock deletes.
pub(in crate::servers) fn draw_decisions(
    seed: u64,
    clients: usize,
    keeps_tombstones: bool,
    during_us: Range<u64>,
) -> Vec<(u64, usize, Call)> {
    let rng = &mut Rng::new(seed ^ 0xDEC1DE);
    let tables = [(); 2].map(|()| pick(rng, &[COUNTER_CALLS, STOCK_CALLS, LOCK_CALLS, ONLY_INCREMENTS]));
    let pause_us = pick(rng, &[200_000, 500_000]);

    let mut calls = Vec::new();
    let mut at_us = during_us.start;
    while at_us < during_us.end {
        let table = pick(rng, &tables);
        let spread_us = pick(rng, &[4_000, 60_000]);
        for _ in 0..=rng.below(3) {
            let decision = pick_weighted(rng, table);
            let quorum = pick_weighted(rng, WRITE_QUORUMS);
            if keeps_tombstones || !decision.can_overtake_swap() {
                let call = Call::Decide { decision, quorum };
                calls.push((at_us + rng.below(spread_us), random_index(rng, clients), call));
            }
        }
        at_us += 1 + rng.below(pause_us);
    }

    if rng.permille(500) {
        let mut at_us = during_us.start;
        while at_us < during_us.end {
            let decision = pick_weighted(rng, TOKEN_LOCK_CALLS);
            calls.push((
                at_us,
                random_index(rng, clients),
                Call::Decide { decision, quorum: None },
            ));
            let longest_us = pick(rng, &[4_000, 300_000]);
            at_us += 1 + rng.below(longest_us);
        }
    }
    calls
}
