//! ```text
//!   A, B, C write     GET a   GET b   GET c          in this order; what comes while A writes leaves with A's next write
//!   A waits first:    reads the socket  -> a is lent to A;  b is kept for B, who is woken
//!   A goes:           C still waits     -> C is woken, and reads
//! ```
//! One connection that many threads share. No thread belongs to it: who waits for an answer reads for everyone.
//!
//! Promise: an answer reaches who asked for it and nobody else. After a time-out, or anything that is not understood, the
//! connection ends for all: no answer is skipped to find the next. No lock is held while anybody waits for the network.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use super::connection_error::ConnectionError;
use super::endpoint::Endpoint;
use super::handshake::auth;
use super::opening::Opened;
use super::pending::{Each, Pending, waker_of_thread};
use super::reading::{Own, Reading};
use super::settings::{OnPush, STEP_BYTES, ServerInfo};
use super::socket::in_time;
use super::stream::Stream;
use super::suspension;
use crate::resp::Commands;
use crate::system::lock::{Condvar, Mutex};

/// Messages up to this length leave with those of whoever writes; longer ones wait for their turn and are not copied.
const ALONG_BYTES_MAX: usize = 32 * 1024;

/// For each so many bytes of a long message its server has the time of a call more: it copies them some times.
const COPIED_BYTES: usize = 16 << 20;

/// Who wakes so much later than it should had no time to run, and cannot say that the server was slow.
const LATE: Duration = Duration::from_millis(10);

/// A server may have hung up on a connection that was quiet for so long: it is looked at before it is used again.
const QUIET: Duration = Duration::from_millis(10);

/// One connection.
pub(super) struct Connection {
    stream: Stream,
    info: Arc<ServerInfo>,
    on_push: Option<OnPush>,
    traffic: Mutex<Traffic>,
    may_write: Condvar,
    opened: Instant,
    /// When something was sent last, in milliseconds since it was opened.
    used: AtomicU64,
    /// Until when others wait, because something long is on its way, in the same milliseconds.
    renewed: AtomicU64,
    /// The version of the credentials that were sent last.
    credentials_version: AtomicU64,
    /// [`suspension::last_resume`] when it was opened.
    pub(super) last_resume: u64,
}

struct Traffic {
    /// Whoever reads has it.
    reading: Option<Reading>,
    /// What was sent since whoever reads looked last.
    sent: VecDeque<Arc<Pending>>,
    /// Commands that leave with whoever writes.
    outbox: Vec<u8>,
    is_writing: bool,
    /// Whoever wrote has gone, and the next one who receives goes on with it.
    is_left_to_write: bool,
    /// So many threads wait for their turn to write.
    want_to_write: usize,
    /// So many messages were sent, or are in the outbox.
    messages: u64,
    /// So many were given to the socket, and so many before the last writing began.
    given: u64,
    given_before: u64,
    ended: Option<ConnectionError>,
}

impl Connection {
    pub(super) fn new(opened: Opened, on_push: Option<OnPush>) -> Self {
        let Opened { stream, inbox, info, credentials_version } = opened;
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
        let (may_write, opened) = (Condvar::default(), Instant::now());
        let (info, traffic) = (Arc::new(info), Mutex::new(traffic));
        let (used, renewed) = (AtomicU64::new(0), AtomicU64::new(0));
        let (credentials_version, last_resume) = (AtomicU64::new(credentials_version), suspension::last_resume());
        Self { stream, info, on_push, traffic, may_write, opened, used, renewed, credentials_version, last_resume }
    }

    /// What the server said of itself.
    pub(super) const fn info(&self) -> &Arc<ServerInfo> {
        &self.info
    }

    /// Why it ended, if it did.
    pub(super) fn ended(&self) -> Option<ConnectionError> {
        self.traffic.lock().ended.clone()
    }

    /// Ends it if the server has hung up while nobody used it.
    pub(super) fn check_if_idle(&self, now: Instant) {
        let now_ms = u64::try_from(now.saturating_duration_since(self.opened).as_millis()).unwrap_or(u64::MAX);
        let quiet_ms = now_ms.saturating_sub(self.used.load(Ordering::Relaxed));
        if quiet_ms > 0 {
            self.used.store(now_ms, Ordering::Relaxed);
        }
        if u128::from(quiet_ms) < QUIET.as_millis() || self.stream.socket.is_silent() {
            return;
        }
        // The end of the connection, or of its TLS session, or a push.
        let Some(reading) = self.traffic.lock().reading.take() else { return };
        let mut turn = Turn { connection: self, reading: Some(reading) };
        let Some(reading) = &mut turn.reading else { return };
        let nobody = Arc::new(Pending::new(0, 0));
        let mut own = Own { message: &nobody, lent: 0, each: &mut |_, _| {} };
        let read = self.fill(reading, now).and_then(|_| self.hand_out(reading, &mut own));
        if let Err(why @ ConnectionError::Lost(_)) = read {
            self.end(why);
        }
    }

    /// Waits until then for what the server says unasked, unless somebody reads who would hear it.
    pub(super) fn listen(&self, until: Instant) -> Result<(), ConnectionError> {
        let Some(reading) = self.traffic.lock().reading.take() else { return Ok(()) };
        let mut turn = Turn { connection: self, reading: Some(reading) };
        let Some(reading) = &mut turn.reading else { return Ok(()) };
        let nobody = Arc::new(Pending::new(0, 0));
        let mut own = Own { message: &nobody, lent: 0, each: &mut |_, _| {} };
        loop {
            // A server that others write to may never be quiet.
            let go_on =
                self.hand_out(reading, &mut own).and_then(|_| in_time(until).map_err(|_| ConnectionError::Timeout));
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
    /// When nothing of them left, so that they can be sent over another connection.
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
                return Err(ConnectionError::Down("others were still sending".into()));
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

    /// Writes, as the one whose turn it is. When that fails the connection ends; false if not even one byte had left.
    fn write(&self, bytes: &[u8], mut deadline: Instant) -> bool {
        let is_long = bytes.len() > STEP_BYTES;
        let patience = if is_long { deadline.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
        for (step, part) in bytes.chunks(STEP_BYTES).enumerate() {
            if step > 0 {
                deadline = self.renew(deadline, patience);
            }
            let Err(cut) = self.stream.write(part, deadline) else { continue };
            let has_left = step > 0 || cut.written > 0;
            if !has_left {
                let mut traffic = self.traffic.lock();
                traffic.given = traffic.given_before;
            }
            self.end(ConnectionError::of(&cut.error));
            return has_left;
        }
        if is_long {
            // It is copied there before it is answered.
            let copies = u32::try_from(bytes.len() / COPIED_BYTES).unwrap_or(u32::MAX).saturating_add(1);
            self.renew(deadline, patience.saturating_mul(copies));
        }
        true
    }

    /// Something long goes on: a call has its time anew, and so have those who wait for it to pass.
    fn renew(&self, deadline: Instant, patience: Duration) -> Instant {
        let until = deadline.max(Instant::now() + patience);
        let until_ms = u64::try_from(until.saturating_duration_since(self.opened).as_millis()).unwrap_or(u64::MAX);
        self.renewed.fetch_max(until_ms, Ordering::Relaxed);
        until
    }

    /// A deadline, or the time until when something long is waited for.
    fn until(&self, deadline: Instant) -> Instant {
        deadline.max(self.opened + Duration::from_millis(self.renewed.load(Ordering::Relaxed)))
    }

    fn left_until(&self, deadline: Instant) -> Duration {
        self.until(deadline).saturating_duration_since(Instant::now())
    }

    /// Writes what others have put into the outbox meanwhile, and gives up the turn.
    fn write_for_others(&self, deadline: Instant) {
        let (mut batch, mut is_second) = (Vec::new(), false);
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
            // On a busy connection there is always more: one of those who sleep goes on with it.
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

    /// Waits for the replies to a message that was sent then, and lends each of them.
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
                return Err(if pending.number < traffic.given { why.after_sending() } else { why.before_sending() });
            }
            if let Some(reading) = traffic.reading.take() {
                drop(traffic);
                return self.read(reading, pending, sent, deadline, each);
            }
            // With the lock: whoever reads now looks for those who wait before it goes.
            if !pending.begin_to_wait(waker_of_thread) {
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
            std::thread::park_timeout(left);
            // Also if nobody woke it: who reads must not be taken for one who sleeps, and be left the writing.
            drop(pending.sleeper());
            if !was_late && slept.elapsed() > left + LATE {
                // So had whoever reads, perhaps: it may be about to hand out the answer.
                (was_late, deadline) = (true, Instant::now() + deadline.saturating_duration_since(sent));
            }
        }
        pending.lend(each);
        Ok(())
    }

    /// Reads for everyone until the replies to this message have been lent.
    fn read(
        &self,
        reading: Reading,
        message: &Arc<Pending>,
        sent: Instant,
        mut deadline: Instant,
        each: Each<'_>,
    ) -> Result<(), ConnectionError> {
        let mut turn = Turn { connection: self, reading: Some(reading) };
        let Some(reading) = &mut turn.reading else { return Ok(()) };
        // Whoever read before may have come to some of them.
        let lent = message.lend(each);
        let mut own = Own { message, lent, each };
        let (patience, mut arrived) = (deadline.saturating_duration_since(sent), 0);
        let mut read = || -> Result<(), ConnectionError> {
            loop {
                self.hand_out(reading, &mut own)?;
                if own.lent == message.replies {
                    return Ok(());
                }
                arrived += self.fill(reading, self.until(deadline))?;
                if arrived >= STEP_BYTES {
                    (deadline, arrived) = (self.renew(deadline, patience), 0);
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
            // What is wrong came after all that was asked for here.
            _ if own.lent == message.replies => Ok(()),
            ConnectionError::Timeout => Err(why),
            why => Err(self.ended().unwrap_or(why).after_sending()),
        }
    }

    fn hand_out(&self, reading: &mut Reading, own: &mut Own<'_>) -> Result<usize, ConnectionError> {
        reading.hand_out(own, self.on_push.as_ref(), || std::mem::take(&mut self.traffic.lock().sent))
    }

    /// Waits for more to arrive; how much it is.
    fn fill(&self, reading: &mut Reading, deadline: Instant) -> Result<usize, ConnectionError> {
        match reading.inbox.fill(&self.stream, deadline) {
            Ok(0) => Err(ConnectionError::Lost("the server closed it".into())),
            Ok(bytes) => Ok(bytes),
            Err(error) => Err(ConnectionError::of(&error)),
        }
    }

    /// Has another one who waits go on with reading.
    fn pass_on(&self, reading: Reading) {
        let mut traffic = self.traffic.lock();
        traffic.reading = Some(reading);
        let next: Vec<_> = if traffic.ended.is_some() { traffic.close() } else { traffic.sleepers().take(1).collect() };
        drop(traffic);
        next.into_iter().for_each(Waker::wake);
    }

    /// Ends the connection for everybody, with the first reason that there is.
    pub(super) fn end(&self, why: ConnectionError) {
        let mut traffic = self.traffic.lock();
        traffic.ended.get_or_insert(why);
        let waiting = traffic.close();
        drop(traffic);
        // Whoever reads or writes now finds that it is over. Whoever reads tells those that it knows of.
        self.stream.socket.hang_up();
        waiting.into_iter().for_each(Waker::wake);
        self.may_write.notify_all();
    }
}

/// Who reads, until it goes: also when it panics in the middle.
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

    /// All that was sent, and what is in the outbox, is given to the socket now.
    const fn begin_writing(&mut self) {
        self.given_before = self.given;
        self.given = self.messages;
    }

    /// Those who sleep until somebody reads for them, in the order of their messages.
    fn sleepers(&self) -> impl Iterator<Item = Waker> {
        let before = self.reading.iter().flat_map(Reading::sent);
        before.chain(&self.sent).filter_map(|pending| pending.sleeper())
    }

    /// Forgets all that will not come; who is to be told.
    fn close(&mut self) -> Vec<Waker> {
        let sleepers = self.sleepers().collect();
        self.reading = None;
        self.sent.clear();
        self.outbox = Vec::new();
        sleepers
    }
}
