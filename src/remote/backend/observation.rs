//! One heartbeat's view of a primary, and what two of them say about the data in between. `history.rs` keeps them.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::epoch::Outdated;
use crate::protocol::durability::{EpochReport, Persistence, Replication, StoredEpoch};
use dcc_core::model::hash::point;
use dcc_core::model::ids::{NodeId, PartitionId};

/// A primary's answers to one heartbeat.
#[derive(Clone, Debug)]
pub struct Observation {
    /// What stays the same when the server is replaced. In a cluster that is only the address.
    pub name: Arc<str>,
    /// The server's number.
    pub server: NodeId,
    /// The slots that it owns, in a cluster.
    pub slots: Vec<RangeInclusive<PartitionId>>,
    /// A hash of its `run_id`, or 0.
    pub run: u64,
    /// The connection that the answers came by.
    pub link: u64,
    /// When the heartbeat was sent, by this process's clock.
    pub sent_us: u64,
    /// The time by its own clock.
    pub server_us: Option<u64>,
    /// `None` if it does not report that.
    pub replication: Option<Replication>,
    /// `None` if it was not asked, or does not report that.
    pub persistence: Option<Persistence>,
    /// `None` if that was not read.
    pub epoch: Option<EpochReport>,
    /// A new name may replace a known primary, as in a cluster.
    pub may_be_successor: bool,
    /// Each of its keys has another replica that is in sync.
    pub is_covered: bool,
}

impl Observation {
    pub(super) fn promoted_from(&self) -> Option<(u64, u64)> {
        self.replication?.promoted_from
    }

    /// Whether it has taken over as a replica, and did not load its data from a file.
    pub(super) fn is_promoted(&self) -> bool {
        self.replication
            .is_some_and(|of| of.promoted_from.is_some() && !of.is_reloaded)
    }

    pub(super) fn stored_epoch(&self) -> Option<StoredEpoch> {
        self.epoch?.stored
    }

    pub(super) fn watermark(&self) -> Option<u64> {
        Some(self.epoch?.watermark)
    }

    /// Changes with every restart. Dragonfly has no `run_id`, but a new replication id for each run.
    pub(super) fn run_id(&self) -> u64 {
        if self.run == 0 {
            self.replication.map_or(0, |of| of.id)
        } else {
            self.run
        }
    }

    /// Whether the server reports nothing about its history, as when it refuses `INFO`.
    pub(super) fn is_blind(&self) -> bool {
        self.run_id() == 0
    }

    /// Changes with every restart and failover.
    pub(super) fn history_id(&self) -> u64 {
        let (from, offset) = self.promoted_from().unwrap_or_default();
        point(&[self.run_id(), from, offset])
    }

    /// This server, in case its stored epoch is not the current one.
    pub(super) fn as_outdated(&self) -> Outdated {
        // A client that may not use `INFO` must not contradict those that may.
        let stored_id = self
            .stored_epoch()
            .filter(|_| self.is_blind())
            .map(|stored| stored.history_id);
        Outdated {
            history_id: stored_id.unwrap_or_else(|| self.history_id()),
            may_have_log: !self.is_promoted(),
            may_be_evicted: self.epoch.is_some_and(|of| of.stored.is_none()) && !self.is_covered,
            ..Outdated::default()
        }
    }

    /// Whether a client has stored the id of its current history. `None` if that was not read.
    pub(super) fn is_decided(&self) -> Option<bool> {
        Some(
            self.epoch?
                .stored
                .is_some_and(|stored| stored.history_id == self.as_outdated().history_id),
        )
    }

    /// Whether a running server has lost or changed its stored history id: its keys were replaced. In a cluster, that key can
    /// also migrate.
    pub(super) fn is_swapped_since(&self, last: &Self) -> bool {
        self.history_id() == last.history_id()
            && !self.may_be_successor
            && (last.is_decided(), self.is_decided()) == (Some(true), Some(false))
    }

    /// Whether a server that reports nothing about its history has gone back to older data, or has restarted.
    pub(super) fn is_rolled_back_since(&self, last: &Self) -> bool {
        let (true, Some(now), Some(before)) = (self.is_blind(), self.epoch, last.epoch) else {
            return false;
        };
        now.watermark < before.watermark
            || self.link != last.link && (1..=before.connection_id).contains(&now.connection_id)
    }

    /// Whether the server cannot hold a record from an earlier history.
    pub(super) fn is_empty(&self) -> bool {
        self.replication
            .is_some_and(|of| of.started_empty && of.promoted_from.is_none())
    }
}
