//! Finds the addresses that lead to a server of another fleet, or to another member of ours (rule 31). That happens when an
//! IP address is reused and DNS lags. `transport/admission.rs` refuses new connections to such a server.
//!
//! Invariant: a wrong server's heartbeat is dropped before anything is learned from it. So the member counts as down,
//! and the client reconnects to its address.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use super::discovery::{parse_record, record_request};
use super::history::{HeartbeatReply, heartbeats};
use super::topology::Topology;
use crate::backend::Backend;
use crate::fleet::Fleet;
use crate::fleet::view::View;
use crate::protocol::member::{LATER_FORMAT, Rank, WrongServer};
use crate::protocol::request::{Heartbeat, MissedWrites, Request, ResyncTarget};
use crate::protocol::transport::{ServerBatch, Transport, send_request};
use dcc_model::ids::NodeId;

/// Whether two heartbeats are from one server process, which has had no resync in between.
fn is_same_sync(one: &Heartbeat, other: &Heartbeat) -> bool {
    (one.run, one.synced_as, one.synced_since_s) == (other.run, other.synced_as, other.synced_since_s)
}

/// Whether a server may hold the record of another fleet. One that had ours and has stayed in sync since does not:
/// joining another fleet takes a resync.
fn may_be_stranger(id: NodeId, heartbeat: &Heartbeat, view: &View) -> bool {
    let is_unchanged = view.member(id).is_some_and(|before| {
        let was_ours = before.heartbeat.known_topology() == view.topology.rank();
        was_ours && heartbeat.synced_member_id().is_some() && is_same_sync(&before.heartbeat, heartbeat)
    });
    ![Rank::default(), view.topology.rank(), LATER_FORMAT].contains(&heartbeat.known_topology()) && !is_unchanged
}

impl<T: Transport> Fleet<T> {
    /// Drops each reply that came from a server other than the member that the address should reach.
    pub(super) async fn drop_wrong_servers(&self, view: &View, replies: &mut [HeartbeatReply]) {
        let mut wrong = self.find_strangers(view, replies).await;
        wrong.extend(self.find_twins(view, replies));

        for (id, reply) in replies.iter_mut().filter(|(id, _)| wrong.contains_key(id)) {
            *reply = None;
            self.transport.distrust(*id);
        }
        self.wrong_servers.store(Arc::new(wrong));
        self.resync_bypassed(view, replies).await;
    }

    /// Forces a resync of each member whose address has led to a wrong server, by marking its hints as lost. That
    /// server accepted the member's writes, so no hint records that the member has missed them.
    async fn resync_bypassed(&self, view: &View, replies: &mut [HeartbeatReply]) {
        if self.shared.settings.read_only || heartbeats(replies).count() < 2 {
            return;
        }

        let members = view.members().iter().map(|member| member.member_id);
        let bypassed: Vec<_> = members
            .filter(|member| self.transport.take_bypassed(member.id))
            .collect();
        for member_id in bypassed {
            let request = Request::BeginResync(ResyncTarget::Other(member_id), self.transport.ticket(), self.now_ms());
            let mut batches = Vec::new();
            for (server, reply) in replies.iter_mut().filter(|(server, _)| *server != member_id.id) {
                let Some(reply) = reply else { continue };
                reply.heartbeat.missed.retain(|missed| missed.member_id != member_id);
                reply.heartbeat.missed.push(MissedWrites { member_id, keys: None });
                batches.push(ServerBatch::new(*server, vec![request.clone()]));
            }
            self.transport.execute(batches).await;
        }
    }

    /// The members whose address leads to another member's server.
    ///
    /// Suppose that the addresses of A and B both reach one process. If it is in sync as B, then A's address is wrong,
    /// and A is returned. If it is in sync as neither, either address may be wrong, so the client reconnects to both.
    fn find_twins(&self, view: &View, replies: &[HeartbeatReply]) -> Vec<(NodeId, WrongServer)> {
        let mut twins = Vec::new();
        for (id, heartbeat) in heartbeats(replies) {
            // A server that is in sync as this member is the right one, even if another member is a second database of
            // the same process.
            let synced_as = heartbeat.synced_member_id();
            if synced_as == view.topology.member_id(id) {
                continue;
            }

            let is_news = view
                .member(id)
                .is_some_and(|known| !is_same_sync(&known.heartbeat, heartbeat));
            let has_our_record = heartbeat.known_topology() == view.topology.rank();
            if is_news
                && has_our_record
                && synced_as.is_some_and(|other| view.topology.member_id(other.id) == Some(other))
            {
                // The server at this address is now in sync as another member. The two members' addresses may have been
                // swapped, so dial this one again.
                self.transport.reconnect(id);
            }
            for (other, _) in heartbeats(replies).filter(|&(other, theirs)| other != id && theirs.run == heartbeat.run)
            {
                if synced_as == view.topology.member_id(other)
                    && has_our_record
                    && let Some(address) = view.topology.address(other)
                {
                    twins.push((id, WrongServer::OtherMember(self.transport.url_of(address))));
                } else if is_news {
                    self.transport.reconnect(id);
                    self.transport.reconnect(other);
                    self.shared.request_heartbeat();
                }
            }
        }
        twins
    }

    /// Finds the servers of other fleets. Their membership record shares no address with this client's record, nor with
    /// a record that most of our servers hold.
    async fn find_strangers(&self, view: &View, replies: &mut [HeartbeatReply]) -> BTreeMap<NodeId, WrongServer> {
        let suspects = heartbeats(replies).filter(|&(id, heartbeat)| may_be_stranger(id, heartbeat, view));
        let suspects: Vec<_> = suspects
            .map(|(id, heartbeat)| (id, heartbeat.known_topology(), record_request(heartbeat)))
            .collect();
        let holders_of = |rank| suspects.iter().filter(|(_, held, _)| *held == rank).count();
        let is_common = |rank| holders_of(rank) > view.members().len() / 2;
        if suspects.iter().all(|&(_, rank, _)| is_common(rank)) {
            return BTreeMap::new();
        }

        let mut records = BTreeMap::new();
        for (id, rank, request) in &suspects {
            let Entry::Vacant(record) = records.entry(*rank) else {
                continue;
            };
            if let Some(response) = send_request(&self.transport, *id, request.clone()).await {
                record.insert(parse_record(response));
            } else if let Some((_, reply)) = replies.iter_mut().find(|(server, _)| server == id) {
                *reply = None;
            }
        }

        let is_ours = |record: &&Topology| self.shares_a_member(record) || is_common(record.rank());
        let ours: Vec<_> = records.values().flatten().filter(is_ours).collect();
        // A new client's URLs may name the members by other addresses than their record does. So if no record is known
        // to be ours yet, no server is rejected here.
        if view.topology.number == 0 && ours.is_empty() {
            return BTreeMap::new();
        }

        let mut strangers = BTreeMap::new();
        for (id, rank, _) in &suspects {
            let Some(Some(record)) = records.get(rank) else {
                continue;
            };
            let addresses = || record.members.iter().map(|member| &member.address);
            if !addresses().any(|address| ours.iter().any(|ours| ours.lists(address))) {
                let urls = addresses().map(|address| self.transport.url_of(address));
                strangers.insert(*id, WrongServer::OtherFleet(urls.collect()));
            }
        }
        strangers
    }
}
