//! Commands that were sent and await their replies. A thread sends at once and blocks. A task's commands leave with its
//! event loop's next turn, and the task sleeps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dcc_resp::codec::{Commands, Reply};
use dcc_resp::wire::{ConnectionError, EventLoop, QueuedRequest, Sent, Server, ServerInfo};

/// Why the replies did not arrive, and whether any command may have reached the server.
pub(super) struct ReceiveError {
    pub(super) why: ConnectionError,
    pub(super) was_sent: bool,
}

impl ReceiveError {
    /// A connection can end while commands are queued behind another thread's. They fail with `Down`, because none was
    /// sent. Unless that was a timeout, the server may be up, so they get another try.
    fn on_shared_connection(why: ConnectionError) -> Self {
        match why {
            ConnectionError::Down(reason) | ConnectionError::Stopped(reason) if !why.is_timeout() => Self {
                why: ConnectionError::Lost(reason),
                was_sent: false,
            },
            why => Self { why, was_sent: true },
        }
    }
}

/// Commands that were sent.
pub(super) enum InFlight {
    ByThread(Sent),
    ByLoop(QueuedRequest),
}

impl InFlight {
    /// Sends commands over the current event loop's connection, or over the shared one if no task is running.
    pub(super) fn send(server: &Arc<Server>, commands: &Commands, timeout: Duration) -> Result<Self, ConnectionError> {
        match EventLoop::current() {
            Some(event_loop) => event_loop.send(server, commands, timeout).map(Self::ByLoop),
            None => server.send_with_timeout(commands, timeout).map(Self::ByThread),
        }
    }

    /// The deadline for sending the commands again. A task has none: it waits as long as the server answers other
    /// tasks.
    pub(super) const fn until(&self, deadline: Instant) -> Option<Instant> {
        match self {
            Self::ByThread(_) => Some(deadline),
            Self::ByLoop(_) => None,
        }
    }

    /// Lends each reply to `visit`, with its index and the connection's handshake.
    pub(super) async fn receive(
        self,
        server: &Server,
        mut visit: impl FnMut(usize, Reply<'_>, &ServerInfo),
    ) -> Result<Arc<ServerInfo>, ReceiveError> {
        match self {
            Self::ByThread(sent) => {
                let info = Arc::clone(sent.facts());
                let received = server.wait(sent, &mut |index, reply| visit(index, reply, &info));
                received.map(|()| info).map_err(ReceiveError::on_shared_connection)
            }
            Self::ByLoop(sent) => {
                let arrived = sent.wait_for_replies().await;
                let info = arrived.map_err(|why| ReceiveError {
                    why,
                    was_sent: sent.may_have_been_sent(),
                })?;
                sent.deliver_replies(&mut |index, reply| visit(index, reply, &info));
                Ok(info)
            }
        }
    }
}
