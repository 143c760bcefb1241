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
    /// Whether its condition is about to be decided on a key's only replica. A lock's release needs no announcement.
    fn needs_announcement(&self, view: &View) -> bool {
        let is_decision = self.is_deciding() && self.order == Order::Condition && !self.is_release();
        is_decision && view.sole_owner(self.write.key.hash()).is_some()
    }

    /// For a caller's undated put or delete that was acknowledged: the key's only replica, if that has missed it. The
    /// only replica on the next ring counts too, because other clients may already use that ring.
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
    /// The view for a round that decides some of these writes. Those that cannot be announced fail.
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

    /// After the last round: withdraws the acknowledgement of the writes that an announced decision may replace.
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
            // An announcement that is far ahead is from before the clock stepped back.
            if let Some(Response::Number(Some(announced_us))) = reply.response
                && let Some(announced) = Timestamp::new(announced_us).filter(|&announced| !self.is_ahead(announced))
                && announced > pending.called_at
            {
                pending.result = Some(Err(writes::unacknowledged()));
            }
        }
    }
}
