//! Keeps a conditional write on a key's only replica from undoing a write that a stand-in took (rule 22).
//!
//! X cannot reach the replica, and sets a counter to 100 on a stand-in. Y still reaches it, and increments the old 7.
//! The 8 would replace the 100, and no second replica is there to refuse that *decision*. So both calls go to the
//! stand-in. Each stores its own record there, and then looks for the other's, so at least one of them sees the other.
//!
//! ```text
//!   a decision          announces its timestamp  ->  finds a hint: delivers that write first  ->  goes to the replica
//!   a put or a delete   is stored with its hint  ->  finds a later announcement: raises
//! ```
//!
//! If the announcement comes second, the decision builds on the write. If it comes first with an earlier timestamp, the write
//! replaces the decision at the handoff. Otherwise the decision may replace the write, which is then not acknowledged.
//!
//! Invariant: no decision has a later timestamp than an acknowledged write on a stand-in, unless its replica had that write.

use std::sync::Arc;

use crate::backend::writes::RETRIES_MAX;
use crate::backend::{Backend, Fetch};
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::fleet::repair::reconcile::Admission;
use crate::fleet::view::View;
use crate::protocol::mandate::{KeyGroup, Mandate, StandInRequest};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::generation_key::is_generation_key;
use dcc_model::hash::KeyHash;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::node_set::NodeSet;

/// The keys of one replica share 256 announcements, which take about 25 kB on its stand-ins. A collision can only make a
/// write raise, and the decisions on other replicas cause none.
pub(crate) const fn group_of(key: Key<'_>, owner: NodeId) -> KeyGroup {
    KeyGroup::from_be_bytes([owner, key.hash().0 as u8])
}

/// A decision that stand-ins must know of.
struct Announcement<'k> {
    key: Key<'k>,
    mandate: Arc<Mandate>,
    stand_ins: NodeSet,
}

fn sole(mut owners: impl Iterator<Item = NodeId>) -> Option<NodeId> {
    owners.next().filter(|_| owners.next().is_none())
}

impl View {
    /// A key's replica on the present ring, if it has only one.
    pub(crate) fn sole_owner(&self, hash: KeyHash) -> Option<NodeId> {
        sole(self.present_owners(hash))
    }

    /// A key's replica after any rebalance has ended, if it will have only one.
    pub(crate) fn sole_next_owner(&self, hash: KeyHash) -> Option<NodeId> {
        sole(self.next_owners(hash))
    }
}

impl<T: Transport> Fleet<T> {
    /// The servers that other clients may be using as stand-ins for a key's only replica, which this client still
    /// reaches.
    pub(super) fn unseen_stand_ins(&self, key: Key<'_>, view: &View) -> NodeSet {
        let hash = key.hash();
        let is_decided = |_: &NodeId| view.decider(hash).is_some() && !is_generation_key(key.bytes());
        let Some(owner) = view.sole_owner(hash).filter(is_decided) else {
            return NodeSet::new();
        };

        // A client with another membership record may choose any server.
        if view.topology.is_rebalancing() || self.ms_until_known(view) > 0 {
            view.up().filter(|&id| id != owner).collect()
        } else {
            view.next_stand_in(hash, NodeSet::new()).into_iter().collect()
        }
    }

    /// Announces decisions on these keys, which have their timestamps already. Returns the view under which to send them,
    /// or `None` if a replica may still lack a write that a stand-in took.
    pub(crate) async fn announce(&self, keys: &[Key<'_>], mut view: Arc<View>) -> Option<Arc<View>> {
        for _ in 0..RETRIES_MAX {
            let announcements: Vec<_> = keys.iter().filter_map(|&key| self.announcement(key, &view)).collect();
            if announcements.is_empty() {
                return Some(view);
            }

            let Some((refused, objector)) = self.send_announcements(&announcements).await else {
                return self.deliver_from_stand_ins(&announcements, &view).await.then_some(view);
            };
            let objectors = [objector].into_iter().collect();
            view = self
                .view_after(&refused.mandate, refused.key.hash(), objectors, self.now_us())
                .await;
        }
        None
    }

    fn announcement<'k>(&self, key: Key<'k>, view: &View) -> Option<Announcement<'k>> {
        let stand_ins = Some(self.unseen_stand_ins(key, view)).filter(|stand_ins| !stand_ins.is_empty())?;
        Some(Announcement {
            key,
            mandate: Arc::new(view.mandate_for(key.hash())?),
            stand_ins,
        })
    }

    /// Returns an announcement whose mandate was refused, and the server that did so.
    async fn send_announcements<'a, 'k>(
        &self,
        announcements: &'a [Announcement<'k>],
    ) -> Option<(&'a Announcement<'k>, NodeId)> {
        let timestamp = self.next_timestamp();
        let mut fan_out = FanOut::default();
        for (index, announcement) in announcements.iter().enumerate() {
            let group = group_of(announcement.key, announcement.mandate.source_id());
            for server in announcement.stand_ins {
                let mandate = Arc::clone(&announcement.mandate);
                fan_out.add(
                    server,
                    index,
                    Request::StandIn(StandInRequest::Announce(group, timestamp, mandate)),
                );
            }
        }

        let mut replies = self.execute(fan_out).await.into_iter();
        let refusal = replies.find(|reply| matches!(reply.response, Some(Response::Outdated)))?;
        Some((&announcements[refusal.index], refusal.from))
    }

    /// Hands these keys off at once, if their replicas have missed writes. Returns whether that has succeeded.
    async fn deliver_from_stand_ins(&self, announcements: &[Announcement<'_>], view: &View) -> bool {
        let asked: Vec<_> = announcements
            .iter()
            .filter(|announcement| !announcement.mandate.is_complete)
            .map(|&Announcement { key, stand_ins, .. }| (key, stand_ins.union(view.stand_ins_to_read(key.hash()))))
            .collect();
        if asked.is_empty() {
            return true;
        }

        let reports = Box::pin(self.ask_stand_ins(&asked, Fetch::Header, false, view)).await;
        for ((key, _), report) in asked.into_iter().zip(reports) {
            let Some((stand_in, record)) = report.newest else {
                continue;
            };
            let missed = vec![(key.bytes().to_vec(), Some(record.header))];
            let outcomes = Box::pin(self.reconcile(missed, Some(stand_in), Admission::IfRoom)).await;

            // A replica that has no room for the write has deleted its older value.
            let reached = outcomes
                .first()
                .map(|outcome| outcome.up_to_date.union(outcome.refusing));
            if !view
                .present_owners(key.hash())
                .all(|id| reached.unwrap_or_default().contains(id))
            {
                return false;
            }
        }
        true
    }
}
