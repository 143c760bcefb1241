//! A deployment's heartbeat: asks each primary for its role, its cluster's state, its clear record and its time, in one
//! pipeline. It uses no script and no write, so a server that refuses or pauses writes still answers.
//!
//! Invariant: the near cache serves hits only within `staleness` of a heartbeat that confirmed every live primary. A
//! listener's `PING` proves nothing here, because a demoted primary still answers it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::layout::{Layout, Primary};
use super::report::HeartbeatReport;
use super::{Deployment, Seeds};
use crate::backend::skew::{self, ClockOffset, ClockSample};
use crate::backend::{Backend, HEARTBEAT_AGE_MAX_MS, HEARTBEAT_MS, Problem};
use crate::protocol::member::{MemberId, State};
use crate::protocol::request::{Hello, Request};
use crate::protocol::transport::{ServerBatch, Transport};
use crate::recovery::observation::Observation;
use dcc_core::system::warn_once::warn_once;
use dcc_model::hash::point;
use dcc_model::ids::{NODES_MAX, NodeId};

/// Heartbeat rounds that may follow each other at once: the known cluster is gone, a seed reveals another, its map
/// reveals the primaries, and they are asked in turn.
const ROUNDS_MAX: usize = 5;

/// How often an active client of a cluster asks for a primary's memory: the longest of its answers.
const RARE_MEMORY_US: u64 = 10_000_000;

impl<T: Transport> Deployment<T> {
    /// Whether a call must send a heartbeat before it uses this primary.
    #[inline]
    pub(super) fn is_overdue(&self, primary: &Primary) -> bool {
        let near = self.shared.settings.near;
        let staleness_us = near.map_or(u128::MAX, |near| near.staleness.as_micros());
        let age_us = self.now_us().saturating_sub(primary.asked_us);
        u128::from(age_us) > staleness_us.min((HEARTBEAT_AGE_MAX_MS * 1000).into())
    }

    /// The background thread's heartbeat. It comes several times a second while a primary is down, which the other
    /// primaries of a cluster need not pay for.
    pub(super) async fn background_heartbeat(&self) {
        let layout = self.layout.load_full();
        let now_us = self.now_us();
        let near = self.shared.settings.near;
        let pause_us = near.map_or(u128::MAX, |near| near.staleness.as_micros() / 2);
        let recent_us = pause_us.min((HEARTBEAT_MS * 1000).into()) * 17 / 20;
        let is_recent =
            |primary: &Primary| !primary.wants_map && u128::from(now_us.saturating_sub(primary.asked_us)) < recent_us;

        let (live, down): (Vec<_>, Vec<_>) = layout
            .primaries
            .iter()
            .partition(|primary| primary.state == State::Live);
        if down.is_empty()
            || live.is_empty()
            || !live.into_iter().all(is_recent)
            || self.shared.history.has_suspects(now_us)
        {
            return self.heartbeat_all().await;
        }

        let down: Vec<_> = down.into_iter().map(Primary::id).collect();
        self.heartbeat_round(&down, true).await;

        let layout = self.layout.load_full();
        if layout.primaries.iter().any(|primary| primary.asked_us == 0)
            || layout.primaries.iter().all(|primary| primary.state != State::Down)
        {
            self.heartbeat_all().await;
        }
    }

    /// Finds the primaries and asks all of them.
    pub(super) async fn heartbeat_all(&self) {
        if let Seeds::Sentinel { service, sentinels } = &self.config.seeds {
            self.ask_sentinels(service, sentinels).await;
        }

        let ids = |is_chosen: fn(&Primary) -> bool| -> Vec<NodeId> {
            self.layout
                .load()
                .primaries
                .iter()
                .filter(|primary| is_chosen(primary))
                .map(Primary::id)
                .collect()
        };

        let were_live = ids(|primary| primary.state == State::Live);
        self.heartbeat_round(&ids(|_| true), true).await;

        let witnesses = ids(|primary| primary.state != State::Down);
        let down = ids(|primary| primary.state == State::Down);
        if !witnesses.is_empty() && down.iter().any(|id| were_live.contains(id)) {
            // The others may already know its successor or its new address.
            self.heartbeat_round(&witnesses, true).await;
        }

        for _ in 1..ROUNDS_MAX {
            let due = ids(|primary| primary.asked_us == 0);
            if due.is_empty() {
                break;
            }
            self.heartbeat_round(&due, false).await;
        }
    }

    /// Sends one heartbeat to each of these primaries, and updates the layout from their answers.
    pub(super) async fn heartbeat_primaries(&self, ids: &[NodeId]) {
        self.heartbeat_round(ids, false).await;
    }

    /// With `asks_replicas`, the replicas of a cluster's suspect primaries are asked whether they have taken over.
    async fn heartbeat_round(&self, ids: &[NodeId], asks_replicas: bool) {
        let before = self.layout.load_full();
        let sent_us = self.now_us();
        let asked: Vec<&Primary> = before
            .primaries
            .iter()
            .filter(|primary| ids.contains(&primary.id()))
            .collect();
        let round = self.heartbeats.fetch_add(1, Ordering::Relaxed);

        let batch = |primary: &&Primary| {
            let requests = self.heartbeat_requests(&before, primary, round, sent_us);
            (Arc::clone(&primary.address), ServerBatch::new(primary.id(), requests))
        };
        let replicas = if asks_replicas {
            before.replica_batches(round)
        } else {
            Vec::new()
        };

        let mut reports = self.collect_reports(asked.iter().map(batch).chain(replicas)).await;
        let received_us = self.now_us();
        self.resample_clocks(&asked, &mut reports, sent_us, received_us).await;

        let mut survey = None;
        if before.is_cluster {
            let is_complete = asked.len() == before.primaries.len();
            survey = Some(self.survey_cluster(&mut reports, is_complete, round).await);
        }

        // Before the layout changes, which may give these numbers to other servers.
        for (primary, report) in asked.iter().zip(&reports) {
            // A concurrent heartbeat has found that it owns no slot any more. Its report was dropped for that, which is
            // no outage, and its number may be its successor's now.
            let has_left = self.layout.load().number_of(&primary.address) != Some(primary.id());
            if before.is_cluster && has_left && !report.is_healthy() {
                continue;
            }

            self.observe(&before, primary, report, sent_us);
            if report.hello.is_some_and(|hello| !hello.is_primary) {
                // It was demoted, and its address may already lead to the new primary.
                self.transport.reconnect(primary.id());
                self.shared.request_heartbeat();
            }
        }

        let has_new_link = self.update(|layout| {
            let member_ids: Vec<_> = layout.primaries.iter().map(|primary| primary.member_id).collect();
            for report in reports.iter().take(asked.len()) {
                apply_report(layout, report, sent_us, received_us);
            }
            let has_new_link = !layout.primaries.iter().map(|primary| primary.member_id).eq(member_ids);

            for primary in layout.primaries.iter().filter(|primary| ids.contains(&primary.id())) {
                let run = if layout.is_cluster { primary.run } else { 0 };
                self.transport.restrict_writes(primary.id(), run);
            }
            if let Some(survey) = survey.filter(|_| layout.is_cluster) {
                self.update_cluster(layout, &reports, survey, sent_us);
            }
            has_new_link
        });

        if reports.iter().any(|report| report.time_us.is_some()) {
            self.update_clock(&reports, sent_us, received_us);
        }
        if self.layout.load().primaries.len() == usize::from(NODES_MAX) {
            warn_once(&format!(
                "a client uses at most {NODES_MAX} primaries of a cluster: keys on any others are not cached"
            ));
        }
        self.warn_if_restricted();
        if has_new_link {
            // Another server may be behind the same address, with older data.
            self.shared.flush_near();
        }
    }

    /// What one heartbeat asks a primary.
    fn heartbeat_requests(
        &self,
        layout: &Layout,
        primary: &Primary,
        round: u64,
        sent_us: u64,
    ) -> Vec<Request<'static>> {
        // Memory changes slowly, and an idle client should cost the server little.
        let wants_memory = if self.shared.activity.is_idle() && primary.state == State::Live {
            !self.shared.activity.skips_checks()
        } else if layout.is_cluster {
            sent_us / RARE_MEMORY_US != primary.asked_us / RARE_MEMORY_US || primary.link == 0
        } else {
            round.is_multiple_of(2) || primary.state != State::Live
        };
        // The age of the snapshot matters only if the journal does not reach back further.
        let wants_persistence = self.shared.journal.has_dropped_since(0);

        let mut requests = vec![Request::Hello, Request::Time, Request::Replication];
        requests.extend(wants_persistence.then_some(Request::Persistence));
        requests.extend(primary.metadata.map(Request::ReadClearState));
        requests.extend(primary.metadata.map(Request::ReadEpoch));
        requests.extend(wants_memory.then_some(Request::Memory));
        requests.extend(layout.cluster_requests(Some(primary), &primary.address, round));
        requests.extend(self.is_single_server().then_some(Request::Topology));
        requests
    }

    /// Adds better clock estimates to the reports of these primaries: see [`skew::resample`].
    async fn resample_clocks(
        &self,
        asked: &[&Primary],
        reports: &mut [HeartbeatReport],
        sent_us: u64,
        received_us: u64,
    ) {
        let samples = asked.iter().zip(&*reports).map(|(primary, report)| ClockSample {
            server: primary.id(),
            estimate: primary.clock,
            time_us: report.time_us,
        });
        let samples = samples.collect();

        let clocks = skew::resample(&self.transport, samples, sent_us, received_us).await;
        for (report, clock) in reports.iter_mut().zip(clocks) {
            report.resampled = clock;
        }
    }

    /// Sets the client's clock from the primaries'. While none has reported its time, a replica in the URL is better
    /// than nothing.
    fn update_clock(&self, reports: &[HeartbeatReport], sent_us: u64, received_us: u64) {
        let layout = self.layout.load();
        let mut clocks: Vec<_> = layout.primaries.iter().map(|primary| primary.clock).collect();
        if clocks.iter().all(|clock| clock.ahead_us.is_none()) {
            let mut clock = ClockOffset::default();
            for time_us in reports.iter().filter_map(|report| report.time_us) {
                clock.update(time_us, sent_us, received_us);
            }
            clocks.push(clock);
        }

        self.shared.clock.update(clocks.into_iter(), received_us);
    }

    /// Sends each batch to the server at its address.
    pub(super) async fn collect_reports(
        &self,
        batches: impl Iterator<Item = (Arc<str>, ServerBatch<'static>)>,
    ) -> Vec<HeartbeatReport> {
        let (addresses, batches): (Vec<_>, Vec<_>) = batches.unzip();
        if batches.is_empty() {
            return Vec::new();
        }

        let batches = self.transport.execute(batches).await;
        addresses
            .iter()
            .zip(batches)
            .map(|(address, batch)| HeartbeatReport::new(address, batch))
            .collect()
    }

    /// Tells the client's history about a primary's report.
    fn observe(&self, layout: &Layout, primary: &Primary, report: &HeartbeatReport, sent_us: u64) {
        let is_cluster = layout.is_cluster;
        // Outside a cluster, every primary succeeds the one before.
        let name = if is_cluster {
            Arc::clone(&primary.address)
        } else {
            "".into()
        };

        match report.hello.filter(|_| report.is_healthy()) {
            // A seed has turned out to be a cluster node, and is asked again.
            Some(hello) if hello.is_cluster && !is_cluster => {}
            Some(Hello { run, .. }) => {
                let observation = Observation {
                    name,
                    server: primary.id(),
                    slots: layout.slots_of(primary, report),
                    run,
                    link: report.link,
                    sent_us,
                    server_us: report.time_us,
                    replication: report.replication,
                    persistence: report.persistence,
                    metadata: primary.metadata,
                    epoch: report.epoch,
                    may_be_successor: is_cluster,
                    is_new_shard: layout.is_new_shard(report, sent_us),
                    is_fleet_member: false,
                    is_covered: false,
                };
                self.shared.observe(&observation, self.now_us());
            }
            None => self.shared.history.note_failure(&name),
        }
    }

    /// Extends the near cache's validity as far as heartbeats and listeners justify it.
    pub(super) fn update_near_trust(&self, tracked_us: impl Fn(MemberId) -> Option<u64>) {
        let Some(near) = &self.shared.near else { return };
        let layout = self.layout.load_full();
        let now_us = self.now_us();

        let live = || layout.primaries.iter().filter(|primary| primary.state == State::Live);
        let confirmed_us = live().map(|primary| primary.confirmed_us).min();
        let valid_us = confirmed_us.and_then(|confirmed_us| {
            live().try_fold(confirmed_us, |oldest, primary| {
                Some(oldest.min(tracked_us(primary.member_id)?))
            })
        });

        // With one primary, entries stay valid for the time that was already granted.
        if valid_us.is_none() && layout.primaries.len() == 1 && near.is_trusted(now_us) {
            return;
        }

        // The near cache is flushed when this changes. So it never holds entries of a primary that is down, or of a
        // slot that has moved: neither would be invalidated.
        let sources = live()
            .map(|primary| u64::from(primary.member_id.since))
            .chain([layout.slots_version]);
        let sources = point(&sources.collect::<Vec<_>>());

        // Without listeners, entries live for half of `staleness` from this time, which must not outlast the
        // confirmation.
        let half_us = u64::try_from(near.settings().staleness.as_micros() / 2).unwrap_or(u64::MAX);
        let from_us = confirmed_us.map_or(now_us, |confirmed_us| now_us.min(confirmed_us.saturating_add(half_us)));
        near.trust(valid_us.map(|valid_us| (sources, valid_us)), from_us);
    }
}

/// Updates a primary from its report.
fn apply_report(layout: &mut Layout, report: &HeartbeatReport, sent_us: u64, received_us: u64) {
    if let Some(cleared) = report.clear_state.and_then(|state| state.cleared) {
        layout.note_clear(cleared);
    }
    layout.listed_members = layout.listed_members.max(report.listed_members);
    if layout.listed_members <= 1 && report.is_healthy() {
        layout.alone_us = layout.alone_us.max(sent_us);
    }

    let generation = layout.next_generation();
    let is_cluster = layout.is_cluster;
    // The primary may have been replaced meanwhile.
    let Some(primary) = layout.primary_at_mut(&report.address) else {
        return;
    };

    primary.clock = report.resampled.unwrap_or(primary.clock);
    if let Some(time_us) = report.time_us {
        primary.clock.update(time_us, sent_us, received_us);
    }
    if primary.asked_us > sent_us {
        // A later heartbeat has overtaken this one.
        return;
    }
    primary.asked_us = sent_us;

    let Some(hello) = report.hello else {
        primary.state = State::Down;
        if report.is_foreign {
            primary.wants_map = false;
            primary.wanted_until_us = 0;
            primary.problem = Some(Problem::ForeignNode);
        } else if primary.problem == Some(Problem::ForeignNode) {
            primary.problem = None;
        }
        return;
    };

    if hello.is_cluster && !is_cluster {
        // Ask again, this time for its slots.
        primary.asked_us = 0;
        primary.state = State::Unheard;
        primary.metadata = None;
        layout.is_cluster = true;
        return;
    }

    let is_new_link = report.link != primary.link;
    if is_new_link {
        primary.link = report.link;
        primary.run = hello.run;
        primary.member_id.since = generation;
    }
    primary.memory = report.memory.clone().or(primary.memory.take());
    primary.clear_state = report.clear_state;
    primary.problem = report
        .unavailable
        .clone()
        .or_else(|| report.time_us.is_none().then_some(Problem::NoTime));

    if report.is_healthy() {
        primary.state = State::Live;
        primary.confirmed_us = sent_us;
    } else if !hello.is_primary || is_new_link || primary.state != State::Live {
        // A live primary stays so through a short `CLUSTERDOWN`, and calls wait for it.
        primary.state = State::Down;
    }
}
