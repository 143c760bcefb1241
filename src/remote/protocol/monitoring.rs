//! The requests of monitoring. No call depends on them, so a server may refuse any.

/// The summaries of all processes for this much time share one hash, which expires after the following period.
pub const PERIOD_MS: u64 = 120_000;

/// The number of a period: the servers' time divided by [`PERIOD_MS`].
pub type Period = u64;

/// A command whose reply is returned as a flat list of strings. A number is written in decimal.
#[derive(Clone, Debug)]
pub enum Monitoring {
    /// Stores the summary of a process.
    Publish(Period, u64, Vec<u8>),
    /// Sets the TTL of a period's summaries, in milliseconds.
    Expire(Period, u64),
    /// Whether a process has a summary. It counts as a use, which protects the summaries from eviction.
    HasSummary(Period, u64),
    /// The next cursor, then process ids and their summaries in turn.
    Summaries(Period, u64),
    /// The next cursor, then the names of metadata keys under any prefix.
    MetadataKeys(u64),
    /// The number of keys in the database, of any program.
    DatabaseSize,
    /// The name of one of those keys. Does not count as a use.
    RandomKey,
    /// A section of `INFO`.
    Info(&'static str),
    /// The size of a key's record.
    RecordBytes(Vec<u8>),
    /// The seconds since a key's last use. Does not count as a use.
    IdleSeconds(Vec<u8>),
}

impl Monitoring {
    /// Whether it changes something on the server.
    pub const fn is_write(&self) -> bool {
        matches!(self, Self::Publish(..) | Self::Expire(..))
    }
}
