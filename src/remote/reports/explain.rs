//! `explain` for a cache on servers: what each replica of a key holds, what a get would return, and why.
//!
//! Invariant: it writes nothing.

use super::status::ServerStatus;
use crate::backend::writes::unacknowledged;
use crate::backend::{Backend, Fetch, Lookup, Replica};
use crate::engine::Servers;
use crate::near::{Near, NearLookup, Usage};
use crate::protocol::member::State;
use crate::protocol::monitoring::Monitoring;
use crate::protocol::record::HEADER_BYTES;
use dcc_core::observe::explained::{Explanation, INVALIDATED, OwnerReport};
use dcc_core::store::tags::why_invalid;
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::counters::Miss;
use dcc_core::values::layout::tags_of;
use dcc_core::values::tags;
use dcc_model::error::Error;
use dcc_model::hybrid_clock::age;
use dcc_model::key::Key;
use dcc_model::value::Value;

impl Servers {
    /// The message for an [`Error::Quorum`]. It names the servers that have failed.
    pub fn explain_unconfirmed(&self, error: &Error) -> String {
        let servers = self.status();
        let causes: Vec<_> = servers.iter().filter_map(ServerStatus::cause).collect();

        // Without replicas, the error counts shards, and no setting changes how many it needs.
        let message = match self.backend().replicas() {
            1 => unacknowledged().to_string(),
            _ => error.to_string(),
        };
        match (causes.as_slice(), servers.as_slice()) {
            ([], [only]) => format!("{}: {message}", only.url),
            ([], _) => message,
            _ => format!("{}; {message}", causes.join("; ")),
        }
    }

    /// Reports what each owner holds for a key, and what a read would return.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn explain(&self, key: Key<'_>) -> Result<Explanation, Error> {
        let owners = block_on(self.client.inspect(key))?;
        let now_ms = self.backend().now_ms();
        let partition = self.backend().partition_of(key);

        let found = block_on(self.client.peek(key));
        let has_stamps = matches!(&found, Ok(Lookup::Hit(record)) if record.header.has_tags);
        let invalid = has_stamps.then(|| block_on(self.why_invalid(key))).flatten();
        let is_invalid = invalid.is_some();

        let (answer, reason, sentence) = match found {
            Ok(Lookup::Hit(_)) if is_invalid => (Ok(None), Some(INVALIDATED), invalid.unwrap_or_default()),
            Ok(Lookup::Hit(record)) => {
                let timestamp = record.header.version.timestamp;
                let sentence = format!("a get finds the value with timestamp {}", timestamp.get());
                (Ok(Some(timestamp)), None, sentence)
            }
            Ok(Lookup::Miss(miss)) => {
                let sentence = format!("a get misses: {}", describe_miss(miss));
                (Ok(None), Some(miss.name()), sentence)
            }
            Err(Error::Closed) => return Err(Error::Closed),
            Err(error) => {
                let sentence = match error {
                    Error::Quorum { .. } => "a get fails: too few replicas respond".to_owned(),
                    _ => format!("a get fails: {error}"),
                };
                (Err(error), Some("quorum"), sentence)
            }
        };

        let mut owners: Vec<_> = owners.iter().map(|replica| owner_report(replica, now_ms)).collect();
        let mut holders: Vec<_> = owners.iter_mut().filter(|owner| owner.knows == "live").collect();
        let requests = holders
            .iter()
            .map(|owner| (owner.node, Monitoring::RecordBytes(key.bytes().to_vec())))
            .collect();
        for (owner, words) in holders.iter_mut().zip(block_on(self.monitor(requests, true))) {
            let bytes = words.and_then(|words| std::str::from_utf8(words.first()?).ok()?.parse::<usize>().ok());
            owner.value_bytes = bytes.and_then(|bytes| bytes.checked_sub(HEADER_BYTES));
        }

        let is_hit = matches!(answer, Ok(Some(_)));
        let near = self
            .client
            .near()
            .map(|near| self.explain_near(near, key, is_hit, is_invalid));
        let explanation = Explanation {
            partition,
            owners,
            answer,
            reason,
            sentence,
            near,
        };

        let backend = self.backend();
        let cleared = backend.last_clear().map(|cleared| cleared.version.timestamp);
        Ok(explanation.after_clear(key, cleared, &backend.shared().clear_rejections, backend.time_us()))
    }

    /// Names the dependency that has invalidated a key's value.
    async fn why_invalid(&self, key: Key<'_>) -> Option<String> {
        let backend = self.backend();
        let Lookup::Hit(record) = backend.read_many(&[key], Fetch::Value, None).await.pop()?.ok()?.lookup else {
            return None;
        };

        let stamps = tags::read(tags_of(Value::stored(&record.value, record.header.form)))?;
        let generation_keys: Vec<_> = stamps.iter().map(|(name, _)| Key::stored(name)).collect();
        let reads = backend.read_many(&generation_keys, Fetch::Header, None).await;
        let found = reads
            .into_iter()
            .map(|read| Some(read.ok()?.lookup.header()?.version.timestamp));
        why_invalid(&stamps, found)
    }

    /// `is_hit`: the servers have a valid value. `is_invalid`: they have one whose dependency was invalidated.
    fn explain_near(&self, near: &Near, key: Key<'_>, is_hit: bool, is_invalid: bool) -> String {
        let now_us = self.backend().now_us();
        let now_ms = || self.backend().now_ms();
        if let Some(scope) = near.scope_report(now_us).filter(|_| !near.keeps(key)) {
            return format!("not used for this key, so a get asks the servers. {}", scope.reason());
        }

        let lag = format!("at most {:.1} s behind the servers", near.age_max(now_us).as_secs_f64());
        match near.read(key, Usage::Peek, true, now_us, now_ms, &mut |_, _| {}) {
            NearLookup::Hit(_) if is_invalid => format!("has the value, {lag}, but it is invalidated here too"),
            NearLookup::Hit(_) if !is_hit => format!("has an outdated value, {lag}, until its invalidation arrives"),
            NearLookup::Miss(_) if is_hit => format!("has an outdated miss, {lag}, until its invalidation arrives"),
            NearLookup::Hit(_) => format!("has the value, {lag}, and a get returns it"),
            NearLookup::Miss(_) => format!("has a cached miss, {lag}, and a get returns it"),
            NearLookup::Unknown | NearLookup::Busy if near.is_trusted(now_us) => {
                "no entry, so a get asks the servers".to_owned()
            }
            NearLookup::Unknown | NearLookup::Busy => {
                "not in use until the servers confirm that all invalidations have arrived".to_owned()
            }
        }
    }
}

/// The report for one replica.
fn owner_report(replica: &Replica, now_ms: u64) -> OwnerReport {
    let held = replica.header();
    let is_miss = held.is_some_and(|held| held.is_miss_at(now_ms));
    let remaining = held
        .filter(|_| !is_miss)
        .and_then(|held| held.version.lifetime.remaining(now_ms));

    OwnerReport {
        node: replica.server,
        state: replica.state.name(),
        synced: (!replica.is_unknown()).then_some(replica.state == State::Live),
        knows: match held {
            None if replica.is_unknown() => "no answer",
            None => "nothing",
            Some(held) if held.is_remove() => "removed",
            _ if is_miss => "expired",
            _ => "live",
        },
        timestamp: held.map(|held| held.version.timestamp.get()),
        age: held
            .filter(|held| held.clock_us().is_some())
            .and_then(|held| age(held.version.timestamp))
            .map(|age| age.as_secs_f64()),
        ttl: remaining.map(|remaining| remaining.as_secs_f64()),
        ..OwnerReport::default()
    }
}

/// The reason for a miss, as a sentence.
const fn describe_miss(miss: Miss) -> &'static str {
    match miss {
        Miss::Removed => "the key was removed",
        Miss::Expired => "its TTL has expired",
        Miss::ServerDown | Miss::OwnerDown => "every server that it can be read from is down",
        Miss::Cold => "the reachable servers lost their data, and need a resync",
        Miss::Behind | Miss::NotSynced => "the reachable servers missed writes, and have not caught up yet",
        Miss::Superseded => "only servers that may have missed writes have a value",
        Miss::NeverSeen | Miss::Evicted => "no server has it: it was never written, was evicted, or has expired",
    }
}
