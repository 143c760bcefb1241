//! One pipelined connection that many threads share. It has no thread of its own: one waiting caller reads for all.
//!
//! ```text
//!   A, B, C write     GET a   GET b   GET c          in this order; commands queued while A writes go out with A's next write
//!   A waits first:    reads the socket  -> a is lent to A;  b is stored for B, and B is woken
//!   A returns:        C still waits     -> C is woken, and reads
//! ```
//!
//! Invariants: a reply reaches only the caller that asked for it. A timeout or a malformed reply ends the connection for all
//! callers, so no reply is ever skipped. Only the threads at the socket, the reader and the writer, can find that the server is
//! silent. No lock is held while a thread waits for the network.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use super::connect::NewConnection;
use super::connection_error::ConnectionError;
use super::connection_state::State;
use super::endpoint::Endpoint;
use super::grace::Grace;
use super::handshake::auth_commands;
use super::pending::{OnReply, PendingRequest, Wait};
use super::progress::{OVERTIME_MAX, Progress};
use super::push_rate::{PAUSE, PushRate};
use super::reader::{OwnRequest, Reader};
use super::settings::{OnPush, PROGRESS_BYTES, STEP_BYTES, ServerInfo, extra_timeouts};
use super::stream::Stream;
use super::suspension;
use super::upload::CHECK_EVERY;
use crate::codec::Commands;
use dcc_core::system::lock::{Condvar, Mutex};
use dcc_core::system::parker::Parker;

/// Requests up to this length are queued for the current writer. Longer ones first wait for their turn, to avoid a copy.
const QUEUED_BYTES_MAX: usize = 32 * 1024;

/// After this idle time, the connection is checked before use: the server may have closed it.
const IDLE_CHECK_AFTER: Duration = Duration::from_millis(10);

/// That check reads at most this often, so that a stream of push messages does not hold up the caller.
const IDLE_READS_MAX: usize = 64;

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
    /// Held while the connection is checked after an idle time.
    idle_check: Mutex<()>,
    progress: Progress,
    /// The version of the credentials that were sent last.
    credentials_version: AtomicU64,
    /// [`suspension::last_resume`] when it was opened.
    pub(super) last_resume: u64,
}

impl Connection {
    pub(super) fn new(opened: NewConnection, on_push: Option<OnPush>) -> Self {
        let NewConnection {
            stream,
            inbox,
            info,
            credentials_version,
        } = opened;
        let opened_at = Instant::now();
        Self {
            stream,
            info: Arc::new(info),
            on_push,
            state: Mutex::new(State::new(Reader::new(inbox))),
            writer_available: Condvar::default(),
            opened_at,
            last_used_ms: AtomicU64::new(0),
            idle_check: Mutex::default(),
            progress: Progress::new(opened_at),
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
        if u128::from(idle_ms) >= IDLE_CHECK_AFTER.as_millis() {
            // A second thread must wait for the result. What it sent on a closed connection could not be retried.
            let _checking = self.idle_check.lock();
            self.close_if_ended(now);
        }

        if idle_ms > 0 {
            self.last_used_ms.store(now_ms, Ordering::Relaxed);
        }
    }

    /// Reads what has arrived, without waiting. Does nothing if another thread is reading.
    fn close_if_ended(&self, now: Instant) {
        if self.stream.socket.has_no_input() {
            return;
        }

        // Something has arrived: the end of the connection or of its TLS session, a push message, or a reply.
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
        // Unread replies may precede the end of the connection.
        for _ in 0..IDLE_READS_MAX {
            let read = self.fill(reader, now);
            match read.and_then(|_| self.dispatch_replies(reader, &mut own)) {
                Err(error @ ConnectionError::Lost(_)) => return self.close(error),
                Ok(_) if !self.stream.socket.has_no_input() => {}
                _ => return,
            }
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
    pub(super) fn reauthenticate(&self, endpoint: &Endpoint, timeout: Duration) {
        let version = endpoint.credentials_version();
        // The version is stored after sending, so that no other thread's command overtakes the AUTH.
        if self.credentials_version.load(Ordering::Acquire) != version
            && let Some(login) = endpoint.credentials()
            && self.send(&auth_commands(&login), timeout).is_ok()
        {
            self.credentials_version.store(version, Ordering::Release);
        }
    }

    /// Sends commands. The socket may stay full for `timeout`.
    ///
    /// # Errors
    /// If no byte was sent, so that the commands can be retried on another connection.
    pub(super) fn send(&self, commands: &Commands, timeout: Duration) -> Result<Arc<PendingRequest>, ConnectionError> {
        let bytes = commands.bytes();
        let mut state = self.state.lock();
        let mut waiting_since = None;

        while state.is_writing && state.close_reason.is_none() {
            // On a busy connection the turn may never come, so a long request is queued too after a while.
            let remaining = if bytes.len() <= QUEUED_BYTES_MAX {
                Duration::ZERO
            } else {
                timeout.saturating_sub(waiting_since.get_or_insert_with(Instant::now).elapsed())
            };
            if remaining.is_zero() {
                return Ok(state.queue(commands));
            }

            state.waiting_writers += 1;
            self.writer_available.wait_for(&mut state, remaining);
            state.waiting_writers -= 1;
        }
        if let Some(error) = &state.close_reason {
            return Err(error.before_sending());
        }

        let pending = state.register_request(commands);
        state.is_writing = true;
        state.begin_writing();
        drop(state);

        if !self.write(bytes, timeout) {
            return Err(self.close_reason().unwrap_or(ConnectionError::Timeout).before_sending());
        }
        pending.note_written(Instant::now());
        self.flush_outbox(timeout);
        Ok(pending)
    }

    /// Writes as the current writer. A failure ends the connection. Returns false if no byte was sent.
    fn write(&self, bytes: &[u8], timeout: Duration) -> bool {
        let stall_max = timeout + self.stream.socket.transit_time(bytes.len());
        for (step, chunk) in bytes.chunks(STEP_BYTES).enumerate() {
            if step > 0 {
                self.progress.note_transfer(Instant::now());
            }
            let Err(partial) = self.stream.write(chunk, stall_max) else {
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

        if bytes.len() > STEP_BYTES {
            let extra_time = timeout.saturating_mul(extra_timeouts(bytes.len()));
            self.progress.note_transfer(Instant::now() + extra_time);
        }
        true
    }

    /// Writes what other threads have queued, and gives up the writer's turn.
    fn flush_outbox(&self, timeout: Duration) {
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
            let requests = std::mem::take(&mut state.queued);
            state.begin_writing();
            drop(state);

            self.write(&batch, timeout);
            let written_at = Instant::now();
            for request in requests {
                request.note_written(written_at);
            }

            batch.clear();
            batch.shrink_to(QUEUED_BYTES_MAX);
            has_written = true;
        }
    }

    /// Waits for the replies to a request, and lends each of them. The server may be silent for `timeout`.
    pub(super) fn receive(
        &self,
        pending: &Arc<PendingRequest>,
        timeout: Duration,
        on_reply: OnReply<'_>,
    ) -> Result<(), ConnectionError> {
        let since = Instant::now();
        let wait = Wait { since, timeout };
        pending.begin_wait(wait);
        let mut overdue_since = None;

        loop {
            let mut state = self.state.lock();
            if std::mem::take(&mut state.needs_writer) {
                drop(state);
                self.flush_outbox(timeout);
                continue;
            }

            if pending.is_complete() {
                break;
            }
            if let Some(error) = &state.close_reason {
                return Err(state.error_for(pending, error));
            }
            if let Some(reader) = state.reader.take() {
                drop(state);
                return self.read(reader, pending, wait, on_reply);
            }

            // The reader ends the connection at the limit. If it does not even run, this call fails alone.
            let now = Instant::now();
            let limit = self.progress.limit(pending).unwrap_or(now);
            overdue_since = (now >= limit).then(|| overdue_since.unwrap_or(now));
            let remaining = overdue_since
                .map_or(limit, |since| since + OVERTIME_MAX)
                .saturating_duration_since(now);
            if remaining.is_zero() {
                return Err(ConnectionError::Lost("the thread that reads it is blocked".into()));
            }

            // Under the lock, so that the current reader sees this waiter before it returns.
            let parker = Arc::new(Parker::default());
            if !pending.register_waker(|| Arc::clone(&parker).into()) {
                break;
            }
            drop(state);

            parker.park_timeout(remaining);
            // Deregister even after a timeout: a running thread must not be handed the writer's turn.
            drop(pending.take_waker());
        }

        pending.deliver_replies(on_reply);
        Ok(())
    }

    /// Reads for all callers until this request's replies have been lent.
    fn read(
        &self,
        reader: Reader,
        request: &Arc<PendingRequest>,
        wait: Wait,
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

        let Err(error) = self.read_replies(reader, &mut own, wait) else {
            return Ok(());
        };
        self.close(error.clone());

        // The failure may have come after this request's last reply.
        if own.delivered == request.replies {
            return Ok(());
        }
        let state = self.state.lock();
        Err(state.error_for(request, state.close_reason.as_ref().unwrap_or(&error)))
    }

    /// Reads until the reader's own request is complete, or any caller's request has timed out.
    fn read_replies(&self, reader: &mut Reader, own: &mut OwnRequest<'_>, wait: Wait) -> Result<(), ConnectionError> {
        let mut grace = None;
        let mut earliest_deadline = None;
        loop {
            self.dispatch_replies(reader, own)?;
            if own.delivered == own.request.replies {
                return Ok(());
            }

            let now = Instant::now();
            let grace = grace.get_or_insert_with(|| Grace::new(now, wait.timeout));
            let next_check = now + CHECK_EVERY;
            let deadline = earliest_deadline.take().or_else(|| self.progress.deadline(own.request));
            let until = deadline.map_or(next_check, |deadline| grace.postpone(deadline).clamp(now, next_check));
            match self.fill(reader, until) {
                Ok(_) => continue,
                Err(ConnectionError::Timeout) => {}
                Err(error) => return Err(error),
            }

            grace.note_wakeup(until, Instant::now());
            earliest_deadline = self.earliest_deadline(reader);
            if let Some(deadline) = earliest_deadline.filter(|&deadline| grace.postpone(deadline) <= until) {
                // A caller that has waited for another server first is late too, but was not suspended.
                let was_suspended = self.last_resume != suspension::last_resume();
                let due_at = if was_suspended {
                    deadline
                } else {
                    deadline.max(wait.since)
                };
                return Err(ConnectionError::timed_out(due_at));
            }
        }
    }

    fn earliest_deadline(&self, reader: &Reader) -> Option<Instant> {
        let socket = &self.stream.socket;
        if let Some(advanced_at) = socket.upload_advanced_at() {
            self.progress.note_transfer(advanced_at);
        }

        let state = self.state.lock();
        let mut requests = reader.sent().chain(&state.sent).peekable();
        // No request is answered before the oldest has reached the server.
        let transit_time = socket.transit_time(requests.peek()?.command_bytes);
        let deadline = requests.filter_map(|request| self.progress.deadline(request)).min()?;
        Some(deadline + transit_time)
    }

    fn dispatch_replies(&self, reader: &mut Reader, own: &mut OwnRequest<'_>) -> Result<(), ConnectionError> {
        let take_new_requests = || std::mem::take(&mut self.state.lock().sent);
        if reader.dispatch_replies(own, self.on_push.as_ref(), take_new_requests)? > 0 {
            self.progress.note_answer(Instant::now());
        }
        Ok(())
    }

    /// Waits for more bytes, and returns their number.
    fn fill(&self, reader: &mut Reader, deadline: Instant) -> Result<usize, ConnectionError> {
        let bytes = match reader.inbox.fill(&self.stream, deadline) {
            Ok(0) => return Err(ConnectionError::Lost("the server closed it".into())),
            Ok(bytes) => bytes,
            Err(error) => return Err(ConnectionError::from_io(&error)),
        };

        if reader.inbox.has_completed(STEP_BYTES, bytes) {
            self.progress.note_transfer(Instant::now());
        } else if reader.inbox.has_completed(PROGRESS_BYTES, bytes) {
            self.progress.note_answer(Instant::now());
        }
        Ok(bytes)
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
