//! Statistics of the near cache, which keeps entries from the servers in the process.

/// The bucket bounds of the staleness histogram, in milliseconds. The first bucket is for hits that were not stale.
pub const STALE_BOUNDS_MS: [u64; 9] = [0, 1, 5, 20, 100, 500, 1_000, 2_000, 10_000];

/// The near cache's size and counters.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
pub struct NearReport {
    /// Reads that found a value, without asking a server.
    pub hits: u64,
    /// Reads that found a cached miss.
    pub misses: u64,
    /// Values that were invalidated by a write.
    pub invalidated: u64,
    /// Invalidation messages that were received. One with many keys counts once for each 32.
    pub pushes: u64,
    /// Flushes, because an invalidation connection was opened or lost, the scope changed, or a server missed writes.
    pub emptied: u64,
    /// Values that it holds.
    pub keys: u64,
    /// Bytes used.
    pub bytes_used: u64,
    /// The capacity in bytes.
    pub bytes_max: u64,
    /// It may serve hits now.
    pub trusted: bool,
    /// It receives all invalidations. Otherwise values expire after half of `staleness`.
    pub hears_all: bool,
    /// The measured staleness of its hits.
    #[cfg_attr(feature = "monitor", serde(skip))]
    pub staleness: Staleness,
}

/// The decision of a near cache to drop some or all keys, whose invalidations cost more than their hits saved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
pub struct ScopeReport {
    /// The key prefixes that are still cached. Random tokens are masked.
    pub prefixes: Vec<String>,
    /// The reads that needed no server, in the window that led to the decision.
    pub hits: u64,
    /// The invalidation messages in that window.
    pub pushes: u64,
    /// The length of that window.
    pub window_ms: u64,
    /// The key prefix with more than half of those messages, or an empty string.
    pub most_pushed: String,
    /// All keys are tried again within this time.
    pub retry_ms: u64,
}

impl ScopeReport {
    /// What was decided and why, in two sentences.
    pub fn reason(&self) -> String {
        let Self {
            prefixes,
            hits,
            pushes,
            window_ms,
            most_pushed,
            retry_ms,
        } = self;

        let decision = match prefixes.is_empty() {
            true => "is paused".to_owned(),
            false => format!("keeps only keys that start with \"{}\"", prefixes.join("\", \"")),
        };
        let top_prefix = if most_pushed.is_empty() {
            String::new()
        } else {
            format!(", mostly for \"{most_pushed}\"")
        };

        format!(
            "The near cache {decision}: in {:.1} s it had {hits} hits and received {pushes} invalidations{top_prefix}. \
             It tries all keys again within {} s.",
            *window_ms as f64 / 1e3,
            retry_ms.div_ceil(1000)
        )
    }
}

/// Measured staleness: one hit in 256 is compared with the key's replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
pub struct Staleness {
    /// Hits that were compared.
    pub compared: u64,
    /// Compared hits that were older than the newest write.
    pub stale: u64,
    /// The maximum, in seconds.
    pub max: f64,
    /// The 99.5th percentile, in seconds.
    pub p995: f64,
    /// The sum, in seconds.
    #[cfg_attr(feature = "monitor", serde(skip))]
    pub sum: f64,
    /// The count for each bucket of [`STALE_BOUNDS_MS`]. Hits above the last bound are in no bucket.
    #[cfg_attr(feature = "monitor", serde(skip))]
    pub counts: [u64; STALE_BOUNDS_MS.len()],
}
