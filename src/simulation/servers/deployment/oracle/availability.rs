//! The invariants D4 to D6: which calls may fail, and which may wait.

use super::{Oracle, QUARANTINE_US, RangeState};
use crate::servers::call::{Change, GENERATION_KEY, Span};
use crate::servers::network::TIMEOUT_US;
use crate::servers::process::RECOVERY_US;
use dcc_remote::protocol::slot::{SLOTS, slot_of};

/// A client remembers a server's clock for up to this long.
const SPREAD_MEMORY_US: u64 = 20_000_000;

impl Oracle {
    /// How far the servers' clocks may differ, as the caller sees it. It cannot tell a pause during its first heartbeat
    /// from a slower clock.
    pub(super) fn spread_us(&self, call: Span) -> u64 {
        let client = self.clients[call.client];
        let is_remembered = client
            .clock_synced_us
            .is_some_and(|at_us| call.began_us < at_us + SPREAD_MEMORY_US);
        self.skew_us + if is_remembered { client.first_error_us } else { 0 }
    }

    /// A client that was frozen, or whose heartbeats waited for another shard, cannot tell a planned failover from an outage.
    fn may_suspect_planned_failover(&self, call: Span, key: &[u8]) -> bool {
        let Some(failover_us) = self.losses.failed_over_us(self.range(key).shards) else {
            return false;
        };

        let resumed_us = self.clients[call.client].frozen_until_us;
        let was_frozen = resumed_us > failover_us.saturating_sub(RECOVERY_US);
        let noticed_us = failover_us.max(resumed_us) + RECOVERY_US;
        (was_frozen || self.disturbed != 0) && call.began_us < self.recovered_us.min(noticed_us + QUARANTINE_US)
    }

    /// Whether a quarantine may keep this call from a key's value, although D4 or D6 would otherwise apply.
    pub(super) fn may_meet_quarantine(&self, call: Span, key: &[u8]) -> bool {
        let is_affected = !self.is_healthy(call, key) || self.range(key).shards & self.failed_over != 0;
        is_affected && (self.recovered_us..self.recovered_us + QUARANTINE_US).contains(&call.began_us)
            || self.may_suspect_planned_failover(call, key)
    }

    /// Whether nothing has gone wrong that a call for this key depends on, or all of that is over.
    pub(super) fn is_healthy(&self, call: Span, key: &[u8]) -> bool {
        let client = self.clients[call.client];
        let range = self.range(key);
        // A client that starts during a fault may find none of its seeds.
        let reached_us = self.reached_us.get(&(call.client, range.owner));
        let is_starting = reached_us.is_none_or(|at_us| call.began_us < at_us + TIMEOUT_US);
        let needed = if is_starting { u64::MAX } else { range.shards };

        // After a migration and a failover, a stale node can redirect to a replica, and the call fails at once.
        let mut faulty = self.disturbed;
        if range.migrated_us.is_some() {
            faulty |= self.failed_over;
        }
        needed & faulty == 0 && client.frozen_until_us <= call.began_us || call.began_us >= self.settled_us()
    }

    pub(super) fn check_failure(&mut self, call: Span, key: &[u8]) {
        let what = format!("{call:?} failed for {}", key.escape_ascii());
        if self.is_healthy(call, key) {
            self.violate("D4", call.ended_us, format!("{what}, whose shards had no fault"));
        } else if call.began_us >= self.recovered_us {
            self.violate("D6", call.ended_us, format!("{what}, 2 s after the last fault"));
        }
    }

    /// Whether a write to these shards may read the metadata key 0 on a faulty one. A shard with few slots needs that, and
    /// so does a new one while the client knows only its first slots.
    fn may_wait_for_first_clear_record(&self, call: Span, keys: &[&[u8]], shards: u64) -> bool {
        // A read writes only to remove a result or to renew its tag.
        let is_call = |span: Span| span.client == call.client && span.began_us == call.began_us;
        let mut changes = keys.iter().flat_map(|key| self.changes_of(key));
        if !changes.any(|entry| entry.change == Change::Fill || is_call(entry.span)) {
            return false;
        }

        let is_small = |range: &RangeState| {
            let owned = (0..SLOTS).filter(|&slot| self.range_at(slot).owner == range.owner);
            shards >> range.owner & 1 == 1 && owned.count() < usize::from(SLOTS / 6)
        };
        let mut imports = self.migrations_since(self.faults_began_us, shards & self.added);

        let first = self.range_at(slot_of(&[&self.keyspace.metadata(0)]));
        first.shards & self.disturbed != 0
            && call.began_us < self.recovered_us
            && (imports.next().is_some() || self.ranges.iter().any(is_small))
    }

    pub(crate) fn check_duration(&mut self, call: Span, keys: &[&[u8]]) {
        let took_us = call.ended_us - call.began_us;
        if took_us < TIMEOUT_US {
            return;
        }

        // A tagged value is valid only with its generation key, which may be on another shard.
        let is_tagged = |key: &&[u8]| self.changes_of(key).any(|entry| entry.ttl_ms == Some(0));
        let generation_key = keys.iter().any(is_tagged).then_some(GENERATION_KEY);
        let keys = [keys, generation_key.as_slice()].concat();

        // A read of a stored value waits for the end of a quarantine.
        if took_us < TIMEOUT_US + QUARANTINE_US && keys.iter().any(|key| self.may_suspect_planned_failover(call, key)) {
            return;
        }

        // A call follows its primary's clear record to the node that imports it, or has just done so.
        let own = keys.iter().fold(0, |shards, key| shards | self.range(key).shards);
        let may_follow = self
            .migrations_since(call.began_us.saturating_sub(RECOVERY_US), own)
            .any(|range| range.shards & self.disturbed != 0);
        let is_healthy = keys.iter().all(|key| self.is_healthy(call, key));
        if is_healthy && !may_follow && !self.may_wait_for_first_clear_record(call, &keys, own) {
            self.violate(
                "D5",
                call.ended_us,
                format!("{call:?} waited, although its shards had no fault"),
            );
        }
    }
}
