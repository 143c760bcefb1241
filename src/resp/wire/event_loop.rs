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
use std::task::{self, Wake};
use std::time::{Duration, Instant};

use mio::event::Event;
use mio::{Events, Poll, Token, Waker};
#[cfg(unix)]
use mio::{Interest, unix::SourceFd};

use super::connection_error::ConnectionError;
use super::loop_connection::LoopConnection;
use super::pending::{OnReply, PendingRequest};
use super::server::Server;
use super::settings::ServerInfo;
use super::size_limit::SizeTrial;
use super::socket::Socket;
use super::suspension;
use super::timers::Timers;
use crate::codec::Commands;
use dcc_core::system::fork::generation;
use dcc_core::system::lock::Mutex;
use dcc_core::system::signals::spawn;

/// Another thread has finished connecting, or has woken a task.
const OPENED: Token = Token(0);

/// The most events per poll. A full poll is followed by another.
const EVENTS_MAX: usize = 64;

thread_local! {
    /// The loop whose task is running on this thread.
    ///
    /// It has no destructor, so it still works inside C's `exit`. It is `None` between calls, so nothing leaks.
    static CURRENT: ManuallyDrop<RefCell<Option<Arc<EventLoop>>>> = const { ManuallyDrop::new(RefCell::new(None)) };
}

/// The connections of one event loop.
pub struct EventLoop {
    generation: u32,
    inner: Arc<Inner>,
}

struct Inner {
    poll: Mutex<(Poll, Events)>,
    waker: Arc<Waker>,
    connections: Mutex<BTreeMap<Token, Registration>>,
    last_token: AtomicUsize,
    timers: Arc<Timers>,
    deferred: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
}

#[derive(Clone)]
struct Registration {
    connection: Arc<LoopConnection>,
    /// Its socket is registered with the poller.
    is_registered: bool,
}

/// Wakes a task, and then its loop, which may be asleep.
struct CrossThreadWaker {
    task: task::Waker,
    event_loop: Arc<Waker>,
}

impl Wake for CrossThreadWaker {
    fn wake(self: Arc<Self>) {
        self.task.wake_by_ref();
        // If the wake-up fails, the loop notices in its next turn.
        let _ = self.event_loop.wake();
    }
}

/// A readiness event.
struct ReadinessEvent {
    token: Token,
    is_readable: bool,
    is_writable: bool,
}

/// Commands queued for the loop's next turn. If it is dropped, their replies are discarded.
#[must_use = "its replies are there to be received"]
pub struct QueuedRequest {
    connection: Arc<LoopConnection>,
    request: Arc<PendingRequest>,
    trial: Option<SizeTrial>,
}

impl QueuedRequest {
    /// Waits for all replies, and returns the handshake's information.
    ///
    /// # Errors
    /// If the connection ended first.
    pub async fn wait_for_replies(&self) -> Result<Arc<ServerInfo>, ConnectionError> {
        let received = std::future::poll_fn(|context| self.connection.poll(&self.request, context.waker())).await;
        let info = self.connection.info();

        match (received, &self.trial) {
            (Ok(()), _) => Ok(self.connection.server().shared_info_or(&info)),
            (Err(error), Some(trial)) if self.may_have_been_sent() => Err(trial.failed(error, &info)),
            (Err(error), _) => Err(error),
        }
    }

    /// Whether any of it may have reached the server.
    pub fn may_have_been_sent(&self) -> bool {
        self.connection.may_have_been_sent(&self.request)
    }

    /// Lends the replies that have arrived.
    pub fn deliver_replies(&self, on_reply: OnReply<'_>) {
        let mut is_rejected = false;
        let count = self.request.deliver_replies(&mut |index, reply| {
            is_rejected |= self.trial.is_some() && SizeTrial::is_rejection(reply);
            on_reply(index, reply);
        });

        let is_accepted = count == self.request.replies && !is_rejected;
        if is_accepted && let Some(trial) = &self.trial {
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
        let waker = Arc::new(Waker::new(poll.registry(), OPENED)?);
        let poll = Mutex::new((poll, Events::with_capacity(EVENTS_MAX)));
        let last_token = AtomicUsize::new(OPENED.0);
        let inner = Inner {
            poll,
            waker,
            connections: Mutex::default(),
            deferred: Mutex::default(),
            last_token,
            timers: Arc::default(),
        };

        Ok(Arc::new(Self {
            generation: generation(),
            inner: Arc::new(inner),
        }))
    }

    /// The descriptor to watch. When it is readable, call [`EventLoop::read`].
    #[cfg(unix)]
    pub fn descriptor(&self) -> RawFd {
        self.inner.poll.lock().0.as_raw_fd()
    }

    /// Whether it belongs to this process, and not to its parent.
    #[inline]
    pub fn is_in_this_process(&self) -> bool {
        self.generation == generation()
    }

    /// Runs one step of a task, whose requests then use these connections.
    pub fn enter<T>(self: &Arc<Self>, run: impl FnOnce() -> T) -> T {
        Self::with_current(Some(Arc::clone(self)), run)
    }

    /// Runs code that is not part of the running task.
    pub fn outside<T>(run: impl FnOnce() -> T) -> T {
        Self::with_current(None, run)
    }

    fn with_current<T>(event_loop: Option<Arc<Self>>, run: impl FnOnce() -> T) -> T {
        struct RestoreOnDrop(Option<Arc<EventLoop>>);
        impl Drop for RestoreOnDrop {
            fn drop(&mut self) {
                CURRENT.with(|current| current.replace(self.0.take()));
            }
        }

        let _restore = RestoreOnDrop(CURRENT.with(|current| current.replace(event_loop)));
        run()
    }

    /// The loop of the task that is running on this thread, if any.
    #[inline]
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.with(|current| current.borrow().clone())
    }

    /// Queues commands for a server. Once connected, the server may stay silent for `timeout` while a reply is due.
    ///
    /// # Errors
    /// If the breaker is open, the request is too large, or no thread can be started. Nothing was sent.
    pub fn send(
        &self,
        server: &Arc<Server>,
        commands: &Commands,
        timeout: Duration,
    ) -> Result<QueuedRequest, ConnectionError> {
        let link = server.link();
        let last_resume = suspension::last_resume();
        if link.is_down()
            && let Some((_, error)) = link.status().down
        {
            return Err(error);
        }

        let trial = link.size_limit.check(commands, || server.facts())?;
        let is_usable = |connection: &&Arc<LoopConnection>| {
            Arc::ptr_eq(connection.server(), server) && connection.is_current(last_resume) && !connection.is_closed()
        };
        let existing = {
            let connections = self.inner.connections.lock();
            connections
                .values()
                .map(|entry| &entry.connection)
                .find(is_usable)
                .cloned()
        };
        let connection = match existing {
            Some(connection) if trial.is_none() => connection,
            _ => self.open(server, timeout, trial.is_some())?,
        };

        let request = connection.send(commands)?;
        Ok(QueuedRequest {
            connection,
            request,
            trial,
        })
    }

    /// A timer for a future that runs on this loop. [`EventLoop::write`] fires it, and includes it in the time that it returns.
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + use<> {
        self.inner.timers.sleep_until(Instant::now() + duration)
    }

    /// Makes a send on another connection wait for the next [`EventLoop::write`], as the loop's own commands do.
    pub(super) fn defer(&self, send: impl FnOnce() + Send + 'static) {
        self.inner.deferred.lock().push(Box::new(send));
    }

    /// Makes the deferred sends now.
    pub(super) fn run_deferred(&self) {
        let deferred = std::mem::take(&mut *self.inner.deferred.lock());
        for send in deferred {
            send();
        }
    }

    /// A waker with which any thread can wake a task of this loop.
    pub fn waker_for_threads(&self, task: &task::Waker) -> task::Waker {
        let task = task.clone();
        let event_loop = Arc::clone(&self.inner.waker);
        Arc::new(CrossThreadWaker { task, event_loop }).into()
    }

    /// Starts to connect in a thread. Requests are queued until it has finished.
    fn open(
        &self,
        server: &Arc<Server>,
        timeout: Duration,
        is_trial: bool,
    ) -> Result<Arc<LoopConnection>, ConnectionError> {
        let connection = Arc::new(LoopConnection::new(Arc::clone(server), timeout, is_trial));

        let opening = Arc::clone(&connection);
        let waker = Arc::clone(&self.inner.waker);
        let open = move || {
            opening.open();
            // If the wake-up fails, the loop notices in its next turn.
            let _ = waker.wake();
        };
        spawn("cache-connect", open).map_err(|error| ConnectionError::Down(error.to_string().into()))?;

        let token = Token(self.inner.last_token.fetch_add(1, Ordering::Relaxed) + 1);
        let registration = Registration {
            connection: Arc::clone(&connection),
            is_registered: false,
        };
        self.inner.connections.lock().insert(token, registration);
        Ok(connection)
    }

    /// Delivers the replies that have arrived.
    pub fn read(&self) {
        let now = Instant::now();
        let events = self.inner.poll_events();
        self.inner.register_opened(now);

        for event in events {
            let registration = self.inner.connections.lock().get(&event.token).cloned();
            let Some(Registration { connection, .. }) = registration else {
                continue;
            };

            if event.is_readable {
                connection.read(now);
            }
            if event.is_writable {
                connection.write(true);
            }
        }
    }

    /// Writes queued commands, fires timers, and closes connections that timed out or were replaced. Returns the time
    /// until it must be called again if nothing arrives.
    pub fn write(&self) -> Option<Duration> {
        self.run_deferred();

        let now = Instant::now();
        if self.inner.has_overdue_connection(now) {
            // The replies may have arrived while the loop was running tasks.
            self.read();
        }

        let registrations: Vec<_> = {
            let connections = self.inner.connections.lock();
            connections
                .iter()
                .map(|(token, entry)| (*token, entry.clone()))
                .collect()
        };
        let mut next_deadline = self.inner.timers.fire(now);
        let last_resume = suspension::last_resume();

        for (
            token,
            Registration {
                connection,
                is_registered,
            },
        ) in registrations
        {
            connection.write(false);
            let deadline = connection.check_timeout(now);
            next_deadline = [next_deadline, deadline].into_iter().flatten().min();

            if !connection.is_current(last_resume) && connection.is_drained() {
                connection.close(ConnectionError::Lost("the connection was replaced".into()));
            }
            if connection.is_closed() {
                self.inner.remove(token, &connection, is_registered);
            }
        }

        next_deadline.map(|next_deadline| next_deadline.saturating_duration_since(Instant::now()))
    }
}

impl Inner {
    fn has_overdue_connection(&self, now: Instant) -> bool {
        let connections = self.connections.lock();
        let mut deadlines = connections.values().filter_map(|entry| entry.connection.deadline());
        deadlines.any(|deadline| deadline <= now)
    }

    fn poll_events(&self) -> Vec<ReadinessEvent> {
        let (poll, events) = &mut *self.poll.lock();
        let to_readiness = |event: &Event| ReadinessEvent {
            token: event.token(),
            is_readable: event.is_readable() || event.is_read_closed() || event.is_error(),
            is_writable: event.is_writable(),
        };

        // If a signal interrupts the poll, the descriptor stays readable.
        let mut ready = Vec::new();
        while poll.poll(events, Some(Duration::ZERO)).is_ok() {
            ready.extend(events.iter().map(to_readiness));
            if events.iter().count() < EVENTS_MAX {
                break;
            }
        }
        ready
    }

    /// Registers newly opened connections with the poller.
    fn register_opened(&self, now: Instant) {
        let mut opened = Vec::new();
        for (token, entry) in self.connections.lock().iter_mut() {
            if !entry.is_registered && entry.connection.stream().is_some() {
                entry.is_registered = true;
                opened.push((*token, Arc::clone(&entry.connection)));
            }
        }

        for (token, connection) in opened {
            let Some(stream) = connection.stream() else { continue };
            match self.register(&stream.socket, token) {
                // The TLS session may hold bytes that arrived with the end of the handshake.
                Ok(()) => connection.read(now),
                Err(error) => connection.close(ConnectionError::Down(error.to_string().into())),
            }
        }
    }

    /// Removes a connection that has ended.
    fn remove(&self, token: Token, connection: &LoopConnection, is_registered: bool) {
        if let Some(stream) = connection.stream().filter(|_| is_registered) {
            self.deregister(&stream.socket);
        }
        let removed = self.connections.lock().remove(&token);
        drop(removed);
    }
}

#[cfg(unix)]
impl Inner {
    fn register(&self, socket: &Socket, token: Token) -> io::Result<()> {
        let interests = Interest::READABLE | Interest::WRITABLE;
        let (poll, _) = &*self.poll.lock();
        poll.registry()
            .register(&mut SourceFd(&socket.as_raw_fd()), token, interests)
    }

    fn deregister(&self, socket: &Socket) {
        let (poll, _) = &*self.poll.lock();
        // Closing the socket deregisters it anyway.
        let _ = poll.registry().deregister(&mut SourceFd(&socket.as_raw_fd()));
    }
}

#[cfg(not(unix))]
impl Inner {
    fn register(&self, _: &Socket, _: Token) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn deregister(&self, _: &Socket) {}
}

impl Drop for EventLoop {
    fn drop(&mut self) {
        if self.is_in_this_process() {
            let registrations = std::mem::take(&mut *self.inner.connections.lock());
            for entry in registrations.values() {
                entry
                    .connection
                    .close(ConnectionError::Lost("its event loop has ended".into()));
            }
        } else {
            // Another thread of the parent may have been changing it.
            std::mem::forget(Arc::clone(&self.inner));
        }
    }
}
