//! ```text
//!   caller's thread --carry--> [ lock ] node 0
//!                   --carry--> [ lock ] node 1         one lock a node, held for one answer, never two
//! ```
//! All nodes in this process: a message is a plain call on the calling thread, and is answered when it returns.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::system::lock::{MutexGuard, RawLock};
use crate::system::read_mostly::ReadMostly;

use super::{Runtime, Unreached, Unread, Wait};
use crate::embedded::node::{Node, Visit};
use crate::embedded::protocol::version_vector::Incarnation;
use crate::embedded::protocol::{Peer, Reply, Request};
use crate::model::hybrid_clock::{self, ManualClock};
use crate::model::ids::{NODES_MAX, NodeId};
use crate::model::key::Key;
use crate::model::known::Read;

/// Nodes in this process.
pub struct Embedded {
    /// A place is made when its node first starts, and stays; a node that is stopped leaves it empty.
    places: [OnceLock<Box<NodeCell>>; NODES_MAX as usize],
    incarnations: AtomicU64,
    /// What nodes are told of the time; 0 while nothing ends.
    told_ms: AtomicU64,
    clock: TimeSource,
    /// What each node lends: see [`Node::lend`].
    lent_bytes: AtomicUsize,
}

/// What tells the time.
#[derive(Default)]
enum TimeSource {
    /// That of the process.
    #[default]
    Process,
    /// What nodes were told last: there is no other clock.
    Told,
    /// One that a test moves.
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
            clock: TimeSource::Process,
            lent_bytes: AtomicUsize::new(0),
        }
    }
}

impl Embedded {
    #[inline]
    fn cell(&self, to: Peer) -> Result<&NodeCell, Unread> {
        self.places.get(usize::from(to.node)).and_then(OnceLock::get).map(|place| &**place).ok_or(Unread::Down)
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

/// The node of a place, if it is in the incarnation that was addressed.
#[inline]
fn addressed<'g>(held: &'g mut MutexGuard<'_, Option<Node>>, to: Peer) -> Result<&'g mut Node, Unread> {
    held.as_mut().filter(|node| node.peer() == to).ok_or(Unread::Down)
}

impl Embedded {
    /// No nodes yet, in a time that only [`Embedded::set_now_ms`] changes.
    pub fn in_virtual_time(now_ms: u64) -> Self {
        Self { told_ms: AtomicU64::new(now_ms), clock: TimeSource::Told, ..Self::default() }
    }

    /// No nodes yet, in the time of this clock.
    pub fn in_time_of(clock: &ManualClock) -> Self {
        Self { clock: TimeSource::Manual(clock.clone()), ..Self::default() }
    }

    /// Sets the virtual time, in milliseconds since 1970. It may go back, because the clocks beside two nodes differ.
    pub fn set_now_ms(&self, now_ms: u64) {
        self.told_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Has each node lend this many bytes, also after a restart, and returns how many are free in all. It does not wait: a
    /// busy node lends what it did before, and is not counted.
    pub fn lend(&self, bytes_each: usize) -> usize {
        self.lent_bytes.store(bytes_each, Ordering::Relaxed);
        let lend = |place: &NodeCell| Some(place.node.try_lock()?.as_mut()?.lend(bytes_each));
        self.places.iter().filter_map(|place| lend(place.get()?)).sum()
    }

    /// The present incarnation of a node; `None` when it is down.
    pub fn incarnation(&self, node: NodeId) -> Option<Incarnation> {
        let place = self.places.get(usize::from(node)).and_then(OnceLock::get)?;
        place.node.lock().as_ref().filter(|node| !node.is_outgrown()).map(|node| node.peer().incarnation)
    }
}

impl Runtime for Embedded {
    #[inline]
    fn carry(&self, to: Peer, request: &Request<'_>, wait: Wait) -> Result<Reply, Unreached> {
        let mut held = self.cell(to)?.hold(wait)?;
        let node = addressed(&mut held, to)?;
        node.tell_time(self.told_ms.load(Ordering::Relaxed));
        node.answer(request).map_err(Unreached::Refused)
    }

    #[inline(always)]
    fn read(&self, to: Peer, key: Key<'_>, promote: bool, wait: Wait, visit: Visit<'_>) -> Result<Read, Unread> {
        let cell = self.cell(to)?;
        let shared = cell.node.read_shared(|node| {
            // A node that is behind the clock must be told the time first, which is a write.
            let is_ready = |node: &&Node| node.peer() == to && node.now_ms() >= self.told_ms.load(Ordering::Relaxed);
            Some(node.as_ref().filter(is_ready)?.get_shared(key, promote, visit))
        });
        if let Some(read) = shared {
            return Ok(read);
        }
        let mut held = cell.hold(wait)?;
        let node = addressed(&mut held, to)?;
        node.tell_time(self.told_ms.load(Ordering::Relaxed));
        let read = node.get(key, promote, visit);
        cell.node.end_read(held);
        Ok(read)
    }

    fn visit(&self, to: Peer, wait: Wait, look: &mut dyn FnMut(&mut Node)) -> Result<(), Unread> {
        let mut held = self.cell(to)?.hold(wait)?;
        let node = addressed(&mut held, to)?;
        node.tell_time(self.told_ms.load(Ordering::Relaxed));
        look(node);
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        match &self.clock {
            TimeSource::Process => hybrid_clock::now_ms(),
            TimeSource::Told => self.told_ms.load(Ordering::Relaxed),
            TimeSource::Manual(clock) => clock.now_ms(),
        }
    }

    fn tell_time(&self, now_ms: u64) {
        // Written at most once in a millisecond: every message reads it.
        if self.told_ms.load(Ordering::Relaxed) < now_ms {
            self.told_ms.fetch_max(now_ms, Ordering::Relaxed);
        }
    }

    fn start(&self, node: NodeId, bytes_max: u64, partitions: u16) -> Incarnation {
        let incarnation = Incarnation::new(self.incarnations.fetch_add(1, Ordering::Relaxed) + 1, node);
        let mut fresh = Node::new(Peer { node, incarnation }, bytes_max, partitions);
        fresh.tell_time(self.told_ms.load(Ordering::Relaxed));
        fresh.lend(self.lent_bytes.load(Ordering::Relaxed));
        let place = || Box::new(NodeCell { node: ReadMostly::new(None), waits: AtomicU64::new(0) });
        let place = self.places[usize::from(node)].get_or_init(place);
        // The old incarnation's memory is freed after the lock is let go: it may be large.
        let old = place.node.lock().replace(fresh);
        drop(old);
        incarnation
    }

    fn stop(&self, node: NodeId) -> Option<Node> {
        self.places.get(usize::from(node)).and_then(OnceLock::get)?.node.lock().take()
    }

    fn has_outgrown(&self, node: NodeId) -> bool {
        let place = self.places.get(usize::from(node)).and_then(OnceLock::get);
        place.is_some_and(|place| place.node.lock().as_ref().is_some_and(Node::is_outgrown))
    }

    fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        self.places.iter().filter_map(OnceLock::get).for_each(|place| place.node.locks(each));
    }

    fn waits(&self, node: NodeId) -> u64 {
        let place = self.places.get(usize::from(node)).and_then(OnceLock::get);
        place.map_or(0, |place| place.waits.load(Ordering::Relaxed))
    }
}
