//! Which records may not be read yet: those in a quarantine, and those of a server whose history is not verified.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{History, HistoryState, TOLERATED_US};
use crate::protocol::record::Header;
use crate::recovery::observation::Observation;
use crate::recovery::quarantine::{
    AFTER_OUTAGE_US, ClockReading, Quarantine, QuarantinePeriod, QuarantineScope, WITHOUT_OUTAGE_US, first_quarantine,
    written_us_of,
};
use dcc_model::ids::{NodeId, PartitionId};

/// A quarantine is kept this long after its end, for the reads that began in it and are still running.
const QUARANTINE_RETENTION_US: u64 = 600_000_000;

/// A server whose stored history id must be checked, for `on_data_loss="clear"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnverifiedServer {
    /// The server.
    pub server: NodeId,
    /// The id of its current history.
    pub history_id: u64,
    /// This client has seen it lose data.
    pub has_lost: bool,
    /// It cannot serve a stale record, for example because it started empty. So its id is stored without a clear.
    pub is_harmless: bool,
}

impl HistoryState {
    /// The quarantine that a heartbeat begins, if any. `is_harmless`: the server can serve no stale record.
    pub(super) fn new_quarantine(
        &self,
        current: &Observation,
        time: ClockReading,
        has_changed: bool,
        is_harmless: bool,
    ) -> Option<QuarantinePeriod> {
        let now_us = time.monotonic_us;
        let known = self.known.get(&current.name);

        let inherited = current.promoted_from().and_then(|from| self.inherited_until_us(from));
        let is_long = |since_us: u64| now_us.saturating_sub(since_us) > TOLERATED_US;
        let had_outage = known.and_then(|known| known.outage_since_us).is_some_and(is_long);
        let quarantine_us = match inherited {
            Some((until_us, true)) if has_changed && is_long(until_us) => Some(AFTER_OUTAGE_US),
            _ if had_outage => Some(AFTER_OUTAGE_US),
            // A planned failover: at most the writes since the last heartbeat are lost.
            Some((_, true)) => None,
            _ => has_changed.then_some(WITHOUT_OUTAGE_US),
        };

        match quarantine_us {
            _ if is_harmless => None,
            Some(quarantine_us) => Some(QuarantinePeriod {
                scope: self.scope_of(current, has_changed),
                ..time.quarantine_for(quarantine_us)
            }),
            // This quarantine hides no record, and only keeps heartbeats frequent. The failover may have lost a clear,
            // and only a heartbeat shows that another client has stored it again.
            None if has_changed => Some(QuarantinePeriod {
                before_us: 0,
                until_us: now_us + WITHOUT_OUTAGE_US,
                scope: QuarantineScope::All,
            }),
            None if known.is_some_and(|known| known.has_shown_epoch) => None,
            None if self.has_imported_epoch(current) => None,
            None => first_quarantine(current, time),
        }
    }

    /// Which records a server's new quarantine applies to. A server that was only unreachable has usually lost nothing.
    /// But if it had restarted just before, the outage has interrupted the replays, and it still lacks those writes.
    fn scope_of(&self, current: &Observation, has_changed: bool) -> QuarantineScope {
        let Some(known) = self.known.get(&current.name) else {
            return QuarantineScope::All;
        };

        let mut periods = self.quarantined.iter().map(|quarantine| &quarantine.period);
        let was_replaying =
            periods.any(|period| period.scope == QuarantineScope::All && period.until_us > known.last.sent_us);
        if has_changed || was_replaying || current.lacks_history_info() {
            QuarantineScope::All
        } else if current.is_fleet_member {
            QuarantineScope::AllUntilInSync
        } else {
            QuarantineScope::Results
        }
    }

    /// Drops the quarantines that ended long ago, and adds one for this server if there is a `new` period.
    pub(super) fn update_quarantines(&mut self, current: &Observation, now_us: u64, new: Option<QuarantinePeriod>) {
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

    /// Keeps reads from a server until its stored history id has been checked.
    pub(super) fn require_verification(&mut self, current: &Observation, has_changed: bool, is_harmless: bool) {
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

impl History {
    /// Whether any server is quarantined or unverified.
    #[inline]
    pub fn has_suspects(&self, now_us: u64) -> bool {
        now_us < self.suspect_until_us.load(Ordering::Acquire)
    }

    /// Whether the record with this header, from this server and slot, may be stale. With no header, whether any record
    /// there may be.
    pub(crate) fn is_suspect(
        &self,
        server: NodeId,
        slot: Option<PartitionId>,
        header: Option<Header>,
        now_us: u64,
    ) -> bool {
        self.is_suspect_as(server, slot, header, now_us, true)
    }

    /// Like [`History::is_suspect`], but the caller says whether the record is a computed result. Some quarantines do
    /// not apply to stored values.
    pub(crate) fn is_suspect_as(
        &self,
        server: NodeId,
        slot: Option<PartitionId>,
        header: Option<Header>,
        now_us: u64,
        is_result: bool,
    ) -> bool {
        let servers = self.servers.lock();
        let written_us = header.map_or(0, written_us_of);

        let is_quarantined = servers.quarantined.iter().any(|quarantine| {
            let period = &quarantine.period;
            let applies = now_us < period.until_us && (is_result || period.scope != QuarantineScope::Results);
            applies && written_us < period.before_us && quarantine.covers(server, slot)
        });
        let unverified = servers.unverified.get(&server);
        is_quarantined || unverified.is_some_and(|server| server.has_lost || !server.is_harmless)
    }

    /// The servers that wait for [`History::verified`].
    pub(crate) fn unverified(&self) -> Vec<UnverifiedServer> {
        self.servers.lock().unverified.values().copied().collect()
    }

    /// Records that a server holds no record from before a loss of data, or is no longer used.
    pub fn verified(&self, server: UnverifiedServer) {
        self.change(|servers| servers.unverified.retain(|_, known| *known != server));
    }

    /// Records that every member of a fleet has answered one heartbeat, and that none has missed a write.
    pub(crate) fn note_fleet_in_sync(&self) {
        for Quarantine { period, .. } in &mut self.servers.lock().quarantined {
            if period.scope == QuarantineScope::AllUntilInSync {
                period.scope = QuarantineScope::Results;
            }
        }
    }

    /// Ends all quarantines.
    pub(crate) fn end_quarantines(&self) {
        self.change(|servers| servers.quarantined.clear());
    }
}
