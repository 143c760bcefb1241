//! Replicated reads, batched into one message per server.
//!
//! ```text
//!   round 1: the first in-sync owner, and with it the owners whose state is unknown or that need a resync
//!            | the in-sync owner has a value or a tombstone: the newest response wins
//!            v it has no record, or did not respond
//!   round 2: all other owners that are up
//!            the newest response wins if an in-sync owner has a record, or if no in-sync owner responded
//! ```
//!
//! Invariant: the result is not older than the record of any in-sync owner that was asked, nor than a tombstone on any
//! owner that was asked. An uncertain read is a miss. Read repair updates outdated owners without delaying the caller.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::Fleet;
use super::batch::{FanOut, ReplicaReply};
use super::view::View;
use crate::backend::{Backend, Fetch, Lookup, ReadOutcome, foreign_key};
use crate::protocol::member::State;
use crate::protocol::record::Record;
use crate::protocol::request::{PutRequest, Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::model::config::Quorum;
use dcc_core::model::error::Error;
use dcc_core::model::ids::NodeId;
use dcc_core::model::key::Key;
use dcc_core::model::node_set::NodeSet;
use dcc_core::telemetry::counters::Miss;

/// The state of one key's read.
struct PendingRead<'k> {
    key: Key<'k>,
    /// Only the header is needed.
    is_head: bool,
    owners: SmallVec<[NodeId; 8]>,
    /// The owners on the present ring. The others are still receiving the key from a rebalance.
    present: NodeSet,
    asked: NodeSet,
    /// In-sync owners that responded, and those of them that have a record.
    live: NodeSet,
    live_with_record: NodeSet,
    /// Other owners that responded.
    others: NodeSet,
    /// One of those responded on a connection that no heartbeat has used.
    has_unheard: bool,
    newest: Option<Record<'static>>,
    /// The owners that have `newest`.
    holders: NodeSet,
    foreign: Option<NodeId>,
}

impl<'k> PendingRead<'k> {
    fn new(key: Key<'k>, is_head: bool, view: &View) -> Self {
        Self {
            key,
            is_head,
            owners: view.owners(key.hash()).collect(),
            present: view.present_owners(key.hash()).collect(),
            asked: NodeSet::new(),
            live: NodeSet::new(),
            live_with_record: NodeSet::new(),
            others: NodeSet::new(),
            has_unheard: false,
            newest: None,
            holders: NodeSet::new(),
            foreign: None,
        }
    }

    /// Whether enough in-sync owners responded, and one of them has a record.
    fn has_enough(&self, required: usize) -> bool {
        self.live.len() >= required && !self.live_with_record.is_empty()
    }

    /// Whether a server failed to respond, so that the read fell back to others.
    fn had_failover(&self) -> bool {
        self.asked.len() > self.live.len() + self.others.len() && self.foreign.is_none()
    }

    /// Queues the requests of the next round, if one is needed.
    fn queue_requests(&mut self, index: usize, view: &View, required: usize, fan_out: &mut FanOut<'k>) {
        let is_first = self.asked.is_empty();
        if !is_first && self.has_enough(required) || self.foreign.is_some() {
            return;
        }

        let state = |id: &NodeId| view.state(*id);
        let is_live = |id: &&NodeId| state(id) == State::Live && self.present.contains(**id);
        let mut live = self.owners.iter().filter(is_live).take(required).copied().peekable();
        let targets: SmallVec<[NodeId; 8]> = if is_first && live.peek().is_some() {
            // A server that lost its data may have held hints saying that the in-sync owner missed a write.
            let unknown = |id: &&NodeId| matches!(state(id), State::Unheard | State::Cold);
            live.chain(self.owners.iter().filter(unknown).copied()).collect()
        } else {
            let is_unasked = |id: &&NodeId| state(id) > State::Down && !self.asked.contains(**id);
            self.owners.iter().filter(is_unasked).copied().collect()
        };

        for server in targets {
            self.asked.insert(server);
            let key = Cow::Borrowed(self.key.bytes());
            let request = if self.is_head {
                Request::Head(key)
            } else {
                Request::Read(key)
            };
            fan_out.add(server, index, request);
        }
    }

    /// Records one owner's response.
    fn on_reply(&mut self, reply: ReplicaReply) {
        let record = match reply.response {
            Some(Response::Record(record)) => record,
            Some(Response::Head(header)) => header.map(Record::without_value),
            Some(Response::ForeignData) => {
                self.foreign = Some(reply.from);
                return;
            }
            _ => return,
        };

        let is_live = reply.state == State::Live && self.present.contains(reply.from);
        let responders = if is_live { &mut self.live } else { &mut self.others };
        responders.insert(reply.from);
        self.has_unheard |= reply.state == State::Unheard;

        let Some(record) = record.filter(|record| !record.header.is_placeholder()) else {
            return;
        };
        if is_live {
            self.live_with_record.insert(reply.from);
        }

        let known = self.newest.as_ref().map(|newest| newest.header.version);
        if Some(record.header.version) > known {
            self.holders = NodeSet::new();
            self.newest = Some(record);
        } else if Some(record.header.version) < known {
            return;
        }
        self.holders.insert(reply.from);
    }

    /// Whether `newest` is trusted. If not, it counts only if it is a tombstone.
    fn is_trusted(&self) -> bool {
        self.live.is_empty() || !self.live_with_record.is_empty()
    }

    /// The newest record, if it is trusted or a tombstone.
    fn newest(self) -> Option<Record<'static>> {
        let is_trusted = self.is_trusted();
        self.newest.filter(|newest| is_trusted || newest.header.is_remove())
    }

    /// The result after the last round.
    fn finish(self, now_ms: u64, view: &View) -> Lookup {
        let is_trusted = self.is_trusted();
        match self.newest {
            Some(newest) if newest.header.is_remove() => Lookup::Miss(Miss::Removed),
            Some(_) if !is_trusted => Lookup::Miss(Miss::Superseded),
            Some(newest) if newest.header.is_miss_at(now_ms) => Lookup::Miss(Miss::Expired),
            Some(newest) => Lookup::Hit(newest),
            None if !self.live.is_empty() => Lookup::Miss(Miss::NeverSeen),
            None => {
                let states = self.owners.iter().map(|&id| view.state(id));
                let worst = states.filter(|&state| state > State::Down).min();
                Lookup::Miss(match worst {
                    _ if self.others.is_empty() => Miss::ServerDown,
                    Some(State::Behind) => Miss::Behind,
                    _ => Miss::Cold,
                })
            }
        }
    }
}

impl<T: Transport> Fleet<T> {
    /// Reads keys from as many owners as the quorum requires, and repairs the replicas that it finds out of date.
    pub(super) async fn read_replicas(
        &self,
        keys: &[Key<'_>],
        fetch: Fetch,
        quorum: Option<Quorum>,
    ) -> Vec<Result<ReadOutcome, Error>> {
        let view = self.view();
        let is_head = fetch == Fetch::Header;
        // `None` stands for all owners that can be reached.
        let quorum = quorum
            .unwrap_or(self.shared.settings.read_quorum)
            .required(view.topology.replicas)
            .map(usize::from);

        // Only scans read the headers of many keys.
        let is_scan = is_head && keys.len() > 1;
        let required = quorum.unwrap_or(usize::MAX);
        let reads = self.query_owners(keys, fetch, is_scan, required, &view).await;
        if !is_head {
            self.read_repair(&reads, &view);
        }

        let is_unconfirmed = |read: &PendingRead<'_>| read.has_unheard && read.live.is_empty() && read.newest.is_some();
        if reads.iter().any(is_unconfirmed) {
            // The server may have restarted with old data. The client must know before it trusts the record.
            Box::pin(self.heartbeat()).await;
        }

        let failovers = reads.iter().filter(|read| read.had_failover()).count();
        self.shared.counts.add_retries(failovers as u64);

        let now_ms = self.now_ms();
        let outcomes = reads.into_iter().map(|read| {
            let reached = read.live.len();
            if let Some(server) = read.foreign {
                return Err(foreign_key(server, read.key));
            }
            if let Some(required) = quorum.filter(|&required| required > 1 && reached < required) {
                return Err(Error::Quorum { required, reached });
            }

            let lookup = read.finish(now_ms, &view);
            // A miss says something about the key only if an in-sync owner answered.
            Ok(ReadOutcome {
                is_cacheable: reached > 0 || matches!(lookup, Lookup::Hit(_)),
                lookup,
            })
        });
        outcomes.collect()
    }

    /// The newest trusted record of each key, including tombstones.
    pub(super) async fn read_newest(&self, keys: &[Key<'_>]) -> Vec<Option<Record<'static>>> {
        let reads = self.query_owners(keys, Fetch::Value, true, 1, &self.view()).await;
        reads.into_iter().map(PendingRead::newest).collect()
    }

    /// Reads all keys in at most two rounds, until `required` in-sync owners have responded.
    async fn query_owners<'k>(
        &self,
        keys: &[Key<'k>],
        fetch: Fetch,
        is_scan: bool,
        required: usize,
        view: &View,
    ) -> Vec<PendingRead<'k>> {
        let is_head = fetch == Fetch::Header;
        let mut reads: Vec<_> = keys.iter().map(|key| PendingRead::new(*key, is_head, view)).collect();

        for _ in 0..2 {
            let mut fan_out = FanOut::new(is_scan);
            for (index, read) in reads.iter_mut().enumerate() {
                read.queue_requests(index, view, required, &mut fan_out);
            }
            if fan_out.is_empty() {
                break;
            }

            for reply in self.execute(fan_out).await {
                reads[reply.index].on_reply(reply);
            }
        }
        reads
    }

    /// Sends the newest record to in-sync owners that responded with an older one or with none.
    fn read_repair(&self, reads: &[PendingRead<'_>], view: &View) {
        let now_ms = self.now_ms();
        let mut fan_out = FanOut::default();

        for read in reads.iter().filter(|read| !read.live_with_record.is_empty()) {
            let Some(newest) = &read.newest else { continue };
            let server_ttl_ms = newest.header.server_ttl_ms(now_ms, view.topology.tombstone_ms);
            if server_ttl_ms == Some(0) {
                continue;
            }

            for server in read.live.difference(read.holders).iter() {
                let key = Cow::Borrowed(read.key.bytes());
                let copy = PutRequest::copy(key, newest.clone(), server_ttl_ms, view.cleared);
                fan_out.add(server, 0, Request::Put(copy));
            }
        }

        self.send_no_reply(fan_out);
    }
}
