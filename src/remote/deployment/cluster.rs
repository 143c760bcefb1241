//! Keeps a cluster's slot map current. A heartbeat fetches the map from a node that gave a hint (`hints.rs`), checks
//! that the node belongs to the cluster (`identity.rs`), and merges its view (`slot_map.rs`). The seeds are asked only
//! when no primary serves.
//!
//! A node stays at the address where it has answered, whatever address a map gives it: a restarted node may name its
//! old one.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::Deployment;
use super::hints::{HINT_VALID_US, MapHint};
use super::identity::IdentityVerdict;
use super::layout::{Layout, Primary};
use super::report::HeartbeatReport;
use super::slot_map::{NodeView, OwnerState, SlotMap};
use crate::backend::{Backend, Problem};
use crate::protocol::keyspace::{NUMBERED_METADATA_KEYS, metadata_key_in};
use crate::protocol::member::State;
use crate::protocol::request::{ClusterNode, Request, SlotReport};
use crate::protocol::slot::{SLOTS, Slot, slot_of};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_core::system::warn_once::warn_once;
use dcc_model::ids::NODES_MAX;

/// While no primary serves, a seed is dialled again in one of this many heartbeats. It may be a load balancer.
const REDIAL_ROUNDS: u64 = 4;

/// What a heartbeat has found out beyond its reports.
pub(super) struct ClusterSurvey {
    verdict: IdentityVerdict,
    followed: Vec<MapHint>,
    /// Every primary was asked.
    is_complete: bool,
}

impl<T: Transport> Deployment<T> {
    /// Completes the reports of a heartbeat with those of contacts and with slot maps, and drops the foreign ones.
    pub(super) async fn survey_cluster(
        &self,
        reports: &mut Vec<HeartbeatReport>,
        is_complete: bool,
        round: u64,
    ) -> ClusterSurvey {
        let layout = self.layout.load_full();
        let serves = |report: &HeartbeatReport| report.is_healthy() && report.is_serving() && layout.recognizes(report);
        if is_complete && !reports.iter().any(serves) {
            let contacts = self.ask_contacts(reports, round).await;
            reports.extend(contacts);
        }

        let (mut followed, has_more) = self.layout.load().hints(reports, self.now_us());
        // The witnesses are asked about such a primary in the next heartbeat.
        let has_failed = |report: &HeartbeatReport| {
            !report.is_serving()
                && layout
                    .primary_at(&report.address)
                    .is_some_and(|primary| primary.info.is_some_and(|info| info.is_ok))
        };
        if has_more || reports.iter().any(has_failed) {
            self.shared.request_heartbeat();
        }

        let hinting: Vec<_> = followed.iter().map(|hint| hint.report).collect();
        self.fetch_maps(reports, &hinting).await;
        followed.retain(|hint| reports[hint.report].link != 0);

        // A redirect may lead to a new node that has taken over all slots. Only a known node can say so.
        let layout = self.layout.load_full();
        let is_new = |report: &HeartbeatReport| {
            let is_wanted = |primary: &Primary| primary.state == State::Unheard && primary.wanted_until_us > 0;
            report.slots.is_some()
                && !layout.recognizes(report)
                && layout.primary_at(&report.address).is_some_and(is_wanted)
        };
        if reports.iter().any(is_new)
            && let Some(known) = layout.primaries.iter().find(|primary| primary.state == State::Live)
        {
            reports.push(HeartbeatReport {
                address: Arc::clone(&known.address),
                ..HeartbeatReport::default()
            });
            let last = reports.len() - 1;
            self.fetch_maps(reports, &[last]).await;
        }

        ClusterSurvey {
            verdict: self.layout.load().drop_foreign(reports, &self.config.seeds),
            followed,
            is_complete,
        }
    }

    /// Asks the seeds and the replicas, except those that have already given their role.
    async fn ask_contacts(&self, reports: &[HeartbeatReport], round: u64) -> Vec<HeartbeatReport> {
        let layout = self.layout.load_full();
        let is_asked = |address: &Arc<str>| {
            reports
                .iter()
                .any(|report| report.address == *address && report.hello.is_some())
        };
        let contacts = layout
            .numbered_contacts()
            .filter(|(_, address)| layout.primary_at(address).is_none() && !is_asked(address));

        let batch = |id, address: &Arc<str>| {
            if round.is_multiple_of(REDIAL_ROUNDS) && self.config.seeds.addresses().contains(address) {
                self.transport.reconnect(id);
            }
            let requests = [vec![Request::Hello], layout.cluster_requests(None, address, round)].concat();
            (Arc::clone(address), ServerBatch::new(id, requests))
        };
        self.collect_reports(contacts.map(|(id, address)| batch(id, address)))
            .await
    }

    /// Adds their slot maps to the reports with these indexes. A node that does not give its map counts as silent.
    async fn fetch_maps(&self, reports: &mut [HeartbeatReport], indexes: &[usize]) {
        let layout = self.layout.load_full();
        let identity = if layout.cluster.is_restricted {
            Vec::new()
        } else {
            vec![Request::NodeName, Request::ClusterInfo]
        };
        let requests = [vec![Request::Hello], identity, vec![Request::Slots]].concat();

        let batch = |&index: &usize| {
            let address = &reports[index].address;
            let batch = ServerBatch::new(layout.number_of(address)?, requests.clone());
            Some((Arc::clone(address), batch))
        };
        let batches: Vec<_> = indexes.iter().filter_map(batch).collect();
        let mut answers = self.collect_reports(batches.into_iter()).await;

        for &index in indexes {
            let report = &mut reports[index];
            let position = answers.iter().position(|answer| answer.address == report.address);
            let answer = position.map(|position| answers.swap_remove(position));
            match answer.filter(|answer| answer.link != 0 && (report.link == 0 || report.is_same_process(answer))) {
                Some(answer) => {
                    report.link = answer.link;
                    report.hello = report.hello.or(answer.hello);
                    report.name = answer.name;
                    report.info = answer.info;
                    report.slots = answer.slots;
                    report.unavailable = answer.unavailable.or(report.unavailable.take());
                    report.is_restricted |= answer.is_restricted;
                }
                None => report.discard(),
            }
        }
    }

    /// Updates the layout from the reports of a heartbeat that was sent at `sent_us`.
    pub(super) fn update_cluster(
        &self,
        layout: &mut Layout,
        reports: &[HeartbeatReport],
        survey: ClusterSurvey,
        sent_us: u64,
    ) {
        let now_us = self.now_us();
        let seeds = &self.config.seeds;
        if layout.is_replaced(survey.verdict, survey.is_complete, seeds, sent_us, now_us) {
            return seeds.reset(layout);
        }

        layout.cluster.is_restricted |= reports
            .iter()
            .any(|report| report.is_restricted && report.is_cluster_node());

        // A later heartbeat may have overtaken this one.
        let is_current = |report: &&HeartbeatReport| {
            layout
                .primary_at(&report.address)
                .is_none_or(|primary| primary.asked_us <= sent_us)
        };
        let followed = survey.followed.iter().filter(|hint| is_current(&&reports[hint.report]));
        let followed: Vec<_> = followed.map(|hint| (hint.digest, now_us)).collect();
        let reports: Vec<_> = reports
            .iter()
            .filter(|report| report.hello.is_some())
            .filter(is_current)
            .collect();

        for report in &reports {
            self.note_node(layout, report);
        }
        layout.mark_isolated_down();

        layout
            .cluster
            .followed
            .retain(|&(_, at_us)| now_us <= at_us + HINT_VALID_US);
        layout.cluster.followed.extend(followed);

        let mut views: Vec<_> = reports
            .iter()
            .filter_map(|&report| Some((report, &**report.slots.as_ref()?)))
            .collect();
        views.sort_by_key(|(report, _)| {
            std::cmp::Reverse((report.is_serving(), report.info.map(|info| info.config_epoch)))
        });
        if !views.is_empty() {
            self.merge_views(layout, &views);
        }

        let slots = layout.slots.clone();
        layout.retain(|primary| {
            slots.ranges() == 0 || slots.owners().any(|&id| id == primary.id()) || now_us < primary.wanted_until_us
        });

        if layout.cluster.awaits_successor && layout.has_all_primaries() {
            layout.cluster.awaits_successor = false;
        }

        for report in reports {
            let seen = report
                .info
                .map(|info| info.digest())
                .filter(|&digest| digest == layout.cluster.digest || report.slots.is_some());
            let Some(primary) = layout.primary_at_mut(&report.address) else {
                continue;
            };
            primary.seen_digest = seen.unwrap_or(primary.seen_digest);
            primary.refuses_writes &= report.info.is_some_and(|info| !info.is_ok);
        }
    }

    /// Records what a primary has said about itself.
    fn note_node(&self, layout: &mut Layout, report: &HeartbeatReport) {
        let Some(primary) = layout.primary_at_mut(&report.address) else {
            return;
        };

        // A node that serves its metadata key is the one that its own map names for that slot.
        let by_slot = || {
            let slot = slot_of(&[&self.config.keyspace.metadata(primary.metadata?)]);
            let ranges = &report.slots.as_ref().filter(|_| report.clear_state.is_some())?.ranges;
            let (_, _, owner) = ranges
                .iter()
                .find(|(first, last, _)| (*first..=*last).contains(&slot))?;
            Some(owner.name)
        };
        primary.name = report.name.or_else(by_slot).or(primary.name);
        primary.wants_map &= report.slots.is_none();

        let before = std::mem::replace(&mut primary.info, report.info);
        let has_changed = before
            .zip(report.info)
            .is_some_and(|(before, now)| before.digest() != now.digest());
        if has_changed {
            // Slots may have gone to a node that the map does not show yet. This flushes the near cache.
            layout.slots_version += 1;
        }
    }

    /// Merges slot maps into the layout, and adds and removes primaries to match. The most trusted map comes first.
    fn merge_views(&self, layout: &mut Layout, views: &[(&HeartbeatReport, &SlotReport)]) {
        let now_us = self.now_us();
        let is_first = layout.cluster.known.is_empty();

        // A seed's address may be a load balancer's.
        let address = |node: &ClusterNode| {
            let has_answered =
                |primary: &&Primary| !is_first && primary.state == State::Live && primary.name == Some(node.name);
            let answered = layout.primaries.iter().find(has_answered);
            Arc::clone(answered.map_or(&node.address, |primary| &primary.address))
        };
        let owner_state = |owner: &Arc<str>| {
            layout
                .primary_at(owner)
                .map_or(OwnerState::Unheard, |primary| layout.owner_state(primary))
        };

        let current = layout
            .slots
            .convert(|&id| layout.primary(id).map(|primary| Arc::clone(&primary.address)));
        let mut merged = current.clone();
        let mut disputed = Vec::new();
        for (report, slots) in views {
            let ranges = slots
                .ranges
                .iter()
                .map(|(first, last, node)| (*first, *last, address(node)));
            let view = NodeView {
                node: Arc::clone(&report.address),
                is_serving: report.is_serving(),
                config_epoch: report.info.map_or(0, |info| info.config_epoch),
                map: SlotMap::new(ranges.collect()),
            };
            let (map, owners) = merged.merged(&view, owner_state);
            let lacks_view = |owner: &Arc<str>| views.iter().all(|(report, _)| report.address != *owner);
            disputed.extend(owners.into_iter().filter(lacks_view));
            merged = map;
        }

        layout.retain(|primary| {
            merged.owners().any(|owner| *owner == primary.address) || now_us < primary.wanted_until_us
        });
        layout.slots = Arc::new(merged.convert(|address| layout.add(address)));
        // Compared by address, because a new primary may have got the number of a removed one.
        if merged != current {
            layout.slots_version += 1;
            layout.cluster.followed.clear();
        }

        for primary in &mut layout.primaries {
            // A new primary's own map shows whether it has replaced another.
            let may_be_added = !is_first && !layout.cluster.awaits_successor && primary.state == State::Unheard;
            primary.wants_map |= may_be_added || disputed.contains(&primary.address);
        }
        self.assign_metadata_keys(layout);
        self.note_members(layout, views);
    }

    /// Records the nodes that slot maps name.
    fn note_members(&self, layout: &mut Layout, views: &[(&HeartbeatReport, &SlotReport)]) {
        let nodes = || {
            views
                .iter()
                .flat_map(|(_, slots)| &slots.ranges)
                .map(|(_, _, node)| node)
        };
        for primary in layout.primaries.iter_mut().filter(|primary| primary.name.is_none()) {
            primary.name = nodes()
                .find(|node| node.address == primary.address)
                .map(|node| node.name);
        }

        let mut replicas: Vec<_> = views
            .iter()
            .flat_map(|(_, slots)| slots.replicas.iter().cloned())
            .collect();
        replicas.sort_by(|(_, one), (_, other)| one.address.cmp(&other.address));
        replicas.dedup_by(|(_, one), (_, other)| one.address == other.address);

        let seeds = self.config.seeds.addresses();
        let others = replicas
            .iter()
            .map(|(_, replica)| &replica.address)
            .filter(|address| !seeds.contains(address));
        layout.contacts = seeds.iter().chain(others).cloned().collect();

        let named = views
            .iter()
            .flat_map(|(report, slots)| slots.names().chain(report.name));
        layout.cluster.known = named
            .chain(layout.primaries.iter().filter_map(|primary| primary.name))
            .collect();
        layout.cluster.replicas = replicas;
        layout.cluster.digest = views
            .first()
            .and_then(|(report, _)| report.info)
            .map_or(0, |info| info.digest());
        layout.cluster.fetched_us = self.now_us();
    }

    /// Logs once that heartbeats cannot be small.
    pub(super) fn warn_if_restricted(&self) {
        if self.layout.load().cluster.is_restricted {
            warn_once(
                "CLUSTER INFO or CLUSTER MYID is unavailable, so each heartbeat fetches the whole slot map: give the ACL user \
                 +cluster|info +cluster|myid",
            );
        }
    }

    /// Gives each primary the lowest-numbered metadata key in its slots. All clients choose the same keys, and key 0,
    /// which migrates with its slot, is always among them.
    fn assign_metadata_keys(&self, layout: &mut Layout) {
        let mut assigned = vec![None; usize::from(NODES_MAX)];
        for number in 0..NUMBERED_METADATA_KEYS {
            if layout.slots.owners().all(|&id| assigned[usize::from(id)].is_some()) {
                break;
            }
            if let Some(&id) = layout.slots.owner(slot_of(&[&self.config.keyspace.metadata(number)])) {
                assigned[usize::from(id)].get_or_insert(number);
            }
        }

        // A hash tag in the prefix decides the slot of every name. The other primaries then hold no keys.
        if layout.slots.owners().any(|&id| assigned[usize::from(id)].is_none()) {
            for slot in 0..SLOTS {
                if let Some(&id) = layout.slots.owner(slot)
                    && assigned[usize::from(id)].is_none()
                    && slot_of(&[&self.config.keyspace.metadata(metadata_key_in(slot))]) == slot
                {
                    assigned[usize::from(id)] = Some(metadata_key_in(slot));
                }
            }
        }

        for primary in &mut layout.primaries {
            let metadata = assigned[usize::from(primary.id())];
            let previous = std::mem::replace(&mut primary.metadata, metadata);
            if previous != metadata && metadata.is_some() {
                // It must be asked for its clear record before it is read.
                primary.clear_state = None;
                primary.asked_us = 0;
            }
        }
    }
}

impl Layout {
    /// Stops using the primaries that have lost contact with their cluster, and missed a failover.
    fn mark_isolated_down(&mut self) {
        let is_isolated = |primary: &&Primary| {
            primary.state == State::Live
                && primary.clear_state.is_some()
                && primary.is_failing()
                && self.is_behind(primary)
        };
        let isolated: Vec<_> = self.primaries.iter().filter(is_isolated).map(Primary::id).collect();

        for id in isolated {
            if let Some(primary) = self.primary_mut(id) {
                primary.state = State::Down;
                primary.problem = Some(Problem::Isolated);
            }
        }
    }

    /// A primary's slots: those that the layout gives it, and those that its report claims.
    pub(super) fn slots_of(&self, primary: &Primary, report: &HeartbeatReport) -> Vec<RangeInclusive<Slot>> {
        let is_own = |node: &ClusterNode| node.address == primary.address || Some(node.name) == report.name;
        let claimed = report
            .slots
            .iter()
            .flat_map(|slots| &slots.ranges)
            .filter(|(_, _, node)| is_own(node));

        self.slots
            .slots_of(&primary.id())
            .into_iter()
            .chain(claimed.map(|&(first, last, _)| first..=last))
            .collect()
    }
}
