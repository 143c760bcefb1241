//! The faults of a deployment.

/// A primary stops answering.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outage {
    pub(super) shard: usize,
    pub(super) for_us: u64,
    /// Its replica is promoted after this time, if at all.
    pub(super) failover_us: Option<u64>,
    /// All nodes of a cluster answer `CLUSTERDOWN` until the shard has a primary again.
    pub(super) stops_cluster: bool,
}

/// A fault, or a later step of one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// Moves a slot range to the shard `target`, key by key.
    Migrate {
        range: usize,
        target: usize,
        for_us: u64,
    },
    /// Promotes a shard's replica. The old primary's connections stay open.
    Failover(usize),
    /// The primary refuses connections, and later restarts with its data, or from its snapshot if it has one.
    Crash(Outage),
    /// The primary is suspended, and later answers what it was sent meanwhile.
    Freeze(Outage),
    /// Drops the messages between a client and a shard's current primary.
    Partition {
        client: usize,
        shard: usize,
        for_us: u64,
    },
    /// A Sentinel is unreachable for all clients.
    PartitionSentinel {
        sentinel: usize,
        for_us: u64,
    },
    Slow {
        shard: usize,
        by_us: u64,
        for_us: u64,
    },
    FreezeClient {
        client: usize,
        for_us: u64,
    },
    /// A client is killed, and another starts.
    RestartClient(usize),
    /// A client ends normally, and another starts.
    ExitClient(usize),
    /// A client has run for so long that its journal drops what it has now.
    AgeClient(usize),
    /// A shard's replica receives no more writes, so the next failover loses them.
    Lag(usize),
    /// A shard's primary writes a snapshot.
    Save(usize),
    /// Every primary evicts a few keys of any kind.
    Evict,
    /// A cluster's primary crashes, and a node of another cluster takes its address. It restarts at a new one.
    ReuseAddress(Outage),
    /// All Sentinels are pointed at a shard's replica, which is promoted if `promotes`, and their epochs return to 0.
    ResetSentinels {
        promotes: bool,
    },
    /// A Sentinel names the primary of its first configuration, or a dead address, with this epoch.
    OutdateSentinel {
        sentinel: usize,
        names_dead: bool,
        epoch: u64,
    },

    MoveKey {
        range: usize,
    },
    EndMigration {
        range: usize,
    },
    RestartNode(usize),
    /// A node learns the current configuration.
    Gossip(usize),
    /// The address of a single server starts to lead to the current primary.
    MoveEndpoint,
}

impl Fault {
    /// How long it lasts without its later steps. `None` if it only prepares another fault.
    pub(super) const fn duration_us(self) -> Option<u64> {
        match self {
            Self::Lag(_) | Self::Save(_) | Self::AgeClient(_) => None,
            Self::Freeze(Outage { for_us, .. })
            | Self::Partition { for_us, .. }
            | Self::PartitionSentinel { for_us, .. }
            | Self::Slow { for_us, .. }
            | Self::FreezeClient { for_us, .. } => Some(for_us),
            _ => Some(0),
        }
    }
}
