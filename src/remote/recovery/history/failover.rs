//! What a promoted server has of its old primary's writes, judged by the replication offsets of earlier heartbeats.

use super::server::{ReplicationPosition, ServerHistory};
use super::{HistoryState, TOLERATED_US};
use crate::protocol::durability::Promotion;

impl HistoryState {
    /// The heartbeats that found this replication id, in no particular order.
    pub(super) fn positions(&self, id: u64) -> impl Iterator<Item = &ReplicationPosition> {
        self.known
            .values()
            .flat_map(|known| &known.positions)
            .filter(move |position| position.id == id)
    }

    /// The time of the last heartbeat up to which a promoted server has all writes of its old primary. The flag is true
    /// if that was this client's last heartbeat to the old primary.
    pub(super) fn inherited_until_us(&self, promotion: Promotion) -> Option<(u64, bool)> {
        let last_inherited = |known: &ServerHistory| {
            let position = known.positions.iter().rfind(|position| {
                position.id == promotion.primary_id && position.offset < promotion.first_missing_offset
            })?;
            Some((position.sent_us, position.sent_us == known.last.sent_us))
        };
        self.known.values().filter_map(last_inherited).max()
    }

    /// Whether running processes can replay all that a failover has lost. That holds if the promoted server lagged by
    /// at most `TOLERATED_US`, and no process ended in that time: it would have advanced the watermark. `None` if this
    /// client never saw the old primary.
    pub(super) fn was_in_sync(&self, promotion: Promotion) -> Option<bool> {
        let last = self
            .positions(promotion.primary_id)
            .max_by_key(|position| position.sent_us)?;
        let inherited = self
            .positions(promotion.primary_id)
            .filter(|position| position.offset < promotion.first_missing_offset)
            .max_by_key(|position| position.sent_us);
        Some(inherited.is_some_and(|position| {
            last.sent_us - position.sent_us <= TOLERATED_US && position.watermark == last.watermark
        }))
    }

    /// The time of the last heartbeat that was certainly before the promotion. The replay starts there.
    ///
    /// Suppose that B replaces A. A then refuses writes, so its offset stops, and a heartbeat that finds this final
    /// offset may be from after the promotion. A retry in that time may find nothing to remove on A, while B has a
    /// stale record. To replay that retry too, only heartbeats with a lower offset count.
    pub(super) fn before_promotion_us(&self, promotion: Promotion) -> Option<u64> {
        self.positions(promotion.primary_id)
            .filter(|position| position.offset + 1 < promotion.first_missing_offset)
            .map(|position| position.sent_us)
            .max()
    }
}
