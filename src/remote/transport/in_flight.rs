//! ```text
//!   a thread calls        ->  its message leaves at once, and the thread waits for the answer     (wire::Server)
//!   a task of a loop does ->  its message leaves with the loop's next turn, and the task sleeps   (wire::EventLoop)
//! ```
//! The two ways to a server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::resp::{Commands, Reply};
use crate::wire::{ConnectionError, EventLoop, Sent, SentByLoop, Server, ServerInfo};

/// Why no answer came, and whether any of the message may have reached the server.
pub(super) struct Missing {
    pub(super) why: ConnectionError,
    pub(super) has_left: bool,
}

/// A message that was sent.
pub(super) enum InFlight {
    ByThread(Sent),
    ByLoop(SentByLoop),
}

impl InFlight {
    /// Sends commands as whoever runs here does.
    pub(super) fn send(
        server: &Arc<Server>,
        commands: &Commands,
        deadline: Instant,
        patience: Duration,
    ) -> Result<Self, ConnectionError> {
        match EventLoop::present() {
            Some(of_task) => of_task.send(server, commands, patience).map(Self::ByLoop),
            None => server.send(commands, deadline).map(Self::ByThread),
        }
    }

    /// Until when it may be sent once more, if that is a matter of time: a task waits as long as the server answers others.
    pub(super) const fn until(&self, deadline: Instant) -> Option<Instant> {
        match self {
            Self::ByThread(_) => Some(deadline),
            Self::ByLoop(_) => None,
        }
    }

    /// Lends each reply, with its number, and what the server had said of itself.
    pub(super) async fn receive(
        self,
        server: &Server,
        deadline: Instant,
        mut each: impl FnMut(usize, Reply<'_>, &ServerInfo),
    ) -> Result<Arc<ServerInfo>, Missing> {
        match self {
            Self::ByThread(sent) => {
                let facts = Arc::clone(sent.facts());
                let received = server.receive(sent, deadline, &mut |place, reply| each(place, reply, &facts));
                received.map(|()| facts).map_err(|why| Missing { why, has_left: true })
            }
            Self::ByLoop(sent) => {
                let arrived = sent.arrive().await;
                let facts = arrived.map_err(|why| Missing { why, has_left: sent.has_left() })?;
                sent.lend(&mut |place, reply| each(place, reply, &facts));
                Ok(facts)
            }
        }
    }
}
