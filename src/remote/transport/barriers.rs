//! The push barriers of the listeners that are connected. Listeners register them, and calls use them.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;

use crate::protocol::member::MemberId;
use dcc_resp::wire::{PushBarrier, Server, ServerInfo};

/// The barriers of one transport.
pub(crate) struct Barriers {
    timeout: Duration,
    registered: ArcSwap<Vec<Arc<ListenerBarrier>>>,
}

/// The barrier of one listener.
pub(super) struct ListenerBarrier {
    member_id: MemberId,
    pub(super) barrier: PushBarrier,
    /// Whether the listener still tracks every key that the near cache may hold.
    is_current: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Keeps a barrier available until it is dropped.
pub(crate) struct Registration<'a> {
    barriers: &'a Barriers,
    listener: Arc<ListenerBarrier>,
}

impl Barriers {
    pub(super) fn new(timeout: Duration) -> Arc<Self> {
        let registered = ArcSwap::default();
        Arc::new(Self { timeout, registered })
    }

    /// Offers the connection with this handshake. The near cache must hold no entry whose invalidation was missed.
    pub(crate) fn register(
        &self,
        member_id: MemberId,
        server: &Server,
        handshake: &Arc<ServerInfo>,
        is_current: impl Fn() -> bool + Send + Sync + 'static,
        on_pass: impl Fn(u64) + Send + Sync + 'static,
    ) -> Option<Registration<'_>> {
        let listener = Arc::new(ListenerBarrier {
            member_id,
            barrier: PushBarrier::new(server, handshake, self.timeout, on_pass)?,
            is_current: Box::new(is_current),
        });

        self.registered
            .rcu(|others| others.iter().chain([&listener]).cloned().collect::<Vec<_>>());
        Some(Registration {
            barriers: self,
            listener,
        })
    }

    /// The barrier of a server, if a listener receives all its invalidations.
    pub(super) fn find(&self, member_id: MemberId) -> Option<Arc<ListenerBarrier>> {
        let is_usable = |listener: &&Arc<ListenerBarrier>| {
            listener.member_id == member_id && listener.barrier.is_in_this_process() && (listener.is_current)()
        };
        self.registered.load().iter().find(is_usable).cloned()
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let is_other = |other: &&Arc<ListenerBarrier>| !Arc::ptr_eq(other, &self.listener);
        self.barriers
            .registered
            .rcu(|all| all.iter().filter(is_other).cloned().collect::<Vec<_>>());
        self.listener.barrier.close();
    }
}
