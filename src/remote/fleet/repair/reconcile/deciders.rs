//! Copies a value to its key's decider before any other server, and only over the record that was read there (rule 13).
//!
//! The value may be a refused decision. X's `add` is on A, a former decider. A repair reads it there, and finds no
//! record on the decider B. B then grants Y's `add`, which has a lower timestamp. A plain copy would replace Y's value.
//!
//! Invariant: no server gets a value that the decider has refused.

use super::Reconciliation;
use crate::backend::Backend;
use crate::fleet::Fleet;
use crate::fleet::batch::{FanOut, ReplicaReply};
use crate::fleet::decisions::mandates::TimeLimit;
use crate::fleet::view::View;
use crate::protocol::request::{PutRequest, Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::ids::NodeId;

impl Reconciliation {
    /// The decider and its copy, if it is to be sent a value.
    fn copy_to_decider(&self, view: &View, now_ms: u64, limit: TimeLimit) -> Option<(NodeId, PutRequest<'static>)> {
        let record = self.record.as_ref().filter(|record| !record.header.is_remove())?;
        let decider = view.coordinator(self.present.iter())?;
        let &(_, held) = self.headers.iter().find(|&&(id, _)| id == decider)?;
        if self.server_ttl_ms(view, now_ms) == Some(0) || !self.wants_copy(decider, held, self.newest?, view) {
            return None;
        }

        let copy = PutRequest {
            seen: held.or(Some(record.header)),
            ..self.copy_to(decider, record, view, now_ms, limit)
        };
        Some((decider, copy))
    }
}

impl<T: Transport> Fleet<T> {
    /// Sends each value to a decider that lacks it. A key whose decider refuses it is left for the next try.
    pub(super) async fn copy_to_deciders(
        &self,
        items: &mut [Reconciliation],
        view: &View,
        limit: TimeLimit,
    ) -> Vec<ReplicaReply> {
        let now_ms = self.now_ms();
        let mut fan_out = FanOut::new(true);
        for (index, item) in items.iter_mut().enumerate() {
            if let Some((decider, copy)) = item.copy_to_decider(view, now_ms, limit) {
                item.sent_first = Some(decider);
                fan_out.add(decider, index, Request::Put(copy));
            }
        }
        if fan_out.is_empty() {
            return Vec::new();
        }

        let replies = self.execute(fan_out).await;
        for reply in &replies {
            if matches!(reply.response, Some(Response::Outdated)) {
                items[reply.index].abandon();
            }
        }
        replies.into_iter().collect()
    }
}
