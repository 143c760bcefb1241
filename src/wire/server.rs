//! ```text
//!   send     -> the commands are on their way          receive  -> each reply, in order
//!            -> Down, Refused: nothing was done                 -> Timeout, Lost: perhaps they were done
//! ```
//! One server, for all threads of a process.
//!
//! Promise: a forked child begins anew, with a connection of its own. Of what its parent had it uses nothing, takes no lock,
//! and frees nothing that another thread may have been in the middle of.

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
use super::settings::{Health, ServerInfo, Settings};
use crate::resp::Commands;
use crate::system::fork::generation;

/// The time of one answer in so many is noted.
const MEASURED_EVERY: u64 = 64;

/// What was refused is told of for so long: somebody may have changed it.
const REFUSED_FOR: Duration = Duration::from_secs(60);

/// One Valkey or Redis server, shared by all threads of a process. It connects at the first call.
///
/// ```no_run
/// # use std::time::{Duration, Instant};
/// # use distributed_consistent_cache::resp::{Commands, Reply};
/// # use distributed_consistent_cache::wire::{Server, Settings};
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

/// What belongs to one process.
struct Here {
    generation: u32,
    link: Arc<Link>,
    round_trip_ns: AtomicU64,
    refused: ArcSwapOption<(Instant, Arc<ServerError>)>,
}

/// Commands that were sent. If their replies are not received, they are read and thrown away.
#[must_use = "its replies are there to be received"]
pub struct Sent {
    generation: u32,
    connection: Arc<Connection>,
    message: Arc<Pending>,
    at: Instant,
}

impl Sent {
    /// What the server had said of itself on this connection: an answer comes from that life of it.
    pub fn facts(&self) -> &Arc<ServerInfo> {
        self.connection.facts()
    }
}

impl Here {
    fn new(about: &Arc<About>) -> Arc<Self> {
        inherited::watch();
        let (link, refused) = (Link::new(Arc::clone(about)), ArcSwapOption::empty());
        Arc::new(Self { generation: generation(), link, round_trip_ns: AtomicU64::new(0), refused })
    }
}

impl Server {
    /// A server that is not connected yet.
    pub fn new(endpoint: Endpoint, settings: Settings) -> Self {
        let about = Arc::new(About { endpoint, settings });
        Self { here: ArcSwap::new(Here::new(&about)), about }
    }

    /// Where it is.
    pub fn endpoint(&self) -> &Endpoint {
        &self.about.endpoint
    }

    /// Connects, unless it is connected; what the server says of itself.
    ///
    /// # Errors
    /// When it cannot be reached or is of no use, or could not be a moment ago.
    pub fn connect(&self, deadline: Instant) -> Result<Arc<ServerInfo>, ConnectionError> {
        self.here().link.connection(deadline).map(|connection| Arc::clone(connection.facts()))
    }

    /// Sends commands and waits for nothing but room for them, and for a connection if there is none.
    ///
    /// # Errors
    /// [`ConnectionError::Down`] and [`ConnectionError::Refused`]: nothing of them was sent.
    pub fn send(&self, commands: &Commands, deadline: Instant) -> Result<Sent, ConnectionError> {
        let here = self.here();
        let at = Instant::now();
        let mut is_second = false;
        loop {
            let connection = here.link.connection(deadline)?;
            connection.look_after_quiet(at);
            match connection.send(commands, deadline) {
                Ok(message) => return Ok(Sent { generation: here.generation, connection, message, at }),
                Err(why) => {
                    here.link.notice(&connection);
                    // The server had hung up before: another connection may be had.
                    if is_second || Instant::now() >= deadline {
                        return Err(why);
                    }
                    is_second = true;
                }
            }
        }
    }

    /// Waits for the replies to what was sent, and lends each to `each` with its number, in order. Whoever waits may be reading
    /// for all threads, so `each` must be quick: it takes what it needs, waits for nobody and does not use this server.
    ///
    /// # Errors
    /// When not all came by then. `each` may have been lent some. The connection has ended, for other threads as well.
    pub fn receive(&self, sent: Sent, deadline: Instant, each: Each<'_>) -> Result<(), ConnectionError> {
        if sent.generation != generation() {
            return Err(ConnectionError::Lost("the process was forked before the answer came".into()));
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

    /// Waits until then for what the server says unasked, which goes to [`Settings::on_push`].
    ///
    /// # Errors
    /// When the connection has ended.
    pub fn listen(&self, until: Instant) -> Result<(), ConnectionError> {
        let here = self.here();
        let connection = here.link.connection(until)?;
        let heard = connection.listen(until);
        if heard.is_err() {
            here.link.notice(&connection);
        }
        heard
    }

    /// Takes notice of what it refuses. One that became a replica, lost its primary or went into a cluster is down: calls are
    /// told that at once, until a new connection finds it of use again.
    pub fn refuse(&self, refusal: Arc<ServerError>) {
        match refusal.kind {
            ServerErrorKind::Replica | ServerErrorKind::MasterDown | ServerErrorKind::Cluster => {
                self.here().link.refuse(refusal)
            }
            _ => self.here().refused.store(Some(Arc::new((Instant::now(), refusal)))),
        }
    }

    /// What it said of itself last; nothing if it was never reached. Waits for nothing.
    pub fn facts(&self) -> Option<Arc<ServerInfo>> {
        self.here().link.known().facts
    }

    pub(super) const fn about(&self) -> &Arc<About> {
        &self.about
    }

    /// How it is, as far as this process knows. Waits for nothing.
    pub fn health(&self) -> Health {
        let here = self.here();
        let Known { down, facts, connections } = here.link.known();
        let round_trip_ns = here.round_trip_ns.load(Ordering::Relaxed);
        let round_trip = (round_trip_ns > 0).then(|| Duration::from_nanos(round_trip_ns));
        let refused = here.refused.load_full().filter(|refused| refused.0.elapsed() < REFUSED_FOR);
        Health { down, refused: refused.map(|refused| Arc::clone(&refused.1)), facts, round_trip, connections }
    }

    fn here(&self) -> Guard<Arc<Here>> {
        let here = self.here.load();
        if here.generation == generation() {
            return here;
        }
        leave(&here);
        // Another thread of this child may do the same: the first one's stays.
        self.here.compare_and_swap(&here, Here::new(&self.about));
        self.here.load()
    }
}

/// What a parent had stays where it is for as long as this process lives: threads that are not in it may have been in the
/// middle of changing it.
fn leave(here: &Arc<Here>) {
    std::mem::forget(Arc::clone(here));
}

impl Drop for Server {
    fn drop(&mut self) {
        let here = self.here.load();
        if here.generation != generation() {
            leave(&here);
        }
    }
}
