//! Decides from a heartbeat whether a server has lost writes, and from when on they must be replayed.

use super::server::ServerHistory;
use super::{History, HistoryState, TOLERATED_US};
use crate::protocol::durability::Promotion;
use crate::recovery::epoch::LossVerdict;
use crate::recovery::journal::RepeatReason;
use crate::recovery::observation::Observation;

/// A server may have lost writes. Times are by this process's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataLoss {
    /// Writes that were acknowledged from this time on must be replayed.
    pub replay_from_us: u64,
    /// The server has every write up to this time. `None` if it cannot serve a stale record.
    pub intact_until_us: Option<u64>,
    /// Which kind of replay it needs.
    pub reason: RepeatReason,
}

impl HistoryState {
    /// Whether the server has restarted, failed over or gone back to older data since this client's last heartbeat.
    pub(super) fn has_changed(&self, current: &Observation) -> bool {
        let Some(ServerHistory { last, .. }) = self.known.get(&current.name) else {
            // A new address counts as a failover only if it appears after this client's first heartbeats, or replaces a
            // known primary. One that is there from the start may have been promoted long ago.
            let is_late = self
                .first_us
                .is_some_and(|first_us| current.sent_us > first_us + TOLERATED_US);
            let follows_known = |promotion: Promotion| self.positions(promotion.primary_id).next().is_some();
            // A server that has restarted since its promotion no longer reports the promotion. So any new address that
            // may have a known primary's data counts.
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

    /// Whether a slot migration has moved another primary's metadata key to a new shard. The history id in that key is
    /// then the other primary's, and is no sign of a restart.
    pub(super) fn has_imported_epoch(&self, current: &Observation) -> bool {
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
    pub(super) fn loss(&self, current: &Observation, has_changed: bool, is_harmless: bool) -> Option<DataLoss> {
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
        // A server that started empty needs only the writes since its start. It does need those: other clients may have
        // stored values on it while this client still sent its invalidations to the old server.
        let empty_until_us = current
            .replication
            .filter(|_| current.is_empty() && !current.is_fleet_member)
            .map(|replication| replication.started_us);

        let saved_us = known.filter(|_| promotion.is_none()).map(|known| known.saved_us);
        let inherited = promotion.and_then(|from| self.inherited_until_us(from));
        let intact_until_us = inherited.map(|(until_us, _)| until_us).max(saved_us).max(kept_us);

        // A server with Redis 6 or an append-only file does not report that it started empty, so infer that from its
        // metadata key.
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
}

impl History {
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
}
