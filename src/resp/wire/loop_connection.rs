//! An event loop's own connection to a server. Tasks queue commands, and the loop's next turn writes them together.
//!
//! Invariants: only `open` blocks, on a thread of its own. A reply reaches only the task that asked for it. If the server stays
//! silent for a call's timeout while a reply is due, the connection ends for all tasks.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use super::connection_error::ConnectionError;
use super::handshake::auth;
use super::opening::{Opened, open};
use super::pending::Pending;
use super::reading::{Own, Reading};
use super::server::Server;
use super::settings::{STEP_BYTES, ServerInfo, Settings, extra_timeouts};
use super::stream::Stream;
use super::suspension;
use crate::codec::Commands;
use dcc_core::system::lock::Mutex;

pub(super) struct LoopConnection {
    server: Arc<Server>,
    /// How long the server may stay silent while a reply is due.
    patience: Duration,
    /// [`Server::epoch`] and [`suspension::last_resume`] at its creation. It takes no new requests once either has changed.
    epoch: u64,
    last_resume: u64,
    /// It carries a single request: see `size_limit.rs`.
    is_trial: bool,
    state: Mutex<State>,
}

struct State {
    /// `None` until it is open.
    open: Option<(Arc<Stream>, Arc<ServerInfo>)>,
    /// `None` until it is open, and while it is being read.
    reading: Option<Reading>,
    /// Requests that the reader has not yet seen.
    sent: VecDeque<Arc<Pending>>,
    /// Commands for the next turn.
    outbox: Vec<u8>,
    leaving: Leaving,
    /// The number of requests so far, and of those passed to the socket.
    messages: u64,
    given: u64,
    /// Since when the server has made no progress, while a reply is due. After a long request, this is in the future.
    quiet_since: Option<Instant>,
    /// The version of the credentials that were sent last.
    credentials_version: u64,
    ended: Option<ConnectionError>,
}

/// A write in progress.
#[derive(Default)]
struct Leaving {
    bytes: Vec<u8>,
    taken: usize,
    /// `taken` when progress was last recorded.
    noted: usize,
    /// The socket's buffer is full.
    is_blocked: bool,
}

impl LoopConnection {
    pub(super) fn new(server: Arc<Server>, patience: Duration, is_trial: bool) -> Self {
        let state = State {
            open: None,
            reading: None,
            sent: VecDeque::new(),
            outbox: Vec::new(),
            leaving: Leaving::default(),
            messages: 0,
            given: 0,
            quiet_since: None,
            credentials_version: 0,
            ended: None,
        };
        let epoch = server.epoch();
        let last_resume = suspension::last_resume();
        Self {
            server,
            patience,
            epoch,
            last_resume,
            is_trial,
            state: Mutex::new(state),
        }
    }

    pub(super) const fn server(&self) -> &Arc<Server> {
        &self.server
    }

    /// Connects. It blocks, so it runs on a thread of its own.
    pub(super) fn open(&self) {
        let about = self.server.about();
        let began = Instant::now();
        let timeout = about.settings.connect_timeout;
        // The shared connection loads the scripts.
        let settings = Settings {
            scripts: Vec::new(),
            ..about.settings.clone()
        };
        let opened = open(&about.endpoint, &settings, &about.permissions, timeout).and_then(|opened| {
            opened
                .stream
                .socket
                .begin_not_to_wait()
                .map_err(|error| ConnectionError::of(&error))?;
            Ok(opened)
        });
        match opened {
            Ok(Opened {
                stream,
                inbox,
                info,
                credentials_version,
            }) => {
                let mut state = self.state.lock();
                state.reading = Some(Reading::new(inbox));
                state.open = Some((Arc::new(stream), Arc::new(info)));
                state.credentials_version = credentials_version;
            }
            Err(why) => {
                // A quick refusal, such as at maxclients, is no reason to end a working shared connection.
                self.trip(&why, began.elapsed() >= timeout);
                self.end(why.before_sending());
            }
        }
    }

    /// Its socket, once it is open.
    pub(super) fn stream(&self) -> Option<Arc<Stream>> {
        self.state.lock().open.as_ref().map(|(stream, _)| Arc::clone(stream))
    }

    /// The information from this connection's handshake.
    pub(super) fn info(&self) -> Arc<ServerInfo> {
        self.state
            .lock()
            .open
            .as_ref()
            .map(|(_, info)| Arc::clone(info))
            .unwrap_or_default()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.lock().ended.is_some()
    }

    /// Whether new requests may use it.
    pub(super) fn is_current(&self, last_resume: u64) -> bool {
        !self.is_trial && self.epoch == self.server.epoch() && self.last_resume == last_resume
    }

    /// Whether it is open and has no request queued or in flight.
    pub(super) fn is_drained(&self) -> bool {
        let state = self.state.lock();
        state.sent.is_empty()
            && state
                .reading
                .as_ref()
                .is_some_and(|reading| reading.sent().next().is_none())
    }

    /// Queues commands for the next turn.
    ///
    /// # Errors
    /// If the connection has ended. Nothing was sent.
    pub(super) fn send(&self, commands: &Commands) -> Result<Arc<Pending>, ConnectionError> {
        let endpoint = self.server.endpoint();
        let version = endpoint.credentials_version();
        let mut state = self.state.lock();
        if let Some(why) = &state.ended {
            return Err(why.before_sending());
        }
        if state.open.is_some() && std::mem::replace(&mut state.credentials_version, version) != version {
            drop(state);
            // The reply is discarded. If AUTH fails, the connection stays authenticated as before.
            endpoint
                .credentials()
                .map(|login| self.send(&auth(&login)))
                .transpose()?;
            return self.send(commands);
        }
        let pending = Arc::new(Pending::new(state.messages, commands.len()));
        state.messages += 1;
        state.outbox.extend_from_slice(commands.bytes());
        if !commands.is_empty() {
            state.sent.push_back(Arc::clone(&pending));
        }
        Ok(pending)
    }

    /// Whether all replies to a request have arrived. If not, the task is woken when they have, or on failure.
    pub(super) fn poll(&self, message: &Pending, waker: &Waker) -> Poll<Result<(), ConnectionError>> {
        let state = self.state.lock();
        match &state.ended {
            _ if message.is_whole() => Poll::Ready(Ok(())),
            Some(why) => Poll::Ready(Err(why.clone())),
            // Under the lock, so that `end` sees this waiter.
            None if message.begin_to_wait(|| waker.clone()) => Poll::Pending,
            None => Poll::Ready(Ok(())),
        }
    }

    /// Whether any of a message may have reached the server.
    pub(super) fn has_left(&self, message: &Pending) -> bool {
        message.number < self.state.lock().given
    }

    /// Writes as much as the socket accepts. `may_take` reports that it is writable again.
    pub(super) fn write(&self, now: Instant, may_take: bool) {
        loop {
            let mut state = self.state.lock();
            let Some(stream) = state.open.as_ref().map(|(stream, _)| Arc::clone(stream)) else {
                return;
            };
            let mut leaving = std::mem::take(&mut state.leaving);
            leaving.is_blocked &= !may_take;
            let outbox = if leaving.bytes.is_empty() {
                std::mem::take(&mut state.outbox)
            } else {
                Vec::new()
            };
            if state.ended.is_some() || leaving.is_blocked || leaving.bytes.is_empty() && outbox.is_empty() {
                state.leaving = leaving;
                return;
            }
            if leaving.bytes.is_empty() {
                state.given = state.messages;
                state.quiet_since.get_or_insert(now);
            }
            drop(state);
            let len = leaving.bytes.len().max(outbox.len());
            let is_new = !outbox.is_empty();
            if let Err(why) = leaving.go_on(&stream, outbox, now) {
                return self.lose(why);
            }
            let mut state = self.state.lock();
            // Encrypting and writing a long request take time, so `now` has passed.
            if len > STEP_BYTES && leaving.bytes.is_empty() {
                state.quiet_since = Some(Instant::now() + self.patience.saturating_mul(extra_timeouts(len)));
            } else if len > STEP_BYTES && is_new || leaving.taken - leaving.noted >= STEP_BYTES {
                state.quiet_since = Some(Instant::now());
                leaving.noted = leaving.taken;
            }
            state.leaving = leaving;
        }
    }

    /// Delivers the replies that have arrived.
    pub(super) fn read(&self, now: Instant) {
        let mut state = self.state.lock();
        let (Some(mut reading), Some((stream, _))) = (state.reading.take(), &state.open) else {
            return;
        };
        let stream = Arc::clone(stream);
        drop(state);
        let no_request = Arc::new(Pending::new(0, 0));
        let mut replies = 0;
        let mut arrived = 0;
        let mut read = || loop {
            let mut own = Own {
                message: &no_request,
                lent: 0,
                each: &mut |_, _| {},
            };
            let on_push = self.server.about().settings.on_push.as_ref();
            replies += reading.hand_out(&mut own, on_push, || std::mem::take(&mut self.state.lock().sent))?;
            match reading.inbox.fill(&stream, now) {
                Ok(0) => return Err(ConnectionError::Lost("the server closed it".into())),
                Ok(bytes) => arrived += bytes,
                Err(error) if error.kind() == ErrorKind::TimedOut => return Ok(()),
                Err(error) => return Err(ConnectionError::of(&error)),
            }
        };
        let read = read();
        let mut state = self.state.lock();
        if replies > 0 || arrived >= STEP_BYTES {
            let owes =
                reading.sent().next().is_some() || state.sent.front().is_some_and(|sent| sent.number < state.given);
            state.quiet_since = owes.then(|| if arrived >= STEP_BYTES { Instant::now() } else { now });
        }
        state.reading = Some(reading);
        drop(state);
        if let Err(why) = read {
            self.lose(why);
        }
    }

    /// Ends the connection if it has timed out. Otherwise returns its deadline, if a reply is due.
    pub(super) fn look_after(&self, now: Instant) -> Option<Instant> {
        let until = self.state.lock().quiet_since? + self.patience;
        if now < until {
            return Some(until);
        }
        // A blocked event loop also oversleeps, but only a suspension excuses the server.
        let was_suspended = self.last_resume != suspension::last_resume();
        let why = if was_suspended {
            ConnectionError::timed_out(until)
        } else {
            ConnectionError::Timeout
        };
        if why == ConnectionError::Timeout {
            self.trip(&why, true);
        }
        self.end(why);
        None
    }

    /// Opens the server's breaker, unless this connection belongs to an earlier epoch.
    fn trip(&self, why: &ConnectionError, ends_live: bool) {
        if self.epoch == self.server.epoch() {
            self.server.link().trip(why, ends_live);
        }
    }

    /// Ends a connection that broke, perhaps on a request above a limit that was lowered.
    fn lose(&self, why: ConnectionError) {
        self.server.link().size_limit.reset();
        self.end(why);
    }

    /// Ends the connection for all tasks. The first reason is kept.
    pub(super) fn end(&self, why: ConnectionError) {
        let mut state = self.state.lock();
        state.ended.get_or_insert(why);
        state.quiet_since = None;
        let waiting = state.reading.iter().flat_map(Reading::sent).chain(&state.sent);
        let waiting: Vec<Waker> = waiting.filter_map(|pending| pending.sleeper()).collect();
        state.sent.clear();
        state.outbox = Vec::new();
        state.leaving = Leaving::default();
        let ended = (
            state.reading.take(),
            state.open.as_ref().map(|(stream, _)| Arc::clone(stream)),
        );
        drop(state);
        if let Some(stream) = &ended.1 {
            stream.socket.hang_up();
        }
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl Leaving {
    /// Continues the write in progress, or starts one with `outbox`.
    fn go_on(&mut self, stream: &Stream, outbox: Vec<u8>, now: Instant) -> Result<(), ConnectionError> {
        if self.bytes.is_empty() {
            self.bytes = stream.seal(outbox).map_err(|error| ConnectionError::of(&error))?;
        }
        match stream.socket.write(&self.bytes[self.taken..], now) {
            Ok(()) => *self = Self::default(),
            Err(cut) if cut.error.kind() == ErrorKind::TimedOut => {
                self.taken += cut.written;
                self.is_blocked = true;
            }
            Err(cut) => return Err(ConnectionError::of(&cut.error)),
        }
        Ok(())
    }
}
