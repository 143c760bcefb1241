//! One server, shared by all threads of a process: `send` puts commands on their way, `receive` waits for the replies.
//!
//! Invariant: a forked child opens its own connection. It uses none of its parent's state, takes none of its locks, and frees
//! nothing that another thread may have been changing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption, Guard};

use super::connection::Connection;
use super::connection_error::ConnectionError;
use super::endpoint::Endpoint;
use super::inherited;
use super::link::{About, Known, Link};
use super::pending::{Each, Pending};
use super::server_error::{ServerError, ServerErrorKind};
use super::settings::{Accepts, Health, ServerInfo, Settings};
use super::size_limit::Trial;
use crate::codec::Commands;
use dcc_core::system::fork::generation;

/// The round-trip time is sampled once in this many requests.
const MEASURED_EVERY: u64 = 64;

/// How long [`Health::refused`] reports an error. An operator may have fixed it since.
const REFUSED_FOR: Duration = Duration::from_secs(60);

/// One Valkey or Redis server, shared by all threads of a process. It connects at the first call.
///
/// ```no_run
/// # use std::time::{Duration, Instant};
/// # use dcc_resp::codec::{Commands, Reply};
/// # use dcc_resp::wire::{Server, Settings};
/// let server = Server::new("valkey://10.0.0.1".parse()?, Settings::default());
/// let mut commands = Commands::default();
/// commands.command(b"GET", 1).argument(b"user:1");
///
/// let deadline = Instant::now() + Duration::from_millis(250);
/// let sent = server.send(&commands, deadline)?;
/// server.receive(sent, deadline, &mut |_, reply| assert_eq!(reply, Reply::Bytes(b"Ada")))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Server {
    about: Arc<About>,
    here: ArcSwap<Here>,
}

/// The state that belongs to one process.
struct Here {
    generation: u32,
    link: Arc<Link>,
    round_trip_ns: AtomicU64,
    refused: ArcSwapOption<(Instant, Arc<ServerError>)>,
}

/// Commands that were sent. If it is dropped, their replies are discarded.
#[must_use = "pass it to Server::receive"]
pub struct Sent {
    generation: u32,
    connection: Arc<Connection>,
    message: Arc<Pending>,
    at: Instant,
    /// The call's deadline, postponed by the time spent connecting; `None` if there was a connection.
    postponed: Option<Instant>,
    /// Set if the request has a connection of its own. Holds what [`Sent::facts`] returns.
    trial: Option<Box<(Trial, Arc<ServerInfo>)>>,
}

impl Sent {
    /// The handshake's information about the server process that will reply.
    pub fn facts(&self) -> &Arc<ServerInfo> {
        self.trial
            .as_ref()
            .map_or_else(|| self.connection.info(), |trial| &trial.1)
    }
}

impl Here {
    fn new(about: &Arc<About>) -> Arc<Self> {
        inherited::watch();
        let link = Link::new(Arc::clone(about));
        let refused = ArcSwapOption::empty();
        Arc::new(Self {
            generation: generation(),
            link,
            round_trip_ns: AtomicU64::new(0),
            refused,
        })
    }
}

impl Server {
    /// A server that is not connected yet. Does no I/O.
    pub fn new(endpoint: Endpoint, settings: Settings) -> Self {
        let about = Arc::new(About {
            endpoint,
            settings,
            permissions: Arc::default(),
            epoch: AtomicU64::new(0),
        });
        Self {
            here: ArcSwap::new(Here::new(&about)),
            about,
        }
    }

    /// Its address and options.
    pub fn endpoint(&self) -> &Endpoint {
        &self.about.endpoint
    }

    /// Connects unless it is connected, until `deadline` or [`Settings::connect_timeout`], whichever comes first.
    ///
    /// # Errors
    /// If the server is unreachable or unusable, or the breaker is open.
    pub fn connect(&self, deadline: Instant) -> Result<Arc<ServerInfo>, ConnectionError> {
        let timeout = deadline
            .saturating_duration_since(Instant::now())
            .min(self.about.settings.connect_timeout);
        self.here()
            .link
            .connection_within(timeout)
            .map(|(connection, _)| Arc::clone(connection.info()))
    }

    /// Connects as [`Server::send`] does: an attempt that is under way is finished.
    pub fn ensure_connected(&self) -> Result<Arc<ServerInfo>, ConnectionError> {
        self.here()
            .link
            .connection()
            .map(|(connection, _)| Arc::clone(connection.info()))
    }

    /// Starts to connect in a thread, unless it is connected or the breaker is open. Does not block. A caller that needs several
    /// servers calls this for each first, so that their connections open in parallel.
    pub fn start_connecting(&self) {
        self.here().link.start_connecting();
    }

    /// Opens the breaker of a server that is not connected, because another connection has just failed to reach it.
    pub fn presume_down(&self, why: &ConnectionError) {
        self.here().link.trip(why, false);
    }

    /// Sends commands without waiting for their replies.
    ///
    /// If there is no connection, connecting may take [`Settings::connect_timeout`], and that time is added to `deadline`,
    /// here and in [`Server::receive`]. A caller that goes on to other servers must give them a fresh deadline.
    ///
    /// # Errors
    /// [`ConnectionError::Down`] and [`ConnectionError::Refused`]: nothing was sent.
    pub fn send(&self, commands: &Commands, deadline: Instant) -> Result<Sent, ConnectionError> {
        let here = self.here();
        let began = Instant::now();
        let connect_timeout = self.about.settings.connect_timeout;
        let mut at = began;
        let mut postponed = None;
        let mut is_retry = false;
        loop {
            let (mut connection, mut has_waited) = here.link.connection()?;
            let mut trial = None;
            // If no second connection can be opened, the request takes its chance on the shared one.
            if let Some(unproven) = here
                .link
                .size_limit
                .check(commands, || Some(Arc::clone(connection.info())))?
                && let Ok(own) = here.link.open(connect_timeout)
            {
                trial = Some(Box::new((unproven, self.shared_info_or(own.info()))));
                connection = own;
                has_waited = true;
            }
            if has_waited {
                at = Instant::now();
                postponed = Some(at + deadline.saturating_duration_since(began));
            }
            let deadline = postponed.unwrap_or(deadline);
            connection.check_if_idle(at);
            connection.reauthenticate(&self.about.endpoint, deadline);
            match connection.send(commands, deadline) {
                Ok(message) => {
                    return Ok(Sent {
                        generation: here.generation,
                        connection,
                        message,
                        at,
                        postponed,
                        trial,
                    });
                }
                Err(why) => {
                    here.link.notice(&connection);
                    // The server had closed this connection earlier, so a new one may work.
                    if is_retry || Instant::now() >= deadline {
                        return Err(why);
                    }
                    is_retry = true;
                }
            }
        }
    }

    /// Waits for the replies, and lends each to `each` with its index, in order. The calling thread may be reading for all
    /// threads, so `each` must be quick, must not block and must not use this server.
    ///
    /// # Errors
    /// If not all replies arrived; `each` may have seen some. The connection has ended, for other threads too, unless the
    /// error is [`ServerErrorKind::TooLarge`].
    pub fn receive(&self, sent: Sent, deadline: Instant, each: Each<'_>) -> Result<(), ConnectionError> {
        if sent.generation != generation() {
            return Err(ConnectionError::Lost(
                "the process forked before the reply arrived".into(),
            ));
        }
        let deadline = sent.postponed.map_or(deadline, |postponed| postponed.max(deadline));
        if let Some(trial) = &sent.trial {
            return self.receive_trial(&sent, &trial.0, deadline, each);
        }
        let received = sent.connection.receive(&sent.message, sent.at, deadline, each);
        if received.is_err() {
            self.here().link.notice(&sent.connection);
        } else if sent.message.number.is_multiple_of(MEASURED_EVERY) {
            let time_ns = u64::try_from(sent.at.elapsed().as_nanos()).unwrap_or(u64::MAX);
            self.here().round_trip_ns.store(time_ns, Ordering::Relaxed);
        }
        received
    }

    #[cold]
    fn receive_trial(
        &self,
        sent: &Sent,
        trial: &Trial,
        deadline: Instant,
        each: Each<'_>,
    ) -> Result<(), ConnectionError> {
        let mut is_rejected = false;
        let received = sent
            .connection
            .receive(&sent.message, sent.at, deadline, &mut |index, reply| {
                is_rejected |= Trial::is_rejection(reply);
                each(index, reply);
            });
        match received {
            Ok(()) if !is_rejected => trial.accepted(),
            Ok(()) => {}
            Err(_) if sent.connection.ended() == Some(ConnectionError::Timeout) => {
                self.here().link.trip(&ConnectionError::Timeout, true);
                return Err(ConnectionError::Timeout);
            }
            Err(why) => return Err(trial.failed(why, sent.connection.info())),
        }
        Ok(())
    }

    /// Passes push messages to [`Settings::on_push`] until `until`.
    ///
    /// # Errors
    /// If the connection has ended.
    pub fn listen(&self, until: Instant) -> Result<(), ConnectionError> {
        let here = self.here();
        let connect_timeout = self.about.settings.connect_timeout;
        let (connection, _) = here.link.connection()?;
        connection.reauthenticate(&self.about.endpoint, until.max(Instant::now() + connect_timeout));
        let listened = connection.listen(until);
        if listened.is_err() {
            here.link.notice(&connection);
        }
        listened
    }

    /// Reports an error reply. If the server became a replica, lost its primary or unexpectedly joined a cluster, the breaker
    /// opens until a new connection finds the server usable. With [`Accepts::Deployment`], cluster errors leave it closed.
    pub fn refuse(&self, refusal: Arc<ServerError>) {
        match refusal.kind {
            // A new connection would accept the node again, so the breaker would not stay open.
            ServerErrorKind::Cluster if self.about.settings.accepts == Accepts::Deployment => self.remember(refusal),
            ServerErrorKind::TooLarge => {}
            ServerErrorKind::Replica | ServerErrorKind::MasterDown | ServerErrorKind::Cluster => {
                self.here().link.trip(&ConnectionError::Refused(refusal), true);
            }
            // The token has expired. The next handshake authenticates again, and reports it if that fails.
            kind if kind.is_authentication() => {
                self.about
                    .endpoint
                    .provider
                    .iter()
                    .for_each(|provider| provider.0.refresh(Instant::now()));
                self.reconnect();
            }
            _ => self.remember(refusal),
        }
    }

    /// Keeps an error for [`Health::refused`].
    pub fn remember(&self, refusal: Arc<ServerError>) {
        self.here().refused.store(Some(Arc::new((Instant::now(), refusal))));
    }

    /// Ends the shared connection, so that the next call resolves the host name and connects again. Event loops send nothing
    /// more over their connections, and close them once the replies in flight have arrived. The breaker stays as it is.
    pub fn reconnect(&self) {
        self.here().link.reconnect();
    }

    /// Has event loops close their connections once the replies in flight have arrived. For a server that is no longer used.
    pub fn retire(&self) {
        self.about.epoch.fetch_add(1, Ordering::AcqRel);
    }

    /// A number that changes whenever the shared connection is lost or replaced, and in a forked child. Takes no lock.
    pub fn epoch(&self) -> u64 {
        self.about
            .epoch
            .load(Ordering::Acquire)
            .wrapping_add(u64::from(generation()) << 48)
    }

    /// Whether the shared connection is open.
    pub fn is_connected(&self) -> bool {
        self.here().link.is_live()
    }

    /// Whether the breaker is open, so that calls fail at once. Takes no lock.
    pub fn is_down(&self) -> bool {
        self.here().link.is_down()
    }

    /// The information from the shared connection's last handshake; `None` if there was none. Does not block.
    pub fn facts(&self) -> Option<Arc<ServerInfo>> {
        self.here().link.known().info
    }

    /// The shared connection's information if it reached the same server process as `own`, and otherwise `own`. Callers then
    /// see one identity per server process, whichever connection carried their request.
    pub(super) fn shared_info_or(&self, own: &Arc<ServerInfo>) -> Arc<ServerInfo> {
        self.facts()
            .filter(|shared| shared.run_id == own.run_id)
            .unwrap_or_else(|| Arc::clone(own))
    }

    pub(super) const fn about(&self) -> &Arc<About> {
        &self.about
    }

    pub(super) fn link(&self) -> Arc<Link> {
        Arc::clone(&self.here().link)
    }

    /// The server's state as this process knows it. Does not block.
    pub fn health(&self) -> Health {
        let here = self.here();
        let Known {
            down,
            info: facts,
            connections,
        } = here.link.known();
        let round_trip_ns = here.round_trip_ns.load(Ordering::Relaxed);
        let round_trip = (round_trip_ns > 0).then(|| Duration::from_nanos(round_trip_ns));
        let refused = here
            .refused
            .load_full()
            .filter(|refused| refused.0.elapsed() < REFUSED_FOR);
        Health {
            down,
            refused: refused.map(|refused| Arc::clone(&refused.1)),
            facts,
            round_trip,
            connections,
        }
    }

    fn here(&self) -> Guard<Arc<Here>> {
        let here = self.here.load();
        if here.generation == generation() {
            return here;
        }
        leak(&here);
        // If several threads of the child get here, the first one's state wins.
        self.here.compare_and_swap(&here, Here::new(&self.about));
        self.here.load()
    }
}

/// Keeps the parent's state from being dropped in a child: the parent's other threads may have been changing it.
fn leak(here: &Arc<Here>) {
    std::mem::forget(Arc::clone(here));
}

impl Drop for Server {
    fn drop(&mut self) {
        let here = self.here.load();
        if here.generation != generation() {
            leak(&here);
        }
    }
}
