//! The connections and timers of one event loop: one connection per server, opened on first use. The loop itself is asyncio's.
//! It watches one descriptor and calls [`EventLoop::read`] and [`EventLoop::write`], which never block.
//!
//! Invariants: only the loop's thread uses its connections. A forked child does not use, lock or free them.
//!
//! Windows has no descriptor that stands for several sockets, so tasks use threads there.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::mem::ManuallyDrop;
#[cfg(unix)]
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mio::event::Event;
use mio::{Events, Poll, Token, Waker};
#[cfg(unix)]
use mio::{Interest, unix::SourceFd};

use super::connection_error::ConnectionError;
use super::loop_connection::LoopConnection;
use super::pending::{Each, Pending};
use super::server::Server;
use super::settings::ServerInfo;
use super::size_limit::Trial;
use super::socket::Socket;
use super::suspension;
use super::timers::Timers;
use crate::codec::Commands;
use dcc_core::system::fork::generation;
use dcc_core::system::lock::Mutex;
use dcc_core::system::signals::begin;

/// A connecting thread has finished.
const OPENED: Token = Token(0);

/// The most events per poll. The rest follow in the next one.
const EVENTS_MAX: usize = 64;

thread_local! {
    /// The loop whose task is running on this thread.
    ///
    /// It has no destructor, so it still works inside C's `exit`. It is `None` between calls, so nothing leaks.
    static PRESENT: ManuallyDrop<RefCell<Option<Arc<EventLoop>>>> = const { ManuallyDrop::new(RefCell::new(None)) };
}

/// The connections of one event loop.
pub struct EventLoop {
    generation: u32,
    own: Arc<Own>,
}

struct Own {
    poll: Mutex<(Poll, Events)>,
    opened: Arc<Waker>,
    connections: Mutex<BTreeMap<Token, Connected>>,
    last: AtomicUsize,
    timers: Arc<Timers>,
}

#[derive(Clone)]
struct Connected {
    connection: Arc<LoopConnection>,
    /// Its socket is registered with the poller.
    is_watched: bool,
}

/// A readiness event.
struct News {
    of: Token,
    may_read: bool,
    may_write: bool,
}

/// Commands queued for the loop's next turn. If it is dropped, their replies are discarded.
#[must_use = "its replies are there to be received"]
pub struct SentByLoop {
    connection: Arc<LoopConnection>,
    message: Arc<Pending>,
    trial: Option<Trial>,
}

impl SentByLoop {
    /// Waits for all replies, and returns the handshake's information.
    ///
    /// # Errors
    /// If the connection ended first.
    pub async fn arrive(&self) -> Result<Arc<ServerInfo>, ConnectionError> {
        let arrived = std::future::poll_fn(|task| self.connection.poll(&self.message, task.waker())).await;
        let info = self.connection.info();
        match (arrived, &self.trial) {
            (Ok(()), _) => Ok(self.connection.server().shared_info_or(&info)),
            (Err(why), Some(trial)) if self.has_left() => Err(trial.failed(why, &info)),
            (Err(why), _) => Err(why),
        }
    }

    /// Whether any of it may have reached the server.
    pub fn has_left(&self) -> bool {
        self.connection.has_left(&self.message)
    }

    /// Lends the replies that have arrived.
    pub fn lend(&self, each: Each<'_>) {
        let mut is_rejected = false;
        let count = self.message.lend(&mut |index, reply| {
            is_rejected |= self.trial.is_some() && Trial::is_rejection(reply);
            each(index, reply);
        });
        if let Some(trial) = self
            .trial
            .as_ref()
            .filter(|_| count == self.message.replies && !is_rejected)
        {
            trial.accepted();
        }
    }
}

impl EventLoop {
    /// An event loop without connections.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub fn new() -> io::Result<Arc<Self>> {
        let poll = Poll::new()?;
        let opened = Arc::new(Waker::new(poll.registry(), OPENED)?);
        let poll = Mutex::new((poll, Events::with_capacity(EVENTS_MAX)));
        let last = AtomicUsize::new(OPENED.0);
        let own = Own {
            poll,
            opened,
            connections: Mutex::default(),
            last,
            timers: Arc::default(),
        };
        Ok(Arc::new(Self {
            generation: generation(),
            own: Arc::new(own),
        }))
    }

    /// The descriptor to watch. When it is readable, call [`EventLoop::read`].
    #[cfg(unix)]
    pub fn descriptor(&self) -> RawFd {
        self.own.poll.lock().0.as_raw_fd()
    }

    /// Whether it belongs to this process, and not to its parent.
    pub fn is_here(&self) -> bool {
        self.generation == generation()
    }

    /// Runs one step of a task, whose requests then use these connections.
    pub fn during<T>(self: &Arc<Self>, run: impl FnOnce() -> T) -> T {
        Self::with_present(Some(Arc::clone(self)), run)
    }

    /// Runs code that is not part of the running task.
    pub fn outside<T>(run: impl FnOnce() -> T) -> T {
        Self::with_present(None, run)
    }

    fn with_present<T>(present: Option<Arc<Self>>, run: impl FnOnce() -> T) -> T {
        struct Before(Option<Arc<EventLoop>>);
        impl Drop for Before {
            fn drop(&mut self) {
                PRESENT.with(|current| current.replace(self.0.take()));
            }
        }
        let _before = Before(PRESENT.with(|current| current.replace(present)));
        run()
    }

    /// The loop of the task that is running on this thread, if any.
    pub fn present() -> Option<Arc<Self>> {
        PRESENT.with(|current| current.borrow().clone())
    }

    /// Queues commands for a server. Once connected, the server may stay silent for `patience` while a reply is due.
    ///
    /// # Errors
    /// If the breaker is open, the request is too large, or no thread can be started. Nothing was sent.
    pub fn send(
        &self,
        server: &Arc<Server>,
        commands: &Commands,
        patience: Duration,
    ) -> Result<SentByLoop, ConnectionError> {
        let link = server.link();
        let last_resume = suspension::last_resume();
        if link.is_down()
            && let Some((_, why)) = link.known().down
        {
            return Err(why);
        }
        let trial = link.size_limit.check(commands, || server.facts())?;
        let is_usable = |connection: &&Arc<LoopConnection>| {
            Arc::ptr_eq(connection.server(), server) && connection.is_current(last_resume) && !connection.has_ended()
        };
        let known = self
            .own
            .connections
            .lock()
            .values()
            .map(|known| &known.connection)
            .find(is_usable)
            .cloned();
        let connection = match known {
            Some(connection) if trial.is_none() => connection,
            _ => self.open(server, patience, trial.is_some())?,
        };
        let message = connection.send(commands)?;
        Ok(SentByLoop {
            connection,
            message,
            trial,
        })
    }

    /// A timer for a future that runs on this loop. [`EventLoop::write`] fires it, and includes it in the time that it returns.
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + use<> {
        self.own.timers.sleep_until(Instant::now() + duration)
    }

    /// Starts to connect in a thread. Requests are queued until it has finished.
    fn open(
        &self,
        server: &Arc<Server>,
        patience: Duration,
        is_trial: bool,
    ) -> Result<Arc<LoopConnection>, ConnectionError> {
        let connection = Arc::new(LoopConnection::new(Arc::clone(server), patience, is_trial));
        let opening = Arc::clone(&connection);
        let opened = Arc::clone(&self.own.opened);
        let open = move || {
            opening.open();
            // If the wake-up fails, the loop notices in its next turn.
            let _ = opened.wake();
        };
        begin("cache-connect", open).map_err(|error| ConnectionError::Down(error.to_string().into()))?;
        let token = Token(self.own.last.fetch_add(1, Ordering::Relaxed) + 1);
        let connected = Connected {
            connection: Arc::clone(&connection),
            is_watched: false,
        };
        self.own.connections.lock().insert(token, connected);
        Ok(connection)
    }

    /// Delivers the replies that have arrived.
    pub fn read(&self) {
        let now = Instant::now();
        let news = self.own.news();
        self.own.watch_opened(now);
        for News {
            of,
            may_read,
            may_write,
        } in news
        {
            let connected = self.own.connections.lock().get(&of).cloned();
            let Some(Connected { connection, .. }) = connected else {
                continue;
            };
            if may_read {
                connection.read(now);
            }
            if may_write {
                connection.write(now, true);
            }
        }
    }

    /// Writes queued commands, fires timers, and closes connections that timed out or were replaced. Returns the time
    /// until it must be called again if nothing arrives.
    pub fn write(&self) -> Option<Duration> {
        let now = Instant::now();
        let all: Vec<_> = self
            .own
            .connections
            .lock()
            .iter()
            .map(|(token, one)| (*token, one.clone()))
            .collect();
        let mut first = self.own.timers.fire(now);
        let last_resume = suspension::last_resume();
        for (token, Connected { connection, is_watched }) in all {
            connection.write(now, false);
            let until = connection.look_after(now);
            first = [first, until].into_iter().flatten().min();
            if !connection.is_current(last_resume) && connection.is_drained() {
                connection.end(ConnectionError::Lost("the connection was replaced".into()));
            }
            if connection.has_ended() {
                self.own.leave(token, &connection, is_watched);
            }
        }
        first.map(|first| first.saturating_duration_since(now))
    }
}

impl Own {
    fn news(&self) -> Vec<News> {
        let (poll, events) = &mut *self.poll.lock();
        // If a signal interrupts the poll, the descriptor stays readable.
        if poll.poll(events, Some(Duration::ZERO)).is_err() {
            return Vec::new();
        }
        let news = |event: &Event| News {
            of: event.token(),
            may_read: event.is_readable() || event.is_read_closed() || event.is_error(),
            may_write: event.is_writable(),
        };
        events.iter().map(news).collect()
    }

    /// Registers newly opened connections with the poller.
    fn watch_opened(&self, now: Instant) {
        let new: Vec<_> = {
            let mut all = self.connections.lock();
            let is_new = |one: &&mut Connected| !one.is_watched && one.connection.stream().is_some();
            let new = all
                .iter_mut()
                .filter_map(|(token, one)| is_new(&one).then_some((*token, one)));
            let watched = |(token, one): (Token, &mut Connected)| {
                one.is_watched = true;
                (token, Arc::clone(&one.connection))
            };
            new.map(watched).collect()
        };
        for (token, connection) in new {
            let Some(stream) = connection.stream() else { continue };
            match self.watch(&stream.socket, token) {
                // The TLS session may hold bytes that arrived with the end of the handshake.
                Ok(()) => connection.read(now),
                Err(error) => connection.end(ConnectionError::Down(error.to_string().into())),
            }
        }
    }

    /// Removes a connection that has ended.
    fn leave(&self, token: Token, connection: &LoopConnection, is_watched: bool) {
        if let Some(stream) = connection.stream().filter(|_| is_watched) {
            self.unwatch(&stream.socket);
        }
        let ended = self.connections.lock().remove(&token);
        drop(ended);
    }
}

#[cfg(unix)]
impl Own {
    fn watch(&self, socket: &Socket, token: Token) -> io::Result<()> {
        let both = Interest::READABLE | Interest::WRITABLE;
        self.poll
            .lock()
            .0
            .registry()
            .register(&mut SourceFd(&socket.as_raw_fd()), token, both)
    }

    fn unwatch(&self, socket: &Socket) {
        // Closing the socket deregisters it anyway.
        let _ = self
            .poll
            .lock()
            .0
            .registry()
            .deregister(&mut SourceFd(&socket.as_raw_fd()));
    }
}

#[cfg(not(unix))]
impl Own {
    fn watch(&self, _: &Socket, _: Token) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn unwatch(&self, _: &Socket) {}
}

impl Drop for EventLoop {
    fn drop(&mut self) {
        if self.is_here() {
            let all = std::mem::take(&mut *self.own.connections.lock());
            all.values().for_each(|one| {
                one.connection
                    .end(ConnectionError::Lost("its event loop has ended".into()))
            });
        } else {
            // Another thread of the parent may have been changing it.
            std::mem::forget(Arc::clone(&self.own));
        }
    }
}
