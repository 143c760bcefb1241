//! Full scans that tolerate membership changes. Used to list keys, count them, clear by timestamp and save.
//! ```text
//!   partition 0  ->  query its nodes, in one view  ->  all replied, in the same view?  ->  its keys, each once
//!                       ^                                          | no
//!                       +--------------- again --------------------+
//!   partition 1  ->  ...
//!
//!   to count:  its nodes have equal tallies (node/storage/tally.rs), and no stamps  ->  that count;  otherwise its keys
//! ```
//! Invariant: a key that is live throughout a scan is returned exactly once. Each partition is scanned in one view, and
//! scanned again if a node did not reply or the membership changed.
//!
//! Keys are compared by their bytes, because two may have the same hash.

use std::time::{Duration, Instant};

use hashbrown::HashTable;
use rayon::prelude::*;

use super::view::View;
use super::{Cluster, OPTIMISTIC_RESTARTS_MAX};
use crate::runtime::{Runtime, Wait};
use dcc_core::store::tags::all_stamps_match;
use dcc_core::store::{Keys, ShouldContinue, Store};
use dcc_core::system::workers;
use dcc_model::config::Quorum;
use dcc_model::error::Error;
use dcc_model::hash::KeyHash;
use dcc_model::ids::PartitionId;
use dcc_model::internal_key::is_internal;
use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::node_set::NodeSet;
use dcc_model::version::Version;
use dcc_node::storage::{Node, Tally};

/// Long operations run in steps of about this length, and check for Ctrl-C between steps.
pub(super) const STEP: Duration = Duration::from_millis(10);

/// A step runs on all cores if it takes longer than waking them.
const PARALLEL_FROM: Duration = Duration::from_millis(1);

/// A batch of keys is returned at the first partition boundary after it has this many.
const BATCH_KEYS: usize = 4096;

/// Which nodes a scan of a partition queries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanTargets {
    /// The nodes that a read queries: the owners, and during rebalancing the former owners that still serve.
    ReadTargets,
    /// All holders, so that no key is missed, whichever of them is authoritative.
    All,
}

/// Which of the keys that have a value a listing returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Listed {
    /// Those that a get would find, except the library's own.
    Readable,
    /// Those that are not the library's own, even if a tag has invalidated them.
    Stored,
    /// The library's own too.
    All,
}

/// The keys of a partition, as collected from its nodes.
#[derive(Default)]
struct ScannedKeys {
    keys: Keys,
    /// The state of each key, and whether it came from a synced node.
    known: Vec<(Known, bool)>,
    /// At least one synced node was queried.
    has_authority: bool,
    /// At least one node has lost markers.
    has_losses: bool,
    /// At least one node has values with stamps.
    has_stamps: bool,
}

impl ScannedKeys {
    /// Collects a node's keys, mapping the state of each through `map_state`.
    fn add(&mut self, node: &Node, id: PartitionId, map_state: impl Fn(Known) -> Known) {
        let is_synced = node.is_synced(id);
        self.has_authority |= is_synced;
        self.has_losses |= node.lost_watermark(id).is_some();
        self.has_stamps |= node.has_stamps();
        node.keys(id, |key, known, _| {
            self.keys.push(key);
            self.known.push((map_state(known), is_synced));
        });
    }

    /// The distinct keys whose newest state, among those that `is_counted` accepts, is live and not a miss.
    fn live(
        &self,
        is_counted: impl Fn(&[u8], Known, bool) -> bool,
        is_miss: impl Fn(Key<'_>, Version) -> bool,
    ) -> Keys {
        let key = |index: usize| self.keys.get(index).unwrap_or_default();
        let hash = |&(index, _): &(usize, Known)| KeyHash::of(key(index)).0;
        let mut newest: HashTable<(usize, Known)> = HashTable::with_capacity(self.known.len());

        for (index, &(known, is_synced)) in self.known.iter().enumerate() {
            if !is_counted(key(index), known, is_synced) {
                continue;
            }
            match newest.find_mut(hash(&(index, known)), |&(other, _)| key(other) == key(index)) {
                Some((_, other)) if other.rank() < known.rank() => *other = known,
                Some(_) => {}
                None => {
                    newest.insert_unique(hash(&(index, known)), (index, known), hash);
                }
            }
        }

        let mut keys = Keys::default();
        for &(index, known) in &newest {
            if let Known::Live(version) = known
                && !((self.has_losses || self.has_stamps) && is_miss(Key::stored(key(index)), version))
            {
                keys.push(key(index));
            }
        }
        keys
    }
}

/// Whether all queried nodes have the same tally.
#[derive(Clone, Copy, Default)]
pub(super) enum TallyComparison {
    /// No node was queried yet.
    #[default]
    Empty,
    Equal(Tally),
    Different,
}

impl TallyComparison {
    pub(super) fn add(&mut self, tally: Option<Tally>) {
        *self = match (*self, tally) {
            (Self::Empty, Some(tally)) => Self::Equal(tally),
            (Self::Equal(others), Some(tally)) if others == tally => Self::Equal(tally),
            _ => Self::Different,
        };
    }

    /// The common tally, or `None` if the nodes differ.
    pub(super) fn common(self) -> Option<Tally> {
        match self {
            Self::Empty => Some(Tally::default()),
            Self::Equal(tally) => Some(tally),
            Self::Different => None,
        }
    }
}

impl<R: Runtime> Cluster<R> {
    /// Every key that a get would find, partition by partition, in no order. A key that is live throughout the call
    /// appears exactly once.
    pub fn keys(&self) -> Vec<Vec<u8>> {
        let scan_partition = |id| {
            self.live_keys(id, Listed::Readable)
                .iter()
                .map(<[u8]>::to_vec)
                .collect::<Vec<_>>()
        };
        workers::run_parallel(|| {
            (0..self.view().partitions())
                .into_par_iter()
                .flat_map_iter(scan_partition)
                .collect()
        })
    }

    /// The live keys of a batch of partitions starting at `from`, and the next cursor; `None` at the end.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn some_keys(&self, from: PartitionId, listed: Listed) -> Result<Option<(Vec<Keys>, PartitionId)>, Error> {
        let batch = self.key_batch(from, |id| self.live_keys(id, listed));
        // A scan that raced with `close` is incomplete.
        self.check_open()?;
        Ok(batch)
    }

    /// Collects `keys` of partitions from `from` until a batch is full, and returns the next cursor; `None` at the end.
    pub(super) fn key_batch(
        &self,
        from: PartitionId,
        keys: impl Fn(PartitionId) -> Keys,
    ) -> Option<(Vec<Keys>, PartitionId)> {
        let mut batch = Vec::new();
        let mut count = 0;
        let mut next = from;
        let partitions = self.view().partitions();

        while next < partitions && count < BATCH_KEYS {
            batch.push(keys(next));
            count += batch.last().map_or(0, Keys::len);
            next += 1;
        }
        (from < partitions).then_some((batch, next))
    }

    /// The number of live keys.
    pub fn len(&self) -> usize {
        self.len_while(&mut || true).unwrap_or_default()
    }

    /// The number of live keys; `None` when `should_continue` returns false, or the cache is closed.
    pub fn len_while(&self, should_continue: ShouldContinue<'_>) -> Option<usize> {
        let mut len = 0;
        let now_ms = self.runtime.now_ms();
        let is_complete = self.scan_in_steps(should_continue, |id| self.live_len(id, now_ms), |count| len += count);
        is_complete.then_some(len)
    }

    /// True when there is no live key.
    pub fn is_empty(&self) -> bool {
        let now_ms = self.runtime.now_ms();
        (0..self.view().partitions()).all(|id| self.live_len(id, now_ms) == 0)
    }

    /// Processes all partitions in batches of a few milliseconds. False when cancelled, or the cache is closed.
    /// `should_continue` is called only at the start and about every [`STEP`], because it may have to wait for other
    /// threads.
    pub(super) fn scan_in_steps<T: Send>(
        &self,
        should_continue: ShouldContinue<'_>,
        scan_partition: impl Fn(PartitionId) -> T + Sync + Send,
        mut consume: impl FnMut(T),
    ) -> bool {
        let mut from = 0;
        let mut count = 1;
        let partitions = self.view().partitions();
        let mut time_per_partition = Duration::ZERO;
        let mut last_check = None::<Instant>;

        while from < partitions {
            if last_check.is_none_or(|last_check| last_check.elapsed() >= STEP / 2) {
                if !should_continue() {
                    return false;
                }
                last_check = Some(Instant::now());
            }
            if self.is_closed() {
                return false;
            }

            let to = from.saturating_add(count).min(partitions);
            let started = Instant::now();
            if time_per_partition * u32::from(to - from) < PARALLEL_FROM {
                (from..to).for_each(|id| consume(scan_partition(id)));
            } else {
                let batch = || (from..to).into_par_iter().map(&scan_partition).collect::<Vec<_>>();
                workers::run_parallel(batch).into_iter().for_each(&mut consume);
            }

            time_per_partition = started.elapsed() / u32::from(to - from);
            let count_per_step = STEP.as_nanos() / time_per_partition.as_nanos().max(1);
            count = count_per_step.clamp(1, 2 * u128::from(count)) as u16;
            from = to;
        }
        !self.is_closed()
    }

    /// The number of live keys in a partition. If all queried nodes have the same live entries, their count is right
    /// whichever node is authoritative, because a node with a newer marker of a key has no value for it.
    fn live_len(&self, id: PartitionId, now_ms: u64) -> usize {
        let tallies = self.scan_holders(
            id,
            ScanTargets::ReadTargets,
            TallyComparison::default,
            |tallies, node, _| {
                tallies.add(node.tally(id, now_ms).filter(|_| !node.has_stamps()));
            },
        );
        match tallies.common() {
            Some(tally) => tally.live() as usize,
            None => self.live_keys(id, Listed::Readable).len(),
        }
    }

    /// The live keys of a partition.
    pub(super) fn live_keys(&self, id: PartitionId, listed: Listed) -> Keys {
        let now_ms = self.runtime.now_ms();
        let collect = |scanned: &mut ScannedKeys, node: &mut Node, _| scanned.add(node, id, |known| known.at(now_ms));
        let scanned = self.scan_holders(id, ScanTargets::ReadTargets, ScannedKeys::default, collect);
        // A value on an unsynced node is ignored if a synced node replied. Its markers and expired entries still count.
        let is_counted = |known: Known, is_synced| is_synced || !scanned.has_authority || !known.is_live();
        let checks_stamps = scanned.has_stamps && listed == Listed::Readable;

        scanned.live(
            |key, known, is_synced| (listed == Listed::All || !is_internal(key)) && is_counted(known, is_synced),
            |key, version| {
                (scanned.has_losses && self.is_suspect(key, version)) || (checks_stamps && self.is_invalidated(key))
            },
        )
    }

    /// Whether a stamp of a key's value has changed. Unlike a read, it removes nothing and is no use of any key.
    fn is_invalidated(&self, key: Key<'_>) -> bool {
        let mut tagged = None;
        self.read(key, false, Some(Quorum::One), Wait::Blocking, &mut |_, value| {
            tagged = value.tagged()
        });

        let timestamp_of = |generation_key: &[u8]| self.marker_timestamp(generation_key, false);
        tagged.is_some_and(|stored| !all_stamps_match(stored.value(), timestamp_of))
    }

    /// Every key of a partition that has a value on any holder, authoritative or not, so that none is missed.
    pub(super) fn stored_keys(&self, id: PartitionId) -> Keys {
        let collect = |scanned: &mut ScannedKeys, node: &mut Node, _| scanned.add(node, id, |known| known);
        self.scan_holders(id, ScanTargets::All, ScannedKeys::default, collect)
            .live(|_, known, _| known.is_live(), |_, _| false)
    }

    /// Visits the holders of a partition in one view, and starts over if the membership changed meanwhile. The last
    /// argument of `visit` says whether the node is an owner.
    pub(super) fn scan_holders<T>(
        &self,
        id: PartitionId,
        targets: ScanTargets,
        init: impl Fn() -> T,
        visit: impl Fn(&mut T, &mut Node, bool),
    ) -> T {
        self.with_stable_view(|view| {
            let mut found = init();
            let mut is_complete = true;
            let nodes: NodeSet = match targets {
                ScanTargets::ReadTargets => view.read_targets(id).collect(),
                ScanTargets::All => view
                    .all_holders(id)
                    .iter()
                    .filter(|&holder| view.live().contains(holder))
                    .collect(),
            };

            for node in nodes.iter() {
                let owns = view.owners(id).contains(&node);
                let holds = self.with_node(view.peer(node), |node| {
                    let holds = node.vector(id).is_some();
                    visit(&mut found, node, owns);
                    holds
                });
                // A node that has just released the partition no longer has its keys.
                is_complete &= holds == Ok(true);
            }
            (found, is_complete)
        })
    }

    /// Calls `run` with one view; `run` also returns whether all nodes matched that view. If the membership changed
    /// meanwhile, or a change is pending for a node that did not match, it is called again.
    pub(super) fn with_stable_view<T>(&self, mut run: impl FnMut(&View) -> (T, bool)) -> T {
        for _ in 0..OPTIMISTIC_RESTARTS_MAX {
            let view = self.view();
            let (result, is_complete) = run(&view);
            if is_complete && self.view().epoch() == view.epoch() {
                return result;
            }

            // A membership change holds this lock until it is published.
            drop(self.lock_membership());
            self.handle_metadata_overflow();
            if self.view().epoch() == view.epoch() {
                // A node is down but the view does not show it yet, so there is no change to wait for.
                return result;
            }
        }

        // Block membership changes for the last attempt, so that constant changes cannot starve the call.
        let _membership_guard = self.lock_membership();
        let (result, _) = run(&self.view());
        result
    }
}

/// Rate-limits calls of `should_continue`, which may need the GIL.
pub(super) fn rate_limited<'a>(should_continue: ShouldContinue<'a>) -> impl FnMut() -> bool + Send + 'a {
    let mut last_check = Instant::now();
    let mut is_running = true;
    move || {
        if is_running && last_check.elapsed() >= STEP {
            is_running = should_continue();
            last_check = Instant::now();
        }
        is_running
    }
}
