//! What is known of a cache on servers beside what is known of every cache.

/// What is known of one server, as far as this process knows. Times are in seconds.
#[derive(Clone, Debug, Default, PartialEq)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
pub struct ServerReport {
    /// Its URL, without user and password.
    pub address: String,
    /// Why it is down and what to do about it; empty if it is not.
    pub trouble: String,
    /// What is wrong with how it is set up, in words that say what to do.
    pub advice: Vec<String>,
    /// How long an answer took lately.
    pub round_trip: Option<f64>,
    /// Writes that it missed and that others keep for it; `None` when it is not known how many.
    pub missed: Option<u64>,
    /// The breaker is open: no call asks it, until a thread that tries finds it there again.
    pub breaker_open: bool,
    /// Connections that were made to it: each but the first replaced one that was lost.
    pub connections: u64,
}

/// What this process did for a cache on servers beside its calls.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
pub struct FleetReport {
    /// Reads and writes that asked again: a server gave no answer, or had something newer.
    pub retries: u64,
    /// Keys that were compared on all their owners, to repair what differs.
    pub compared: u64,
    /// Copies that were brought or forgotten by that.
    pub mended: u64,
    /// How much of all keys the repair that is under way in this process has compared, 0 to 1; 1 when there is none.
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
    /// Clears of the cache because dropped entries were needed, or because a clear had failed.
    pub clears: u64,
}
