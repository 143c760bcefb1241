//! A delete that an update has overtaken: an increment or a compare-and-swap.
//!
//! A delete that loses to a put may as well have come just before it. That does not hold for an update, which continues
//! the value that was to be deleted. So the coordinator, which decides all updates, removes whatever it holds. The other
//! owners then get its tombstone.
//!
//! Invariant: a delete that the coordinator has accepted is not repeated. It could release the next holder's lock.

use super::{PendingWrite, Stage};
use crate::backend::{WriteKind, WriteOptions};
use crate::fleet::view::View;
use crate::protocol::record::Header;
use dcc_core::model::write::Condition;
use dcc_core::values::counter::may_be_sum;

impl PendingWrite<'_> {
    /// Whether this is a remove without a condition or a user's timestamp.
    pub(super) fn is_delete(&self) -> bool {
        self.write.value.is_none() && self.write.by_clock && self.write.only == Condition::Always
    }

    /// Whether this is a delete that has lost on the coordinator to an update of an earlier value.
    pub(super) fn has_lost_to_update(&self, view: &View, options: &WriteOptions) -> bool {
        let is_first_try = options.kind == WriteKind::Plain && self.stage == Stage::Replicate && !self.removes_current;
        // An update keeps the write time of the value before it.
        let is_sum = |newer: Header| may_be_sum(newer.version) && newer.written_ms <= self.written_ms;
        let is_update = |newer: Header| is_sum(newer) || !newer.is_remove() && newer.written_ms < self.written_ms;
        let is_over = self.result.is_some() || self.is_cancelled;
        if !self.is_delete() || !is_first_try || is_over || !self.newer.is_some_and(is_update) {
            return false;
        }

        let coordinator = view.coordinator(view.present_owners(self.write.key.hash()));
        coordinator.is_some_and(|id| !self.accepted.contains(id) && !self.missed.contains(id))
    }

    /// Sends the delete again, first to the coordinator.
    pub(super) fn remove_on_coordinator(&mut self) {
        self.begin_again();
        self.stage = Stage::Decide;
        self.removes_current = true;
        self.may_stand_in = false;
        self.newer = None;
    }

    /// Whether the coordinator is to remove whatever it holds in this round.
    pub(super) fn is_removing_current(&self) -> bool {
        self.removes_current && self.stage == Stage::Decide
    }

    /// Whether one owner has approved the write. A newer version on another owner was written after that.
    pub(super) fn is_decided(&self) -> bool {
        (self.write.only.is_conditional() || self.removes_current) && self.stage != Stage::Decide
    }
}
