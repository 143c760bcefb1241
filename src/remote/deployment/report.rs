//! One server's answers to a heartbeat.

use std::sync::Arc;

use crate::backend::Problem;
use crate::backend::skew::ClockOffset;
use crate::protocol::durability::{EpochReport, Persistence, Replication};
use crate::protocol::member::{PLACEMENT_FORMAT, format_of, listed_addresses};
use crate::protocol::request::{
    ClearState, ClusterInfo, Hello, Memory, MetadataKey, NodeName, Request, Response, SlotReport,
};
use crate::protocol::transport::ServerBatch;

/// The answers of a primary, or of a cluster's contact.
#[derive(Debug, Default)]
pub(super) struct HeartbeatReport {
    pub(super) address: Arc<str>,
    pub(super) link: u64,
    pub(super) replication: Option<Replication>,
    pub(super) persistence: Option<Persistence>,
    pub(super) epoch: Option<EpochReport>,
    /// `None` if it did not answer.
    pub(super) hello: Option<Hello>,
    pub(super) time_us: Option<u64>,
    /// The estimate of its clock, if it was asked for the time again.
    pub(super) resampled: Option<ClockOffset>,
    pub(super) memory: Option<Memory>,
    pub(super) clear_state: Option<ClearState>,
    pub(super) listed_members: usize,
    pub(super) slots: Option<Box<SlotReport>>,
    /// Why it serves no requests at the moment.
    pub(super) unavailable: Option<Problem>,
    pub(super) name: Option<NodeName>,
    pub(super) info: Option<ClusterInfo>,
    /// It refused to give its `name` or its `info`.
    pub(super) is_restricted: bool,
    /// It said that its own metadata key belongs to the node at this address.
    pub(super) moved_to: Option<Arc<str>>,
    /// It said that this metadata key of another primary belongs to the node at this address.
    pub(super) witnessed: Option<(MetadataKey, Arc<str>)>,
    /// It is not a node of the client's cluster, and its other answers were dropped.
    pub(super) is_foreign: bool,
}

impl HeartbeatReport {
    pub(super) fn new(address: &Arc<str>, batch: ServerBatch<'_>) -> Self {
        let mut report = Self {
            address: Arc::clone(address),
            ..Self::default()
        };
        let Ok(reply) = batch.reply else { return report };
        report.link = reply.link;

        for (request, response) in batch.requests.iter().zip(reply.responses) {
            if let Request::ReadClearRecord(key) = *request {
                report.witnessed = match response {
                    Response::Moved(_, owner) => Some((key, owner)),
                    Response::ClearState(_) => Some((key, Arc::clone(address))),
                    _ => None,
                };
                continue;
            }

            match response {
                Response::Hello(hello) => report.hello = Some(hello),
                Response::Time(time_us) => report.time_us = Some(time_us),
                Response::Memory(memory) => report.memory = memory,
                Response::Replication(replication) => report.replication = replication,
                Response::Persistence(persistence) => report.persistence = persistence,
                Response::Epoch(epoch) => report.epoch = Some(epoch),
                Response::ClearState(state) => report.clear_state = Some(state),
                // The fleet's backend takes over, even for one server. It knows zones, and refuses a later format.
                Response::Topology(Some(text)) if format_of(text.as_bytes()) >= PLACEMENT_FORMAT => {
                    report.listed_members = usize::MAX
                }
                Response::Topology(text) => {
                    report.listed_members = text.map_or(0, |text| listed_addresses(&text).len())
                }
                Response::Slots(slots) if slots.ranges.is_empty() => report.unavailable = Some(Problem::NoSlots),
                Response::Slots(slots) => report.slots = Some(slots),
                // The slot of its metadata key is migrating, which is no outage.
                Response::Retry(error) if error.said.starts_with("TRYAGAIN") => {}
                Response::Retry(error) => report.unavailable = Some(Problem::Unavailable(error)),
                Response::Moved(_, owner) => report.moved_to = Some(owner),
                Response::NodeName(name) => report.name = Some(name),
                Response::ClusterInfo(info) => {
                    report.info = Some(*info);
                    report.unavailable = (info.slots == 0).then_some(Problem::NoSlots).or(report.unavailable);
                }
                _ => report.is_restricted |= matches!(request, Request::ClusterInfo | Request::NodeName),
            }
        }
        report
    }

    /// Whether one server process gave both answers. Their links may differ: a task's changes once the shared
    /// connection is open.
    pub(super) fn is_same_process(&self, other: &Self) -> bool {
        let run = |report: &Self| report.hello.map(|hello| hello.run).filter(|&run| run != 0);
        self.link == other.link || run(self).is_some_and(|own| run(other) == Some(own))
    }

    /// Whether it answered as a node of any cluster that has slots.
    pub(super) fn is_cluster_node(&self) -> bool {
        self.hello.is_some_and(|hello| hello.is_cluster) && self.unavailable != Some(Problem::NoSlots)
    }

    /// Whether it does not say that its cluster is down.
    pub(super) fn is_serving(&self) -> bool {
        self.unavailable.is_none() && self.info.is_none_or(|info| info.is_ok)
    }

    /// Drops its answers, as if there had been none.
    pub(super) fn discard(&mut self) {
        *self = Self {
            address: Arc::clone(&self.address),
            ..Self::default()
        };
    }

    /// Whether it answered as a primary that serves requests.
    pub(super) fn is_healthy(&self) -> bool {
        self.hello.is_some_and(|hello| hello.is_primary) && self.unavailable.is_none()
    }
}
