//! What a server reports about its replication and its snapshots. From these a client learns that a server may have lost
//! writes, and how far back: see `backend/history.rs`.

/// `INFO replication`. Replication ids are hashed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Replication {
    /// `master_replid`.
    pub id: u64,
    /// `master_repl_offset`.
    pub offset: u64,
    /// `master_replid2` and `second_repl_offset`: the primary that this server took over from, and the first offset of that
    /// primary that it lacks.
    pub promoted_from: Option<(u64, u64)>,
    /// The server process loaded no data when it started.
    pub started_empty: bool,
}

/// `INFO persistence`: what a restart would bring back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// The data as of this time, in seconds since 1970 by the server's clock.
    Snapshot(u64),
    /// Everything but the last seconds.
    AppendOnly,
}
