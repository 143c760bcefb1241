//! The anti-entropy exchange between two nodes, as a state machine without I/O. `rounds.rs` and the simulator drive it:
//! it yields the next request and consumes the reply.
//! ```text
//!   Digest            -> initiator   its version vector fingerprint of each partition
//!   Compare           -> partner     16 bytes each way when the vectors are equal
//!   InSync            -> initiator   for the partitions that are equal
//!
//!   for each partition that differs, first one way, then the other:
//!   BeginPull         -> puller      the pull's id and the version vector
//!   Pull              -> the other   a chunk of the writes that the puller lacks
//!   Apply             -> puller      applies it; then the next chunk
//!
//!   at the end, if an audit is included:
//!   Summarize         -> initiator   fingerprints of the partitions that are due
//!   CompareSummaries  -> partner     equal? If not, page by page:
//!     List            -> initiator   key hashes and versions
//!     Audit           -> partner     any newer or older version?
//!     Redot           -> initiator   repairs the keys that are older on the partner
//!   Audited           -> initiator   records the progress
//! ```
//! Invariant: each step is self-contained. If a message is lost or a node fails, the exchange ends with nothing half
//! done, and the next round starts over.

use crate::runtime::SendError;
use dcc_core::telemetry::stats::SyncReport;
use dcc_model::ids::PartitionId;
use dcc_node::gossip::Comparison;
use dcc_node::protocol::anti_entropy::{
    AuditResult, Delta, Listing, OutdatedKeys, PartitionSummary, PullStart, VectorDigest,
};
use dcc_node::protocol::version_vector::VersionVector;
use dcc_node::protocol::{Peer, Reply, Request};
use std::borrow::Cow;

/// The approximate size of one chunk of a pull. It bounds how long a node is locked to copy the items.
const CHUNK_BYTES: usize = 256 * 1024;

/// The number of keys that an audit lists in one round. The remaining audits wait for the next round.
const LISTED_MAX: usize = 256 * 1024;

/// Anti-entropy between one node and another.
pub struct AntiEntropy {
    initiator: Peer,
    partner: Peer,
    /// The partitions that the partner pulls once the initiator has finished its pulls.
    reverse_pulls: Vec<PartitionId>,
    /// The node that is pulling now.
    puller: Peer,
    shared: Vec<PartitionId>,
    comparison: Comparison,
    stage: Stage,
    /// The initiator's view number at its digest.
    initiator_view: u64,
    /// The partner's view number at the comparison.
    partner_view: u64,
    /// Whether the exchange ends with an audit.
    includes_audit: bool,
    chunk_bytes: usize,
    pull: Option<Pull>,
    audit: AuditProgress,
    transferred: SyncReport,
}

#[derive(Debug)]
enum Stage {
    Digest,
    Compare,
    InSync,
    BeginPull(PartitionId),
    Pull,
    Apply(Box<Delta>),
    Summarize(PartitionId),
    CompareSummaries(Vec<PartitionSummary>),
    List,
    Audit(Box<Listing>),
    Redot(OutdatedKeys),
    Audited,
    Done,
}

/// The progress of an audit.
#[derive(Debug, Default)]
struct AuditProgress {
    /// The partitions whose contents differ. The last one is listed first, from `page` on.
    differing: Vec<PartitionSummary>,
    page: u32,
    is_last_page: bool,
    /// Every page of that partition so far could be repaired.
    redotted: bool,
    /// The finished partitions, each with its audit trigger.
    done: Vec<(PartitionId, u64)>,
    /// The partition to resume at.
    next: Option<PartitionId>,
    /// How many keys were listed.
    listed_keys: usize,
}

/// A pull of one partition in progress.
struct Pull {
    id: PartitionId,
    pull_start: PullStart,
    after: Option<u64>,
    /// The responder's state at the first chunk. A write that reaches it between two chunks may sort before the cursor,
    /// so only this state is known to be complete at the last chunk.
    first_chunk_state: Option<ResponderState>,
}

/// The replication state that comes with each chunk of a pull.
#[derive(Clone)]
struct ResponderState {
    vector: VersionVector,
    stable: VersionVector,
    view_number: u64,
    synced: bool,
}

impl AntiEntropy {
    /// Starts an exchange for the partitions that both nodes hold.
    pub fn new(initiator: Peer, partner: Peer, shared: &[PartitionId]) -> Self {
        Self {
            initiator,
            partner,
            reverse_pulls: Vec::new(),
            puller: initiator,
            shared: shared.to_vec(),
            comparison: Comparison::default(),
            stage: Stage::Digest,
            initiator_view: 0,
            partner_view: 0,
            includes_audit: false,
            chunk_bytes: CHUNK_BYTES,
            pull: None,
            audit: AuditProgress::default(),
            transferred: SyncReport::default(),
        }
    }

    /// Adds an audit at the end, which runs if the pulls succeed.
    pub const fn with_audit(mut self) -> Self {
        self.includes_audit = true;
        self
    }

    /// Sets the chunk size in bytes. The default is 256 KiB.
    pub const fn with_chunk_bytes(mut self, bytes: usize) -> Self {
        self.chunk_bytes = bytes;
        self
    }

    /// The node that started the exchange.
    pub const fn initiator(&self) -> Peer {
        self.initiator
    }

    /// The items and bytes transferred so far.
    pub const fn transferred(&self) -> SyncReport {
        self.transferred
    }

    /// The next request to send; `None` when the exchange has ended.
    #[expect(clippy::should_implement_trait, reason = "the request borrows from the exchange")]
    pub fn next(&mut self) -> Option<(Peer, Request<'_>)> {
        self.transferred.bytes += self.request_bytes() as u64;
        Some((self.recipient(), self.request()?))
    }

    /// The node that receives the current stage's request.
    fn recipient(&self) -> Peer {
        match self.stage {
            Stage::BeginPull(_) | Stage::Apply(_) => self.puller,
            Stage::Pull if self.puller == self.initiator => self.partner,
            Stage::Compare | Stage::CompareSummaries(_) | Stage::Audit(_) => self.partner,
            _ => self.initiator,
        }
    }

    /// The bytes that pass between the two nodes for the current stage's request.
    fn request_bytes(&self) -> usize {
        match &self.stage {
            Stage::Compare => 32,
            Stage::Pull => self
                .pull
                .as_ref()
                .map_or(0, |pull| pull.pull_start.vector.message_bytes()),
            Stage::CompareSummaries(summaries) => PartitionSummary::MESSAGE_BYTES * summaries.len(),
            Stage::Audit(listing) => listing.message_bytes(),
            Stage::Redot(older) => older.vector.message_bytes() + 16 * older.keys.len(),
            _ => 0,
        }
    }

    fn request(&self) -> Option<Request<'_>> {
        Some(match &self.stage {
            Stage::Digest => Request::Digest {
                partitions: Cow::Borrowed(&self.shared),
            },
            Stage::Compare => Request::Compare {
                from: self.initiator,
                partitions: Cow::Borrowed(&self.comparison.partitions),
                fingerprint: self.comparison.fingerprint(),
                view_number: self.initiator_view,
            },
            Stage::InSync => Request::InSync {
                with: self.partner,
                partitions: Cow::Borrowed(&self.comparison.matching),
                fingerprints: self.comparison.fingerprints(&self.comparison.matching),
                view_number: self.partner_view,
            },

            Stage::BeginPull(partition) => Request::BeginPull { partition: *partition },
            Stage::Pull => {
                let pull = self.pull.as_ref()?;
                Request::Pull {
                    from: self.puller,
                    partition: pull.id,
                    pull_id: pull.pull_start.pull_id,
                    vector: Cow::Borrowed(&pull.pull_start.vector),
                    view_number: pull.pull_start.view_number,
                    after: pull.after,
                    chunk_bytes: self.chunk_bytes,
                }
            }
            Stage::Apply(delta) => Request::Apply {
                partition: self.pull.as_ref()?.id,
                delta: Cow::Borrowed(delta),
            },

            Stage::Summarize(from) => {
                let first = self.shared.iter().position(|id| id == from).unwrap_or_default();
                Request::Summarize {
                    with: self.partner.node,
                    partitions: Cow::Borrowed(&self.shared[first..]),
                }
            }
            Stage::CompareSummaries(summaries) => Request::CompareSummaries {
                from: self.initiator.node,
                summaries: Cow::Borrowed(summaries),
            },
            Stage::List => Request::List {
                partition: self.audit.differing.last()?.partition,
                page: self.audit.page,
            },
            Stage::Audit(listing) => Request::Audit {
                listing: Cow::Borrowed(listing),
            },
            Stage::Redot(older) => Request::Redot {
                partition: self.audit.differing.last()?.partition,
                older: Cow::Borrowed(older),
            },
            Stage::Audited => Request::Audited {
                with: self.partner.node,
                done: Cow::Borrowed(&self.audit.done),
            },

            Stage::Done => return None,
        })
    }

    /// Consumes the reply to the last request, or its failure.
    pub fn reply(&mut self, reply: Result<Reply, SendError>) {
        let stage = std::mem::replace(&mut self.stage, Stage::Done);
        self.stage = match (stage, reply) {
            (Stage::Digest, Ok(Reply::Digests { vectors, view_number })) => {
                self.initiator_view = view_number;
                self.comparison = Comparison::new(&self.shared, vectors);
                Stage::Compare
            }
            (
                Stage::Compare,
                Ok(Reply::Compared {
                    fingerprints,
                    view_number,
                }),
            ) => {
                self.partner_view = view_number;
                self.on_compared(fingerprints)
            }
            (Stage::InSync, Ok(_)) => self.next_pull(),

            (Stage::BeginPull(id), Ok(Reply::PullStart(Some(pull_start)))) => {
                self.pull = Some(Pull {
                    id,
                    pull_start,
                    after: None,
                    first_chunk_state: None,
                });
                Stage::Pull
            }
            (Stage::BeginPull(_), Ok(Reply::PullStart(None))) => self.next_pull(),
            (Stage::Pull, Ok(Reply::Delta(delta))) => self.on_delta(delta),
            (Stage::Apply(delta), Ok(Reply::Applied(true))) => self.next_chunk(&delta),
            // An outdated delta is requested again in the next round.
            (Stage::Apply(_), Ok(Reply::Applied(false))) => self.next_pull(),

            (Stage::Summarize(_), Ok(Reply::Summaries(Some((summaries, next))))) => {
                self.audit.next = next;
                Stage::CompareSummaries(summaries)
            }
            (Stage::CompareSummaries(summaries), Ok(Reply::SummariesCompared(results))) => {
                for (summary, result) in summaries.into_iter().zip(results) {
                    match result {
                        AuditResult::Same => self.audit.done.push((summary.partition, summary.trigger)),
                        AuditResult::Differ => self.audit.differing.push(summary),
                        AuditResult::Postponed => {}
                    }
                }
                self.next_listing()
            }
            (Stage::List, Ok(Reply::Listed(Some(listing)))) => {
                self.audit.listed_keys += listing.versions.len();
                self.audit.is_last_page = listing.is_last;
                Stage::Audit(listing)
            }
            (Stage::Audit(_), Ok(Reply::OutdatedKeys(older))) if older.keys.is_empty() => {
                self.next_page(!older.must_repeat)
            }
            (Stage::Audit(_), Ok(Reply::OutdatedKeys(older))) => Stage::Redot(older),
            (Stage::Redot(_), Ok(Reply::Redotted(redotted))) => self.next_page(redotted),
            (Stage::Audited, Ok(_)) => {
                self.audit.done.clear();
                match self.audit.next.take().filter(|_| self.audit.listed_keys < LISTED_MAX) {
                    Some(next) => Stage::Summarize(next),
                    None => Stage::Done,
                }
            }

            _ => Stage::Done,
        };
    }

    /// Continues after the comparison. `digests` are the partner's, unless they all matched.
    fn on_compared(&mut self, digests: Option<Vec<VectorDigest>>) -> Stage {
        match digests {
            None => self.comparison.all_matched(),
            Some(theirs) => {
                self.transferred.bytes += 8 * theirs.len() as u64;
                self.comparison.compare_with(&theirs);
                self.reverse_pulls = self.comparison.pull.clone();
            }
        }

        if self.comparison.matching.is_empty() {
            self.next_pull()
        } else {
            Stage::InSync
        }
    }

    fn on_delta(&mut self, mut delta: Box<Delta>) -> Stage {
        self.transferred.items += delta.items.len() as u64;
        let bytes = delta.items.message_bytes() + delta.vector.message_bytes() + delta.stable.message_bytes();
        self.transferred.bytes += bytes as u64;
        let Some(pull) = &mut self.pull else { return Stage::Done };

        // A responder that has seen all of the puller's writes need not pull back.
        if self.puller == self.initiator && delta.next.is_none() && delta.vector.covers(&pull.pull_start.vector) {
            self.reverse_pulls.retain(|&id| id != pull.id);
        }

        let state = ResponderState {
            vector: std::mem::take(&mut delta.vector),
            stable: std::mem::take(&mut delta.stable),
            view_number: delta.view_number,
            synced: delta.synced,
        };
        let first = pull.first_chunk_state.get_or_insert(state).clone();
        delta.vector = first.vector;
        delta.stable = first.stable;
        delta.view_number = first.view_number;
        delta.synced = first.synced;
        Stage::Apply(delta)
    }

    /// Continues with the next chunk, or the next partition.
    fn next_chunk(&mut self, delta: &Delta) -> Stage {
        match (delta.next, &mut self.pull) {
            (Some(next), Some(pull)) => {
                pull.after = Some(next);
                Stage::Pull
            }
            _ => self.next_pull(),
        }
    }

    fn next_pull(&mut self) -> Stage {
        self.pull = None;
        if self.comparison.pull.is_empty() && self.puller == self.initiator && !self.reverse_pulls.is_empty() {
            self.puller = self.partner;
            self.comparison.pull = std::mem::take(&mut self.reverse_pulls);
        }

        match self.comparison.pull.pop() {
            Some(id) => Stage::BeginPull(id),
            None if std::mem::take(&mut self.includes_audit) => self
                .shared
                .first()
                .map_or(Stage::Done, |&first| Stage::Summarize(first)),
            None => Stage::Done,
        }
    }

    /// Continues with the next partition to list. When none is left, the initiator records the progress.
    fn next_listing(&mut self) -> Stage {
        self.audit.page = 0;
        self.audit.redotted = true;
        if self.audit.differing.is_empty() {
            Stage::Audited
        } else {
            Stage::List
        }
    }

    /// Continues after an audited page, with the next page or the next partition.
    fn next_page(&mut self, redotted: bool) -> Stage {
        self.audit.redotted &= redotted;
        if !self.audit.is_last_page {
            self.audit.page += 1;
            return Stage::List;
        }

        if let Some(summary) = self.audit.differing.pop()
            && self.audit.redotted
        {
            self.audit.done.push((summary.partition, summary.trigger));
        }
        self.next_listing()
    }
}
