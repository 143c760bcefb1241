//! The fleet's operations besides read and write: inspect, touch, lease and clear.

use std::borrow::Cow;

use super::Fleet;
use super::batch::FanOut;
use super::view::View;
use crate::model::error::Error;
use crate::model::hash::KeyPrint;
use crate::model::key::Key;
use crate::remote::backend::{Backend, Replica, writes};
use crate::remote::protocol::member::{Part, State};
use crate::remote::protocol::record::Header;
use crate::remote::protocol::request::{LeaseKind, Request, Response};
use crate::remote::protocol::transport::Transport;

impl<T: Transport> Fleet<T> {
    /// Asks every owner that is up for the header of each key.
    pub(super) async fn inspect_replicas(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>> {
        let (view, mut fan_out) = (self.view(), FanOut::default());
        let mut all: Vec<Vec<Replica>> = Vec::with_capacity(keys.len());
        for (index, key) in keys.iter().enumerate() {
            let owners =
                view.owners(key.hash()).map(|server| Replica { server, state: view.state(server), held: None });
            all.push(owners.collect());
            for replica in all[index].iter().filter(|replica| replica.state > State::Down) {
                fan_out.add(replica.server, index, Request::Head(Cow::Borrowed(key.bytes())));
            }
        }
        for reply in self.execute(fan_out).await {
            let replica = all[reply.index].iter_mut().find(|replica| replica.server == reply.from);
            if let (Some(replica), Some(Response::Head(held))) = (replica, reply.response) {
                replica.held = Some(held);
            }
        }
        all
    }

    /// Replaces a header on all owners, if all of them are in sync.
    pub(super) async fn touch_replicas(&self, key: Key<'_>, held: Header, header: Header) -> bool {
        let (view, mut fan_out) = (self.view(), FanOut::default());
        let keep_ms = header.keep_ms(self.now_ms(), view.topology.remember_ms);
        if view.owners(key.hash()).any(|server| view.state(server) != State::Live) || keep_ms == Some(0) {
            return false;
        }
        for server in view.owners(key.hash()) {
            fan_out.add(server, 0, Request::Renew { key: Cow::Borrowed(key.bytes()), held, header, keep_ms });
        }
        self.execute(fan_out).await.iter().all(|reply| matches!(reply.response, Some(Response::Renewed(true))))
    }

    /// Takes or releases a key's lease on its first owner that is up.
    pub(super) async fn lease_at_first_owner(&self, key: Key<'_>, holder: u64, ms: u64) -> (bool, Option<Header>) {
        let (view, mut fan_out) = (self.view(), FanOut::default());
        let Some(first) = view.owners(key.hash()).find(|&id| view.state(id) > State::Down) else { return (true, None) };
        // In this order: the previous holder stores its value before it releases the lease.
        fan_out.add(first, 0, Request::Lease { kind: LeaseKind::Fill(KeyPrint::of(key.bytes())), holder, ms });
        fan_out.add(first, 0, Request::Head(Cow::Borrowed(key.bytes())));
        let (mut is_granted, mut held) = (true, None);
        for reply in self.execute(fan_out).await {
            match reply.response {
                Some(Response::Lease(has)) => is_granted = has,
                Some(Response::Head(header)) => held = header,
                _ => {}
            }
        }
        (is_granted, held)
    }

    /// Stores a clear marker on every server that is up. A server that is down gets it later from any client's heartbeat.
    pub(super) async fn clear_members(&self) -> Result<(), Error> {
        for _ in 0..writes::CLEAR_TRIES {
            let (view, mut fan_out, clear) = (self.view(), FanOut::default(), self.next_clear());
            for member in view.members().iter().filter(|member| member.state > State::Down) {
                fan_out.add(member.member_id.id, 0, Request::Clear(0, clear));
            }
            let stored = self.execute(fan_out).await.into_iter().filter_map(|reply| match reply.response {
                Some(Response::Cleared(marker)) => Some((reply.from, marker)),
                _ => None,
            });
            let stored: Vec<_> = stored.collect();
            let latest = stored.iter().map(|&(_, marker)| marker).max_by_key(|marker| marker.written_ms);
            let latest = latest.ok_or(Error::NoLiveNode)?;
            self.note_clear(latest);
            // Other clients may have stopped asking a server that is leaving.
            let stays = |id| view.topology.members.iter().any(|of| of.member_id.id == id && of.part != Part::Leaves);
            if !stored.iter().any(|&(server, _)| stays(server)) {
                return Err(Error::Quorum { required: 1, reached: 0 });
            }
            // Otherwise a concurrent clear won, and writes since then must be cleared too.
            if latest == clear {
                break;
            }
        }
        Ok(())
    }

    /// Records a clear that a server reported.
    pub(in crate::remote) fn note_clear(&self, cleared: Header) {
        let before = self.last_clear();
        self.view.rcu(|view| {
            let mut view = View::clone(view);
            view.was_cleared(cleared);
            view
        });
        self.after_clear(before);
    }
}
