//! A request in flight, from sending to its last reply. A thread or an event-loop task may wait for it.
//! ```text
//!   the reader:  a reply for another caller  ->  stored with its request; after the last one, the caller is woken
//!   a waiter:    complete? if not, sleep         one atomic check, so that no wake-up is lost
//! ```

use std::task::Waker;

use crate::codec::{Reply, Scanner};
use dcc_core::system::lock::Mutex;

/// A callback that borrows each reply, with its index.
pub(super) type Each<'a> = &'a mut dyn FnMut(usize, Reply<'_>);

/// A request whose replies are due.
pub(super) struct Pending {
    /// Its sequence number on its connection.
    pub(super) number: u64,
    /// The number of commands in it, and so of replies.
    pub(super) replies: usize,
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    /// The replies that another thread has read, concatenated.
    bytes: Vec<u8>,
    is_whole: bool,
    waiting: Option<Waker>,
}

impl Pending {
    pub(super) fn new(number: u64, replies: usize) -> Self {
        // A request without commands is complete at once.
        Self {
            number,
            replies,
            kept: Mutex::new(Kept {
                is_whole: replies == 0,
                ..Kept::default()
            }),
        }
    }

    /// Stores a reply for the sender, and wakes the sender after the last one.
    pub(super) fn keep(&self, reply: &[u8], is_last: bool) {
        let mut kept = self.kept.lock();
        kept.bytes.extend_from_slice(reply);
        kept.is_whole = is_last;
        let waiting = if is_last { kept.waiting.take() } else { None };
        drop(kept);
        if let Some(waiting) = waiting {
            waiting.wake();
        }
    }

    pub(super) fn is_whole(&self) -> bool {
        self.kept.lock().is_whole
    }

    /// Registers the waker of a caller that is about to sleep. Returns false if all replies have arrived.
    pub(super) fn begin_to_wait(&self, waker: impl FnOnce() -> Waker) -> bool {
        let mut kept = self.kept.lock();
        if !kept.is_whole {
            kept.waiting = Some(waker());
        }
        !kept.is_whole
    }

    /// Takes the waker of the sleeping caller, if any.
    pub(super) fn sleeper(&self) -> Option<Waker> {
        self.kept.lock().waiting.take()
    }

    /// Lends the stored replies, and returns their number.
    pub(super) fn lend(&self, each: Each<'_>) -> usize {
        let bytes = std::mem::take(&mut self.kept.lock().bytes);
        if bytes.is_empty() {
            return 0;
        }
        let mut from = 0;
        let mut count = 0;
        let mut scanner = Scanner::new(usize::MAX);
        while let Ok(Some(len)) = scanner.scan(&bytes[from..]) {
            each(count, Reply::of(&bytes[from..from + len]));
            from = from + len;
            count = count + 1;
        }
        count
    }
}
