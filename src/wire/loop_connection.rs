//! ```text
//!   tasks  A  B  C      GET a, GET b, GET c  ->  outbox  --the loop's next turn-->  socket
//!          |     |
//!          a     c, kept for them            <-  inbox   <--the loop's next turn--  b is for nobody: B was cancelled
//! ```
//! A connection that an event loop has for itself. Tasks leave commands here, and they leave together.
//!
//! Promise: nothing here waits but `open`, which has a thread of its own. An answer reaches who asked for it and nobody else. When
//! a server says nothing for as long as a call may take, while it owes an answer, the connection ends for all.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use super::connection_error::ConnectionError;
use super::opening::{Opened, open};
use super::pending::Pending;
use super::reading::{Own, Reading};
use super::server::Server;
use super::settings::{STEP_BYTES, ServerInfo};
use super::stream::Stream;
use crate::resp::Commands;
use crate::system::lock::Mutex;

pub(super) struct LoopConnection {
    server: Arc<Server>,
    /// So long a server may say nothing that owes an answer.
    patience: Duration,
    state: Mutex<State>,
}

struct State {
    /// Nothing until it is open.
    open: Option<(Arc<Stream>, Arc<ServerInfo>)>,
    /// Whoever reads has it.
    reading: Option<Reading>,
    /// What was sent since whoever reads looked last.
    sent: VecDeque<Arc<Pending>>,
    /// Commands that leave with the next turn.
    outbox: Vec<u8>,
    leaving: Leaving,
    /// So many messages were sent or are in the outbox, and so many were given to the socket.
    messages: u64,
    given: u64,
    /// Since when the server has neither answered nor taken much, while it owes an answer.
    quiet_since: Option<Instant>,
    ended: Option<ConnectionError>,
}

/// What the socket was given, as far as it takes it.
#[derive(Default)]
struct Leaving {
    bytes: Vec<u8>,
    taken: usize,
    /// So much of it when it was last noted that it goes on.
    noted: usize,
    /// The socket takes no more for now.
    is_blocked: bool,
}

impl LoopConnection {
    pub(super) fn new(server: Arc<Server>, patience: Duration) -> Self {
        let state = State {
            open: None,
            reading: None,
            sent: VecDeque::new(),
            outbox: Vec::new(),
            leaving: Leaving::default(),
            messages: 0,
            given: 0,
            quiet_since: None,
            ended: None,
        };
        Self { server, patience, state: Mutex::new(state) }
    }

    pub(super) const fn server(&self) -> &Arc<Server> {
        &self.server
    }

    /// Connects. It waits for the server, so it has a thread of its own.
    pub(super) fn open(&self) {
        let about = self.server.about();
        let deadline = Instant::now() + self.patience.min(about.settings.connect_timeout);
        let opened = open(&about.endpoint, &about.settings, deadline).and_then(|opened| {
            opened.stream.socket.begin_not_to_wait().map_err(|error| ConnectionError::of(&error))?;
            Ok(opened)
        });
        match opened {
            Ok(Opened { stream, inbox, facts }) => {
                let mut state = self.state.lock();
                state.reading = Some(Reading::new(inbox));
                state.open = Some((Arc::new(stream), Arc::new(facts)));
            }
            Err(why) => self.end(why.before_sending()),
        }
    }

    /// Its socket, once it is open.
    pub(super) fn stream(&self) -> Option<Arc<Stream>> {
        self.state.lock().open.as_ref().map(|(stream, _)| Arc::clone(stream))
    }

    /// What the server said of itself. If the connection that all threads share was made to the same run of the server, it is
    /// what it said there: whatever is known of it by that one, is true of this one.
    pub(super) fn facts(&self) -> Arc<ServerInfo> {
        let own = self.state.lock().open.as_ref().map(|(_, facts)| Arc::clone(facts)).unwrap_or_default();
        self.server.facts().filter(|shared| shared.run_id == own.run_id).unwrap_or(own)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.lock().ended.is_some()
    }

    /// Has commands leave with the next turn.
    ///
    /// # Errors
    /// When the connection has ended: nothing of them was sent.
    pub(super) fn send(&self, commands: &Commands) -> Result<Arc<Pending>, ConnectionError> {
        let mut state = self.state.lock();
        if let Some(why) = &state.ended {
            return Err(why.before_sending());
        }
        let pending = Arc::new(Pending::new(state.messages, commands.len()));
        state.messages += 1;
        state.outbox.extend_from_slice(commands.bytes());
        if !commands.is_empty() {
            state.sent.push_back(Arc::clone(&pending));
        }
        Ok(pending)
    }

    /// Whether all replies to a message are there. If not, the task is woken when they are, or will not come.
    pub(super) fn poll(&self, message: &Pending, waker: &Waker) -> Poll<Result<(), ConnectionError>> {
        let state = self.state.lock();
        match &state.ended {
            _ if message.is_whole() => Poll::Ready(Ok(())),
            Some(why) => Poll::Ready(Err(why.clone())),
            // With the lock: whoever ends the connection wakes those who wait.
            None if message.begin_to_wait(|| waker.clone()) => Poll::Pending,
            None => Poll::Ready(Ok(())),
        }
    }

    /// Whether any of a message may have reached the server.
    pub(super) fn has_left(&self, message: &Pending) -> bool {
        message.number < self.state.lock().given
    }

    /// Gives the socket what it takes. `may_take` says that it takes something again.
    pub(super) fn write(&self, now: Instant, may_take: bool) {
        loop {
            let mut state = self.state.lock();
            let Some(stream) = state.open.as_ref().map(|(stream, _)| Arc::clone(stream)) else { return };
            let mut leaving = std::mem::take(&mut state.leaving);
            leaving.is_blocked &= !may_take;
            let outbox = if leaving.bytes.is_empty() { std::mem::take(&mut state.outbox) } else { Vec::new() };
            if state.ended.is_some() || leaving.is_blocked || leaving.bytes.is_empty() && outbox.is_empty() {
                state.leaving = leaving;
                return;
            }
            if leaving.bytes.is_empty() {
                state.given = state.messages;
                state.quiet_since.get_or_insert(now);
            }
            drop(state);
            if let Err(why) = leaving.go_on(&stream, outbox, now) {
                return self.end(why);
            }
            let mut state = self.state.lock();
            if leaving.taken - leaving.noted >= STEP_BYTES {
                (state.quiet_since, leaving.noted) = (Some(now), leaving.taken);
            }
            state.leaving = leaving;
        }
    }

    /// Hands out what has arrived.
    pub(super) fn read(&self, now: Instant) {
        let mut state = self.state.lock();
        let (Some(mut reading), Some((stream, _))) = (state.reading.take(), &state.open) else { return };
        let stream = Arc::clone(stream);
        drop(state);
        let nobody = Arc::new(Pending::new(0, 0));
        let (mut replies, mut arrived) = (0, 0);
        let mut read = || loop {
            let mut own = Own { message: &nobody, lent: 0, each: &mut |_, _| {} };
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
            state.quiet_since = owes.then_some(now);
        }
        state.reading = Some(reading);
        drop(state);
        if let Err(why) = read {
            self.end(why);
        }
    }

    /// Ends it when the server has been quiet for too long; until when it may be.
    pub(super) fn look_after(&self, now: Instant) -> Option<Instant> {
        let until = self.state.lock().quiet_since? + self.patience;
        if now < until {
            return Some(until);
        }
        self.end(ConnectionError::Timeout);
        None
    }

    /// Ends it for all, with the first reason that there is.
    pub(super) fn end(&self, why: ConnectionError) {
        let mut state = self.state.lock();
        state.ended.get_or_insert(why);
        state.quiet_since = None;
        let waiting = state.reading.iter().flat_map(Reading::sent).chain(&state.sent);
        let waiting: Vec<Waker> = waiting.filter_map(|pending| pending.sleeper()).collect();
        state.sent.clear();
        (state.outbox, state.leaving) = (Vec::new(), Leaving::default());
        let ended = (state.reading.take(), state.open.as_ref().map(|(stream, _)| Arc::clone(stream)));
        drop(state);
        if let Some(stream) = &ended.1 {
            stream.socket.hang_up();
        }
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl Leaving {
    /// Gives the socket more, first what it has not taken yet.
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
