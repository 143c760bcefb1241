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

use super::connect::open;
use super::connection::Connection;
use super::connection_error::{CONNECT_SILENT, ConnectionError};
use super::endpoint::Endpoint;
use super::permissions::{ConfigAccess, Permissions};
use super::probe::Probe;
use super::server_error::ErrorEffect;
use super::settings::{ServerInfo, Settings};
use super::size_limit::SizeLimit;
use super::suspension;
use dcc_core::system::lock::{Condvar, Mutex};
use dcc_core::system::signals::spawn;

const LOG_TARGET: &str = "distributed_consistent_cache::wire::link";

/// The longest pause between probes of a server that may recover by itself. All clients must be back at about the same
/// time, because each waits only briefly for the others to replay their invalidations.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// A server counts as misconfigured if it has never accepted this client, and has been down for this long. Until then it
/// may be a promoted replica whose users are still being created.
const SETUP_TIME: Duration = Duration::from_secs(60);

/// The longest pause between probes of a misconfigured server, where each one may add a line to its log.
const PAUSE_MAX_MISCONFIGURED: Duration = Duration::from_secs(10);

/// The longest pause between logins that are refused while a provider may have valid credentials at any moment.
const PAUSE_MAX_REJECTED: Duration = Duration::from_secs(1);

/// A call waits at most this many `connect_timeout`s for another thread's attempt. That attempt ends by itself within three,
/// even with a second login and a distant server.
const WAIT_FACTOR: u32 = 4;

/// That wait is counted in steps of at most this length. Time in which the process did not run counts as one step.
const WAIT_STEP: Duration = Duration::from_millis(250);

/// What a forked child shares with its parent.
pub(super) struct ServerConfig {
    pub(super) endpoint: Endpoint,
    pub(super) settings: Settings,
    pub(super) permissions: Arc<Permissions>,
    /// See [`super::Server::era`].
    pub(super) era: AtomicU64,
}

pub(super) struct Link {
    config: Arc<ServerConfig>,
    state: Mutex<State>,
    changed: Condvar,
    /// Whether the phase is [`Phase::Down`], readable without the lock.
    is_down: AtomicBool,
    /// A failure was logged, and the server's return was not.
    has_warned: AtomicBool,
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
        reason: ConnectionError,
        _probe: Probe,
    },
}

/// A snapshot of a link's state.
pub(super) struct LinkStatus {
    pub(super) down: Option<(Instant, ConnectionError)>,
    pub(super) info: Option<Arc<ServerInfo>>,
    pub(super) connections: u64,
}

impl Link {
    pub(super) fn new(config: Arc<ServerConfig>) -> Arc<Self> {
        let state = Mutex::new(State {
            phase: Phase::Idle,
            info: None,
            connections: 0,
        });
        let changed = Condvar::default();
        let is_down = AtomicBool::new(false);
        Arc::new(Self {
            config,
            state,
            changed,
            is_down,
            has_warned: AtomicBool::new(false),
            size_limit: Arc::default(),
        })
    }

    /// The shared connection, and whether the caller had to wait for it. A caller that finds an attempt under way gets its
    /// result: giving up earlier would fail the call while the breaker is closed and the cause is unknown.
    pub(super) fn connection(self: &Arc<Self>) -> Result<(Arc<Connection>, bool), ConnectionError> {
        self.connection_within(self.config.settings.connect_timeout.saturating_mul(WAIT_FACTOR))
    }

    /// Like [`Link::connection`], but gives up after `limit`.
    pub(super) fn connection_within(
        self: &Arc<Self>,
        limit: Duration,
    ) -> Result<(Arc<Connection>, bool), ConnectionError> {
        let last_resume = suspension::last_resume();
        let mut state = self.state.lock();
        let mut has_waited = false;
        let mut remaining = limit;

        loop {
            match &state.phase {
                Phase::Live(connection) if connection.last_resume >= last_resume => {
                    return Ok((Arc::clone(connection), has_waited));
                }
                Phase::Down { reason, .. } => return Err(reason.before_sending()),
                // A connection from before a suspension is replaced. It closes when its last caller is done.
                Phase::Live(_) | Phase::Idle => break,
                Phase::Connecting => {
                    if remaining.is_zero() {
                        return Err(ConnectionError::Down(CONNECT_SILENT.into()));
                    }

                    let step = remaining.min(WAIT_STEP);
                    let began = Instant::now();
                    self.changed.wait_for(&mut state, step);
                    remaining -= began.elapsed().min(step);
                    has_waited = true;
                }
            }
        }

        let replaced = self.set_phase(&mut state, Phase::Connecting);
        drop((state, replaced));

        let opened = self.open(limit.min(self.config.settings.connect_timeout));
        // The attempt ends before it is logged, because a log handler may use the cache.
        self.end_attempt(&opened);
        self.log_attempt(&opened);
        opened.map(|connection| (connection, true))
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
            let opened = link.open(link.config.settings.connect_timeout);
            link.log_attempt(&opened);
            link.end_attempt(&opened);
        };

        // The lock is held, so the thread cannot finish before the phase is set. Without a thread, the next call connects.
        if spawn("cache-connect", connect).is_ok() {
            let replaced = self.set_phase(&mut state, Phase::Connecting);
            drop((state, replaced));
        }
    }

    /// Ends the phase [`Phase::Connecting`], and wakes the waiting calls.
    fn end_attempt(self: &Arc<Self>, opened: &Result<Arc<Connection>, ConnectionError>) {
        match opened {
            Ok(connection) => self.set_live(connection),
            Err(reason) => {
                self.set_phase(&mut self.state.lock(), self.start_probe(reason, false));
                self.changed.notify_all();
            }
        }
    }

    /// Opens a connection without making it the shared one.
    pub(super) fn open(&self, timeout: Duration) -> Result<Arc<Connection>, ConnectionError> {
        let ServerConfig {
            endpoint,
            settings,
            permissions,
            ..
        } = &*self.config;
        let may_defer = permissions.defers_size_limit() && permissions.config() == ConfigAccess::Unknown;
        let opened = open(endpoint, settings, permissions, timeout)?;
        let connection = Arc::new(Connection::new(opened, settings.on_push.clone()));

        if may_defer && permissions.config() == ConfigAccess::Allowed {
            self.size_limit.ask(&connection, timeout);
        }
        Ok(connection)
    }

    /// Changes the phase, and returns the previous one.
    fn set_phase(&self, state: &mut State, phase: Phase) -> Phase {
        let replaces = matches!(phase, Phase::Live(_)) && state.connections > 0;
        let was_live = matches!(state.phase, Phase::Live(_));
        let is_down = matches!(phase, Phase::Down { .. });
        if replaces || was_live || is_down {
            self.next_era();
        }

        self.is_down.store(is_down, Ordering::Release);
        std::mem::replace(&mut state.phase, phase)
    }

    fn next_era(&self) {
        self.config.era.fetch_add(1, Ordering::AcqRel);
        self.size_limit.reset();
    }

    fn set_live(&self, connection: &Arc<Connection>) {
        let mut state = self.state.lock();
        let previous = self.set_phase(&mut state, Phase::Live(Arc::clone(connection)));
        state.info = Some(Arc::clone(connection.info()));
        state.connections += 1;
        drop((state, previous));
        self.changed.notify_all();
    }

    /// Ends the shared connection and starts a new era. The breaker stays as it is.
    pub(super) fn reconnect(&self) {
        let mut state = self.state.lock();
        if !matches!(state.phase, Phase::Live(_)) {
            return self.next_era();
        }

        let previous = self.set_phase(&mut state, Phase::Idle);
        drop(state);
        if let Phase::Live(connection) = previous {
            connection.close(ConnectionError::Lost("the client is reconnecting".into()));
        }
    }

    /// Opens the breaker for a failure that was seen outside the shared connection. A live shared connection is ended if
    /// `closes_live`; otherwise it proves that the server is up, and nothing changes.
    pub(super) fn trip_breaker(self: &Arc<Self>, reason: &ConnectionError, closes_live: bool) {
        if !closes_live {
            self.check_shared_connection();
        }

        let mut state = self.state.lock();
        match &state.phase {
            Phase::Live(_) if closes_live => {}
            Phase::Idle => {}
            _ => return,
        }

        let previous = self.set_phase(&mut state, self.start_probe(reason, closes_live));
        drop(state);
        if let Phase::Live(connection) = previous {
            connection.close(reason.clone());
        }
        self.warn(reason);
    }

    /// Finds out whether the server has closed the shared connection. While it is idle, no call notices that.
    fn check_shared_connection(self: &Arc<Self>) {
        let connection = match &self.state.lock().phase {
            Phase::Live(connection) => Arc::clone(connection),
            _ => return,
        };
        connection.check_if_idle(Instant::now());
        self.handle_closed(&connection);
    }

    /// Updates the phase if `connection` is the shared one and has ended.
    pub(super) fn handle_closed(self: &Arc<Self>, connection: &Arc<Connection>) {
        let Some(reason) = connection.close_reason() else {
            return;
        };
        let mut state = self.state.lock();
        if !matches!(&state.phase, Phase::Live(live) if Arc::ptr_eq(live, connection)) {
            return;
        }

        let phase = match &reason {
            // The next call can find out quickly whether the server is back.
            ConnectionError::Lost(_) => Phase::Idle,
            // The next call would have to wait as long as this one.
            reason => self.start_probe(reason, true),
        };

        self.set_phase(&mut state, phase);
        drop(state);
        self.warn(&reason);
    }

    /// Never called under the lock: a log handler may be waiting for it.
    fn warn(&self, reason: &ConnectionError) {
        if !self.config.settings.is_quiet {
            self.has_warned.store(true, Ordering::SeqCst);
            log::warn!(target: LOG_TARGET, "{}: {}", self.config.endpoint.url(), reason.log_message());

            // Another thread may have reconnected before the failure was logged.
            if self.is_live() {
                self.log_return();
            }
        }
    }

    /// Logs the end of a failure at the same level, so that a log which shows the one also shows the other.
    fn log_return(&self) {
        if self.has_warned.swap(false, Ordering::SeqCst) {
            log::warn!(target: LOG_TARGET, "{}: the server is up again", self.config.endpoint.url());
        }
    }

    fn log_attempt(&self, opened: &Result<Arc<Connection>, ConnectionError>) {
        match opened {
            Ok(_) => self.log_return(),
            Err(reason) => self.warn(reason),
        }
    }

    /// Starts the probe thread. The caller holds the lock, so the probe cannot succeed before the phase is set. If no thread
    /// can be started, the next call connects instead.
    fn start_probe(self: &Arc<Self>, reason: &ConnectionError, immediately: bool) -> Phase {
        let link = Arc::downgrade(self);
        let probe = move || link.upgrade().and_then(|link| link.probe());
        match Probe::start(immediately, probe) {
            Ok(probe) => Phase::Down {
                since: Instant::now(),
                reason: reason.clone(),
                _probe: probe,
            },
            Err(_) => Phase::Idle,
        }
    }

    /// Tries to connect. After a failure, returns the longest pause before the next attempt.
    fn probe(&self) -> Option<Duration> {
        let error = match self.open(self.config.settings.connect_timeout) {
            Ok(connection) => {
                self.set_live(&connection);
                self.log_return();
                return None;
            }
            Err(error) => error,
        };

        let has_provider = self.config.endpoint.provider.is_some();
        let is_new = self
            .status()
            .down
            .is_some_and(|(since, _)| since.elapsed() < SETUP_TIME);
        let pause_max = match &error {
            // This client may have invalidations to replay.
            _ if is_new || self.config.permissions.has_logged_in() => PAUSE_MAX,
            ConnectionError::Refused(reason) if reason.kind.is_authentication() && has_provider => PAUSE_MAX_REJECTED,
            ConnectionError::Refused(reason) if reason.kind.effect() != ErrorEffect::Transient => {
                PAUSE_MAX_MISCONFIGURED
            }
            _ => PAUSE_MAX,
        };

        let previous = match &mut self.state.lock().phase {
            Phase::Down { reason, .. } => Some(std::mem::replace(reason, error.clone())),
            _ => None,
        };
        if previous.is_some_and(|previous| previous != error) {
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

    pub(super) fn status(&self) -> LinkStatus {
        let state = self.state.lock();
        let down = match &state.phase {
            Phase::Down { since, reason, .. } => Some((*since, reason.before_sending())),
            _ => None,
        };
        LinkStatus {
            down,
            info: state.info.clone(),
            connections: state.connections,
        }
    }
}
