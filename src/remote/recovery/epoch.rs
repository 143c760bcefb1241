//! The epoch: a time before which every computed result counts as a miss. Stored values ignore it.
//!
//! A new epoch begins when invalidations may be lost for good. For example, a worker removes a result and exits. The
//! server then restarts from an older snapshot, and the result is back. No journal has that remove any more, so only a
//! new epoch can hide the result. A journal that overflows loses invalidations too.
//!
//! Each server stores the epoch next to the id of its history, which changes with every restart and failover.
//! Heartbeats read both. If the stored id is outdated, a client *decides* whether a new epoch is needed, and stores the
//! new id:
//!
//! - A client that saw the old history decides at once.
//! - A client that has just started cannot tell what was lost. It treats results as misses until another client has
//!   decided. If none does within a short wait, it decides itself.
//!
//! An epoch also begins in two other cases:
//!
//! - A server has evicted keys and has no epoch. It may have evicted its metadata key, which also records the last
//!   clear. This does not apply if the client saw a slot migration give the server another metadata key.
//! - A failed clear is retried.
//!
//! Invariant: the epoch only grows, and a client knows a server's epoch before it reads from that server.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::protocol::durability::StoredEpoch;
use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_core::telemetry::servers::EpochCause;
use dcc_model::ids::NodeId;

/// How long a new client leaves the decision to the others. They notice a change with their next heartbeat.
const DECISION_US: u64 = 1_200_000;

/// What a heartbeat says about the invalidations on a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossVerdict {
    /// None is lost, or only recent ones, which their processes replay.
    Intact,
    /// Invalidations of processes that have ended may be lost, as after a failover to a lagging replica. This client
    /// begins an epoch even if another client, which may not have seen the lag, has decided against one.
    Lost,
    /// It has restarted, or has replaced a server that this client did not see.
    Replaced,
    /// It has restarted with older data than this client has seen, as from a backup. Invalidations are then lost even
    /// if it has an append-only file.
    Restored,
    /// The server's keys were replaced, as by `SWAPDB`, or deleted.
    Swapped,
    /// This client did not know the server before.
    Unknown,
}

/// A server whose stored epoch is not the one that it should have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutdatedServer {
    /// The id of its current history.
    pub history_id: u64,
    /// Set if it may have lost invalidations: when this client decides on a new epoch, unless another decides first.
    /// By this process's clock.
    pub decide_at_us: Option<u64>,
    /// The cause of that epoch.
    pub cause: EpochCause,
    /// It stores no epoch, so it may have evicted its metadata key. False if other replicas have all its keys.
    pub may_be_evicted: bool,
    /// This client did not see its earlier history, so it cannot tell whether an append-only file is complete.
    pub is_unwitnessed: bool,
}

/// What one client knows of the epoch.
#[derive(Default)]
pub(crate) struct Epoch {
    /// By the servers' clock. 0 before the first.
    began_us: AtomicU64,
    outdated: Mutex<BTreeMap<NodeId, OutdatedServer>>,
    /// Some server awaits a decision on a new epoch. Lets reads skip the lock.
    is_undecided: AtomicBool,
}

impl Epoch {
    fn change<R>(&self, change: impl FnOnce(&mut BTreeMap<NodeId, OutdatedServer>) -> R) -> R {
        let mut outdated = self.outdated.lock();
        let result = change(&mut outdated);

        let is_undecided = outdated
            .values()
            .any(|server| server.decide_at_us.is_some() || server.may_be_evicted);
        self.is_undecided.store(is_undecided, Ordering::Release);
        result
    }

    /// When the epoch began, by the servers' clock.
    #[inline]
    pub(crate) fn began_us(&self) -> u64 {
        self.began_us.load(Ordering::Acquire)
    }

    /// Advances the epoch. Returns whether it was older.
    pub(crate) fn advance(&self, began_us: u64) -> bool {
        self.began_us.fetch_max(began_us, Ordering::AcqRel) < began_us
    }

    /// Whether a new epoch may be about to begin.
    #[inline]
    pub(crate) fn is_undecided(&self) -> bool {
        self.is_undecided.load(Ordering::Acquire)
    }

    /// Whether the results on `owners` are misses for now, because no client has yet decided if a new epoch begins.
    ///
    /// If any server may have lost invalidations, this holds for all results. If a server merely stores no epoch, such
    /// as a new shard, it holds only for the results on that server.
    pub(crate) fn is_undecided_for(&self, owners: &[NodeId]) -> bool {
        let is_open = |(id, server): (&NodeId, &OutdatedServer)| {
            server.decide_at_us.is_some() || server.may_be_evicted && owners.contains(id)
        };
        self.outdated.lock().iter().any(is_open)
    }

    /// Records a heartbeat that found `stored` on a server. Call [`Epoch::advance`] first.
    pub(crate) fn observe(
        &self,
        server: NodeId,
        current: OutdatedServer,
        stored: Option<StoredEpoch>,
        verdict: LossVerdict,
        now_us: u64,
    ) {
        let is_decided = stored.is_some_and(|stored| stored.history_id == current.history_id);

        self.change(|outdated| {
            let open = outdated.get(&server).filter(|entry| entry.decide_at_us.is_some());
            let cause = match verdict {
                LossVerdict::Restored => EpochCause::Rollback,
                LossVerdict::Swapped => EpochCause::Swap,
                // Suppose that a server fails over, and then restarts before a client has decided. A restart with a
                // complete append-only file needs no epoch, but the failover may. So the earlier cause is kept, unless
                // it is itself a restart.
                _ => open
                    .map(|entry| entry.cause)
                    .filter(|&cause| cause != EpochCause::Restart)
                    .unwrap_or(current.cause),
            };
            let decide_at_us = match verdict {
                // The server has gone back to older data, so decide even if another client already has. That client may
                // never have seen the lost writes. It would then assume an ordinary restart, which needs no epoch if
                // the server has an append-only file.
                _ if cause == EpochCause::Rollback => Some(now_us),
                _ if is_decided => None,
                LossVerdict::Replaced => Some(now_us),
                LossVerdict::Swapped if stored.is_some() => Some(now_us),
                LossVerdict::Unknown if stored.is_some() => Some(now_us + DECISION_US),
                _ => open.and_then(|entry| entry.decide_at_us),
            };

            let is_current = is_decided && stored.is_some_and(|stored| stored.began_us >= self.began_us());
            if is_current && decide_at_us.is_none() {
                outdated.remove(&server);
            } else {
                let entry = OutdatedServer {
                    decide_at_us,
                    cause,
                    is_unwitnessed: verdict == LossVerdict::Unknown || open.is_some_and(|entry| entry.is_unwitnessed),
                    ..current
                };
                outdated.insert(server, entry);
            }
        });
    }

    /// The servers that need a decision or a write.
    pub(crate) fn outdated(&self) -> BTreeMap<NodeId, OutdatedServer> {
        self.outdated.lock().clone()
    }

    /// Records that a server was dealt with. If its write failed, the next heartbeat finds it outdated again.
    pub(crate) fn mark_updated(&self, server: NodeId, history_id: u64) {
        self.change(|outdated| outdated.retain(|&id, entry| (id, entry.history_id) != (server, history_id)));
    }

    /// The lock that `fork` must hold.
    pub(crate) fn lock(&self) -> &RawLock {
        raw(&self.outdated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURRENT: OutdatedServer = OutdatedServer {
        history_id: 2,
        decide_at_us: None,
        cause: EpochCause::Restart,
        may_be_evicted: false,
        is_unwitnessed: false,
    };

    /// What a server needs from this client.
    #[derive(Debug, PartialEq, Eq)]
    enum Needs {
        Nothing,
        Write,
        DecisionAt(u64),
    }

    fn after(heartbeats: &[(Option<u64>, LossVerdict)]) -> Needs {
        let epoch = Epoch::default();
        for &(history_id, verdict) in heartbeats {
            let stored = history_id.map(|history_id| StoredEpoch {
                history_id,
                began_us: 0,
            });
            epoch.observe(0, CURRENT, stored, verdict, 5);
        }

        let needs = match epoch.outdated().get(&0) {
            Some(server) => server.decide_at_us.map_or(Needs::Write, Needs::DecisionAt),
            None => Needs::Nothing,
        };
        assert_eq!(epoch.is_undecided(), matches!(needs, Needs::DecisionAt(_)));
        needs
    }

    #[test]
    fn client_that_knew_the_server_before_its_restart_decides_on_an_epoch_at_once() {
        assert_eq!(after(&[(Some(1), LossVerdict::Replaced)]), Needs::DecisionAt(5));
        assert_eq!(after(&[(Some(1), LossVerdict::Intact)]), Needs::Write);
        assert_eq!(
            after(&[(Some(2), LossVerdict::Replaced)]),
            Needs::Nothing,
            "another client was first"
        );
    }

    #[test]
    fn new_client_of_a_restarted_server_waits_for_another_client_to_decide_on_an_epoch() {
        let first = (Some(1), LossVerdict::Unknown);
        assert_eq!(
            after(&[first, (Some(1), LossVerdict::Intact)]),
            Needs::DecisionAt(5 + DECISION_US)
        );
        assert_eq!(after(&[first, (Some(2), LossVerdict::Intact)]), Needs::Nothing);
        assert_eq!(
            after(&[(None, LossVerdict::Unknown)]),
            Needs::Write,
            "no client has stored an id yet"
        );
    }
}
