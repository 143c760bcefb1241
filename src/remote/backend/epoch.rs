//! The epoch: a time before which every computed result counts as a miss. Stored values ignore it.
//!
//! A new epoch begins when invalidations may be lost for good, because their process may have ended or its journal overflowed.
//! Each server stores the epoch next to the id of its history, which changes with every restart and failover. Heartbeats read
//! both. A client that saw the old history decides whether the change needs a new epoch, and stores the new id. A client that
//! has just started cannot decide, so it drops the results that it reads until another has, or begins an epoch after a short wait.
//! A server that has evicted keys and has no epoch may have evicted it, and a clear marker with it. That begins an epoch too.
//!
//! Invariant: the epoch only grows, and a client knows a server's epoch before it reads from that server.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::protocol::durability::StoredEpoch;
use dcc_core::model::ids::NodeId;
use dcc_core::system::lock::{Mutex, RawLock, raw};

/// How long a new client leaves the decision to the others. They notice a change with their next heartbeat.
const DECISION_US: u64 = 1_200_000;

/// What a heartbeat says about the invalidations on a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// None is lost, or only recent ones, which their processes replay.
    Intact,
    /// Some may be lost whose processes have ended. That holds whatever another client has decided, which may have seen less.
    Lost,
    /// It has restarted, or has replaced a server that this client did not see.
    Replaced,
    /// The server's keys were replaced, as by `SWAPDB`, or deleted.
    Swapped,
    /// This client did not know the server before.
    Unknown,
}

/// A server whose stored epoch is not the one that it should have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outdated {
    /// The id of its current history.
    pub history_id: u64,
    /// It may have lost invalidations. Unless another client decides first, an epoch begins at this time of this process.
    pub decide_at_us: Option<u64>,
    /// It has restarted, and was not promoted. An append-only file would have kept its invalidations.
    pub may_have_log: bool,
    /// It stores no epoch, and no other replica has its keys.
    pub may_be_evicted: bool,
}

/// What one client knows of the epoch.
#[derive(Default)]
pub struct Epoch {
    /// By the servers' clock. 0 before the first.
    began_us: AtomicU64,
    outdated: Mutex<BTreeMap<NodeId, Outdated>>,
    /// A decision is open. Lets reads skip the lock.
    is_undecided: AtomicBool,
}

impl Epoch {
    fn change<R>(&self, change: impl FnOnce(&mut BTreeMap<NodeId, Outdated>) -> R) -> R {
        let mut outdated = self.outdated.lock();
        let result = change(&mut outdated);
        self.is_undecided.store(
            outdated
                .values()
                .any(|of| of.decide_at_us.is_some() || of.may_be_evicted),
            Ordering::Release,
        );
        result
    }

    /// When the epoch began, by the servers' clock.
    #[inline]
    pub fn began_us(&self) -> u64 {
        self.began_us.load(Ordering::Acquire)
    }

    /// Advances the epoch. Returns whether it was older.
    pub fn advance(&self, began_us: u64) -> bool {
        self.began_us.fetch_max(began_us, Ordering::AcqRel) < began_us
    }

    /// Whether a new epoch may be about to begin.
    #[inline]
    pub fn is_undecided(&self) -> bool {
        self.is_undecided.load(Ordering::Acquire)
    }

    /// Records a heartbeat that found `stored` on a server. Call [`Epoch::advance`] first.
    pub fn observe(&self, server: NodeId, now: Outdated, stored: Option<StoredEpoch>, verdict: Verdict, now_us: u64) {
        let is_decided = stored.is_some_and(|stored| stored.history_id == now.history_id);
        self.change(|outdated| {
            let decide_at_us = match verdict {
                _ if is_decided => None,
                Verdict::Replaced => Some(now_us),
                Verdict::Swapped if stored.is_some() => Some(now_us),
                Verdict::Unknown if stored.is_some() => Some(now_us + DECISION_US),
                _ => outdated.get(&server).and_then(|of| of.decide_at_us),
            };
            if is_decided && stored.is_some_and(|stored| stored.began_us >= self.began_us()) {
                outdated.remove(&server);
            } else {
                let may_have_log = now.may_have_log && verdict != Verdict::Swapped;
                outdated.insert(
                    server,
                    Outdated {
                        decide_at_us,
                        may_have_log,
                        ..now
                    },
                );
            }
        });
    }

    /// The servers that need a decision or a write.
    pub fn outdated(&self) -> BTreeMap<NodeId, Outdated> {
        self.outdated.lock().clone()
    }

    /// Records that a server was dealt with. If its write failed, the next heartbeat finds it outdated again.
    pub fn settled(&self, server: NodeId, history_id: u64) {
        self.change(|outdated| outdated.retain(|&id, of| (id, of.history_id) != (server, history_id)));
    }

    /// The lock that `fork` must hold.
    pub fn lock(&self) -> &RawLock {
        raw(&self.outdated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Outdated = Outdated {
        history_id: 2,
        decide_at_us: None,
        may_have_log: false,
        may_be_evicted: false,
    };

    /// `None` if the server needs nothing, and otherwise when to decide.
    fn after(heartbeats: &[(Option<u64>, Verdict)]) -> Option<Option<u64>> {
        let epoch = Epoch::default();
        for &(history_id, verdict) in heartbeats {
            epoch.observe(
                0,
                NOW,
                history_id.map(|history_id| StoredEpoch {
                    history_id,
                    began_us: 0,
                }),
                verdict,
                5,
            );
        }
        let decision = epoch.outdated().get(&0).map(|of| of.decide_at_us);
        assert_eq!(epoch.is_undecided(), decision.flatten().is_some());
        decision
    }

    #[test]
    fn client_that_saw_the_old_history_decides_at_once() {
        assert_eq!(after(&[(Some(1), Verdict::Replaced)]), Some(Some(5)));
        assert_eq!(after(&[(Some(1), Verdict::Intact)]), Some(None));
        assert_eq!(after(&[(Some(2), Verdict::Replaced)]), None, "another client was first");
    }

    #[test]
    fn new_client_waits_for_the_decision_of_another() {
        let first = (Some(1), Verdict::Unknown);
        assert_eq!(after(&[first, (Some(1), Verdict::Intact)]), Some(Some(5 + DECISION_US)));
        assert_eq!(after(&[first, (Some(2), Verdict::Intact)]), None);
        assert_eq!(
            after(&[(None, Verdict::Unknown)]),
            Some(None),
            "no client has stored an id yet"
        );
    }
}
