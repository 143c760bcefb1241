//! One heartbeat's view of a primary, and what two of them say about the data in between. `history/` keeps them.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::epoch::OutdatedServer;
use crate::protocol::durability::{EpochReport, Persistence, Promotion, Replication, StoredEpoch};
use crate::protocol::request::MetadataKey;
use dcc_core::telemetry::servers::EpochCause;
use dcc_model::hash::point;
use dcc_model::ids::{NodeId, PartitionId};

/// Two heartbeats that are sent within this time can reach the server out of order. If they are further apart, a lower
/// server time means that the server's clock has stepped back.
const OVERLAP_US: u64 = 250_000;

/// A primary's answers to one heartbeat.
#[derive(Clone, Debug)]
pub struct Observation {
    /// Identifies the server across restarts and failovers. In a cluster it is the address, so a failover brings a new
    /// name.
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
    /// The metadata key that was asked for `epoch`.
    pub metadata: Option<MetadataKey>,
    /// `None` if that was not read.
    pub epoch: Option<EpochReport>,
    /// A server with a new name may be the promoted replica of a known primary, as in a cluster.
    pub may_be_successor: bool,
    /// It has joined a cluster in addition to all known primaries, and so replaces none. Used only if its name is new.
    pub is_new_shard: bool,
    /// It belongs to a fleet. Even if it restarts empty, another server may still have the record that a lost write had
    /// replaced.
    pub is_fleet_member: bool,
    /// Each of its keys has another replica that is in sync.
    pub is_covered: bool,
}

impl Observation {
    pub(crate) fn promoted_from(&self) -> Option<Promotion> {
        self.replication?.promoted_from
    }

    /// Whether the server was a replica and has been promoted to primary. A primary that restarts from its own
    /// snapshot also reports `promoted_from`, but does not count.
    pub(crate) fn is_promoted(&self) -> bool {
        self.replication
            .is_some_and(|replication| replication.promoted_from.is_some() && !replication.is_reloaded)
    }

    pub(crate) fn stored_epoch(&self) -> Option<StoredEpoch> {
        self.epoch?.stored
    }

    pub(crate) fn watermark(&self) -> Option<u64> {
        Some(self.epoch?.watermark)
    }

    /// Changes with every restart. Dragonfly has no `run_id`, but a new replication id for each run.
    pub(crate) fn run_id(&self) -> u64 {
        if self.run == 0 {
            self.replication.map_or(0, |replication| replication.id)
        } else {
            self.run
        }
    }

    /// Whether the server reports nothing about its history, as when it refuses `INFO`.
    pub(crate) fn lacks_history_info(&self) -> bool {
        self.run_id() == 0
    }

    /// Changes with every restart and failover.
    pub(crate) fn history_id(&self) -> u64 {
        let promotion = self.promoted_from().unwrap_or_default();
        point(&[self.run_id(), promotion.primary_id, promotion.first_missing_offset])
    }

    /// The entry that `Epoch` keeps for this server if its stored epoch turns out to be outdated.
    pub(crate) fn as_outdated(&self) -> OutdatedServer {
        // Without permission for `INFO`, a client cannot compute the history id. It keeps the stored one, or clients
        // that do have the permission would take the wrong id for a loss of data.
        let stored_id = self
            .stored_epoch()
            .filter(|_| self.lacks_history_info())
            .map(|stored| stored.history_id);
        OutdatedServer {
            history_id: stored_id.unwrap_or_else(|| self.history_id()),
            cause: if self.is_promoted() {
                EpochCause::Failover
            } else {
                EpochCause::Restart
            },
            may_be_evicted: self.epoch.is_some_and(|epoch| epoch.stored.is_none()) && !self.is_covered,
            decide_at_us: None,
            is_unwitnessed: false,
        }
    }

    /// Whether a client has stored the id of its current history. `None` if that was not read.
    pub(crate) fn is_decided(&self) -> Option<bool> {
        let stored = self.epoch?.stored;
        Some(stored.is_some_and(|stored| stored.history_id == self.as_outdated().history_id))
    }

    /// Whether the server's keys were replaced or deleted without a restart, as by `SWAPDB` or `FLUSHDB`. The stored
    /// history id is then wrong or missing. Always false in a cluster, where a slot migration looks the same.
    pub(crate) fn is_swapped_since(&self, last: &Self) -> bool {
        let has_lost_id = last.is_decided() == Some(true) && self.is_decided() == Some(false);
        // Of two heartbeats that overlap, the later one can reach the server first.
        let has_overtaken = self.server_us < last.server_us && self.sent_us < last.sent_us + OVERLAP_US;
        has_lost_id && !has_overtaken && self.history_id() == last.history_id() && !self.may_be_successor
    }

    /// Whether a server that reports nothing about its history has gone back to older data, or has restarted.
    pub(crate) fn is_rolled_back_since(&self, last: &Self) -> bool {
        let (true, Some(now), Some(before)) = (self.lacks_history_info(), self.epoch, last.epoch) else {
            return false;
        };

        let has_restarted = self.link != last.link && (1..=before.connection_id).contains(&now.connection_id);
        now.watermark < before.watermark || has_restarted
    }

    /// What the same metadata key held at the heartbeat `last`, and what it holds now.
    pub(crate) fn epoch_reports_since(&self, last: &Self) -> Option<(EpochReport, EpochReport)> {
        last.epoch.zip(self.epoch).filter(|_| self.metadata == last.metadata)
    }

    /// Whether a restarted server lacks writes that it had at the heartbeat `last`, as after a restore from a backup.
    /// False if a client has already begun a new epoch since then.
    pub(crate) fn is_restored_since(&self, last: &Self) -> bool {
        let Some((before, now)) = self.epoch_reports_since(last) else {
            return false;
        };

        let began_us = |report: EpochReport| report.stored.map(|stored| stored.began_us);
        let has_new_epoch = self.is_decided() == Some(true) && began_us(now) > began_us(before).max(last.server_us);
        !self.is_promoted() && now.is_behind(&before) && !has_new_epoch
    }

    /// Whether a restarted server seems to have lost all its keys, judged by its metadata key. That key has lost its
    /// epoch, or a client has created it again and it has none of the earlier checkpoints.
    pub(crate) fn seems_emptied_since(&self, last: &Self) -> bool {
        let Some((before, now)) = self.epoch_reports_since(last) else {
            return false;
        };

        let latest = before.latest_checkpoint().number;
        let has_earlier_checkpoint = now.checkpoints.iter().any(|number| (1..=latest).contains(number));
        let is_rewritten = self.is_decided() == Some(true) && latest > 0 && !has_earlier_checkpoint;
        self.promoted_from().is_none() && (before.stored.is_some() && now.stored.is_none() || is_rewritten)
    }

    /// Whether a server with a new name may have the data of a known primary.
    pub(crate) fn may_have_inherited(&self) -> bool {
        self.may_be_successor && !self.is_new_shard && !self.is_empty()
    }

    /// Whether the server cannot hold a record from an earlier history.
    pub(crate) fn is_empty(&self) -> bool {
        self.replication
            .is_some_and(|replication| replication.started_empty && replication.promoted_from.is_none())
    }
}
