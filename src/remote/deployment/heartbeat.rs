//! A deployment's heartbeat: asks each primary for its role, its slots, its clear marker and its time, in one pipeline.
//! It uses no script and no write, so a server that refuses or pauses writes still answers.
//!
//! Invariant: the near cache serves hits only within `staleness` of a heartbeat that confirmed every live primary. A listener's
//! `PING` proves nothing here, because a demoted primary still answers it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::layout::{Layout, Primary};
use super::{Deployment, Seeds};
use crate::model::hash::point;
use crate::model::ids::{NODES_MAX, NodeId};
use crate::remote::backend::observation::Observation;
use crate::remote::backend::{Backend, HEARTBEAT_AGE_MAX_MS, Problem};
use crate::remote::protocol::durability::{EpochReport, Persistence, Replication};
use crate::remote::protocol::member::{MemberId, State};
use crate::remote::protocol::request::{ClearState, Hello, Memory, Request, Response, SlotReport};
use crate::remote::protocol::transport::{ServerBatch, Transport};
use crate::system::warn_once::warn_once;

/// Heartbeat rounds that may follow each other at once: a seed reveals a cluster, its map reveals the primaries, and they are
/// asked in turn.
const ROUNDS_MAX: usize = 4;

/// A primary's answers to one heartbeat.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) address: Arc<str>,
    link: u64,
    replication: Option<Replication>,
    persistence: Option<Persistence>,
    epoch: Option<EpochReport>,
    /// `None` if it did not answer.
    hello: Option<Hello>,
    time_us: Option<u64>,
    memory: Option<Memory>,
    clear_state: Option<ClearState>,
    listed_members: usize,
    pub(super) slots: Option<Box<SlotReport>>,
    /// Why it serves no requests at the moment.
    unavailable: Option<Problem>,
}

impl Report {
    pub(super) fn new(address: &Arc<str>, batch: ServerBatch<'_>) -> Self {
        let mut report = Self { address: Arc::clone(address), ..Self::default() };
        let Ok(reply) = batch.reply else { return report };
        report.link = reply.link;
        for response in reply.responses {
            match response {
                Response::Hello(hello) => report.hello = Some(hello),
                Response::Time(time_us) => report.time_us = Some(time_us),
                Response::Memory(memory) => report.memory = memory,
                Response::Replication(replication) => report.replication = replication,
                Response::Persistence(persistence) => report.persistence = persistence,
                Response::Epoch(epoch) => report.epoch = Some(epoch),
                Response::ClearState(state) => report.clear_state = Some(state),
                // Two lines of settings, then one line per member.
                Response::Topology(text) => report.listed_members = text.map_or(0, |text| text.lines().skip(2).count()),
                Response::Slots(slots) if slots.ranges.is_empty() => report.unavailable = Some(Problem::NoSlots),
                Response::Slots(slots) => report.slots = Some(slots),
                // The slot of its metadata key is migrating, which is no outage.
                Response::Retry(error) if error.said.starts_with("TRYAGAIN") => {}
                Response::Retry(error) => report.unavailable = Some(Problem::Unavailable(error)),
                _ => {}
            }
        }
        report
    }

    /// Whether it answered as a primary that serves requests.
    pub(super) fn is_healthy(&self) -> bool {
        self.hello.is_some_and(|hello| hello.is_primary) && self.unavailable.is_none()
    }
}

impl<T: Transport> Deployment<T> {
    /// Whether a call must send a heartbeat before it uses this primary.
    #[inline]
    pub(super) fn is_overdue(&self, primary: &Primary) -> bool {
        let staleness_us = self.shared.settings.near.map_or(u128::MAX, |near| near.staleness.as_micros());
        u128::from(self.now_us().saturating_sub(primary.asked_us))
            > staleness_us.min((HEARTBEAT_AGE_MAX_MS * 1000).into())
    }

    /// Finds the primaries and asks all of them.
    pub(super) async fn heartbeat_all(&self) {
        if let Seeds::Sentinel { service, .. } = &self.config.seeds {
            self.ask_sentinels(service).await;
        }
        let mut due: Vec<NodeId> = self.layout.load().primaries.iter().map(Primary::id).collect();
        for _ in 0..ROUNDS_MAX {
            self.heartbeat_primaries(&due).await;
            due =
                self.layout.load().primaries.iter().filter(|primary| primary.asked_us == 0).map(Primary::id).collect();
            if due.is_empty() {
                break;
            }
        }
    }

    /// Sends one heartbeat to each of these primaries, and updates the layout from their answers.
    pub(super) async fn heartbeat_primaries(&self, ids: &[NodeId]) {
        let (before, sent_us) = (self.layout.load_full(), self.now_us());
        let asked: Vec<&Primary> = before.primaries.iter().filter(|primary| ids.contains(&primary.id())).collect();
        // Memory changes slowly, and an idle client should cost the server little.
        let wants_memory = self.heartbeats.fetch_add(1, Ordering::Relaxed).is_multiple_of(2);
        // The age of the snapshot matters only if the journal does not reach back further.
        let wants_persistence = self.shared.journal.has_dropped_since(0);
        let batch = |primary: &&Primary| {
            let mut requests = vec![Request::Hello, Request::Time, Request::Replication];
            requests.extend(wants_persistence.then_some(Request::Persistence));
            requests.extend(primary.metadata.map(Request::ReadClear));
            requests.extend(primary.metadata.map(Request::ReadEpoch));
            requests.extend((wants_memory || primary.state != State::Live).then_some(Request::Memory));
            requests.extend(before.is_cluster.then_some(Request::Slots));
            requests.extend(self.is_single_server().then_some(Request::Topology));
            ServerBatch::new(primary.id(), requests)
        };
        let batches = self.transport.execute(asked.iter().map(batch).collect()).await;
        let received_us = self.now_us();
        let mut reports: Vec<_> =
            asked.iter().zip(batches).map(|(of, batch)| Report::new(&of.address, batch)).collect();
        if before.is_cluster && asked.len() == before.primaries.len() && !reports.iter().any(Report::is_healthy) {
            reports.extend(self.ask_contacts().await);
        }
        // Before the layout changes, which may give these numbers to other servers.
        for (primary, report) in asked.iter().zip(&reports) {
            self.observe(primary, report, (sent_us, before.is_cluster));
            if report.hello.is_some_and(|hello| !hello.is_primary) {
                // It was demoted, and its address may already lead to the new primary.
                self.transport.reconnect(primary.id());
                self.shared.request_heartbeat();
            }
        }
        let has_new_link = self.update(|layout| {
            let generation = layout.primaries.iter().map(|primary| primary.member_id).collect::<Vec<_>>();
            reports.iter().take(asked.len()).for_each(|report| apply(layout, report, (sent_us, received_us)));
            let has_new_link = !layout.primaries.iter().map(|primary| primary.member_id).eq(generation);
            self.update_cluster(layout, &reports);
            has_new_link
        });
        if reports.iter().any(|report| report.time_us.is_some()) {
            self.shared.clock.update(self.layout.load().primaries.iter().map(|primary| primary.clock), received_us);
        }
        if self.layout.load().primaries.len() == usize::from(NODES_MAX) {
            warn_once(&format!(
                "a client uses at most {NODES_MAX} primaries of a cluster: keys on any others are not cached"
            ));
        }
        if has_new_link {
            // Another server may be behind the same address, with older data.
            self.shared.flush_near();
        }
    }

    /// Tells the client's history about a primary's report.
    fn observe(&self, primary: &Primary, report: &Report, (sent_us, is_cluster): (u64, bool)) {
        // Outside a cluster, every primary succeeds the one before.
        let name = if is_cluster { Arc::clone(&primary.address) } else { "".into() };
        match report.hello.filter(|_| report.is_healthy()) {
            // A seed has turned out to be a cluster node, and is asked again.
            Some(hello) if hello.is_cluster && !is_cluster => {}
            Some(Hello { run, .. }) => {
                let Report { link, replication, persistence, epoch, .. } = *report;
                let (server, may_be_successor) = (primary.id(), is_cluster);
                let owned = report.slots.iter().flat_map(|of| &of.ranges).filter(|range| range.2 == primary.address);
                let seen = Observation {
                    name,
                    server,
                    slots: owned.map(|&(first, last, _)| first..=last).collect(),
                    run,
                    link,
                    sent_us,
                    server_us: report.time_us,
                    replication,
                    persistence,
                    epoch,
                    may_be_successor,
                    is_covered: false,
                };
                self.shared.observe(&seen, self.now_us());
            }
            None => self.shared.history.note_failure(&name),
        }
    }

    /// Extends the near cache's validity as far as heartbeats and listeners justify it.
    pub(super) fn update_near_trust(&self, tracked_us: impl Fn(MemberId) -> Option<u64>) {
        let Some(near) = &self.shared.near else { return };
        let (layout, now_us) = (self.layout.load_full(), self.now_us());
        let live = || layout.primaries.iter().filter(|primary| primary.state == State::Live);
        let confirmed_us = live().map(|primary| primary.confirmed_us).min();
        let valid_us = confirmed_us.and_then(|confirmed_us| {
            live().try_fold(confirmed_us, |oldest, primary| Some(oldest.min(tracked_us(primary.member_id)?)))
        });
        // With one primary, entries stay valid for the time that was already granted.
        if valid_us.is_none() && layout.primaries.len() == 1 && near.is_trusted(now_us) {
            return;
        }
        // The near cache is flushed when this changes. So it never holds entries of a primary that is down, or of a slot that has
        // moved: neither would be invalidated.
        let sources = live().map(|primary| u64::from(primary.member_id.since)).chain([layout.slots_version]);
        let sources = point(&sources.collect::<Vec<_>>());
        // Without listeners, entries live for half of `staleness` from this time, which must not outlast the confirmation.
        let half_us = u64::try_from(near.settings().staleness.as_micros() / 2).unwrap_or(u64::MAX);
        let from_us = confirmed_us.map_or(now_us, |confirmed_us| now_us.min(confirmed_us.saturating_add(half_us)));
        near.trust(valid_us.map(|valid_us| (sources, valid_us)), from_us);
    }
}

/// Updates a primary from its report.
fn apply(layout: &mut Layout, report: &Report, (sent_us, received_us): (u64, u64)) {
    if let Some(cleared) = report.clear_state.and_then(|state| state.cleared) {
        layout.note_clear(cleared);
    }
    layout.listed_members = layout.listed_members.max(report.listed_members);
    let (generation, is_cluster) = (layout.next_generation(), layout.is_cluster);
    // The primary may have been replaced meanwhile.
    let Some(primary) = layout.primaries.iter_mut().find(|primary| primary.address == report.address) else { return };
    report.time_us.inspect(|&time_us| primary.clock.update(time_us, sent_us, received_us));
    if primary.asked_us > sent_us {
        // A later heartbeat has overtaken this one.
        return;
    }
    primary.asked_us = sent_us;
    let Some(hello) = report.hello else {
        primary.state = State::Down;
        return;
    };
    if hello.is_cluster && !is_cluster {
        // Ask again, this time for its slots.
        (primary.asked_us, primary.state, primary.metadata, layout.is_cluster) = (0, State::Unheard, None, true);
        return;
    }
    let is_new_link = report.link != primary.link;
    if is_new_link {
        (primary.link, primary.run, primary.member_id.since) = (report.link, hello.run, generation);
    }
    primary.memory = report.memory.clone().or(primary.memory.take());
    primary.clear_state = report.clear_state;
    primary.problem = report.unavailable.clone().or_else(|| report.time_us.is_none().then_some(Problem::NoTime));
    if report.is_healthy() {
        (primary.state, primary.confirmed_us) = (State::Live, sent_us);
    } else if !hello.is_primary || is_new_link || primary.state != State::Live {
        // A live primary stays so through a short `CLUSTERDOWN`, and calls wait for it.
        primary.state = State::Down;
    }
}
