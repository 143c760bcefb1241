//! Statistics that only a cache on servers has.

/// One server's state, as this process sees it. Times are in seconds.
#[derive(Clone, Debug, Default, PartialEq)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
pub struct ServerReport {
    /// Its URL, without user and password.
    pub address: String,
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
    /// The invalidation journal.
    pub journal: JournalReport,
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
