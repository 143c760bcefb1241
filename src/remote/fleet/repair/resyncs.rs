//! Begins and ends resyncs (rule 15). A *ticket* is a token that a scan stores on a server, and that a loss of data
//! removes.
//!
//! ```text
//!   store a ticket for each resync  ->  scan  ->  mark the server in sync, if it still has its ticket
//! ```
//!
//! A server that restarts or loses data needs a resync with another ticket. So a scan that has stopped can go on if every
//! resync that is needed now has that scan's ticket.
//!
//! Invariant: a server has a scan's ticket only if the scan has covered its keys from the first page on.

use crate::backend::{Backend, RepairReport};
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::fleet::view::View;
use crate::protocol::member::State;
use crate::protocol::progress::ScanProgress;
use crate::protocol::request::{Request, Response, ResyncTarget};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_model::hash::point;
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;

/// A resync that a server needs. A full comparison ends it.
#[derive(Clone, Copy)]
pub(super) struct Resync {
    /// The server that records it.
    server: NodeId,
    target: ResyncTarget,
}

impl Resync {
    /// The resyncs that the reachable servers need.
    pub(super) fn all_in(view: &View) -> Vec<Self> {
        let mut resyncs = Vec::new();
        for member in view.members().iter().filter(|member| member.state > State::Down) {
            let server = member.member_id.id;
            if member.heartbeat.synced_member_id() != Some(member.member_id) {
                let target = ResyncTarget::Own(member.heartbeat.run, member.member_id);
                resyncs.push(Self { server, target });
            }

            let lost = member.heartbeat.missed.iter().filter(|missed| missed.keys.is_none());
            for missed in lost.filter(|missed| view.state(missed.member_id.id) > State::Down) {
                let target = ResyncTarget::Other(missed.member_id);
                resyncs.push(Self { server, target });
            }
        }
        resyncs
    }

    /// The server that may lack data.
    pub(super) const fn suspect(&self) -> NodeId {
        match self.target {
            ResyncTarget::Own(..) => self.server,
            ResyncTarget::Other(member_id) => member_id.id,
        }
    }

    /// The ticket for this resync. It includes the server's run, because a restart from a snapshot can bring back an
    /// old one.
    fn ticket(&self, scan: &ScanProgress) -> u64 {
        match self.target {
            ResyncTarget::Own(run, _) => point(&[scan.ticket, run]),
            ResyncTarget::Other(_) => scan.ticket,
        }
    }
}

/// A scan that is about to run.
pub(crate) struct Plan {
    pub(super) resyncs: Vec<Resync>,
    pub(super) start: ScanProgress,
    /// Whether another scan may continue it.
    pub(super) is_resumable: bool,
}

impl<T: Transport> Fleet<T> {
    /// The latest progress that a server has for this view's membership record.
    pub(super) async fn stored_progress(&self, view: &View) -> Option<ScanProgress> {
        let mut reads = FanOut::new(true);
        view.up().for_each(|id| reads.add(id, 0, Request::ReadProgress));

        let replies = self.execute(reads).await.into_iter();
        let stored = replies.filter_map(|reply| match reply.response? {
            Response::Progress(progress) => progress.filter(|progress| progress.rank == view.topology.rank()),
            _ => None,
        });
        let order = |progress: &ScanProgress| (progress.stored_ms, progress.client == 0);
        stored.map(|progress| *progress).max_by_key(order)
    }

    /// Continues the stored scan if the server of every resync still has that scan's ticket. Otherwise begins a new
    /// scan. `None` if a server does not answer the check.
    pub(super) async fn resume_or_begin(&self, resyncs: Vec<Resync>, view: &View) -> Option<Plan> {
        let stored = self.stored_progress(view).await;
        let dispensable = self.dispensable_leavers(view);
        let Some(start) = stored.filter(|stored| stored.lacking.difference(dispensable).is_empty()) else {
            return Some(self.begin_resyncs(resyncs, view).await);
        };

        let mut checks = FanOut::new(true);
        for resync in &resyncs {
            checks.add(
                resync.server,
                0,
                Request::CheckResync(resync.target, resync.ticket(&start)),
            );
        }
        for reply in self.execute(checks).await {
            if !matches!(reply.response?, Response::Lease(true)) {
                return Some(self.begin_resyncs(resyncs, view).await);
            }
        }

        Some(Plan {
            resyncs,
            start,
            is_resumable: true,
        })
    }

    /// Records the start of each resync on the servers, so that a loss from now on is recorded separately.
    pub(super) async fn begin_resyncs(&self, resyncs: Vec<Resync>, view: &View) -> Plan {
        let start = ScanProgress {
            ticket: self.transport.ticket(),
            rank: view.topology.rank(),
            ..ScanProgress::default()
        };
        let begin = |resync: &Resync| {
            let request = Request::BeginResync(resync.target, resync.ticket(&start), self.now_ms());
            ServerBatch::new(resync.server, vec![request])
        };

        let replies = self.transport.execute(resyncs.iter().map(begin).collect()).await;
        // A silent server may still store its ticket, although this scan skips its keys. A scan that continued this one
        // would then wrongly mark it as in sync.
        let is_resumable = replies.iter().all(|batch| batch.reply.is_ok());
        let begun = resyncs
            .into_iter()
            .zip(replies)
            .filter(|(_, batch)| batch.reply.is_ok());
        Plan {
            resyncs: begun.map(|(resync, _)| resync).collect(),
            start,
            is_resumable,
        }
    }

    /// After a scan, marks as in sync the servers that received all their keys.
    pub(super) async fn end_resyncs(&self, plan: &Plan, repaired: &RepairReport, is_same_topology: bool) {
        let is_complete = |resync: &&Resync| match resync.target {
            ResyncTarget::Own(..) => repaired.complete && !repaired.refusing.contains(resync.server),
            // The server that recorded the loss must also have responded for every key.
            ResyncTarget::Other(member_id) => {
                is_same_topology
                    && repaired.scanned.contains(resync.server)
                    && repaired.scanned.contains(member_id.id)
                    && !repaired.lacking.contains(resync.server)
                    && !repaired.lacking.contains(member_id.id)
                    && !repaired.refusing.contains(member_id.id)
            }
        };
        let end = |resync: &Resync| {
            let request = Request::EndResync(resync.target, resync.ticket(&plan.start));
            ServerBatch::new(resync.server, vec![request])
        };

        let batches = plan.resyncs.iter().filter(is_complete).map(end).collect();
        self.transport.execute(batches).await;
    }
}

impl Plan {
    /// The servers that may lack data.
    pub(crate) fn suspects(&self) -> NodeSet {
        self.resyncs.iter().map(Resync::suspect).collect()
    }
}
