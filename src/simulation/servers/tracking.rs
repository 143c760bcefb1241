//! The state of the clients' invalidation listeners, which `listeners.rs` drives.

use std::collections::BTreeMap;
use std::sync::Arc;

use dcc_remote::near::Scope;
use dcc_remote::protocol::member::MemberId;

/// A message to a listener.
#[derive(Clone, Debug)]
pub(super) enum Push {
    /// Tracking has started, or the server was flushed.
    InvalidateAll,
    Invalidate(Vec<Vec<u8>>),
    /// The reply to the `PING` that was sent at this time, by the client's clock.
    Pong(u64),
}

/// A listener's connection.
pub(super) struct Stream {
    pub(super) number: u64,
    pub(super) node: usize,
    /// When its latest message arrives. `None` after one was lost.
    pub(super) last_arrival_us: Option<u64>,
    /// When the client last received something.
    pub(super) received_us: u64,
}

/// A client's listener for one server.
pub(super) struct Listener {
    pub(super) client: usize,
    pub(super) member_id: MemberId,
    pub(super) address: String,
    pub(super) run: u64,
    pub(super) scope: Arc<Scope>,
    pub(super) stream: Option<Stream>,
    /// Every invalidation up to this time, by the client's clock, has arrived.
    pub(super) tracked_us: Option<u64>,
}

/// The listeners of all clients, by number.
#[derive(Default)]
pub(super) struct Listeners(pub(super) BTreeMap<u64, Listener>);

impl Listeners {
    pub(super) fn stop_all(&mut self, client: usize) {
        self.0.retain(|_, listener| listener.client != client);
    }

    pub(super) fn find(&self, client: usize, member_id: MemberId) -> Option<&Listener> {
        self.0
            .values()
            .find(|listener| (listener.client, listener.member_id) == (client, member_id))
    }
}
