//! Increments (rule 22): the replica that decides adds to the counter, and the others get the sum.
//!
//! Invariant: an increment is sent again only after it was refused, or its sum was taken back.

use std::sync::Arc;

use super::Fleet;
use super::batch::FanOut;
use super::write::Sum;
use crate::backend::writes::{self, RETRIES_MAX};
use crate::backend::{Backend, PendingDependents};
use crate::protocol::edit::Edited;
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::model::config::Quorum;
use dcc_core::model::error::Error;
use dcc_core::model::write::Write;

impl<T: Transport> Fleet<T> {
    /// Adds the number in `counter` to the key's counter. Creates none, since the replica that decides may have evicted a
    /// counter that others have. `None` if no replica can be trusted to add it; nothing has changed then.
    pub(super) async fn add_to_counter(
        &self,
        counter: &Write<'_>,
        verified: Option<(Header, i64)>,
        quorum: Option<Quorum>,
        dependents: &mut PendingDependents,
    ) -> Result<Option<Edited>, Error> {
        let mut counter = *counter;
        let hash = counter.key.hash();

        for tries in 0..RETRIES_MAX {
            let view = self.view_for_decisions().await;
            let Some(mandate) = view.mandate_for(hash) else { break };
            let decider = mandate.source_id();
            if view.state(decider) != State::Live {
                break;
            }
            if tries > 0 {
                counter.version.timestamp = self.next_timestamp();
            }

            let limited = view.limited(
                mandate.clone(),
                decider,
                self.decision_limit().map(|limit| limit.after(tries)),
            );
            let increment = writes::increment(&counter, self.now_ms(), view.cleared, None, verified, Some(limited));
            let mut fan_out = FanOut::default();
            fan_out.add(decider, 0, increment);
            fan_out.add(decider, 0, Request::ReadClearRecord(0));
            let sent_us = self.now_us();
            let mut replies = self.execute(fan_out).await.into_iter();
            let (Some(reply), Some(clear_reply)) = (replies.next(), replies.next()) else {
                break;
            };

            if let Some(Response::ClearState(state)) = clear_reply.response
                && let Some(cleared) = state.cleared
                && !view.is_cleared(&cleared)
            {
                self.note_clear(cleared);
            }

            let edited = match reply.response {
                Some(Response::Edited(edited)) => *edited,
                Some(Response::Outdated) => {
                    let objectors = [decider].into_iter().collect();
                    Box::pin(self.view_after(&mandate, hash, objectors, self.now_us())).await;
                    continue;
                }
                None if reply.is_undelivered => continue,
                None => return Err(writes::unacknowledged()),
                Some(_) => break,
            };
            let Some(record) = &edited.record else { break };
            if !edited.is_done {
                // A server that has just restarted may have an old value.
                return Ok((reply.state == State::Live).then_some(edited));
            }

            let sum = Sum {
                key: counter.key,
                record,
                is_unique: record.header.version.timestamp == counter.version.timestamp,
                mandate: Arc::new(mandate),
                sent_us,
                decider_state: reply.state,
            };
            if self.replicate_sum(sum, quorum, dependents).await? {
                return Ok(Some(edited));
            }
        }
        Ok(None)
    }
}
