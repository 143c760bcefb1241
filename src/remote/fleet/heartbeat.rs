//! ```text
//!   every second  --Beat--> every server: what time is it, what did you lose, what did others miss, which ring document?
//!        newer document there:  it is taken over          older one there: it is given this one
//!        none anywhere, and most have answered:  the fleet begins with the servers that this process was told of
//! ```
//! How a process hears within a second what became of the servers. It asks the ones that are down as well, so that no call
//! has to find out whether they are back.
//!
//! Promise: no call is answered by what was heard too long ago: a process that was stopped asks again first.

use std::sync::Arc;

use super::Fleet;
use super::topology::Topology;
use super::view::View;
use crate::model::error::Error;
use crate::model::hash::point;
use crate::model::ids::NodeId;
use crate::remote::backend::{Backend, HEARTBEAT_AGE_MAX_MS};
use crate::remote::protocol::member::State;
use crate::remote::protocol::member::{Member, MemberId, Rank};
use crate::remote::protocol::request::{BatchReply, Heartbeat, Request, Response, ServerBatch, Transport};

impl<T: Transport> Fleet<T> {
    /// Before each call: is what is known fresh enough?
    pub(super) async fn refresh_if_stale(&self) -> Result<(), Error> {
        self.shared.check_open()?;
        let since_us = self.transport.now_us().saturating_sub(self.view().asked_us);
        if since_us > HEARTBEAT_AGE_MAX_MS * 1000 {
            self.heartbeat().await;
            // They told of servers that were not asked yet.
            if self.view().asked_us == 0 {
                self.heartbeat().await;
            }
        }
        Ok(())
    }

    /// What this message says of its sender: whether it is up, and on the link it was on.
    pub(super) fn learn(&self, from: NodeId, heard: Option<&BatchReply>) {
        if self.view().is_news(from, heard) {
            self.view.rcu(|view| view.doubting(from, heard.is_some()));
        }
    }

    /// Asks all servers how they are.
    pub(super) async fn heartbeat_members(&self) {
        let (view, sent_us) = (self.view(), self.transport.now_us());
        let member_ids: Arc<[MemberId]> = view.members().iter().map(|member| member.member_id).collect();
        let ask =
            |member_id: &MemberId| ServerBatch::new(member_id.id, vec![Request::Heartbeat(Arc::clone(&member_ids))]);
        let batches = self.transport.execute(member_ids.iter().map(ask).collect()).await;
        let heard: Vec<_> = batches.into_iter().map(|batch| (batch.server, heartbeat_of(batch))).collect();
        self.view.rcu(|view| {
            let mut view = View::clone(view);
            for (from, heard) in &heard {
                match heard {
                    // The document changed meanwhile, and the number is another server's.
                    _ if !view.member(*from).is_some_and(|member| member_ids.contains(&member.member_id)) => {}
                    Some((heartbeat, link, took_us)) => view.hear(*from, heartbeat.clone(), sent_us, *link, *took_us),
                    None => view = view.doubting(*from, false),
                }
            }
            view.weigh();
            view
        });
        self.shared.clock.set(self.view().ahead_us());
        self.after_clear(view.cleared);
        self.tell_clear(&heard);
        let ranks: Vec<_> = heard.iter().filter_map(|(id, heard)| Some((*id, heard.as_ref()?.0.topology))).collect();
        self.agree(&ranks).await;
        // Not before: until then calls of other threads ask for themselves, and do not go by an older document.
        self.view.rcu(|view| {
            let mut view = View::clone(view);
            if view.members().iter().all(|member| member_ids.contains(&member.member_id)) {
                view.asked_us = view.asked_us.max(sent_us);
            }
            view
        });
    }

    /// Looks anew whether what is in the near cache is an answer. `heard_us` says of a server up to when its changes were heard
    /// of. To be called when that changes, and several times within `staleness`.
    pub(super) fn update_near_trust(&self, heard_us: impl Fn(MemberId) -> Option<u64>) {
        let Some(near) = &self.shared.near else { return };
        let view = self.view();
        let (up, down): (Vec<_>, Vec<_>) = view.members().iter().partition(|member| member.state > State::Down);
        // Where a server missed something, or all owners of a key are away, a change may be known to nobody who is heard.
        let is_well = down.len() < usize::from(view.topology.copies) && up.iter().all(|of| of.state == State::Live);
        let heard = up.iter().try_fold(view.asked_us, |oldest, of| Some(oldest.min(heard_us(of.member_id)?)));
        let heard = heard.filter(|_| !up.is_empty());
        // Where no other server could know better, what was heard until now holds for as long as it was said to.
        let is_alone = up.is_empty() || up.len() + down.len() == 1;
        if is_alone && heard.is_none() && near.is_trusted(self.transport.now_us()) {
            return;
        }
        let servers = point(&up.iter().map(|of| u64::from(of.member_id.id)).collect::<Vec<_>>());
        let heard = heard.filter(|_| is_well).map(|heard_us| (servers, heard_us));
        near.trust(heard, self.transport.now_us());
    }

    /// Tells of the last clear those who have not heard of it.
    fn tell_clear(&self, heard: &[(NodeId, Option<TimedHeartbeat>)]) {
        let Some(cleared) = self.view().cleared.filter(|_| !self.shared.settings.read_only) else { return };
        let is_behind = |heartbeat: &Heartbeat| heartbeat.cleared.is_none_or(|known| !known.clears(&cleared));
        let behind = heard.iter().filter(|(_, told)| told.as_ref().is_some_and(|(heartbeat, ..)| is_behind(heartbeat)));
        let batches: Vec<_> = behind.map(|&(id, _)| ServerBatch::new(id, vec![Request::Clear(cleared)])).collect();
        if !batches.is_empty() {
            self.transport.send_no_reply(batches);
        }
    }

    /// Sees to it that all have the newest ring document.
    async fn agree(&self, ranks: &[(NodeId, Rank)]) {
        let view = self.view();
        let mine = view.topology.rank();
        let Some(&(newest, rank)) = ranks.iter().max_by_key(|(_, rank)| rank) else { return };
        if rank > mine {
            let asked = self.transport.execute(vec![ServerBatch::new(newest, vec![Request::Topology])]).await;
            for answer in asked.into_iter().filter_map(|batch| batch.heard.ok()).flat_map(|heard| heard.responses) {
                if let Response::Topology(Some(text)) = answer {
                    self.adopt(Topology::parse(&text));
                }
            }
            return;
        }
        if self.shared.settings.read_only {
            return;
        }
        if mine.0 == 0 {
            // Nobody has one. If only some answered, the others may.
            if ranks.len() > view.members().len() / 2 {
                self.publish(Topology { number: 1, ..Topology::clone(&view.topology) }).await;
            }
            return;
        }
        let text = view.topology.to_text();
        let behind = ranks.iter().filter(|(_, rank)| *rank < mine);
        let keep = |&(id, _): &(NodeId, Rank)| ServerBatch::new(id, vec![Request::StoreTopology(Arc::clone(&text))]);
        let batches: Vec<_> = behind.map(keep).collect();
        if !batches.is_empty() {
            self.transport.send_no_reply(batches);
        }
    }

    /// Goes by this document from now on, if it is newer.
    pub(super) fn adopt(&self, topology: Option<Topology>) {
        let Some(topology) = topology.filter(|topology| topology.rank() > self.view().topology.rank()) else { return };
        self.transport.set_members(&topology.members);
        let now_us = self.transport.now_us();
        self.view.rcu(|view| match topology.rank() > view.topology.rank() {
            true => Arc::new(view.with(topology.clone(), now_us)),
            false => Arc::clone(view),
        });
        // It may have been read of a server that owned it no more.
        self.shared.flush_near();
    }

    /// Gives a new document to all servers, also to those that it leaves out, and goes by the newest that they have. How many
    /// keep this one.
    pub(super) async fn publish(&self, topology: Topology) -> usize {
        let (text, mut members) = (topology.to_text(), topology.members.clone());
        let is_out = |member: &&Member| topology.member_id(member.member_id.id).is_none();
        members.extend(self.view().topology.members.iter().filter(is_out).cloned());
        // Who joins is not known to the carrier yet.
        self.transport.set_members(&members);
        let ask =
            |member: &Member| ServerBatch::new(member.member_id.id, vec![Request::StoreTopology(Arc::clone(&text))]);
        let batches = members.iter().map(ask).collect();
        let heard = self.transport.execute(batches).await.into_iter().filter_map(|batch| batch.heard.ok());
        let mut keep = 0;
        for answer in heard.flat_map(|heard| heard.responses) {
            if let Response::Topology(Some(kept)) = answer {
                keep += usize::from(kept == text);
                self.adopt(Topology::parse(&kept));
            }
        }
        keep
    }
}

/// How a server is, and on which link and after what time it said so.
type TimedHeartbeat = (Heartbeat, u64, u64);

fn heartbeat_of(batch: ServerBatch<'_>) -> Option<TimedHeartbeat> {
    let heard = batch.heard.ok()?;
    match heard.responses.into_iter().next()? {
        Response::Heartbeat(heartbeat) => Some((*heartbeat, heard.link, heard.took_us)),
        _ => None,
    }
}
