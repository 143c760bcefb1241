//! The anti-entropy exchange between two nodes, as a state machine without I/O. `rounds.rs` and the simulator drive it:
//! it yields the next request and consumes the reply.
//! ```text
//!   start --Digest-----> asker        its version vector fingerprint of each partition
//!         --Compare--> answerer     16 bytes each way when the vectors are equal   --InSync--> asker, done
//!         for each partition that differs, first one way, then the other:
//!         --Begin----> puller       the pull's id and the version vector
//!         --Pull-----> other        a chunk of the writes that the puller lacks
//!         --Apply----> puller       applies it; then the next chunk
//!         at the end, if an audit is included:
//!         --Brief----> asker        fingerprints of the partitions that are due
//!         --CompareBriefs--> answerer   equal?  if not, page by page:
//!         --List-----> asker        key hashes and versions
//!         --Audit----> answerer     any newer or older version?   --Redot-> asker
//!         --Audited--> asker        records the progress
//! ```
//! Invariant: each step is self-contained. If a message is lost or a node fails, the exchange ends with nothing half
//! done, and the next round starts over.

use crate::gossip::Topics;
use crate::protocol::anti_entropy::{Begun, Brief, Compared, Delta, Listing, Older};
use crate::protocol::version_vector::VersionVector;
use crate::protocol::{Peer, Reply, Request};
use crate::runtime::Unreached;
use dcc_core::model::ids::PartitionId;
use dcc_core::telemetry::stats::SyncReport;
use std::borrow::Cow;

/// The approximate size of one chunk of a pull. It bounds how long a node is locked to copy the items.
const CHUNK_BYTES: usize = 256 * 1024;

/// The number of keys that an audit lists in one round. The remaining audits wait for the next round.
const LISTED_MAX: usize = 256 * 1024;

/// Anti-entropy between one node and another.
pub struct AntiEntropy {
    asker: Peer,
    answerer: Peer,
    /// The partitions that the answerer pulls once the asker has finished its pulls.
    back: Vec<PartitionId>,
    /// The node that is pulling now.
    puller: Peer,
    shared: Vec<PartitionId>,
    topics: Topics,
    stage: Stage,
    /// The membership epochs of the asker at its digest, and of the answerer at the comparison.
    epochs: (u64, u64),
    /// Whether the exchange ends with an audit.
    audits: bool,
    chunk_bytes: usize,
    pull: Option<Pull>,
    audit: Audits,
    moved: SyncReport,
}

#[derive(Debug)]
enum Stage {
    Digest,
    Compare,
    InSync,
    Begin(PartitionId),
    Pull,
    Apply(Box<Delta>),
    Brief(PartitionId),
    CompareBriefs(Vec<Brief>),
    List,
    Audit(Box<Listing>),
    Redot(Older),
    Audited,
    Done,
}

/// The progress of an audit.
#[derive(Debug, Default)]
struct Audits {
    /// The partitions whose contents differ. The last one is listed first, from page `part` on.
    differ: Vec<Brief>,
    part: u32,
    is_last_part: bool,
    /// Every page of that partition so far could be repaired.
    redotted: bool,
    /// The finished partitions, each with its audit trigger.
    done: Vec<(PartitionId, u64)>,
    /// The partition to resume at.
    next: Option<PartitionId>,
    /// How many keys were listed.
    listed: usize,
}

/// A pull of one partition in progress.
struct Pull {
    id: PartitionId,
    begun: Begun,
    after: Option<u64>,
    /// The responder's vectors, epoch and sync state at the first chunk. A write that reaches it between two chunks may
    /// sort before the cursor, so only this state is known to be complete at the last chunk.
    seen_at_first: Option<(VersionVector, VersionVector, u64, bool)>,
}

impl AntiEntropy {
    /// Starts an exchange for the partitions that both nodes hold.
    pub fn new(asker: Peer, answerer: Peer, shared: &[PartitionId]) -> Self {
        Self {
            asker,
            answerer,
            back: Vec::new(),
            puller: asker,
            shared: shared.to_vec(),
            topics: Topics::default(),
            stage: Stage::Digest,
            epochs: (0, 0),
            audits: false,
            chunk_bytes: CHUNK_BYTES,
            pull: None,
            audit: Audits::default(),
            moved: SyncReport::default(),
        }
    }

    /// Adds an audit at the end, which runs if the pulls succeed.
    pub const fn with_audit(mut self) -> Self {
        self.audits = true;
        self
    }

    /// Sets the chunk size in bytes. The default is 256 KiB.
    pub const fn in_chunks_of(mut self, bytes: usize) -> Self {
        self.chunk_bytes = bytes;
        self
    }

    /// The node that started the exchange.
    pub const fn asker(&self) -> Peer {
        self.asker
    }

    /// The items and bytes transferred so far.
    pub const fn moved(&self) -> SyncReport {
        self.moved
    }

    /// The next request to send; `None` when the exchange has ended.
    #[expect(clippy::should_implement_trait, reason = "the request borrows from the exchange")]
    pub fn next(&mut self) -> Option<(Peer, Request<'_>)> {
        let other = if self.puller == self.asker {
            self.answerer
        } else {
            self.asker
        };
        Some(match &self.stage {
            Stage::Digest => (
                self.asker,
                Request::Digest {
                    partitions: Cow::Borrowed(&self.shared),
                },
            ),
            Stage::Compare => {
                self.moved.bytes += 32;
                let from = self.asker;
                let epoch = self.epochs.0;
                let fingerprint = self.topics.fingerprint();
                let partitions = Cow::Borrowed(&self.topics.compare[..]);
                (
                    self.answerer,
                    Request::Compare {
                        from,
                        partitions,
                        fingerprint,
                        epoch,
                    },
                )
            }
            Stage::InSync => {
                let with = self.answerer;
                let epoch = self.epochs.1;
                let prints = self.topics.prints(&self.topics.agreed);
                let partitions = Cow::Borrowed(&self.topics.agreed[..]);
                (
                    self.asker,
                    Request::InSync {
                        with,
                        partitions,
                        prints,
                        epoch,
                    },
                )
            }
            Stage::Begin(partition) => (self.puller, Request::Begin { partition: *partition }),
            Stage::Pull => {
                let Pull {
                    id: partition,
                    begun: Begun { ticket, vector, epoch },
                    after,
                    ..
                } = self.pull.as_ref()?;
                self.moved.bytes += vector.message_bytes() as u64;
                let vector = Cow::Borrowed(vector);
                let from = self.puller;
                let partition = *partition;
                let ticket = *ticket;
                let epoch = *epoch;
                let after = *after;
                let chunk_bytes = self.chunk_bytes;
                (
                    other,
                    Request::Pull {
                        from,
                        partition,
                        ticket,
                        vector,
                        epoch,
                        after,
                        chunk_bytes,
                    },
                )
            }
            Stage::Apply(delta) => (
                self.puller,
                Request::Apply {
                    partition: self.pull.as_ref()?.id,
                    delta: Cow::Borrowed(delta),
                },
            ),
            Stage::Brief(from) => {
                let first = self.shared.iter().position(|id| id == from).unwrap_or_default();
                let partitions = Cow::Borrowed(&self.shared[first..]);
                (
                    self.asker,
                    Request::Brief {
                        with: self.answerer.node,
                        partitions,
                    },
                )
            }
            Stage::CompareBriefs(briefs) => {
                self.moved.bytes += (Brief::MESSAGE_BYTES * briefs.len()) as u64;
                (
                    self.answerer,
                    Request::CompareBriefs {
                        from: self.asker.node,
                        briefs: Cow::Borrowed(briefs),
                    },
                )
            }
            Stage::List => {
                let partition = self.audit.differ.last()?.partition;
                (
                    self.asker,
                    Request::List {
                        partition,
                        part: self.audit.part,
                    },
                )
            }
            Stage::Audit(listing) => {
                self.moved.bytes += listing.message_bytes() as u64;
                (
                    self.answerer,
                    Request::Audit {
                        listing: Cow::Borrowed(listing),
                    },
                )
            }
            Stage::Redot(older) => {
                self.moved.bytes += (older.vector.message_bytes() + 16 * older.keys.len()) as u64;
                let partition = self.audit.differ.last()?.partition;
                (
                    self.asker,
                    Request::Redot {
                        partition,
                        older: Cow::Borrowed(older),
                    },
                )
            }
            Stage::Audited => (
                self.asker,
                Request::Audited {
                    with: self.answerer.node,
                    done: Cow::Borrowed(&self.audit.done),
                },
            ),
            Stage::Done => return None,
        })
    }

    /// Consumes the reply to the last request, or its failure.
    pub fn reply(&mut self, reply: Result<Reply, Unreached>) {
        let stage = std::mem::replace(&mut self.stage, Stage::Done);
        self.stage = match (stage, reply) {
            (Stage::Digest, Ok(Reply::Digests { vectors, epoch })) => {
                self.epochs.0 = epoch;
                self.topics = Topics::new(&self.shared, vectors);
                Stage::Compare
            }
            (Stage::Compare, Ok(Reply::Compared { prints, epoch })) => {
                self.epochs.1 = epoch;
                match prints {
                    None => self.topics.agree(),
                    Some(theirs) => {
                        self.moved.bytes += 8 * theirs.len() as u64;
                        self.topics.differ(&theirs);
                        self.back = self.topics.pull.clone();
                    }
                }
                if self.topics.agreed.is_empty() {
                    self.next_pull()
                } else {
                    Stage::InSync
                }
            }
            (Stage::InSync, Ok(_)) => self.next_pull(),
            (Stage::Begin(id), Ok(Reply::Begun(Some(begun)))) => {
                self.pull = Some(Pull {
                    id,
                    begun,
                    after: None,
                    seen_at_first: None,
                });
                Stage::Pull
            }
            (Stage::Begin(_), Ok(Reply::Begun(None))) => self.next_pull(),
            (Stage::Pull, Ok(Reply::Delta(delta))) => self.answered(delta),
            (Stage::Apply(delta), Ok(Reply::Applied(true))) => self.go_on(&delta),
            // An outdated delta is requested again in the next round.
            (Stage::Apply(_), Ok(Reply::Applied(false))) => self.next_pull(),
            (Stage::Brief(_), Ok(Reply::Briefs(Some((briefs, next))))) => {
                self.audit.next = next;
                Stage::CompareBriefs(briefs)
            }
            (Stage::CompareBriefs(briefs), Ok(Reply::BriefsCompared(answers))) => {
                for (brief, answer) in briefs.into_iter().zip(answers) {
                    match answer {
                        Compared::Same => self.audit.done.push((brief.partition, brief.due)),
                        Compared::Differ => self.audit.differ.push(brief),
                        Compared::NotNow => {}
                    }
                }
                self.next_listing()
            }
            (Stage::List, Ok(Reply::Listed(Some(listing)))) => {
                self.audit.listed += listing.held.len();
                self.audit.is_last_part = listing.is_last;
                Stage::Audit(listing)
            }
            (Stage::Audit(_), Ok(Reply::Older(older))) if older.keys.is_empty() => self.listed(!older.again),
            (Stage::Audit(_), Ok(Reply::Older(older))) => Stage::Redot(older),
            (Stage::Redot(_), Ok(Reply::Redotted(redotted))) => self.listed(redotted),
            (Stage::Audited, Ok(_)) => {
                self.audit.done.clear();
                match self.audit.next.take().filter(|_| self.audit.listed < LISTED_MAX) {
                    Some(next) => Stage::Brief(next),
                    None => Stage::Done,
                }
            }
            _ => Stage::Done,
        };
    }

    fn answered(&mut self, mut delta: Box<Delta>) -> Stage {
        self.moved.items += delta.items.len() as u64;
        self.moved.bytes +=
            (delta.items.message_bytes() + delta.vector.message_bytes() + delta.stable.message_bytes()) as u64;
        let Some(pull) = &mut self.pull else { return Stage::Done };
        // A responder that has seen all of the puller's writes need not pull back.
        if self.puller == self.asker && delta.next.is_none() && delta.vector.covers(&pull.begun.vector) {
            self.back.retain(|&id| id != pull.id);
        }
        let seen = (
            std::mem::take(&mut delta.vector),
            std::mem::take(&mut delta.stable),
            delta.epoch,
            delta.synced,
        );
        (delta.vector, delta.stable, delta.epoch, delta.synced) = pull.seen_at_first.get_or_insert(seen).clone();
        Stage::Apply(delta)
    }

    /// Continues with the next chunk, or the next partition.
    fn go_on(&mut self, delta: &Delta) -> Stage {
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
        if self.topics.pull.is_empty() && self.puller == self.asker && !self.back.is_empty() {
            self.puller = self.answerer;
            self.topics.pull = std::mem::take(&mut self.back);
        }
        match self.topics.pull.pop() {
            Some(id) => Stage::Begin(id),
            None if std::mem::take(&mut self.audits) => {
                self.shared.first().map_or(Stage::Done, |&first| Stage::Brief(first))
            }
            None => Stage::Done,
        }
    }

    /// Continues with the next partition to list. When none is left, the asker records the progress.
    fn next_listing(&mut self) -> Stage {
        self.audit.part = 0;
        self.audit.redotted = true;
        if self.audit.differ.is_empty() {
            Stage::Audited
        } else {
            Stage::List
        }
    }

    /// Continues after an audited page, with the next page or the next partition.
    fn listed(&mut self, redotted: bool) -> Stage {
        self.audit.redotted &= redotted;
        if !self.audit.is_last_part {
            self.audit.part += 1;
            return Stage::List;
        }
        if let Some(brief) = self.audit.differ.pop().filter(|_| self.audit.redotted) {
            self.audit.done.push((brief.partition, brief.due));
        }
        self.next_listing()
    }
}
