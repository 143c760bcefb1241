//! Anti-entropy pull, both sides: how a node fetches the writes that it missed in a partition.
//! ```text
//!   requester                                 responder
//!   begin_pull: ticket, version vector  --->  delta: the missing writes, in chunks
//!   apply       each chunk's items      <---
//!               after the last chunk: join the responder's version vector
//! ```
//! Invariant: a lost chunk loses no data. A reply is applied only for the pull that requested it, and only if no newer
//! write has been dropped since.

use std::cmp::Reverse;

use super::Node;
use super::admission::Admission;
use super::slot::State;
use crate::protocol::anti_entropy::{Begun, Delta, Loss};
use crate::protocol::item::{Item, Items};
use crate::protocol::version_vector::{Dot, VersionVector};
use dcc_core::model::error::Error;
use dcc_core::model::hash::{KeyHash, KeyPrint};
use dcc_core::model::ids::PartitionId;
use dcc_core::model::key::Key;

use super::replicate::{Heard, Via};

impl Node {
    /// The writes missing from `vector`, in key hash order, starting after the hash `after`.
    pub(super) fn delta(
        &mut self,
        (to, epoch): Heard,
        id: PartitionId,
        vector: &VersionVector,
        after: Option<u64>,
        chunk_bytes: usize,
    ) -> Result<Box<Delta>, Error> {
        let mut delta = Delta {
            to,
            from: self.peer,
            ticket: 0,
            items: Items::default(),
            next: None,
            vector: VersionVector::new(),
            stable: VersionVector::new(),
            synced: false,
            epoch: self.epoch,
            lost: None,
        };
        let Some(place) = self.place(id) else {
            return Ok(Box::new(delta));
        };
        self.hear(place, (to, epoch), vector);
        self.note(id);
        let partition = &self.held[place].1;
        let mut missing: Vec<_> = partition
            .table
            .iter()
            .filter(|&&at| !vector.has(partition.lengthen(self.memory.dot(at))))
            .map(|&at| (KeyHash::of(self.memory.key(at)), at))
            .filter(|&(hash, _)| after.is_none_or(|after| hash.0 > after))
            .collect();
        missing.sort_unstable();
        let mut last = None;
        for (hash, at) in missing {
            // End a chunk only between two hashes, because the cursor is a hash and not a key.
            if delta.items.message_bytes() > chunk_bytes && last != Some(hash) {
                delta.next = last.map(|last: KeyHash| last.0);
                break;
            }
            // Fail rather than send an incomplete chunk. The requester retries in the next round.
            delta
                .items
                .try_push(self.item_at(place, at), self.memory.last_use(at))?;
            last = Some(hash);
        }
        let partition = &self.held[place].1;
        delta.vector = partition.vector.clone();
        delta.stable = partition.stable.clone();
        delta.synced = partition.has_authority();
        if let Some(lost) = partition.lost_beyond(vector).filter(|_| delta.next.is_none()) {
            let live = partition
                .table
                .iter()
                .filter(|&&at| self.memory.state(at) == State::Live);
            let confirm = |&at: &u32| (KeyPrint::of(self.memory.key(at)), self.memory.version(at));
            delta.lost = Some(Loss {
                lost,
                confirmed: live.map(confirm).collect(),
            });
        }
        self.account(place);
        self.forget_stable(usize::MAX);
        self.keep_bound();
        Ok(Box::new(delta))
    }

    /// Starts a pull of a partition, and returns its id and the version vector. `None` when the partition is not held.
    pub(super) fn begin_pull(&mut self, id: PartitionId) -> Option<Begun> {
        let place = self.place(id)?;
        self.pulls += 1;
        self.held[place].1.begin_pull(self.pulls);
        self.account(place);
        self.keep_bound();
        Some(Begun {
            ticket: self.pulls,
            vector: self.held[place].1.vector.clone(),
            epoch: self.epoch,
        })
    }

    /// Applies one chunk of a pull. Returns false and ignores it if it is for an earlier incarnation or another pull,
    /// or if a newer write has been dropped since.
    pub(super) fn apply(&mut self, id: PartitionId, delta: &Delta) -> bool {
        let Some(place) = self.place(id).filter(|_| delta.to == self.peer) else {
            return false;
        };
        if !self.held[place].1.awaits(delta.ticket) || !self.is_peer(place, delta.from) {
            return false;
        }
        let is_news = self.tells_more_than_it_brings(place, delta);
        if is_news {
            self.fall_due(place);
        }
        let partition = &mut self.held[place].1;
        partition.answers(&delta.vector);
        // A write that is stable elsewhere needs no marker here, so join the stable vector before applying the items.
        // Do so only with the last chunk, when the responder's version vector is joined too: otherwise a late message
        // would find neither a marker nor a dot.
        if delta.next.is_none() {
            partition.stable.join(&delta.stable);
        }
        self.receive_delta(place, delta);
        if delta.next.is_none() {
            self.conclude(place, delta);
        }
        // Writes that reached the responder after the first chunk are not in the vector that comes with the last.
        let partition = &mut self.held[place].1;
        partition.is_partial |= delta.items.iter().any(|item| !partition.vector.has(item.dot));
        self.account(place);
        self.forget_stable(usize::MAX);
        self.keep_bound();
        true
    }

    /// Receives the unseen items of a chunk, the most recently used first, so that those left out are the least.
    fn receive_delta(&mut self, place: usize, delta: &Delta) {
        let partition = &self.held[place].1;
        let is_newer = |item: &Item<'_>| {
            let local = self.memory.find(&partition.table, item.key);
            local.is_none_or(|at| self.memory.version(at) < item.version)
        };
        let mut unseen: Vec<_> = delta
            .items
            .with_last_uses()
            .filter(|(item, _)| !partition.vector.has(item.dot))
            .collect();
        // Outdated items go before all others, which may evict the local versions that reject them.
        unseen.sort_by_cached_key(|(item, last_use)| (is_newer(item), Reverse(*last_use)));

        let threshold = self.eviction_threshold(place);
        for (item, last_use) in unseen {
            self.receive(
                place,
                item,
                Via::Delta(&delta.vector),
                Admission::of_repair(last_use, threshold),
            );
        }
        self.memory.merge_unsorted();
    }

    /// Whether this delta marks writes as seen without delivering them. Such writes were never compared with the local
    /// versions.
    pub(super) fn tells_more_than_it_brings(&self, place: usize, delta: &Delta) -> bool {
        let vector = &self.held[place].1.vector;
        if vector.covers(&delta.vector) {
            return false;
        }
        let mut brought = vector.clone();
        brought.see_all(delta.items.iter().map(|item| item.dot));
        if self.held[place].1.is_synced() {
            // An incarnation is closed only after every holder has seen all its writes, so closing it hides none.
            return !brought.covers_open(&delta.vector);
        }
        !brought.covers(&delta.vector)
    }

    /// Finishes a pull after its last chunk, by joining the responder's version vector.
    pub(super) fn conclude(&mut self, place: usize, delta: &Delta) {
        if let Some(loss) = delta
            .lost
            .as_ref()
            .filter(|loss| !self.held[place].1.vector.covers(&loss.lost.dots))
        {
            self.drop_unconfirmed(place, loss);
        }
        self.held[place]
            .1
            .conclude(delta.from.node, &delta.vector, delta.synced);
        self.hear(place, (delta.from, delta.epoch), &delta.vector);
    }

    /// Drops the live entries that the responder does not confirm. The responder lost markers that this node has not
    /// seen, so each of those entries may have been removed.
    pub(super) fn drop_unconfirmed(&mut self, place: usize, loss: &Loss) {
        let partition = &self.held[place].1;
        let hash = |number: usize| loss.confirmed[number].0.0 as u64;
        let confirmed: hashbrown::HashTable<usize> = {
            let mut table = hashbrown::HashTable::with_capacity(loss.confirmed.len());
            for number in 0..loss.confirmed.len() {
                table.insert_unique(hash(number), number, |&number| hash(number));
            }
            table
        };
        let is_confirmed = |key: KeyPrint, version| {
            confirmed
                .find(key.0 as u64, |&n| loss.confirmed[n] == (key, version))
                .is_some()
        };
        let unconfirmed = partition.table.iter().filter(|&&at| {
            let version = self.memory.version(at);
            self.memory.state(at) == State::Live
                && version.timestamp <= loss.lost.lost_watermark
                && !is_confirmed(KeyPrint::of(self.memory.key(at)), version)
        });
        let unconfirmed: Vec<Vec<u8>> = unconfirmed.map(|&at| self.memory.key(at).to_vec()).collect();
        let mut lost = loss.lost.clone();
        if !unconfirmed.is_empty() {
            lost.dots.join(&partition.vector);
        }
        for key in unconfirmed {
            let found = Key::new(&key)
                .ok()
                .and_then(|key| self.memory.find(&self.held[place].1.table, key));
            if let Some(at) = found {
                self.remove(at);
            }
        }
        self.held[place].1.join_lost(&lost);
    }

    /// Adds the dots of all stored items to the version vector. A dot can be missing because its pull never finished,
    /// or because its write reached the responder during the pull. Adding them one by one on arrival would create many
    /// gaps.
    pub fn note_held(&mut self, id: PartitionId) {
        self.note(id);
        if self.memory.bytes_used() > self.bytes_max {
            self.end_if_outgrown();
        }
    }

    pub(super) fn note(&mut self, id: PartitionId) {
        let Some(place) = self.place(id).filter(|&place| self.held[place].1.is_partial) else {
            return;
        };
        let partition = &mut self.held[place].1;
        partition.is_partial = false;
        let dots: Vec<Dot> = partition
            .table
            .iter()
            .map(|&at| partition.lengthen(self.memory.dot(at)))
            .collect();
        let vector = &mut partition.vector;
        let unnoted: Vec<Dot> = dots.into_iter().filter(|&dot| !vector.has(dot)).collect();
        if !unnoted.is_empty() {
            vector.see_all(unnoted.into_iter());
            self.account(place);
        }
    }
}
