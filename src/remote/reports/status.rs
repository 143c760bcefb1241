//! A server's state for operators, with advice about its configuration. Used by `servers()`, the reports and the log.

use crate::backend::Problem;
use crate::protocol::member::State;
use crate::protocol::request::{AHEAD_MAX_MS, Memory};
use dcc_core::system::warn_once::log_once;
use dcc_model::escape::Escaped;
use dcc_model::ids::NodeId;
use dcc_resp::wire::{ConnectionError, ErrorEffect, Health, ServerError, ServerErrorKind};

pub(super) const LOG_TARGET: &str = "distributed_consistent_cache::remote::status";

pub(crate) const VOLATILE_POLICY_ADVICE: &str = "its maxmemory-policy evicts only keys with a TTL, and some entries have none, so it will refuse writes \
                        once they fill it: set maxmemory-policy to allkeys-lru, or give every entry a TTL (default_ttl=)";

pub(crate) const CLIENT_LIMIT_ADVICE: &str = "invalidations for a stopped process can pile up until they evict every entry: set \
                               maxmemory-clients, for example to 60%, which still allows the largest value";

pub(crate) const SHARED_HOST_ADVICE: &str = "some of its keys have too many of their replicas on its host, and fail \
                                             with it: run `dccache fleet zones --by-host`";

pub(crate) const RESTORE_ADVICE: &str = "repair cannot keep its eviction order, so it may evict hot keys early: add \
                                         +restore to the user's ACL rule, and allow DUMP, PTTL and OBJECT";

const QUARANTINED: &str = "it has just come back: until all clients have replayed their writes, older \
                           results are misses and reads of older values wait";

/// A server's state, as this process last saw it.
#[derive(Clone, Debug)]
pub struct ServerStatus {
    /// Its number.
    pub id: NodeId,
    /// Its canonical URL, without credentials. It is the same for `redis://` and `valkey://`.
    pub address: String,
    /// Its address for messages, with the scheme that the user wrote.
    pub url: String,
    /// Its zone, if it has one.
    pub zone: Option<String>,
    /// Its zone once the rebalance, if there is one, has ended.
    pub next_zone: Option<String>,
    /// Another address in the fleet that leads to the same server.
    pub same_as: Option<String>,
    /// How far its data can be trusted.
    pub state: State,
    /// What the backend has found wrong with it.
    pub problem: Option<Problem>,
    /// The state of its connection.
    pub health: Option<Health>,
    /// Its memory, if it reports that.
    pub memory: Option<Memory>,
    /// The keys that it has evicted since it started, of any program, if it reports that.
    pub evictions: Option<u64>,
    /// Writes that it missed and that other servers hold hints for. `None` if the number is unknown.
    pub missed: Option<u64>,
    /// How far its clock is ahead of the other servers', in microseconds.
    pub ahead_us: i64,
    /// It has just come back, and its older entries are not served yet. Its state is at best `Unheard` meanwhile.
    pub is_quarantined: bool,
    /// Advice about settings that will cause trouble later.
    pub findings: Vec<&'static str>,
}

impl ServerStatus {
    /// The errors that it gave in the handshake or to a recent request.
    fn errors(&self) -> impl Iterator<Item = &ServerError> {
        let health = self.health.as_ref();
        let down = health.and_then(|health| match &health.down {
            Some((_, ConnectionError::Refused(error))) => Some(error),
            _ => None,
        });
        down.into_iter()
            .chain(health.and_then(|health| health.refused.as_ref()))
            .map(|error| &**error)
    }

    /// Its address and why a call to it fails, if that is known. It may refuse logins or fail scripts while
    /// heartbeats still work.
    pub(crate) fn cause(&self) -> Option<String> {
        let refusal = || {
            self.errors()
                .find(|error| matches!(error.kind.effect(), ErrorEffect::Setup | ErrorEffect::Command))
                .map(ServerError::to_string)
        };
        let why = Some(self.trouble())
            .filter(|trouble| !trouble.is_empty())
            .or_else(refusal)?;
        Some(format!("{}: {why}", self.url))
    }

    /// Whether it answers but cannot be used until an operator acts.
    pub(crate) fn is_misconfigured(&self) -> bool {
        self.problem.as_ref().is_some_and(Problem::is_permanent)
            || self.errors().any(|error| error.kind.effect() == ErrorEffect::Setup)
    }

    /// What is wrong with its configuration, and what to do about it.
    pub fn advice(&self) -> Vec<String> {
        let errors = self.errors().filter(|error| needs_operator(error.kind)).map(|error| {
            if error.is_other_process() {
                error.to_string()
            } else {
                error.advice()
            }
        });
        let problem = self.problem.as_ref().map(Problem::to_string);
        let same = self.same_as.as_deref().map(same_as);
        let memory = self.memory.as_ref().and_then(memory_advice);
        let clock = clock_advice(self.ahead_us);
        let found = memory.into_iter().chain(clock).chain(self.findings.iter().copied());

        errors
            .chain(problem)
            .chain(same)
            .chain(found.map(str::to_owned))
            .collect()
    }

    /// The part of its advice that says why one failure can cost several replicas of a key.
    pub fn placement_advice(&self) -> Vec<String> {
        let same = self.same_as.as_deref().map(same_as);
        let shared_host = self
            .findings
            .contains(&SHARED_HOST_ADVICE)
            .then(|| SHARED_HOST_ADVICE.to_owned());
        same.into_iter().chain(shared_host).collect()
    }

    /// Whether it answered the last request.
    pub fn is_up(&self) -> bool {
        self.state > State::Down
    }

    /// Why it is not in use. Empty if it is.
    pub fn trouble(&self) -> String {
        match self.health.as_ref().and_then(|health| health.down.as_ref()) {
            Some((_, why)) => match self.problem.as_ref().filter(|problem| problem.is_announced_address()) {
                Some(problem) => format!("{}; {problem}", why.log_message()),
                None => why.log_message(),
            },
            None if self.is_quarantined && self.is_up() => QUARANTINED.to_owned(),
            None if self.state <= State::Unheard => {
                let error = self.errors().next().map(ServerError::to_string);
                let why = error.or_else(|| self.problem.as_ref().map(Problem::to_string));
                why.unwrap_or_else(|| match self.state {
                    State::Down => "it did not answer the last request".to_owned(),
                    _ => "it has not answered yet".to_owned(),
                })
            }
            None => String::new(),
        }
    }
}

/// The advice for a server that is in the fleet under two addresses.
pub(crate) fn same_as(other: &str) -> String {
    format!(
        "it is the same server as {}, so its two replicas are not independent: name each server once",
        Escaped(other)
    )
}

/// Whether an error stays until an operator changes something.
const fn needs_operator(kind: ServerErrorKind) -> bool {
    !matches!(
        kind,
        ServerErrorKind::Loading | ServerErrorKind::Busy | ServerErrorKind::NoScript | ServerErrorKind::Other
    )
}

fn memory_advice(memory: &Memory) -> Option<&'static str> {
    match (memory.bytes_max, &*memory.policy) {
        (0, _) => Some("it has no memory limit: set maxmemory, and maxmemory-policy to allkeys-lru"),
        (_, "noeviction") => Some("it will refuse writes when it is full: set maxmemory-policy to allkeys-lru"),
        _ => None,
    }
}

fn clock_advice(ahead_us: i64) -> Option<&'static str> {
    let behind = "its clock is more than 5 seconds behind the others: synchronize the clocks of all servers";
    let ahead = "its clock is more than 5 seconds ahead of the others: synchronize the clocks of all servers";
    (ahead_us.unsigned_abs() > AHEAD_MAX_MS * 1000).then_some(if ahead_us < 0 { behind } else { ahead })
}

/// Warns about given servers that the existing fleet does not use.
pub(crate) fn warn_if_unused(unused: &[String]) {
    for address in unused {
        log::warn!(target: LOG_TARGET,
            "{}: not used, because the existing fleet with this prefix does not list it. Add it with add_server or \
             `dccache fleet add`",
            Escaped(address)
        );
    }
}

/// Logs each piece of advice once per server and process.
pub(crate) fn log_advice(servers: &[ServerStatus]) {
    // The connection has already logged why a server is down.
    let is_connected = |server: &&ServerStatus| server.health.as_ref().is_some_and(|health| health.down.is_none());
    for server in servers.iter().filter(is_connected) {
        for advice in server.advice() {
            // Almost every server lacks a client limit, and few ever suffer from that.
            let level = if advice == CLIENT_LIMIT_ADVICE {
                log::Level::Info
            } else {
                log::Level::Warn
            };
            log_once(level, &format!("{}: {advice}", Escaped(&server.url)));
        }
    }
}
