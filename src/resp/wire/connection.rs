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

use super::connection_error::ConnectionError;
use super::endpoint::Endpoint;
use super::handshake::auth;
use super::opening::Opened;
use super::pending::{Each, Pending};
use super::reading::{Own, Reading};
use super::settings::{OnPush, STEP_BYTES, ServerInfo, extra_timeouts};
use super::socket::in_time;
use super::stream::Stream;
use super::suspension;
use crate::codec::Commands;
use dcc_core::system::lock::{Condvar, Mutex};
use dcc_core::system::parker::Parker;

/// Requests up to this length are queued for the current writer. Longer ones wait for their turn, to avoid a copy.
const ALONG_BYTES_MAX: usize = 32 * 1024;

/// A thread that wakes this late was not scheduled, so it cannot blame the server.
const LATE: Duration = Duration::from_millis(10);

/// After this idle time, the connection is checked before use: the server may have closed it.
const QUIET: Duration = Duration::from_millis(10);

/// One connection.
pub(super) struct Connection {
    stream: Stream,
    info: Arc<ServerInfo>,
    on_push: Option<OnPush>,
    traffic: Mutex<Traffic>,
    may_write: Condvar,
    opened: Instant,
    /// The time of the last request, in milliseconds since `opened`.
    used: AtomicU64,
    /// A long transfer extends all deadlines to this time, in milliseconds since `opened`.
    renewed: AtomicU64,
    /// The version of the credentials that were sent last.
    credentials_version: AtomicU64,
    /// [`suspension::last_resume`] when it was opened.
    pub(super) last_resume: u64,
}

struct Traffic {
    /// `None` while a thread is reading.
    reading: Option<Reading>,
    /// Requests that the reader has not yet seen.
    sent: VecDeque<Arc<Pending>>,
    /// Commands queued for the current writer.
    outbox: Vec<u8>,
    is_writing: bool,
    /// The writer has returned, and the next thread in `receive` must write the outbox.
    is_left_to_write: bool,
    /// The number of threads that wait for their turn to write.
    want_to_write: usize,
    /// The number of requests that were sent or queued.
    messages: u64,
    /// The number of requests passed to the socket, now and before the last write began.
    given: u64,
    given_before: u64,
    ended: Option<ConnectionError>,
}

impl Connection {
    pub(super) fn new(opened: Opened, on_push: Option<OnPush>) -> Self {
        let Opened {
            stream,
            inbox,
            info,
            credentials_version,
        } = opened;
        let traffic = Traffic {
            reading: Some(Reading::new(inbox)),
            sent: VecDeque::new(),
            outbox: Vec::new(),
            is_writing: false,
            is_left_to_write: false,
            want_to_write: 0,
            messages: 0,
            given: 0,
            given_before: 0,
            ended: None,
        };
        let may_write = Condvar::default();
        let opened = Instant::now();
        let info = Arc::new(info);
        let traffic = Mutex::new(traffic);
        let used = AtomicU64::new(0);
        let renewed = AtomicU64::new(0);
        let credentials_version = AtomicU64::new(credentials_version);
        let last_resume = suspension::last_resume();
        Self {
            stream,
            info,
            on_push,
            traffic,
            may_write,
            opened,
            used,
            renewed,
            credentials_version,
            last_resume,
        }
    }

    /// The information from the handshake.
    pub(super) const fn info(&self) -> &Arc<ServerInfo> {
        &self.info
    }

    /// Why it ended, if it did.
    pub(super) fn ended(&self) -> Option<ConnectionError> {
        self.traffic.lock().ended.clone()
    }

    /// Ends the connection if the server closed it while it was idle.
    pub(super) fn check_if_idle(&self, now: Instant) {
        let now_ms = u64::try_from(now.saturating_duration_since(self.opened).as_millis()).unwrap_or(u64::MAX);
        let quiet_ms = now_ms.saturating_sub(self.used.load(Ordering::Relaxed));
        if quiet_ms > 0 {
            self.used.store(now_ms, Ordering::Relaxed);
        }
        if u128::from(quiet_ms) < QUIET.as_millis() || self.stream.socket.is_silent() {
            return;
        }
        // Something has arrived: the end of the connection or of its TLS session, or a push message.
        let Some(reading) = self.traffic.lock().reading.take() else {
            return;
        };
        let mut turn = Turn {
            connection: self,
            reading: Some(reading),
        };
        let Some(reading) = &mut turn.reading else { return };
        let no_request = Arc::new(Pending::new(0, 0));
        let mut own = Own {
            message: &no_request,
            lent: 0,
            each: &mut |_, _| {},
        };
        let read = self.fill(reading, now).and_then(|_| self.hand_out(reading, &mut own));
        if let Err(why @ ConnectionError::Lost(_)) = read {
            self.end(why);
        }
    }

    /// Reads push messages until `until`. Returns at once if another thread is reading.
    pub(super) fn listen(&self, until: Instant) -> Result<(), ConnectionError> {
        let Some(reading) = self.traffic.lock().reading.take() else {
            return Ok(());
        };
        let mut turn = Turn {
            connection: self,
            reading: Some(reading),
        };
        let Some(reading) = &mut turn.reading else {
            return Ok(());
        };
        let no_request = Arc::new(Pending::new(0, 0));
        let mut own = Own {
            message: &no_request,
            lent: 0,
            each: &mut |_, _| {},
        };
        loop {
            // Push messages may never pause, so the time is checked after each batch.
            let go_on = self
                .hand_out(reading, &mut own)
                .and_then(|_| in_time(until).map_err(|_| ConnectionError::Timeout));
            match go_on.and_then(|()| self.fill(reading, until)) {
                Ok(_) => {}
                Err(ConnectionError::Timeout) => return Ok(()),
                Err(why) => {
                    self.end(why.clone());
                    return Err(why);
                }
            }
        }
    }

    /// Sends `AUTH` if the credentials have changed. Its reply is discarded, and the next command notices a broken connection.
    pub(super) fn reauthenticate(&self, endpoint: &Endpoint, deadline: Instant) {
        let version = endpoint.credentials_version();
        // The version is stored after sending, so that no other thread's command overtakes the AUTH.
        if self.credentials_version.load(Ordering::Acquire) != version
            && let Some(login) = endpoint.credentials()
            && self.send(&auth(&login), deadline).is_ok()
        {
            self.credentials_version.store(version, Ordering::Release);
        }
    }

    /// Sends commands.
    ///
    /// # Errors
    /// If no byte was sent, so that the commands can be retried on another connection.
    pub(super) fn send(&self, commands: &Commands, deadline: Instant) -> Result<Arc<Pending>, ConnectionError> {
        let bytes = commands.bytes();
        let mut traffic = self.traffic.lock();
        while traffic.is_writing && traffic.ended.is_none() {
            if bytes.len() <= ALONG_BYTES_MAX {
                traffic.outbox.extend_from_slice(bytes);
                return Ok(traffic.expect(commands.len()));
            }
            let left = self.left_until(deadline);
            if left.is_zero() {
                return Err(ConnectionError::Down(
                    "timed out waiting for other requests to be sent".into(),
                ));
            }
            traffic.want_to_write += 1;
            self.may_write.wait_for(&mut traffic, left);
            traffic.want_to_write -= 1;
        }
        if let Some(why) = &traffic.ended {
            return Err(why.before_sending());
        }
        let pending = traffic.expect(commands.len());
        traffic.is_writing = true;
        traffic.begin_writing();
        drop(traffic);
        if !self.write(bytes, deadline) {
            return Err(self.ended().unwrap_or(ConnectionError::Timeout).before_sending());
        }
        self.write_for_others(deadline);
        Ok(pending)
    }

    /// Writes as the current writer. A failure ends the connection. Returns false if no byte was sent.
    fn write(&self, bytes: &[u8], mut deadline: Instant) -> bool {
        let is_long = bytes.len() > STEP_BYTES;
        let patience = if is_long {
            deadline.saturating_duration_since(Instant::now())
        } else {
            Duration::ZERO
        };
        for (step, part) in bytes.chunks(STEP_BYTES).enumerate() {
            if step > 0 {
                deadline = self.renew(deadline, patience);
            }
            let Err(cut) = self.stream.write(part, deadline) else {
                continue;
            };
            let has_left = step > 0 || cut.written > 0;
            if !has_left {
                let mut traffic = self.traffic.lock();
                traffic.given = traffic.given_before;
            }
            self.end(ConnectionError::of(&cut.error));
            return has_left;
        }
        if is_long {
            self.renew(
                deadline,
                patience.saturating_mul(extra_timeouts(bytes.len()).saturating_add(1)),
            );
        }
        true
    }

    /// Restarts the timeout of this call, and of those queued behind it, while a long transfer makes progress.
    fn renew(&self, deadline: Instant, patience: Duration) -> Instant {
        let until = deadline.max(Instant::now() + patience);
        let until_ms = u64::try_from(until.saturating_duration_since(self.opened).as_millis()).unwrap_or(u64::MAX);
        self.renewed.fetch_max(until_ms, Ordering::Relaxed);
        until
    }

    /// `deadline`, extended by any long transfer.
    fn until(&self, deadline: Instant) -> Instant {
        deadline.max(self.opened + Duration::from_millis(self.renewed.load(Ordering::Relaxed)))
    }

    fn left_until(&self, deadline: Instant) -> Duration {
        self.until(deadline).saturating_duration_since(Instant::now())
    }

    /// Writes what other threads have queued, and gives up the writer's turn.
    fn write_for_others(&self, deadline: Instant) {
        let mut batch = Vec::new();
        let mut is_second = false;
        loop {
            let mut traffic = self.traffic.lock();
            if traffic.outbox.is_empty() || traffic.ended.is_some() {
                traffic.is_writing = false;
                traffic.outbox = batch;
                let is_wanted = traffic.want_to_write > 0;
                drop(traffic);
                if is_wanted {
                    self.may_write.notify_one();
                }
                return;
            }
            // On a busy connection the outbox never empties, so a sleeping caller takes over.
            let next = if is_second { traffic.sleepers().next() } else { None };
            if let Some(next) = next {
                traffic.is_left_to_write = true;
                drop(traffic);
                return next.wake();
            }
            std::mem::swap(&mut traffic.outbox, &mut batch);
            traffic.begin_writing();
            drop(traffic);
            self.write(&batch, deadline);
            batch.clear();
            batch.shrink_to(ALONG_BYTES_MAX);
            is_second = true;
        }
    }

    /// Waits for the replies to a request that was sent at `sent`, and lends each of them.
    pub(super) fn receive(
        &self,
        pending: &Arc<Pending>,
        sent: Instant,
        mut deadline: Instant,
        each: Each<'_>,
    ) -> Result<(), ConnectionError> {
        let mut was_late = false;
        loop {
            let mut traffic = self.traffic.lock();
            if std::mem::take(&mut traffic.is_left_to_write) {
                drop(traffic);
                self.write_for_others(deadline);
                continue;
            }
            if pending.is_whole() {
                break;
            }
            if let Some(why) = &traffic.ended {
                return Err(if pending.number < traffic.given {
                    why.after_sending()
                } else {
                    why.before_sending()
                });
            }
            if let Some(reading) = traffic.reading.take() {
                drop(traffic);
                return self.read(reading, pending, sent, deadline, each);
            }
            // Under the lock, so that the current reader sees this waiter before it returns.
            let parker = Arc::new(Parker::default());
            if !pending.begin_to_wait(|| Arc::clone(&parker).into()) {
                break;
            }
            drop(traffic);
            let left = self.left_until(deadline);
            if left.is_zero() {
                let why = ConnectionError::timed_out(self.until(deadline));
                self.end(why.clone());
                return Err(why);
            }
            let slept = Instant::now();
            parker.park_timeout(left);
            // Deregister even after a timeout: a running thread must not be handed the writer's turn.
            drop(pending.sleeper());
            if !was_late && slept.elapsed() > left + LATE {
                // The reader may have been delayed too, and may be about to deliver the reply.
                was_late = true;
                deadline = Instant::now() + deadline.saturating_duration_since(sent);
            }
        }
        pending.lend(each);
        Ok(())
    }

    /// Reads for all callers until this request's replies have been lent.
    fn read(
        &self,
        reading: Reading,
        message: &Arc<Pending>,
        sent: Instant,
        mut deadline: Instant,
        each: Each<'_>,
    ) -> Result<(), ConnectionError> {
        let mut turn = Turn {
            connection: self,
            reading: Some(reading),
        };
        let Some(reading) = &mut turn.reading else {
            return Ok(());
        };
        // An earlier reader may have stored some of them.
        let lent = message.lend(each);
        let mut own = Own { message, lent, each };
        let patience = deadline.saturating_duration_since(sent);
        let mut arrived = 0;
        let mut read = || -> Result<(), ConnectionError> {
            loop {
                self.hand_out(reading, &mut own)?;
                if own.lent == message.replies {
                    return Ok(());
                }
                arrived += self.fill(reading, self.until(deadline))?;
                if arrived >= STEP_BYTES {
                    deadline = self.renew(deadline, patience);
                    arrived = 0;
                }
            }
        };
        let why = match read() {
            Ok(()) => return Ok(()),
            Err(ConnectionError::Timeout) => ConnectionError::timed_out(self.until(deadline)),
            Err(why) => why,
        };
        self.end(why.clone());
        match why {
            // The failure came after this request's last reply.
            _ if own.lent == message.replies => Ok(()),
            ConnectionError::Timeout => Err(why),
            why => Err(self.ended().unwrap_or(why).after_sending()),
        }
    }

    fn hand_out(&self, reading: &mut Reading, own: &mut Own<'_>) -> Result<usize, ConnectionError> {
        reading.hand_out(own, self.on_push.as_ref(), || {
            std::mem::take(&mut self.traffic.lock().sent)
        })
    }

    /// Waits for more bytes, and returns their number.
    fn fill(&self, reading: &mut Reading, deadline: Instant) -> Result<usize, ConnectionError> {
        match reading.inbox.fill(&self.stream, deadline) {
            Ok(0) => Err(ConnectionError::Lost("the server closed it".into())),
            Ok(bytes) => Ok(bytes),
            Err(error) => Err(ConnectionError::of(&error)),
        }
    }

    /// Hands the reader's turn to a waiting thread.
    fn pass_on(&self, reading: Reading) {
        let mut traffic = self.traffic.lock();
        traffic.reading = Some(reading);
        let next: Vec<_> = if traffic.ended.is_some() {
            traffic.close()
        } else {
            traffic.sleepers().take(1).collect()
        };
        drop(traffic);
        next.into_iter().for_each(Waker::wake);
    }

    /// Ends the connection for all callers. The first reason is kept.
    pub(super) fn end(&self, why: ConnectionError) {
        let mut traffic = self.traffic.lock();
        traffic.ended.get_or_insert(why);
        let waiting = traffic.close();
        drop(traffic);
        // This interrupts the current reader and writer. The reader wakes the waiters that it holds.
        self.stream.socket.hang_up();
        waiting.into_iter().for_each(Waker::wake);
        self.may_write.notify_all();
    }
}

/// The reader's turn. Dropping it passes the turn on, also after a panic.
struct Turn<'a> {
    connection: &'a Connection,
    reading: Option<Reading>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if let Some(reading) = self.reading.take() {
            self.connection.pass_on(reading);
        }
    }
}

impl Traffic {
    fn expect(&mut self, replies: usize) -> Arc<Pending> {
        let pending = Arc::new(Pending::new(self.messages, replies));
        self.messages += 1;
        if replies > 0 {
            self.sent.push_back(Arc::clone(&pending));
        }
        pending
    }

    /// Marks all requests so far, including the outbox, as passed to the socket.
    const fn begin_writing(&mut self) {
        self.given_before = self.given;
        self.given = self.messages;
    }

    /// The threads that wait for the reader, in request order.
    fn sleepers(&self) -> impl Iterator<Item = Waker> {
        let before = self.reading.iter().flat_map(Reading::sent);
        before.chain(&self.sent).filter_map(|pending| pending.sleeper())
    }

    /// Drops all pending requests, and returns the threads to wake.
    fn close(&mut self) -> Vec<Waker> {
        let sleepers = self.sleepers().collect();
        self.reading = None;
        self.sent.clear();
        self.outbox = Vec::new();
        sleepers
    }
}
