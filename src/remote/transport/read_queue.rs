//! The queue in which reads of large values wait until their replies fit a server's budget. Equal reads that meet in it
//! are sent once. Used by `read_limits.rs`.
//!
//! Threads share a queue, and each event loop has its own: a thread that blocks its loop must not wait for that loop's
//! tasks. Reads of medium size have a queue apart from the large ones, and small reads use none.
//!
//! Invariants: a read joins only one that is still waiting. So its reply is from after the start of every call that gets
//! it, as if each had asked alone. A call that has a turn never waits for another.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Instant;

use super::silence::STALL_MAX;
use crate::protocol::request::Response;
use dcc_core::system::fork::generation;
use dcc_core::system::lock::Mutex;
use dcc_core::system::parker::Parker;
use dcc_resp::wire::{EventLoop, ServerInfo};

/// The most calls that get one reply. Each makes a copy at once, so this bounds the memory of the process.
const READERS_MAX: usize = 16;

/// A read looks for an equal one among this many at the end of the queue.
const SEARCHED_MAX: usize = 64;

/// What a pipeline of reads asks of the queue.
pub(super) struct Demand {
    /// The expected size of its replies.
    pub(super) bytes: usize,
    /// The most bytes in flight. A larger pipeline is sent when it is alone.
    pub(super) budget_bytes: usize,
    pub(super) is_large: bool,
    /// Equal for pipelines with the same requests. `None` if its replies are for its own call only.
    pub(super) identity: Option<Vec<u8>>,
}

/// The responses of a pipeline, for the calls that have joined it.
pub(super) struct SharedReplies {
    pub(super) responses: Vec<Response>,
    pub(super) info: Arc<ServerInfo>,
    pub(super) began: Instant,
}

/// How a wait in the queue has ended.
pub(super) enum Admission {
    Turn(Turn),
    Shared(Arc<SharedReplies>),
    /// The read that it had joined has failed or was cancelled.
    Abandoned,
}

/// The queues of one server in one process.
pub(super) struct ReadQueue {
    generation: u32,
    lanes: Mutex<BTreeMap<LaneId, Lane>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LaneId {
    /// The address of the event loop, or 0 for threads.
    event_loop: usize,
    is_large: bool,
}

struct Lane {
    in_flight_bytes: usize,
    waiting: VecDeque<Arc<QueuedRead>>,
    admitted_at: Instant,
}

struct QueuedRead {
    demand: Demand,
    lane: LaneId,
    state: Mutex<ReadState>,
}

#[derive(Default)]
struct ReadState {
    is_admitted: bool,
    has_ended: bool,
    replies: Option<Arc<SharedReplies>>,
    /// The calls that have joined it.
    followers: usize,
    wakers: Vec<Waker>,
}

/// A place in the queue, and then the right to send. Dropping it admits the next reads.
pub(super) struct Turn {
    queue: Arc<ReadQueue>,
    read: Arc<QueuedRead>,
}

impl LaneId {
    fn of(demand: &Demand) -> Self {
        Self {
            event_loop: EventLoop::current().map_or(0, |event_loop| Arc::as_ptr(&event_loop).addr()),
            is_large: demand.is_large,
        }
    }
}

impl Lane {
    fn new() -> Self {
        Self {
            in_flight_bytes: 0,
            waiting: VecDeque::new(),
            admitted_at: Instant::now(),
        }
    }

    const fn has_room(&self, demand: &Demand) -> bool {
        self.in_flight_bytes == 0 || self.in_flight_bytes + demand.bytes <= demand.budget_bytes
    }

    /// Admits the first read, and returns the wakers of its calls.
    fn admit_first(&mut self) -> Vec<Waker> {
        let Some(read) = self.waiting.pop_front() else {
            return Vec::new();
        };
        self.in_flight_bytes += read.demand.bytes;
        self.admitted_at = Instant::now();

        let mut state = read.state.lock();
        state.is_admitted = true;
        std::mem::take(&mut state.wakers)
    }

    fn admit_while_room(&mut self) -> Vec<Waker> {
        let mut wakers = Vec::new();
        while self.waiting.front().is_some_and(|read| self.has_room(&read.demand)) {
            wakers.append(&mut self.admit_first());
        }
        wakers
    }

    /// Joins a waiting read with the same requests, if there is one.
    fn join(&self, demand: &Demand) -> Option<Arc<QueuedRead>> {
        demand.identity.as_ref()?;
        let mut latest = self.waiting.iter().rev().take(SEARCHED_MAX);
        let read = latest.find(|read| read.demand.identity == demand.identity)?;

        let mut state = read.state.lock();
        if state.followers + 1 == READERS_MAX {
            return None;
        }
        state.followers += 1;
        Some(Arc::clone(read))
    }
}

impl QueuedRead {
    fn poll(&self, is_done: fn(&ReadState) -> bool, waker: impl FnOnce() -> Waker) -> Poll<()> {
        let mut state = self.state.lock();
        if is_done(&state) {
            return Poll::Ready(());
        }
        state.wakers.push(waker());
        Poll::Pending
    }
}

impl ReadQueue {
    pub(super) fn new() -> Self {
        Self {
            generation: generation(),
            lanes: Mutex::default(),
        }
    }

    /// False in a forked child, which must not take its locks.
    #[inline]
    pub(super) fn is_in_this_process(&self) -> bool {
        self.generation == generation()
    }

    /// Takes a turn if that needs no wait. Otherwise it returns the demand.
    pub(super) fn try_enter(self: &Arc<Self>, demand: Demand) -> Result<Turn, Demand> {
        let id = LaneId::of(&demand);
        let mut lanes = self.lanes.lock();
        let lane = lanes.entry(id).or_insert_with(Lane::new);

        if lane.waiting.is_empty() && lane.has_room(&demand) {
            Ok(self.push(id, lane, demand))
        } else {
            Err(demand)
        }
    }

    /// Waits for a turn, or for the replies to an equal read.
    pub(super) async fn enter(self: &Arc<Self>, demand: Demand) -> Admission {
        let id = LaneId::of(&demand);
        let joined = {
            let mut lanes = self.lanes.lock();
            let lane = lanes.entry(id).or_insert_with(Lane::new);
            lane.join(&demand).ok_or_else(|| self.push(id, lane, demand))
        };

        match joined {
            Ok(read) => {
                self.wait(&read, |state| state.has_ended).await;
                let replies = read.state.lock().replies.clone();
                replies.map_or(Admission::Abandoned, Admission::Shared)
            }
            Err(turn) => {
                self.wait(&turn.read, |state| state.is_admitted).await;
                Admission::Turn(turn)
            }
        }
    }

    fn push(self: &Arc<Self>, id: LaneId, lane: &mut Lane, demand: Demand) -> Turn {
        let is_admitted = lane.waiting.is_empty() && lane.has_room(&demand);
        let read = Arc::new(QueuedRead {
            demand,
            lane: id,
            state: Mutex::default(),
        });

        lane.waiting.push_back(Arc::clone(&read));
        if is_admitted {
            lane.admit_first();
        }
        Turn {
            queue: Arc::clone(self),
            read,
        }
    }

    /// A task or greenlet sleeps, and a thread blocks. The reads ahead of it end by their own timeouts.
    async fn wait(&self, read: &QueuedRead, is_done: fn(&ReadState) -> bool) {
        if let Some(event_loop) = EventLoop::current() {
            return poll_fn(|context| read.poll(is_done, || event_loop.waker_for_threads(context.waker()))).await;
        }

        loop {
            let parker = Arc::new(Parker::default());
            if read.poll(is_done, || Arc::clone(&parker).into()).is_ready() {
                return;
            }
            parker.park_timeout(STALL_MAX);
            self.admit_if_stuck(read.lane);
        }
    }

    /// Admits one read beyond the budget if none was admitted for long. The thread that has the turn may be blocked, as
    /// in a log handler that uses the cache.
    fn admit_if_stuck(&self, id: LaneId) {
        let mut lanes = self.lanes.lock();
        let stuck = lanes
            .get_mut(&id)
            .filter(|lane| lane.admitted_at.elapsed() >= STALL_MAX);
        let wakers = stuck.map(Lane::admit_first).unwrap_or_default();
        drop(lanes);

        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Turn {
    /// Ends the turn, and gives these replies to the calls that have joined it.
    pub(super) fn share(self, replies: impl FnOnce() -> Option<SharedReplies>) {
        if self.queue.is_in_this_process() && self.read.state.lock().followers > 0 {
            let replies = replies().map(Arc::new);
            self.read.state.lock().replies = replies;
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if !self.queue.is_in_this_process() {
            return;
        }

        let mut lanes = self.queue.lanes.lock();
        let mut state = self.read.state.lock();
        state.has_ended = true;
        let was_admitted = state.is_admitted;
        let mut wakers = std::mem::take(&mut state.wakers);
        drop(state);

        if let Some(lane) = lanes.get_mut(&self.read.lane) {
            if was_admitted {
                lane.in_flight_bytes -= self.read.demand.bytes;
            } else if let Some(position) = lane.waiting.iter().position(|read| Arc::ptr_eq(read, &self.read)) {
                lane.waiting.remove(position);
            }

            wakers.append(&mut lane.admit_while_room());
            if lane.in_flight_bytes == 0 {
                lanes.remove(&self.read.lane);
            }
        }
        drop(lanes);

        wakers.into_iter().for_each(Waker::wake);
    }
}
