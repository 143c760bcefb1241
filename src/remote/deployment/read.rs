//! A deployment's reads: values and headers.

use std::borrow::Cow;

use super::Deployment;
use super::route::{Mode, Reply};
use crate::backend::{Backend, Fetch, Lookup, ReadOutcome, Replica, foreign_key};
use crate::protocol::member::State;
use crate::protocol::record::{Header, Record};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::telemetry::counters::Miss;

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
        let counts =
            |header: &Header| !header.is_placeholder() && cleared.is_none_or(|cleared| !cleared.clears(header));
        Self::Record(record.filter(|record| counts(&record.header)))
    }

    /// `None` unless the primary answered with a record or a miss.
    fn record(self) -> Option<Option<Record<'static>>> {
        if let Self::Record(record) = self {
            Some(record)
        } else {
            None
        }
    }
}

impl<T: Transport> Deployment<T> {
    fn fetch<'a>(&'a self, keys: &'a [Key<'_>], fetch: Fetch, is_scan: bool) -> impl Future<Output = Vec<Reply>> {
        let request = if fetch == Fetch::Value {
            Request::Read
        } else {
            Request::Head
        };
        // Only scans read the headers of many keys.
        let mode = if is_scan || fetch == Fetch::Header && keys.len() > 1 {
            Mode::Background
        } else {
            Mode::Plain
        };
        self.route(
            keys.iter().map(|key| request(Cow::Borrowed(key.bytes()))).collect(),
            mode,
        )
    }

    pub(super) async fn read_keys(&self, keys: &[Key<'_>], fetch: Fetch) -> Vec<Result<ReadOutcome, Error>> {
        self.read_outcomes(keys, self.fetch(keys, fetch, false).await)
    }

    pub(super) fn read_outcomes(&self, keys: &[Key<'_>], replies: Vec<Reply>) -> Vec<Result<ReadOutcome, Error>> {
        let now_ms = self.now_ms();
        let layout = self.layout.load();
        // A slot can migrate unnoticed to a primary that is unreachable. Only the keys that exist are invalidated then.
        let cleared = layout.cleared;
        let hears_all = layout.primaries.iter().all(|of| of.state == State::Live);
        let outcome = |(key, reply): (&Key<'_>, Reply)| {
            // No listener may be connected yet to a node that is still importing the slot.
            let server = reply.server;
            let is_cacheable = !reply.is_migrating;
            let lookup = match Held::of(reply, cleared) {
                Held::Foreign => return Err(foreign_key(server, *key)),
                Held::Unknown => {
                    return Ok(ReadOutcome {
                        lookup: Lookup::Miss(Miss::ServerDown),
                        is_cacheable: false,
                    });
                }
                Held::Record(None) => {
                    return Ok(ReadOutcome {
                        lookup: Lookup::Miss(Miss::NeverSeen),
                        is_cacheable: is_cacheable && hears_all,
                    });
                }
                Held::Record(Some(record)) if record.header.is_remove() => Lookup::Miss(Miss::Removed),
                Held::Record(Some(record)) if record.header.is_over(now_ms) => Lookup::Miss(Miss::Expired),
                Held::Record(Some(record)) => Lookup::Hit(record),
            };
            Ok(ReadOutcome { lookup, is_cacheable })
        };
        keys.iter().zip(replies).map(outcome).collect()
    }

    pub(super) async fn read_records(&self, keys: &[Key<'_>]) -> Vec<Option<Record<'static>>> {
        let replies = self.fetch(keys, Fetch::Value, true).await;
        let cleared = self.last_clear();
        replies
            .into_iter()
            .map(|reply| Held::of(reply, cleared).record().flatten())
            .collect()
    }

    pub(super) async fn inspect_keys(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>> {
        let replies = self.fetch(keys, Fetch::Header, false).await;
        let cleared = self.last_clear();
        let replica = |reply: Reply| {
            let server = reply.server;
            let state = if reply.response.is_ok() {
                State::Live
            } else {
                State::Down
            };
            vec![Replica::new(server, state, reply.response.as_ref().ok(), cleared)]
        };
        replies.into_iter().map(replica).collect()
    }
}
