//! What the lock of a shared connection guards: its requests, and whose turn it is to read and to write.
//!
//! Invariant: requests are numbered, written and answered in the same order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

use super::connection_error::ConnectionError;
use super::pending::PendingRequest;
use super::reader::Reader;
use crate::codec::Commands;

#[derive(Default)]
pub(super) struct State {
    /// `None` while a thread is reading.
    pub(super) reader: Option<Reader>,
    /// Requests that the reader has not yet seen.
    pub(super) sent: VecDeque<Arc<PendingRequest>>,
    /// Commands queued for the current writer.
    pub(super) outbox: Vec<u8>,
    /// The requests in the outbox.
    pub(super) queued: Vec<Arc<PendingRequest>>,
    pub(super) is_writing: bool,
    /// The writer has returned, and the next thread in `receive` must write the outbox.
    pub(super) needs_writer: bool,
    /// The number of threads that wait for their turn to write.
    pub(super) waiting_writers: usize,
    /// The number of requests that were sent or queued.
    request_count: u64,
    /// The number of requests passed to the socket, now and before the last write began.
    pub(super) written_requests: u64,
    pub(super) previously_written: u64,
    pub(super) close_reason: Option<ConnectionError>,
    /// Ends the listener's pause.
    pub(super) paused_listener: Option<Waker>,
}

impl State {
    pub(super) fn new(reader: Reader) -> Self {
        Self {
            reader: Some(reader),
            ..Self::default()
        }
    }

    pub(super) fn register_request(&mut self, commands: &Commands) -> Arc<PendingRequest> {
        let pending = Arc::new(PendingRequest::of(self.request_count, commands));
        self.request_count += 1;
        if !commands.is_empty() {
            self.sent.push_back(Arc::clone(&pending));
        }
        if let Some(listener) = self.paused_listener.take() {
            listener.wake();
        }
        pending
    }

    /// Leaves commands for the current writer.
    pub(super) fn queue(&mut self, commands: &Commands) -> Arc<PendingRequest> {
        let pending = self.register_request(commands);
        self.outbox.extend_from_slice(commands.bytes());
        self.queued.push(Arc::clone(&pending));
        pending
    }

    /// What the end of the connection means for a request.
    pub(super) fn error_for(&self, request: &PendingRequest, reason: &ConnectionError) -> ConnectionError {
        if request.number < self.written_requests {
            reason.after_sending()
        } else {
            reason.before_sending()
        }
    }

    /// Marks all requests so far, including the outbox, as passed to the socket.
    pub(super) const fn begin_writing(&mut self) {
        self.previously_written = self.written_requests;
        self.written_requests = self.request_count;
    }

    /// The threads that wait for the reader, in request order.
    pub(super) fn take_wakers(&self) -> impl Iterator<Item = Waker> {
        let before = self.reader.iter().flat_map(Reader::sent);
        before.chain(&self.sent).filter_map(|pending| pending.take_waker())
    }

    /// Drops all pending requests, and returns the threads to wake.
    pub(super) fn drop_requests(&mut self) -> Vec<Waker> {
        let wakers = self.take_wakers().collect();
        self.reader = None;
        self.sent.clear();
        self.outbox = Vec::new();
        self.queued.clear();
        wakers
    }
}
