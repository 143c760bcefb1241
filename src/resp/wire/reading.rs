//! The read side of a connection, which matches replies with requests. One thread at a time reads for all.
//! ```text
//!   sent:      [A: 1 reply] [B: 2 replies] [C: 1 reply]        in this order
//!   arrived:   a b1                                             a is lent to the reader A; b1 is stored for B
//! ```

use std::collections::VecDeque;
use std::sync::Arc;

use super::connection_error::ConnectionError;
use super::inbox::Inbox;
use super::pending::{Each, Pending};
use super::settings::OnPush;
use crate::codec::Reply;

/// The received bytes, and the requests that wait for replies.
pub(super) struct Reading {
    pub(super) inbox: Inbox,
    sent: VecDeque<Arc<Pending>>,
    /// The number of replies that the first request has received.
    had: usize,
}

/// The reader's own request, and how many of its replies were lent.
pub(super) struct Own<'a> {
    pub(super) message: &'a Arc<Pending>,
    pub(super) lent: usize,
    pub(super) each: Each<'a>,
}

impl Reading {
    pub(super) const fn new(inbox: Inbox) -> Self {
        Self {
            inbox,
            sent: VecDeque::new(),
            had: 0,
        }
    }

    /// The requests that still lack replies.
    pub(super) fn sent(&self) -> impl Iterator<Item = &Arc<Pending>> {
        self.sent.iter()
    }

    /// Delivers each complete reply to its request, and returns their number. `sent_since` returns the requests that
    /// were sent since its last call.
    pub(super) fn hand_out(
        &mut self,
        own: &mut Own<'_>,
        on_push: Option<&OnPush>,
        sent_since: impl Fn() -> VecDeque<Arc<Pending>>,
    ) -> Result<usize, ConnectionError> {
        let mut replies = 0;
        while let Some(reply) = self
            .inbox
            .next()
            .map_err(|why| ConnectionError::Lost(why.to_string().into()))?
        {
            let bytes = self.inbox.bytes(reply);
            // Only a push message starts with `>`.
            if bytes.starts_with(b">") {
                if let (Some(on_push), Reply::Push(said)) = (on_push, Reply::of(bytes)) {
                    on_push(said);
                }
                continue;
            }
            if self.sent.is_empty() {
                self.sent = sent_since();
            }
            let Some(message) = self.sent.front() else {
                return Err(ConnectionError::Lost(
                    "the server sent a reply without a request".into(),
                ));
            };
            let index = self.had;
            let is_last = index + 1 == message.replies;
            let is_own = Arc::ptr_eq(message, own.message);
            // Without another reference, the sender has stopped waiting, so the reply is discarded.
            if !is_own && Arc::strong_count(message) > 1 {
                message.keep(bytes, is_last);
            }
            replies += 1;
            self.had = if is_last { 0 } else { index + 1 };
            if is_last {
                self.sent.pop_front();
            }
            if is_own {
                own.lent += 1;
                (own.each)(index, Reply::of(bytes));
            }
        }
        Ok(replies)
    }
}
