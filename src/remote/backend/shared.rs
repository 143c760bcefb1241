//! The per-client state that does not depend on the backend: settings, clock, counters and the near cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;

use super::clock::Clock;
use super::counts::Counts;
use crate::model::config::Quorum;
use crate::model::error::Error;
use crate::model::hybrid_clock::ManualClock;
use crate::near::{self, Near};
use crate::system::lock::Mutex;

/// The settings that each client chooses for itself.
#[derive(Clone, Debug)]
pub struct Settings {
    /// How many replicas must have a write before it is acknowledged.
    pub write_quorum: Quorum,
    /// How many replicas must answer a read.
    pub read_quorum: Quorum,
    /// The client stores no metadata and repairs nothing. For inspection commands.
    pub read_only: bool,
    /// Replaces the servers' time for TTLs, in tests. The servers still delete expired keys by their own clocks.
    pub clock: Option<ManualClock>,
    /// The near cache's settings. `None` disables it.
    pub near: Option<near::Settings>,
}

impl Default for Settings {
    fn default() -> Self {
        Self { write_quorum: Quorum::One, read_quorum: Quorum::One, read_only: false, clock: None, near: None }
    }
}

/// State shared by a client and its backend.
pub struct Shared {
    /// The client's settings.
    pub settings: Settings,
    /// Counters of retries and repairs.
    pub counts: Counts,
    /// The near cache, if it is enabled.
    pub near: Option<Arc<Near>>,
    pub(in crate::remote) clock: Clock,
    is_closed: AtomicBool,
    /// Wakes the background thread. Dropping it stops the thread.
    pub(in crate::remote) background: Mutex<Option<Sender<()>>>,
    wants_heartbeat: AtomicBool,
}

impl Shared {
    /// The state of a new client.
    pub fn new(settings: Settings) -> Arc<Self> {
        Arc::new(Self {
            counts: Counts::default(),
            near: settings.near.map(|near| Arc::new(Near::new(near))),
            clock: Clock::new(settings.clock.clone()),
            is_closed: AtomicBool::new(false),
            background: Mutex::new(None),
            wants_heartbeat: AtomicBool::new(false),
            settings,
        })
    }

    /// Invalidates the whole near cache.
    pub fn flush_near(&self) {
        self.near.as_ref().inspect(|near| near.invalidate_all());
    }

    /// Asks the background thread for an early heartbeat, after a redirect or a failure. Does not wait for it.
    pub fn request_heartbeat(&self) {
        if !self.wants_heartbeat.swap(true, Ordering::Relaxed) {
            self.background.lock().as_ref().inspect(|background| _ = background.send(()));
        }
    }

    /// Whether an early heartbeat was requested since the last call.
    pub fn take_heartbeat_request(&self) -> bool {
        self.wants_heartbeat.swap(false, Ordering::Relaxed)
    }

    /// Makes every later call fail with [`Error::Closed`]. The servers keep their data.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Whether the client was closed.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Checks that the client is open.
    ///
    /// # Errors
    /// [`Error::Closed`].
    #[inline]
    pub fn check_open(&self) -> Result<(), Error> {
        if self.is_closed() { Err(Error::Closed) } else { Ok(()) }
    }
}
