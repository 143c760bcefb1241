//! Connecting: the options, and the wait for the first server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::backend::{Backend, HEARTBEAT_MS, Settings, Shared};
use super::engine::Servers;
use super::fleet::Fleet;
use super::fleet::topology::Topology;
use super::protocol::member::State;
use super::status::warn_if_smaller;
use super::transport::{RespTransport, endpoint};
use crate::model::config::Quorum;
use crate::model::error::Error;
use crate::model::hybrid_clock::ManualClock;
use crate::model::shown::Quoted;
use crate::near;
use crate::store::{ShouldContinue, throttled};
use crate::system::block_on::block_on;
use crate::wire::Endpoint;

/// The options of a cache on servers.
#[derive(Clone, Debug)]
pub struct Options {
    /// Replicas of each entry in a fleet, from 1 to the number of servers. `None` means 2, or 1 for a single server. An
    /// existing fleet keeps its own number.
    pub replicas: Option<u8>,
    /// The prefix of all keys on the servers. Clients with the same prefix share one cache.
    pub prefix: String,
    /// How long a call waits for a server.
    pub timeout: Duration,
    /// How long `connect` tries to reach a server. With `None` it succeeds without one.
    pub connect_timeout: Option<Duration>,
    /// How many replicas must have a write before it is acknowledged.
    pub write_quorum: Quorum,
    /// How many replicas must answer a read.
    pub read_quorum: Quorum,
    /// How long a tombstone rejects older puts. An existing fleet keeps its own time.
    pub remember_removes: Duration,
    /// The TTL of values that are put without one.
    pub default_ttl: Option<Duration>,
    /// For inspection: creates no cache where there is none, and runs no background repair.
    pub only_looks: bool,
    /// Refuses servers that are reached over a network, even if the member list names them. For unsigned pickles, which are
    /// safe only while just this machine's users can write them.
    pub only_local: bool,
    /// Replaces the servers' time for TTLs, in tests.
    pub clock: Option<ManualClock>,
    /// The near cache's settings. `None` disables it.
    pub near: Option<near::Settings>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            replicas: None,
            prefix: "dcc:".to_owned(),
            timeout: Duration::from_millis(250),
            connect_timeout: Some(Duration::from_secs(5)),
            write_quorum: Quorum::One,
            read_quorum: Quorum::One,
            remember_removes: Duration::from_secs(3600),
            default_ttl: None,
            only_looks: false,
            only_local: false,
            clock: None,
            near: Some(near::Settings::default()),
        }
    }
}

fn invalid(argument: &'static str, value: impl ToString, expected: impl Into<String>) -> Error {
    Error::Invalid { argument, value: value.to_string(), expected: expected.into() }
}

impl Servers {
    /// Connects to the listed servers and adopts the member list that they hold. If none has one, the list becomes the fleet.
    ///
    /// # Errors
    /// [`Error::Url`] or [`Error::Invalid`] for a bad URL or option. [`Error::Unreachable`] if no server answers within
    /// `connect_timeout` or none can be used; the message says why.
    pub fn connect(urls: &[String], options: Options) -> Result<Arc<Self>, Error> {
        Self::connect_while(urls, options, &mut || true)
    }

    /// Connects like [`Servers::connect`], and gives up when `should_continue` returns false.
    ///
    /// # Errors
    /// Those of [`Servers::connect`], and [`Error::Closed`] if it gave up.
    pub fn connect_while(
        urls: &[String],
        options: Options,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Arc<Self>, Error> {
        let named = urls.iter().map(endpoint).collect::<Result<Vec<_>, _>>()?;
        let count = u8::try_from(named.len()).unwrap_or(u8::MAX);
        let replicas = options.replicas.unwrap_or(count.clamp(1, 2));
        if !(1..=count).contains(&replicas) {
            return Err(invalid("replicas", replicas, format!("from 1 to {count}")));
        }
        if options.timeout < Duration::from_millis(1) {
            return Err(invalid("timeout", format!("{} s", options.timeout.as_secs_f64()), "at least a millisecond"));
        }
        let addresses: Vec<String> = named.iter().map(Endpoint::to_string).collect();
        let remember_ms = u64::try_from(options.remember_removes.as_millis()).unwrap_or(u64::MAX);
        let topology = Topology::first(&addresses, replicas, remember_ms)?;
        let wire = crate::wire::Settings {
            connect_timeout: options
                .connect_timeout
                .unwrap_or(Duration::MAX)
                .min((options.timeout * 4).max(Duration::from_secs(1))),
            ..crate::wire::Settings::default()
        };
        let transport =
            RespTransport::new(named, &options.prefix, options.timeout, wire).only_local(options.only_local);
        let Options { write_quorum, read_quorum, only_looks: read_only, clock, near, .. } = options;
        let near = near.filter(|_| !read_only);
        let shared = Shared::new(Settings { write_quorum, read_quorum, read_only, clock, near });
        let servers = Arc::new(Self::new(block_on(Fleet::connect(transport, shared, topology)), options.default_ttl));
        if let Some(patience) = options.connect_timeout {
            servers.wait_for_a_server(patience, should_continue)?;
        }
        // No invalidations arrive yet, so near-cache entries expire quickly.
        servers.backend().trust_near(|_| None);
        if !read_only {
            warn_if_smaller(&servers.backend().roster(), count, replicas);
            servers.start();
            servers.wait_until_in_sync(should_continue)?;
        } else if servers.backend().roster().epoch == 0 {
            let why = format!("none has a cache with the prefix {}", Quoted(&options.prefix));
            return Err(Error::Unreachable { why });
        }
        Ok(servers)
    }

    /// Sends heartbeats until a server answers.
    fn wait_for_a_server(&self, patience: Duration, should_continue: ShouldContinue<'_>) -> Result<(), Error> {
        let began = Instant::now();
        loop {
            let all = self.status();
            if all.iter().any(|server| server.state > State::Unheard) {
                return Ok(());
            }
            if all.iter().all(|server| server.is_misconfigured()) || began.elapsed() >= patience {
                let why = all.iter().map(|server| format!("{}: {}", server.address, server.trouble()));
                return Err(Error::Unreachable { why: why.collect::<Vec<_>>().join("; ") });
            }
            if !should_continue() {
                return Err(Error::Closed);
            }
            std::thread::sleep(Duration::from_millis(50));
            block_on(self.backend().heartbeat());
        }
    }

    /// The servers of a new fleet count as in sync after the first repair, which is quick because they are empty. Waits for
    /// that, for at most one heartbeat interval.
    fn wait_until_in_sync(&self, should_continue: ShouldContinue<'_>) -> Result<(), Error> {
        let (began, mut should_continue) = (Instant::now(), throttled(should_continue));
        let all_need_resync = || self.backend().roster().servers.iter().all(|server| server.state < State::Behind);
        while all_need_resync() && began.elapsed() < Duration::from_millis(HEARTBEAT_MS) {
            std::thread::sleep(Duration::from_millis(1));
            if !should_continue() {
                return Err(Error::Closed);
            }
        }
        Ok(())
    }
}
