//! Anti-entropy pull, both sides: how a node fetches the writes that it missed in a partition.
//! ```text
//!   requester                                 responder
//!   begin_pull: its id, version vector  --->  delta: the missing writes, in chunks
//!   apply       each chunk's items      <---
//!               after the last chunk: join the responder's version vector
//! ```
//! Invariant: a lost chunk loses no data. A reply is applied only for the pull that requested it, and only if no newer
//! write has been dropped since.

use std::cmp::Reverse;

use super::Node;
use super::audit::key_hashes;
use super::partition::{Backfill, PartitionIndex};
use super::replicate::{Sender, Source};
use super::slot::{SlotId, State};
use crate::protocol::anti_entropy::{Delta, KeyHashes, LossReport, PullStart};
use crate::protocol::item::{Item, Items};
use crate::protocol::recency::UseTime;
use crate::protocol::version_vector::{Dot, VersionVector};
use dcc_model::error::Error;
use dcc_model::hash::KeyFingerprint;
use dcc_model::ids::{NodeId, PartitionId};
use dcc_model::key::Key;

/// The keys that a pull of several chunks has to send. Listing them for each chunk would take quadratic time.
///
/// The most recently used come first. So the requester merges each chunk into one stretch of its LRU list, and a full one
/// leaves out the least used.
pub(super) struct PullList {
    requester: NodeId,
    partition: PartitionId,
    /// A cursor is this number, and an index of `keys`.
    number: u32,
    keys: Vec<(UseTime, KeyHashes)>,
}

impl Node {
    /// The list that a cursor refers to, and its index. Without that list, the pull begins again with a new one.
    fn take_pull_list(
        &mut self,
        requester: NodeId,
        index: PartitionIndex,
        vector: &VersionVector,
        cursor: Option<u64>,
    ) -> (PullList, usize) {
        let partition = &self.partitions[index];
        let is_for_pull = |list: &mut PullList| (list.requester, list.partition) == (requester, partition.id);
        if let Some(list) = self.pull_lists.extract_if(.., is_for_pull).next()
            && let Some(cursor) = cursor.filter(|cursor| cursor >> 32 == u64::from(list.number))
        {
            return (list, cursor as u32 as usize);
        }

        let is_missing = |&&slot_id: &&SlotId| !vector.contains(partition.decode_dot(self.memory.dot(slot_id)));
        let list_slot = |&slot_id: &SlotId| (self.memory.last_use(slot_id), key_hashes(self.memory.key(slot_id)));
        let mut keys: Vec<_> = partition.table.iter().filter(is_missing).map(list_slot).collect();
        keys.sort_unstable_by_key(|&(last_use, key)| (Reverse(last_use), key.hash));

        self.last_pull_list = self.last_pull_list.wrapping_add(1);
        let list = PullList {
            requester,
            partition: partition.id,
            number: self.last_pull_list,
            keys,
        };
        (list, 0)
    }

    /// A chunk of the writes missing from `vector`. `after` is the cursor of the previous chunk.
    pub(super) fn delta(
        &mut self,
        sender: Sender,
        id: PartitionId,
        vector: &VersionVector,
        after: Option<u64>,
        chunk_bytes: usize,
    ) -> Result<Box<Delta>, Error> {
        let mut delta = Delta {
            to: sender.peer,
            from: self.peer,
            pull_id: 0,
            items: Items::default(),
            next: None,
            vector: VersionVector::new(),
            stable: VersionVector::new(),
            synced: false,
            view_number: self.view_number,
            lost: None,
        };

        let Some(index) = self.index_of(id) else {
            return Ok(Box::new(delta));
        };

        self.record_peer_vector(index, sender, vector);
        self.add_stored_dots(id);

        let (list, start) = self.take_pull_list(sender.peer.node, index, vector, after);
        for (position, &(_, key)) in list.keys.iter().enumerate().skip(start) {
            if position > start && delta.items.message_bytes() > chunk_bytes {
                delta.next = Some(u64::from(list.number) << 32 | position as u64);
                break;
            }

            // The key may have changed since it was listed.
            let Some(slot_id) = self.find_by_hashes(index, key) else {
                continue;
            };
            let item = self.item_at(index, slot_id);
            if !vector.contains(item.dot) {
                // Fail rather than send an incomplete chunk. The requester retries in the next round.
                delta.items.try_push(item, self.memory.last_use(slot_id))?;
            }
        }
        self.pull_lists.extend(delta.next.map(|_| list));

        let partition = &self.partitions[index];
        delta.vector = partition.vector.clone();
        delta.stable = partition.stable.clone();
        delta.synced = partition.has_authority();
        if let Some(lost) = partition.lost_beyond(vector)
            && delta.next.is_none()
        {
            let live = partition
                .table
                .iter()
                .filter(|&&slot_id| self.memory.state(slot_id) == State::Live);
            let confirm = |&slot_id: &SlotId| {
                let key = KeyFingerprint::of(self.memory.key(slot_id));
                (key, self.memory.version(slot_id))
            };
            delta.lost = Some(LossReport {
                lost,
                confirmed: live.map(confirm).collect(),
            });
        }

        self.account(index);
        self.drop_stable_ghosts(usize::MAX);
        self.enforce_capacity();
        Ok(Box::new(delta))
    }

    /// Starts a pull of a partition, and returns its id and the version vector. `None` when the partition is not held.
    pub(super) fn begin_pull(&mut self, id: PartitionId) -> Option<PullStart> {
        let index = self.index_of(id)?;
        self.last_pull_id += 1;
        self.partitions[index].begin_pull(self.last_pull_id);
        self.account(index);
        self.enforce_capacity();

        Some(PullStart {
            pull_id: self.last_pull_id,
            vector: self.partitions[index].vector.clone(),
            view_number: self.view_number,
        })
    }

    /// Applies one chunk of a pull. Returns false and ignores it if it is for an earlier incarnation or another pull,
    /// or if a newer write has been dropped since.
    pub(super) fn apply(&mut self, id: PartitionId, delta: &Delta) -> bool {
        let Some(index) = self.index_of(id).filter(|_| delta.to == self.peer) else {
            return false;
        };
        if !self.partitions[index].awaits(delta.pull_id) || !self.is_peer(index, delta.from) {
            return false;
        }

        let needs_audit = self.has_undelivered_dots(index, delta);
        if needs_audit {
            self.schedule_full_audit(index);
        }

        let partition = &mut self.partitions[index];
        if needs_audit || delta.lost.is_some() {
            partition.backfill = Backfill::Due;
        }
        partition.record_reply_vector(&delta.vector);
        // A write that is stable elsewhere needs no marker here, so join the stable vector before applying the items.
        // Do so only with the last chunk, when the responder's version vector is joined too: otherwise a late message
        // would find neither a marker nor a dot.
        if delta.next.is_none() {
            partition.stable.join(&delta.stable);
        }

        self.receive_delta(index, delta);
        if delta.next.is_none() {
            self.finish_pull(index, delta);
        }

        // Writes that reached the responder after the first chunk are not in the vector that comes with the last.
        let partition = &mut self.partitions[index];
        partition.is_partial |= delta.items.iter().any(|item| !partition.vector.contains(item.dot));

        self.account(index);
        self.drop_stable_ghosts(usize::MAX);
        self.enforce_capacity();
        true
    }

    /// Receives the unseen items of a chunk, the most recently used first, so that those left out are the least.
    fn receive_delta(&mut self, index: PartitionIndex, delta: &Delta) {
        let partition = &self.partitions[index];
        let is_newer = |item: &Item<'_>| {
            let local = self.memory.find(&partition.table, item.key);
            local.is_none_or(|slot_id| self.memory.version(slot_id) < item.version)
        };
        let mut unseen: Vec<_> = delta
            .items
            .with_last_uses()
            .filter(|(item, _)| !partition.vector.contains(item.dot))
            .collect();
        // Outdated items go before all others, which may evict the local versions that reject them.
        unseen.sort_by_cached_key(|(item, last_use)| (is_newer(item), Reverse(*last_use)));

        let threshold = self.eviction_threshold(index);
        for (item, last_use) in unseen {
            let admission = self.repair_admission(item, last_use, threshold);
            self.receive(index, item, Source::Delta(&delta.vector), admission);
        }
        self.memory.merge_unsorted();
    }

    /// Whether this delta marks writes as seen without delivering them. Such writes were never compared with the local
    /// versions.
    pub(super) fn has_undelivered_dots(&self, index: PartitionIndex, delta: &Delta) -> bool {
        let vector = &self.partitions[index].vector;
        if vector.covers(&delta.vector) {
            return false;
        }

        let mut delivered = vector.clone();
        delivered.see_all(delta.items.iter().map(|item| item.dot));
        if self.partitions[index].is_synced() {
            // An incarnation is closed only after every holder has seen all its writes, so closing it hides none.
            return !delivered.covers_open(&delta.vector);
        }
        !delivered.covers(&delta.vector)
    }

    /// Finishes a pull after its last chunk, by joining the responder's version vector.
    pub(super) fn finish_pull(&mut self, index: PartitionIndex, delta: &Delta) {
        if let Some(loss) = &delta.lost
            && !self.partitions[index].vector.covers(&loss.lost.dots)
        {
            self.drop_unconfirmed(index, loss);
        }

        self.partitions[index].finish_pull(delta.from.node, &delta.vector, delta.synced);
        self.record_peer_vector(index, Sender::new(delta.from, delta.view_number), &delta.vector);
    }

    /// Drops the live entries that the responder does not confirm. The responder lost markers that this node has not
    /// seen, so each of those entries may have been removed.
    pub(super) fn drop_unconfirmed(&mut self, index: PartitionIndex, loss: &LossReport) {
        let hash = |key: KeyFingerprint| key.0 as u64;
        let mut confirmed = hashbrown::HashTable::with_capacity(loss.confirmed.len());
        for entry @ (key, _) in &loss.confirmed {
            confirmed.insert_unique(hash(*key), entry, |(key, _)| hash(*key));
        }
        let is_confirmed = |key, version| confirmed.find(hash(key), |&&entry| entry == (key, version)).is_some();

        let partition = &self.partitions[index];
        let unconfirmed = partition.table.iter().filter(|&&slot_id| {
            let version = self.memory.version(slot_id);
            let written = self.memory.written(slot_id);
            self.memory.state(slot_id) == State::Live
                && loss.lost.may_replace(version.timestamp, written, self.use_clock())
                && !is_confirmed(KeyFingerprint::of(self.memory.key(slot_id)), version)
        });
        let unconfirmed: Vec<Vec<u8>> = unconfirmed.map(|&slot_id| self.memory.key(slot_id).to_vec()).collect();

        let mut lost = loss.lost.clone();
        if !unconfirmed.is_empty() {
            lost.dots.join(&partition.vector);
        }

        for key in unconfirmed {
            let Ok(key) = Key::new(&key) else { continue };
            let found = self.memory.find(&self.partitions[index].table, key);
            if let Some(slot_id) = found {
                lost.written = lost.written.max(self.latest_time_of(self.memory.written(slot_id)));
                self.remove(slot_id, key.hash());
                self.log_dropped(key);
            }
        }
        self.partitions[index].join_lost(&lost);
    }

    /// Adds the dots of all stored items to the version vector. A dot can be missing because its pull never finished,
    /// or because its write reached the responder during the pull. Adding them one by one on arrival would create many
    /// gaps.
    pub fn record_stored_dots(&mut self, id: PartitionId) {
        self.add_stored_dots(id);
        if self.memory.bytes_used() > self.bytes_max {
            self.crash_if_overflowed();
        }
    }

    /// [`Node::record_stored_dots`] within a request, which checks the capacity at its end.
    pub(super) fn add_stored_dots(&mut self, id: PartitionId) {
        let Some(index) = self.index_of(id).filter(|&index| self.partitions[index].is_partial) else {
            return;
        };
        let partition = &mut self.partitions[index];
        partition.is_partial = false;

        let dot_of = |&slot_id: &SlotId| partition.decode_dot(self.memory.dot(slot_id));
        let stored = partition.table.iter().map(dot_of);
        let missing: Vec<Dot> = stored.filter(|&dot| !partition.vector.contains(dot)).collect();
        if !missing.is_empty() {
            partition.vector.see_all(missing.into_iter());
            self.account(index);
        }
    }
}
