//! ```text
//!   idle --first call--> connecting --> live --the server hung up--> idle
//!                             |          |
//!                          no way in    no answer in time
//!                             +--> down <+    calls return at once; a thread knocks, ever more seldom, until it is live
//! ```
//! How this process is linked to a server.
//!
//! Promise: one call pays for a server that does not answer. Those after it are told at once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::connection_error::ConnectionError;
use super::endpoint::Endpoint;
use super::opening::open;
use super::probe::Probe;
use super::server_error::{ServerError, Trouble};
use super::settings::{ServerInfo, Settings};
use crate::system::lock::{Condvar, Mutex};

/// The longest pause between two knocks, at a server that may be back by itself.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// And at one that somebody must change: each knock is a line in a log there.
const PAUSE_MAX_OF_SETUP: Duration = Duration::from_secs(10);

/// What is the same in every process.
pub(super) struct About {
    pub(super) endpoint: Endpoint,
    pub(super) settings: Settings,
}

pub(super) struct Link {
    about: Arc<About>,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    phase: Phase,
    facts: Option<Arc<ServerInfo>>,
    connections: u64,
}

enum Phase {
    Idle,
    /// A call connects, and others wait for it.
    Connecting,
    Live(Arc<Connection>),
    Down {
        since: Instant,
        why: ConnectionError,
        _probe: Probe,
    },
}

/// What is known of it.
pub(super) struct Known {
    pub(super) down: Option<(Instant, ConnectionError)>,
    pub(super) facts: Option<Arc<ServerInfo>>,
    pub(super) connections: u64,
}

impl Link {
    pub(super) fn new(about: Arc<About>) -> Arc<Self> {
        let state = State { phase: Phase::Idle, facts: None, connections: 0 };
        Arc::new(Self { about, state: Mutex::new(state), changed: Condvar::default() })
    }

    /// The connection, which is made if there is none.
    pub(super) fn connection(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Connection>, ConnectionError> {
        let mut state = self.state.lock();
        loop {
            match &state.phase {
                Phase::Live(connection) => return Ok(Arc::clone(connection)),
                Phase::Down { why, .. } => return Err(why.before_sending()),
                Phase::Idle => break,
                Phase::Connecting => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    if left.is_zero() {
                        return Err(ConnectionError::Down("another call still connects to it".into()));
                    }
                    self.changed.wait_for(&mut state, left);
                }
            }
        }
        state.phase = Phase::Connecting;
        drop(state);
        let opened = self.open(deadline);
        self.settle(opened)
    }

    fn open(&self, deadline: Instant) -> Result<Arc<Connection>, ConnectionError> {
        let About { endpoint, settings } = &*self.about;
        let opened = open(endpoint, settings, deadline.min(Instant::now() + settings.connect_timeout))?;
        Ok(Arc::new(Connection::new(opened, settings.on_push.clone())))
    }

    /// What became of connecting.
    fn settle(
        self: &Arc<Self>,
        opened: Result<Arc<Connection>, ConnectionError>,
    ) -> Result<Arc<Connection>, ConnectionError> {
        match &opened {
            Ok(connection) => self.live(connection),
            Err(why) => {
                self.tell(why);
                let mut state = self.state.lock();
                state.phase = self.down(why, false);
                drop(state);
                self.changed.notify_all();
            }
        }
        opened
    }

    fn live(&self, connection: &Arc<Connection>) {
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.phase, Phase::Live(Arc::clone(connection)));
        state.facts = Some(Arc::clone(connection.facts()));
        state.connections += 1;
        drop(state);
        drop(before);
        self.changed.notify_all();
    }

    pub(super) fn refuse(self: &Arc<Self>, refusal: Arc<ServerError>) {
        let live = match &self.state.lock().phase {
            Phase::Live(connection) => Arc::clone(connection),
            _ => return,
        };
        live.end(ConnectionError::Refused(refusal));
        self.notice(&live);
    }

    /// Takes notice of a connection that has ended, if nobody did.
    pub(super) fn notice(self: &Arc<Self>, connection: &Arc<Connection>) {
        let Some(why) = connection.ended() else { return };
        let mut state = self.state.lock();
        if !matches!(&state.phase, Phase::Live(live) if Arc::ptr_eq(live, connection)) {
            return;
        }
        state.phase = match &why {
            // It may be there again.
            ConnectionError::Lost(_) => Phase::Idle,
            // The next call would have to wait as long as this one.
            why => self.down(why, true),
        };
        drop(state);
        self.tell(&why);
    }

    /// Never with a lock: whoever is told may be waiting for it.
    fn tell(&self, why: &ConnectionError) {
        if !self.about.settings.is_quiet {
            log::warn!("{}: {}", self.about.endpoint, why.event());
        }
    }

    /// Has a thread knock until the server opens. It begins with the lock held, so that it cannot be done before it is known of.
    /// Without a thread the next call has to knock.
    fn down(self: &Arc<Self>, why: &ConnectionError, at_once: bool) -> Phase {
        let link = Arc::downgrade(self);
        let probe = move || link.upgrade().and_then(|link| link.probe());
        match Probe::start(at_once, probe) {
            Ok(probe) => Phase::Down { since: Instant::now(), why: why.clone(), _probe: probe },
            Err(_) => Phase::Idle,
        }
    }

    /// Tries to connect; how long to wait for the next time, if there is to be one.
    fn probe(&self) -> Option<Duration> {
        let now = match self.open(Instant::now() + self.about.settings.connect_timeout) {
            Ok(connection) => {
                self.live(&connection);
                if !self.about.settings.is_quiet {
                    log::info!("{}: the server is there again", self.about.endpoint);
                }
                return None;
            }
            Err(now) => now,
        };
        let needs_somebody =
            matches!(&now, ConnectionError::Refused(refusal) if refusal.kind.trouble() != Trouble::Passing);
        let before = match &mut self.state.lock().phase {
            Phase::Down { why, .. } => Some(std::mem::replace(why, now.clone())),
            _ => None,
        };
        if before.is_some_and(|before| before != now) {
            self.tell(&now);
        }
        Some(if needs_somebody { PAUSE_MAX_OF_SETUP } else { PAUSE_MAX })
    }

    pub(super) fn known(&self) -> Known {
        let state = self.state.lock();
        let down = match &state.phase {
            Phase::Down { since, why, .. } => Some((*since, why.before_sending())),
            _ => None,
        };
        Known { down, facts: state.facts.clone(), connections: state.connections }
    }
}
