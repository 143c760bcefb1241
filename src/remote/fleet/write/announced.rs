//! The extra steps of a write whose key has one replica. They detect that a conditional write and a write to a stand-in
//! overlap: see `decisions/announcements.rs`.

use std::sync::Arc;

use super::{Order, PendingWrite};
use crate::backend::{Backend, WriteKind, WriteOptions, writes};
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::fleet::decisions::announcements::group_of;
use crate::fleet::view::View;
use crate::protocol::mandate::StandInRequest;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::error::Error;
use dcc_model::generation_key::is_generation_key;
use dcc_model::node_set::NodeSet;
use dcc_model::version::Timestamp;

impl PendingWrite<'_> {
    /// Whether this is a conditional write that its key's only replica is about to decide, so that it must first be
    /// announced to the stand-in. A lock's release needs no announcement.
    fn needs_announcement(&self, view: &View) -> bool {
        let is_decision = self.is_deciding() && self.order == Order::Condition && !self.is_release();
        is_decision && view.sole_owner(self.write.key.hash()).is_some()
    }

    /// The key's only replica, if this write was acknowledged without it. A decision on that replica may replace the
    /// write, so its announcements must be checked. The only replica on the next ring counts too, because other clients
    /// may already use that ring. Empty unless this is a caller's put or delete without a timestamp of its own.
    fn passed_owners(&self, view: &View, options: &WriteOptions) -> NodeSet {
        let key = self.write.key;
        let is_undated = self.write.by_clock || options.kind == WriteKind::Delete;
        let is_call = is_undated && self.may_stand_in() && !is_generation_key(key.bytes());
        if self.hinted.is_empty() || !is_call || !self.is_acknowledged() {
            return NodeSet::new();
        }

        let sole = [view.sole_owner(key.hash()), view.sole_next_owner(key.hash())];
        sole.into_iter()
            .flatten()
            .filter(|&id| self.hinted.contains(id))
            .collect()
    }
}

impl<T: Transport> Fleet<T> {
    /// Announces the conditional writes that need it, and returns the view in which to decide them. If the announcement
    /// fails, those writes fail with `NoLiveNode`.
    pub(super) async fn prepare_decisions(&self, batch: &mut [PendingWrite<'_>]) -> Arc<View> {
        let view = self.view_for_decisions().await;
        let announced = batch.iter().filter(|pending| pending.needs_announcement(&view));
        let keys: Vec<_> = announced.map(|pending| pending.write.key).collect();
        if keys.is_empty() {
            return view;
        }

        if let Some(view) = Box::pin(self.announce(&keys, Arc::clone(&view))).await {
            return view;
        }
        for pending in batch.iter_mut().filter(|pending| pending.needs_announcement(&view)) {
            pending.result = Some(Err(Error::NoLiveNode));
        }
        view
    }

    /// After the last round: fails each write that an announced decision may replace. Client X sets a counter to 100 on
    /// a stand-in. Client Y has announced an increment with a later timestamp, and applies it to the old 7 on the
    /// replica. The 8 would win at the handoff, so X's call must not succeed.
    pub(super) async fn doubt_overtaken(&self, batch: &mut [PendingWrite<'_>], view: &View, options: &WriteOptions) {
        let mut fan_out = FanOut::default();
        for (index, pending) in batch.iter().enumerate() {
            for owner in pending.passed_owners(view, options) {
                let group = group_of(pending.write.key, owner);
                for server in pending.accepted {
                    fan_out.add(server, index, Request::StandIn(StandInRequest::Announced(group)));
                }
            }
        }
        if fan_out.is_empty() {
            return;
        }

        for reply in Box::pin(self.execute(fan_out)).await {
            let pending = &mut batch[reply.index];
            // Ignore an announcement that is far in the future: it was made before the clock stepped back.
            if let Some(Response::Number(Some(announced_us))) = reply.response
                && let Some(announced) = Timestamp::new(announced_us).filter(|&announced| !self.is_ahead(announced))
                && announced > pending.called_at
            {
                pending.result = Some(Err(writes::unacknowledged()));
            }
        }
    }
}
