//! When the faults of a run began and ended. That alone decides which calls a promise covers.

use std::collections::{BTreeMap, BTreeSet};

use super::STALENESS_US;
use crate::quality::Faults;
use crate::servers::call::Span;
use crate::servers::fleet::nodes::Nodes;
use crate::servers::network::Network;
use crate::servers::process::CallObserver;
use dcc_remote::fleet::membership::topology::Topology;

/// The faults and membership changes so far.
#[derive(Default)]
pub(crate) struct Timeline {
    /// Keys have only one replica at present.
    pub(crate) has_sole_replicas: bool,
    /// Clients write to a majority, and partitions leave some without one.
    pub(crate) has_minorities: bool,
    /// The newest membership record on any server.
    pub(crate) membership: Option<Topology>,
    pub(crate) membership_changed_us: u64,
    /// Until when a client was last suspended.
    pub(crate) frozen_us: u64,
    /// When a fault last began or ended, or a server last reported the need for a repair after one.
    pub(crate) disturbed_us: Option<u64>,
    /// When a server last reported hints while [`Timeline::has_outages`] held.
    pub(crate) hints_seen_us: u64,
    /// When the last fault ended while that held.
    outage_us: Option<u64>,
    /// When each pair of client and server last had a fault.
    last_fault_us: BTreeMap<(usize, usize), u64>,
}

impl Timeline {
    /// Whether a fault of a calm run leaves a client with too few replicas of a key.
    pub(crate) const fn has_outages(&self) -> bool {
        self.has_sole_replicas || self.has_minorities
    }

    /// Records that a fault between a client and a server lasted until this time.
    pub(crate) fn record_fault(&mut self, client: usize, server: usize, at_us: u64) {
        let last_us = self.last_fault_us.entry((client, server)).or_default();
        *last_us = at_us.max(*last_us);
        if self.has_outages() {
            self.outage_us = self.outage_us.max(Some(at_us));
        }
    }

    /// Records that a client has stored this membership record on a server.
    pub(crate) fn record_membership(&mut self, next: Topology, now_us: u64) {
        let known = self.membership.as_ref().map(Topology::rank);
        if Some(next.rank()) > known && self.membership.replace(next).is_some() {
            self.membership_changed_us = now_us;
        }
    }
}

impl Network<Nodes> {
    /// When the last fault ended that has left a client of a calm run with too few replicas. `u64::MAX` during a partition.
    pub(crate) fn outage_ended_us(&self) -> Option<u64> {
        if self.oracle.timeline.has_outages() && !self.partitions.is_empty() {
            Some(u64::MAX)
        } else {
            self.oracle.timeline.outage_us
        }
    }

    /// When a client last failed to reach a server that was running. `u64::MAX` during a partition.
    pub(crate) fn failure_ended_us(&self) -> Option<u64> {
        if self.partitions.is_empty() {
            self.oracle.timeline.last_fault_us.values().copied().max()
        } else {
            Some(u64::MAX)
        }
    }

    /// Whether the client of a call in a calm run has recently lacked a majority of the zones, or a key's only replica.
    pub(super) fn is_cut_off(&self, call: Span) -> bool {
        let timeline = &self.oracle.timeline;
        if !timeline.has_minorities {
            let is_recent = |ended_us: u64| ended_us.saturating_add(STALENESS_US) >= call.began_us;
            return self.is_calm && self.outage_ended_us().is_some_and(is_recent);
        }

        // A lost heartbeat times out after its link has healed, and the next one waits for the zone that is still silent.
        let catch_up_us = STALENESS_US + 2 * self.timeout_us(call.client);
        let was_unreachable = |&server: &usize| {
            let ended_us = timeline.last_fault_us.get(&(call.client, server));
            self.is_partitioned(call.client, server) || ended_us.is_some_and(|us| us + catch_up_us >= call.began_us)
        };
        let unreachable = (0..self.nodes.all.len()).filter(was_unreachable);
        let zones: BTreeSet<_> = unreachable.map(|server| self.nodes.zones.of(server)).collect();
        zones.len() > 1
    }

    /// F2 and F7 bind this call to the writes that began from this time on. If faults overlap at random, those are the writes
    /// since the last recovery. With majorities, a client that is cut off is bound like any other.
    pub(super) fn covered_from_us(&self, call: Span, key: &[u8]) -> u64 {
        if !self.is_calm {
            Nodes::undisturbed_from_us(self, key)
        } else if !self.oracle.timeline.has_minorities && self.is_cut_off(call) {
            u64::MAX
        } else {
            0
        }
    }

    pub(super) const fn kind_of_faults(&self) -> Faults {
        if !self.is_calm {
            Faults::Random
        } else if self.oracle.timeline.has_minorities {
            Faults::Partitions
        } else {
            Faults::Tolerated
        }
    }
}
