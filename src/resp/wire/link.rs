//! One process's shared connection to a server, and its circuit breaker.
//!
//! ```text
//!   idle --first call--> connecting --> live --connection lost--> idle
//!                             |          |
//!                          failure    timeout
//!                             +--> down <+    calls fail at once; a thread probes with back-off until it is live
//! ```
//!
//! Invariant: one call waits for a server that does not answer. Later calls fail at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::connection_error::ConnectionError;
use super::endpoint::Endpoint;
use super::opening::open;
use super::permissions::Permissions;
use super::probe::Probe;
use super::server_error::Trouble;
use super::settings::{ServerInfo, Settings};
use super::size_limit::SizeLimit;
use super::suspension;
use dcc_core::system::lock::{Condvar, Mutex};
use dcc_core::system::signals::begin;

const LOG_TARGET: &str = "distributed_consistent_cache::wire::link";

/// The longest pause between probes of a server that may recover by itself. All clients must be back at about the same
/// time, because each waits only briefly for the others to replay their invalidations.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The longest pause between probes of a misconfigured server, where each one may add a line to its log.
const PAUSE_MAX_MISCONFIGURED: Duration = Duration::from_secs(10);

/// The longest pause between logins that are refused while a provider may have valid credentials at any moment.
const PAUSE_MAX_REJECTED: Duration = Duration::from_secs(1);

/// A call waits at most this many `connect_timeout`s for another thread's attempt. That attempt ends by itself within three,
/// even with a second login and a distant server.
const WAIT_FACTOR: u32 = 4;

/// What a forked child shares with its parent.
pub(super) struct About {
    pub(super) endpoint: Endpoint,
    pub(super) settings: Settings,
    pub(super) permissions: Arc<Permissions>,
    /// See [`super::Server::epoch`].
    pub(super) epoch: AtomicU64,
}

pub(super) struct Link {
    about: Arc<About>,
    state: Mutex<State>,
    changed: Condvar,
    /// Whether the phase is [`Phase::Down`], readable without the lock.
    is_down: AtomicBool,
    pub(super) size_limit: Arc<SizeLimit>,
}

struct State {
    phase: Phase,
    info: Option<Arc<ServerInfo>>,
    connections: u64,
}

enum Phase {
    Idle,
    /// One call connects, and the others wait for it.
    Connecting,
    Live(Arc<Connection>),
    Down {
        since: Instant,
        why: ConnectionError,
        _probe: Probe,
    },
}

/// A snapshot of a link's state.
pub(super) struct Known {
    pub(super) down: Option<(Instant, ConnectionError)>,
    pub(super) info: Option<Arc<ServerInfo>>,
    pub(super) connections: u64,
}

impl Link {
    pub(super) fn new(about: Arc<About>) -> Arc<Self> {
        let state = Mutex::new(State {
            phase: Phase::Idle,
            info: None,
            connections: 0,
        });
        let changed = Condvar::default();
        let is_down = AtomicBool::new(false);
        Arc::new(Self {
            about,
            state,
            changed,
            is_down,
            size_limit: Arc::default(),
        })
    }

    /// The shared connection, and whether the caller had to wait for it. A caller that finds an attempt under way gets its
    /// result: giving up earlier would fail the call while the breaker is closed and the cause is unknown.
    pub(super) fn connection(self: &Arc<Self>) -> Result<(Arc<Connection>, bool), ConnectionError> {
        self.connection_within(self.about.settings.connect_timeout.saturating_mul(WAIT_FACTOR))
    }

    /// Like [`Link::connection`], but gives up after `limit`.
    pub(super) fn connection_within(
        self: &Arc<Self>,
        limit: Duration,
    ) -> Result<(Arc<Connection>, bool), ConnectionError> {
        let last_resume = suspension::last_resume();
        let mut state = self.state.lock();
        let mut waiting_since = None;
        loop {
            match &state.phase {
                Phase::Live(connection) if connection.last_resume >= last_resume => {
                    return Ok((Arc::clone(connection), waiting_since.is_some()));
                }
                Phase::Down { why, .. } => return Err(why.before_sending()),
                // A connection from before a suspension is replaced. It closes when its last caller is done.
                Phase::Live(_) | Phase::Idle => break,
                Phase::Connecting => {
                    let left = limit.saturating_sub(waiting_since.get_or_insert_with(Instant::now).elapsed());
                    if left.is_zero() {
                        return Err(ConnectionError::Down("connecting timed out".into()));
                    }
                    self.changed.wait_for(&mut state, left);
                }
            }
        }
        let replaced = self.enter(&mut state, Phase::Connecting);
        drop((state, replaced));
        let opened = self.open(limit.min(self.about.settings.connect_timeout));
        // The attempt ends before it is logged, because a log handler may use the cache.
        self.end_attempt(&opened);
        opened
            .inspect_err(|why| self.warn(why))
            .map(|connection| (connection, true))
    }

    /// Starts to connect in a thread, if the next call would have to connect. That call then waits for the thread.
    pub(super) fn start_connecting(self: &Arc<Self>) {
        let last_resume = suspension::last_resume();
        let mut state = self.state.lock();
        match &state.phase {
            Phase::Idle => {}
            Phase::Live(connection) if connection.last_resume < last_resume => {}
            _ => return,
        }
        let link = Arc::clone(self);
        // This thread only queues its log message, and does so before the waiting calls return.
        let connect = move || {
            link.end_attempt(
                &link
                    .open(link.about.settings.connect_timeout)
                    .inspect_err(|why| link.warn(why)),
            )
        };
        // The lock is held, so the thread cannot finish before the phase is set. Without a thread, the next call connects.
        if begin("cache-connect", connect).is_ok() {
            let replaced = self.enter(&mut state, Phase::Connecting);
            drop((state, replaced));
        }
    }

    /// Ends the phase [`Phase::Connecting`], and wakes the waiting calls.
    fn end_attempt(self: &Arc<Self>, opened: &Result<Arc<Connection>, ConnectionError>) {
        match opened {
            Ok(connection) => self.go_live(connection),
            Err(why) => {
                self.enter(&mut self.state.lock(), self.down(why, false));
                self.changed.notify_all();
            }
        }
    }

    /// Opens a connection without making it the shared one.
    pub(super) fn open(&self, timeout: Duration) -> Result<Arc<Connection>, ConnectionError> {
        let About {
            endpoint,
            settings,
            permissions,
            ..
        } = &*self.about;
        let opened = open(endpoint, settings, permissions, timeout)?;
        Ok(Arc::new(Connection::new(opened, settings.on_push.clone())))
    }

    /// Changes the phase, and returns the previous one.
    fn enter(&self, state: &mut State, phase: Phase) -> Phase {
        let replaces = matches!(phase, Phase::Live(_)) && state.connections > 0;
        if replaces || matches!(state.phase, Phase::Live(_)) || matches!(phase, Phase::Down { .. }) {
            self.next_epoch();
        }
        self.is_down
            .store(matches!(phase, Phase::Down { .. }), Ordering::Release);
        std::mem::replace(&mut state.phase, phase)
    }

    fn next_epoch(&self) {
        self.about.epoch.fetch_add(1, Ordering::AcqRel);
        self.size_limit.reset();
    }

    fn go_live(&self, connection: &Arc<Connection>) {
        let mut state = self.state.lock();
        let before = self.enter(&mut state, Phase::Live(Arc::clone(connection)));
        state.info = Some(Arc::clone(connection.info()));
        state.connections += 1;
        drop((state, before));
        self.changed.notify_all();
    }

    /// Ends the shared connection and starts a new epoch. The breaker stays as it is.
    pub(super) fn reconnect(&self) {
        let mut state = self.state.lock();
        if !matches!(state.phase, Phase::Live(_)) {
            return self.next_epoch();
        }
        let before = self.enter(&mut state, Phase::Idle);
        drop(state);
        if let Phase::Live(connection) = before {
            connection.end(ConnectionError::Lost("the client is reconnecting".into()));
        }
    }

    /// Opens the breaker for a failure that was seen outside the shared connection. A live shared connection is ended if
    /// `ends_live`; otherwise it proves that the server is up, and nothing changes.
    pub(super) fn trip(self: &Arc<Self>, why: &ConnectionError, ends_live: bool) {
        let mut state = self.state.lock();
        match &state.phase {
            Phase::Live(_) if ends_live => {}
            Phase::Idle => {}
            _ => return,
        }
        let before = self.enter(&mut state, self.down(why, ends_live));
        drop(state);
        if let Phase::Live(connection) = before {
            connection.end(why.clone());
        }
        self.warn(why);
    }

    /// Updates the phase if `connection` is the shared one and has ended.
    pub(super) fn notice(self: &Arc<Self>, connection: &Arc<Connection>) {
        let Some(why) = connection.ended() else { return };
        let mut state = self.state.lock();
        if !matches!(&state.phase, Phase::Live(live) if Arc::ptr_eq(live, connection)) {
            return;
        }
        let phase = match &why {
            // The next call can find out quickly whether the server is back.
            ConnectionError::Lost(_) => Phase::Idle,
            // The next call would have to wait as long as this one.
            why => self.down(why, true),
        };
        self.enter(&mut state, phase);
        drop(state);
        self.warn(&why);
    }

    /// Never called under the lock: a log handler may be waiting for it.
    fn warn(&self, why: &ConnectionError) {
        if !self.about.settings.is_quiet {
            log::warn!(target: LOG_TARGET, "{}: {}", self.about.endpoint, why.event());
        }
    }

    /// Starts the probe thread. The caller holds the lock, so the probe cannot succeed before the phase is set. If no thread
    /// can be started, the next call connects instead.
    fn down(self: &Arc<Self>, why: &ConnectionError, at_once: bool) -> Phase {
        let link = Arc::downgrade(self);
        let probe = move || link.upgrade().and_then(|link| link.probe());
        match Probe::start(at_once, probe) {
            Ok(probe) => Phase::Down {
                since: Instant::now(),
                why: why.clone(),
                _probe: probe,
            },
            Err(_) => Phase::Idle,
        }
    }

    /// Tries to connect. After a failure, returns the longest pause before the next attempt.
    fn probe(&self) -> Option<Duration> {
        let error = match self.open(self.about.settings.connect_timeout) {
            Ok(connection) => {
                self.go_live(&connection);
                if !self.about.settings.is_quiet {
                    log::info!(target: LOG_TARGET, "{}: the server is up again", self.about.endpoint);
                }
                return None;
            }
            Err(error) => error,
        };
        let has_provider = self.about.endpoint.provider.is_some();
        let pause_max = match &error {
            ConnectionError::Refused(why) if why.kind.is_authentication() && has_provider => PAUSE_MAX_REJECTED,
            ConnectionError::Refused(why) if why.kind.trouble() != Trouble::Passing => PAUSE_MAX_MISCONFIGURED,
            _ => PAUSE_MAX,
        };
        let before = match &mut self.state.lock().phase {
            Phase::Down { why, .. } => Some(std::mem::replace(why, error.clone())),
            _ => None,
        };
        if before.is_some_and(|before| before != error) {
            self.warn(&error);
        }
        Some(pause_max)
    }

    pub(super) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Acquire)
    }

    pub(super) fn is_live(&self) -> bool {
        matches!(self.state.lock().phase, Phase::Live(_))
    }

    pub(super) fn known(&self) -> Known {
        let state = self.state.lock();
        let down = match &state.phase {
            Phase::Down { since, why, .. } => Some((*since, why.before_sending())),
            _ => None,
        };
        Known {
            down,
            info: state.info.clone(),
            connections: state.connections,
        }
    }
}
