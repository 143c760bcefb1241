//! A channel between threads that is safe across `fork`, in place of `std::sync::mpsc`.
//!
//! That one waits with `thread::park`. On macOS, a forked child crashes if it wakes a thread that was parked in its
//! parent, or if its own thread has parked there and parks again. `clippy.toml` forbids such waits.
//!
//! Invariant: in a forked child, a channel of the parent is disconnected. It takes no lock there, and wakes no thread.

use std::collections::VecDeque;
use std::sync::Arc;
pub use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use crate::system::fork;
use crate::system::lock::{Condvar, Mutex, MutexGuard};

struct Channel<T> {
    fork_generation: u32,
    queue: Mutex<Queue<T>>,
    changed: Condvar,
}

struct Queue<T> {
    messages: VecDeque<T>,
    senders: usize,
}

impl<T> Channel<T> {
    /// `None` in a forked child, where a thread of the parent may hold the lock.
    fn lock(&self) -> Option<MutexGuard<'_, Queue<T>>> {
        (self.fork_generation == fork::generation()).then(|| self.queue.lock())
    }

    fn change(&self, change: impl FnOnce(&mut Queue<T>)) {
        let Some(mut queue) = self.lock() else { return };
        change(&mut queue);
        drop(queue);
        self.changed.notify_one();
    }
}

/// Creates a channel of unlimited capacity. Messages that are not received are dropped with its last end.
pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let messages = VecDeque::new();
    let channel = Arc::new(Channel {
        fork_generation: fork::generation(),
        queue: Mutex::new(Queue { messages, senders: 1 }),
        changed: Condvar::default(),
    });
    (Sender(Arc::clone(&channel)), Receiver(channel))
}

/// The sending end. Dropping the last one disconnects the channel.
pub struct Sender<T>(Arc<Channel<T>>);

impl<T> Sender<T> {
    /// Queues a message, without waiting for the receiver.
    pub fn send(&self, message: T) {
        self.0.change(|queue| queue.messages.push_back(message));
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.change(|queue| queue.senders += 1);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.change(|queue| queue.senders -= 1);
    }
}

/// The receiving end, for one thread.
pub struct Receiver<T>(Arc<Channel<T>>);

impl<T> Receiver<T> {
    /// Waits for the next message. `None` if the channel is empty and disconnected.
    pub fn recv(&self) -> Option<T> {
        self.recv_timeout(Duration::MAX).ok()
    }

    /// Waits at most `timeout` for the next message.
    ///
    /// # Errors
    /// If the channel is empty, and the time is up or it is disconnected.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        let began = Instant::now();
        let mut queue = self.0.lock().ok_or(RecvTimeoutError::Disconnected)?;
        loop {
            if let Some(message) = queue.messages.pop_front() {
                return Ok(message);
            }
            if queue.senders == 0 {
                return Err(RecvTimeoutError::Disconnected);
            }

            let remaining = timeout.checked_sub(began.elapsed()).ok_or(RecvTimeoutError::Timeout)?;
            self.0.changed.wait_for(&mut queue, remaining);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_message_arrives_before_the_channel_disconnects() {
        let (sender, receiver) = channel();
        assert_eq!(receiver.recv_timeout(Duration::ZERO), Err(RecvTimeoutError::Timeout));

        for sender in vec![sender; 4] {
            std::thread::spawn(move || (1..=1000).for_each(|number| sender.send(number)));
        }
        assert_eq!(std::iter::from_fn(|| receiver.recv()).sum::<u32>(), 4 * 500_500);
    }

    #[test]
    fn channel_of_a_parent_is_disconnected_although_its_lock_is_held() {
        let messages = VecDeque::from([1]);
        let inherited = Arc::new(Channel {
            fork_generation: fork::generation().wrapping_sub(1),
            queue: Mutex::new(Queue { messages, senders: 1 }),
            changed: Condvar::default(),
        });
        let _held_by_the_parent = inherited.queue.lock();

        Sender(Arc::clone(&inherited)).send(2);
        assert_eq!(Receiver(Arc::clone(&inherited)).recv(), None);
    }
}
