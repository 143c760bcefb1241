//! What a server reports about itself.

use std::sync::Arc;

use super::member::{MemberId, Rank};
use super::record::Header;
use super::slot::Slot;
use dcc_model::hash::{digest, point};

/// The writes that a member missed, as another server reports them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissedWrites {
    /// The member.
    pub member_id: MemberId,
    /// The number of hints, or `None` if hints were lost.
    pub keys: Option<u64>,
}

/// What a server knows about another member's missed writes, without the cost of a heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// It has hints for the member, or has lost them.
    pub has_missed: bool,
    /// When the member last caught up or was passed over, or 0.
    pub caught_up_ms: u64,
}

/// A fleet member's answer to a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// Its clock, in microseconds since 1970.
    pub time_us: u64,
    /// A hash of its `run_id`. It changes with a restart, after which the data may be older.
    pub run: u64,
    /// The run and member id under which it last completed a resync.
    pub synced_as: Option<(u64, MemberId)>,
    /// When it completed that resync, in seconds since 1970 by its own clock.
    pub synced_since_s: u64,
    /// The writes that it took and other members missed.
    pub missed: Vec<MissedWrites>,
    /// When it last finished delivering missed writes to each member, in milliseconds since 1970.
    pub caught_up: Vec<(MemberId, u64)>,
    /// Its clear record.
    pub cleared: Option<Header>,
    /// The rank of its membership record, or zeros if it has none.
    pub topology: Rank,
    /// The rank of the copy of that record in its metadata key, or zeros if it has none.
    pub topology_copy: Rank,
    /// It can store more without evicting.
    pub has_room: bool,
    /// It can be read without affecting its eviction order.
    pub has_no_touch: bool,
    /// Its memory, unless `INFO` is refused.
    pub memory: Option<Memory>,
}

impl Heartbeat {
    /// The member id under which the server has completed a resync in its current run.
    pub(crate) fn synced_member_id(&self) -> Option<MemberId> {
        let (run, member_id) = self.synced_as?;
        (run == self.run).then_some(member_id)
    }

    /// Whether it has evicted its membership record, so that the copy counts. A restored backup is not in sync, and its
    /// record may have been deleted on purpose.
    pub(crate) fn has_evicted_topology(&self) -> bool {
        self.topology == Rank::default() && self.synced_member_id().is_some()
    }

    /// The rank of the membership record that it holds or has evicted.
    pub(crate) fn known_topology(&self) -> Rank {
        if self.has_evicted_topology() {
            self.topology_copy
        } else {
            self.topology
        }
    }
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
    /// The clear record.
    pub cleared: Option<Header>,
    /// The latest sweep.
    pub sweep: Option<Sweep>,
    /// The metadata key is from a release before 0.4.0, which kept its sweep in another field.
    pub has_legacy_clients: bool,
}

/// A hash of a cluster node's id, which stays the same when the node restarts or gets another address.
pub type NodeName = u64;

/// A cluster node, as a slot map names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterNode {
    /// Its identity.
    pub name: NodeName,
    /// The address that is announced for it.
    pub address: Arc<str>,
}

impl From<&str> for ClusterNode {
    /// A node without an id, which is known only by its address.
    fn from(address: &str) -> Self {
        Self {
            name: digest(address.as_bytes()),
            address: address.into(),
        }
    }
}

/// A node's answer to `CLUSTER SLOTS`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotReport {
    /// The first slot, the last slot and the primary of each range.
    pub ranges: Vec<(Slot, Slot, ClusterNode)>,
    /// Each replica, after the name of its primary.
    pub replicas: Vec<(NodeName, ClusterNode)>,
}

impl SlotReport {
    /// The names of its primaries and replicas. A name may appear several times.
    pub fn names(&self) -> impl Iterator<Item = NodeName> {
        let primaries = self.ranges.iter().map(|(_, _, primary)| primary.name);
        let replicas = self.replicas.iter().map(|(_, replica)| replica.name);
        primaries.chain(replicas)
    }
}

/// A node's answer to `CLUSTER INFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterInfo {
    /// `cluster_state` is `ok`. Otherwise the node refuses writes, and usually reads.
    pub is_ok: bool,
    /// `cluster_current_epoch`, which grows with each failover.
    pub config_epoch: u64,
    /// How many primaries have slots.
    pub shards: u64,
    /// How many nodes it knows.
    pub nodes: u64,
    /// How many slots have an owner.
    pub slots: u64,
}

impl ClusterInfo {
    /// Changes with a failover, and when a node or a shard is added or removed.
    pub fn digest(&self) -> u64 {
        point(&[self.config_epoch, self.shards, self.nodes, self.slots])
    }
}
