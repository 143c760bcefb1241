//! A planned handover: a server that is about to stop ranks last as a decider, so no decision is under way on it.
//!
//! Invariant: the server's in-sync time never goes back, because an ordinary mandate stores it (rule 22).

use std::borrow::Cow;
use std::sync::Arc;

use crate::backend::Backend;
use crate::fleet::Fleet;
use crate::protocol::mandate::Seniority;
use crate::protocol::record::Header;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::ids::NodeId;

impl<T: Transport> Fleet<T> {
    /// Ranks a server after all others. `None` if it has not accepted that.
    pub(crate) async fn step_back(&self, server: NodeId) -> Option<()> {
        self.heartbeat().await;
        let view = self.view();
        let latest_ms = view.members().iter().map(|member| member.since_ms).max()?;

        let mut mandate = view.mandate_of(server)?;
        mandate.juniors.push(Seniority {
            member_id: mandate.source.member_id,
            since_ms: self.now_ms().max(latest_ms + 1),
        });

        // No record has this random version, so only the mandate has an effect.
        let absent = Header::placeholder(self.transport.ticket(), 0);
        let request = Request::Discard(Cow::Borrowed(b"dcc:step-back"), absent, Arc::new(mandate));
        matches!(self.request(server, request).await?, Response::Done).then_some(())
    }
}
