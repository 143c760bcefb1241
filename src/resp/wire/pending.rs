//! A request in flight, from sending to its last reply. A thread or an event-loop task may wait for it.
//! ```text
//!   the reader:  a reply for another caller  ->  stored with its request; after the last one, the caller is woken
//!   a waiter:    complete? if not, sleep         one atomic check, so that no wake-up is lost
//! ```

use std::sync::OnceLock;
use std::task::Waker;
use std::time::{Duration, Instant};

use crate::codec::{Commands, Reply, Scanner};
use dcc_core::system::lock::Mutex;

/// A callback that borrows each reply, with its index.
pub(super) type OnReply<'a> = &'a mut dyn FnMut(usize, Reply<'_>);

/// A request whose replies are due.
pub(super) struct PendingRequest {
    /// Its sequence number on its connection.
    pub(super) number: u64,
    /// The number of commands in it, and so of replies.
    pub(super) replies: usize,
    /// The length of its longest command, all of which must arrive before the server answers it.
    pub(super) command_bytes: usize,
    written_at: OnceLock<Instant>,
    wait: OnceLock<Wait>,
    buffered: Mutex<Buffered>,
}

/// A thread's wait for the replies.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub(super) since: Instant,
    /// How long the server may be silent.
    pub(super) timeout: Duration,
}

#[derive(Default)]
struct Buffered {
    /// The replies that another thread has read, concatenated.
    bytes: Vec<u8>,
    is_complete: bool,
    waiter: Option<Waker>,
    on_complete: Option<Box<dyn FnOnce() + Send>>,
}

impl PendingRequest {
    pub(super) fn new(number: u64, replies: usize) -> Self {
        // A request without commands is complete at once.
        Self {
            number,
            replies,
            command_bytes: 0,
            written_at: OnceLock::new(),
            wait: OnceLock::new(),
            buffered: Mutex::new(Buffered {
                is_complete: replies == 0,
                ..Buffered::default()
            }),
        }
    }

    pub(super) fn of(number: u64, commands: &Commands) -> Self {
        Self {
            command_bytes: commands.longest_command(),
            ..Self::new(number, commands.len())
        }
    }

    /// Records that the socket has accepted all of it.
    pub(super) fn note_written(&self, at: Instant) {
        self.written_at.get_or_init(|| at);
    }

    pub(super) fn written_at(&self) -> Option<Instant> {
        self.written_at.get().copied()
    }

    /// Records that a thread waits for the replies.
    pub(super) fn begin_wait(&self, wait: Wait) {
        self.wait.get_or_init(|| wait);
    }

    pub(super) fn wait(&self) -> Option<Wait> {
        self.wait.get().copied()
    }

    /// Stores a reply for the sender, and wakes the sender after the last one.
    pub(super) fn buffer_reply(&self, reply: &[u8], is_last: bool) {
        let mut buffered = self.buffered.lock();
        buffered.bytes.extend_from_slice(reply);
        buffered.is_complete = is_last;
        let waiter = if is_last { buffered.waiter.take() } else { None };
        let on_complete = buffered.on_complete.take_if(|_| is_last);
        drop(buffered);

        if let Some(waiter) = waiter {
            waiter.wake();
        }
        if let Some(on_complete) = on_complete {
            on_complete();
        }
    }

    /// Calls `on_complete` once all replies have arrived, for a sender that does not wait for them.
    pub(super) fn when_complete(&self, on_complete: Box<dyn FnOnce() + Send>) {
        let mut buffered = self.buffered.lock();
        if buffered.is_complete {
            drop(buffered);
            on_complete();
        } else {
            buffered.on_complete = Some(on_complete);
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.buffered.lock().is_complete
    }

    /// Registers the waker of a caller that is about to sleep. Returns false if all replies have arrived.
    pub(super) fn register_waker(&self, waker: impl FnOnce() -> Waker) -> bool {
        let mut buffered = self.buffered.lock();
        if !buffered.is_complete {
            buffered.waiter = Some(waker());
        }
        !buffered.is_complete
    }

    /// Takes the waker of the sleeping caller, if any.
    pub(super) fn take_waker(&self) -> Option<Waker> {
        self.buffered.lock().waiter.take()
    }

    /// Lends the stored replies, and returns their number.
    pub(super) fn deliver_replies(&self, on_reply: OnReply<'_>) -> usize {
        let bytes = std::mem::take(&mut self.buffered.lock().bytes);
        if bytes.is_empty() {
            return 0;
        }

        let mut start = 0;
        let mut count = 0;
        let mut scanner = Scanner::new(usize::MAX);
        while let Ok(Some(len)) = scanner.scan(&bytes[start..]) {
            on_reply(count, Reply::of(&bytes[start..start + len]));
            start += len;
            count += 1;
        }
        count
    }
}
