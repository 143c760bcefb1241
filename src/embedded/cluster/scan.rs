//! Full scans that tolerate membership changes. Used to list keys, count them, clear by timestamp and save.
//! ```text
//!   partition 0  ->  query its nodes, in one view  ->  all replied, in the same view?  ->  its keys, each once
//!                       ^                                          | no
//!                       +--------------- again --------------------+
//!   partition 1  ->  ...
//!
//!   to count:  its nodes have equal tallies (node/tally.rs)  ->  that count;  otherwise  ->  its keys, each once
//! ```
//! Invariant: a key that is live throughout a scan is returned exactly once. Each partition is scanned in one view, and
//! scanned again if a node did not reply or the membership changed.
//!
//! Keys are compared by their bytes, because two may have the same hash.

use std::time::{Duration, Instant};

use hashbrown::HashTable;
use rayon::prelude::*;

use super::view::View;
use super::{Cluster, PATIENCE};
use crate::node::{Node, Tally};
use crate::runtime::{Runtime, Wait};
use dcc_core::model::hash::KeyHash;
use dcc_core::model::ids::PartitionId;
use dcc_core::model::known::Known;
use dcc_core::model::node_set::NodeSet;
use dcc_core::store::{Keys, ShouldContinue};
use dcc_core::system::workers;

/// Long operations run in steps of about this length, and check for Ctrl-C between steps.
pub(super) const STEP: Duration = Duration::from_millis(10);

/// A step runs on all cores if it takes longer than waking them.
const DIVIDED_FROM: Duration = Duration::from_millis(1);

/// A batch of keys is returned at the first partition boundary after it has this many.
const KEYS_MANY: usize = 4096;

/// Which nodes a scan of a partition queries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Whom {
    /// The nodes that a read queries: the owners, and during rebalancing the former owners that still serve.
    AsReadsDo,
    /// All holders, so that no key is missed, whichever of them is authoritative.
    All,
}

/// The keys of a partition, as collected from its nodes.
#[derive(Default)]
struct Heard {
    keys: Keys,
    /// The state of each key, and whether it came from a synced node.
    known: Vec<(Known, bool)>,
    /// At least one synced node was queried.
    has_authority: bool,
}

impl Heard {
    /// Collects a node's keys, mapping the state of each through `at`.
    fn hear(&mut self, node: &Node, id: PartitionId, at: impl Fn(Known) -> Known) {
        let is_synced = node.vector(id).is_some_and(|(_, is_synced)| is_synced);
        self.has_authority |= is_synced;
        node.keys(id, |key, known, _| {
            self.keys.push(key);
            self.known.push((at(known), is_synced));
        });
    }

    /// The distinct keys whose newest state, among those that `counts` accepts, is a live value.
    fn live(&self, counts: impl Fn(Known, bool) -> bool) -> Keys {
        let key = |at: usize| self.keys.get(at).unwrap_or_default();
        let hash = |&(at, _): &(usize, Known)| KeyHash::of(key(at)).0;
        let mut newest: HashTable<(usize, Known)> = HashTable::with_capacity(self.known.len());
        for (at, &(known, is_synced)) in self.known.iter().enumerate() {
            if !counts(known, is_synced) {
                continue;
            }
            match newest.find_mut(hash(&(at, known)), |&(other, _)| key(other) == key(at)) {
                Some((_, other)) if other.rank() < known.rank() => *other = known,
                Some(_) => {}
                None => {
                    newest.insert_unique(hash(&(at, known)), (at, known), hash);
                }
            }
        }
        let mut keys = Keys::default();
        newest
            .iter()
            .filter(|(_, known)| known.is_live())
            .for_each(|&(at, _)| keys.push(key(at)));
        keys
    }
}

/// Whether all queried nodes have the same tally.
#[derive(Clone, Copy, Default)]
pub(super) enum Alike {
    /// No node was queried yet.
    #[default]
    Empty,
    All(Tally),
    Not,
}

impl Alike {
    pub(super) fn hear(&mut self, tally: Option<Tally>) {
        *self = match (*self, tally) {
            (Self::Empty, Some(tally)) => Self::All(tally),
            (Self::All(others), Some(tally)) if others == tally => Self::All(tally),
            _ => Self::Not,
        };
    }

    /// The common tally, or `None` if the nodes differ.
    pub(super) fn all(self) -> Option<Tally> {
        match self {
            Self::Empty => Some(Tally::default()),
            Self::All(tally) => Some(tally),
            Self::Not => None,
        }
    }
}

impl<R: Runtime> Cluster<R> {
    /// Every key that a get would find, partition by partition, in no order. A key that is live throughout the call
    /// appears exactly once.
    pub fn keys(&self) -> Vec<Vec<u8>> {
        let of_partition = |id| self.live_keys(id).iter().map(<[u8]>::to_vec).collect::<Vec<_>>();
        workers::divide(|| {
            (0..self.view().partitions())
                .into_par_iter()
                .flat_map_iter(of_partition)
                .collect()
        })
    }

    /// The live keys of a batch of partitions starting at `from`, and the next cursor; `None` at the end.
    pub fn some_keys(&self, from: PartitionId) -> Option<(Vec<Keys>, PartitionId)> {
        self.some(from, |id| self.live_keys(id))
    }

    /// Collects `keys` of partitions from `from` until a batch is full, and returns the next cursor; `None` at the end.
    pub(super) fn some(
        &self,
        from: PartitionId,
        keys: impl Fn(PartitionId) -> Keys,
    ) -> Option<(Vec<Keys>, PartitionId)> {
        let mut some = Vec::new();
        let mut count = 0;
        let mut next = from;
        let partitions = self.view().partitions();
        while next < partitions && count < KEYS_MANY {
            some.push(keys(next));
            count += some.last().map_or(0, Keys::len);
            next += 1;
        }
        (from < partitions).then_some((some, next))
    }

    /// The number of live keys.
    pub fn len(&self) -> usize {
        self.len_while(&mut || true).unwrap_or_default()
    }

    /// The number of live keys; `None` when `go_on` returns false, or the cache is closed.
    pub fn len_while(&self, go_on: ShouldContinue<'_>) -> Option<usize> {
        let mut len = 0;
        let now_ms = self.runtime.now_ms();
        self.in_steps(
            go_on,
            |id| self.live_len(id, now_ms),
            |of_partition| len += of_partition,
        )
        .then_some(len)
    }

    /// True when there is no live key.
    pub fn is_empty(&self) -> bool {
        let now_ms = self.runtime.now_ms();
        (0..self.view().partitions()).all(|id| self.live_len(id, now_ms) == 0)
    }

    /// Processes all partitions in batches of a few milliseconds. False when cancelled, or the cache is closed. `go_on`
    /// is called only at the start and about every [`STEP`], because it may have to wait for other threads.
    pub(super) fn in_steps<T: Send>(
        &self,
        go_on: ShouldContinue<'_>,
        of_partition: impl Fn(PartitionId) -> T + Sync + Send,
        mut take: impl FnMut(T),
    ) -> bool {
        let mut from = 0;
        let mut count = 1;
        let partitions = self.view().partitions();
        let mut for_one = Duration::ZERO;
        let mut asked = None::<Instant>;
        while from < partitions {
            if asked.is_none_or(|asked| asked.elapsed() >= STEP / 2) {
                if !go_on() {
                    return false;
                }
                asked = Some(Instant::now());
            }
            if self.is_closed() {
                return false;
            }
            let to = from.saturating_add(count).min(partitions);
            let began = Instant::now();
            if for_one * u32::from(to - from) < DIVIDED_FROM {
                (from..to).for_each(|id| take(of_partition(id)));
            } else {
                let some = || (from..to).into_par_iter().map(&of_partition).collect::<Vec<_>>();
                workers::divide(some).into_iter().for_each(&mut take);
            }
            for_one = began.elapsed() / u32::from(to - from);
            count = (STEP.as_nanos() / for_one.as_nanos().max(1)).clamp(1, 2 * u128::from(count)) as u16;
            from = to;
        }
        !self.is_closed()
    }

    /// The number of live keys in a partition. If all queried nodes have the same live entries, their count is right
    /// whichever node is authoritative, because a node with a newer marker of a key has no value for it.
    fn live_len(&self, id: PartitionId, now_ms: u64) -> usize {
        let tallies = self.look_over(id, Whom::AsReadsDo, Alike::default, |alike, node, _| {
            alike.hear(node.tally(id, now_ms));
        });
        match tallies.all() {
            Some(tally) => tally.live() as usize,
            None => self.live_keys(id).len(),
        }
    }

    /// The live keys of a partition: those that a get would find.
    fn live_keys(&self, id: PartitionId) -> Keys {
        let now_ms = self.runtime.now_ms();
        let hear = |heard: &mut Heard, node: &mut Node, _| heard.hear(node, id, |known| known.at(now_ms));
        let heard = self.look_over(id, Whom::AsReadsDo, Heard::default, hear);
        // A value on an unsynced node is ignored if a synced node replied. Its markers and expired entries still count.
        let counts = |known: Known, is_synced| is_synced || !heard.has_authority || !known.is_live();
        heard.live(counts)
    }

    /// Every key of a partition that has a value on any holder, authoritative or not, so that none is missed.
    pub(super) fn kept_keys(&self, id: PartitionId) -> Keys {
        let hear = |heard: &mut Heard, node: &mut Node, _| heard.hear(node, id, |known| known);
        self.look_over(id, Whom::All, Heard::default, hear)
            .live(|known, _| known.is_live())
    }

    /// Visits the holders of a partition in one view, and starts over if the membership changed meanwhile. The last
    /// argument of `look` says whether the node is an owner.
    pub(super) fn look_over<T>(
        &self,
        id: PartitionId,
        whom: Whom,
        begin: impl Fn() -> T,
        look: impl Fn(&mut T, &mut Node, bool),
    ) -> T {
        self.under_view(|view| {
            let mut found = begin();
            let mut is_whole = true;
            let asked: NodeSet = match whom {
                Whom::AsReadsDo => view.asked(id).collect(),
                Whom::All => view
                    .all_holders(id)
                    .iter()
                    .filter(|&holder| view.live().contains(holder))
                    .collect(),
            };
            for node in asked.iter() {
                let mut holds = false;
                let owns = view.owners(id).contains(&node);
                let looked = self.runtime.visit(view.peer(node), Wait::Blocking, &mut |node| {
                    holds = node.vector(id).is_some();
                    look(&mut found, node, owns);
                });
                // A node that has just released the partition no longer has its keys.
                is_whole &= looked.is_ok() && holds;
            }
            (found, is_whole)
        })
    }

    /// Calls `run` with one view; `run` also returns whether all nodes matched that view. If the membership changed
    /// meanwhile, or a change is pending for a node that did not match, it is called again.
    pub(super) fn under_view<T>(&self, mut run: impl FnMut(&View) -> (T, bool)) -> T {
        for _ in 0..PATIENCE {
            let view = self.view();
            let (done, is_whole) = run(&view);
            if is_whole && self.view().epoch() == view.epoch() {
                return done;
            }
            // A membership change holds this lock until it is published.
            drop(self.changes.lock());
            self.mind_outgrown();
            if self.view().epoch() == view.epoch() {
                // A node is down but the view does not show it yet, so there is no change to wait for.
                return done;
            }
        }
        // Block membership changes for the last attempt, so that constant changes cannot starve the call.
        let _changes = self.changes.lock();
        run(&self.view()).0
    }
}

/// Rate-limits calls of `go_on`, which may need the GIL.
pub(super) fn paced<'a>(go_on: ShouldContinue<'a>) -> impl FnMut() -> bool + Send + 'a {
    let mut asked = Instant::now();
    let mut goes_on = true;
    move || {
        if goes_on && asked.elapsed() >= STEP {
            goes_on = go_on();
            asked = Instant::now();
        }
        goes_on
    }
}
