//! Quarantines: the records that are suspect while other clients may still be replaying their journals.
//! `history/suspects.rs` begins and keeps them.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::observation::Observation;
use crate::protocol::record::Header;
use dcc_model::ids::{NodeId, PartitionId};

/// The quarantine after an outage. Clients that saw the outage reconnect within 250 ms, send a heartbeat within 200 ms,
/// and then repeat their invalidations.
pub(super) const AFTER_OUTAGE_US: u64 = 1_000_000;

/// The quarantine without an outage, when an idle client notices the change only with its next heartbeat.
pub(super) const WITHOUT_OUTAGE_US: u64 = 1_500_000;

/// One moment, by two clocks.
#[derive(Clone, Copy, Debug)]
pub struct ClockReading {
    /// By this process's clock.
    pub monotonic_us: u64,
    /// By the fastest server clock.
    pub server_us: u64,
}

impl ClockReading {
    /// A quarantine that begins at this moment and lasts `duration_us`. It applies to all records written so far.
    pub(super) const fn quarantine_for(self, duration_us: u64) -> QuarantinePeriod {
        QuarantinePeriod {
            before_us: self.server_us,
            until_us: self.monotonic_us + duration_us,
            scope: QuarantineScope::All,
        }
    }
}

/// Records that count as misses for a while.
pub(super) struct Quarantine {
    /// The number and name of the server that has them, until another server gets that number.
    pub(super) server: Option<(NodeId, Arc<str>)>,
    /// Its slots. Their records stay suspect when a failover or a migration moves them to another server.
    pub(super) slots: Vec<RangeInclusive<PartitionId>>,
    pub(super) period: QuarantinePeriod,
}

pub(super) struct QuarantinePeriod {
    /// Only records from before this server time are suspect.
    pub(super) before_us: u64,
    /// When it ends, by this process's clock.
    pub(super) until_us: u64,
    pub(super) scope: QuarantineScope,
}

/// Which kinds of record a quarantine applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuarantineScope {
    /// The server may have lost acknowledged writes.
    All,
    /// A fleet's member has only stalled, but the others may have acknowledged writes meanwhile. So it applies to all
    /// records, until a heartbeat finds every member in sync.
    AllUntilInSync,
    /// Only computed results. The server has lost nothing, and lacks only the writes that failed with an error. Stored
    /// values do not wait for those, because plain Redis would never get them.
    Results,
}

impl Quarantine {
    pub(super) fn covers(&self, server: NodeId, slot: Option<PartitionId>) -> bool {
        let has_server = self.server.as_ref().is_some_and(|&(id, _)| id == server);
        has_server || slot.is_some_and(|slot| self.slots.iter().any(|slots| slots.contains(&slot)))
    }
}

/// The latest time at which a record can have been written.
pub(super) fn written_us_of(header: Header) -> u64 {
    let written_us = header.written_ms.saturating_add(1).saturating_mul(1000);

    // A clock timestamp is more exact than the write time, which a clear moves ahead.
    header
        .clock_us()
        .map_or(written_us, |clock_us| clock_us.min(written_us))
}

/// The quarantine of a client that reads this server for the first time. If other clients have stored one, it lasts
/// until theirs ends. If this client is the first to reach a restarted server, it begins a full one, because the others
/// have yet to replay their writes.
pub(super) fn first_quarantine(current: &Observation, time: ClockReading) -> Option<QuarantinePeriod> {
    let is_reloaded = !current.is_promoted() && !current.is_empty();
    if is_reloaded && current.is_decided() == Some(false) && current.stored_epoch().is_some() {
        return Some(time.quarantine_for(WITHOUT_OUTAGE_US));
    }

    // This server started empty, and its metadata key lacks its history id. A quarantine in that key came with a slot
    // migration, and belongs to the old shard. So it does not apply here.
    if current.is_empty() && current.is_decided() == Some(false) {
        return None;
    }

    let began_us = current.epoch?.quarantined_us;
    let left_us = began_us
        .saturating_add(WITHOUT_OUTAGE_US)
        .checked_sub(current.server_us?)?;
    Some(QuarantinePeriod {
        before_us: began_us,
        until_us: time.monotonic_us + left_us.min(WITHOUT_OUTAGE_US),
        scope: QuarantineScope::All,
    })
}
