//! A deployment's reads: values, headers, and the stampede-protection lease, which is read together with a header.

use std::borrow::Cow;

use super::Deployment;
use super::route::Reply;
use crate::model::error::Error;
use crate::model::hash::KeyPrint;
use crate::model::key::Key;
use crate::remote::backend::{Backend, Fetch, Lookup, ReadOutcome, Replica, foreign_key};
use crate::remote::protocol::member::State;
use crate::remote::protocol::record::{Header, Record};
use crate::remote::protocol::request::{LeaseKind, Request, Response};
use crate::remote::protocol::transport::Transport;
use crate::telemetry::counters::Miss;

/// What a primary holds for a key.
enum Held {
    /// A record that no clear covers, or `None`.
    Record(Option<Record<'static>>),
    /// Something that another program stored.
    Foreign,
    /// The primary did not answer.
    Unknown,
}

impl Held {
    fn of(reply: Reply, cleared: Option<Header>) -> Self {
        let record = match reply.response {
            Ok(Response::Record(record)) => record,
            Ok(Response::Head(header)) => header.map(Record::without_value),
            Ok(Response::NotOurs) => return Self::Foreign,
            _ => return Self::Unknown,
        };
        Self::Record(record.filter(|record| cleared.is_none_or(|cleared| !cleared.clears(&record.header))))
    }

    /// `None` unless the primary answered with a record or a miss.
    fn record(self) -> Option<Option<Record<'static>>> {
        if let Self::Record(record) = self { Some(record) } else { None }
    }
}

impl<T: Transport> Deployment<T> {
    fn fetch<'a>(&'a self, keys: &'a [Key<'_>], fetch: Fetch) -> impl Future<Output = Vec<Reply>> {
        let request = if fetch == Fetch::Value { Request::Read } else { Request::Head };
        self.route(keys.iter().map(|key| request(Cow::Borrowed(key.bytes()))).collect(), false)
    }

    pub(super) async fn read_keys(&self, keys: &[Key<'_>], fetch: Fetch) -> Vec<Result<ReadOutcome, Error>> {
        let replies = self.fetch(keys, fetch).await;
        let (now_ms, cleared) = (self.now_ms(), self.last_clear());
        let outcome = |(key, reply): (&Key<'_>, Reply)| {
            // No listener may be connected yet to a node that is still importing the slot.
            let (server, is_cacheable) = (reply.server, !reply.is_migrating);
            let lookup = match Held::of(reply, cleared) {
                Held::Foreign => return Err(foreign_key(server, *key)),
                Held::Unknown => {
                    return Ok(ReadOutcome { lookup: Lookup::Miss(Miss::ServerDown), is_cacheable: false });
                }
                Held::Record(None) => Lookup::Miss(Miss::NeverSeen),
                Held::Record(Some(record)) if record.header.is_remove() => Lookup::Miss(Miss::Removed),
                Held::Record(Some(record)) if record.header.is_over(now_ms) => Lookup::Miss(Miss::Expired),
                Held::Record(Some(record)) => Lookup::Hit(record),
            };
            Ok(ReadOutcome { lookup, is_cacheable })
        };
        keys.iter().zip(replies).map(outcome).collect()
    }

    pub(super) async fn read_records(&self, keys: &[Key<'_>]) -> Vec<Option<Record<'static>>> {
        let replies = self.fetch(keys, Fetch::Value).await;
        let cleared = self.last_clear();
        replies.into_iter().map(|reply| Held::of(reply, cleared).record().flatten()).collect()
    }

    pub(super) async fn inspect_keys(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>> {
        let replies = self.fetch(keys, Fetch::Header).await;
        let cleared = self.last_clear();
        let replica = |reply: Reply| {
            let (server, state) = (reply.server, if reply.response.is_ok() { State::Live } else { State::Down });
            let held = Held::of(reply, cleared).record().map(|record| record.map(|record| record.header));
            vec![Replica { server, state, held }]
        };
        replies.into_iter().map(replica).collect()
    }

    pub(super) async fn lease_key(&self, key: Key<'_>, holder: u64, ms: u64) -> (bool, Option<Header>) {
        let print = KeyPrint::of(key.bytes());
        let kind = match self.layout.load().is_cluster {
            true => LeaseKind::FillInSlot(print, self.partition_of(key)),
            false => LeaseKind::Fill(print),
        };
        // In this order: the previous holder stores its value before it releases the lease.
        let requests = vec![Request::Lease { kind, holder, ms }, Request::Head(Cow::Borrowed(key.bytes()))];
        let mut replies = self.route(requests, false).await;
        let held = replies.pop().and_then(|reply| Held::of(reply, self.last_clear()).record().flatten());
        let is_taken = replies.iter().any(|reply| matches!(reply.response, Ok(Response::Lease(false))));
        (!is_taken, held.map(|record| record.header))
    }
}
