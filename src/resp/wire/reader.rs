//! The read side of a connection, which matches replies with requests. One thread at a time reads for all.
//! ```text
//!   sent:      [A: 1 reply] [B: 2 replies] [C: 1 reply]        in this order
//!   arrived:   a b1                                             a is lent to the reader A; b1 is stored for B
//! ```

use std::collections::VecDeque;
use std::sync::Arc;

use super::connection_error::ConnectionError;
use super::inbox::Inbox;
use super::pending::{OnReply, PendingRequest};
use super::settings::OnPush;
use crate::codec::{Malformed, Reply};

/// The received bytes, and the requests that wait for replies.
pub(super) struct Reader {
    pub(super) inbox: Inbox,
    sent: VecDeque<Arc<PendingRequest>>,
    /// The number of replies that the first request has received.
    received: usize,
    /// The number of push messages since a listener last took it.
    pub(super) pushes: u32,
}

/// The reader's own request, and how many of its replies were lent.
pub(super) struct OwnRequest<'a> {
    pub(super) request: &'a Arc<PendingRequest>,
    pub(super) delivered: usize,
    pub(super) on_reply: OnReply<'a>,
}

impl Reader {
    pub(super) const fn new(inbox: Inbox) -> Self {
        Self {
            inbox,
            sent: VecDeque::new(),
            received: 0,
            pushes: 0,
        }
    }

    /// The requests that still lack replies.
    pub(super) fn sent(&self) -> impl Iterator<Item = &Arc<PendingRequest>> {
        self.sent.iter()
    }

    /// Delivers each complete reply to its request, and returns their number. `take_new_requests` returns the requests that
    /// were sent since its last call.
    pub(super) fn dispatch_replies(
        &mut self,
        own: &mut OwnRequest<'_>,
        on_push: Option<&OnPush>,
        take_new_requests: impl Fn() -> VecDeque<Arc<PendingRequest>>,
    ) -> Result<usize, ConnectionError> {
        let mut replies = 0;
        let malformed = |error: Malformed| ConnectionError::Lost(error.to_string().into());

        while let Some(reply) = self.inbox.next_reply().map_err(malformed)? {
            let bytes = self.inbox.bytes(reply);
            // Only a push message starts with `>`.
            if bytes.starts_with(b">") {
                self.pushes = self.pushes.saturating_add(1);
                if let Some(on_push) = on_push
                    && let Reply::Push(push) = Reply::of(bytes)
                {
                    on_push(push);
                }
                continue;
            }

            if self.sent.is_empty() {
                self.sent = take_new_requests();
            }
            let Some(request) = self.sent.front() else {
                return Err(ConnectionError::Lost(
                    "the server sent a reply without a request".into(),
                ));
            };

            let index = self.received;
            let is_last = index + 1 == request.replies;
            let is_own = Arc::ptr_eq(request, own.request);
            if !is_own {
                // Without another reference, the sender has stopped waiting, so the reply is discarded.
                let kept = if Arc::strong_count(request) > 1 { bytes } else { &[] };
                request.buffer_reply(kept, is_last);
            }

            replies += 1;
            self.received = if is_last { 0 } else { index + 1 };
            if is_last {
                self.sent.pop_front();
            }
            if is_own {
                own.delivered += 1;
                (own.on_reply)(index, Reply::of(bytes));
            }
        }
        Ok(replies)
    }
}
