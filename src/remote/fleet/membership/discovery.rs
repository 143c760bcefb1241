//! Decides whether to follow a membership record that is found on a server.
//!
//! The record holds addresses, and a backup of a server holds the record. A client that followed it blindly from a
//! restored staging server would write to production.
//!
//! Invariant: a client contacts a record's addresses only if one of the servers that it already uses is a member, or
//! left the fleet while this client ran. Until then, a server that holds such a record counts as down. All servers do
//! while one holds a record in the format of a later release.

use std::sync::Arc;

use super::history::{HeartbeatReply, heartbeats};
use super::topology::Topology;
use crate::backend::Problem;
use crate::fleet::Fleet;
use crate::protocol::member::{Alias, LATER_FORMAT, Member, Rank, State};
use crate::protocol::request::{Heartbeat, Request, Response};
use crate::protocol::transport::{ServerBatch, Transport, send_request};
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;

/// A membership record that this client must not adopt.
pub(crate) struct ForeignRecord {
    rank: Rank,
    /// Our servers that count as down because of it.
    pub(crate) holders: NodeSet,
    pub(crate) problem: Problem,
}

/// The request for the record whose rank a heartbeat reports.
pub(super) fn record_request(heartbeat: &Heartbeat) -> Request<'static> {
    if heartbeat.has_evicted_topology() {
        Request::TopologyCopy
    } else {
        Request::Topology
    }
}

pub(super) fn parse_record(response: Response) -> Option<Topology> {
    match response {
        Response::Topology(text) => Topology::parse(&text?),
        _ => None,
    }
}

impl<T: Transport> Fleet<T> {
    /// Fetches the newest record that may be followed, if it is newer than ours. Discards the replies of servers that
    /// hold a foreign one.
    pub(super) async fn newer_topology(&self, replies: &mut [HeartbeatReply]) -> Option<Topology> {
        let mut foreign = None;
        let newer = loop {
            let newest = heartbeats(replies)
                .max_by_key(|(_, heartbeat)| heartbeat.known_topology())
                .filter(|(_, heartbeat)| heartbeat.known_topology() > self.view().topology.rank());
            let Some((server, heartbeat)) = newest else { break None };

            let rank = heartbeat.known_topology();
            if rank == LATER_FORMAT {
                let answering = replies.iter_mut().filter_map(|(id, reply)| reply.take().map(|_| *id));
                foreign = Some(ForeignRecord {
                    rank,
                    holders: answering.collect(),
                    problem: Problem::LaterFormat,
                });
                break None;
            }

            let response = send_request(&self.transport, server, record_request(heartbeat)).await;
            if response.is_none() && heartbeat.synced_member_id().is_none() {
                // Its record could not be fetched, and may be from another fleet's backup. A resync would mark the
                // server as in sync, and `accept` would then trust that record. So the server counts as down.
                for (id, reply) in replies.iter_mut() {
                    reply.take_if(|_| *id == server);
                }
                continue;
            }
            let Some(topology) = response.and_then(parse_record) else {
                break None;
            };
            let topology = Box::pin(self.prefer_larger_fleet(topology, replies)).await;
            if Box::pin(self.accept(&topology, replies)).await {
                break Some(topology);
            }

            let urls = topology
                .members
                .iter()
                .map(|member| self.transport.url_of(&member.address));
            let problem = match heartbeat.synced_as {
                Some(_) => Problem::ForeignFleet(urls.collect()),
                None => Problem::UnconfirmedMember(urls.collect()),
            };
            let foreign = foreign.get_or_insert(ForeignRecord {
                rank,
                holders: NodeSet::new(),
                problem,
            });
            for (id, reply) in replies.iter_mut() {
                if reply
                    .take_if(|reply| reply.heartbeat.known_topology() == rank)
                    .is_some()
                {
                    foreign.holders.insert(*id);
                }
            }
        };

        self.foreign.store(foreign.map(Arc::new));
        newer
    }

    pub(super) async fn fetch_topology(&self, server: NodeId, request: Request<'static>) -> Option<Topology> {
        parse_record(send_request(&self.transport, server, request).await?)
    }

    /// If this client has no membership record and a server has evicted keys, treats the entries from before the client
    /// started as misses. That server may have evicted the record, so newer versions of those entries may be on members
    /// that this client does not know.
    pub(super) fn distrust_after_evictions(&self, batches: &[ServerBatch<'_>]) {
        let has_evicted = |batch: &ServerBatch<'_>| {
            let last = batch.reply.as_ref().ok().and_then(|reply| reply.responses.last());
            matches!(last, Some(Response::Number(Some(1..))))
        };
        if batches.iter().any(has_evicted) {
            self.view.rcu(|view| view.distrusting_older_records());
        }
    }

    /// Whether a record names one of the servers in use.
    pub(super) fn shares_a_member(&self, topology: &Topology) -> bool {
        let view = self.view();
        view.topology.members.iter().any(|ours| topology.lists(&ours.address))
    }

    /// Whether this client may adopt a record. If it has none yet, also finds the addresses under which the record
    /// lists the servers in the client's URLs.
    async fn accept(&self, topology: &Topology, replies: &[HeartbeatReply]) -> bool {
        let ours = Arc::clone(&self.view().topology);
        if ours.number > 0 {
            // While this process was frozen, the fleet may have replaced every server that we know, so that the record
            // names none of them. It is still ours if its holder is in sync: a restored backup is not, and
            // `identity.rs` has dropped the servers of other fleets.
            let has_own_record = heartbeats(replies).any(|(_, heartbeat)| {
                heartbeat.known_topology() == topology.rank() && heartbeat.synced_member_id().is_some()
            });
            if self.shares_a_member(topology) || has_own_record {
                return true;
            }

            // This record was rejected before. Resolving its host names again would delay every heartbeat.
            if self
                .foreign
                .load()
                .as_ref()
                .is_some_and(|foreign| foreign.rank == topology.rank())
            {
                return false;
            }
        }

        let aliases = self.aliases(&ours, topology, replies).await;
        for alias in &aliases {
            self.transport.set_alias(&alias.stored, &alias.given);
        }

        let is_used = |address: &String| topology.lists(address) || aliases.iter().any(|alias| alias.given == *address);
        let addresses = ours.members.iter().map(|server| server.address.clone());
        let unused: Vec<_> = addresses.filter(|address| !is_used(address)).collect();

        let is_member = unused.len() < ours.members.len();
        if is_member {
            let unused = Arc::new(unused);
            self.unmatched.store(Arc::clone(&unused));
            self.unused.store(Some(unused));
        }
        is_member
    }

    /// While a member is down, looks for it at the addresses in this client's URLs that have matched no member. One may
    /// be another route to it, which went unnoticed because the member was down or out of sync when the record was
    /// adopted.
    pub(super) fn retry_unmatched(&self) {
        let view = self.view();
        let unmatched = self.unmatched.load();
        let unlisted = unmatched.iter().filter(|address| !view.topology.lists(address));
        let addresses: Vec<_> = unlisted.map(String::as_str).collect();
        let is_sought =
            |member: &&Member| view.state(member.member_id.id) == State::Down && !self.given.lists(&member.address);
        let sought: Vec<_> = view.topology.members.iter().filter(is_sought).collect();
        if addresses.is_empty() || sought.is_empty() {
            return;
        }

        let request = Request::Heartbeat(view.members().iter().map(|member| member.member_id).collect());
        for (address, response) in self.transport.probe(&addresses, request) {
            if let Response::Heartbeat(heartbeat) = response
                && heartbeat.known_topology() == view.topology.rank()
                && let Some(member_id) = heartbeat.synced_member_id()
                && let Some(member) = sought.iter().find(|member| member.member_id == member_id)
            {
                self.transport.set_alias(&member.address, &address);
                self.unmatched
                    .rcu(|all| Vec::from_iter(all.iter().filter(|other| **other != address).cloned()));

                let members = &self.view().topology.members;
                self.transport.expect_members(members);
                self.transport.set_members(members);
                self.shared.request_heartbeat();
            }
        }
    }

    /// For a client that has no membership record yet: the newest record in database 0 that lists one of its servers.
    ///
    /// If only one URL named a database, releases up to 0.7.0 used database 0 on the other servers. Such a fleet must
    /// be found even while the server of that one URL is down or empty.
    pub(super) fn record_of_mixed_fleet(&self, batches: &[ServerBatch<'_>]) -> Option<Topology> {
        let replies = batches.iter().filter_map(|batch| batch.reply.as_ref().ok());
        let responses = replies.flat_map(|reply| &reply.responses);
        let records = responses.filter_map(|response| match response {
            Response::Topology(Some(text)) => Topology::parse(text),
            _ => None,
        });
        records
            .filter(|record| self.shares_a_member(record))
            .max_by_key(Topology::rank)
    }

    /// Finds the servers of `ours` that `stored` lists under another address.
    async fn aliases(&self, ours: &Topology, stored: &Topology, replies: &[HeartbeatReply]) -> Vec<Alias> {
        let unlisted: Vec<_> = heartbeats(replies)
            .filter_map(|(id, heartbeat)| Some((ours.address(id)?, id, heartbeat)))
            .filter(|(address, ..)| !stored.lists(address))
            .collect();
        if unlisted.is_empty() {
            return Vec::new();
        }

        let given: Vec<_> = unlisted.iter().map(|&(address, ..)| address).collect();
        let listed: Vec<_> = stored.members.iter().map(|member| &*member.address).collect();
        let mut aliases = self.transport.find_aliases(&given, &listed).await;

        // The address may also be another route to a member.
        for (address, server, heartbeat) in unlisted {
            if let Some(member) = self.synced_member(server, heartbeat, stored).await
                && !ours.lists(&member.address)
                && aliases
                    .iter()
                    .all(|alias| alias.given != address && alias.stored != member.address)
            {
                aliases.push(Alias {
                    stored: member.address.clone(),
                    given: address.to_owned(),
                });
            }
        }
        aliases
    }

    /// Finds which member of `stored` a server is, by the run and member id under which it was last in sync. A restored
    /// backup matches none, because it is in another run.
    async fn synced_member<'t>(
        &self,
        server: NodeId,
        heartbeat: &Heartbeat,
        stored: &'t Topology,
    ) -> Option<&'t Member> {
        let member_id = heartbeat.synced_member_id()?;
        let member = stored.members.iter().find(|member| member.member_id == member_id)?;
        if heartbeat.known_topology() == stored.rank() {
            return Some(member);
        }

        // All fleets use the same member ids, so the server's own record must give it the same address.
        let own = self.fetch_topology(server, record_request(heartbeat)).await?;
        (own.address(member_id.id)? == member.address).then_some(member)
    }

    /// Before the first heartbeat: if one of the given servers already holds this cache as a single server, gives it a
    /// record that lists only itself. Adding URLs to a client's configuration then neither merges caches nor moves
    /// keys. Only `add_server` grows the fleet.
    pub(crate) async fn keep_single_server_alone(&self) {
        let given = Arc::clone(&self.view().topology);
        let requests = || vec![Request::Topology, Request::ReadClearState(0)];
        let batches = given
            .members
            .iter()
            .map(|server| ServerBatch::new(server.member_id.id, requests()))
            .collect();

        let mut in_use = None;
        for (server, batch) in given.members.iter().zip(self.transport.execute(batches).await) {
            match batch.reply.as_ref().map(|reply| &reply.responses[..]) {
                Ok([Response::Topology(Some(_)), ..]) => return,
                // Fleets record no sweep (the deletion of cleared entries). So a sweep shows that this was used as a
                // single server.
                Ok([_, Response::ClearState(state)]) if state.sweep.is_some() || state.has_legacy_clients => {
                    in_use = in_use.or(Some(server))
                }
                _ => {}
            }
        }

        if let Some(server) = in_use.filter(|_| !self.shared.settings.read_only)
            && let Ok(alone) = Topology::first(std::slice::from_ref(&server.address), 1, given.tombstone_ms)
        {
            let store = ServerBatch::new(server.member_id.id, vec![Request::StoreTopology(alone.to_text())]);
            self.transport.execute(vec![store]).await;
        }
    }

    /// Prepares a single server for becoming a fleet. If it holds a membership record with one member, that member gets
    /// the address from this client's URL, because the stored address may lead to another server.
    pub async fn prepare_single_server(&self) {
        let Some(given) = self.view().topology.members.first().cloned() else {
            return;
        };
        let Some(mut stored) = self.fetch_topology(given.member_id.id, Request::Topology).await else {
            return;
        };

        if let [only] = &mut stored.members[..]
            && only.address != given.address
        {
            only.address = given.address;
            stored.number = stored.number.saturating_add(1);
            let store = ServerBatch::new(given.member_id.id, vec![Request::StoreTopology(stored.to_text())]);
            self.transport.execute(vec![store]).await;
        }
    }
}
