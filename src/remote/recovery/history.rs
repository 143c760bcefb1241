//! Detects that a server may hold stale records: after a restart, a failover, or an outage during which invalidations
//! failed. Backends feed it from their heartbeats, before they use a server.
//!
//! Every client then repeats its own invalidations (`journal.rs`). It cannot know when the other clients have done so.
//! It therefore *quarantines* the server for as long as they need: computed results from before are misses, and reads
//! of stored values wait.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::checkpoints::CheckpointLog;
use super::epoch::LossVerdict;
use super::journal::RepeatReason;
use super::observation::Observation;
use super::quarantine::{
    AFTER_OUTAGE_US, ClockReading, Quarantine, QuarantinePeriod, WITHOUT_OUTAGE_US, first_quarantine, written_us_of,
};
use crate::protocol::durability::{Checkpoint, Persistence, Promotion};
use crate::protocol::record::Header;
use crate::protocol::request::MetadataKey;
use dcc_core::model::ids::{NodeId, PartitionId};
use dcc_core::system::lock::{Mutex, RawLock, raw};

/// An invalidation that is delayed by less than this still arrives within the staleness bound of two seconds.
const TOLERATED_US: u64 = 1_500_000;

/// A quarantine is kept this long after its end, for the reads that began in it and are still running.
const QUARANTINE_RETENTION_US: u64 = 600_000_000;

/// An append-only file may lack the writes of this last period.
const APPEND_DELAY_US: u64 = 3_000_000;

/// The time for storing the epoch under a server's new metadata key, from the last heartbeat that did not miss it.
const METADATA_MOVE_US: u64 = 4_000_000;

/// Replication offsets are kept for this many heartbeats. A replica that lags more is treated as lacking everything.
const POSITIONS_MAX: usize = 256;

/// A server may have lost writes. Times are by this process's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataLoss {
    /// Writes that were acknowledged from this time on must be replayed.
    pub replay_from_us: u64,
    /// Stale records can only stem from writes after this time. `None` if no stale record can be served.
    pub intact_until_us: Option<u64>,
    /// Which kind of replay it needs.
    pub reason: RepeatReason,
}

/// A server whose stored history id must be checked, for `on_data_loss="clear"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnverifiedServer {
    /// The server.
    pub server: NodeId,
    /// The id of its current history.
    pub history_id: u64,
    /// This client has seen it lose data.
    pub has_lost: bool,
    /// No stale record can be served from it, so the id is only stored.
    pub is_harmless: bool,
}

/// Where a primary's replication stood at one heartbeat.
#[derive(Clone, Copy)]
struct ReplicationPosition {
    sent_us: u64,
    id: u64,
    offset: u64,
    watermark: Option<u64>,
}

struct ServerHistory {
    last: Observation,
    /// Oldest first.
    positions: VecDeque<ReplicationPosition>,
    /// A restart would bring back the writes up to this time.
    saved_us: u64,
    /// The first of the latest heartbeats that all found it without a replica.
    alone_since_us: Option<u64>,
    has_failed: bool,
    /// The last heartbeat found the same watermark as the one before.
    is_watermark_idle: bool,
    /// A heartbeat has read its stored epoch. The first ones to a cluster node may not know where that is.
    has_shown_epoch: bool,
    /// The metadata key that last held its epoch in this history, and the last heartbeat that did not miss the epoch.
    epoch_location: Option<(MetadataKey, u64)>,
    checkpoints: CheckpointLog,
    /// This client saw it join its cluster, in its current history.
    is_new_shard: bool,
}

#[derive(Default)]
struct HistoryState {
    known: BTreeMap<Arc<str>, ServerHistory>,
    first_us: Option<u64>,
    quarantined: Vec<Quarantine>,
    unverified: BTreeMap<NodeId, UnverifiedServer>,
}

impl HistoryState {
    /// The heartbeats that found this replication id, in no particular order.
    fn positions(&self, id: u64) -> impl Iterator<Item = &ReplicationPosition> {
        self.known
            .values()
            .flat_map(|known| &known.positions)
            .filter(move |position| position.id == id)
    }

    /// The last heartbeat whose writes a promoted server has, and whether it was the last one to the old primary.
    fn inherited_until_us(&self, promotion: Promotion) -> Option<(u64, bool)> {
        let last_inherited = |known: &ServerHistory| {
            let position = known.positions.iter().rfind(|position| {
                position.id == promotion.primary_id && position.offset < promotion.first_missing_offset
            })?;
            Some((position.sent_us, position.sent_us == known.last.sent_us))
        };
        self.known.values().filter_map(last_inherited).max()
    }

    /// Whether a promoted server lacks at most the last moments of its old primary, in which no process has ended.
    /// `None` if this client never saw that primary.
    fn was_in_sync(&self, promotion: Promotion) -> Option<bool> {
        let last = self
            .positions(promotion.primary_id)
            .max_by_key(|position| position.sent_us)?;
        let inherited = self
            .positions(promotion.primary_id)
            .filter(|position| position.offset < promotion.first_missing_offset)
            .max_by_key(|position| position.sent_us);
        Some(inherited.is_some_and(|position| {
            last.sent_us - position.sent_us <= TOLERATED_US && position.watermark == last.watermark
        }))
    }

    fn last_of(&self, server: NodeId) -> Option<&ServerHistory> {
        self.known
            .values()
            .filter(|known| known.last.server == server)
            .max_by_key(|known| known.last.sent_us)
    }

    /// Drops the quarantines that ended long ago, and adds one for this server if there is a `new` period.
    fn update_quarantines(&mut self, current: &Observation, now_us: u64, new: Option<QuarantinePeriod>) {
        self.quarantined
            .retain(|quarantine| now_us < quarantine.period.until_us + QUARANTINE_RETENTION_US);
        for quarantine in &mut self.quarantined {
            quarantine
                .server
                .take_if(|(server, name)| *server == current.server && *name != current.name);
        }

        self.quarantined.extend(new.map(|period| Quarantine {
            server: Some((current.server, Arc::clone(&current.name))),
            slots: current.slots.clone(),
            period,
        }));
    }

    /// The last heartbeat that was certainly before the promotion. A replaced primary refuses writes, so its offset
    /// stands still while clients check their invalidations against its outdated records.
    fn before_promotion_us(&self, promotion: Promotion) -> Option<u64> {
        self.positions(promotion.primary_id)
            .filter(|position| position.offset + 1 < promotion.first_missing_offset)
            .map(|position| position.sent_us)
            .max()
    }

    /// Whether the server is not the one, or does not have the data, that the client last knew there.
    fn has_changed(&self, current: &Observation) -> bool {
        let Some(ServerHistory { last, .. }) = self.known.get(&current.name) else {
            // A primary that is found at the start may have been promoted long ago.
            let is_late = self
                .first_us
                .is_some_and(|first_us| current.sent_us > first_us + TOLERATED_US);
            let follows_known = |promotion: Promotion| self.positions(promotion.primary_id).next().is_some();
            // One that has restarted since its promotion no longer reports it.
            let has_old_data = current.may_have_inherited();
            return current.may_be_successor
                && (is_late && has_old_data || current.promoted_from().is_some_and(follows_known));
        };

        // `master_replid` alone also changes when the first replica attaches, which loses nothing.
        let is_newly_promoted = current
            .promoted_from()
            .is_some_and(|from| Some(from) != last.promoted_from());
        current.run_id() != last.run_id() || current.is_rolled_back_since(last) || is_newly_promoted
    }

    /// Whether a new shard has got its metadata key from another primary, with the id of that one's history.
    fn has_imported_epoch(&self, current: &Observation) -> bool {
        let is_new_shard = self
            .known
            .get(&current.name)
            .map_or(current.is_new_shard, |known| known.is_new_shard);
        let stored_id = current.stored_epoch().map(|stored| stored.history_id);
        let is_source =
            |known: &ServerHistory| known.last.name != current.name && Some(known.last.history_id()) == stored_id;
        is_new_shard && !self.has_changed(current) && self.known.values().any(is_source)
    }

    /// What this client must replay after a heartbeat. `is_harmless`: the server can serve no stale record.
    fn loss(&self, current: &Observation, has_changed: bool, is_harmless: bool) -> Option<DataLoss> {
        let known = self.known.get(&current.name);
        // Without INFO, every new connection may lead to another server.
        let is_unidentified =
            current.lacks_history_info() && known.is_some_and(|known| known.last.link != current.link);
        let may_have_succeeded = known.is_none() && current.may_have_inherited();
        if !(has_changed || is_unidentified || may_have_succeeded) {
            return None;
        }

        let promotion = current.promoted_from().filter(|_| has_changed);
        let restarted = known.filter(|_| !current.is_promoted());
        let kept_us = restarted.and_then(|known| known.checkpoints.kept_until_us(current));
        let replicated_us = promotion.and_then(|from| self.before_promotion_us(from));
        // Other clients may have filled an empty server while this one still used its predecessor.
        let empty_until_us = current
            .replication
            .filter(|_| current.is_empty() && !current.is_fleet_member)
            .map(|replication| replication.started_us);

        let saved_us = known.filter(|_| promotion.is_none()).map(|known| known.saved_us);
        let inherited = promotion.and_then(|from| self.inherited_until_us(from));
        let intact_until_us = inherited.map(|(until_us, _)| until_us).max(saved_us).max(kept_us);

        // A server with Redis 6 or an append-only file does not say that it started empty.
        let seems_empty = restarted.is_some_and(|known| kept_us.is_none() && current.seems_emptied_since(&known.last));
        Some(DataLoss {
            replay_from_us: kept_us.max(replicated_us).max(empty_until_us).unwrap_or(0),
            intact_until_us: (has_changed && !is_harmless).then_some(intact_until_us.unwrap_or(0)),
            reason: if current.is_empty() || seems_empty {
                RepeatReason::Emptied
            } else {
                RepeatReason::Lost
            },
        })
    }

    /// Keeps reads from a server until its stored history id has been checked.
    fn require_verification(&mut self, current: &Observation, has_changed: bool, is_harmless: bool) {
        let had_lost = self
            .unverified
            .get(&current.server)
            .is_some_and(|earlier| earlier.has_lost);
        let unverified = UnverifiedServer {
            server: current.server,
            history_id: current.history_id(),
            has_lost: has_changed && !is_harmless || had_lost,
            is_harmless,
        };
        self.unverified.insert(current.server, unverified);
    }
}

/// What one client knows of its servers' histories.
#[derive(Default)]
pub struct History {
    servers: Mutex<HistoryState>,
    /// No record is suspect from this time on. Lets reads skip the lock.
    suspect_until_us: AtomicU64,
}

impl History {
    fn change<R>(&self, change: impl FnOnce(&mut HistoryState) -> R) -> R {
        let mut servers = self.servers.lock();
        let result = change(&mut servers);

        let until_us = if servers.unverified.is_empty() {
            let ends = servers.quarantined.iter().map(|quarantine| quarantine.period.until_us);
            ends.max().unwrap_or(0)
        } else {
            u64::MAX
        };
        self.suspect_until_us.store(until_us, Ordering::Release);
        result
    }

    /// Records that a heartbeat to this server failed.
    pub fn note_failure(&self, name: &str) {
        if let Some(known) = self.servers.lock().known.get_mut(name) {
            known.has_failed = true;
        }
    }

    /// What a heartbeat says about the server's invalidations. Call it before [`History::observe`].
    pub fn verdict(&self, current: &Observation) -> LossVerdict {
        let servers = self.servers.lock();
        let known = servers.known.get(&current.name);
        let has_changed = servers.has_changed(current);
        let is_in_sync = current.promoted_from().and_then(|from| servers.was_in_sync(from));
        let is_unknown = known.is_none_or(|known| !known.has_shown_epoch && !has_changed);

        match known {
            Some(known) if known.last.sent_us > current.sent_us => LossVerdict::Intact,
            Some(known) if current.is_swapped_since(&known.last) => LossVerdict::Swapped,
            _ if current.is_covered || current.is_empty() || servers.has_imported_epoch(current) => LossVerdict::Intact,
            _ if is_unknown && is_in_sync.is_none() && !(current.lacks_history_info() && has_changed) => {
                LossVerdict::Unknown
            }
            _ if has_changed
                && (current.lacks_history_info() || current.is_promoted() && is_in_sync == Some(false)) =>
            {
                LossVerdict::Lost
            }
            Some(known) if has_changed && current.is_restored_since(&known.last) => LossVerdict::Restored,
            _ if has_changed && !(current.is_promoted() && is_in_sync.is_some()) => LossVerdict::Replaced,
            _ => LossVerdict::Intact,
        }
    }

    /// Records a heartbeat, and quarantines the server if necessary.
    /// With `verifies`, a server that is new or has changed is not read until [`History::verified`] is called.
    pub fn observe(&self, current: &Observation, time: ClockReading, verifies: bool) -> Option<DataLoss> {
        let now_us = time.monotonic_us;

        self.change(|servers| {
            let known = servers.known.get(&current.name);
            if known.is_some_and(|known| known.last.sent_us > current.sent_us) {
                return None;
            }

            let is_new = known.is_none();
            let has_changed = servers.has_changed(current);
            let is_empty = current.is_empty();
            let is_harmless = current.is_covered || is_empty && (has_changed || is_new);

            let inherited = current
                .promoted_from()
                .and_then(|from| servers.inherited_until_us(from));
            let is_long = |since_us: u64| now_us.saturating_sub(since_us) > TOLERATED_US;
            let had_outage = known.is_some_and(|known| known.has_failed && is_long(known.last.sent_us));
            let quarantine_us = match inherited {
                Some((until_us, true)) if has_changed && is_long(until_us) => Some(AFTER_OUTAGE_US),
                _ if had_outage => Some(AFTER_OUTAGE_US),
                // A planned failover: at most the writes since the last heartbeat are lost.
                Some((_, true)) => None,
                _ => has_changed.then_some(WITHOUT_OUTAGE_US),
            };

            let loss = servers.loss(current, has_changed, is_harmless);
            let quarantine = match quarantine_us {
                _ if is_harmless => None,
                Some(quarantine_us) => Some(time.quarantine_for(quarantine_us)),
                // No record is suspect, but heartbeats stay frequent: only they show a clear record that is stored
                // again.
                None if has_changed => Some(QuarantinePeriod {
                    before_us: 0,
                    until_us: now_us + WITHOUT_OUTAGE_US,
                }),
                None if known.is_some_and(|known| known.has_shown_epoch) => None,
                None if servers.has_imported_epoch(current) => None,
                None => first_quarantine(current, time),
            };

            servers.update_quarantines(current, now_us, quarantine);
            if verifies && (is_new || has_changed) {
                servers.require_verification(current, has_changed, is_harmless);
            }
            store_observation(servers, current, time.server_us.wrapping_sub(now_us), has_changed);
            loss
        })
    }

    /// Whether any server is quarantined or unverified.
    #[inline]
    pub fn has_suspects(&self, now_us: u64) -> bool {
        now_us < self.suspect_until_us.load(Ordering::Acquire)
    }

    /// Whether a record from this server and in this slot may be stale. Without a header: whether any may.
    pub(crate) fn is_suspect(
        &self,
        server: NodeId,
        slot: Option<PartitionId>,
        header: Option<Header>,
        now_us: u64,
    ) -> bool {
        let servers = self.servers.lock();
        let written_us = header.map_or(0, written_us_of);

        let is_quarantined = servers.quarantined.iter().any(|quarantine| {
            let period = &quarantine.period;
            now_us < period.until_us && written_us < period.before_us && quarantine.covers(server, slot)
        });
        let unverified = servers.unverified.get(&server);
        is_quarantined || unverified.is_some_and(|server| server.has_lost || !server.is_harmless)
    }

    /// How many replicas a server had at its last heartbeat.
    pub(crate) fn replicas_of(&self, server: NodeId) -> u64 {
        let servers = self.servers.lock();
        let replication = servers.last_of(server).and_then(|known| known.last.replication);
        replication.map_or(0, |replication| replication.replicas)
    }

    /// Since when a server that has replicated before is known to have no replica.
    pub(crate) fn alone_since_us(&self, server: NodeId) -> Option<u64> {
        self.servers.lock().last_of(server)?.alone_since_us
    }

    /// Whether only its watermark would show a loss on this server, and no client has advanced that since the last
    /// heartbeat.
    pub(crate) fn take_idle_watermark(&self, server: NodeId) -> bool {
        let mut servers = self.servers.lock();
        let mut without_info = servers
            .known
            .values_mut()
            .filter(|known| known.last.server == server && known.last.lacks_history_info());
        without_info.any(|known| std::mem::take(&mut known.is_watermark_idle))
    }

    /// The checkpoint to send to a server now, if this client's write at `written_us` needs one.
    pub(crate) fn take_due_checkpoint(
        &self,
        server: NodeId,
        written_us: u64,
        random: impl FnOnce() -> u64,
    ) -> Option<(MetadataKey, Checkpoint)> {
        let mut servers = self.servers.lock();
        let name = Arc::clone(&servers.last_of(server)?.last.name);
        let known = servers.known.get_mut(&name)?;
        let checkpoint = known.checkpoints.take_due(&known.last, written_us, random)?;
        Some((known.last.metadata?, checkpoint))
    }

    /// Whether a migration has just given a server another metadata key, which has no epoch yet. Call it before
    /// [`History::observe`].
    pub(crate) fn has_new_metadata_key(&self, current: &Observation) -> bool {
        let servers = self.servers.lock();
        let location = servers.known.get(&current.name).and_then(|known| known.epoch_location);
        let has_moved = |(key, seen_us)| Some(key) != current.metadata && current.sent_us < seen_us + METADATA_MOVE_US;
        location.is_some_and(has_moved) && !servers.has_changed(current)
    }

    /// Whether a heartbeat has read any server's epoch.
    pub(crate) fn has_read_epoch(&self) -> bool {
        self.servers.lock().known.values().any(|known| known.has_shown_epoch)
    }

    /// The servers that wait for [`History::verified`].
    pub(crate) fn unverified(&self) -> Vec<UnverifiedServer> {
        self.servers.lock().unverified.values().copied().collect()
    }

    /// Records that a server holds no record from before a loss of data, or is no longer used.
    pub fn verified(&self, server: UnverifiedServer) {
        self.change(|servers| servers.unverified.retain(|_, known| *known != server));
    }

    /// Ends all quarantines.
    pub(crate) fn end_quarantines(&self) {
        self.change(|servers| servers.quarantined.clear());
    }

    /// The lock that `fork` must hold.
    pub fn lock(&self) -> &RawLock {
        raw(&self.servers)
    }
}

/// Stores an observation. `ahead_us` is server time less this process's time, modulo 2^64.
fn store_observation(servers: &mut HistoryState, current: &Observation, ahead_us: u64, has_changed: bool) {
    servers.first_us.get_or_insert(current.sent_us);
    let new = || ServerHistory {
        last: current.clone(),
        positions: VecDeque::new(),
        saved_us: 0,
        alone_since_us: None,
        has_failed: false,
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
        // The key is migrating.
        None => known.epoch_location.map(|(key, _)| (key, current.sent_us)),
    };

    known.last = current.clone();
    known.has_failed = false;
    known.saved_us = match current.persistence {
        Some(Persistence::Snapshot(at_s)) => at_s
            .saturating_mul(1_000_000)
            .wrapping_sub(ahead_us)
            .min(current.sent_us),
        Some(Persistence::AppendOnly) => current.sent_us.saturating_sub(APPEND_DELAY_US),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::durability::{EpochReport, Replication, StoredEpoch};

    const SECOND: u64 = 1_000_000;

    fn at(time_us: u64) -> ClockReading {
        ClockReading {
            monotonic_us: time_us,
            server_us: time_us,
        }
    }

    fn promotion(primary_id: u64, first_missing_offset: u64) -> Option<Promotion> {
        Some(Promotion {
            primary_id,
            first_missing_offset,
        })
    }

    fn observation(second: u64, run: u64, id: u64, offset: u64, promoted_from: Option<Promotion>) -> Observation {
        Observation {
            name: "".into(),
            server: 0,
            slots: Vec::new(),
            run,
            link: run,
            sent_us: second * SECOND,
            server_us: None,
            replication: Some(Replication {
                id,
                offset,
                promoted_from,
                ..Replication::default()
            }),
            persistence: None,
            metadata: Some(0),
            epoch: None,
            may_be_successor: false,
            is_new_shard: false,
            is_fleet_member: false,
            is_covered: false,
        }
    }

    /// The loss, and whether the server is quarantined, after a primary was seen at the offsets 10, 20 and 30.
    fn after(next: &Observation) -> (Option<DataLoss>, bool) {
        let history = History::default();
        for second in 1..=3 {
            let before = Observation {
                persistence: Some(Persistence::Snapshot(2)),
                ..observation(second, 1, 7, 10 * second, None)
            };
            assert_eq!(history.observe(&before, at(before.sent_us), false), None);
        }

        let loss = history.observe(next, at(next.sent_us), false);
        assert!(!history.has_suspects(next.sent_us + WITHOUT_OUTAGE_US));
        (loss, history.is_suspect(0, None, None, next.sent_us))
    }

    fn loss(replay_from: u64, intact_until: u64) -> Option<DataLoss> {
        Some(DataLoss {
            replay_from_us: replay_from * SECOND,
            intact_until_us: Some(intact_until * SECOND),
            reason: RepeatReason::Lost,
        })
    }

    #[test]
    fn migrated_metadata_key_does_not_bring_the_quarantine_of_its_old_shard() {
        let mut importer = observation(9, 1, 7, 0, None);
        importer.server_us = Some(9 * SECOND);
        importer.replication = Some(Replication {
            started_empty: true,
            ..Replication::default()
        });

        let own_id = importer.history_id();
        for (history_id, is_quarantined) in [(own_id, true), (own_id ^ 1, false)] {
            importer.epoch = Some(EpochReport {
                stored: Some(StoredEpoch {
                    history_id,
                    began_us: 0,
                }),
                quarantined_us: 8 * SECOND,
                ..EpochReport::default()
            });
            assert_eq!(first_quarantine(&importer, at(9 * SECOND)).is_some(), is_quarantined);
        }
    }

    #[test]
    fn first_client_of_a_restarted_server_begins_a_quarantine() {
        let mut restarted = observation(9, 1, 7, 0, None);

        let own_id = restarted.history_id();
        for (history_id, is_quarantined) in [(own_id, false), (own_id ^ 1, true)] {
            restarted.epoch = Some(EpochReport {
                stored: Some(StoredEpoch {
                    history_id,
                    began_us: 0,
                }),
                ..EpochReport::default()
            });
            assert_eq!(first_quarantine(&restarted, at(9 * SECOND)).is_some(), is_quarantined);
        }
    }

    #[test]
    fn failover_replays_from_the_last_heartbeat_that_the_replica_had() {
        assert_eq!(after(&observation(4, 2, 8, 25, promotion(7, 26))), (loss(2, 2), true));
        assert_eq!(
            after(&observation(4, 1, 9, 25, promotion(8, 26))),
            (loss(0, 0), true),
            "there and back, under one run_id"
        );
    }

    #[test]
    fn only_a_restart_or_a_lagging_replica_calls_for_a_new_epoch() {
        let history = History::default();
        assert_eq!(history.verdict(&observation(1, 1, 7, 10, None)), LossVerdict::Unknown);
        history.observe(&observation(0, 1, 7, 0, None), at(0), false);
        assert_eq!(
            history.verdict(&observation(1, 1, 7, 10, None)),
            LossVerdict::Unknown,
            "its epoch was not read yet"
        );

        for second in 1..=3 {
            let current = Observation {
                epoch: Some(EpochReport::default()),
                ..observation(second, 1, 7, 10 * second, None)
            };
            history.observe(&current, at(second * SECOND), false);
        }

        let promoted = |lacks_from| history.verdict(&observation(4, 2, 8, 0, promotion(7, lacks_from)));
        assert_eq!(
            [31, 21, 11].map(promoted),
            [LossVerdict::Intact, LossVerdict::Intact, LossVerdict::Lost]
        );
        assert_eq!(
            [1, 2].map(|run| history.verdict(&observation(4, run, 7, 0, None))),
            [LossVerdict::Intact, LossVerdict::Replaced]
        );
    }

    #[test]
    fn short_lag_calls_for_a_new_epoch_if_a_process_ended_during_it() {
        let history = History::default();
        for (second, watermark) in [(1, 4), (2, 4), (3, 5)] {
            let epoch = Some(EpochReport {
                watermark,
                ..EpochReport::default()
            });
            let before = Observation {
                epoch,
                ..observation(second, 1, 7, 10 * second, None)
            };
            history.observe(&before, at(before.sent_us), false);
        }

        let promoted = |lacks_from| history.verdict(&observation(4, 2, 8, 0, promotion(7, lacks_from)));
        assert_eq!([31, 21].map(promoted), [LossVerdict::Intact, LossVerdict::Lost]);
    }

    #[test]
    fn planned_failover_is_replayed_without_a_quarantine() {
        assert_eq!(after(&observation(4, 2, 8, 30, promotion(7, 31))), (loss(2, 3), false));
    }

    #[test]
    fn cluster_primary_that_restarted_after_its_promotion_is_a_loss() {
        let successor = Observation {
            name: "replica".into(),
            may_be_successor: true,
            ..observation(4, 2, 8, 0, None)
        };
        assert_eq!(after(&successor), (loss(0, 0), true));
    }

    #[test]
    fn restart_replays_everything_and_is_intact_up_to_the_snapshot() {
        assert_eq!(after(&observation(4, 2, 8, 0, None)), (loss(0, 2), true));
    }

    #[test]
    fn restart_replays_from_the_last_checkpoint_that_was_seen_before_it() {
        let with = |second, run, checkpoints| Observation {
            epoch: Some(EpochReport {
                checkpoints,
                ..EpochReport::default()
            }),
            ..observation(second, run, run, 0, None)
        };
        let after_restart = |checkpoints| {
            let history = History::default();
            for (second, checkpoints) in [(1, [10, 0, 0, 0]), (2, [10, 20, 0, 0]), (3, [10, 20, 30, 0])] {
                history.observe(&with(second, 1, checkpoints), at(second * SECOND), false);
            }

            let restarted = with(4, 2, checkpoints);
            let verdict = history.verdict(&restarted);
            let loss = history.observe(&restarted, at(4 * SECOND), false).expect("a restart");
            (loss.replay_from_us / SECOND, verdict)
        };

        assert_eq!(after_restart([10, 20, 30, 40]), (2, LossVerdict::Replaced));
        assert_eq!(after_restart([10, 20, 0, 0]), (1, LossVerdict::Restored));
        assert_eq!(
            after_restart([10, 99, 0, 0]),
            (0, LossVerdict::Restored),
            "99 is from after the restart"
        );
    }

    #[test]
    fn empty_server_lacks_only_the_writes_since_its_start_unless_it_is_in_a_fleet() {
        for (is_fleet_member, replay_from_us) in [(false, 3 * SECOND), (true, 0)] {
            let replication = Some(Replication {
                started_empty: true,
                started_us: 3 * SECOND,
                ..Replication::default()
            });
            let (loss, _) = after(&Observation {
                replication,
                is_fleet_member,
                ..observation(4, 2, 8, 0, None)
            });
            assert_eq!(
                loss.map(|loss| (loss.replay_from_us, loss.reason)),
                Some((replay_from_us, RepeatReason::Emptied))
            );
        }
    }

    #[test]
    fn quarantine_follows_the_slots_and_not_a_reused_server_number() {
        let history = History::default();
        let observe = |current: Observation| history.observe(&current, at(current.sent_us), false);
        observe(observation(1, 1, 7, 10, None));
        observe(Observation {
            slots: vec![0..=99],
            ..observation(2, 2, 8, 0, None)
        });

        let suspects =
            || [(0, 100), (1, 99), (1, 100)].map(|(id, slot)| history.is_suspect(id, Some(slot), None, 2 * SECOND));
        assert_eq!(suspects(), [true, true, false]);

        observe(Observation {
            name: "new".into(),
            ..observation(2, 3, 9, 0, None)
        });
        assert_eq!(suspects(), [false, true, false]);
    }

    #[test]
    fn empty_restart_and_a_new_replica_cause_no_quarantine() {
        let replication = Some(Replication {
            started_empty: true,
            ..Replication::default()
        });
        let (loss, is_suspect) = after(&Observation {
            replication,
            ..observation(4, 2, 8, 0, None)
        });
        assert_eq!((loss.map(|loss| loss.intact_until_us), is_suspect), (Some(None), false));
        assert_eq!(after(&observation(4, 1, 8, 30, None)), (None, false));
    }
}
