//! The result of `explain`: a key's state on each replica, and what a read would return. Nodes and servers share these
//! types.

#[cfg(feature = "monitor")]
use serde::Serialize;

use crate::store::Found;
use crate::store::clears::{ClearRejections, may_be_late};
use crate::telemetry::counters::Miss;
use dcc_model::ids::{NodeId, PartitionId};
use dcc_model::key::Key;
use dcc_model::version::Timestamp;

/// The reason for the miss of a value whose tag or other dependency was invalidated.
pub const INVALIDATED: &str = "invalidated";

/// What a read of a key would return, and why.
#[derive(Clone, Debug, PartialEq)]
pub struct Explanation {
    /// The slice of the hash space that the key is in.
    pub partition: PartitionId,
    /// The owners in read order, then previous owners that serve the key until rebalancing ends, then its home nodes
    /// that are down.
    pub owners: Vec<OwnerReport>,
    /// What a read returns now.
    pub answer: Found,
    /// The name of the reason for a miss; `quorum` if the read fails, and `None` for a hit.
    pub reason: Option<&'static str>,
    /// The result and its reason, as a sentence.
    pub sentence: String,
    /// The key's state in this process's near cache, and whether that may be served, as text; `None` without a near
    /// cache.
    pub near: Option<String>,
}

impl Explanation {
    /// Names the last clear as the cause of a miss, if it is or may be that.
    #[must_use]
    pub fn after_clear(
        mut self,
        key: Key<'_>,
        cleared: Option<Timestamp>,
        rejections: &ClearRejections,
        now_us: u64,
    ) -> Self {
        let has_no_record = self.reason == Some(Miss::NeverSeen.name());
        let Some(cleared) = cleared else { return self };

        // A rejected put leaves a drop with its own timestamp.
        let is_earlier = |owner: &OwnerReport| owner.timestamp <= Some(cleared.get());
        let may_be_drop = self.reason == Some(Miss::Removed.name()) && self.owners.iter().all(is_earlier);
        if (has_no_record || may_be_drop) && rejections.contains(key, cleared) {
            self.reason = Some("cleared");
            self.sentence =
                "a get misses: its write was rejected, because the timestamp was from before the last clear".to_owned();
        } else if has_no_record && may_be_late(cleared, || now_us) {
            // Only the process that made a write knows that it was rejected.
            self.sentence += ". A recent clear may also have removed it, or rejected its timestamp";
        }
        self
    }
}

/// A key's state on one owner. Times are in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[cfg_attr(feature = "monitor", derive(Serialize))]
pub struct OwnerReport {
    /// The owner.
    pub node: NodeId,
    /// The owner's state.
    pub state: &'static str,
    /// Whether it is in sync; `None` if it does not answer.
    pub synced: Option<bool>,
    /// The kind of entry that it has, in a word or two.
    pub knows: &'static str,
    /// The entry's timestamp.
    pub timestamp: Option<u64>,
    /// The stored size of its value in bytes, if it has one.
    pub value_bytes: Option<usize>,
    /// The size of the whole entry in bytes.
    pub bytes: Option<usize>,
    /// The time since the write. Only known if the timestamp is from the cache's own clock.
    pub age: Option<f64>,
    /// The remaining TTL; `None` without an expiry.
    pub ttl: Option<f64>,
    /// How long ago its value was last used there. In-process nodes may overstate it by a fifteenth.
    pub idle: Option<f64>,
    /// How many entries were used there after this one.
    pub used_since: Option<u32>,
}
