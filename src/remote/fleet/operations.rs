//! The fleet's operations besides read and write: inspect, touch, increment, lease and clear.

use std::borrow::Cow;

use super::Fleet;
use super::batch::FanOut;
use super::reconcile::newest;
use super::view::View;
use crate::backend::leases::{LeaseRequest, Leased};
use crate::backend::{Backend, Replica, WriteOptions, writes};
use crate::protocol::edit::Edited;
use crate::protocol::member::{Part, State};
use crate::protocol::record::{Header, Record};
use crate::protocol::request::{ClearState, LeaseKind, Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::model::config::Quorum;
use dcc_core::model::error::Error;
use dcc_core::model::hash::KeyPrint;
use dcc_core::model::key::Key;
use dcc_core::model::node_set::NodeSet;
use dcc_core::model::value::Value;
use dcc_core::model::write::Write;

impl<T: Transport> Fleet<T> {
    /// Asks every owner that is up for the header of each key.
    pub(super) async fn inspect_replicas(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>> {
        let view = self.view();
        let mut fan_out = FanOut::new(keys.len() > 1);
        let mut all: Vec<Vec<Replica>> = Vec::with_capacity(keys.len());
        for (index, key) in keys.iter().enumerate() {
            let owners = view
                .owners(key.hash())
                .map(|server| Replica::new(server, view.state(server), None, None));
            all.push(owners.collect());
            for replica in all[index].iter().filter(|replica| replica.state > State::Down) {
                fan_out.add(replica.server, index, Request::Head(Cow::Borrowed(key.bytes())));
            }
        }
        for reply in self.execute(fan_out).await {
            let replica = all[reply.index].iter_mut().find(|replica| replica.server == reply.from);
            if let Some(replica) = replica {
                *replica = Replica::new(replica.server, replica.state, reply.response.as_ref(), None);
            }
        }
        all
    }

    /// Replaces a header on all owners, if all of them are in sync.
    pub(super) async fn touch_replicas(&self, key: Key<'_>, held: Header, header: Header) -> bool {
        let view = self.view();
        let mut fan_out = FanOut::default();
        let keep_ms = header.keep_ms(self.now_ms(), view.topology.remember_ms);
        if view.owners(key.hash()).any(|server| view.state(server) != State::Live) || keep_ms == Some(0) {
            return false;
        }
        for server in view.owners(key.hash()) {
            fan_out.add(
                server,
                0,
                Request::Renew {
                    key: Cow::Borrowed(key.bytes()),
                    held,
                    header,
                    keep_ms,
                },
            );
        }
        self.execute(fan_out)
            .await
            .iter()
            .all(|reply| matches!(reply.response, Some(Response::Renewed(true))))
    }

    /// Adds the number in `counter` to the key's counter on the replica that decides, and copies the sum to the others. Creates no
    /// counter, since that replica may have evicted one that others have. `None` if it cannot be trusted; nothing has changed then.
    pub(super) async fn add_to_counter(
        &self,
        counter: &Write<'_>,
        verified: Option<(Header, i64)>,
        quorum: Option<Quorum>,
    ) -> Result<Option<Edited>, Error> {
        let view = self.view();
        let key = counter.key;
        let mut fan_out = FanOut::default();
        let Some(decider) = view
            .decider(view.owners(key.hash()))
            .filter(|&id| view.state(id) == State::Live)
        else {
            return Ok(None);
        };
        fan_out.add(
            decider,
            0,
            writes::increment(counter, (self.now_ms(), view.cleared), None, verified),
        );
        fan_out.add(decider, 0, Request::ReadMarker(0));
        let mut replies = self.execute(fan_out).await.into_iter();
        let (Some(reply), Some(marker)) = (replies.next(), replies.next()) else {
            return Ok(None);
        };
        if let Some(Response::ClearState(ClearState {
            cleared: Some(cleared), ..
        })) = marker.response
            && !view.is_cleared(&cleared)
        {
            self.note_clear(cleared);
        }
        let edited = match reply.response {
            Some(Response::Edited(edited)) => *edited,
            None if !reply.is_undelivered => {
                return Err(Error::Quorum {
                    required: 1,
                    reached: 0,
                });
            }
            _ => return Ok(None),
        };
        let Some(Record { header, value }) = &edited.record else {
            return Ok(None);
        };
        if reply.state != State::Live {
            // The server has restarted, so its counter may be old. The sum must not outrank the other replicas.
            let mut undo = FanOut::default();
            undo.add(decider, 0, Request::Forget(Cow::Borrowed(key.bytes()), *header));
            self.execute(undo).await;
            return Ok(None);
        }
        if edited.is_done {
            let sum = Write::new(key, header.version, Some(Value::stored(value, header.form)));
            let options = WriteOptions {
                quorum,
                as_copy: true,
                since_ms: Some(header.written_ms),
                ..Default::default()
            };
            // The deciding replica has the sum, so no error may say that nothing was written.
            match self.write_replicas(&[sum], &options, None).await.pop() {
                Some(Err(error @ Error::Quorum { .. })) => return Err(error),
                Some(Err(_)) => {
                    return Err(Error::Quorum {
                        required: 1,
                        reached: 0,
                    });
                }
                _ => {}
            }
        }
        Ok(Some(edited))
    }

    /// Takes or releases each key's lease on its first owner that is up. A guard covers every owner that is up, because a remove
    /// may reach only one of them.
    pub(super) async fn lease_keys(&self, leases: &[LeaseRequest<'_>]) -> Vec<Leased> {
        let view = self.view();
        let mut fan_out = FanOut::default();
        let mut guarded = NodeSet::new();
        for (
            index,
            &LeaseRequest {
                key,
                holder,
                ms,
                guards,
            },
        ) in leases.iter().enumerate()
        {
            let up = view.owners(key.hash()).filter(|&id| view.state(id) > State::Down);
            let token = self.transport.ticket();
            for (place, server) in up.enumerate().take(if guards { usize::MAX } else { 1 }) {
                // In this order: the previous holder stores its value before it releases the lease.
                if place == 0 {
                    fan_out.add(
                        server,
                        index,
                        Request::Lease {
                            kind: LeaseKind::Fill(KeyPrint::of(key.bytes())),
                            holder,
                            ms,
                        },
                    );
                }
                fan_out.add(server, index, self.header_request(key, guards, token));
                if guards && guarded.insert(server) {
                    fan_out.add(server, index, Request::ReadMarker(0));
                }
            }
        }
        let mut all = vec![Leased::default(); leases.len()];
        for reply in self.execute(fan_out).await {
            let leased = &mut all[reply.index];
            match reply.response {
                Some(Response::Lease(has)) => leased.is_taken = !has,
                Some(Response::Head(Some(header))) => {
                    leased.held = if header.is_placeholder() {
                        leased.held
                    } else {
                        newest(leased.held, header)
                    };
                    leased
                        .guard
                        .extend(leases[reply.index].guards.then_some((reply.from, header)));
                }
                Some(Response::ClearState(ClearState {
                    cleared: Some(cleared), ..
                })) if !view.is_cleared(&cleared) => {
                    self.note_clear(cleared);
                }
                _ => {}
            }
        }
        all
    }

    /// Takes, renews or releases a lease on the first server that accepts writes. Returns whether `holder` has it, or `None`
    /// if there is no such server.
    pub(super) async fn take_lease(&self, kind: LeaseKind, holder: u64, ms: u64) -> Option<bool> {
        for server in self.view().up() {
            if let Some(Response::Lease(has_lease)) = self.request(server, Request::Lease { kind, holder, ms }).await {
                return Some(has_lease);
            }
        }
        None
    }

    /// Stores a clear marker on every server that is up. A server that is down gets it later from any client's heartbeat.
    pub(super) async fn clear_members(&self) -> Result<(), Error> {
        for _ in 0..writes::CLEAR_TRIES {
            let view = self.view();
            let mut fan_out = FanOut::default();
            let clear = self.next_clear();
            for member in view.members().iter().filter(|member| member.state > State::Down) {
                fan_out.add(member.member_id.id, 0, Request::Clear(0, clear));
            }
            let stored = self
                .execute(fan_out)
                .await
                .into_iter()
                .filter_map(|reply| match reply.response {
                    Some(Response::Cleared(marker)) => Some((reply.from, marker)),
                    _ => None,
                });
            let stored: Vec<_> = stored.collect();
            let latest = stored
                .iter()
                .map(|&(_, marker)| marker)
                .max_by_key(|marker| marker.written_ms);
            let latest = latest.ok_or(Error::NoLiveNode)?;
            self.note_clear(latest);
            // Other clients may have stopped asking a server that is leaving.
            let stays = |id| {
                view.topology
                    .members
                    .iter()
                    .any(|of| of.member_id.id == id && of.part != Part::Leaves)
            };
            if !stored.iter().any(|&(server, _)| stays(server)) {
                return Err(Error::Quorum {
                    required: 1,
                    reached: 0,
                });
            }
            // Otherwise a concurrent clear won, and writes since then must be cleared too.
            if latest == clear {
                break;
            }
        }
        Ok(())
    }

    /// Records a clear that a server reported.
    pub(crate) fn note_clear(&self, cleared: Header) {
        let before = self.last_clear();
        self.view.rcu(|view| {
            let mut view = View::clone(view);
            view.was_cleared(cleared);
            view
        });
        self.after_clear(before);
    }
}
