//! One LRU order for nodes that all hold every key (rule 16). Used by the write path.
//!
//! A read reaches one node, so the others still have the entry's previous last use. The *read horizon* is the earliest
//! such time. An eviction below the horizon is right as it is. A write that may evict at or above it first sends every
//! node's reads to the others. Among `n` entries that are read evenly, that happens about every `sqrt(n)` calls.
//! After a long run of reads there are many to send, and the write releases the GIL for that.
//!
//! Invariant: with one calling thread, a node evicts only the entry that was least recently used on any node. This does
//! not rely on the passes of `touches.rs`, whose batches the gossip thread may be carrying at any moment.

use std::sync::atomic::Ordering;

use super::Cluster;
use super::view::View;
use super::writing::Progress;
use crate::runtime::{ReadError, Runtime, SendError, Wait};
use dcc_core::system::short_call;
use dcc_model::ids::{NodeId, PartitionId};
use dcc_model::write::Write;
use dcc_node::protocol::recency::{ReadHorizon, Touch, UseTime};
use dcc_node::protocol::{Reply, Request};

/// The most touches that a call delivers with the GIL, to all nodes together: about a millisecond of work.
const SHORT_DELIVERIES_MAX: usize = 4096;

/// A batch of up to a quarter of the cache may be written in any order.
const UNORDERED_SHARE_DIVISOR: u64 = 4;

impl<R: Runtime> Cluster<R> {
    /// Whether every live node owns every key, so that the cache has one LRU order.
    pub fn is_one_lru(&self) -> bool {
        self.view().live().len() <= usize::from(self.routes.replicas())
    }

    /// Whether a batch must be written in its order, and not on all cores. If it takes much of the cache, an earlier
    /// entry on a slower core would evict the last ones.
    pub fn needs_write_order(&self, entries: usize, bytes: u64) -> bool {
        let view = self.view();
        let live = view.members().filter(|member| view.live().contains(member.peer.node));
        let bytes_max: u64 = live.map(|member| member.bytes_max).sum();
        let entries_max = self.config.entries_of_a_node();
        let entries_max = entries_max.map_or(u64::MAX, |max| u64::from(max.get()) * view.live().len() as u64);

        let is_large = |size: u64, max: u64| size * u64::from(view.replicas()) > max / UNORDERED_SHARE_DIVISOR;
        self.is_one_lru() || is_large(bytes, bytes_max) || is_large(entries as u64, entries_max)
    }

    /// Sends all reads to all nodes, if a write could otherwise evict an entry that was read on another node.
    #[inline]
    pub fn mirror_reads_before(&self, write: &Write<'_>, partition: PartitionId, wait: Wait) -> Progress<()> {
        match self.runtime.read_horizon() {
            Some(horizon) if self.routes.is_mirrored() && horizon.get() != UseTime::MAX => {
                self.mirror_reads_if_evicting(horizon, write, partition, wait)
            }
            _ => Progress::Done(()),
        }
    }

    #[inline(never)]
    pub(super) fn mirror_reads_if_evicting(
        &self,
        horizon: &ReadHorizon,
        write: &Write<'_>,
        partition: PartitionId,
        wait: Wait,
    ) -> Progress<()> {
        let Some(owner) = self.routes.owner(partition, 0) else {
            return Progress::Done(());
        };

        // A write is a use on each replica in turn, so the reader's time for an entry can be that much later.
        let outdated_from = UseTime(horizon.get().0.saturating_sub(self.routes.replicas().into()));
        let mut due_at = None;
        let visited = self.runtime.read_batch(owner, wait, &mut |node| {
            due_at = node.may_evict_from(write, outdated_from).then(|| node.use_clock());
        });

        match (visited, due_at) {
            (Err(ReadError::Busy), _) => Progress::Busy,
            (_, Some(now)) => match self.mirror_reads(horizon, now, wait) {
                Progress::Busy if wait == Wait::Blocking => {
                    short_call::blocking(|| self.mirror_reads(horizon, now, wait))
                }
                progress => progress,
            },
            (_, None) => Progress::Done(()),
        }
    }

    /// Sends the reads up to `now` of each node to all others. A caller with the GIL is busy if that is long work.
    #[cold]
    fn mirror_reads(&self, horizon: &ReadHorizon, now: UseTime, wait: Wait) -> Progress<()> {
        // Claim the reads first, so that concurrent writes do not send them too.
        let horizon_before = horizon.take();
        let since = UseTime(self.mirrored_upto.fetch_max(now.0, Ordering::Relaxed));

        let has_gil = wait == Wait::Never || short_call::is_running();
        let mut budget = has_gil.then_some(SHORT_DELIVERIES_MAX);

        let view = self.view();
        for reader in view.live().iter() {
            if let Progress::Busy = self.mirror_reads_of(&view, reader, since, wait, &mut budget) {
                self.mirrored_upto.fetch_min(since.0, Ordering::Relaxed);
                horizon.lower_to(horizon_before);
                return Progress::Busy;
            }
        }
        Progress::Done(())
    }

    /// Sends one node's reads after `since` to all others. `budget` is the number of deliveries left, if limited.
    fn mirror_reads_of(
        &self,
        view: &View,
        reader: NodeId,
        since: UseTime,
        wait: Wait,
        budget: &mut Option<usize>,
    ) -> Progress<()> {
        let mut resume_before = Some(UseTime::MAX);

        while let Some(before) = resume_before.take() {
            let mut touches = Vec::new();
            let mut is_long = false;
            let visited = self.runtime.visit(view.peer(reader), wait, &mut |node| {
                is_long = budget.is_some() && node.has_many_uses_since(since);
                if before == UseTime::MAX {
                    node.skip_pass();
                }
                let batch = node.reads_between(since, before);
                touches = batch.touches;
                resume_before = batch.resume_before;
            });
            if let Some(left) = budget {
                *left = left.saturating_sub(touches.len() * (view.live().len() - 1));
                is_long |= *left == 0;
            }
            if is_long || visited == Err(ReadError::Busy) || (wait == Wait::Never && resume_before.is_some()) {
                return Progress::Busy;
            }

            match self.broadcast_touches(view, reader, &touches, wait) {
                Progress::Done(evicted) if evicted.is_empty() => {}
                Progress::Done(evicted) if wait == Wait::Blocking => self.restore_evicted(view, reader, &evicted),
                _ => return Progress::Busy,
            }
        }
        Progress::Done(())
    }

    /// Sends a batch to every node that its reader can reach. Returns the touches of entries that some have evicted.
    fn broadcast_touches(&self, view: &View, reader: NodeId, touches: &[Touch], wait: Wait) -> Progress<Vec<Touch>> {
        let mut evicted = Vec::new();
        let is_receiver = |&node: &NodeId| !touches.is_empty() && node != reader && !view.is_cut(reader, node);

        for node in view.live().iter().filter(is_receiver) {
            match self.runtime.send(view.peer(node), &Request::Touch { touches }, wait) {
                Ok(Reply::Evicted(touches)) => evicted.extend(touches),
                Err(SendError::Busy) => return Progress::Busy,
                // A node that has just failed pulls the order when it recovers.
                _ => {}
            }
        }

        evicted.sort_unstable_by_key(|touch| touch.hash);
        evicted.dedup();
        Progress::Done(evicted)
    }
}
