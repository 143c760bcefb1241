//! What a client remembers of one server's heartbeats, to compare the next one with.

use std::collections::VecDeque;
use std::sync::Arc;

use super::HistoryState;
use crate::protocol::durability::Persistence;
use crate::protocol::request::MetadataKey;
use crate::recovery::checkpoints::CheckpointLog;
use crate::recovery::observation::Observation;

/// After a crash, an append-only file may lack the writes that are more recent than this.
const APPEND_DELAY_US: u64 = 3_000_000;

/// Replication offsets are kept for this many heartbeats. A replica that lags more is treated as lacking everything.
const POSITIONS_MAX: usize = 256;

/// Where a primary's replication stood at one heartbeat.
#[derive(Clone, Copy)]
pub(super) struct ReplicationPosition {
    pub(super) sent_us: u64,
    pub(super) id: u64,
    pub(super) offset: u64,
    pub(super) watermark: Option<u64>,
}

pub(super) struct ServerHistory {
    pub(super) last: Observation,
    /// Oldest first.
    pub(super) positions: VecDeque<ReplicationPosition>,
    /// A restart would bring back the writes up to this time.
    pub(super) saved_us: u64,
    /// Since when every heartbeat has found it without a replica. `None` if it has one, or has never replicated.
    pub(super) alone_since_us: Option<u64>,
    /// If a heartbeat has failed since `last`: the earliest time at which that outage can have begun.
    pub(super) outage_since_us: Option<u64>,
    /// The last heartbeat found the same watermark as the one before.
    pub(super) is_watermark_idle: bool,
    /// A heartbeat has read its stored epoch. The first heartbeats to a cluster node may not know its metadata key yet.
    pub(super) has_shown_epoch: bool,
    /// The metadata key that last held its epoch, and the time of the last heartbeat that did not find the epoch
    /// missing. Used to tell a slot migration from an eviction of that key. A restart or a failover resets it.
    pub(super) epoch_location: Option<(MetadataKey, u64)>,
    pub(super) checkpoints: CheckpointLog,
    /// This client saw it join its cluster, in its current history.
    pub(super) is_new_shard: bool,
}

/// Stores an observation. `ahead_us` is server time less this process's time, modulo 2^64.
pub(super) fn store_observation(servers: &mut HistoryState, current: &Observation, ahead_us: u64, has_changed: bool) {
    servers.first_us.get_or_insert(current.sent_us);
    let new = || ServerHistory {
        last: current.clone(),
        positions: VecDeque::new(),
        saved_us: 0,
        alone_since_us: None,
        outage_since_us: None,
        is_watermark_idle: false,
        has_shown_epoch: false,
        epoch_location: None,
        checkpoints: CheckpointLog::default(),
        is_new_shard: current.is_new_shard,
    };
    let known = servers.known.entry(Arc::clone(&current.name)).or_insert_with(new);

    let is_alone = current
        .replication
        .is_some_and(|replication| replication.replicas == 0 && replication.offset > 0);
    known.alone_since_us = is_alone.then(|| known.alone_since_us.unwrap_or(current.sent_us));
    known.is_watermark_idle = known.last.watermark() == current.watermark();
    known.has_shown_epoch |= current.epoch.is_some();

    if has_changed {
        known.epoch_location = None;
        known.is_new_shard = false;
    } else {
        known.checkpoints.observe(&known.last, current);
    }
    known.epoch_location = match current.epoch {
        Some(report) if report.stored.is_some() => current.metadata.map(|key| (key, current.sent_us)),
        Some(_) => known.epoch_location,
        // The key could not be read, as during its migration. Renew the time, so that `METADATA_MOVE_US` counts from
        // the end of the migration.
        None => known.epoch_location.map(|(key, _)| (key, current.sent_us)),
    };

    known.last = current.clone();
    known.outage_since_us = None;
    known.saved_us = match current.persistence {
        Some(Persistence::Snapshot(at_s)) => at_s
            .saturating_mul(1_000_000)
            .wrapping_sub(ahead_us)
            .min(current.sent_us),
        Some(Persistence::AppendOnly { .. }) => current.sent_us.saturating_sub(APPEND_DELAY_US),
        None if has_changed => 0,
        None => known.saved_us,
    };

    if known.positions.len() == POSITIONS_MAX {
        known.positions.pop_front();
    }
    let sent_us = current.sent_us;
    let watermark = current.watermark();
    known
        .positions
        .extend(current.replication.map(|replication| ReplicationPosition {
            sent_us,
            id: replication.id,
            offset: replication.offset,
            watermark,
        }));
}
