//! Decides which servers are nodes of the client's cluster. An address is no identity: containers reuse them.
//!
//! A node belongs to the cluster if its id is known, or if its slot map shares an id with the known one. The answers of
//! any other server are dropped. The client starts again from its URL only when no known node answers and the URL leads
//! elsewhere.
//!
//! Invariant: a call's reads are used, and its writes are sent, only if they reach a server process that was identified
//! here.

use std::collections::BTreeSet;

use super::Seeds;
use super::layout::{Layout, Primary};
use super::report::HeartbeatReport;
use crate::protocol::member::State;
use crate::protocol::request::NodeName;
use crate::protocol::slot::SLOTS;

/// A primary that was confirmed within this time has missed no heartbeat.
const RECENT_US: u64 = 2_000_000;

/// How long no known node must have answered before the client follows its URL to other servers. Longer than the time
/// that connections need to come back after a short outage.
const LOST_US: u64 = 600_000;

/// That time if at most half of the URL's addresses lead to other servers, as when one is reused while the cluster
/// restarts.
const LOST_WITHOUT_MAJORITY_US: u64 = 30_000_000;

/// What the answers of one heartbeat say about the cluster's identity.
#[derive(Debug, Default)]
pub(super) struct IdentityVerdict {
    /// A node of the cluster has answered.
    has_answered: bool,
    /// How many addresses of the URL lead to a deployment that may have replaced the cluster.
    replaced_seeds: usize,
    /// The nodes of other clusters that were found at the address of a primary.
    foreign_nodes: BTreeSet<NodeName>,
}

fn names(report: &HeartbeatReport) -> impl Iterator<Item = NodeName> {
    report
        .name
        .into_iter()
        .chain(report.slots.iter().flat_map(|slots| slots.names()))
}

impl Layout {
    /// Whether a report is from a node of the cluster.
    pub(super) fn recognizes(&self, report: &HeartbeatReport) -> bool {
        let Some(hello) = report.hello.filter(|hello| hello.is_cluster) else {
            return false;
        };

        let is_same_process =
            |primary: &Primary| primary.link == report.link || hello.run != 0 && primary.run == hello.run;
        self.cluster.known.is_empty()
            || names(report).any(|name| self.cluster.known.contains(&name))
            // `CLUSTER RESET` gives a running process a new id.
            || report.name.is_none() && self.primary_at(&report.address).is_some_and(is_same_process)
    }

    /// Whether a report is from a cluster that has run beside the client's own.
    pub(super) fn is_from_other_cluster(&self, report: &HeartbeatReport) -> bool {
        !self.recognizes(report) && names(report).any(|name| self.cluster.foreign_nodes.contains(&name))
    }

    /// Whether every slot has a primary that has answered.
    pub(super) fn has_all_primaries(&self) -> bool {
        let ranges = self
            .primaries
            .iter()
            .flat_map(|primary| self.slots.slots_of(&primary.id()));
        self.primaries.iter().all(|primary| primary.state == State::Live)
            && ranges.map(|range| range.len()).sum::<usize>() == usize::from(SLOTS)
    }

    /// Whether a report is from the primary of a new shard: its slot map still has all the others, which have just
    /// answered.
    pub(super) fn is_new_shard(&self, report: &HeartbeatReport, sent_us: u64) -> bool {
        let Some(slots) = &report.slots else { return false };
        let is_kept = |primary: &Primary| {
            let is_recent = primary.state == State::Live && sent_us < primary.confirmed_us + RECENT_US;
            is_recent
                && slots
                    .ranges
                    .iter()
                    .any(|(_, _, node)| Some(node.name) == primary.name && Some(node.name) != report.name)
        };

        let was_replica = report
            .replication
            .is_none_or(|replication| replication.promoted_from.is_some());
        let mut others = self
            .primaries
            .iter()
            .filter(|primary| primary.address != report.address)
            .peekable();
        !was_replica && !self.cluster.awaits_successor && others.peek().is_some() && others.all(is_kept)
    }

    /// Drops the answers of servers that are not nodes of the cluster.
    pub(super) fn drop_foreign(&self, reports: &mut [HeartbeatReport], seeds: &Seeds) -> IdentityVerdict {
        let is_first = self.cluster.known.is_empty();
        let vouched: BTreeSet<NodeName> = if is_first {
            // One of several seeds may be foreign already.
            let maps: Vec<BTreeSet<_>> = reports.iter().map(|report| names(report).collect()).collect();
            let support = |map: &&BTreeSet<_>| maps.iter().filter(|other| !other.is_disjoint(map)).count();
            let with_slots = maps.iter().zip(&*reports).filter(|(_, report)| report.slots.is_some());
            with_slots
                .map(|(map, _)| map)
                .rev()
                .max_by_key(support)
                .cloned()
                .unwrap_or_default()
        } else {
            reports
                .iter()
                .filter(|report| self.recognizes(report))
                .flat_map(names)
                .collect()
        };

        let mut verdict = IdentityVerdict::default();
        for report in reports {
            let Some(hello) = report.hello else { continue };
            let is_ours = self.recognizes(report) && (!is_first || report.slots.is_none());
            if is_ours || names(report).any(|name| vouched.contains(&name)) {
                verdict.has_answered |= report.is_cluster_node();
                continue;
            }

            let is_usable = report.is_cluster_node() || !hello.is_cluster && matches!(seeds, Seeds::Server(_));
            let is_seed = seeds.addresses().contains(&report.address);
            verdict.replaced_seeds += usize::from(is_seed && is_usable && !self.is_from_other_cluster(report));
            if !is_first && report.is_cluster_node() && self.primary_at(&report.address).is_some() {
                verdict.foreign_nodes.extend(names(report));
            }

            report.discard();
            report.is_foreign = true;
        }
        verdict
    }

    /// Records the verdict of a heartbeat that was sent at `sent_us`, and returns whether the cluster has been
    /// replaced. `is_complete` says that it asked every known node, unless one served.
    pub(super) fn is_replaced(
        &mut self,
        verdict: IdentityVerdict,
        is_complete: bool,
        seeds: &Seeds,
        sent_us: u64,
        now_us: u64,
    ) -> bool {
        if verdict.has_answered {
            self.cluster.lost_us = None;
            self.cluster.foreign_nodes.extend(verdict.foreign_nodes);
        }
        if verdict.has_answered || !is_complete {
            return false;
        }

        let has_majority = 2 * verdict.replaced_seeds > seeds.addresses().len();
        let wait_us = if has_majority {
            LOST_US
        } else {
            LOST_WITHOUT_MAJORITY_US
        };

        // One heartbeat is never enough: this process may have been suspended during it.
        let is_gone = self
            .cluster
            .lost_us
            .is_some_and(|lost_us| sent_us > lost_us && now_us >= lost_us + wait_us);
        self.cluster.lost_us.get_or_insert(sent_us);
        is_gone && verdict.replaced_seeds > 0
    }
}
