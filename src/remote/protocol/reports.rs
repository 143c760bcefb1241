//! What a server reports about itself.

use std::sync::Arc;

use super::member::{MemberId, Rank};
use super::record::Header;
use super::slot::Slot;

/// The writes that a member missed, as another server reports them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missed {
    /// The member.
    pub member_id: MemberId,
    /// The number of hints, or `None` if hints were lost.
    pub keys: Option<u64>,
}

/// A fleet member's answer to a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// Its clock, in microseconds since 1970.
    pub time_us: u64,
    /// A hash of its `run_id`. It changes with a restart, after which the data may be older.
    pub run: u64,
    /// The run and member id under which it last completed a resync.
    pub filled: Option<(u64, MemberId)>,
    /// When it completed that resync, in seconds since 1970 by its own clock.
    pub whole_since_s: u64,
    /// The writes that it took and other members missed.
    pub missed: Vec<Missed>,
    /// When it last finished delivering missed writes to each member, in milliseconds since 1970.
    pub caught_up: Vec<(MemberId, u64)>,
    /// Its clear marker.
    pub cleared: Option<Header>,
    /// The rank of its membership record, or zeros if it has none.
    pub topology: Rank,
    /// It can store more without evicting.
    pub has_room: bool,
    /// It can be read without affecting its eviction order.
    pub has_no_touch: bool,
    /// Its memory, unless `INFO` is refused.
    pub memory: Option<Memory>,
}

/// A server's memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Memory {
    /// `used_memory`, in bytes.
    pub bytes_used: u64,
    /// `maxmemory`, in bytes. 0 means no limit.
    pub bytes_max: u64,
    /// `maxmemory-policy`.
    pub policy: String,
}

impl Memory {
    /// Whether at least 5 % is free.
    pub const fn has_room(&self) -> bool {
        self.bytes_max == 0 || self.bytes_used <= self.bytes_max - self.bytes_max / 20
    }
}

/// What a server says about itself in `HELLO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// It is a node of a cluster.
    pub is_cluster: bool,
    /// It is not a replica.
    pub is_primary: bool,
    /// A hash of its `run_id`, or 0 if that is unavailable.
    pub run: u64,
}

/// The progress of deleting the records that a clear invalidated on one server. Any client can continue it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sweep {
    /// The `written_ms` of the clear.
    pub cleared_ms: u64,
    /// The `SCAN` cursor to continue from. 0 when the sweep is complete.
    pub cursor: u64,
    /// Identifies the server process that gave the cursor: each process has its own order of keys. 0 without a cursor.
    pub run: u64,
}

/// The contents of a metadata key that a deployment uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClearState {
    /// The clear marker.
    pub cleared: Option<Header>,
    /// The latest sweep.
    pub sweep: Option<Sweep>,
}

/// A node's answer to `CLUSTER SLOTS`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotReport {
    /// The first slot, the last slot and the primary's address of each range.
    pub ranges: Vec<(Slot, Slot, Arc<str>)>,
    /// The addresses of the replicas.
    pub replicas: Vec<Arc<str>>,
}
