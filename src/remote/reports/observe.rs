//! [`Observe`] for a cache on servers. It reports this process's own state; only gauges and explanations query the
//! servers.

use std::time::Duration;

use super::status::ServerStatus;
use crate::backend::Backend;
use crate::engine::Servers;
use crate::protocol::member::RebalanceRole;
use dcc_core::observe::explained::Explanation;
use dcc_core::observe::gauge_cache::GaugeCache;
use dcc_core::observe::services::Services;
use dcc_core::observe::{Count, Observe, RingMember, RingReport};
use dcc_core::store::{ShouldContinue, Store, throttled};
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Call;
use dcc_core::telemetry::gauges::COUNTED_KEYS_MAX;
use dcc_core::telemetry::servers::{FleetReport, ServerReport};
use dcc_core::telemetry::stats::{Activity, Gauges, NodeReport, NodeStats, Statistics};
use dcc_model::error::Error;
use dcc_model::ids::NODES_MAX;
use dcc_model::key::Key;

/// Scan steps per server for frequent callers such as `/metrics`. The cost does not depend on the number of keys, and
/// the count is exact up to two thousand keys.
const SAMPLE_SCAN_STEPS: usize = 2;

impl Servers {
    fn count(&self, steps_max: usize, should_continue: ShouldContinue<'_>) -> Result<Option<Gauges>, Error> {
        block_on(self.count_evictions());
        let Some(key_count) = block_on(self.client.count_keys(steps_max, throttled(should_continue)))? else {
            return Ok(None);
        };
        let unseen_writes = self.status().iter().filter_map(|server| server.missed).sum();

        self.entries.store(key_count.entries.into());
        Ok(Some(Gauges {
            keys: key_count.keys.round() as u64,
            copies: key_count.replicas.round() as u64,
            in_use: key_count.in_use,
            unseen_writes,
            ..Gauges::default()
        }))
    }

    /// The counters of each server id, also of servers that have left, and last those of the near cache.
    fn activities(&self, near_hits: u64) -> Vec<Activity> {
        let evictions = self.evictions.load();
        let activity = |node| {
            let counted = NodeStats {
                evictions: evictions.get(&node).map_or(0, |evictions| evictions.total),
                ..NodeStats::default()
            };
            self.client.counters.activity(node, &counted)
        };
        let near = Activity {
            hits: near_hits,
            ..Activity::default()
        };

        let mut activities: Vec<_> = (0..NODES_MAX).map(activity).chain([near]).collect();
        self.client.counters.keep_rising(&mut activities);
        activities
    }

    fn report(&self, status: ServerStatus, activities: &[Activity]) -> NodeReport {
        let is_live = status.is_up();
        let trouble = status.trouble();
        let advice = status.advice();
        let ServerStatus {
            id: node,
            address,
            url,
            zone,
            state,
            health,
            memory,
            missed,
            ..
        } = status;

        let health = health.as_ref();
        let server = ServerReport {
            address,
            url,
            zone,
            trouble,
            advice,
            round_trip: health
                .and_then(|health| health.round_trip)
                .map(|time| time.as_secs_f64()),
            missed,
            breaker_open: health.is_some_and(|health| health.down.is_some()),
            connections: health.map_or(0, |health| health.connections),
        };

        // The memory figures of a server that is down are out of date.
        let mut holds = memory
            .filter(|_| is_live)
            .map_or_else(NodeStats::default, |memory| NodeStats {
                bytes_used: memory.bytes_used,
                bytes_max: memory.bytes_max,
                ..NodeStats::default()
            });
        if is_live && let Some(&(_, entries)) = self.entries.load().iter().find(|(id, _)| *id == node) {
            holds.entries = entries;
        }

        NodeReport {
            node,
            state: state.name(),
            is_live,
            holds,
            activity: activities[usize::from(node.min(NODES_MAX - 1))],
            server: Some(server),
        }
    }
}

impl Observe for Servers {
    fn is_up(&self) -> bool {
        self.backend().roster().up().next().is_some()
    }

    /// Counts this process's calls, each under the server that was asked first.
    fn statistics(&self) -> Statistics {
        let shared = self.backend().shared();
        let roster = self.backend().roster();
        let margins = roster.failure_margins();
        let fleet = FleetReport {
            servers_may_fail: margins.map(|margins| margins.servers),
            zones_may_fail: margins.and_then(|margins| margins.zones),
            ..shared.counts.report(shared.journal.report())
        };
        let mut report = Statistics {
            epoch: roster.revision.into(),
            latency: Call::ALL.map(|call| self.client.counters.latency(call)),
            fleet: Some(fleet),
            ..Statistics::default()
        };

        let now_us = self.backend().now_us();
        report.near = self.client.near().map(|near| near.report(now_us));
        let activities = self.activities(report.near.map_or(0, |near| near.hits));
        if let Some(near) = &mut report.near {
            near.hits = activities[usize::from(NODES_MAX)].hits;
            // An idle client's near cache serves again from its next call on, which is no reason for an alert.
            // Counting the keys for these statistics is such a call.
            near.trusted |= near.hears_all && shared.activity.is_idle_or_waking(now_us);
        }
        report.near_scope = self.near().and_then(|near| near.scope_report(self.now_us()));

        for activity in &activities {
            report.total.add(activity);
        }
        for status in self.status() {
            let node = self.report(status, &activities);
            report.holds.add_contents(&node.holds);
            report.nodes.push(node);
        }
        report
    }

    fn ring(&self) -> RingReport {
        let roster = self.backend().roster();
        let on_ring = roster.servers.iter().map(|server| RingMember {
            id: server.id(),
            state: server.state.name(),
            leaving: server.member.role == RebalanceRole::Leaves,
            bytes_max: server.memory.as_ref().map_or(0, |memory| memory.bytes_max),
            homes: 0,
            owned: 0,
            first: 0,
        });
        let mut ring = RingReport {
            epoch: roster.revision.into(),
            partitions: roster.partitions,
            replicas: roster.replicas,
            nodes: on_ring.collect(),
        };

        for partition in 0..roster.partitions {
            // No server stands in for one that is down.
            let owners = self.backend().owners_of(partition);
            ring.count(owners.iter().copied(), &owners);
        }
        ring
    }

    fn explain(&self, key: Key<'_>) -> Result<Explanation, Error> {
        self.explain(key)
    }

    fn gauges(&self, should_continue: ShouldContinue<'_>) -> Result<Option<Gauges>, Error> {
        self.count(usize::MAX, should_continue)
    }

    fn quick_gauges(&self, should_continue: ShouldContinue<'_>) -> Result<Option<Count>, Error> {
        block_on(self.backend().ready())?;
        if block_on(self.database_keys()) <= COUNTED_KEYS_MAX {
            return Ok(self.gauges(should_continue)?.map(Count::Exact));
        }

        // The sample may be an earlier one, but the counters must be current.
        block_on(self.count_evictions());
        let sample = match self.recent_gauges(should_continue)? {
            // A cache that has grown since must not be taken for small, and counted.
            Some((gauges, age)) if gauges.keys <= COUNTED_KEYS_MAX && !age.is_zero() => {
                self.count(SAMPLE_SCAN_STEPS, should_continue)?
            }
            recent => recent.map(|(gauges, _)| gauges),
        };
        Ok(sample.map(Count::Estimate))
    }

    fn recent(&self) -> &GaugeCache {
        &self.recent
    }

    fn recent_gauges(&self, should_continue: ShouldContinue<'_>) -> Result<Option<(Gauges, Duration)>, Error> {
        self.check_open()?;
        self.recent
            .get_or_compute(|| self.count(SAMPLE_SCAN_STEPS, should_continue))
    }

    fn services(&self) -> &Services {
        &self.services
    }
}
