//! What a server reports about its replication and its snapshots. From these a client learns that a server may have
//! lost writes, and how far back: see `recovery/history/`.

/// The point at which a promoted server took over from its old primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Promotion {
    /// `master_replid2`: the replication id of the old primary.
    pub primary_id: u64,
    /// `second_repl_offset`: the first offset of that primary that this server lacks.
    pub first_missing_offset: u64,
}

/// `INFO replication`. Replication ids are hashed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Replication {
    /// `master_replid`.
    pub id: u64,
    /// `master_repl_offset`.
    pub offset: u64,
    /// How many replicas are online.
    pub replicas: u64,
    /// The offset that all of them have reported, as they do once a second.
    pub replicated_offset: Option<u64>,
    /// Where it took over from another primary, if it has.
    pub promoted_from: Option<Promotion>,
    /// The server process loaded no data when it started.
    pub started_empty: bool,
    /// The server process started after this time of this process. 0 if that is unknown.
    pub started_us: u64,
    /// `promoted_from` is from its own snapshot: it has restarted, and was no replica.
    pub is_reloaded: bool,
}

/// `INFO persistence`: what a restart would bring back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// The data as of this time, in seconds since 1970 by the server's clock.
    Snapshot(u64),
    /// Everything but the last seconds.
    AppendOnly {
        /// The server has written the file anew since it started, as it does when the file is turned on. So it may have
        /// loaded a snapshot instead.
        is_rewritten: bool,
    },
}

/// The `epoch` field of a metadata key, as the text `history_id:began_us`. See `recovery/epoch.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredEpoch {
    /// The server's history for which a client has last decided.
    pub history_id: u64,
    /// When the epoch began, in microseconds since 1970.
    pub began_us: u64,
}

/// The fields of a metadata key that tell a client about losses. A missing number is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EpochReport {
    /// The field `epoch`.
    pub stored: Option<StoredEpoch>,
    /// The field `watermark`, a counter that only grows. A process advances it when it ends, and so do the heartbeats
    /// to a server that reports nothing about its history.
    pub watermark: u64,
    /// The field `quarantine`: the server time at which a client last stored the epoch during a quarantine.
    pub quarantined_us: u64,
    /// The server's id of the connection, or 0. Ids only grow until the server restarts.
    pub connection_id: u64,
    /// The [`CHECKPOINT_FIELDS`].
    pub checkpoints: [u64; CHECKPOINT_FIELDS.len()],
}

/// The fields of a metadata key that hold the latest checkpoints, as decimal numbers. See `recovery/checkpoints.rs`.
pub const CHECKPOINT_FIELDS: [&str; 4] = ["checkpoint0", "checkpoint1", "checkpoint2", "checkpoint3"];

/// A mark in the sequence of a server's writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Checkpoint {
    /// Unique, and higher than those that its client had read.
    pub number: u64,
    /// An index into [`CHECKPOINT_FIELDS`].
    pub field: usize,
}

impl EpochReport {
    /// Oldest first.
    pub(crate) fn sorted_checkpoints(&self) -> [Checkpoint; CHECKPOINT_FIELDS.len()] {
        let mut sorted = std::array::from_fn(|field| Checkpoint {
            number: self.checkpoints[field],
            field,
        });
        sorted.sort_unstable();
        sorted
    }

    pub(crate) fn latest_checkpoint(&self) -> Checkpoint {
        let [.., latest] = self.sorted_checkpoints();
        latest
    }

    /// Whether the key lacks a write that it had in the report `before`.
    pub(crate) fn is_behind(&self, before: &Self) -> bool {
        // A concurrent client may have replaced the latest checkpoint with a lower one, but not with one this low.
        let [.., previous, latest] = before.sorted_checkpoints();
        let lacks_checkpoint = latest.number > previous.number && self.checkpoints[latest.field] <= previous.number;
        lacks_checkpoint || self.watermark < before.watermark
    }
}

impl StoredEpoch {
    /// Parses the stored text.
    pub fn parse(text: &str) -> Option<Self> {
        let (history_id, began_us) = text.split_once(':')?;
        Some(Self {
            history_id: history_id.parse().ok()?,
            began_us: began_us.parse().ok()?,
        })
    }

    /// Converts between the id of a history and the id that this database stores for it. They differ, so that `SWAPDB`
    /// shows.
    #[must_use]
    pub(crate) fn in_database(self, database: u32) -> Self {
        Self {
            history_id: self.history_id ^ u64::from(database),
            ..self
        }
    }

    /// The stored text.
    pub fn text(self) -> String {
        format!("{}:{}", self.history_id, self.began_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_of_format_1_is_read_and_written() {
        let epoch = StoredEpoch {
            history_id: u64::MAX,
            began_us: 1_800_000_000_000_000,
        };
        assert_eq!(epoch.text(), "18446744073709551615:1800000000000000");
        assert_eq!(
            [epoch.text().as_str(), "7", "a:b"].map(StoredEpoch::parse),
            [Some(epoch), None, None]
        );
    }
}
