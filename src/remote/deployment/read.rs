//! A deployment's reads: values and headers.

use std::borrow::Cow;

use super::Deployment;
use super::route::{RouteMode, RoutedReply};
use crate::backend::{Backend, Fetch, Lookup, ReadOutcome, Replica, foreign_key};
use crate::protocol::member::State;
use crate::protocol::record::{Header, Record};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::telemetry::counters::Miss;
use dcc_model::error::Error;
use dcc_model::generation_key::{KEY_BYTES_MAX, is_in_slot, key_of};
use dcc_model::key::Key;

/// A record that is dated ahead by less only shows the jitter of the clients' estimates.
const CLOCK_STEP_MIN_MS: u64 = 100;

/// What a primary holds for a key.
enum KeyContent {
    /// A record that no clear covers, or `None`.
    Record(Option<Record<'static>>),
    /// Something that another program stored.
    Foreign,
    /// The primary did not answer.
    Unknown,
}

impl KeyContent {
    fn from_reply(reply: RoutedReply, cleared: Option<Header>) -> Self {
        let record = match reply.response {
            Ok(Response::Record(record)) => record,
            Ok(Response::Head(header)) => header.map(Record::without_value),
            Ok(Response::ForeignData) => return Self::Foreign,
            _ => return Self::Unknown,
        };

        let is_visible = |header: &Header| !header.is_placeholder() && !header.is_cleared_by(cleared);
        Self::Record(record.filter(|record| is_visible(&record.header)))
    }

    fn into_record(self) -> Option<Record<'static>> {
        match self {
            Self::Record(record) => record,
            Self::Foreign | Self::Unknown => None,
        }
    }
}

impl<T: Transport> Deployment<T> {
    fn fetch<'a>(&'a self, keys: &'a [Key<'_>], fetch: Fetch, is_scan: bool) -> impl Future<Output = Vec<RoutedReply>> {
        let request = if fetch == Fetch::Value {
            Request::Read
        } else {
            Request::Head
        };
        // Only scans read the headers of many keys.
        let mode = if is_scan || fetch == Fetch::Header && keys.len() > 1 {
            RouteMode::Background
        } else {
            RouteMode::Plain
        };

        let requests = keys.iter().map(|key| request(Cow::Borrowed(key.bytes()))).collect();
        self.route(requests, mode)
    }

    pub(super) async fn read_keys(&self, keys: &[Key<'_>], fetch: Fetch) -> Vec<Result<ReadOutcome, Error>> {
        self.read_outcomes(keys, self.fetch(keys, fetch, false).await)
    }

    /// Whether this is a generation key that writes of its key do not remove. It is from a former fleet, or from the
    /// snapshot of another cache.
    fn is_misnamed(&self, key: Key<'_>) -> bool {
        let Some(used) = key_of(key.bytes()) else { return false };
        let may_have_other_slot = if is_in_slot(key.bytes(), 0) {
            self.layout.load().listed_members > 0
        } else {
            // A shortened key does not show its slot.
            used.len() > KEY_BYTES_MAX
        };
        !may_have_other_slot && !is_in_slot(key.bytes(), self.config.keyspace.slot(used))
    }

    pub(super) fn read_outcomes(&self, keys: &[Key<'_>], replies: Vec<RoutedReply>) -> Vec<Result<ReadOutcome, Error>> {
        let now_ms = self.now_ms();
        let layout = self.layout.load();
        let cleared = layout.cleared;

        let outcome = |key: &Key<'_>, reply: RoutedReply| {
            let server = reply.server;
            // No listener may be connected yet to a node that is still importing the slot.
            let is_cacheable = !reply.is_migrating;

            let content = KeyContent::from_reply(reply, cleared);
            if let KeyContent::Record(Some(record)) = &content {
                self.follow_if_ahead(record.header, now_ms);
            }

            let lookup = match content {
                KeyContent::Foreign => return Err(foreign_key(server, *key)),
                KeyContent::Unknown => {
                    return Ok(ReadOutcome {
                        lookup: Lookup::Miss(Miss::ServerDown),
                        is_cacheable: false,
                    });
                }
                KeyContent::Record(None) => {
                    return Ok(ReadOutcome {
                        lookup: Lookup::Miss(Miss::NeverSeen),
                        is_cacheable: is_cacheable && layout.tracks_all_primaries(),
                    });
                }
                KeyContent::Record(Some(record)) if record.header.is_remove() => Lookup::Miss(Miss::Removed),
                KeyContent::Record(Some(record)) if record.header.is_miss_at(now_ms) => Lookup::Miss(Miss::Expired),
                KeyContent::Record(Some(_)) if self.is_misnamed(*key) => Lookup::Miss(Miss::Removed),
                KeyContent::Record(Some(record)) => Lookup::Hit(record),
            };
            Ok(ReadOutcome { lookup, is_cacheable })
        };
        keys.iter()
            .zip(replies)
            .map(|(key, reply)| outcome(key, reply))
            .collect()
    }

    /// Advances the clock past a record from before a small step back of the server's clock. A guarded set would
    /// otherwise lose to a delete that came before its miss.
    #[inline]
    fn follow_if_ahead(&self, header: Header, now_ms: u64) {
        let dated_ms = header.written_ms.min(header.version.timestamp.get() / 1000);
        if dated_ms > now_ms + CLOCK_STEP_MIN_MS {
            self.observe_timestamp(header.version.timestamp);
        }
    }

    pub(super) async fn read_records(&self, keys: &[Key<'_>]) -> Vec<Option<Record<'static>>> {
        let replies = self.fetch(keys, Fetch::Value, true).await;
        let cleared = self.last_clear();
        replies
            .into_iter()
            .map(|reply| KeyContent::from_reply(reply, cleared).into_record())
            .collect()
    }

    pub(super) async fn inspect_keys(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>> {
        let replies = self.fetch(keys, Fetch::Header, false).await;
        let cleared = self.last_clear();

        let replica = |reply: RoutedReply| {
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
