//! The in-process runtime: a message is a synchronous call on the caller's thread.
//! ```text
//!   caller's thread --carry--> [ lock ] node 0
//!                   --carry--> [ lock ] node 1         one lock per node, held for one request, never two
//! ```

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use dcc_core::system::lock::{MutexGuard, RawLock};
use dcc_core::system::read_mostly::ReadMostly;

use super::timeline::Timeline;
use super::{Runtime, Unreached, Unread, Wait};
use crate::node::{Node, Visit};
use crate::protocol::recency::UseTime;
use crate::protocol::version_vector::Incarnation;
use crate::protocol::{Peer, Reply, Request};
use dcc_core::model::hybrid_clock::{self, ManualClock};
use dcc_core::model::ids::{NODES_MAX, NodeId};
use dcc_core::model::key::Key;
use dcc_core::model::known::Read;

/// Nodes in this process.
pub struct Embedded {
    /// A cell is created when its node first starts, and is never freed. Stopping the node empties it.
    places: [OnceLock<Box<NodeCell>>; NODES_MAX as usize],
    incarnations: AtomicU64,
    /// The time passed to nodes; 0 while no entry has a TTL.
    told_ms: AtomicU64,
    use_clock: Box<UseClock>,
    timeline: Timeline,
    clock: TimeSource,
    /// The bytes that each node lends: see [`Node::lend`].
    lent_bytes: AtomicUsize,
}

/// The [`UseTime`] of the node that was called last. Passing it from node to node orders all uses in the cache.
///
/// It is stored without a comparison, which is cheaper. A thread that races another may set it back for a moment. Each
/// node's own clock still only advances. It has a cache line to itself, because every use writes it.
#[derive(Default)]
#[repr(align(128))]
struct UseClock(AtomicU64);

/// The source of the current time.
#[derive(Default)]
enum TimeSource {
    /// The process's clock.
    #[default]
    Process,
    /// Virtual time: the value last passed to the nodes.
    Told,
    /// A clock that a test advances.
    Manual(ManualClock),
}

/// One node and its lock, aligned so that neighbouring locks do not share a cache line.
#[repr(C, align(128))]
struct NodeCell {
    node: ReadMostly<Option<Node>>,
    /// How many messages waited for it.
    waits: AtomicU64,
}

impl Default for Embedded {
    fn default() -> Self {
        Self {
            places: [const { OnceLock::new() }; NODES_MAX as usize],
            incarnations: AtomicU64::new(0),
            told_ms: AtomicU64::new(0),
            use_clock: Box::default(),
            timeline: Timeline::new(),
            clock: TimeSource::Process,
            lent_bytes: AtomicUsize::new(0),
        }
    }
}

impl Embedded {
    #[inline]
    fn cell(&self, to: Peer) -> Result<&NodeCell, Unread> {
        self.places
            .get(usize::from(to.node))
            .and_then(OnceLock::get)
            .map(|place| &**place)
            .ok_or(Unread::Down)
    }

    /// Runs `call` on a node whose clocks are up to date.
    #[inline(always)]
    fn with_clocks<T>(&self, node: &mut Node, call: impl FnOnce(&mut Node) -> T) -> T {
        node.tell_time(self.told_ms.load(Ordering::Relaxed));
        node.advance_use_clock(UseTime(self.use_clock.0.load(Ordering::Relaxed)));

        let before = node.use_clock();
        let result = call(node);
        if node.use_clock() != before {
            self.use_clock.0.store(node.use_clock().0, Ordering::Relaxed);
        }
        result
    }

    /// Runs `look` on a locked node, at the current time.
    #[inline]
    fn run_on(
        &self,
        mut held: MutexGuard<'_, Option<Node>>,
        to: Peer,
        look: &mut dyn FnMut(&mut Node),
    ) -> Result<(), Unread> {
        let node = addressed(&mut held, to)?;
        self.with_clocks(node, look);
        Ok(())
    }
}

impl NodeCell {
    #[inline]
    fn hold(&self, wait: Wait) -> Result<MutexGuard<'_, Option<Node>>, Unread> {
        match wait {
            Wait::Never => self.node.try_lock().ok_or(Unread::Busy),
            Wait::Blocking => Ok(self.node.try_lock().unwrap_or_else(|| wait_for(self))),
        }
    }
}

#[cold]
fn wait_for(place: &NodeCell) -> MutexGuard<'_, Option<Node>> {
    place.waits.fetch_add(1, Ordering::Relaxed);
    place.node.lock()
}

/// The node in a cell, if it is the addressed incarnation.
#[inline]
fn addressed<'g>(held: &'g mut MutexGuard<'_, Option<Node>>, to: Peer) -> Result<&'g mut Node, Unread> {
    held.as_mut().filter(|node| node.peer() == to).ok_or(Unread::Down)
}

impl Embedded {
    /// An empty runtime in virtual time, which only [`Embedded::set_now_ms`] changes.
    pub fn in_virtual_time(now_ms: u64) -> Self {
        Self {
            told_ms: AtomicU64::new(now_ms),
            clock: TimeSource::Told,
            ..Self::default()
        }
    }

    /// An empty runtime that uses this clock.
    pub fn in_time_of(clock: &ManualClock) -> Self {
        Self {
            clock: TimeSource::Manual(clock.clone()),
            ..Self::default()
        }
    }

    /// Sets the virtual time, in milliseconds since 1970. It may go back, to model clock skew between nodes.
    pub fn set_now_ms(&self, now_ms: u64) {
        self.told_ms.store(now_ms, Ordering::Relaxed);
    }

    /// A time that is not before [`Runtime::now_ms`], and is cheaper to read.
    #[inline(always)]
    pub fn now_ms_at_most(&self) -> u64 {
        if matches!(self.clock, TimeSource::Process) {
            hybrid_clock::now_ms_at_most()
        } else {
            self.now_ms()
        }
    }

    /// Makes each node lend this many bytes, even after a restart, and returns the total that is free. Never blocks: a
    /// busy node keeps lending its previous amount, and is not counted.
    pub fn lend(&self, bytes_each: usize) -> usize {
        self.lent_bytes.store(bytes_each, Ordering::Relaxed);
        let lend = |place: &NodeCell| Some(place.node.try_lock()?.as_mut()?.lend(bytes_each));
        self.places.iter().filter_map(|place| lend(place.get()?)).sum()
    }

    /// The current incarnation of a node; `None` when it is down.
    pub fn incarnation(&self, node: NodeId) -> Option<Incarnation> {
        let place = self.places.get(usize::from(node)).and_then(OnceLock::get)?;
        place
            .node
            .lock()
            .as_ref()
            .filter(|node| !node.is_outgrown())
            .map(|node| node.peer().incarnation)
    }
}

impl Runtime for Embedded {
    #[inline]
    fn carry(&self, to: Peer, request: &Request<'_>, wait: Wait) -> Result<Reply, Unreached> {
        let mut held = self.cell(to)?.hold(wait)?;
        let node = addressed(&mut held, to)?;
        self.with_clocks(node, |node| node.answer(request))
            .map_err(Unreached::Refused)
    }

    #[inline(always)]
    fn read(&self, to: Peer, key: Key<'_>, promote: bool, wait: Wait, visit: Visit<'_>) -> Result<Read, Unread> {
        let cell = self.cell(to)?;
        let shared = cell.node.read_shared(|node| {
            // A node whose time is behind must be updated first, which needs the exclusive lock.
            let is_ready = |node: &&Node| node.peer() == to && node.now_ms() >= self.told_ms.load(Ordering::Relaxed);
            Some(node.as_ref().filter(is_ready)?.get_shared(key, promote, visit))
        });
        if let Some(read) = shared {
            return Ok(read);
        }
        let mut held = cell.hold(wait)?;
        let node = addressed(&mut held, to)?;
        let read = self.with_clocks(node, |node| node.get(key, promote, visit));
        cell.node.end_read(held);
        Ok(read)
    }

    fn visit(&self, to: Peer, wait: Wait, look: &mut dyn FnMut(&mut Node)) -> Result<(), Unread> {
        let node = &self.cell(to)?.node;
        let held = match wait {
            Wait::Never => node.try_lock().ok_or(Unread::Busy)?,
            Wait::Blocking => node.lock(),
        };
        self.run_on(held, to, look)
    }

    fn read_batch(&self, to: Peer, wait: Wait, look: &mut dyn FnMut(&mut Node)) -> Result<(), Unread> {
        self.run_on(self.cell(to)?.hold(wait)?, to, look)
    }

    fn now_ms(&self) -> u64 {
        match &self.clock {
            TimeSource::Process => hybrid_clock::now_ms(),
            TimeSource::Told => self.told_ms.load(Ordering::Relaxed),
            TimeSource::Manual(clock) => clock.now_ms(),
        }
    }

    fn tell_time(&self, now_ms: u64) {
        // Write at most once per millisecond, because every message reads it.
        if self.told_ms.load(Ordering::Relaxed) < now_ms {
            self.told_ms.fetch_max(now_ms, Ordering::Relaxed);
            self.timeline
                .record(now_ms, UseTime(self.use_clock.0.load(Ordering::Relaxed)));
        }
    }

    fn time_ms_of(&self, used: UseTime) -> Option<u64> {
        self.timeline.time_ms_of(used)
    }

    fn start(&self, node: NodeId, bytes_max: u64, partitions: u16) -> Incarnation {
        let incarnation = Incarnation::new(self.incarnations.fetch_add(1, Ordering::Relaxed) + 1, node);
        let mut fresh = Node::new(Peer { node, incarnation }, bytes_max, partitions);
        fresh.tell_time(self.told_ms.load(Ordering::Relaxed));
        fresh.lend(self.lent_bytes.load(Ordering::Relaxed));
        let place = || {
            Box::new(NodeCell {
                node: ReadMostly::new(None),
                waits: AtomicU64::new(0),
            })
        };
        let place = self.places[usize::from(node)].get_or_init(place);
        // Free the old incarnation after the lock is released: it may be large.
        let old = place.node.lock().replace(fresh);
        drop(old);
        incarnation
    }

    fn stop(&self, node: NodeId) -> Option<Node> {
        self.places
            .get(usize::from(node))
            .and_then(OnceLock::get)?
            .node
            .lock()
            .take()
    }

    fn has_outgrown(&self, node: NodeId) -> bool {
        let place = self.places.get(usize::from(node)).and_then(OnceLock::get);
        place.is_some_and(|place| place.node.lock().as_ref().is_some_and(Node::is_outgrown))
    }

    fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        self.places
            .iter()
            .filter_map(OnceLock::get)
            .for_each(|place| place.node.locks(each));
    }

    fn waits(&self, node: NodeId) -> u64 {
        let place = self.places.get(usize::from(node)).and_then(OnceLock::get);
        place.map_or(0, |place| place.waits.load(Ordering::Relaxed))
    }
}
