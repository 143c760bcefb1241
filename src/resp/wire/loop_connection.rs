//! An event loop's own connection to a server. Tasks queue commands, and the loop's next turn writes them together.
//!
//! Invariants: only `open` blocks, on a thread of its own. A reply reaches only the task that asked for it. If the server stays
//! silent for a call's timeout while a reply is due, the connection ends for all tasks. Its silence is timed from the
//! socket calls themselves, so the time in which the loop was blocked does not count.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use super::connect::{NewConnection, open};
use super::connection_error::ConnectionError;
use super::handshake::auth_commands;
use super::pending::PendingRequest;
use super::reader::{OwnRequest, Reader};
use super::server::Server;
use super::settings::{PROGRESS_BYTES, STEP_BYTES, ServerInfo, Settings, extra_timeouts};
use super::stream::Stream;
use super::suspension;
use super::upload::CHECK_EVERY;
use crate::codec::Commands;
use dcc_core::system::lock::Mutex;

pub(super) struct LoopConnection {
    server: Arc<Server>,
    /// How long the server may stay silent while a reply is due.
    timeout: Duration,
    /// [`Server::era`] and [`suspension::last_resume`] at its creation. It takes no new requests once either has changed.
    era: u64,
    last_resume: u64,
    /// It carries a single request: see `size_limit.rs`.
    is_trial: bool,
    state: Mutex<State>,
}

struct State {
    /// `None` until it is open.
    open: Option<(Arc<Stream>, Arc<ServerInfo>)>,
    /// `None` until it is open, and while it is being read.
    reader: Option<Reader>,
    /// Requests that the reader has not yet seen.
    sent: VecDeque<Arc<PendingRequest>>,
    /// Commands for the next turn.
    outbox: Vec<u8>,
    outgoing: OutgoingWrite,
    /// The number of requests so far, and of those passed to the socket.
    request_count: u64,
    written_requests: u64,
    /// Since when the server has made no progress, while a reply is due. After a long request, this is in the future.
    stalled_since: Option<Instant>,
    /// The version of the credentials that were sent last.
    credentials_version: u64,
    close_reason: Option<ConnectionError>,
}

impl State {
    fn stream(&self) -> Option<Arc<Stream>> {
        self.open.as_ref().map(|(stream, _)| Arc::clone(stream))
    }

    /// The additional time for the oldest request to reach the server. No other is answered before it.
    fn transit_time(&self) -> Duration {
        let oldest = self.reader.iter().flat_map(Reader::sent).chain(&self.sent).next();
        match (&self.open, oldest) {
            (Some((stream, _)), Some(oldest)) => stream.socket.transit_time(oldest.command_bytes),
            _ => Duration::ZERO,
        }
    }
}

/// A write in progress.
#[derive(Default)]
struct OutgoingWrite {
    bytes: Vec<u8>,
    written: usize,
    /// `written` when progress was last recorded.
    written_at_last_progress: usize,
    /// The socket's buffer is full.
    is_blocked: bool,
}

impl LoopConnection {
    pub(super) fn new(server: Arc<Server>, timeout: Duration, is_trial: bool) -> Self {
        let state = State {
            open: None,
            reader: None,
            sent: VecDeque::new(),
            outbox: Vec::new(),
            outgoing: OutgoingWrite::default(),
            request_count: 0,
            written_requests: 0,
            stalled_since: None,
            credentials_version: 0,
            close_reason: None,
        };

        let era = server.era();
        let last_resume = suspension::last_resume();
        Self {
            server,
            timeout,
            era,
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
        let config = self.server.config();
        let began = Instant::now();
        let timeout = config.settings.connect_timeout;
        // The shared connection loads the scripts.
        let settings = Settings {
            scripts: Vec::new(),
            ..config.settings.clone()
        };

        let opened = open(&config.endpoint, &settings, &config.permissions, timeout).and_then(|opened| {
            let socket = &opened.stream.socket;
            socket
                .set_nonblocking()
                .map_err(|error| ConnectionError::from_io(&error))?;
            Ok(opened)
        });

        match opened {
            Ok(NewConnection {
                stream,
                inbox,
                info,
                credentials_version,
            }) => {
                let mut state = self.state.lock();
                state.reader = Some(Reader::new(inbox));
                state.open = Some((Arc::new(stream), Arc::new(info)));
                state.credentials_version = credentials_version;
            }
            Err(error) => {
                // A quick refusal, such as at maxclients, is no reason to end a working shared connection.
                let is_refusal = matches!(error, ConnectionError::Refused(_));
                self.trip_breaker(&error, !is_refusal && began.elapsed() >= timeout);
                self.close(error.before_sending());
            }
        }
    }

    /// Its socket, once it is open.
    pub(super) fn stream(&self) -> Option<Arc<Stream>> {
        self.state.lock().stream()
    }

    /// The information from this connection's handshake.
    pub(super) fn info(&self) -> Arc<ServerInfo> {
        let state = self.state.lock();
        state
            .open
            .as_ref()
            .map(|(_, info)| Arc::clone(info))
            .unwrap_or_default()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().close_reason.is_some()
    }

    /// Whether new requests may use it.
    pub(super) fn is_current(&self, last_resume: u64) -> bool {
        !self.is_trial && self.era == self.server.era() && self.last_resume == last_resume
    }

    /// Whether it is open and has no request queued or in flight.
    pub(super) fn is_drained(&self) -> bool {
        let state = self.state.lock();
        let is_idle = |reader: &Reader| reader.sent().next().is_none();
        state.sent.is_empty() && state.reader.as_ref().is_some_and(is_idle)
    }

    /// Queues commands for the next turn.
    ///
    /// # Errors
    /// If the connection has ended. Nothing was sent.
    pub(super) fn send(&self, commands: &Commands) -> Result<Arc<PendingRequest>, ConnectionError> {
        let endpoint = self.server.endpoint();
        let version = endpoint.credentials_version();
        let mut state = self.state.lock();
        if let Some(error) = &state.close_reason {
            return Err(error.before_sending());
        }

        if state.open.is_some() && state.credentials_version != version {
            state.credentials_version = version;
            drop(state);
            // The reply is discarded. If AUTH fails, the connection stays authenticated as before.
            if let Some(login) = endpoint.credentials() {
                self.send(&auth_commands(&login))?;
            }
            return self.send(commands);
        }

        let pending = Arc::new(PendingRequest::of(state.request_count, commands));
        state.request_count += 1;
        state.outbox.extend_from_slice(commands.bytes());
        if !commands.is_empty() {
            state.sent.push_back(Arc::clone(&pending));
        }
        Ok(pending)
    }

    /// Whether all replies to a request have arrived. If not, the task is woken when they have, or on failure.
    pub(super) fn poll(&self, request: &PendingRequest, waker: &Waker) -> Poll<Result<(), ConnectionError>> {
        let state = self.state.lock();
        match &state.close_reason {
            _ if request.is_complete() => Poll::Ready(Ok(())),
            Some(error) => Poll::Ready(Err(error.clone())),
            // Under the lock, so that `close` sees this waiter.
            None if request.register_waker(|| waker.clone()) => Poll::Pending,
            None => Poll::Ready(Ok(())),
        }
    }

    /// Whether any of a message may have reached the server.
    pub(super) fn may_have_been_sent(&self, request: &PendingRequest) -> bool {
        request.number < self.state.lock().written_requests
    }

    /// Writes as much as the socket accepts. `is_writable` reports that it is writable again.
    pub(super) fn write(&self, mut is_writable: bool) {
        loop {
            let mut state = self.state.lock();
            let Some(stream) = state.stream() else { return };

            let mut outgoing = std::mem::take(&mut state.outgoing);
            // The event counts once. Otherwise a socket that is full again would be tried for ever.
            outgoing.is_blocked &= !std::mem::take(&mut is_writable);
            let outbox = if outgoing.bytes.is_empty() {
                std::mem::take(&mut state.outbox)
            } else {
                Vec::new()
            };
            if state.close_reason.is_some() || outgoing.is_blocked || outgoing.bytes.is_empty() && outbox.is_empty() {
                state.outgoing = outgoing;
                return;
            }

            if outgoing.bytes.is_empty() {
                state.written_requests = state.request_count;
            }
            drop(state);

            let len = outgoing.bytes.len().max(outbox.len());
            let is_new = !outbox.is_empty();
            if let Err(error) = outgoing.resume(&stream, outbox) {
                return self.close_broken(error);
            }

            let mut state = self.state.lock();
            let now = Instant::now();
            let is_done = outgoing.bytes.is_empty();
            let has_advanced = is_done || outgoing.written - outgoing.written_at_last_progress >= PROGRESS_BYTES;
            if len > STEP_BYTES && is_done {
                state.stalled_since = Some(now + self.timeout.saturating_mul(extra_timeouts(len)));
            } else if has_advanced && (len > STEP_BYTES || !is_new) {
                state.stalled_since = Some(now);
            } else {
                // A short request fits into the socket's buffer even if the server is silent.
                state.stalled_since.get_or_insert(now);
            }

            if has_advanced {
                outgoing.written_at_last_progress = outgoing.written;
            }
            state.outgoing = outgoing;
        }
    }

    /// Delivers the replies that have arrived.
    pub(super) fn read(&self, now: Instant) {
        let mut state = self.state.lock();
        let Some(mut reader) = state.reader.take() else { return };
        let Some(stream) = state.stream() else { return };
        drop(state);

        let no_request = Arc::new(PendingRequest::new(0, 0));
        let mut replies = 0;
        let mut received = 0;
        let mut read = || loop {
            let mut own = OwnRequest {
                request: &no_request,
                delivered: 0,
                on_reply: &mut |_, _| {},
            };
            let on_push = self.server.config().settings.on_push.as_ref();
            replies += reader.dispatch_replies(&mut own, on_push, || std::mem::take(&mut self.state.lock().sent))?;
            match reader.inbox.fill(&stream, now) {
                Ok(0) => return Err(ConnectionError::Lost("the server closed it".into())),
                Ok(bytes) => received += bytes,
                Err(error) if error.kind() == ErrorKind::TimedOut => return Ok(()),
                Err(error) => return Err(ConnectionError::from_io(&error)),
            }
        };
        let result = read();

        let mut state = self.state.lock();
        if replies > 0 || reader.inbox.has_completed(PROGRESS_BYTES, received) {
            let oldest = reader.sent().chain(&state.sent).next();
            let is_reply_due = oldest.is_some_and(|oldest| oldest.number < state.written_requests);
            state.stalled_since = is_reply_due.then(Instant::now);
        }
        state.reader = Some(reader);
        drop(state);

        if let Err(error) = result {
            self.close_broken(error);
        }
    }

    /// When it times out, if a reply is due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let state = self.state.lock();
        Some(state.stalled_since? + self.timeout + state.transit_time())
    }

    /// Counts a send queue that drains as progress. Returns when to look again, if a long request may be in it.
    fn watch_upload(&self, now: Instant) -> Option<Instant> {
        let mut state = self.state.lock();
        let stalled_since = state.stalled_since?;
        if now >= stalled_since + CHECK_EVERY {
            let advanced_at = state.stream()?.socket.upload_advanced_at();
            state.stalled_since = state.stalled_since.max(advanced_at);
        }
        (!state.transit_time().is_zero()).then(|| now + CHECK_EVERY)
    }

    /// Ends the connection if it had timed out at `now`. Otherwise returns when to check again, if a reply is due. The caller must
    /// have handled the socket's events since `now`.
    pub(super) fn check_timeout(&self, now: Instant) -> Option<Instant> {
        let next_look = self.watch_upload(now);
        let deadline = self.deadline()?;
        if now < deadline {
            return Some(next_look.unwrap_or(deadline).min(deadline));
        }

        // A blocked event loop also oversleeps, but only a suspension excuses the server.
        let was_suspended = self.last_resume != suspension::last_resume();
        let error = if was_suspended {
            ConnectionError::timed_out(deadline)
        } else {
            ConnectionError::Timeout
        };

        if error == ConnectionError::Timeout {
            self.trip_breaker(&error, true);
        }
        self.close(error);
        None
    }

    /// Opens the server's breaker, unless this connection belongs to an earlier era.
    fn trip_breaker(&self, error: &ConnectionError, closes_live: bool) {
        if self.era == self.server.era() {
            self.server.link().trip_breaker(error, closes_live);
        }
    }

    /// Ends a connection that broke, perhaps on a request above a limit that was lowered.
    fn close_broken(&self, error: ConnectionError) {
        self.server.link().size_limit.reset();
        self.close(error);
    }

    /// Ends the connection for all tasks. The first reason is kept.
    pub(super) fn close(&self, error: ConnectionError) {
        let mut state = self.state.lock();
        state.close_reason.get_or_insert(error);
        state.stalled_since = None;

        let waiting = state.reader.iter().flat_map(Reader::sent).chain(&state.sent);
        let waiting: Vec<Waker> = waiting.filter_map(|pending| pending.take_waker()).collect();
        state.sent.clear();
        state.outbox = Vec::new();
        state.outgoing = OutgoingWrite::default();
        // It is dropped after the lock is released.
        let _reader = state.reader.take();
        let stream = state.stream();
        drop(state);

        if let Some(stream) = &stream {
            stream.socket.shut_down();
        }
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl OutgoingWrite {
    /// Continues the write in progress, or starts one with `outbox`.
    fn resume(&mut self, stream: &Stream, outbox: Vec<u8>) -> Result<(), ConnectionError> {
        if self.bytes.is_empty() {
            self.bytes = stream
                .encrypt(outbox)
                .map_err(|error| ConnectionError::from_io(&error))?;
        }

        match stream.socket.write(&self.bytes[self.written..], Duration::ZERO) {
            Ok(()) => *self = Self::default(),
            Err(partial) if partial.error.kind() == ErrorKind::TimedOut => {
                self.written += partial.written;
                self.is_blocked = true;
            }
            Err(partial) => return Err(ConnectionError::from_io(&partial.error)),
        }
        Ok(())
    }
}
