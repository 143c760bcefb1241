//! The simulated invalidation connections of clients: their state and their messages.

use std::collections::BTreeMap;

/// A client and a server.
pub type Pair = (usize, usize);

/// The interval between pings on an invalidation connection.
pub const PAUSE_US: u64 = 250_000;

/// A connection that is silent for this long counts as lost.
pub(super) const PATIENCE_US: u64 = 1_000_000;

/// A message on an invalidation connection.
#[derive(Clone, Debug)]
pub enum Said {
    /// Tracking has started.
    Tracked,
    /// These keys changed; `None` means all keys.
    Changed(Option<Vec<Vec<u8>>>),
    /// The reply to the ping sent at this time, by the client's clock.
    Pong(u64),
}

/// One invalidation connection.
#[derive(Clone, Debug)]
pub(super) struct Hearing {
    /// The connection's number, and the run id of its server.
    pub(super) number: u64,
    pub(super) run: u64,
    /// The arrival time of the last message, which keeps messages in order.
    pub(super) last_us: u64,
    /// A network partition broke it, so nothing more arrives.
    pub(super) is_silent: bool,
    /// All invalidations before this time, by the client's clock, have arrived; 0 before the first pong.
    pub(super) heard_us: u64,
    /// When the last message arrived.
    pub(super) came_us: u64,
}

/// All invalidation connections.
#[derive(Debug, Default)]
pub struct Hearings {
    pub(super) of: BTreeMap<Pair, Hearing>,
    pub(super) last: u64,
}
