//! Message delivery between the cluster and its nodes. `embedded` uses plain calls in this process; `simulated` is a
//! network that drops, duplicates and delays messages.
//! ```text
//!   cluster: picks the node and the request  ->  Runtime::send  ->  node: the reply
//! ```

pub mod embedded;
pub mod simulated;
mod timeline;

use dcc_core::system::lock::{Mutex, MutexGuard, RawLock};
use dcc_model::error::Error;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::known::Read;
use dcc_node::protocol::recency::{ReadHorizon, UseTime};
use dcc_node::protocol::version_vector::Incarnation;
use dcc_node::protocol::{Peer, Reply, Request};
use dcc_node::storage::{Node, Visitor};

/// Whether a message may wait for a node that is busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Return [`SendError::Busy`] at once, because the caller holds a lock that other threads wait for.
    Never,
    /// In a short call, wait as long as it may keep the GIL. Then return [`SendError::Busy`], and never release the GIL.
    Briefly,
    /// Block until the node is free.
    Blocking,
}

/// Why a request got no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SendError {
    /// The node is locked and the caller chose not to wait. Nothing happened.
    Busy,
    /// This incarnation of the node has ended.
    Down,
    /// No reply came in time. The request may have been applied, or may be applied later.
    Timeout,
    /// The node rejected the request with this error. Nothing changed.
    Refused(Error),
}

/// Why a read got no reply. Separate from [`SendError`] because a small error type keeps reads fast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// The node is locked and the caller chose not to wait.
    Busy,
    /// This incarnation of the node has ended.
    Down,
}

impl From<ReadError> for SendError {
    fn from(unread: ReadError) -> Self {
        match unread {
            ReadError::Busy => Self::Busy,
            ReadError::Down => Self::Down,
        }
    }
}

/// Delivers messages to nodes, and starts and stops the nodes.
pub trait Runtime: Send + Sync {
    /// Delivers a request to a node and returns its reply.
    ///
    /// # Errors
    /// [`SendError`] when there is no answer.
    fn send(&self, to: Peer, request: &Request<'_>, wait: Wait) -> Result<Reply, SendError>;

    /// The capacity of the running nodes that nothing takes. Never blocks: `None` if a node is busy.
    fn free_bytes(&self) -> Option<u64> {
        Some(0)
    }

    /// Reads a key on a node, and lends a live value to `visit`. With `promote`, the read updates the LRU order.
    ///
    /// # Errors
    /// [`ReadError`] when there is no answer.
    fn read(
        &self,
        to: Peer,
        key: Key<'_>,
        promote: bool,
        wait: Wait,
        visit: &mut (impl Visitor + ?Sized),
    ) -> Result<Read, ReadError>;

    /// Runs `visit` with exclusive access to a node; `wait` says whether to wait for a busy one. The node is locked
    /// meanwhile, so `visit` must be short.
    ///
    /// # Errors
    /// [`ReadError`] when `visit` was not called.
    fn visit(&self, to: Peer, wait: Wait, visit: &mut dyn FnMut(&mut Node)) -> Result<(), ReadError>;

    /// [`Runtime::visit`] for a caller's batch of reads: a wait counts in [`Runtime::waits`], as that of a single read
    /// does.
    ///
    /// # Errors
    /// [`ReadError`] when `visit` was not called.
    fn read_batch(&self, to: Peer, wait: Wait, visit: &mut dyn FnMut(&mut Node)) -> Result<(), ReadError> {
        self.visit(to, wait, visit)
    }

    /// Starts a new, empty incarnation of a node. The node's previous data is discarded.
    fn start(&self, node: NodeId, bytes_max: u64, partitions: u16) -> Incarnation;

    /// The time, in milliseconds since 1970: never backwards, and never 0.
    fn now_ms(&self) -> u64;

    /// Sets the time that each node receives with its next message.
    fn set_time(&self, now_ms: u64);

    /// The horizon that the nodes' reads lower, if the runtime keeps track of that.
    fn read_horizon(&self) -> Option<&ReadHorizon> {
        None
    }

    /// When a use took place, in milliseconds since 1970, if the runtime keeps track of that.
    fn time_ms_of(&self, _used: UseTime) -> Option<u64> {
        None
    }

    /// Ends a node's incarnation, and returns the node with its memory. `None` if it is already down.
    fn stop(&self, node: NodeId) -> Option<Node>;

    /// Whether a node's incarnation ended because its metadata exceeded its capacity, and the node has not been stopped
    /// or restarted since.
    fn has_overflowed(&self, _node: NodeId) -> bool {
        false
    }

    /// Takes a lock whose holder sends messages. A runtime that schedules threads itself must run the holder meanwhile.
    fn wait_for_lock<'l>(&self, lock: &'l Mutex<()>) -> MutexGuard<'l, ()> {
        lock.lock()
    }

    /// Visits the lock of each node.
    fn locks(&self, _each: &mut dyn FnMut(&RawLock)) {}

    /// How often a message waited for a busy node. Calls of `visit` are not counted: the threads of a scan wait for
    /// each other, so monitoring would report its own contention.
    fn waits(&self, _node: NodeId) -> u64 {
        0
    }
}
