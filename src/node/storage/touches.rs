//! Touches: how a node reports its reads to the other replicas, and applies theirs (rule 16).
//! ```text
//!   reader    take_touches   one batch of the entries that were read since the last pass
//!   replica   apply_touches  moves them to their ranks, and names those that it has evicted
//!   reader    reissue        gives each of those a new dot, so that it replicates like a write
//! ```
//! A read only marks its slot. The LRU list is the queue: it needs no memory, holds each key once, and cannot overflow.

use super::Node;
use super::partition::PartitionIndex;
use super::slot::{SlotId, State, UseKind};
use crate::protocol::item::{Items, Reissued};
use crate::protocol::recency::{Touch, UseTime};
use dcc_model::hash::KeyHash;

/// How often a node reports its reads while writes turn its memory over once. In between, a replica can evict only
/// those keys in use that were in this last part of its list.
const PASSES_PER_TURNOVER: usize = 8;

/// The most touches in a batch, and the most entries visited for one. They bound how long a node is locked.
const BATCH_TOUCHES_MAX: usize = 256;
const BATCH_STEPS_MAX: usize = 2048;

/// A node's progress in reporting its reads. A *pass* walks the LRU list from the front to the start of the last pass.
#[derive(Default)]
pub(super) struct TouchProgress {
    /// Reads up to this time have been reported.
    reported_upto: UseTime,
    pass: Option<Pass>,
    /// Bytes inserted since the last pass started.
    inserted_bytes: usize,
    /// The number of those inserts.
    inserts: u32,
    /// The node's count of hits when the last pass started.
    hits_at_start: u64,
}

impl TouchProgress {
    /// Counts a new entry or marker towards the next pass.
    #[inline]
    pub(super) const fn record_insert(&mut self, bytes: usize) {
        self.inserted_bytes = self.inserted_bytes.saturating_add(bytes);
        self.inserts = self.inserts.saturating_add(1);
    }
}

/// Reads of one node, the most recent first.
pub struct TouchBatch {
    pub touches: Vec<Touch>,
    /// The next batch starts with the entries that were used before this time. `None` after the last batch.
    pub resume_before: Option<UseTime>,
}

#[derive(Clone, Copy)]
struct Pass {
    started: UseTime,
    /// The next batch starts with the entries that were used before this time.
    resume_before: UseTime,
}

impl Node {
    /// Whether a write should send a batch of touches. Writes set the pace, because they cause the evictions.
    #[inline]
    pub(super) fn are_touches_due(&self) -> bool {
        let progress = &self.touches;
        let has_aged = progress.inserted_bytes >= self.bytes_max / PASSES_PER_TURNOVER
            || progress.inserts > self.entries_max.get() / PASSES_PER_TURNOVER as u32;
        progress.pass.is_some() || (has_aged && progress.hits_at_start != self.stats.hits && self.has_peers())
    }

    const fn has_peers(&self) -> bool {
        self.holder_count > self.partitions.len()
    }

    /// Starts a new pass, which also repeats the reads after `since`.
    pub(super) fn restart_touches(&mut self, since: UseTime) {
        let progress = &mut self.touches;
        let started = self.memory.use_clock;
        let has_reads = progress.pass.is_some() || progress.hits_at_start != self.stats.hits;

        progress.reported_upto = since.min(if has_reads { progress.reported_upto } else { started });
        progress.pass = Some(Pass {
            started,
            resume_before: UseTime::MAX,
        });
        progress.inserted_bytes = 0;
        progress.inserts = 0;
        progress.hits_at_start = self.stats.hits;
    }

    /// The next batch of the current pass, or the first of a new one. The most recent read comes first.
    pub(super) fn take_touches(&mut self) -> Vec<Touch> {
        if self.touches.pass.is_none() {
            self.restart_touches(UseTime::MAX);
        }

        let Some(pass) = self.touches.pass else {
            return Vec::new();
        };

        let batch = self.reads_between(self.touches.reported_upto, pass.resume_before);
        self.touches.pass = batch.resume_before.map(|resume_before| Pass { resume_before, ..pass });
        if self.touches.pass.is_none() {
            self.touches.reported_upto = pass.started;
        }
        batch.touches
    }

    /// Counts all reads so far as reported, unless a pass is under way. The caller reports them.
    pub const fn skip_pass(&mut self) {
        if self.touches.pass.is_none() {
            self.touches = TouchProgress {
                reported_upto: self.memory.use_clock,
                pass: None,
                inserted_bytes: 0,
                inserts: 0,
                hits_at_start: self.stats.hits,
            };
        }
    }

    /// One batch of the entries whose last use was a read on this node, between two times.
    pub fn reads_between(&self, after: UseTime, before: UseTime) -> TouchBatch {
        let mut touches = Vec::new();
        let mut resume_before = before;
        let mut next = self.memory.newest_before(before).filter(|_| self.has_peers());
        let mut steps = 0;

        while let Some(slot_id) = next.filter(|&slot_id| self.memory.last_use(slot_id) > after) {
            if steps == BATCH_STEPS_MAX || touches.len() == BATCH_TOUCHES_MAX {
                return TouchBatch {
                    touches,
                    resume_before: Some(resume_before),
                };
            }
            if self.memory.slot(slot_id).has_use_kind(UseKind::Read) {
                touches.push(self.touch_of(slot_id));
            }

            resume_before = self.memory.last_use(slot_id);
            next = self.memory.next_older(slot_id);
            steps += 1;
        }

        TouchBatch {
            touches,
            resume_before: None,
        }
    }

    /// Whether the current pass has more batches.
    pub(super) const fn has_more_touches(&self) -> bool {
        self.touches.pass.is_some()
    }

    fn touch_of(&self, slot_id: SlotId) -> Touch {
        Touch {
            hash: KeyHash::of(self.memory.key(slot_id)),
            dot: self.partition_of_slot(slot_id).decode_dot(self.memory.dot(slot_id)),
            last_use: self.memory.last_use(slot_id),
        }
    }

    /// Applies another replica's reads. Returns those whose write this node has seen, but does not hold.
    pub(super) fn apply_touches(&mut self, touches: &[Touch]) -> Vec<Touch> {
        let mut evicted = Vec::new();

        for touch in touches {
            let Some(index) = self.index_of(touch.hash.partition(self.partition_count())) else {
                continue;
            };
            match self
                .find_touched(index, touch)
                .map(|slot_id| (slot_id, self.memory.state(slot_id)))
            {
                Some((slot_id, State::Live)) => self.memory.touch(slot_id, touch.last_use),
                Some((_, State::Removed)) => {}
                // A write that it has not seen arrives by gossip.
                _ if self.partitions[index].vector.contains(touch.dot) => evicted.push(*touch),
                _ => {}
            }
        }

        self.memory.merge_unsorted();
        evicted
    }

    fn find_touched(&self, index: PartitionIndex, touch: &Touch) -> Option<SlotId> {
        let partition = &self.partitions[index];
        // Replicas nearly always agree on the dot, which saves hashing the key.
        self.memory.find_where(&partition.table, touch.hash, |slot_id| {
            partition.decode_dot(self.memory.dot(slot_id)) == touch.dot
                || KeyHash::of(self.memory.key(slot_id)) == touch.hash
        })
    }

    /// Gives a touched entry a new dot. `None` if it is gone, or if this node could not coordinate a write of it.
    ///
    /// The entry is looked up now, under the node's lock. So a remove has either replaced it already, or is concurrent
    /// with the new dot and wins by its version.
    pub(super) fn reissue(&mut self, touch: &Touch) -> Option<Box<Reissued>> {
        let index = self.index_of(touch.hash.partition(self.partition_count()))?;
        let slot_id = self.find_touched(index, touch)?;
        let partition = &self.partitions[index];
        let item = self.item_at(index, slot_id);
        let may_coordinate = partition.has_authority() && !self.may_be_stale(index, item);
        if !may_coordinate || !self.known(slot_id).at(self.now_ms()).is_live() {
            return None;
        }

        self.redot(index, slot_id);
        let mut entry = Items::default();
        let copied = entry.try_push(self.item_at(index, slot_id), self.memory.last_use(slot_id));
        let stable_upto = self.partitions[index].stable_upto(self.peer.incarnation);
        self.enforce_capacity();

        // Without memory for the copy, gossip delivers the entry.
        copied.ok()?;
        Some(Box::new(Reissued {
            entry,
            stable_upto,
            view_number: self.view_number,
        }))
    }

    /// The last use of the most recently used entry.
    pub fn latest_use(&self) -> Option<UseTime> {
        self.memory.newest().map(|slot_id| self.memory.last_use(slot_id))
    }
}
