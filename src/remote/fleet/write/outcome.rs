//! What a replicated write reports once its rounds have ended.

use super::{PendingWrite, Stage};
use crate::backend::{WriteOptions, WriteOutcome, writes};
use crate::fleet::generation_keys::Acceptance;
use dcc_core::model::error::Error;
use dcc_core::model::ids::NodeId;

impl PendingWrite<'_> {
    pub(super) fn reject(&mut self, was_live: bool) {
        self.result = Some(Ok(WriteOutcome::rejected(self.write.version, was_live)));
    }

    pub(super) fn is_acknowledged(&self) -> bool {
        matches!(self.result, Some(Ok(outcome)) if outcome.newest)
    }

    /// Whether this is a fill that has replaced a value, whose invalidation only an unreachable owner may have.
    pub(super) fn may_hide_invalidation(&self) -> bool {
        self.fence.is_some() && !self.missed.is_empty() && self.acknowledged().was_live
    }

    pub(super) fn acceptance(&self) -> Acceptance {
        if self.accepted.is_empty() {
            Acceptance::Rejected
        } else if self.stage == Stage::StandIn {
            Acceptance::OnStandIn
        } else {
            Acceptance::Accepted { replaced: self.before }
        }
    }

    pub(super) fn acknowledged(&self) -> WriteOutcome {
        let was_live = self.before.is_some_and(|before| !before.is_miss_at(self.now_ms));
        let was_numbered = self.before.is_some_and(|before| before.has_version_number());
        WriteOutcome {
            version: self.write.version,
            newest: true,
            was_live: was_live || self.was_live_on_coordinator,
            was_numbered,
            reached: self.accepted.len() as u8,
            is_on_stand_in: self.stage == Stage::StandIn,
        }
    }

    pub(super) fn rejection_error(&self, options: &WriteOptions, ahead: Option<NodeId>) -> Error {
        if let Some(rejection) = &self.rejection {
            return rejection.clone();
        }

        match ahead {
            Some(server) if !self.may_be_applied => writes::clock_behind(server),
            _ if self.may_be_applied => {
                let required = options.quorum.and_then(|quorum| quorum.required(1)).unwrap_or(1);
                Error::Quorum {
                    required: required.into(),
                    reached: 0,
                }
            }
            _ => Error::NoLiveNode,
        }
    }
}
