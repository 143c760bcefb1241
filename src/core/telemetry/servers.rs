//! Statistics that only a cache on servers has.

/// One server's state, as this process sees it. Times are in seconds.
#[derive(Clone, Debug, Default, PartialEq)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
pub struct ServerReport {
    /// Its canonical URL, without user and password.
    pub address: String,
    /// Its address for display, with the scheme that the user wrote.
    pub url: String,
    /// Its zone, if it has one.
    pub zone: Option<String>,
    /// Why it is down and what to do about it; empty if it is not.
    pub trouble: String,
    /// Configuration problems, each with what to do about it.
    pub advice: Vec<String>,
    /// The recent round-trip time.
    pub round_trip: Option<f64>,
    /// The hints that other servers keep for it; `None` if the number is unknown.
    pub missed: Option<u64>,
    /// The circuit breaker is open: calls skip the server until a background probe reaches it.
    pub breaker_open: bool,
    /// Connections opened. Each but the first replaced a lost one.
    pub connections: u64,
}

/// This process's retries and repairs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
pub struct FleetReport {
    /// Reads and writes that were retried, because a server did not answer or had a newer version.
    pub retries: u64,
    /// Keys whose replicas were compared for repair.
    pub compared: u64,
    /// Replicas that repair wrote or deleted.
    pub mended: u64,
    /// The completed fraction of this process's repair, 0 to 1. It is 1 if none is running.
    pub progress: f64,
    /// How many more servers of a fleet may fail, whichever they are, while every key keeps a replica that is in sync.
    pub servers_may_fail: Option<u8>,
    /// How many more whole zones may fail, if the fleet has zones.
    pub zones_may_fail: Option<u8>,
    /// The invalidation journal.
    pub journal: JournalReport,
    /// The epochs that have begun.
    pub epochs: EpochCounts,
}

/// How many epochs have begun, for each of [`EpochCause::ALL`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EpochCounts(pub [u64; EpochCause::ALL.len()]);

impl EpochCounts {
    /// Each cause's name and count.
    pub fn by_cause(self) -> impl Iterator<Item = (&'static str, u64)> {
        EpochCause::ALL.map(EpochCause::name).into_iter().zip(self.0)
    }
}

#[cfg(feature = "monitor")]
impl serde::Serialize for EpochCounts {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.by_cause())
    }
}

/// Why a new epoch has made all computed results misses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EpochCause {
    /// A server has restarted without an append-only file.
    Restart,
    /// A server has gone back to older data, such as a restored append-only file.
    Rollback,
    /// A replica has taken over that was not known to be in sync.
    Failover,
    /// A database was replaced, as by `SWAPDB`.
    Swap,
    /// A server may have evicted the metadata key.
    Eviction,
    /// The journal has dropped an invalidation that the servers may lack.
    JournalOverflow,
    /// Another client has begun the epoch, and has logged why.
    OtherClient,
    /// A clear has arrived late, so results may have used the values that it covers.
    LateClear,
}

impl EpochCause {
    /// Every cause, in the order of declaration.
    pub const ALL: [Self; 8] = [
        Self::Restart,
        Self::Rollback,
        Self::Failover,
        Self::Swap,
        Self::Eviction,
        Self::JournalOverflow,
        Self::OtherClient,
        Self::LateClear,
    ];

    /// Its name in statistics, metrics and the log.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Restart => "restart",
            Self::Rollback => "rollback",
            Self::Failover => "failover",
            Self::Swap => "swap",
            Self::Eviction => "eviction",
            Self::JournalOverflow => "journal_overflow",
            Self::OtherClient => "other_client",
            Self::LateClear => "late_clear",
        }
    }

    /// What has happened, for the log.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Restart => "a server has restarted without an append-only file",
            Self::Rollback => "a server has gone back to older data",
            Self::Failover => "a failover promoted a replica that may have been lagging",
            Self::Swap => "the database was replaced",
            Self::Eviction => "a server that evicts keys lacks the cache's metadata key",
            Self::JournalOverflow => "the invalidation journal was full",
            Self::OtherClient => "another client has detected a loss of data",
            Self::LateClear => "a clear() that had failed has reached the servers",
        }
    }
}

/// The size and the counters of this process's invalidation journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
pub struct JournalReport {
    /// Writes and removes that it holds.
    pub entries: u64,
    /// The memory that they take.
    pub bytes: u64,
    /// Keys with an invalidation that the servers may lack.
    pub pending: u64,
    /// Failed invalidations that a retry has delivered.
    pub retries: u64,
    /// Invalidations that were replayed after a restart or a failover.
    pub replays: u64,
    /// Entries that were dropped for room.
    pub overflows: u64,
    /// Clears that had failed, and that a retry has delivered.
    pub clears: u64,
}
