//! One pipelined connection that many threads share. It has no thread of its own: one waiting caller reads for all.
//!
//! ```text
//!   A, B, C write     GET a   GET b   GET c          in this order; commands queued while A writes go out with A's next write
//!   A waits first:    reads the socket  -> a is lent to A;  b is stored for B, and B is woken
//!   A returns:        C still waits     -> C is woken, and reads
//! ```
//!
//! Invariants: a reply reaches only the caller that asked for it. A timeout or a malformed reply ends the connection for all
//! callers, so no reply is ever skipped. No lock is held while a thread waits for the network.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use super::connect::NewConnection;
use super::connection_error::ConnectionError;
use super::endpoint::Endpoint;
use super::handshake::auth_commands;
use super::pending::{OnReply, PendingRequest};
use super::push_rate::{PAUSE, PushRate};
use super::reader::{OwnRequest, Reader};
use super::settings::{OnPush, STEP_BYTES, ServerInfo, extra_timeouts};
use super::stream::Stream;
use super::suspension;
use crate::codec::Commands;
use dcc_core::system::lock::{Condvar, Mutex};
use dcc_core::system::parker::Parker;

/// Requests up to this length are queued for the current writer. Longer ones wait for their turn, to avoid a copy.
const QUEUED_BYTES_MAX: usize = 32 * 1024;

/// A thread that wakes this late was not scheduled, so it cannot blame the server.
const LATE_WAKEUP: Duration = Duration::from_millis(10);

/// After this idle time, the connection is checked before use: the server may have closed it.
const IDLE_CHECK_AFTER: Duration = Duration::from_millis(10);

/// One connection.
pub(super) struct Connection {
    stream: Stream,
    info: Arc<ServerInfo>,
    on_push: Option<OnPush>,
    state: Mutex<State>,
    writer_available: Condvar,
    opened_at: Instant,
    /// The time of the last request, in milliseconds since `opened_at`.
    last_used_ms: AtomicU64,
    /// A long transfer extends all deadlines to this time, in milliseconds since `opened_at`.
    extended_until_ms: AtomicU64,
    /// The version of the credentials that were sent last.
    credentials_version: AtomicU64,
    /// [`suspension::last_resume`] when it was opened.
    pub(super) last_resume: u64,
}

struct State {
    /// `None` while a thread is reading.
    reader: Option<Reader>,
    /// Requests that the reader has not yet seen.
    sent: VecDeque<Arc<PendingRequest>>,
    /// Commands queued for the current writer.
    outbox: Vec<u8>,
    is_writing: bool,
    /// The writer has returned, and the next thread in `receive` must write the outbox.
    needs_writer: bool,
    /// The number of threads that wait for their turn to write.
    waiting_writers: usize,
    /// The number of requests that were sent or queued.
    request_count: u64,
    /// The number of requests passed to the socket, now and before the last write began.
    written_requests: u64,
    previously_written: u64,
    close_reason: Option<ConnectionError>,
    /// Ends the listener's pause.
    paused_listener: Option<Waker>,
}

impl Connection {
    pub(super) fn new(opened: NewConnection, on_push: Option<OnPush>) -> Self {
        let NewConnection {
            stream,
            inbox,
            info,
            credentials_version,
        } = opened;
        let state = State {
            reader: Some(Reader::new(inbox)),
            sent: VecDeque::new(),
            outbox: Vec::new(),
            is_writing: false,
            needs_writer: false,
            waiting_writers: 0,
            request_count: 0,
            written_requests: 0,
            previously_written: 0,
            close_reason: None,
            paused_listener: None,
        };

        Self {
            stream,
            info: Arc::new(info),
            on_push,
            state: Mutex::new(state),
            writer_available: Condvar::default(),
            opened_at: Instant::now(),
            last_used_ms: AtomicU64::new(0),
            extended_until_ms: AtomicU64::new(0),
            credentials_version: AtomicU64::new(credentials_version),
            last_resume: suspension::last_resume(),
        }
    }

    /// The information from the handshake.
    pub(super) const fn info(&self) -> &Arc<ServerInfo> {
        &self.info
    }

    /// Why it ended, if it did.
    pub(super) fn close_reason(&self) -> Option<ConnectionError> {
        self.state.lock().close_reason.clone()
    }

    /// Ends the connection if the server closed it while it was idle.
    pub(super) fn check_if_idle(&self, now: Instant) {
        let now_ms = u64::try_from(now.saturating_duration_since(self.opened_at).as_millis()).unwrap_or(u64::MAX);
        let idle_ms = now_ms.saturating_sub(self.last_used_ms.load(Ordering::Relaxed));
        if idle_ms > 0 {
            self.last_used_ms.store(now_ms, Ordering::Relaxed);
        }
        if u128::from(idle_ms) < IDLE_CHECK_AFTER.as_millis() || self.stream.socket.has_no_input() {
            return;
        }

        // Something has arrived: the end of the connection or of its TLS session, or a push message.
        let Some(reader) = self.state.lock().reader.take() else {
            return;
        };
        let mut guard = ReaderGuard {
            connection: self,
            reader: Some(reader),
        };
        let Some(reader) = &mut guard.reader else { return };

        let no_request = Arc::new(PendingRequest::new(0, 0));
        let mut own = OwnRequest {
            request: &no_request,
            delivered: 0,
            on_reply: &mut |_, _| {},
        };
        let read = self
            .fill(reader, now)
            .and_then(|_| self.dispatch_replies(reader, &mut own));
        if let Err(error @ ConnectionError::Lost(_)) = read {
            self.close(error);
        }
    }

    /// Reads push messages until `until`. Returns at once if another thread is reading.
    pub(super) fn listen(&self, until: Instant) -> Result<(), ConnectionError> {
        let Some(reader) = self.state.lock().reader.take() else {
            return Ok(());
        };
        let mut guard = ReaderGuard {
            connection: self,
            reader: Some(reader),
        };
        let Some(reader) = &mut guard.reader else {
            return Ok(());
        };

        let no_request = Arc::new(PendingRequest::new(0, 0));
        let mut own = OwnRequest {
            request: &no_request,
            delivered: 0,
            on_reply: &mut |_, _| {},
        };

        match self.read_pushes(reader, &mut own, until) {
            Ok(()) | Err(ConnectionError::Timeout) => Ok(()),
            Err(error) => {
                self.close(error.clone());
                Err(error)
            }
        }
    }

    fn read_pushes(
        &self,
        reader: &mut Reader,
        own: &mut OwnRequest<'_>,
        until: Instant,
    ) -> Result<(), ConnectionError> {
        let mut rate = PushRate::new(Instant::now());
        self.dispatch_replies(reader, own)?;

        // Push messages may never stop, so the time is checked after each batch.
        while Instant::now() < until {
            let bytes = self.fill(reader, until)?;
            self.dispatch_replies(reader, own)?;

            if rate.note_read(std::mem::take(&mut reader.pushes), bytes, Instant::now()) {
                self.pause_until_request(reader);
            }
        }
        Ok(())
    }

    /// Lets push messages collect for one pause, while no reply is expected.
    fn pause_until_request(&self, reader: &Reader) {
        let mut state = self.state.lock();
        if state.sent.is_empty() && reader.sent().next().is_none() {
            let parker = Arc::new(Parker::default());
            state.paused_listener = Some(Arc::clone(&parker).into());
            drop(state);
            parker.park_timeout(PAUSE);
        }
    }

    /// Sends `AUTH` if the credentials have changed. Its reply is discarded, and the next command notices a broken connection.
    pub(super) fn reauthenticate(&self, endpoint: &Endpoint, deadline: Instant) {
        let version = endpoint.credentials_version();
        // The version is stored after sending, so that no other thread's command overtakes the AUTH.
        if self.credentials_version.load(Ordering::Acquire) != version
            && let Some(login) = endpoint.credentials()
            && self.send(&auth_commands(&login), deadline).is_ok()
        {
            self.credentials_version.store(version, Ordering::Release);
        }
    }

    /// Sends commands.
    ///
    /// # Errors
    /// If no byte was sent, so that the commands can be retried on another connection.
    pub(super) fn send(&self, commands: &Commands, deadline: Instant) -> Result<Arc<PendingRequest>, ConnectionError> {
        let bytes = commands.bytes();
        let mut state = self.state.lock();

        while state.is_writing && state.close_reason.is_none() {
            if bytes.len() <= QUEUED_BYTES_MAX {
                state.outbox.extend_from_slice(bytes);
                return Ok(state.register_request(commands.len()));
            }

            let remaining = self.time_left(deadline);
            if remaining.is_zero() {
                return Err(ConnectionError::Down(
                    "timed out waiting for other requests to be sent".into(),
                ));
            }
            state.waiting_writers += 1;
            self.writer_available.wait_for(&mut state, remaining);
            state.waiting_writers -= 1;
        }
        if let Some(error) = &state.close_reason {
            return Err(error.before_sending());
        }

        let pending = state.register_request(commands.len());
        state.is_writing = true;
        state.begin_writing();
        drop(state);

        if !self.write(bytes, deadline) {
            return Err(self.close_reason().unwrap_or(ConnectionError::Timeout).before_sending());
        }
        self.flush_outbox(deadline);
        Ok(pending)
    }

    /// Writes as the current writer. A failure ends the connection. Returns false if no byte was sent.
    fn write(&self, bytes: &[u8], mut deadline: Instant) -> bool {
        let is_long = bytes.len() > STEP_BYTES;
        let timeout = if is_long {
            deadline.saturating_duration_since(Instant::now())
        } else {
            Duration::ZERO
        };

        for (step, chunk) in bytes.chunks(STEP_BYTES).enumerate() {
            if step > 0 {
                deadline = self.extend_deadline(deadline, timeout);
            }
            let Err(partial) = self.stream.write(chunk, deadline) else {
                continue;
            };

            let may_have_been_sent = step > 0 || partial.written > 0;
            if !may_have_been_sent {
                let mut state = self.state.lock();
                state.written_requests = state.previously_written;
            }
            self.close(ConnectionError::from_io(&partial.error));
            return may_have_been_sent;
        }

        if is_long {
            let timeouts = extra_timeouts(bytes.len()).saturating_add(1);
            self.extend_deadline(deadline, timeout.saturating_mul(timeouts));
        }
        true
    }

    /// Restarts the timeout of this call, and of those queued behind it, while a long transfer makes progress.
    fn extend_deadline(&self, deadline: Instant, timeout: Duration) -> Instant {
        let until = deadline.max(Instant::now() + timeout);
        let until_ms = u64::try_from(until.saturating_duration_since(self.opened_at).as_millis()).unwrap_or(u64::MAX);
        self.extended_until_ms.fetch_max(until_ms, Ordering::Relaxed);
        until
    }

    /// `deadline`, extended by any long transfer.
    fn effective_deadline(&self, deadline: Instant) -> Instant {
        deadline.max(self.opened_at + Duration::from_millis(self.extended_until_ms.load(Ordering::Relaxed)))
    }

    fn time_left(&self, deadline: Instant) -> Duration {
        self.effective_deadline(deadline)
            .saturating_duration_since(Instant::now())
    }

    /// Writes what other threads have queued, and gives up the writer's turn.
    fn flush_outbox(&self, deadline: Instant) {
        let mut batch = Vec::new();
        let mut has_written = false;
        loop {
            let mut state = self.state.lock();
            if state.outbox.is_empty() || state.close_reason.is_some() {
                state.is_writing = false;
                state.outbox = batch;
                let has_waiting_writers = state.waiting_writers > 0;
                drop(state);
                if has_waiting_writers {
                    self.writer_available.notify_one();
                }
                return;
            }

            // On a busy connection the outbox never empties, so a sleeping caller takes over.
            let next = if has_written { state.take_wakers().next() } else { None };
            if let Some(next) = next {
                state.needs_writer = true;
                drop(state);
                return next.wake();
            }

            std::mem::swap(&mut state.outbox, &mut batch);
            state.begin_writing();
            drop(state);

            self.write(&batch, deadline);
            batch.clear();
            batch.shrink_to(QUEUED_BYTES_MAX);
            has_written = true;
        }
    }

    /// Waits for the replies to a request that was sent at `sent_at`, and lends each of them.
    pub(super) fn receive(
        &self,
        pending: &Arc<PendingRequest>,
        sent_at: Instant,
        mut deadline: Instant,
        on_reply: OnReply<'_>,
    ) -> Result<(), ConnectionError> {
        let mut was_late = false;
        loop {
            let mut state = self.state.lock();
            if std::mem::take(&mut state.needs_writer) {
                drop(state);
                self.flush_outbox(deadline);
                continue;
            }

            if pending.is_complete() {
                break;
            }
            if let Some(error) = &state.close_reason {
                return Err(if pending.number < state.written_requests {
                    error.after_sending()
                } else {
                    error.before_sending()
                });
            }
            if let Some(reader) = state.reader.take() {
                drop(state);
                return self.read(reader, pending, sent_at, deadline, on_reply);
            }

            // Under the lock, so that the current reader sees this waiter before it returns.
            let parker = Arc::new(Parker::default());
            if !pending.register_waker(|| Arc::clone(&parker).into()) {
                break;
            }
            drop(state);

            let remaining = self.time_left(deadline);
            if remaining.is_zero() {
                let error = ConnectionError::timed_out(self.effective_deadline(deadline));
                self.close(error.clone());
                return Err(error);
            }

            let parked_at = Instant::now();
            parker.park_timeout(remaining);
            // Deregister even after a timeout: a running thread must not be handed the writer's turn.
            drop(pending.take_waker());
            if !was_late && parked_at.elapsed() > remaining + LATE_WAKEUP {
                // The reader may have been delayed too, and may be about to deliver the reply.
                was_late = true;
                deadline = Instant::now() + deadline.saturating_duration_since(sent_at);
            }
        }

        pending.deliver_replies(on_reply);
        Ok(())
    }

    /// Reads for all callers until this request's replies have been lent.
    fn read(
        &self,
        reader: Reader,
        request: &Arc<PendingRequest>,
        sent_at: Instant,
        mut deadline: Instant,
        on_reply: OnReply<'_>,
    ) -> Result<(), ConnectionError> {
        let mut guard = ReaderGuard {
            connection: self,
            reader: Some(reader),
        };
        let Some(reader) = &mut guard.reader else {
            return Ok(());
        };

        // An earlier reader may have stored some of them.
        let delivered = request.deliver_replies(on_reply);
        let mut own = OwnRequest {
            request,
            delivered,
            on_reply,
        };

        let timeout = deadline.saturating_duration_since(sent_at);
        let mut received = 0;
        let mut read = || -> Result<(), ConnectionError> {
            loop {
                self.dispatch_replies(reader, &mut own)?;
                if own.delivered == request.replies {
                    return Ok(());
                }
                received += self.fill(reader, self.effective_deadline(deadline))?;
                if received >= STEP_BYTES {
                    deadline = self.extend_deadline(deadline, timeout);
                    received = 0;
                }
            }
        };

        let error = match read() {
            Ok(()) => return Ok(()),
            Err(ConnectionError::Timeout) => ConnectionError::timed_out(self.effective_deadline(deadline)),
            Err(error) => error,
        };
        self.close(error.clone());
        match error {
            // The failure came after this request's last reply.
            _ if own.delivered == request.replies => Ok(()),
            ConnectionError::Timeout => Err(error),
            error => Err(self.close_reason().unwrap_or(error).after_sending()),
        }
    }

    fn dispatch_replies(&self, reader: &mut Reader, own: &mut OwnRequest<'_>) -> Result<usize, ConnectionError> {
        reader.dispatch_replies(own, self.on_push.as_ref(), || {
            std::mem::take(&mut self.state.lock().sent)
        })
    }

    /// Waits for more bytes, and returns their number.
    fn fill(&self, reader: &mut Reader, deadline: Instant) -> Result<usize, ConnectionError> {
        match reader.inbox.fill(&self.stream, deadline) {
            Ok(0) => Err(ConnectionError::Lost("the server closed it".into())),
            Ok(bytes) => Ok(bytes),
            Err(error) => Err(ConnectionError::from_io(&error)),
        }
    }

    /// Hands the reader's turn to a waiting thread.
    fn release_reader(&self, reader: Reader) {
        let mut state = self.state.lock();
        state.reader = Some(reader);
        let next: Vec<_> = if state.close_reason.is_some() {
            state.drop_requests()
        } else {
            state.take_wakers().take(1).collect()
        };
        drop(state);

        next.into_iter().for_each(Waker::wake);
    }

    /// Ends the connection for all callers. The first reason is kept.
    pub(super) fn close(&self, error: ConnectionError) {
        let mut state = self.state.lock();
        state.close_reason.get_or_insert(error);
        let waiting = state.drop_requests();
        drop(state);

        // This interrupts the current reader and writer. The reader wakes the waiters that it holds.
        self.stream.socket.shut_down();
        waiting.into_iter().for_each(Waker::wake);
        self.writer_available.notify_all();
    }
}

/// The reader's turn. Dropping it passes the turn on, also after a panic.
struct ReaderGuard<'a> {
    connection: &'a Connection,
    reader: Option<Reader>,
}

impl Drop for ReaderGuard<'_> {
    fn drop(&mut self) {
        if let Some(reader) = self.reader.take() {
            self.connection.release_reader(reader);
        }
    }
}

impl State {
    fn register_request(&mut self, replies: usize) -> Arc<PendingRequest> {
        let pending = Arc::new(PendingRequest::new(self.request_count, replies));
        self.request_count += 1;
        if replies > 0 {
            self.sent.push_back(Arc::clone(&pending));
        }
        if let Some(listener) = self.paused_listener.take() {
            listener.wake();
        }
        pending
    }

    /// Marks all requests so far, including the outbox, as passed to the socket.
    const fn begin_writing(&mut self) {
        self.previously_written = self.written_requests;
        self.written_requests = self.request_count;
    }

    /// The threads that wait for the reader, in request order.
    fn take_wakers(&self) -> impl Iterator<Item = Waker> {
        let before = self.reader.iter().flat_map(Reader::sent);
        before.chain(&self.sent).filter_map(|pending| pending.take_waker())
    }

    /// Drops all pending requests, and returns the threads to wake.
    fn drop_requests(&mut self) -> Vec<Waker> {
        let wakers = self.take_wakers().collect();
        self.reader = None;
        self.sent.clear();
        self.outbox = Vec::new();
        wakers
    }
}
